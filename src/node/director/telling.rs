//! Who is told of the states of groups, and of what moves together.

use super::Director;
use crate::node::lane::LaneOutput;
use crate::node::served::Served;
use crate::model::event::{Event as Notification, Subject, EventKind};
use crate::vrrp::router::State;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_raft::command::GroupName;
use std::net::IpAddr;

impl Director {
    /// Tells what a group is now. `rival`: a claim of a router outside the mesh was heard.
    pub(super) fn tell_state(&mut self, now: LeaseInstant, group: &GroupName, before: State, rival: bool) {
        let Some(served) = self.groups.get_mut(group) else { return };
        let status = served.router.status();
        let is_master = |state| matches!(state, State::Master(_));
        if rival
            && is_master(before)
            && is_master(status.state)
            && status.external_master.is_some_and(|foreign| foreign.accepted)
            && served.lower.is_none_or(|told| now.since(told) >= served.config.interval * 9 / 10)
        {
            served.lower = Some(now);
            say(served, EventKind::MasterRxLowerPri, &mut self.outputs);
        }
        let lease = served.lease.clone();
        if let Some(what) = state_to_tell(status.state) {
            tell(served, what, &mut self.outputs);
            self.tell_sync(&lease);
        }
    }

    /// Tells that all groups of a lease are in FAULT, which their routers are already.
    pub(super) fn tell_fault(&mut self, lease: &GroupName) {
        for name in self.members(lease) {
            if let Some(served) = self.groups.get_mut(&name) {
                tell(served, EventKind::Fault, &mut self.outputs);
            }
        }
        self.tell_sync(lease);
    }

    /// A sync group is what all of its groups are; while they differ it is on its way.
    fn tell_sync(&mut self, lease: &GroupName) {
        if !self.config.sync_groups.contains_key(lease) {
            return;
        }
        let names = self.members(lease);
        let mut told = super::leases::of(&self.groups, &names).into_iter().map(|served| (served.told, served.token));
        let Some((Some(what), token)) = told.next() else { return };
        if told.all(|(other, _)| other == Some(what)) && self.told.get(lease) != Some(&what) {
            self.told.insert(lease.clone(), what);
            let (object, token) = (Subject::SyncGroup(lease.clone()), token.map(crate::node::number));
            self.outputs.push(LaneOutput::Notice(Notification { subject: object, kind: what, priority: 0, token }));
        }
    }
}

/// What has become of a router, and a claim of one outside the mesh beside a MASTER, for the log.
pub(super) fn log(now: LeaseInstant, served: &mut Served, (before, after): (State, State), rival: Option<IpAddr>) {
    let group = &served.name;
    if let Some(source) = rival
        && matches!(before, State::Master(_))
        && served.rivals.allow(now, source)
    {
        tracing::warn!(%group, %source, "a router outside the mesh claims beside this MASTER");
    }
    // One that claims is BACKUP for everybody else, and where adverts come late it does so again and again.
    if state_to_tell(before) != state_to_tell(after) {
        tracing::info!(%group, from = %before, to = %after, "VRRP");
    } else if std::mem::discriminant(&before) != std::mem::discriminant(&after) {
        tracing::debug!(%group, from = %before, to = %after, "VRRP");
    }
}

/// Whether a state is another than was told last.
pub(super) fn is_news(served: &Served, state: State) -> bool {
    state_to_tell(state).is_some_and(|what| served.told != Some(what))
}

/// What keepalived calls it. One that claims has no lease yet: it is BACKUP.
pub(super) fn state_to_tell(state: State) -> Option<EventKind> {
    match state {
        State::Init => None,
        State::Backup { .. } | State::Claiming => Some(EventKind::Backup),
        State::Master(_) => Some(EventKind::Master),
        State::Fault { .. } => Some(EventKind::Fault),
    }
}

/// Tells a state, once.
pub(super) fn tell(served: &mut Served, what: EventKind, outputs: &mut Vec<LaneOutput>) {
    if served.told != Some(what) {
        served.told = Some(what);
        say(served, what, outputs);
    }
}

pub(super) fn tell_priority(served: &Served, before: u8, outputs: &mut Vec<LaneOutput>) {
    match served.router.state() {
        _ if served.priority() == before => {}
        State::Master(_) => say(served, EventKind::MasterPriority, outputs),
        State::Backup { .. } | State::Claiming | State::Fault { .. } => say(served, EventKind::BackupPriority, outputs),
        State::Init => {}
    }
}

fn say(served: &Served, what: EventKind, outputs: &mut Vec<LaneOutput>) {
    let (object, token) = (Subject::Instance(served.name.clone()), served.token.map(crate::node::number));
    outputs.push(LaneOutput::Notice(Notification { subject: object, kind: what, priority: served.priority(), token }));
}
