//! Drains, removes and reconnects members.

use super::client_checks::MoveCommand;
use super::{AdminError, CommandHandler};
use crate::status::maintenance::{Risk, check_drain, check_peer_has_stopped, check_removal};
use crate::status::quorum_wait::ensure_quorum;
use crate::status::report::Status;
use hamesh_config::{Config, VipMode};
use hamesh_mesh::join::secret::name_digest;
use hamesh_model::text::summarize_names;
use hamesh_node::cluster::proposer::ProposalError;
use hamesh_raft::RaftStatus;
use hamesh_state::ClusterView;
use hamesh_state::codec::REVOCATION_LEVEL;
use hamesh_state::command::{Command, GroupName, NodeId, Role, public_name, split_anycast_group};
use hamesh_state::state::State;
use hamesh_state::voters::MIN_REDUNDANT_VOTERS;
use std::collections::BTreeSet;
use std::net::SocketAddr;

impl CommandHandler {
    /// Marks a node as drained, and waits until its VIPs and the leadership have moved away.
    pub(super) async fn drain_node(&self, name: String, force: bool) -> Result<String, AdminError> {
        let node = self.find_node(&name)?;
        if !force && let Err(error) = self.ensure_safe(&name, check_drain).await {
            return Err(self.explain_failed_drain(node, error).await);
        }

        let state = self.cluster.state();
        let tested = self.list_tested_vips(&state, |_, holder| holder == Some(node));
        let moving = self.instances_with_resources(|group| can_hand_over(&state, node, group));
        self.stop_resources(node, &moving).await?;

        self.propose(Command::Drain {
            node,
            drained: true,
        })
        .await?;

        let is_drained = self
            .wait_until(|view, status| is_drain_complete(view, status, node))
            .await;
        if is_drained {
            let summary = describe_drain(&self.collector.collect().await, &name);
            return self
                .verify_move(MoveCommand::Drain(&name), &tested, summary)
                .await;
        }

        let held = summarize_names(&held_groups(&self.cluster.state(), node));
        let reason = if held.is_empty() {
            "it is still the leader or the only voter, because no other node is ready".to_owned()
        } else {
            format!("it still holds {held}, because no other node is eligible")
        };
        let error = AdminError::DrainTimedOut { node: name, reason };
        Err(self.explain_failed_drain(node, error).await)
    }

    /// Adds advice to `error` if `node` holds a VIP that only an external router could take over.
    /// Such a router sends nothing as BACKUP, so its presence is unknown.
    async fn explain_failed_drain(&self, node: NodeId, error: AdminError) -> AdminError {
        let vips = self.collector.collect().await.vips;
        let shared = vips.iter().filter(|vip| vip.directors.len() > 1);
        let shared: BTreeSet<_> = shared.map(|vip| &vip.name).collect();

        let state = self.cluster.state();
        let config = self.config.borrow().clone();
        let needs_external_router = config.instances.iter().any(|(name, instance)| {
            let group = config.group_of(name).to_owned();
            instance.uses_vrrp()
                && !instance.legacy_peers.is_empty()
                && !shared.contains(name)
                && state.holder_node(&group) == Some(node)
                && !can_hand_over(&state, node, &group)
        });
        if !needs_external_router {
            return error;
        }

        AdminError::NoMemberSuccessor {
            node: state.node_name(node),
            cause: Box::new(error),
        }
    }

    pub(super) async fn undrain_node(&self, name: &str) -> Result<String, AdminError> {
        let node = self.find_node(name)?;
        let before = self.cluster.state();

        // The local state may lag, so the command is proposed in any case.
        self.propose(Command::Drain {
            node,
            drained: false,
        })
        .await?;

        if !before.is_drained(node) {
            return Ok(format!("{name} is in service"));
        }

        let summary = format!("{name} is back in service");
        if !before.has_role(node, Role::Director) {
            return Ok(summary);
        }

        let groups = list_movable_groups(&self.config.borrow(), &before);
        self.follow_returns(MoveCommand::Undrain(name), &before, &groups, summary)
            .await
    }

