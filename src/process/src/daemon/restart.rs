//! Restart in place: the node switches to the binary and the files on disk, and keeps its VIPs.
//! `hamesh upgrade` and SIGUSR2 request it, and so does a reload that needs a new process.
//!
//! The gate, the lease record and the addresses stay as they are, and the new process resumes them
//! through crash recovery. This module decides whether a restart can proceed, and the supervisor
//! performs it.

use super::candidate::{Candidate, LoadError};
use super::data_dir::DataDir;
use super::exit::Exit;
use super::reload::Reloader;
use hamesh_admin::api::command_handler::{RestartPurpose, RestartRequest};
use hamesh_admin::api::server::{ListenError, check_tcp_listener};
use hamesh_balancer::lvs::LvsError;
use hamesh_config::Config;
use hamesh_config::diff::{self, DisruptiveChange};
use hamesh_director::{InstanceChange, lease_definition};
use hamesh_mesh::pki::identity::RECORD_FILE;
use hamesh_mesh::transport::{bind_links, lease_address, resolve};
use hamesh_node::checks::bfd::BfdError;
use hamesh_node::cluster::history::{EventCode, Severity};
use hamesh_node::failover::FailoverError;
use hamesh_node::host::privsep::{self, FailedCheck, ReloadStep, Request};
use hamesh_state::address::{DialAddress, MeshAddress};
use hamesh_state::codec::LEVELS;
use hamesh_state::command::{GroupName, Role};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::{env, io};
use tokio::sync::mpsc;
use tokio::task::JoinError;
use tokio::time::timeout;

/// The environment variable that marks a restart in place.
///
/// It is set for the new supervisor and its first daemon, to the process ID of the old daemon.
pub const RESTARTED_VARIABLE: &str = "HAMESH_RESTARTED_IN_PLACE";
/// Makes the supervisor start the daemon again. `EX_TEMPFAIL` of sysexits.h.
pub const RESTART_EXIT_CODE: u8 = 75;
/// The number of disk writes between the last renewal of the old process and the first renewal of
/// the new one.
const WRITES_PER_RESTART: u32 = 4;
/// On a slow disk, these writes must take less than the lease duration divided by this.
const WRITE_BUDGET_DIVISOR: u32 = 2;

/// Why a restart has been rejected. The daemon then keeps running.
#[derive(Debug, thiserror::Error)]
pub enum RestartError {
    #[error(transparent)]
    Check(#[from] FailedCheck),
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error(transparent)]
    Disruptive(#[from] DisruptiveChange),
    #[error("cannot bind {0} for node.listen: {1}. Free the port, or choose another address")]
    Bind(SocketAddr, io::Error),
    #[error("cannot resolve {0} for node.advertise: {1}. Correct the name, or add it to DNS")]
    Unresolved(DialAddress, io::Error),
    #[error("other hosts cannot reach {0}. Set node.listen to an address on their network")]
    Loopback(SocketAddr),
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error(transparent)]
    Bfd(#[from] BfdError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Taken(#[from] FailoverError),
    #[error(transparent)]
    Lvs(#[from] LvsError),
    #[error("the daemon is stopping")]
    Cancelled(#[from] JoinError),
    #[error(
        "lease.ttl has changed while this node holds VIPs. {}",
        diff::LEASE_ADVICE
    )]
    LeaseTtlChanged,
    #[error(
        "vip.{0} has changed while this node holds it; reload that change on its own first, or \
         use `systemctl restart hamesh`"
    )]
    HeldInstanceChanged(GroupName),
    #[error("vip.{0} is waiting for an address that another group still holds; retry later")]
    AddressPending(GroupName),
    #[error(
        "this node cannot write its Raft log, so it might not start again. Repair the disk first"
    )]
    DiskFailed,
    #[error("{} is missing, so this node would not start again. Restore its data directory", .0.display())]
    IdentityMissing(PathBuf),
    #[error("the disk is too slow to restart before the leases end. Run `hamesh node drain` first")]
    DiskSlow,
}

impl RestartError {
    /// Returns the message for API clients and the history.
    ///
    /// It omits the output of `hamesh config check`, which quotes the configuration and may
    /// therefore contain a password.
    fn summary(&self) -> String {
        if let Self::Check(FailedCheck::Other { status, .. }) = self {
            format!("`hamesh config check` failed ({status}); run it to see the errors")
        } else {
            self.to_string()
        }
    }
}

