//! Moves and unpins VIPs, together with their resources.

use super::client_checks::MoveCommand;
use super::{AdminError, CommandHandler};
use crate::api::error::NotFound;
use crate::status::report::Status;
use hamesh_config::VipMode;
use hamesh_model::InstanceName;
use hamesh_model::resource::{MoveStep, Phase};
use hamesh_model::text::quote_operand;
use hamesh_node::cluster::proposer::ProposalError;
use hamesh_node::cluster::rpc::RpcError;
use hamesh_node::host::resources::{prepare_move, query_phase};
use hamesh_node::problem::ProblemCode;
use hamesh_raft::RaftStatus;
use hamesh_state::ClusterView;
use hamesh_state::command::{Command, GroupName, NodeId, public_name};
use hamesh_state::state::{CommandError, State};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long a move waits for its target to be a candidate.
const CANDIDACY_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the target of a move is queried until its resources run.
const START_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl CommandHandler {
    /// Pins the group of `vip` to the node `to`, and waits until that node holds it, runs its
    /// resources and passes its client checks.
    pub(super) async fn move_vip(&self, vip: GroupName, to: &str) -> Result<String, AdminError> {
        let node = self.find_node(to)?;
        let group = self.find_group(&vip)?;
        let instances = self.instances_with_resources(|moving| *moving == group);

        let tested = self.list_tested_vips(&self.cluster.state(), |moving, _| moving == group);

        // A director that has just released the group needs a moment to become a candidate again.
        let candidacy = self.wait_until(|view, _| {
            !view.state.has_session(node) || view.state.candidate_on(&group, node).is_some()
        });
        timeout(CANDIDACY_TIMEOUT, candidacy).await.ok();

        // The leader explains why it refuses a pin, but has no record of external routers.
        if self.cluster.state().check_pin(&group, node).is_ok() {
            self.prepare_resources(&group, node, &instances).await?;
        } else if is_left_to_external_master(&self.collector.collect().await, &group) {
            return Err(AdminError::ExternalMaster(vip));
        }

        let pin = Command::Pin {
            group: group.clone(),
            node: Some(node),
        };
        if let Err(error) = self.propose(pin).await {
            return Err(self.explain_refused_pin(&group, node, error).await.into());
        }

        self.wait_for_holder(&group, node).await?;
        for instance in &instances {
            self.wait_for_resources(&group, node, instance).await?;
        }

        let companions = if group == vip {
            String::new()
        } else {
            format!(", with the rest of sync group {group}")
        };
        let summary = format!(
            "{vip} is on {to}{companions}. Priorities and weighted trackers do not move it until \
             `hamesh vip unpin {}`",
            quote_operand(&vip)
        );
        self.verify_move(MoveCommand::Move(to), &tested, summary)
            .await
    }

    /// Adds to `error` why `node` is no candidate for `group`, which the leader does not record.
    async fn explain_refused_pin(
        &self,
        group: &GroupName,
        node: NodeId,
        error: ProposalError,
    ) -> ProposalError {
        let ProposalError::Refused(refusal) = &error else {
            return error;
        };
        let Err(CommandError::NotCandidate { node, .. }) =
            self.cluster.state().check_pin(group, node)
        else {
            return error;
        };

        let instances = self.config.borrow().instances_of(group);
        let vip = instances.first().unwrap_or(group);
        let explanation = self.collector.explain(vip).await;
        let mut nodes = explanation.into_iter().flat_map(|it| it.nodes);
        match nodes.find(|it| it.node == node) {
            Some(it) => ProposalError::Refused(format!("{refusal} ({})", it.reason)),
            None => error,
        }
    }

    /// Readies the resources of the `instances` in `group` for a move to `target`. They keep
    /// running if the move is refused.
    async fn prepare_resources(
        &self,
        group: &GroupName,
        target: NodeId,
        instances: &[InstanceName],
    ) -> Result<(), AdminError> {
        self.ensure_not_moving(group).await?;

        let state = self.cluster.state();
        let checked = prepare_move(&self.cluster, target, MoveStep::CheckInstalled, instances);
        match checked.await {
            Ok(()) => {}
            Err(RpcError::Remote(reason)) => {
                let node = state.node_name(target);
                return Err(AdminError::ResourceMissing { node, reason });
            }
            Err(error) => return Err(self.move_failed(group, target, error.to_string())),
        }

        if let Some(holder) = state.holder_node(group).filter(|holder| *holder != target) {
            self.stop_resources(holder, instances).await?;
        }

        let cleared = prepare_move(&self.cluster, target, MoveStep::ClearFailures, instances);
        cleared
            .await
            .map_err(|error| self.move_failed(group, target, error.to_string()))
    }

    /// Fails while the resources of `group` stop for a move. The log does not show that move yet,
    /// so it would override a later command.
    async fn ensure_not_moving(&self, group: &GroupName) -> Result<(), AdminError> {
        let Some(holder) = self.cluster.state().holder_node(group) else {
            return Ok(());
        };

        for instance in self.instances_with_resources(|moving| moving == group) {
            if query_phase(&self.cluster, holder, &instance, &[]).await == Phase::HandingOver {
                return Err(AdminError::MoveInProgress(group.clone()));
            }
        }
        Ok(())
    }

    /// Waits until `node`, to which `group` has just been pinned, holds it and is not handing it on.
    async fn wait_for_holder(&self, group: &GroupName, node: NodeId) -> Result<(), AdminError> {
        let is_pinned = |view: &ClusterView, _: &RaftStatus| view.state.is_pinned(group, node);
        let has_ended = |view: &ClusterView, _: &RaftStatus| {
            !view.state.is_pinned(group, node) || is_settled_on(&view.state, group, node)
        };
        let is_in_time = self.wait_until(is_pinned).await && self.wait_until(has_ended).await;

        self.ensure_pinned(group, node)?;
        if is_in_time {
            return Ok(());
        }

        let state = self.cluster.state();
        let reason = match state.check_pin(group, node) {
            Ok(()) => format!("{} did not take over", state.node_name(node)),
            Err(error) => error.to_string(),
        };
        let vip = group.clone();
        Err(AdminError::MoveTimedOut { vip, reason })
    }

    /// Waits until the resources of `instance` run on `node`, the new holder of `group`.
    async fn wait_for_resources(
        &self,
        group: &GroupName,
        node: NodeId,
        instance: &str,
    ) -> Result<(), AdminError> {
        let config = self.config.borrow().clone();
        let instance_config = config.instances.get(instance);
        let resources = instance_config.map_or(&[][..], |it| &it.resources);

        let mut deadline = Instant::now() + self.completion_timeout();
        while Instant::now() < deadline {
            match query_phase(&self.cluster, node, instance, resources).await {
                Phase::Running => return Ok(()),
                Phase::Failing(reason) => return Err(self.move_failed(group, node, reason)),
                // The holder limits each command by its own timeouts.
                Phase::Starting => deadline = Instant::now() + self.completion_timeout(),
                Phase::Standby | Phase::HandingOver => {}
            }

            self.ensure_pinned(group, node)?;
            sleep(START_POLL_INTERVAL).await;
        }

        Err(AdminError::MoveTimedOut {
            vip: group.clone(),
            reason: "its resources have not started".to_owned(),
        })
    }

    /// Fails if a later command, or a fault of `node`, has ended the move of `group` to it.
    fn ensure_pinned(&self, group: &GroupName, node: NodeId) -> Result<(), AdminError> {
        let state = self.cluster.state();
        let reason = match state.groups.get(group).and_then(|group| group.pinned) {
            Some(pinned) if pinned == node => return Ok(()),
            Some(other) => format!("another command moves it to {}", state.node_name(other)),
            None => "that node has given it up, or it was unpinned".to_owned(),
        };
        Err(self.move_failed(group, node, reason))
    }

    fn move_failed(&self, group: &GroupName, node: NodeId, reason: String) -> AdminError {
        AdminError::MoveFailed {
            vip: group.clone(),
            node: self.cluster.state().node_name(node),
            reason,
        }
    }

    pub(super) async fn unpin_vip(&self, vip: &str) -> Result<String, AdminError> {
        let group = self.find_group(vip)?;
        self.ensure_not_moving(&group).await?;

        let before = self.cluster.state();
        self.propose(Command::Pin {
            group: group.clone(),
            node: None,
        })
        .await?;

        let summary = format!("{vip} is unpinned; priorities apply again");
        self.follow_returns(
            MoveCommand::Unpin,
            &before,
            &BTreeSet::from([group]),
            summary,
        )
        .await
    }

    /// Returns the group whose lease moves the VIP `name`, and rejects anycast VIPs. A member of a
    /// sync group resolves to that group.
    fn find_group(&self, name: &str) -> Result<GroupName, AdminError> {
        let state = self.cluster.state();
        let config = self.config.borrow().clone();
        let vip = public_name(name);

        let is_configured_as_anycast = config
            .instances
            .get(vip)
            .is_some_and(|vip| vip.mode == VipMode::Anycast);
        if is_configured_as_anycast || state.anycast_groups(vip).next().is_some() {
            return Err(AdminError::NotMovable(vip.to_owned()));
        }

        // The state lacks a group while it has no candidate, as after a restart of all nodes.
        let group = config.group_of(name).to_owned();
        if !state.groups.contains_key(&group) && config.instances_of(&group).is_empty() {
            let names: BTreeSet<_> = state
                .groups
                .keys()
                .map(|group| public_name(group))
                .collect();
            return Err(NotFound::new("VIP group", name, names.into_iter()).into());
        }

        Ok(group)
    }

    /// The instances that have resources, in the groups that a command is about to move.
    pub(super) fn instances_with_resources(
        &self,
        is_moving: impl Fn(&GroupName) -> bool,
    ) -> Vec<InstanceName> {
        let config = self.config.borrow().clone();
        let mut instances = Vec::new();
        for (name, instance) in &config.instances {
            if !instance.resources.is_empty() && is_moving(&config.group_of(name).to_owned()) {
                instances.push(name.clone());
            }
        }
        instances
    }

    /// Stops the resources of `instances` on `holder`. The log cannot take a move back, so a failed
    /// stop must be known before it.
    pub(super) async fn stop_resources(
        &self,
        holder: NodeId,
        instances: &[InstanceName],
    ) -> Result<(), AdminError> {
        let stopped = prepare_move(&self.cluster, holder, MoveStep::Pause, instances).await;
        stopped.map_err(|error| AdminError::StopFailed {
            holder: self.cluster.state().node_name(holder),
            reason: error.to_string(),
        })
    }
}

/// Whether no member holds `group`, and a router outside the cluster is MASTER for one of its VIPs.
fn is_left_to_external_master(status: &Status, group: &str) -> bool {
    let mut vacant = status
        .vips
        .iter()
        .filter(|vip| vip.holder.is_none() && vip.sync.as_ref().unwrap_or(&vip.name) == group);

    // A witness receives no advertisements, but has the problems of the directors.
    vacant.any(|vip| {
        let mut problems = status.problems.iter();
        problems.any(|it| it.code == ProblemCode::ExternalMaster && it.concerns(&vip.name))
    })
}

/// Whether `node` holds `group`, and no transfer of it has begun.
fn is_settled_on(state: &State, group: &GroupName, node: NodeId) -> bool {
    let transfer = state.groups.get(group).and_then(|group| group.transfer());
    state.holder_node(group) == Some(node) && transfer.is_none()
}