    /// Removes a stopped node from the cluster, and waits until it has left the Raft membership.
    pub(super) async fn remove_node(
        &self,
        name: String,
        force: bool,
    ) -> Result<String, AdminError> {
        let node = self.find_node(&name)?;

        // The leader would mistake this proposal for a stopping node's request to remove itself.
        if node == self.cluster.node {
            let reason = format!("{name} is running; drain and stop it before removing it");
            return Err(ProposalError::Refused(reason).into());
        }

        // The peer of a voter that must not serve may have taken over.
        ensure_quorum(&self.collector).await?;

        if !self.proposer.is_running(node) {
            // A node that has just failed keeps its session until its lease expires.
            self.wait_until(|view, _| !view.state.has_session(node))
                .await;
            if !force {
                if let Err(risk) = check_peer_has_stopped(&self.collector.snapshot().await, node) {
                    return Err(AdminError::Unsafe { node: name, risk });
                }
                self.ensure_safe(&name, check_removal).await?;
            }
        }

        let is_director = self.cluster.state().has_role(node, Role::Director);
        let has_takeovers =
            self.cluster.state().has_tie_breaker() || self.config.borrow().power_fencing.is_some();
        let could_serve_alone = is_director && has_takeovers;

        // This comes first, because it has no effect while the name belongs to a member.
        if self.cluster.state().format_level() >= REVOCATION_LEVEL {
            self.revoke(name_digest(&name)).await?;
        }

        let result = self.propose(Command::Remove { node }).await;
        // A retry is refused if the first attempt succeeded and its reply was lost.
        if self.cluster.state().members.contains_key(&node) || !self.cluster.is_state_stored() {
            result?;
        }

        let has_left = self
            .wait_until(|view, _| !view.effective.members().contains(&node))
            .await;
        if !has_left {
            return Err(AdminError::RemovalTimedOut(name));
        }

        let advice = if is_director {
            ". All unused join tokens are revoked. It still has the CA key: \
             run `hamesh ca rotate` on a director"
        } else {
            ""
        };
        let consequence = if could_serve_alone {
            ". Until then, it can take over by itself whenever it reaches no member"
        } else {
            ""
        };
        Ok(format!(
            "{name} was removed; its name and address can be reused{advice}\n\
             On {name}, stop and disable hamesh, and erase its data directory{consequence}"
        ))
    }

    /// Fails if `check` finds a risk in taking `node` out of service.
    ///
    /// Without a quorum the status is out of date, so the check is skipped.
    async fn ensure_safe(
        &self,
        node: &str,
        check: fn(&Status, &str) -> Result<(), Risk>,
    ) -> Result<(), AdminError> {
        let status = self.collector.collect().await;
        if !status.cluster.quorum {
            return Ok(());
        }

        check(&status, node).map_err(|risk| AdminError::Unsafe {
            node: node.to_owned(),
            risk,
        })
    }

    /// Connects to a member that has moved to `address`, and gives it this node's address.
    pub(super) async fn connect_node(&self, address: SocketAddr) -> Result<String, AdminError> {
        let local_address = self.config.borrow().node.address.clone();
        let name = self
            .relocations
            .connect(&self.cluster.mesh, address, &local_address)
            .await?;
        Ok(format!("connected to {name} at {address}"))
    }
}

/// Lists all groups except the anycast ones. `state` lacks a group while it has no candidate.
fn list_movable_groups(config: &Config, state: &State) -> BTreeSet<GroupName> {
    let mut groups: BTreeSet<_> = state.groups.keys().cloned().collect();
    groups.retain(|group| split_anycast_group(group).is_none());

    for (name, instance) in &config.instances {
        if instance.mode != VipMode::Anycast {
            groups.insert(instance.group_name(name).to_owned());
        }
    }
    groups
}

/// Reports the drain of the node `name`, and the VIPs that it has left without a standby.
fn describe_drain(status: &Status, name: &str) -> String {
    let summary = format!("{name} is drained: it holds no VIP and is not the leader");

    let exposed = status.vips.iter().filter(|vip| {
        vip.spare_nodes() == 0 && vip.directors.iter().any(|director| director == name)
    });
    let exposed: Vec<_> = exposed.map(|vip| vip.name.clone()).collect();
    if exposed.is_empty() {
        return summary;
    }

    let names = summarize_names(&exposed);
    format!("{summary}.\nThere is no standby for vip.{names} until `hamesh node undrain {name}`")
}

/// Whether the drained `node` holds no VIP, is not the leader, and can stop without ending the quorum.
fn is_drain_complete(view: &ClusterView, status: &RaftStatus, node: NodeId) -> bool {
    let voters = view.effective.voters();
    let is_needed_for_quorum = voters.len() < MIN_REDUNDANT_VOTERS && voters.contains(&node);

    view.state.is_drained(node)
        && held_groups(&view.state, node).is_empty()
        && status.leader != Some(node)
        && !is_needed_for_quorum
}

/// Whether `node` holds `group`, and another director can take it over.
fn can_hand_over(state: &State, node: NodeId, group: &GroupName) -> bool {
    let mut others = state.members.keys().filter(|other| **other != node);
    state.holder_node(group) == Some(node)
        && others.any(|other| state.check_pin(group, *other).is_ok())
}

/// The names of the groups that `node` holds, as they are shown to operators.
fn held_groups(state: &State, node: NodeId) -> Vec<String> {
    state
        .groups
        .keys()
        .filter(|group| state.holder_node(group) == Some(node))
        .map(|group| public_name(group).to_owned())
        .collect()
}
