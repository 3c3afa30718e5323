//! The operator's commands: apply a `cluster.toml`, end a trial, and read a revision.
//!
//! A *trial* is the time during which a new revision is in effect but can still be rolled back.
//! These methods run on the director that received the command, which calls the other directors.

use super::context::Rollout;
use super::plan::{Checks, Plan, define_trial};
use futures_util::future::join_all;
use hamesh_config::sections::priority_names;
use hamesh_director::rollout::trial::{Condition, Reports};
use hamesh_mesh::transport::HandlerError;
use hamesh_mesh::wall_now;
use hamesh_model::digest::digest_of;
use hamesh_model::text::summarize_names;
use hamesh_node::cluster::history::{EventCode, Severity};
use hamesh_node::cluster::proposer::ProposalError;
use hamesh_node::cluster::rpc::{
    Call, CheckText, ExportConfig, ExportedConfig, GetStoredText, GetTrialReport, RolloutReply,
    RolloutRequest, StageText,
};
use hamesh_state::command::{Command, ConfigDigest, NewRevision, NodeId, Role, Trial};
use hamesh_state::setting::SettingId;
use hamesh_state::state::{CommandError, RevisionStatus, Revisions};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use utoipa::ToSchema;

/// The size limit for `cluster.toml`, which must fit into one request on the mesh.
pub const MAX_TEXT_BYTES: usize = 1000 << 10;
/// The time limit for a call that carries a text. It allows for the largest one on a slow link.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a director has to report its state during a trial.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time limit for committing a command, and again for applying it on this node.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the directors have to undo a revision that is rolled back.
const UNDO_TIMEOUT: Duration = Duration::from_secs(20);
const UNDO_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The subject of the events that concern all nodes.
const EVENT_SUBJECT: &str = "cluster.toml";

/// A new `cluster.toml` for all nodes.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Change {
    /// The contents of the file, at most 1,000 KiB.
    pub text: String,
    /// Only returns the plan.
    #[serde(default)]
    pub dry_run: bool,
    /// Applies the text despite the risks in the plan. It can still be rolled back automatically.
    #[serde(default)]
    pub force: bool,
    /// Rolls the revision back unless an operator confirms it within this many seconds.
    pub confirm_within_secs: Option<u32>,
    /// The SHA-256 of the text from which this one was made, in lower-case hexadecimal. The change
    /// is refused if that text has been replaced.
    pub base_digest: Option<String>,
}

/// The reason why an operator's command failed.
#[derive(Debug, thiserror::Error)]
pub enum RolloutError {
    #[error("cannot get the configuration of {0}: {1}. Start or remove that node")]
    ExportFailed(String, HandlerError),
    #[error("this node is a witness. Run the command on a director")]
    Witness,
    #[error(
        "the file has more than {} KiB. Copy it to each node and run `hamesh reload`",
        MAX_TEXT_BYTES >> 10
    )]
    TooLarge,
    #[error("nothing was changed:\n{}", .0.join("\n"))]
    Rejected(Vec<String>),
    #[error("there is no revision {0}. See `hamesh config history`")]
    UnknownRevision(u64),
    #[error("no reachable director has the text of revision {0}")]
    TextUnavailable(u64),
    #[error(
        "revision {revision} is being rolled back, but still in effect on {}. See `hamesh status`",
        summarize_names(.directors)
    )]
    NotUndone {
        revision: u64,
        directors: Vec<String>,
    },
    #[error(transparent)]
    Proposal(#[from] ProposalError),
}

impl Rollout {
    /// Fetches the running configuration of every director, by node name.
    pub async fn export_all(&self) -> Result<BTreeMap<String, ExportedConfig>, RolloutError> {
        self.ensure_director()?;

        let state = self.state();
        let mut configs = BTreeMap::new();
        for (&node, member) in &state.members {
            if member.role != Role::Director {
                continue;
            }

            let name = member.name.clone();
            match self.call(node, ExportConfig, TRANSFER_TIMEOUT).await {
                Ok(config) => configs.insert(name, config),
                Err(cause) => return Err(RolloutError::ExportFailed(name, cause)),
            };
        }

        Ok(configs)
    }

