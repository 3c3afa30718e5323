//! The cluster-wide safety properties, checked after every event.

use crate::clocks::Time;
use crate::environment::Environment;
use crate::gate::Held;
use crate::node::Node;
use hamesh_config::LEASE_PROFILES;
use hamesh_state::cause::ReleaseCause;
use hamesh_state::command::{
    FencingToken, GateId, GroupName, NodeId, SessionId, split_anycast_group,
};
use hamesh_state::state::State;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

#[derive(Default)]
pub struct Checks {
    /// The newest state that any node has applied.
    pub committed: Arc<State>,
    /// When the faults had ended and no node was paused any more.
    pub healed_at: Option<Time>,
    /// The grants that have ended in the committed states, oldest first.
    pub releases: Vec<Release>,
    committed_index: u64,
    session_opened_at: BTreeMap<SessionId, Time>,
    state_by_index: BTreeMap<u64, Arc<State>>,
    grantees: BTreeMap<(GroupName, FencingToken), SessionId>,
    /// For each group, the latest log index at which it was held, and its token at that index.
    latest_tokens: BTreeMap<GroupName, (u64, FencingToken)>,
    /// The session of each heir that has been named, by group and token.
    heirs: BTreeMap<(GroupName, FencingToken), SessionId>,
    /// For each group, the last token under which a gate was open.
    served_tokens: BTreeMap<GroupName, FencingToken>,
}

/// The end of a grant.
#[derive(Clone, Debug)]
pub struct Release {
    pub group: GroupName,
    pub holder: NodeId,
    pub cause: ReleaseCause,
}

/// An instance whose traffic passes a gate.
struct Open<'a> {
    node: &'a Node,
    gate: GateId,
    held: &'a Held,
}

impl Checks {
    pub fn run(&mut self, env: &mut Environment, nodes: &[Node]) {
        let now = env.now;
        let mut changed = std::mem::take(&mut env.observed.gate_opened);
        for (node, index, state) in std::mem::take(&mut env.observed.applied) {
            self.check_tokens(env, node, index, &state);
            if env.pair.is_some() {
                env.observed.changes.on_applied(&state);
            }
            if self.is_newest(env, index, &state) {
                count_preemptions(env, &state);
                self.check_new_sessions(env, &state);
                self.collect_releases(env, index, &state);
                self.collect_heirs(&state);
                (self.committed_index, self.committed, changed) = (index, state, true);
            }
        }
        for (sid, id) in std::mem::take(&mut env.observed.expired) {
            let status = nodes
                .iter()
                .find(|node| node.id() == id && !node.host.may_be_stale(now))
                .and_then(|node| node.lease_status(now));
            let remaining = status
                .filter(|status| status.sid == Some(sid))
                .and_then(|status| status.remaining);
            if let Some(remaining) = remaining.filter(|remaining| !remaining.is_zero()) {
                env.fail(format!(
                    "lease required: session {sid} of {id} was expired {remaining:?} too early"
                ));
            }
        }
        if env.observed.any_gate_open || changed {
            env.observed.any_gate_open = nodes.iter().any(|node| node.host.has_open_gate(now));
        }
        for Node { host, .. } in nodes {
            if host
                .gates()
                .any(|gate| now > gate.must_close_by && gate.is_open(&host.clocks, now))
            {
                env.fail(format!(
                    "kernel expiry: {} has not run for a whole lease, but its gate is open",
                    host.id
                ));
            }
        }
        // The passage of time can only close a gate.
        if changed {
            self.check_open_gates(env, nodes);
        }
    }

    /// Whether `state` follows the committed one. In a pair, an older log can prevail by advancing
    /// its epoch.
    fn is_newest(&self, env: &Environment, index: u64, state: &State) -> bool {
        if env.pair.is_some() {
            state.token_at(index) > self.committed.token_at(self.committed_index)
        } else {
            index > self.committed_index
        }
    }

    fn check_open_gates(&mut self, env: &mut Environment, nodes: &[Node]) {
        let mut all = Vec::new();
        for node in nodes.iter().filter(|node| !node.host.may_be_stale(env.now)) {
            for gate in node.host.gates() {
                all.extend(
                    gate.open(&node.host.clocks, env.now)
                        .iter()
                        .map(|held| Open {
                            node,
                            gate: gate.id,
                            held,
                        }),
                );
            }
        }
        for (position, first) in all.iter().enumerate() {
            all[position + 1..]
                .iter()
                .for_each(|second| check_single_owner(env, first, second));
        }
        for open in all.iter() {
            self.check_served_token(env, open);
            if env.pair.is_none() || self.is_in_committed_epoch(open.held.token) {
                self.check_lease(env, open);
            }
        }
        for open in all.iter() {
            self.check_deadline(env, open);
        }
    }

