//! [`Rollout`], the state that the rollout tasks share, and its requests to and from other nodes.

use super::check::{check_node, describe_inherited_overrides};
use super::harm::{Baseline, find_faults};
use super::inputs::RolloutInputs;
use super::store::{Store, check_restorable, check_writable};
use crate::assessment::Dependencies;
use hamesh_config::Config;
use hamesh_director::KnownRevision;
use hamesh_director::rollout::message::{NodeCheck, RunningText, TrialReport};
use hamesh_director::rollout::reconciler::Reconciler;
use hamesh_kernel::thread::lock;
use hamesh_mesh::transport::HandlerError;
use hamesh_model::resource_status::longest_stop;
use hamesh_model::text::summarize_names;
use hamesh_node::cluster::history::{EventCode, NewEvent, Severity};
use hamesh_node::cluster::rpc::{
    self, Call, CheckText, ExportedConfig, GetRunningText, GetStoredText, RolloutReply,
    RolloutRequest, StageText,
};
use hamesh_node::host::privsep::NotAllowed;
use hamesh_state::command::{NodeId, Role};
use hamesh_state::state::State;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

/// A node that has no quorum for this long undoes a pending revision by itself.
const ISOLATION_TIMEOUT: Duration = Duration::from_secs(20);

/// This node's part in the replicated configuration.
pub struct Rollout {
    pub(super) inputs: RolloutInputs,
    /// The saved texts and this node's progress. Only the installer changes them.
    pub(super) store: watch::Sender<Arc<Store>>,
    /// Decides what the installer does next.
    pub(super) reconciler: Mutex<Reconciler>,
    /// This director's state before it installed the last pending revision.
    pub(super) baseline: Mutex<Option<Baseline>>,
    /// The installer has no revision up to this number left to try or to undo.
    pub(super) settled: AtomicU64,
    /// The value that [`Self::publish_known_revision`] last passed to the director.
    published: Mutex<KnownRevision>,
}

impl Rollout {
    /// Reads the stored revisions, and reports the installed one to the director.
    pub async fn load(inputs: RolloutInputs) -> Self {
        let data_dir = inputs.config.borrow().node.data_dir.clone();
        let store = spawn_blocking(move || Store::load(&data_dir))
            .await
            .unwrap_or_default();
        let reconciler = Mutex::new(Reconciler::new(ISOLATION_TIMEOUT));

        // The director needs this before the node registers.
        let known = KnownRevision {
            number: store.progress.installed,
            ..KnownRevision::default()
        };
        inputs.failover.set_known_revision(known.clone());

        Self {
            inputs,
            store: watch::Sender::new(Arc::new(store)),
            reconciler,
            baseline: Mutex::default(),
            settled: AtomicU64::default(),
            published: Mutex::new(known),
        }
    }

    /// Passes the newest revision that this node knows to the director, if it has changed.
    pub(super) fn publish_known_revision(&self) {
        let known = lock(&self.reconciler).known_revision().clone();
        let previous = std::mem::replace(&mut *lock(&self.published), known.clone());
        if previous != known {
            self.inputs.failover.set_known_revision(known);
        }
    }

    /// Answers the request of another member. Takes an `Arc`, because it runs as a task of its own.
    pub async fn respond(
        self: Arc<Self>,
        from: NodeId,
        request: RolloutRequest,
    ) -> Result<Box<RolloutReply>, HandlerError> {
        self.serve(from, request).await.map(Box::new)
    }

    /// Handles a request from any node, including this one.
    async fn serve(
        &self,
        from: NodeId,
        request: RolloutRequest,
    ) -> Result<RolloutReply, HandlerError> {
        let is_for_directors = matches!(
            request,
            RolloutRequest::Check(_)
                | RolloutRequest::Stage(_)
                | RolloutRequest::Stored(_)
                | RolloutRequest::Export(_)
        );
        if is_for_directors && !self.is_director(from) {
            return Err(format!("{} is not a director", self.state().node_name(from)).into());
        }

        Ok(match request {
            RolloutRequest::Check(CheckText(text)) => {
                RolloutReply::Check(self.check(from, text).await?)
            }
            RolloutRequest::Stage(StageText(text)) => {
                lock(&self.reconciler).stage(text);
                RolloutReply::Stage(())
            }
            RolloutRequest::Running(GetRunningText(digest)) => {
                // The text is read last, so that it is at least as new as the revision.
                let progress = self.store().progress.within(&self.state().revisions);
                RolloutReply::Running(RunningText::new(progress, &self.running_text(), digest))
            }
            RolloutRequest::Stored(GetStoredText(digest)) => {
                RolloutReply::Stored(self.store().text(digest).cloned())
            }
            RolloutRequest::Report(_) => RolloutReply::Report(self.report().await),
            RolloutRequest::Export(_) => RolloutReply::Export(self.export()),
        })
    }

    fn export(&self) -> ExportedConfig {
        let config = self.config();
        let is_converted = config.uses_keepalived_conf;
        let text = if is_converted {
            hamesh_config::convert_loaded(&config)
        } else {
            self.running_text()
        };

        ExportedConfig { text, is_converted }
    }