    /// Validates a text on all reachable directors, and starts its trial. Repeating the call
    /// returns the same revision. The nodes named in `out_of_service` do not count as standbys.
    pub async fn apply(
        &self,
        change: Change,
        user: &str,
        out_of_service: &[String],
    ) -> Result<Plan, RolloutError> {
        self.ensure_director()?;

        let Change {
            text,
            dry_run,
            force,
            confirm_within_secs,
            base_digest,
        } = change;
        if text.len() > MAX_TEXT_BYTES {
            return Err(RolloutError::TooLarge);
        }

        let state = self.state();
        let directors = self.reachable_directors();
        let digest = digest_of(&text);
        let running = self.running_text();
        let revisions = &state.revisions;

        // Only one revision can be on trial at a time.
        if let Some((pending, _)) = revisions.pending() {
            if pending.digest != digest {
                let reason = CommandError::RevisionPending(pending.number).to_string();
                return Err(ProposalError::Refused(reason).into());
            }

            return Ok(Plan {
                running,
                revision: (!dry_run).then_some(pending.number),
                ..Plan::default()
            });
        }

        if let Some(base) = base_digest {
            self.ensure_latest(&base, digest_of(&running), revisions)?;
        }

        let checks: Checks = self
            .call_each(&directors, CheckText(text.clone()), TRANSFER_TIMEOUT)
            .await;
        let plan = Plan {
            running,
            ..Plan::new(&state, &checks, &priority_names(&text), out_of_service)
        };

        if dry_run {
            return Ok(plan);
        }
        if !plan.is_acceptable(force) {
            return Err(RolloutError::Rejected([plan.errors, plan.risks].concat()));
        }

        // A text that is already in effect on all directors needs no new revision. It is confirmed
        // again, so that it wins against a revision that only an absent director has.
        let is_running_everywhere = checks.values().flatten().all(|check| check.is_running);
        if let Some(current) = revisions.current()
            && current.digest == digest
            && is_running_everywhere
        {
            let command = Command::EndTrial {
                revision: current.number,
                failure: None,
            };
            self.commit(command, current.number, |_| true).await?;

            return Ok(Plan {
                revision: Some(current.number),
                ..plan
            });
        }

        self.stage(&directors, text).await?;

        let confirm_within = confirm_within_secs.map(|seconds| Duration::from_secs(seconds.into()));
        let new = NewRevision {
            previous: revisions.last_number(),
            local: unrecorded_digest(revisions, &plan.running, digest),
            digest,
            author: format!("{user}@{}", self.inputs.history.node_name()),
            time: wall_now(),
            trial: define_trial(&checks, confirm_within),
        };
        let number = self.start_trial(new).await?;

        Ok(Plan {
            revision: Some(number),
            ..plan
        })
    }

    /// Fails unless `base` is the `running` text, and none of `revisions` is to replace that. The
    /// state refuses a new revision if a further one has been added since.
    fn ensure_latest(
        &self,
        base: &str,
        running: ConfigDigest,
        revisions: &Revisions,
    ) -> Result<(), RolloutError> {
        let is_superseded = self.store().progress.is_to_replace(running, revisions);

        let reason = if running.to_string() != base {
            "the configuration has changed since this edit began. See `hamesh config history`, and \
             start a new edit"
        } else if is_superseded || self.inputs.status.borrow().behind.is_some() {
            "this node does not run the current revision. See `hamesh status`, or edit on another \
             director"
        } else {
            return Ok(());
        };
        Err(RolloutError::Rejected(vec![reason.to_owned()]))
    }

    /// Sends `text` to `directors`, so that they have it when its revision is committed.
    async fn stage(&self, directors: &[NodeId], text: String) -> Result<(), RolloutError> {
        let replies = self
            .call_each(directors, StageText(text), TRANSFER_TIMEOUT)
            .await;

        let state = self.state();
        let mut errors = Vec::new();
        for (node, reply) in replies {
            if let Err(error) = reply {
                errors.push(format!("{}: {error}", state.node_name(node)));
            }
        }

        if errors.is_empty() {
            Ok(())
        } else {
            Err(RolloutError::Rejected(errors))
        }
    }