    /// Whether the committed state can have issued `token`. A director that has taken over serves
    /// before its log is stored, and closes its own gate for the old log only afterwards.
    fn is_in_committed_epoch(&self, token: FencingToken) -> bool {
        let state = &self.committed;
        !state.is_superseded(token) && token <= state.token_at(self.committed_index)
    }

    /// The tokens that clients see never fall, even if a log that has issued some is lost.
    fn check_served_token(&mut self, env: &mut Environment, open: &Open<'_>) {
        let Held { group, token, .. } = open.held;
        let previous = self.served_tokens.insert(group.clone(), *token);
        if let Some(previous) = previous.filter(|previous| previous > token) {
            let id = open.node.id();
            env.fail(format!(
                "increasing tokens: {id} serves {group} under {token}, after {previous}"
            ));
        }
    }

    /// An open gate matches a committed grant. This finds a stale holder even if no other node has
    /// taken over yet.
    fn check_lease(&self, env: &mut Environment, open: &Open<'_>) {
        let (
            Held {
                group,
                token,
                definition,
            },
            id,
            state,
        ) = (open.held, open.node.id(), &self.committed);
        // A successor may open before the log makes it the holder. The single owner check covers
        // that case. A transfer to an heir replaces its token, which it may already be serving.
        let heir = self.heirs.get(&(group.clone(), *token));
        let grant = state
            .holder(group)
            .into_iter()
            .chain(state.successor(group))
            .find(|grant| {
                (grant.token == *token || heir == Some(&grant.sid))
                    && state
                        .sessions
                        .get(&grant.sid)
                        .is_some_and(|session| session.node == id)
            });
        let Some(grant) = grant else {
            let granted = state.holder(group).map(|grant| grant.token);
            return env.fail(format!(
                "lease required: {group} is open on {id} under {token} instead of {granted:?}"
            ));
        };
        if state.heir(group) == Some(grant) {
            env.coverage.add("lease: heir served before its promotion");
        }
        if let Some(address) = definition
            .addresses
            .iter()
            .find(|address| !grant.definition.addresses.contains(address))
        {
            env.fail(format!("lease required: {address} is open on {id}, but the lease of {group} does not cover it"));
        }
    }

    /// A gate is not armed for longer than the committed lease duration, on which the voters rely.
    fn check_deadline(&self, env: &mut Environment, Open { node, gate, .. }: &Open<'_>) {
        let Some(session) = self
            .committed
            .sessions
            .values()
            .find(|session| session.gate == *gate)
        else {
            return;
        };
        let now = node.host.clocks.read(env.now);
        let deadline = node
            .host
            .gates()
            .find(|own| own.id == *gate)
            .and_then(|gate| gate.deadline(now));
        let remaining = deadline
            .map(|deadline| now.until(deadline))
            .unwrap_or_default();
        if remaining > session.ttl {
            let id = node.id();
            env.fail(format!(
                "kernel expiry: {id} is armed for {remaining:?}, but its lease is {:?}",
                session.ttl
            ));
        }
    }

    /// All nodes reach the same states, and a group's tokens increase and are never granted twice.
    fn check_tokens(
        &mut self,
        env: &mut Environment,
        node: NodeId,
        index: u64,
        state: &Arc<State>,
    ) {
        if let Some(known) = self.state_by_index.get(&index) {
            if known != state {
                env.fail(format!(
                    "increasing tokens: the state of {node} diverges at entry {index}"
                ));
            }
            return;
        }
        self.state_by_index.insert(index, state.clone());

        // The indexes of two logs do not order their tokens.
        if env.pair.is_some() {
            return;
        }
        for (name, group) in &state.groups {
            let Some((sid, token)) = group.holder.as_ref().map(|grant| (grant.sid, grant.token))
            else {
                continue;
            };
            let grantee = *self.grantees.entry((name.clone(), token)).or_insert(sid);
            if grantee != sid {
                env.fail(format!(
                    "increasing tokens: token {token} of {name} was granted to {grantee} and {sid}"
                ));
            }
            let (latest_index, latest_token) = self
                .latest_tokens
                .entry(name.clone())
                .or_insert((index, token));
            if (index > *latest_index && token < *latest_token)
                || (index < *latest_index && token > *latest_token)
            {
                env.fail(format!("increasing tokens: tokens {latest_token} and {token} of {name} are out of order"));
            }
            if index > *latest_index {
                (*latest_index, *latest_token) = (index, token);
            }
        }
    }

