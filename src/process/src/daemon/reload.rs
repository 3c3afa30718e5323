//! Applies a changed configuration to the running daemon.
//!
//! A reload starts with `hamesh reload`, SIGHUP or a rollout. All steps that can fail come first,
//! so a rejected reload leaves the running configuration in effect. A change that needs a new
//! process is left to [`restart`](super::restart).

use super::candidate::{Candidate, LoadError};
use super::ports;
use futures_util::future::BoxFuture;
use hamesh_admin::api::command_handler::{ReloadEffect, ReloadOutcome, ReloadRequest};
use hamesh_admin::assessment::{
    Dependencies, Director, assess_change, find_abandoned_groups, find_misreadings,
};
use hamesh_admin::rollout::{Checked, Reload};
use hamesh_balancer::lvs::{Lvs, LvsError, find_taken_service};
use hamesh_config::Config;
use hamesh_config::diff::{self, Changes, DisruptiveChange};
use hamesh_config::finding::{Assessor, Code, Finding};
use hamesh_mesh::transport::HandlerError;
use hamesh_node::balancing::HealthChecker;
use hamesh_node::checks::bfd::{Bfd, BfdError};
use hamesh_node::checks::track::TrackHandle;
use hamesh_node::cluster::handle::ClusterHandle;
use hamesh_node::cluster::history::{EventCode, History, NewEvent, Severity};
use hamesh_node::cluster::settings::publish_config;
use hamesh_node::failover::{self, Failover, FailoverError, StaticNetwork};
use hamesh_node::host::privsep::ReloadStep;
use hamesh_state::command::{GroupName, Role};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use tokio::sync::{Mutex, mpsc, watch};
use tokio::task::{JoinError, spawn_blocking};

