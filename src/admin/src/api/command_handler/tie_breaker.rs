//! Chooses, removes and resumes the tie-breaker of a pair.

use super::{AdminError, CommandHandler};
use crate::status::catalogue;
use crate::status::quorum_wait::wait_for_quorum;
use crate::status::snapshot::Snapshot;
use crate::tie_breaker_choice::{ClusterFacts, Selection, TieBreakerError};
use hamesh_fencing::tie_breaker::SplitRisk;
use hamesh_node::cluster::durability::store_on_directors;
use hamesh_node::cluster::facts::MACS;
use hamesh_node::cluster::rpc::{self, RehearseTieBreaker};
use hamesh_state::command::{Command, NodeId, Role, TieBreakerChoice};
use hamesh_state::setting::SettingId;
use hamesh_state::state::State;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::sleep;

/// Outlasts all attempts of a rehearsal with the longest lease.
const REHEARSAL_TIMEOUT: Duration = Duration::from_secs(22);
/// How often a director checks whether a pending tie-breaker can be tested.
const PENDING_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time from a failed test of a pending tie-breaker to the next.
const PENDING_RETRY_INTERVAL: Duration = Duration::from_secs(5);

impl CommandHandler {
    /// Makes `requested` the tie-breaker, or the default choice if it is `None`.
    pub(super) async fn set_tie_breaker(
        &self,
        requested: Option<IpAddr>,
        force: bool,
    ) -> Result<String, AdminError> {
        let snapshot = self.collector.snapshot().await;
        let address = self.find_tie_breaker(&snapshot, requested.into()).await?;

        // Without a connected peer, the status shows the result once there is one.
        let is_connected = |peer: &NodeId| {
            let has_lease_port = snapshot.failover.lease_peers.contains(peer);
            snapshot.participants.nodes.contains(peer) && (has_lease_port || !force)
        };
        let risk = match snapshot.state.peer_of(snapshot.local).filter(is_connected) {
            Some(peer) => self.rehearse_tie_breaker(&snapshot, peer, address).await?,
            None => None,
        };
        self.replace_tie_breaker(Some(address), force).await?;

        let condition = if self.cluster.state().is_pair() {
            ""
        } else {
            ", but has no effect until the cluster has exactly two members, both directors"
        };
        let mut output = format!("{address} is the tie-breaker{condition}");
        if let Some(risk) = risk {
            output += &format!("\nNote: {}", catalogue::tie_breaker_risk(address, risk));
        }
        Ok(output)
    }

    /// Returns the address of `choice`, if that host qualifies and answers.
    async fn find_tie_breaker(
        &self,
        snapshot: &Snapshot,
        choice: TieBreakerChoice,
    ) -> Result<IpAddr, TieBreakerError> {
        let cluster = collect_facts(snapshot);
        let selection = Selection::find(&snapshot.config, choice, &cluster).await?;

        let new_search =
            |interface: &str, source| self.collector.failover.search(interface, source);
        selection.verify(&cluster, new_search).await
    }

    /// Rehearses a takeover with `address` on both directors at once, and returns any risk.
    async fn rehearse_tie_breaker(
        &self,
        snapshot: &Snapshot,
        peer: NodeId,
        address: IpAddr,
    ) -> Result<Option<SplitRisk>, TieBreakerError> {
        let request = RehearseTieBreaker(address);
        let (local, remote) = tokio::join!(
            self.collector.failover.rehearse_tie_breaker(address),
            rpc::call(&self.cluster.mesh, peer, request, REHEARSAL_TIMEOUT),
        );
        let results = [
            (
                snapshot.local,
                local.map_err(|_| "the test was interrupted".to_owned()),
            ),
            (peer, remote.map_err(|error| error.to_string())),
        ];

        let mut risk = None;
        for (node, result) in results {
            let node = snapshot.state.node_name(node);
            match result {
                Ok(Ok(found)) => risk = risk.or(found),
                Ok(Err(defect)) => {
                    return Err(TieBreakerError::Defective {
                        node,
                        address,
                        defect,
                    });
                }
                Err(cause) => {
                    return Err(TieBreakerError::Untested {
                        node,
                        address,
                        cause,
                    });
                }
            }
        }
        Ok(risk)
    }