    fn collect_heirs(&mut self, state: &State) {
        for group in state.changed_groups(&self.committed) {
            if let Some(heir) = state.heir(group) {
                self.heirs.insert((group.clone(), heir.token), heir.sid);
            }
        }
    }

    /// The log entry that ends a grant records a cause.
    fn collect_releases(&mut self, env: &mut Environment, index: u64, state: &State) {
        for group in state.changed_holders(&self.committed) {
            let Some(old) = self.committed.holder(group) else {
                continue;
            };

            match state.release_cause(group, old.token) {
                Some(cause) => self.releases.push(Release {
                    group: group.clone(),
                    holder: self.committed.sessions[&old.sid].node,
                    cause,
                }),
                None if index == self.committed_index + 1 => {
                    env.fail(format!(
                        "true causes: entry {index} ends the grant of {group} without a cause"
                    ));
                }
                // Several entries were applied at once, or a forced recovery has begun a new log.
                None => {}
            }
        }
    }

    /// A session that was opened after the faults ended is not fenced during its first lease,
    /// unless a trial kills its node. A dead heir misses its dismissal (rule "stalled heir").
    fn check_new_sessions(&mut self, env: &mut Environment, state: &State) {
        for (sid, session) in &state.sessions {
            let opened_at = *self.session_opened_at.entry(*sid).or_insert_with(|| {
                env.count(profile_event(session.ttl));
                if state
                    .sessions
                    .values()
                    .any(|other| other.ttl != session.ttl)
                {
                    env.count("lease: sessions with different durations");
                }
                env.now
            });
            let was_fenced = self
                .committed
                .sessions
                .get(sid)
                .is_some_and(|session| session.is_fenced());
            // A session that is cut off from the log and misses a grant is fenced at any age (rule
            // "stalled holder").
            let is_cut_off = || {
                state
                    .members
                    .keys()
                    .any(|peer| env.is_mesh_cut(*peer, session.node))
            };
            let age = env.now - opened_at;
            if session.is_fenced()
                && !was_fenced
                && age < session.ttl
                && env.running.contains(&session.node)
                && self
                    .healed_at
                    .is_some_and(|healed_at| opened_at > healed_at)
                && !(state.held_by(*sid).next().is_some() && is_cut_off())
            {
                env.fail(format!(
                    "new session grace: session {sid} of {} was fenced after {age:?}",
                    session.node
                ));
            }
        }
    }
}

fn check_single_owner(env: &mut Environment, first: &Open<'_>, second: &Open<'_>) {
    let (here, there) = (first.node.id(), second.node.id());
    let (group, other) = (&first.held.group, &second.held.group);
    let shared = first
        .held
        .definition
        .addresses
        .iter()
        .find(|address| second.held.definition.addresses.contains(address));
    let anycast_vip = |group| split_anycast_group(group).map(|(vip, _)| vip);
    if group == other && first.gate != second.gate {
        env.fail(format!(
            "single owner: {group} is open on {here} and on {there}"
        ));
    } else if group != other
        && anycast_vip(group).is_some()
        && anycast_vip(group) == anycast_vip(other)
    {
        env.count("lease: anycast on several directors");
    } else if let Some(address) = shared.filter(|_| group != other) {
        env.fail(format!(
            "single owner: {address} is open as {group} on {here} and as {other} on {there}"
        ));
    }
}

fn count_preemptions(env: &mut Environment, state: &State) {
    for (group, token) in std::mem::take(&mut env.observed.preempted) {
        match state.holder(&group) {
            Some(grant) if grant.token == token => env.observed.preempted.push((group, token)),
            Some(_) => env.count("lease: preempted by a member"),
            None => {}
        }
    }
}

fn profile_event(ttl: Duration) -> &'static str {
    match LEASE_PROFILES
        .into_iter()
        .find(|(_, profile)| profile.ttl == ttl)
    {
        Some(("fast", _)) => "lease: session with profile fast",
        Some(("default", _)) => "lease: session with profile default",
        Some(("dedicated", _)) => "lease: session with profile dedicated",
        Some(("wan", _)) => "lease: session with profile wan",
        Some(_) | None => "lease: session with a custom duration",
    }
}
