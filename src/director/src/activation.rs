//! The claim and release sequence of a group.
//!
//! ```text
//! claim:    (lease record) -> IPVS services -> addresses -> open the gate
//!           -> advertise and announce
//! release:  close the gate -> IPVS services -> priority-0 advertisement
//!           -> (lease record, Release) -> resets of TCP connections -> addresses
//! ```
//!
//! The holder performs the steps in parentheses. Only the gate decides whether a VIP answers, so it
//! opens last and closes first. IPVS and address changes are asynchronous. A release can overtake
//! them, and their results are then ignored because no stage is waiting for their identifiers.

use super::action::{Action, FenceOp, Hold, HostError, Operation, OperationId};
use super::addresses::Addresses;
use super::context::Context;
use super::groups::merge_definitions;
use super::instance::Instance;
use super::instances::Instances;
use super::status::{ClaimError, DirectorProblem, GateLapse};
use hamesh_fencing::arming::estimate_open_time;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::holder;
use hamesh_model::event::{LeaseEvent, Subject};
use hamesh_model::ipvs::ServiceGroup;
use hamesh_state::command::{FencingToken, GroupDefinition, GroupName};
use hamesh_vrrp::router;
use std::collections::BTreeMap;

/// The token of an anycast group that is served without a lease. Every granted token is higher.
pub(super) const UNFENCED_TOKEN: FencingToken = FencingToken(0);

/// Tracks each group through its claim and release, and tracks the deadline of the gate.
#[derive(Default)]
pub(super) struct Activations {
    /// The groups that are being claimed, served or released. Any other group is idle.
    groups: BTreeMap<GroupName, Activation>,
    /// Set when a stage changes, so that [`Self::open_ready`] need not search in every round.
    may_open: bool,
    /// The last failed claim of each group, until a claim succeeds.
    failures: BTreeMap<GroupName, FailedClaim>,
    /// The deadline until which the gate passes the traffic of open groups.
    armed_until: LeaseInstant,
    /// About when the kernel closes the gate, which is some time before that deadline.
    open_until: LeaseInstant,
    /// Why the last attempt to extend that deadline failed, if it did.
    arm_error: Option<HostError>,
    /// The last lapse, unless the deadline has passed since.
    lapse: Option<GateLapse>,
}

struct FailedClaim {
    at: LeaseInstant,
    error: ClaimError,
}

/// The progress of one group under one grant.
struct Activation {
    token: FencingToken,
    stage: Stage,
    /// Whether the gate is open for the group. This is true before [`Stage::Active`] only if the
    /// group was already being served, for example by the previous process.
    gate_open: bool,
}

/// The steps of a claim and a release, in order.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Inherited from the previous process. The holder has yet to claim or release the group.
    Resumed,
    /// Waiting for this operation to program the IPVS services.
    ProgrammingIpvs(OperationId),
    /// Waiting for this operation to add the addresses and routes.
    AddingAddresses(OperationId),
    /// Only the gate remains to be opened.
    Ready,
    /// The claim is complete, and the group is being served.
    Active,
    /// Waiting for the gate to close.
    Releasing,
    /// Releasing because a step of the claim failed.
    Failed,
}

impl Stage {
    fn is_claiming(self) -> bool {
        matches!(
            self,
            Self::ProgrammingIpvs(_) | Self::AddingAddresses(_) | Self::Ready
        )
    }
}

/// How a release ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReleaseOutcome {
    Released,
    /// The release followed a failed claim.
    ClaimFailed,
    /// The gate may still be open for the group, so it must not be armed again.
    CloseFailed,
}

impl Activations {
    /// Takes over a group from the previous process. `open` lists the definitions in the adopted
    /// gate.
    pub(super) fn resume(
        &mut self,
        instances: &Instances,
        addresses: &mut Addresses,
        group: &str,
        token: FencingToken,
        open: &[GroupDefinition],
    ) {
        let gate_open = instances
            .in_group(group)
            .all(|instance| open.contains(instance.definition()));
        self.groups.insert(
            group.to_owned(),
            Activation {
                token,
                stage: Stage::Resumed,
                gate_open,
            },
        );

        for instance in instances.in_group(group) {
            addresses.adopt(instance);
        }
    }

    fn set_stage(&mut self, group: &str, token: FencingToken, stage: Stage) {
        self.groups.insert(
            group.to_owned(),
            Activation {
                token,
                stage,
                gate_open: self.is_open(group),
            },
        );
        self.may_open = true;
    }