    /// Commits the tie-breaker `address`, or removes the tie-breaker if it is `None`.
    pub(super) async fn replace_tie_breaker(
        &self,
        address: Option<IpAddr>,
        force: bool,
    ) -> Result<(), AdminError> {
        let snapshot = self.collector.snapshot().await;
        let is_disputed = snapshot.state.has_lost_setting(&SettingId::TieBreaker);
        let is_set =
            |state: &State| state.tie_breaker == address && state.pending_tie_breaker().is_none();
        if is_set(&snapshot.state) && self.cluster.is_state_stored() && !is_disputed {
            return Ok(());
        }

        wait_for_quorum(&self.collector).await?;
        if let Some(peer) = snapshot.state.peer_of(snapshot.local)
            && !snapshot.participants.nodes.contains(&peer)
            && !force
        {
            return Err(AdminError::PeerUnreachable(snapshot.state.node_name(peer)));
        }

        self.propose(Command::SetTieBreaker { address }).await?;
        self.wait_until(|view, _| is_set(&view.state)).await;
        Ok(())
    }
}

/// The tie-breaker of a pair that has just been founded or recovered.
impl CommandHandler {
    /// Puts each [`State::pending_tie_breaker`] into force once both directors have passed a
    /// rehearsal. Returns when Raft has stopped.
    pub async fn set_pending_tie_breakers(&self) {
        let mut views = self.cluster.raft.view();
        let is_due = |state: &State| state.pending_tie_breaker().is_some() && state.is_pair();

        while views.wait_for(|view| is_due(&view.state)).await.is_ok() {
            if let Err(error) = self.try_pending_tie_breaker().await {
                tracing::warn!(%error, "the tie-breaker is not in force yet");
                sleep(PENDING_RETRY_INTERVAL).await;
            }
            sleep(PENDING_POLL_INTERVAL).await;
        }
    }

    /// Does nothing unless this node leads, and its peer is connected.
    async fn try_pending_tie_breaker(&self) -> Result<(), AdminError> {
        let snapshot = self.collector.snapshot().await;
        let Some(choice) = snapshot.state.pending_tie_breaker() else {
            return Ok(());
        };
        let Some(peer) = snapshot.state.peer_of(snapshot.local) else {
            return Ok(());
        };

        let is_leader = self.cluster.raft.status().borrow().leading.is_some();
        if !is_leader || !can_rehearse_with(&snapshot, peer) {
            return Ok(());
        }

        let address = match snapshot.state.suspended_tie_breaker {
            Some(address) => address,
            // A tie-breaker would turn power fencing off.
            None if snapshot.config.power_fencing.is_some() => return Ok(()),
            None => self.find_tie_breaker(&snapshot, choice).await?,
        };
        self.rehearse_tie_breaker(&snapshot, peer, address).await?;

        // An operator may have made another choice during the rehearsal.
        if self.cluster.state().pending_tie_breaker() == Some(choice) {
            let force = false;
            self.replace_tie_breaker(Some(address), force).await?;
            store_on_directors(&self.cluster).await;
            tracing::info!(%address, "the tie-breaker is in force");
        }
        Ok(())
    }
}

fn can_rehearse_with(snapshot: &Snapshot, peer: NodeId) -> bool {
    snapshot.participants.nodes.contains(&peer) && snapshot.failover.lease_peers.contains(&peer)
}

fn collect_facts(snapshot: &Snapshot) -> ClusterFacts {
    let mut cluster = ClusterFacts {
        ips: BTreeSet::new(),
        macs: BTreeSet::new(),
        has_redundant_links: true,
        level: snapshot.state.format_level(),
    };

    for member in snapshot.state.members.values() {
        let addresses = member.address.listen().map(|listen| listen.ip());
        cluster.ips.extend(addresses);
        if member.role == Role::Director && member.address.links().len() == 1 {
            cluster.has_redundant_links = false;
        }
    }

    for peers in snapshot.peer_links().instances.values() {
        for link in peers.values() {
            cluster.ips.extend(link.address);
            cluster.ips.extend(link.probe_address);
            cluster.macs.extend(link.mac);
        }
    }
    for facts in snapshot.facts.values() {
        cluster
            .macs
            .extend(MACS.read(&facts.values).into_iter().flatten());
    }

    cluster
}
