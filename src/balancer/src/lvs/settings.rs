//! Reconciles the IPVS settings that apply to all services: connection timeouts and sync daemons.
//!
//! The kernel's *master* sync daemon sends connections to other directors, and its *backup* daemon
//! receives them. After a takeover, a *resync* binds the received connections to the real servers
//! that have just been added.

use super::replay::SECOND_PASS_DELAY;
use hamesh_config::{IpvsConfig, IpvsSyncConfig, IpvsTimeouts};
use hamesh_kernel::KernelError;
use hamesh_kernel::ipvs::{Ipvs, SyncDaemon, SyncRole, resync_connections};
use hamesh_model::ipvs::{ServiceGroup, Table};
use std::collections::BTreeSet;
use std::thread::{Builder, JoinHandle, sleep};

/// The configured timeouts and connection sync, and the state of the sync daemons.
pub(super) struct GlobalSettings {
    sync: Option<IpvsSyncConfig>,
    timeouts: IpvsTimeouts,
    /// The daemons that ran after the latest reconciliation, used to detect external changes.
    daemons: Vec<SyncDaemon>,
    resync_requested: bool,
    /// The thread that runs [`resync_connections`]. It needs the backup daemon until it finishes.
    resync: Option<JoinHandle<()>>,
}

/// Stops the sync daemons of an earlier run. Without sync in `config`, they are another program's.
pub(super) fn stop_stale_sync(ipvs: &mut Ipvs, config: &IpvsConfig) -> Result<(), KernelError> {
    if config.sync.is_some() {
        for daemon in ipvs.sync_daemons()? {
            ipvs.stop_sync(daemon.role)?;
        }
    }
    Ok(())
}

impl GlobalSettings {
    /// Sets the timeouts. Stops the sync daemons of an earlier run, whose settings may differ.
    pub(super) fn new(ipvs: &mut Ipvs, config: &IpvsConfig) -> Result<Self, KernelError> {
        let settings = Self {
            sync: config.sync.clone(),
            timeouts: config.timeouts,
            daemons: Vec::new(),
            resync_requested: false,
            resync: None,
        };

        settings.apply_timeouts(ipvs)?;
        stop_stale_sync(ipvs, config)?;

        Ok(settings)
    }

    /// Applies the settings. Returns the number of external changes that were reverted.
    pub(super) fn reconcile(
        &mut self,
        ipvs: &mut Ipvs,
        enabled: &BTreeSet<ServiceGroup>,
        current: &Table,
    ) -> Result<u64, KernelError> {
        let mut repaired = u64::from(self.apply_timeouts(ipvs)?);
        if self.resync.as_ref().is_some_and(JoinHandle::is_finished) {
            self.resync = None;
        }

        let Some(sync) = &self.sync else {
            return Ok(repaired);
        };

        // Any difference from the previous reconciliation is an external change.
        let running = ipvs.sync_daemons()?;
        let external = diff_daemons(&self.daemons, &running);
        repaired += u64::try_from(external.stop.len() + external.start.len()).unwrap_or(u64::MAX);
        let mut changes = diff_daemons(&running, &desired_daemons(sync, enabled));

        if self.resync.is_none() && self.resync_requested {
            self.resync_requested = false;
            self.resync = spawn_resync(&running, current);
        }

        if self.resync.is_some() {
            changes.stop.retain(|role| *role != SyncRole::Backup);
        }
        self.daemons = running
            .into_iter()
            .filter(|daemon| !changes.stop.contains(&daemon.role))
            .collect();

        self.switch_daemons(ipvs, changes)?;
        Ok(repaired)
    }

    /// Stops and starts daemons. Attempts all, so that one cannot affect the other, and returns the
    /// last failure.
    fn switch_daemons(
        &mut self,
        ipvs: &mut Ipvs,
        changes: DaemonChanges,
    ) -> Result<(), KernelError> {
        let mut result = Ok(());
        for role in changes.stop {
            if let Err(error) = ipvs.stop_sync(role) {
                result = Err(error);
            }
        }
        for daemon in changes.start {
            match ipvs.start_sync(&daemon) {
                Ok(()) => self.daemons.push(daemon),
                Err(error) => result = Err(error),
            }
        }
        result
    }

    /// Whether neither a sync daemon nor a timeout is configured.
    pub(super) fn is_empty(&self) -> bool {
        self.sync.is_none() && self.timeouts == IpvsTimeouts::default()
    }