    /// Enables or disables the IPVS services of `instance`, after a reload has added its first
    /// service or removed its last.
    pub(super) fn update_services(
        &self,
        cx: &mut Context,
        instance: &Instance,
        has_services: bool,
    ) {
        let services = vec![ServiceGroup::Instance(instance.name().clone())];
        if !has_services {
            cx.emit(Action::DisableServices(services));
        } else if self.contains(instance.group()) {
            cx.start(Operation::EnableServices(services));
        }
    }
}

/// The claim of a group.
impl Activations {
    /// Claim, step 1: programs the IPVS services, so that the first client does not get a
    /// connection reset.
    pub(super) fn claim(
        &mut self,
        cx: &mut Context,
        instances: &mut Instances,
        addresses: &mut Addresses,
        group: &str,
        token: FencingToken,
        granted: &GroupDefinition,
    ) {
        instances.begin_claim(group, token);
        let configured = merge_definitions(hold(instances, group, token).definitions);
        if configured.as_ref() != Some(granted) {
            self.fail(cx, instances, group, token, ClaimError::DefinitionMismatch);
            return;
        }

        let services = instances.services(group);
        let programming = if services.is_empty() {
            None
        } else {
            Some(cx.start(Operation::EnableServices(services)))
        };

        // A group whose gate is still open already has its services, so it need not wait for them.
        let stage = match programming {
            Some(id) if !self.is_open(group) => Stage::ProgrammingIpvs(id),
            Some(_) | None => Self::add_addresses(cx, instances, addresses, group),
        };
        self.set_stage(group, token, stage);
    }

    /// Claim, step 2: adds the addresses and routes.
    fn add_addresses(
        cx: &mut Context,
        instances: &Instances,
        addresses: &mut Addresses,
        group: &str,
    ) -> Stage {
        Stage::AddingAddresses(addresses.add(cx, instances.in_group(group)))
    }

    /// Advances the claim that is waiting for operation `id`, if there is one.
    pub(super) fn on_completed(
        &mut self,
        cx: &mut Context,
        instances: &Instances,
        addresses: &mut Addresses,
        id: OperationId,
        result: &Result<(), HostError>,
    ) {
        let waiting = [Stage::ProgrammingIpvs(id), Stage::AddingAddresses(id)];
        let found = self
            .groups
            .iter()
            .find(|(_, activation)| waiting.contains(&activation.stage));
        let Some((group, &Activation { token, stage, .. })) = found else {
            return;
        };
        let group = group.clone();

        let next = match result {
            Err(error) => {
                let error = ClaimError::Host(error.clone());
                self.fail(cx, instances, &group, token, error);
                return;
            }
            Ok(()) if stage == Stage::ProgrammingIpvs(id) => {
                Self::add_addresses(cx, instances, addresses, &group)
            }
            Ok(()) => Stage::Ready,
        };
        self.set_stage(&group, token, next);
    }

    /// Claim, step 3: opens the gate for all groups that are ready.
    ///
    /// A gate transaction is expensive, so this waits until no group is still adding addresses. The
    /// holder limits the number of concurrent claims.
    pub(super) fn open_ready(&mut self, cx: &mut Context, instances: &Instances) {
        if !self.may_open {
            return;
        }
        self.may_open = false;

        let is_adding =
            |activation: &Activation| matches!(activation.stage, Stage::AddingAddresses(_));
        if self.groups.values().any(is_adding) {
            return;
        }

        let (exempt, gated): (Vec<_>, Vec<_>) = self
            .groups
            .iter()
            .filter(|(_, activation)| activation.stage == Stage::Ready)
            .map(|(group, activation)| hold(instances, group, activation.token))
            .partition(bypasses_gate);

        for hold in exempt {
            self.on_opened(cx, instances, hold, &Ok(()));
        }
        if !gated.is_empty() {
            cx.fence(FenceOp::Open(gated));
        }
    }

    /// Claim, step 4: makes the routers MASTER.
    pub(super) fn on_opened(
        &mut self,
        cx: &mut Context,
        instances: &Instances,
        hold: Hold,
        result: &Result<(), HostError>,
    ) {
        let Hold { group, token, .. } = hold;
        if let Err(error) = result {
            let error = ClaimError::Host(error.clone());
            self.fail(cx, instances, &group, token, error);
            return;
        }

        tracing::info!(%group, %token, "group claimed");
        self.groups.insert(
            group.clone(),
            Activation {
                token,
                stage: Stage::Active,
                gate_open: true,
            },
        );
        self.failures.remove(&group);

        for subject in subjects(instances, &group) {
            cx.emit(Action::LeaseChanged(LeaseEvent::Acquired(subject, token.0)));
        }
        instances.broadcast(cx, &group, &router::Event::Granted);
        cx.push_holder_event(holder::Event::Claimed(group, token));
    }