    /// Validates the `text` of the director `from`, and predicts its effect on this director
    /// without installing it.
    async fn check(&self, from: NodeId, text: String) -> Result<NodeCheck, HandlerError> {
        let old = self.config();
        check_writable(&old).await?;
        check_restorable(&old)?;

        let requester = self.state().node_name(from);
        let new = match self.inputs.reload.check(text).await {
            Ok(new) => new,
            Err(error) => return Err(self.explain_rejection(error, &requester)),
        };
        let scripts = Dependencies::of(&old, &new.config).scripts();
        self.record_tested_scripts(&scripts, &requester);

        let mut check = check_node(&old, &new, &self.state(), &self.inputs).await?;

        // All directors have the same overrides, so one of them describes those.
        if from == self.inputs.cluster.node {
            let overrides = describe_inherited_overrides(&old, &new.config, &self.state());
            check.warnings.extend(overrides);
        }

        // Only the supervisor knows the timeouts of units and agents.
        check.takeover_time += longest_stop(&self.inputs.resources.borrow());
        Ok(check)
    }

    /// Records a refusal of the supervisor, and adds the refused items and the next step to it.
    /// Other errors are returned unchanged.
    fn explain_rejection(&self, error: HandlerError, requester: &str) -> HandlerError {
        let Some(refusal) = error.downcast_ref::<NotAllowed>() else {
            return error;
        };

        let node = self.inputs.history.node_name();
        let message = format!("refused a configuration from {requester}, because {refusal}");
        self.record(EventCode::ConfigRefused, Severity::Warning, node, message);

        let listing = &refusal.listing;
        format!(
            "root on {node} has not allowed hamesh to:{listing}\n\
             Run `ssh {node} hamesh config allow - < FILE`, where FILE has the new text"
        )
        .into()
    }

    /// Records that the tracking `scripts` have run for a text of `requester`.
    fn record_tested_scripts(&self, scripts: &BTreeSet<String>, requester: &str) {
        if scripts.is_empty() {
            return;
        }

        let names: Vec<_> = scripts.iter().cloned().collect();
        let names = summarize_names(&names);
        let message = format!("ran track_script.{names} to test a configuration from {requester}");
        self.record_step(EventCode::ConfigRehearsed, message);
    }

    /// Describes this director's state for the node that assesses a trial.
    async fn report(&self) -> TrialReport {
        // The attempt is read first, so that the VIPs are those after it.
        let attempt = lock(&self.reconciler).attempt();
        let settled = self.settled.load(Ordering::Acquire);
        let status = self.inputs.failover.status().await;
        let faults = find_faults(&self.config(), &status.director, &self.inputs.trackers).await;

        let baseline = lock(&self.baseline);
        TrialReport {
            faults,
            critical: baseline
                .as_ref()
                .and_then(|before| before.find_critical_problem(&self.inputs, &status.director)),
            settled: Some(settled),
            ..TrialReport::new(attempt, &status.director)
        }
    }

    /// Sends `request` to the director `to`, which may be this node.
    ///
    /// Fails for any other node, because a witness is not trusted to supply a configuration.
    pub(super) async fn call<C: Call<RolloutRequest, RolloutReply>>(
        &self,
        to: NodeId,
        request: C,
        timeout: Duration,
    ) -> Result<C::Reply, HandlerError> {
        if !self.is_director(to) {
            return Err("it is not connected as a director".into());
        }

        let request = request.into_request();
        let reply = if to == self.inputs.cluster.node {
            self.serve(to, request).await?
        } else {
            *rpc::call(&self.inputs.cluster.mesh, to, request, timeout).await?
        };

        Ok(C::extract_reply(reply)?)
    }

    pub(super) fn is_director(&self, node: NodeId) -> bool {
        if node == self.inputs.cluster.node {
            return self.config().node.role == Role::Director;
        }

        self.inputs.cluster.mesh.is_director(node)
    }

    /// Returns the directors that are running and connected, including this node if it is one.
    pub(super) fn reachable_directors(&self) -> Vec<NodeId> {
        let is_reachable =
            |node: &NodeId| self.inputs.proposer.is_running(*node) && self.is_director(*node);
        self.state()
            .members
            .keys()
            .copied()
            .filter(is_reachable)
            .collect()
    }

    pub fn state(&self) -> Arc<State> {
        self.inputs.cluster.state()
    }

    pub(super) fn config(&self) -> Arc<Config> {
        self.inputs.config.borrow().clone()
    }

    pub(super) fn store(&self) -> Arc<Store> {
        self.store.borrow().clone()
    }

    /// Returns the text of the `cluster.toml` that is in effect, or an empty string if none is.
    pub(super) fn running_text(&self) -> String {
        self.config().cluster_text().unwrap_or_default().to_owned()
    }

    /// Adds a routine step of this node to the history, as an internal event.
    pub(super) fn record_step(&self, code: EventCode, message: String) {
        let history = &self.inputs.history;
        let event = NewEvent::new(code, Severity::Info, history.node_name(), message);
        history.record(event.internal());
    }

    /// Adds a configuration event to the history.
    pub(super) fn record(
        &self,
        code: EventCode,
        severity: Severity,
        subject: &str,
        message: String,
    ) {
        let event = NewEvent::new(code, severity, subject, message);
        self.inputs.history.record(event);
    }
}