    /// The settings with which this director sends connections, or `None` without connection sync.
    pub(super) fn master_daemon(&self) -> Option<SyncDaemon> {
        Some(sync_daemon(self.sync.as_ref()?, SyncRole::Master))
    }

    pub(super) fn is_resyncing(&self) -> bool {
        self.resync.is_some()
    }

    /// Whether the counters of the real servers can lack synchronised connections.
    pub(super) fn has_unbound_connections(&self) -> bool {
        self.sync.is_some() && (self.resync_requested || self.is_resyncing())
    }

    /// Makes the next [`Self::reconcile`] bind synchronised connections to newly added real
    /// servers.
    pub(super) fn request_resync(&mut self) {
        self.resync_requested = true;
    }

    /// Switches to `config`. If the sync settings differ, the daemons stop until the next
    /// [`Self::reconcile`].
    pub(super) fn configure(&mut self, ipvs: &mut Ipvs, config: &IpvsConfig) {
        if self.sync != config.sync {
            self.stop_sync(ipvs);
        }

        self.sync.clone_from(&config.sync);
        self.timeouts = config.timeouts;

        // Apply the timeouts now, or `reconcile` would count them as a repair. If this fails,
        // `reconcile` retries and reports the error.
        self.apply_timeouts(ipvs).ok();
    }

    /// Discards the messages that the master daemon has not sent yet. They would arrive after newer
    /// changes on the next holder. The next [`Self::reconcile`] starts the daemon again.
    pub(super) fn discard_unsent_messages(&mut self, ipvs: &mut Ipvs) {
        let is_master = |daemon: &SyncDaemon| daemon.role == SyncRole::Master;
        if self.daemons.iter().any(is_master) && ipvs.stop_sync(SyncRole::Master).is_ok() {
            self.daemons.retain(|daemon| !is_master(daemon));
        }
    }

    /// Stops the sync daemons, and keeps them stopped until the next [`Self::configure`].
    pub(super) fn stop_sync(&mut self, ipvs: &mut Ipvs) {
        for daemon in self.daemons.drain(..) {
            if let Err(error) = ipvs.stop_sync(daemon.role) {
                tracing::warn!(%error, "cannot stop the IPVS sync daemon");
            }
        }
        self.sync = None;
    }

    /// Sets the configured timeouts. Returns whether the kernel had different ones.
    fn apply_timeouts(&self, ipvs: &mut Ipvs) -> Result<bool, KernelError> {
        let differ = self.timeouts != IpvsTimeouts::default()
            && timeouts_differ(ipvs.timeouts()?, self.timeouts);
        if differ {
            ipvs.set_timeouts(self.timeouts)?;
        }
        Ok(differ)
    }
}

/// Whether any configured timeout differs from `current`. Zero means not configured.
fn timeouts_differ(current: IpvsTimeouts, desired: IpvsTimeouts) -> bool {
    let pairs = [
        (current.tcp, desired.tcp),
        (current.tcp_fin, desired.tcp_fin),
        (current.udp, desired.udp),
    ];
    pairs
        .into_iter()
        .any(|(current, desired)| !desired.is_zero() && current != desired)
}

/// Starts a resync on its own thread, so that a large connection table does not delay the removal
/// of services. Returns `None` if no backup daemon is running, or the thread cannot be started.
fn spawn_resync(running: &[SyncDaemon], table: &Table) -> Option<JoinHandle<()>> {
    let backup = running
        .iter()
        .find(|daemon| daemon.role == SyncRole::Backup)?
        .clone();
    let services = table.clone();

    Builder::new()
        .name("ipvs-resync".to_owned())
        .spawn(move || run_resync(&backup, &services))
        .inspect_err(|error| tracing::warn!(%error, "cannot start the IPVS connection resync"))
        .ok()
}

/// Performs a resync, and logs its result. The backup daemon then stays for the previous holder's
/// closed connections.
fn run_resync(backup: &SyncDaemon, services: &Table) {
    match resync_connections(backup, services) {
        Ok(connections) => tracing::info!(connections, "synchronised IPVS connections taken over"),
        Err(error) => {
            tracing::warn!(
                %error,
                "IPVS connection resync failed; existing connections may break"
            );
        }
    }

    sleep(SECOND_PASS_DELAY * 2);
}

/// The sync daemons that should run. A node sends connections while it holds `sync.vip`, and
/// receives them otherwise. Without a VIP it does both.
fn desired_daemons(sync: &IpvsSyncConfig, enabled: &BTreeSet<ServiceGroup>) -> Vec<SyncDaemon> {
    let roles: &[SyncRole] = match &sync.vip {
        None => &[SyncRole::Master, SyncRole::Backup],
        Some(vip) if enabled.contains(&vip.as_str().into()) => &[SyncRole::Master],
        Some(_) => &[SyncRole::Backup],
    };
    roles.iter().map(|role| sync_daemon(sync, *role)).collect()
}