    /// Records why a claim has failed, and starts releasing the group.
    fn fail(
        &mut self,
        cx: &mut Context,
        instances: &Instances,
        group: &str,
        token: FencingToken,
        error: ClaimError,
    ) {
        tracing::error!(%group, %token, %error, "claim failed");
        self.failures.insert(
            group.to_owned(),
            FailedClaim {
                at: cx.now(),
                error,
            },
        );
        self.release(cx, instances, group, token);
        self.set_stage(group, token, Stage::Failed);
    }

    /// Releases the group if its claim is still in progress. Otherwise the holder would wait for
    /// the claim to finish, which never happens if the kernel hangs.
    pub(super) fn cancel_claim(&mut self, cx: &mut Context, instances: &Instances, group: &str) {
        if let Some(entry) = self.groups.get(group)
            && entry.stage.is_claiming()
        {
            let token = entry.token;
            tracing::info!(%group, %token, "claim cancelled");
            self.release(cx, instances, group, token);
        }
    }
}

/// The release of a group.
impl Activations {
    /// As [`Self::release_all`], for one group.
    pub(super) fn release(
        &mut self,
        cx: &mut Context,
        instances: &Instances,
        group: &str,
        token: FencingToken,
    ) {
        self.release_all(cx, instances, &[(group.to_owned(), token)]);
    }

    /// Release, step 1: cancels queued MASTER notifications and closes the gate.
    pub(super) fn release_all(
        &mut self,
        cx: &mut Context,
        instances: &Instances,
        groups: &[(GroupName, FencingToken)],
    ) {
        self.record_lapse(cx.now());

        let mut holds = Vec::new();
        for (group, token) in groups {
            self.set_stage(group, *token, Stage::Releasing);
            for subject in subjects(instances, group) {
                cx.emit(Action::LeaseChanged(LeaseEvent::Released(subject)));
            }
            holds.push(hold(instances, group, *token));
        }

        cx.fence(FenceOp::Close(holds));
    }

    /// Release, step 2: removes services and addresses, and makes the routers BACKUP, even if the
    /// gate did not close.
    pub(super) fn on_closed(
        &mut self,
        cx: &mut Context,
        instances: &Instances,
        addresses: &mut Addresses,
        hold: &Hold,
        result: &Result<(), HostError>,
    ) -> ReleaseOutcome {
        let Hold {
            group,
            token,
            definitions,
        } = hold;
        let stage = self.groups.remove(group).map(|activation| activation.stage);

        cx.emit(Action::DisableServices(instances.services(group)));
        for instance in instances.in_group(group) {
            addresses.remove(instance.name());
        }
        instances.broadcast(cx, group, &router::Event::Revoked);

        if let Err(error) = result {
            tracing::error!(
                %group, %token, %error,
                "cannot close the gate; letting the lease expire"
            );
            return ReleaseOutcome::CloseFailed;
        }
        if definitions.is_empty() {
            tracing::error!(
                %group, %token,
                "cannot close the gate for an unknown group; letting the lease expire"
            );
            return ReleaseOutcome::CloseFailed;
        }

        tracing::info!(%group, %token, "group released");
        if stage == Some(Stage::Failed) {
            ReleaseOutcome::ClaimFailed
        } else {
            ReleaseOutcome::Released
        }
    }
}

/// The gate as a whole.
impl Activations {
    /// Extends the gate's deadline, which all groups share.
    pub(super) fn arm(cx: &mut Context, deadline: LeaseInstant) {
        // The lease is valid even if arming fails.
        cx.emit(Action::LeaseChanged(LeaseEvent::Renewed(deadline)));
        cx.fence(FenceOp::Arm(deadline));
    }

    /// Handles the result of [`Self::arm`], and refreshes the addresses if it succeeded.
    pub(super) fn on_armed(
        &mut self,
        cx: &mut Context,
        instances: &Instances,
        addresses: &mut Addresses,
        deadline: LeaseInstant,
        result: Result<(), HostError>,
    ) {
        let had_expired = self.arm_error.is_some() || cx.now().reached(self.armed_until);
        self.arm_error = result.err();
        if let Some(error) = &self.arm_error {
            tracing::warn!(%error, "cannot extend the gate's deadline");
            return;
        }

        self.record_lapse(cx.now());
        if let Some(lapse) = &mut self.lapse {
            lapse.end.get_or_insert(cx.now());
        }

        self.armed_until = deadline;
        self.open_until = cx.now() + estimate_open_time(cx.now().until(deadline));
        addresses.on_renewed(cx, had_expired);

        if had_expired {
            // The expired gate may have dropped announcements.
            for (group, activation) in &self.groups {
                if activation.stage == Stage::Active {
                    instances.broadcast(cx, group, &router::Event::Announce);
                }
            }
        }
    }