/// Returns once a restart has been requested, by `signal` or over the API, and can proceed.
pub(super) async fn wait_for_request(
    signal: &mut tokio::signal::unix::Signal,
    requests: &mut mpsc::Receiver<RestartRequest>,
    reloader: &Reloader,
) -> Exit {
    loop {
        let request = tokio::select! {
            Some(request) = requests.recv() => Some(request),
            _ = signal.recv() => None,
        };

        let purpose = request.as_ref().map(|request| &request.purpose);
        let result = accept_request(purpose, reloader).await;

        if let Err(error) = &result {
            tracing::error!(%error, "restart rejected; the daemon keeps running");
            reloader.record(
                EventCode::RestartRejected,
                Severity::Warning,
                format!("rejected a restart: {}", error.summary()),
            );
            match purpose {
                Some(RestartPurpose::Reload) => {
                    reloader.rejected.send_replace(true);
                }
                Some(RestartPurpose::Upgrade) | None => {
                    reloader.upgrade_refused.send_replace(true);
                }
                Some(RestartPurpose::Recover { .. }) => {}
            }
        }
        if let Some(request) = request {
            let reply = result.as_ref().map(drop).map_err(RestartError::summary);
            request.reply.send(reply).ok();
        }

        if let Ok(restart) = result {
            return restart;
        }
    }
}

/// Returns the kind of restart that serves `purpose`, if it can proceed. A signal has no purpose,
/// and requests an upgrade.
async fn accept_request(
    purpose: Option<&RestartPurpose>,
    reloader: &Reloader,
) -> Result<Exit, RestartError> {
    match purpose {
        Some(RestartPurpose::Recover { excluded }) => {
            let data_dir = DataDir::new(&reloader.config.borrow().node.data_dir);
            data_dir.request_recovery(excluded)?;
            Ok(Exit::RestartDaemon)
        }
        Some(RestartPurpose::Upgrade | RestartPurpose::Reload) | None => {
            validate(reloader).await?;
            Ok(Exit::RestartInPlace)
        }
    }
}

/// Checks that the binary and the configuration on disk would start and resume this node's leases.
async fn validate(reloader: &Reloader) -> Result<(), RestartError> {
    // With older data, this process still communicates at a level that its own binary supports.
    let stored_level = reloader.cluster.raft.stored_format_level();
    let level = stored_level.max(LEVELS.oldest);
    let failure = privsep::call(|reply| Request::CheckUpgrade(level, reply)).await?;
    if let Some(failure) = failure {
        return Err(failure.into());
    }

    let mut candidate = Candidate::load(None).await?;
    let new = candidate.config.clone();
    let old = reloader.config.borrow().clone();
    match diff::disruptive_change(&old, &new) {
        None | Some(DisruptiveChange::Restart(_)) => {}
        Some(change) => return Err(change.into()),
    }

    let data_dir = &new.node.data_dir;
    if DataDir::new(data_dir).lacks_identity() {
        return Err(RestartError::IdentityMissing(data_dir.join(RECORD_FILE)));
    }

    check_mesh_addresses(&old.node.address, &new.node.address)?;
    check_reachable(&old.node.address, &new.node.address).await?;
    let socket_check = candidate.perform(ReloadStep::CheckAdminSocket).await;
    socket_check.map_err(|error| ListenError::Admin(new.admin.socket.clone(), error))?;
    check_tcp_listener(&old.admin, &new.admin)?;
    reloader.bfd.prepare(&new.bfd)?;
    reloader.check_nothing_is_taken(&old, &new).await?;

    check_leases_can_resume(reloader, &old, &new).await?;

    // This changes the host, so it comes last. Without a scheduler, the next process would fail.
    if new.node.role == Role::Director {
        reloader.start_ipvs(&new).await??;
    }
    Ok(())
}

/// Checks that the next process could bind the mesh port and the lease port.
fn check_mesh_addresses(old: &MeshAddress, new: &MeshAddress) -> Result<(), RestartError> {
    let own: Vec<_> = old
        .listen()
        .flat_map(|mesh| [mesh, lease_address(mesh)])
        .collect();

    check_can_bind(new.listen().collect(), &own)?;
    check_can_bind(new.listen().map(lease_address).collect(), &own)
}