fn sync_daemon(sync: &IpvsSyncConfig, role: SyncRole) -> SyncDaemon {
    let IpvsSyncConfig {
        interface,
        vip: _,
        id,
        maxlen,
        group,
        port,
        ttl,
    } = sync.clone();
    SyncDaemon {
        role,
        interface,
        id,
        maxlen,
        group,
        port,
        ttl,
    }
}

/// The steps that turn one set of sync daemons into another.
#[derive(Debug, PartialEq, Eq)]
struct DaemonChanges {
    stop: Vec<SyncRole>,
    start: Vec<SyncDaemon>,
}

fn diff_daemons(running: &[SyncDaemon], desired: &[SyncDaemon]) -> DaemonChanges {
    let stop = missing_from(running, desired).map(|daemon| daemon.role);
    let start = missing_from(desired, running).cloned();
    DaemonChanges {
        stop: stop.collect(),
        start: start.collect(),
    }
}

/// The `daemons` that have no equivalent in `others`.
fn missing_from<'a>(
    daemons: &'a [SyncDaemon],
    others: &'a [SyncDaemon],
) -> impl Iterator<Item = &'a SyncDaemon> {
    daemons
        .iter()
        .filter(|daemon| !others.iter().any(|other| is_same_daemon(daemon, other)))
}

/// Compares role, interface and ID. The kernel clamps the other fields or fills in defaults.
fn is_same_daemon(left: &SyncDaemon, right: &SyncDaemon) -> bool {
    left.role == right.role && left.interface == right.interface && left.id == right.id
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn sync() -> IpvsSyncConfig {
        let interface = "bond1".to_owned();
        let vip = Some("web".to_owned());
        IpvsSyncConfig {
            interface,
            vip,
            id: 7,
            maxlen: None,
            group: None,
            port: None,
            ttl: None,
        }
    }

    #[test]
    fn daemon_role_follows_vip_even_after_external_stop() {
        let master = desired_daemons(&sync(), &["web".into()].into());
        let backup = desired_daemons(&sync(), &BTreeSet::new());
        assert_eq!(
            (master[0].role, backup[0].role),
            (SyncRole::Master, SyncRole::Backup)
        );
        assert_eq!(
            diff_daemons(&backup, &master),
            DaemonChanges {
                stop: vec![SyncRole::Backup],
                start: master.clone()
            }
        );
        assert_eq!(
            diff_daemons(&[], &master),
            DaemonChanges {
                stop: Vec::new(),
                start: master.clone()
            },
            "a stopped backup is not stopped again"
        );
        assert_eq!(
            diff_daemons(&[], &backup),
            DaemonChanges {
                stop: Vec::new(),
                start: backup.clone()
            },
            "a stopped backup is restarted"
        );
        assert_eq!(
            desired_daemons(
                &IpvsSyncConfig {
                    vip: None,
                    ..sync()
                },
                &BTreeSet::new()
            ),
            [master, backup].concat()
        );
    }

    #[test]
    fn daemon_restarts_for_new_interface_but_not_for_kernel_defaults() {
        let desired = desired_daemons(&sync(), &BTreeSet::new());
        let filled = SyncDaemon {
            maxlen: Some(1472),
            port: Some(8848),
            ttl: Some(1),
            ..desired[0].clone()
        };
        assert_eq!(
            diff_daemons(&[filled], &desired),
            DaemonChanges {
                stop: Vec::new(),
                start: Vec::new()
            }
        );
        let elsewhere = SyncDaemon {
            interface: "eth0".to_owned(),
            ..desired[0].clone()
        };
        assert_eq!(
            diff_daemons(&[elsewhere], &desired),
            DaemonChanges {
                stop: vec![SyncRole::Backup],
                start: desired.clone()
            }
        );
    }

    #[test]
    fn unconfigured_timeouts_are_ignored() {
        let timeouts = |tcp, udp| {
            let [tcp, tcp_fin, udp] = [tcp, 120, udp].map(Duration::from_secs);
            IpvsTimeouts { tcp, tcp_fin, udp }
        };
        assert!(!timeouts_differ(timeouts(900, 300), timeouts(900, 0)));
        assert!(timeouts_differ(timeouts(900, 300), timeouts(901, 0)));
    }
}