    /// Closes the whole gate. The caller also releases each group.
    pub(super) fn close_all(&mut self, cx: &mut Context) {
        self.open_until = self.open_until.earlier(cx.now());
        self.record_lapse(cx.now());

        self.armed_until = LeaseInstant::default();
        self.open_until = LeaseInstant::default();
        cx.emit(Action::LeaseChanged(LeaseEvent::ReleasedAll));
        cx.fence(FenceOp::CloseAll);
    }

    /// Keeps the lapse that is in progress, before its deadline or its groups are forgotten.
    fn record_lapse(&mut self, now: LeaseInstant) {
        if let Some(lapse) = self.find_new_lapse(now) {
            self.lapse = Some(lapse);
        }
    }

    /// Returns the lapse that has begun when the gate closed, unless it is recorded.
    fn find_new_lapse(&self, now: LeaseInstant) -> Option<GateLapse> {
        let start = self.open_until;
        let is_recorded = self.lapse.as_ref().is_some_and(|it| it.start == start);
        if start == LeaseInstant::default() || !now.reached(start) || is_recorded {
            return None;
        }

        let served = self
            .groups
            .iter()
            .filter(|(_, it)| it.stage == Stage::Active);
        let groups: BTreeMap<_, _> = served
            .map(|(group, it)| (group.clone(), it.token))
            .collect();
        (!groups.is_empty()).then_some(GateLapse {
            start,
            end: None,
            groups,
        })
    }
}

/// Queries.
impl Activations {
    /// See [`DirectorStatus::last_lapse`](crate::DirectorStatus::last_lapse).
    pub(super) fn last_lapse(&self, now: LeaseInstant) -> Option<GateLapse> {
        // Until the deadline, the groups count as served, and a renewal may still end the lapse.
        if !now.reached(self.armed_until) {
            return self.lapse.clone();
        }
        self.find_new_lapse(now).or_else(|| self.lapse.clone())
    }

    /// The groups that are not idle.
    pub(super) fn groups(&self) -> Vec<GroupName> {
        self.groups.keys().cloned().collect()
    }

    /// Whether the group is being claimed, served or released.
    pub(super) fn contains(&self, group: &str) -> bool {
        self.groups.contains_key(group)
    }

    /// Whether the gate is open for the group.
    pub(super) fn is_open(&self, group: &str) -> bool {
        self.groups
            .get(group)
            .is_some_and(|activation| activation.gate_open)
    }

    /// Whether the group's claim is complete.
    pub(super) fn is_active(&self, group: &str) -> bool {
        self.groups
            .get(group)
            .is_some_and(|activation| activation.stage == Stage::Active)
    }

    /// The group's entry in the gate, if its claim is complete.
    pub(super) fn active_hold(&self, instances: &Instances, group: &str) -> Option<Hold> {
        let activation = self.groups.get(group)?;
        if activation.stage != Stage::Active {
            return None;
        }

        Some(hold(instances, group, activation.token))
    }

    /// Reports a failure to extend the gate's deadline, and the recent failed claims.
    pub(super) fn problems(
        &self,
        now: LeaseInstant,
        instances: &Instances,
    ) -> Vec<DirectorProblem> {
        let mut problems = Vec::new();
        if let Some(error) = &self.arm_error {
            problems.push(DirectorProblem::ArmFailed(error.clone()));
        }

        for (group, FailedClaim { at, error }) in &self.failures {
            let is_recent = now.since(*at) < holder::MAX_PREEMPTION_BACKOFF;
            if is_recent && instances.in_group(group).next().is_some() {
                problems.push(DirectorProblem::ClaimFailed(group.clone(), error.clone()));
            }
        }

        problems
    }
}

/// Whether `hold` is for an anycast group without a lease. Such a group is never added to the gate,
/// because a reload may make its addresses exclusive.
pub(super) fn bypasses_gate(hold: &Hold) -> bool {
    hold.token == UNFENCED_TOKEN
}

/// Builds the gate's entry for `group` from its running instances.
fn hold(instances: &Instances, group: &str, token: FencingToken) -> Hold {
    let definitions = instances
        .in_group(group)
        .map(|instance| instance.definition().clone())
        .collect();
    Hold {
        group: group.to_owned(),
        token,
        definitions,
    }
}

/// The subjects of the notifications that depend on the group's lease.
fn subjects(instances: &Instances, group: &str) -> impl Iterator<Item = Subject> {
    let sync_group = instances
        .in_group(group)
        .find_map(|instance| instance.config().sync_group.clone());
    instances
        .names_in_group(group)
        .into_iter()
        .map(Subject::Instance)
        .chain(sync_group.map(Subject::SyncGroup))
}