/// Checks that the other members could connect to the links of `new` that `old` lacks.
async fn check_reachable(old: &MeshAddress, new: &MeshAddress) -> Result<(), RestartError> {
    // A whole cluster can run on one host, as in a test.
    let has_remote_members = old.listen().any(|address| !address.ip().is_loopback());

    for link in new.links() {
        if old.links().contains(link) {
            continue;
        }

        if has_remote_members && link.listen.ip().is_loopback() {
            return Err(RestartError::Loopback(link.listen));
        }
        resolve(link)
            .await
            .map_err(|error| RestartError::Unresolved(link.advertise.clone(), error))?;
    }

    Ok(())
}

/// Binds `addresses` and closes them again.
///
/// This process still has its `own` addresses, so of those only the IP address can be tested.
fn check_can_bind(mut addresses: Vec<SocketAddr>, own: &[SocketAddr]) -> Result<(), RestartError> {
    for address in &mut addresses {
        if own.contains(address) {
            address.set_port(0);
        }
    }

    bind_links(&addresses).map_err(|error| RestartError::Bind(error.address, error.source))?;
    Ok(())
}

/// Checks that a process with the configuration `new` could resume this node's leases in time.
async fn check_leases_can_resume(
    reloader: &Reloader,
    old: &Config,
    new: &Config,
) -> Result<(), RestartError> {
    // A package manager loads the disk just before it requests the restart.
    let raft = &reloader.cluster.raft;
    let is_stalled = timeout(old.lease.ttl, raft.test_disk()).await.is_err();

    let disk = raft.disk_health();
    if disk.fault.is_some() || !reloader.cluster.is_state_stored() {
        return Err(RestartError::DiskFailed);
    }

    let state = reloader.cluster.state();
    let held = reloader.held_instances(old).await;
    if held.is_empty() {
        return Ok(());
    }

    if old.lease.ttl != new.lease.ttl {
        return Err(RestartError::LeaseTtlChanged);
    }
    let write_budget = old.lease.ttl / WRITE_BUDGET_DIVISOR;
    if is_stalled || (disk.is_slow() && disk.write_time * WRITES_PER_RESTART >= write_budget) {
        return Err(RestartError::DiskSlow);
    }

    // A session is resumed as a whole, so one changed instance would end all of its leases.
    for name in held {
        let change = new
            .local_instance(&name)
            .map(|instance| InstanceChange::between(&old.instances[&name], instance));
        let is_resumable = matches!(
            change,
            Some(InstanceChange::Unchanged | InstanceChange::InPlace)
        );
        if !is_resumable || diff::sync_group_changed(old, new, &name) {
            return Err(RestartError::HeldInstanceChanged(name));
        }

        let group = new.group_of(&name);
        if let Some(grant) = state.holder(group)
            && Some(&grant.definition) != lease_definition(new, group).as_ref()
        {
            return Err(RestartError::AddressPending(name));
        }
    }

    Ok(())
}

/// Whether this process replaces another one in a restart in place.
pub fn is_restarted_in_place() -> bool {
    env::var_os(RESTARTED_VARIABLE).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_state::address::LinkAddress;
    use std::assert_matches;
    use std::net::UdpSocket;

    #[tokio::test]
    async fn address_that_members_cannot_dial_prevents_a_restart() {
        let lan = MeshAddress::from(([192, 0, 2, 1], 7112));
        let loopback = MeshAddress::from(([127, 0, 0, 1], 7112));
        let error = check_reachable(&lan, &loopback).await.unwrap_err();
        assert_matches!(error, RestartError::Loopback(_));
        check_reachable(&loopback, &lan).await.unwrap();

        // This name fails without a DNS query.
        let misnamed = MeshAddress::try_from(vec![LinkAddress {
            listen: lan.first().listen,
            advertise: DialAddress::Name("\0".to_owned(), 7112),
        }])
        .unwrap();
        let error = check_reachable(&lan, &misnamed).await.unwrap_err();
        assert_matches!(error, RestartError::Unresolved(..));
        check_reachable(&misnamed, &misnamed).await.unwrap();
    }

    #[test]
    fn port_that_is_taken_on_the_new_address_prevents_a_restart() {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let taken = socket.local_addr().unwrap();
        let same_port = SocketAddr::from(([127, 0, 0, 2], taken.port()));

        check_can_bind(vec![taken], &[taken]).unwrap();
        let error = check_can_bind(vec![taken], &[same_port]).unwrap_err();
        assert_matches!(error, RestartError::Bind(address, _) if address == taken);
    }
}