#[derive(Debug, thiserror::Error)]
enum ReloadError {
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error(transparent)]
    Disruptive(#[from] DisruptiveChange),
    #[error(
        "the sync group of vip.{0} cannot change while this node holds it; restart hamesh to \
         apply the change"
    )]
    HeldSyncGroup(GroupName),
    /// The verdict on a finding.
    #[error("{0}")]
    Refused(String),
    #[error(transparent)]
    Supervisor(#[from] io::Error),
    #[error(transparent)]
    Bfd(#[from] BfdError),
    #[error(transparent)]
    Lvs(#[from] LvsError),
    #[error(transparent)]
    Failover(#[from] FailoverError),
    #[error("the daemon is stopping")]
    Cancelled(#[from] JoinError),
}

impl ReloadError {
    /// Converts the error for a rollout, which recognises a refusal by its type.
    fn into_handler_error(self) -> HandlerError {
        if let Self::Load(LoadError::NotAllowed(refusal)) = self {
            refusal.into()
        } else {
            self.into()
        }
    }
}

/// Validates new configurations, and passes them to the components that depend on them.
pub struct Reloader {
    /// Publishes the configuration in effect.
    pub config: watch::Sender<Arc<Config>>,
    /// Publishes whether the last reload failed.
    pub rejected: watch::Sender<bool>,
    /// Publishes whether this process has refused an upgrade. Only a restart ends that.
    pub upgrade_refused: watch::Sender<bool>,
    pub cluster: ClusterHandle,
    pub failover: Failover,
    pub lvs: Lvs,
    pub bfd: Bfd,
    /// `None` on a witness.
    pub health: Option<HealthChecker>,
    pub history: History,
    /// Held for the whole of a reload, so that an operator's reload and a rollout never overlap.
    pub exclusive: Mutex<()>,
    /// Manages the static addresses, routes and rules. `None` on a witness.
    ///
    /// Locked while a reload is applied, so that a shutdown can wait for the reload.
    pub static_network: Mutex<Option<StaticNetwork>>,
}

impl Reloader {
    /// Handles the operator's reloads, one at a time.
    pub async fn run(self: Arc<Self>, mut requests: mpsc::Receiver<ReloadRequest>) {
        while let Some(ReloadRequest { force, reply }) = requests.recv().await {
            let result = self.reload(force).await;
            self.rejected.send_replace(result.is_err());
            self.report_result(&result);

            reply.send(result.map_err(Into::into)).ok();
        }
    }

    /// Logs the result of a reload, and adds it to the history.
    fn report_result(&self, result: &Result<ReloadOutcome, ReloadError>) {
        for warning in result.iter().flat_map(|outcome| &outcome.warnings) {
            tracing::warn!(%warning, "the reloaded configuration has a new warning");
        }

        match result.as_ref().map(|outcome| &outcome.effect) {
            // The restart records its own result.
            Ok(ReloadEffect::NeedsRestart(settings)) => {
                tracing::info!(settings, "the reload needs a restart in place");
            }
            Ok(ReloadEffect::Applied(changes)) => {
                tracing::info!(changes = changes.to_string(), "configuration reloaded");

                // Each start of keepalived.service reloads. Only the command is then recorded.
                if !changes.is_empty() {
                    let message = format!("reloaded its configuration: {changes}");
                    self.record(EventCode::ConfigReloaded, Severity::Info, message);
                }
            }
            Err(error) => {
                tracing::error!(
                    %error,
                    "reload rejected; the running configuration stays in effect"
                );
                self.record(
                    EventCode::ReloadRejected,
                    Severity::Warning,
                    format!("rejected a reload: {error}"),
                );
            }
        }
    }

    /// Adds an event about this node's configuration to the history.
    pub fn record(&self, code: EventCode, severity: Severity, message: String) {
        self.history.record(NewEvent::new(
            code,
            severity,
            self.history.node_name(),
            message,
        ));
    }

    /// Puts the files on disk into effect, unless they need a restart in place. `force` accepts
    /// the risks.
    async fn reload(&self, force: bool) -> Result<ReloadOutcome, ReloadError> {
        let _exclusive = self.exclusive.lock().await;

        let mut transition = self.load(None).await?;
        let assessor = if transition.candidate.config.uses_keepalived_conf {
            Assessor::KeepalivedReload
        } else {
            Assessor::Reload
        };

        transition.check_complete(assessor)?;
        let restarted = match self.validate(&transition).await {
            Ok(()) => None,
            Err(ReloadError::Disruptive(DisruptiveChange::Restart(settings))) => Some(settings),
            Err(error) => return Err(error),
        };

        let findings = self.assess(&mut transition, assessor, force).await?;
        let warnings = enforce(assessor, findings, force)?;

        let effect = match restarted {
            Some(settings) => ReloadEffect::NeedsRestart(settings.join(", ")),
            None => ReloadEffect::Applied(self.activate(transition).await?),
        };
        Ok(ReloadOutcome { effect, warnings })
    }

    /// Puts the candidate into effect in both processes, and returns a summary of the changes.
    async fn activate(&self, transition: Transition) -> Result<Changes, ReloadError> {
        let Transition { old, mut candidate } = transition;
        let new = candidate.config.clone();

        candidate.perform(ReloadStep::Prepare).await?;
        let bfd_setup = self.bfd.prepare(&new.bfd)?;

        let mut static_network = self.static_network.lock().await;
        if new.node.role == Role::Director {
            self.start_ipvs(&new).await??;

            let result = self.failover.reload(new.clone()).await;
            self.lvs.configure(if result.is_ok() { &new } else { &old });
            result?;
        }

        if let Some(static_network) = static_network.as_mut() {
            static_network.update(&new.statics).await;
        }
        self.bfd.apply(bfd_setup);

        // The supervisor switches only after the director has stopped the removed instances, so
        // that those still run their old notify scripts.
        if let Err(error) = candidate.perform(ReloadStep::Commit).await {
            tracing::error!(
                %error,
                "the supervisor has not applied the configuration; restart hamesh"
            );
        }

        ports::release_unused(&new).await;
        publish_config(&self.cluster.gossip, &new, Some(&old));
        self.config.send_replace(new.clone());
        Ok(diff::summary(&old, &new))
    }

    /// Starts IPVS if `config` is the first that needs it, and loads its schedulers.
    pub async fn start_ipvs(
        &self,
        config: &Arc<Config>,
    ) -> Result<Result<(), LvsError>, JoinError> {
        let lvs = self.lvs.clone();
        let config = config.clone();
        spawn_blocking(move || lvs.start(&config, BTreeSet::new())).await
    }
}

/// Loading and validation.
impl Reloader {
    /// Loads the files. `cluster_text` replaces the contents of `cluster.toml`.
    async fn load(&self, cluster_text: Option<String>) -> Result<Transition, ReloadError> {
        let candidate = Candidate::load(cluster_text).await?;
        let old = self.config.borrow().clone();
        Ok(Transition { old, candidate })
    }

    /// Loads the files with the `text` of a revision, and checks that this process can apply them.
    async fn load_revision(&self, text: String) -> Result<Transition, ReloadError> {
        let transition = self.load(Some(text)).await?;
        self.validate(&transition).await?;
        Ok(transition)
    }

    /// Fails if this process cannot make `transition` without disrupting traffic or the host.
    async fn validate(&self, transition: &Transition) -> Result<(), ReloadError> {
        let old = &transition.old;
        let new = &transition.candidate.config;

        if let Some(change) = diff::disruptive_change(old, new) {
            return Err(change.into());
        }
        self.check_nothing_is_taken(old, new).await?;

        // The instance would need a new lease, which would interrupt its traffic.
        for name in self.held_instances(old).await {
            if diff::sync_group_changed(old, new, &name) {
                return Err(ReloadError::HeldSyncGroup(name));
            }
        }

        Ok(())
    }

    /// Runs the tests of an operator's reload. `force` omits those that need the network or run a
    /// script, which could only delay it.
    async fn assess(
        &self,
        Transition { old, candidate }: &mut Transition,
        assessor: Assessor,
        force: bool,
    ) -> Result<Vec<Finding>, ReloadError> {
        let new = candidate.config.clone();
        let configs = [old.clone(), new.clone()];
        let mut findings =
            spawn_blocking(move || assess_change(&configs[0], &configs[1], assessor)).await?;
        if assessor.tests(Code::NoCandidate) && new.node.role == Role::Director {
            findings.extend(find_abandoned_groups(old, &new, &self.cluster.state()));
        }
        if force || new.node.role != Role::Director {
            return Ok(findings);
        }

        let held = self.held_instances(old).await;
        let added = Dependencies::added_to_served(old, &new, &held);
        let test_host = async {
            let mut tests = candidate.run_preflight(added.scripts()).await?;
            if assessor.tests(Code::EntersFault) {
                let prediction = added.predict(&tests, &TrackHandle::default()).await;
                tests.findings.extend(prediction.describe_served_fault());
            }
            io::Result::Ok(tests.findings)
        };

        let director = Director {
            config: old,
            served: held
                .iter()
                .map(|it| (it.as_str(), &old.instances[it]))
                .collect(),
            state: &self.cluster.state(),
            failover: &self.failover,
            health: self.health.as_ref(),
        };

        let (on_host, outages) = tokio::join!(test_host, director.predict_outages(&new, assessor));
        findings.extend(on_host?);
        findings.extend(outages.into_findings(&old.node.name, &self.cluster.state()));
        Ok(findings)
    }

    /// Fails if a file other than `cluster.toml` appears to be partly written.
    ///
    /// Loads the files together with the running text of `cluster.toml`, so that a difference can
    /// only come from them. Other errors are ignored, because a new text may resolve them.
    async fn check_other_files_complete(&self) -> Result<(), ReloadError> {
        let running = self.config.borrow().clone();
        let text = running.cluster_text().unwrap_or_default().to_owned();

        match self.load_revision(text).await {
            Ok(reread) => reread.check_complete(Assessor::Apply),
            Err(_) => Ok(()),
        }
    }

    /// Fails if `new` adds an address, a device or an IPVS service that another program
    /// has already created.
    pub async fn check_nothing_is_taken(
        &self,
        old: &Arc<Config>,
        new: &Arc<Config>,
    ) -> Result<(), FailoverError> {
        failover::check_nothing_is_taken(old, new).await?;
        if new.node.role != Role::Director || self.lvs.is_disabled() {
            return Ok(());
        }

        let old = old.clone();
        let new = new.clone();
        let taken = spawn_blocking(move || find_taken_service(&old, &new))
            .await
            .unwrap_or_default();
        match taken {
            Some(key) => Err(LvsError::ServiceTaken(key).into()),
            None => Ok(()),
        }
    }

    /// The instances that this node serves, or that it has been granted and is about to serve.
    pub async fn held_instances(&self, config: &Config) -> Vec<GroupName> {
        let status = self.failover.status().await;
        let state = self.cluster.state();
        let is_served = |name: &str| {
            status
                .director
                .instances
                .get(name)
                .is_some_and(|instance| instance.gate_open)
        };
        let is_granted =
            |name: &str| state.holder_node(config.group_of(name)) == Some(self.cluster.node);

        config
            .instances
            .keys()
            .filter(|name| is_served(name) || is_granted(name))
            .cloned()
            .collect()
    }
}

impl Reload for Reloader {
    fn check(&self, text: String) -> BoxFuture<'_, Result<Checked, HandlerError>> {
        Box::pin(async move {
            let loaded = self.load_revision(text).await;
            let Transition { old, mut candidate } =
                loaded.map_err(ReloadError::into_handler_error)?;

            let names = Dependencies::of(&old, &candidate.config).scripts();
            let tests = candidate.run_preflight(names).await?;
            Ok(Checked {
                config: candidate.config,
                tests,
            })
        })
    }

    fn exclusive(&self) -> &Mutex<()> {
        &self.exclusive
    }

    fn apply(&self, text: String) -> BoxFuture<'_, Result<String, HandlerError>> {
        Box::pin(async move {
            // The candidate of `check` is not reused, because the files may have changed since.
            let loaded = self.load_revision(text).await;
            let transition = loaded.map_err(ReloadError::into_handler_error)?;

            // A rollback may have to remove the only VIP, so the text itself is not checked for
            // completeness.
            if !transition.has_only_cluster_file() {
                self.check_other_files_complete().await?;
            }

            let changes = self.activate(transition).await?;
            self.rejected.send_replace(false);
            Ok(changes.to_string())
        })
    }
}

/// The running configuration, and a validated one that may replace it.
struct Transition {
    old: Arc<Config>,
    candidate: Candidate,
}

impl Transition {
    /// Whether both configurations take all their VIPs and services from `cluster.toml`.
    fn has_only_cluster_file(&self) -> bool {
        [&self.old, &self.candidate.config]
            .iter()
            .all(|config| config.cluster_file.is_some() && !config.uses_keepalived_conf)
    }

    /// Rejects a candidate that appears to come from partly written or misread files.
    fn check_complete(&self, assessor: Assessor) -> Result<(), ReloadError> {
        let findings = find_misreadings(&self.old, &self.candidate.config);
        let force = true;
        enforce(assessor, findings, force).map(drop)
    }
}

/// Fails if `assessor` refuses one of `findings`. Otherwise returns those that warn.
fn enforce(
    assessor: Assessor,
    findings: Vec<Finding>,
    force: bool,
) -> Result<Vec<Finding>, ReloadError> {
    let decision = assessor.decide(findings, force);
    match decision.refusal("hamesh reload --force") {
        Some(reason) => Err(ReloadError::Refused(reason)),
        None => Ok(decision.warnings),
    }
}