    /// Commits `new` as the pending revision, and returns its number.
    async fn start_trial(&self, new: NewRevision) -> Result<u64, ProposalError> {
        // A locally edited text is recorded as a revision of its own, before the new one.
        let number = new.previous + u64::from(new.local.is_some()) + 1;
        let message = format!("{} applied revision {number}", new.author);

        // The command creates the revision, so any status shows that it has been applied.
        self.commit(Command::StartTrial(Box::new(new)), number, |_| true)
            .await?;
        self.record(
            EventCode::ConfigApplied,
            Severity::Info,
            EVENT_SUBJECT,
            message,
        );
        Ok(number)
    }

    /// Whether a decision about `revision` would change anything. A repeated confirmation only ends
    /// the warning about a lost revision.
    pub fn needs_decision(&self, revision: u64, confirm: bool) -> bool {
        let state = self.state();
        let status = state.revisions.get(revision).map(|stored| &stored.status);

        if confirm {
            status != Some(&RevisionStatus::Confirmed)
                || state.has_lost_setting(&SettingId::Configuration)
        } else {
            !matches!(status, Some(RevisionStatus::RolledBack(_)))
        }
    }

    /// Waits until no reachable director runs `revision`, which has been rolled back.
    pub async fn wait_until_undone(&self, revision: u64) -> Result<(), RolloutError> {
        let deadline = Instant::now() + UNDO_TIMEOUT;

        loop {
            let directors = self.find_unsettled_directors(revision).await;
            if directors.is_empty() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(RolloutError::NotUndone {
                    revision,
                    directors,
                });
            }

            sleep(UNDO_POLL_INTERVAL).await;
        }
    }

    /// Names the reachable directors that may still run `revision` on trial.
    async fn find_unsettled_directors(&self, revision: u64) -> Vec<String> {
        let replies = self
            .call_each(&self.reachable_directors(), GetTrialReport, REPORT_TIMEOUT)
            .await;

        let state = self.state();
        let mut names = Vec::new();
        for (node, reply) in replies {
            let is_settled = reply.is_ok_and(|report| report.settled >= Some(revision));
            if !is_settled {
                names.push(state.node_name(node));
            }
        }
        names
    }

    /// Confirms the pending `revision` at the request of `user`, or else rolls it back.
    pub async fn decide(
        &self,
        revision: u64,
        confirm: bool,
        user: &str,
    ) -> Result<(), RolloutError> {
        self.ensure_director()?;

        let failure =
            (!confirm).then(|| format!("{user}@{} requested it", self.inputs.history.node_name()));
        Ok(self.end_trial(revision, failure).await?)
    }

    /// Rolls `revision` back if there is a `failure`, and confirms it otherwise.
    pub(super) async fn end_trial(
        &self,
        revision: u64,
        failure: Option<String>,
    ) -> Result<(), ProposalError> {
        let has_ended = |status: &RevisionStatus| !matches!(status, RevisionStatus::Pending(_));
        let command = Command::EndTrial {
            revision,
            failure: failure.clone(),
        };
        self.commit(command, revision, has_ended).await?;

        match failure {
            None => {
                let message = format!("revision {revision} is confirmed");
                self.record(
                    EventCode::ConfigConfirmed,
                    Severity::Info,
                    EVENT_SUBJECT,
                    message,
                );
            }
            Some(reason) => {
                let message = format!("revision {revision} was rolled back: {reason}");
                self.record(
                    EventCode::ConfigRolledBack,
                    Severity::Warning,
                    EVENT_SUBJECT,
                    message,
                );
            }
        }

        Ok(())
    }

    /// Proposes `command`, and waits until this node's state shows a status of `revision` that
    /// `is_applied` accepts.
    async fn commit(
        &self,
        command: Command,
        revision: u64,
        is_applied: fn(&RevisionStatus) -> bool,
    ) -> Result<(), ProposalError> {
        self.inputs
            .proposer
            .propose(command, QUORUM_TIMEOUT)
            .await?;

        let mut views = self.inputs.cluster.raft.view();
        let applied = views.wait_for(|view| {
            view.state
                .revisions
                .get(revision)
                .is_some_and(|stored| is_applied(&stored.status))
        });
        // The command is committed even if this node lags.
        timeout(QUORUM_TIMEOUT, applied).await.ok();
        Ok(())
    }

    /// Returns the text of a revision, or else the text that this node runs.
    pub async fn text(&self, revision: Option<u64>) -> Result<String, RolloutError> {
        let Some(number) = revision else {
            return Ok(self.running_text());
        };

        self.ensure_director()?;
        let digest = self
            .state()
            .revisions
            .get(number)
            .ok_or(RolloutError::UnknownRevision(number))?
            .digest;

        self.find_text(digest)
            .await
            .ok_or(RolloutError::TextUnavailable(number))
    }

    /// Fetches the stored text with this `digest` from the first reachable director that has it.
    pub(super) async fn find_text(&self, digest: ConfigDigest) -> Option<String> {
        for director in self.reachable_directors() {
            let reply = self
                .call(director, GetStoredText(digest), TRANSFER_TIMEOUT)
                .await;
            if let Ok(Some(text)) = reply
                && digest_of(&text) == digest
            {
                return Some(text);
            }
        }

        None
    }

    /// Returns the reason why the pending `revision` is not in full effect, if there is one.
    pub async fn impairment(&self, revision: u64, trial: &Trial) -> Option<String> {
        match self.assess(revision, trial).await {
            Condition::Healthy => None,
            Condition::Impaired(reason) | Condition::Failed(reason) => Some(reason),
        }
    }

    /// Collects the reports of the directors, and judges the pending `revision` by them.
    pub(super) async fn assess(&self, revision: u64, trial: &Trial) -> Condition {
        let mut others = self.reachable_directors();
        others.retain(|node| !trial.directors.contains(node));
        let (replies, other_replies) = tokio::join!(
            self.call_each(&trial.directors, GetTrialReport, REPORT_TIMEOUT),
            self.call_each(&others, GetTrialReport, REPORT_TIMEOUT)
        );

        let state = self.state();
        let directors = replies
            .into_iter()
            .map(|(node, reply)| (state.node_name(node), reply.ok()));
        let reports = Reports {
            directors: directors.collect(),
            others: other_replies.into_values().flatten().collect(),
        };

        Condition::assess(revision, trial, &reports)
    }

    /// Sends `request` to all `directors` concurrently, and returns each reply or error.
    async fn call_each<C: Call<RolloutRequest, RolloutReply> + Clone>(
        &self,
        directors: &[NodeId],
        request: C,
        limit: Duration,
    ) -> BTreeMap<NodeId, Result<C::Reply, String>> {
        let calls = directors
            .iter()
            .map(|node| self.call(*node, request.clone(), limit));
        let replies = join_all(calls).await;

        let results = replies
            .into_iter()
            .map(|reply| reply.map_err(|error| error.to_string()));
        directors.iter().copied().zip(results).collect()
    }

    fn ensure_director(&self) -> Result<(), RolloutError> {
        if self.is_director(self.inputs.cluster.node) {
            Ok(())
        } else {
            Err(RolloutError::Witness)
        }
    }
}

/// Returns the digest of the `running` text if it is a local edit that the history lacks.
///
/// That is the case unless it equals the `new` text or the last revision that has run.
fn unrecorded_digest(
    revisions: &Revisions,
    running: &str,
    new: ConfigDigest,
) -> Option<ConfigDigest> {
    let local = digest_of(running);
    let last = revisions.iter().rfind(|old| old.has_run());
    if local == new || last.is_some_and(|last| last.digest == local) {
        return None;
    }

    Some(local)
}
