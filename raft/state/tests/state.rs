//! Invariants of the replicated state under arbitrary, delayed and duplicate commands: a group has
//! at most one holder, its tokens only increase, and no address is held in two groups.

use hamesh_state::address::{Family, MeshAddress};
use hamesh_state::cause::{FenceCause, ReleaseCause};
use hamesh_state::codec;
use hamesh_state::command::{
    ClusterEpoch, ClusterId, Command, Declaration, FencingToken, GateId, GroupDefinition,
    GroupName, Handover, HeirChoice, InvitationId, Leadership, NewMember, NodeId, Outcome, Release,
    Role, SessionId,
};
use hamesh_state::state::{Grant, State};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

const TTL: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_hours(1);

fn leader(node: u64) -> Leadership {
    Leadership {
        term: 1,
        node: NodeId(node),
    }
}

fn new_member(name: &str, key: u8) -> NewMember {
    let address = MeshAddress::from((Ipv4Addr::LOCALHOST, 7112));
    NewMember {
        name: name.to_owned(),
        role: Role::Director,
        rack: "r1".to_owned(),
        address,
        key: [key; 32],
    }
}

fn open(node: u64, incarnation: u64, attempt: u64, closed_gate: bool) -> Command {
    let gate = GateId(u128::from(node));
    let (ttl, promise, closed_gate) = (TTL, TTL * 2, closed_gate.then_some(gate));
    Command::OpenSession {
        node: NodeId(node),
        incarnation,
        attempt,
        ttl,
        promise,
        gate,
        closed_gate,
    }
}

fn candidate(sid: SessionId, group: &str, addresses: &[u8]) -> Command {
    let addresses = addresses
        .iter()
        .map(|last| IpAddr::from([203, 0, 113, *last]))
        .collect();
    let definition = GroupDefinition {
        family: Family::V4,
        vrid: 51,
        addresses,
        zones: Vec::new(),
    };
    Command::DeclareCandidacy {
        sid,
        declarations: vec![Declaration {
            group: group.to_owned(),
            definition,
            priority: 100,
            preempt: true,
        }],
    }
}

fn grant(group: &str, to: SessionId) -> Command {
    Command::Grant {
        grants: vec![(group.to_owned(), to)],
    }
}

fn register(node: u64, incarnation: u64) -> Command {
    let address = MeshAddress::from((Ipv4Addr::LOCALHOST, 7112));
    Command::Register {
        node: NodeId(node),
        incarnation,
        rack: "r1".to_owned(),
        address,
    }
}

fn refused(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Refused(_))
}

/// A state and the index of its last entry. Node 1 is the leader.
struct Log {
    state: State,
    index: u64,
}

impl Log {
    /// Three directors, each started once.
    fn new() -> Self {
        let mut log = Self {
            state: State::default(),
            index: 0,
        };
        let epoch = ClusterEpoch::FIRST;
        let first_member = new_member("lb1", 1);
        log.apply(&Command::Bootstrap {
            cluster: ClusterId(1),
            name: "c".to_owned(),
            epoch,
            first_member,
            tie_breaker: None,
        });
        for (node, name, key) in [(2, "lb2", 2), (3, "lb3", 3)] {
            log.invite(node);
            assert_eq!(
                log.join(node, name, key, Duration::ZERO),
                Outcome::Joined(NodeId(node))
            );
        }
        for node in 1..=3 {
            assert_eq!(log.apply(&register(node, 1)), Outcome::Done);
        }
        log
    }

    fn apply(&mut self, command: &Command) -> Outcome {
        self.index += 1;
        self.state.apply(self.index, leader(1), command)
    }

    fn invite(&mut self, id: u64) -> Outcome {
        let (id, role) = (InvitationId(id), Role::Director);
        self.apply(&Command::Invite {
            id,
            secret_hash: [0; 32],
            role,
            expires_at: HOUR,
            count: 1,
            pins: None,
        })
    }

    fn join(&mut self, invitation: u64, name: &str, key: u8, at: Duration) -> Outcome {
        self.apply(&Command::Join {
            invitation: InvitationId(invitation),
            member: new_member(name, key),
            at,
        })
    }

    fn session(&mut self, node: u64) -> SessionId {
        assert_eq!(
            self.apply(&open(node, 1, self.index, false)),
            Outcome::Opened(SessionId(self.index))
        );
        SessionId(self.index)
    }

    fn holder(&self, group: &str) -> Option<(SessionId, FencingToken)> {
        self.state
            .holder(group)
            .map(|holder| (holder.sid, holder.token))
    }

    fn granted_now(&self, to: SessionId) -> Option<(SessionId, FencingToken)> {
        Some((to, FencingToken(self.index)))
    }
}

#[test]
fn invitation_admits_one_node_and_allows_retries() {
    let mut log = Log::new();
    log.invite(9);
    assert_eq!(log.invite(9), Outcome::Done, "a retry succeeds");
    let role = Role::Witness;
    let other = Command::Invite {
        id: InvitationId(9),
        secret_hash: [0; 32],
        role,
        expires_at: HOUR,
        count: 1,
        pins: None,
    };
    assert!(refused(&log.apply(&other)), "an id is used once");
    assert_eq!(log.join(9, "lb4", 4, TTL), Outcome::Joined(NodeId(4)));
    assert_eq!(
        log.join(9, "lb4", 4, TTL),
        Outcome::Joined(NodeId(4)),
        "a retry succeeds"
    );
    assert!(refused(&log.join(9, "lb4", 5, TTL)), "another key");
    assert!(refused(&log.join(9, "lb5", 4, TTL)), "another name");
    assert_eq!(log.state.members.len(), 4);
}

#[test]
fn invitation_admits_as_many_nodes_as_its_count() {
    let mut log = Log::new();
    let role = Role::Director;
    log.apply(&Command::Invite {
        id: InvitationId(9),
        secret_hash: [0; 32],
        role,
        expires_at: HOUR,
        count: 2,
        pins: None,
    });
    assert_eq!(log.join(9, "lb4", 4, TTL), Outcome::Joined(NodeId(4)));
    assert_eq!(log.join(9, "lb5", 5, TTL), Outcome::Joined(NodeId(5)));
    assert_eq!(
        log.join(9, "lb4", 4, TTL),
        Outcome::Joined(NodeId(4)),
        "a retry does not count"
    );
    assert!(refused(&log.join(9, "lb6", 6, TTL)));
}

#[test]
fn reinstalled_machine_replaces_a_member_of_its_role_without_a_session() {
    let mut log = Log::new();
    log.invite(8);
    log.join(8, "lb4", 4, TTL);
    log.invite(9);
    assert_eq!(log.state.replaceable_member("lb4", Role::Witness), None);
    assert_eq!(log.join(9, "lb4", 5, TTL), Outcome::Joined(NodeId(5)));
    assert!(log.state.was_removed(NodeId(4)));
}

#[test]
fn only_an_unused_invitation_can_be_revoked() {
    let mut log = Log::new();
    let revoke = Command::RevokeInvitation {
        id: InvitationId(9),
    };
    log.invite(9);
    assert_eq!(
        [TTL, HOUR].map(|now| log.state.open_invitations(now).count()),
        [1, 0]
    );
    assert_eq!(log.apply(&revoke), Outcome::Done);
    assert_eq!(log.apply(&revoke), Outcome::Done, "a retry succeeds");
    assert!(refused(&log.join(9, "lb4", 4, TTL)));
    log.invite(9);
    log.join(9, "lb4", 4, TTL);
    assert!(refused(&log.apply(&revoke)));
}

#[test]
fn invalid_join_does_not_consume_invitation() {
    let mut log = Log::new();
    log.invite(9);
    assert!(refused(&log.join(9, "lb4", 4, HOUR)));
    let witness = NewMember {
        role: Role::Witness,
        ..new_member("w1", 4)
    };
    assert!(refused(&log.apply(&Command::Join {
        invitation: InvitationId(9),
        member: witness,
        at: TTL
    })));
    assert!(refused(&log.join(8, "lb4", 4, TTL)), "no such invitation");
    assert_eq!(
        log.join(9, "lb4", 4, TTL),
        Outcome::Joined(NodeId(4)),
        "the invitation is still unused"
    );
}

#[test]
fn incarnations_must_increase() {
    let mut log = Log::new();
    assert!(
        refused(&log.apply(&register(2, 1))),
        "the same start, or a copy of its disk"
    );
    assert_eq!(log.apply(&register(2, 3)), Outcome::Done);
    assert!(refused(&log.apply(&register(2, 2))), "an older disk");
    assert!(refused(&log.apply(&register(9, 1))), "unknown node");
    assert!(
        refused(&log.apply(&open(2, 1, 1, true))),
        "previous incarnation"
    );
    assert!(
        !refused(&log.apply(&open(2, 3, 1, true))),
        "a new incarnation resets the attempt number"
    );
}

#[test]
fn group_is_granted_only_explicitly() {
    let mut log = Log::new();
    let (first, second) = (log.session(1), log.session(2));
    log.apply(&candidate(first, "web", &[10]));
    log.apply(&candidate(second, "web", &[10]));
    assert_eq!(log.holder("web"), None, "a candidacy is not a grant");
    log.apply(&grant("web", first));
    assert_eq!(log.holder("web"), log.granted_now(first));
    assert!(refused(&log.apply(&grant("web", second))), "it is held");
    log.apply(&Command::CloseSession {
        sid: first,
        grants: Vec::new(),
    });
    assert_eq!(log.holder("web"), None, "the command names no next holder");
}

#[test]
fn expire_grants_only_to_current_candidates() {
    let mut log = Log::new();
    let (first, second) = (log.session(1), log.session(2));
    for (group, address) in [("web", 10), ("api", 11), ("dns", 12)] {
        log.apply(&candidate(first, group, &[address]));
        log.apply(&grant(group, first));
    }
    log.apply(&candidate(second, "web", &[10]));
    log.apply(&candidate(second, "dns", &[12]));
    log.apply(&Command::WithdrawCandidacy {
        sid: second,
        groups: vec!["dns".to_owned()],
    });
    assert!(log.state.may_change_voters());
    log.apply(&Command::Fence {
        sid: first,
        cause: FenceCause::Idle,
    });
    assert!(
        !log.state.may_change_voters(),
        "a fenced session has not expired"
    );
    assert_eq!(
        log.holder("web").map(|(sid, _)| sid),
        Some(first),
        "fencing alone does not end a grant"
    );
    let grants = ["web", "api", "dns"]
        .map(|group| (group.to_owned(), second))
        .to_vec();
    assert_eq!(
        log.apply(&Command::Expire {
            sid: first,
            measured_by: leader(1),
            grants
        }),
        Outcome::Done
    );
    assert_eq!(log.holder("web"), log.granted_now(second));
    assert_eq!((log.holder("api"), log.holder("dns")), (None, None));
}

#[test]
fn address_is_never_granted_in_two_groups() {
    let mut log = Log::new();
    let (first, second) = (log.session(1), log.session(2));
    log.apply(&candidate(first, "VI_1", &[10]));
    log.apply(&candidate(second, "VI_WEB", &[10, 11]));
    log.apply(&grant("VI_1", first));
    assert!(
        log.state
            .ineligible_reason("VI_WEB", second)
            .unwrap()
            .to_string()
            .contains("203.0.113.10")
    );
    assert!(refused(&log.apply(&grant("VI_WEB", second))));
    log.apply(&candidate(second, "VI_1", &[10]));
    let grants = vec![("VI_WEB".to_owned(), second), ("VI_1".to_owned(), second)];
    log.apply(&Command::CloseSession { sid: first, grants });
    assert_eq!(log.holder("VI_WEB"), log.granted_now(second), "free now");
    assert_eq!(
        log.holder("VI_1"),
        None,
        "the preceding grant took the address"
    );
}

#[test]
fn successor_becomes_holder_and_cannot_be_replaced() {
    let endings: [fn(SessionId, FencingToken, SessionId) -> Command; 3] = [
        |_, token, other| {
            Command::Release(vec![Release {
                group: "web".to_owned(),
                token,
                to: Some(other),
                cause: ReleaseCause::NotRequested,
            }])
        },
        |sid, _, other| Command::CloseSession {
            sid,
            grants: vec![("web".to_owned(), other)],
        },
        |sid, _, other| Command::Expire {
            sid,
            measured_by: leader(1),
            grants: vec![("web".to_owned(), other)],
        },
    ];
    for (ending, is_fenced) in endings.into_iter().zip([false, false, true]) {
        let mut log = Log::new();
        let [holder, successor, other] = [1, 2, 3].map(|node| log.session(node));
        for sid in [holder, successor, other] {
            log.apply(&candidate(sid, "web", &[10]));
        }
        log.apply(&grant("web", holder));
        let (_, token) = log.holder("web").unwrap();
        let transfer = |to| Command::PrepareTransfer {
            sid: holder,
            successors: vec![Handover {
                group: "web".to_owned(),
                to,
                cause: ReleaseCause::Pinned,
            }],
        };
        assert!(refused(&log.apply(&transfer(holder))), "to itself");
        assert_eq!(log.apply(&transfer(successor)), Outcome::Done);
        let successor_grant = log.granted_now(successor);
        assert!(
            refused(&log.apply(&transfer(other))),
            "the successor may already be serving"
        );
        assert_eq!(log.holder("web"), Some((holder, token)));
        if is_fenced {
            log.apply(&Command::Fence {
                sid: holder,
                cause: FenceCause::Idle,
            });
        }
        assert_eq!(log.apply(&ending(holder, token, other)), Outcome::Done);
        assert_eq!(
            log.holder("web"),
            successor_grant,
            "the successor takes precedence over the named grantee"
        );
        assert_eq!(
            (
                log.state.successor("web"),
                log.state.holder("web").unwrap().since
            ),
            (None, log.index)
        );
    }
}

#[test]
fn successor_must_be_eligible_and_have_same_definition() {
    let mut log = Log::new();
    let [holder, other, drained] = [1, 2, 3].map(|node| log.session(node));
    log.apply(&candidate(holder, "web", &[10]));
    log.apply(&candidate(other, "web", &[11]));
    log.apply(&candidate(drained, "web", &[10]));
    log.apply(&Command::Drain {
        node: NodeId(3),
        drained: true,
    });
    log.apply(&grant("web", holder));
    for to in [other, drained, SessionId(999)] {
        assert!(
            refused(&log.apply(&Command::PrepareTransfer {
                sid: holder,
                successors: vec![Handover {
                    group: "web".to_owned(),
                    to,
                    cause: ReleaseCause::Pinned
                }]
            })),
            "{to}"
        );
    }
}

#[test]
fn holder_keeps_group_when_successor_leaves() {
    let mut log = Log::new();
    let [holder, successor] = [1, 2].map(|node| log.session(node));
    log.apply(&candidate(holder, "web", &[10]));
    log.apply(&grant("web", holder));
    let held = log.holder("web");
    let transfer = Command::PrepareTransfer {
        sid: holder,
        successors: vec![Handover {
            group: "web".to_owned(),
            to: successor,
            cause: ReleaseCause::Pinned,
        }],
    };
    log.apply(&candidate(successor, "web", &[10]));
    log.apply(&transfer);
    let token = FencingToken(log.index);
    assert_eq!(
        log.apply(&Command::Release(vec![Release {
            group: "web".to_owned(),
            token,
            to: None,
            cause: ReleaseCause::NotRequested
        }])),
        Outcome::Done
    );
    assert_eq!(
        (log.holder("web"), log.state.successor("web")),
        (held, None)
    );
    assert!(
        refused(&log.apply(&transfer)),
        "the release withdrew the candidacy"
    );
    log.apply(&candidate(successor, "web", &[10]));
    assert_eq!(log.apply(&transfer), Outcome::Done);
    log.apply(&Command::CloseSession {
        sid: successor,
        grants: Vec::new(),
    });
    assert_eq!(
        (log.holder("web"), log.state.successor("web")),
        (held, None)
    );
}

/// A random command. Each `usize` selects a group, or a session, token or command from the
/// [`History`].
#[derive(Clone, Debug)]
enum Step {
    Register(u64, u64),
    Open(u64, u64, u64, bool),
    Close(usize, usize),
    Candidate(usize, usize, Vec<u8>),
    Withdraw(usize, usize),
    Release(usize, usize, Option<usize>),
    PrepareTransfer(usize, usize),
    /// The group, and the new heir or `None` for a dismissal.
    ChooseHeir(usize, Option<usize>),
    Fence(usize),
    Expire(usize, u64, usize),
    Grant(usize, usize),
    /// Repeats an earlier command.
    Replay(usize),
}

const GROUPS: [&str; 3] = ["web", "api", "dns"];

fn step() -> impl Strategy<Value = Step> {
    let any = || 0..64usize;
    let group = || 0..GROUPS.len();
    let addresses = proptest::collection::vec(10..14u8, 1..3);
    prop_oneof![
        1 => (1..4u64, 1..4u64).prop_map(|(node, incarnation)| Step::Register(node, incarnation)),
        4 => (1..4u64, 1..3u64, 1..9u64, proptest::bool::ANY)
            .prop_map(|(node, incarnation, attempt, closed_gate)| Step::Open(node, incarnation, attempt, closed_gate)),
        1 => (any(), any()).prop_map(|(sid, to)| Step::Close(sid, to)),
        8 => (any(), group(), addresses).prop_map(|(sid, group, addresses)| Step::Candidate(sid, group, addresses)),
        1 => (any(), group()).prop_map(|(sid, group)| Step::Withdraw(sid, group)),
        3 => (group(), any(), proptest::option::of(any())).prop_map(|(group, t, to)| Step::Release(group, t, to)),
        4 => (any(), any()).prop_map(|(sid, to)| Step::PrepareTransfer(sid, to)),
        4 => (group(), proptest::option::of(any())).prop_map(|(group, heir)| Step::ChooseHeir(group, heir)),
        1 => any().prop_map(Step::Fence),
        2 => (any(), 1..3u64, any()).prop_map(|(sid, measured_by, to)| Step::Expire(sid, measured_by, to)),
        6 => (group(), any()).prop_map(|(group, to)| Step::Grant(group, to)),
        3 => any().prop_map(Step::Replay),
    ]
}

/// All sessions, tokens and commands so far, including outdated ones.
#[derive(Default)]
struct History {
    sids: Vec<SessionId>,
    tokens: Vec<FencingToken>,
    commands: Vec<Command>,
}

fn pick<T: Clone>(from: &[T], index: usize) -> Option<T> {
    from.get(index % from.len().max(1)).cloned()
}

impl History {
    fn command(&self, step: &Step, state: &State) -> Option<Command> {
        let sid = |index: &usize| pick(&self.sids, *index);
        let group = |index: &usize| GROUPS[*index].to_owned();
        let all = |to: SessionId| GROUPS.map(|group| (group.to_owned(), to)).to_vec();
        Some(match step {
            Step::Register(node, incarnation) => register(*node, *incarnation),
            Step::Open(node, incarnation, attempt, closed_gate) => {
                open(*node, *incarnation, *attempt, *closed_gate)
            }
            Step::Close(s, to) => Command::CloseSession {
                sid: sid(s)?,
                grants: all(sid(to)?),
            },
            Step::Candidate(s, g, addresses) => candidate(sid(s)?, GROUPS[*g], addresses),
            Step::Withdraw(s, g) => Command::WithdrawCandidacy {
                sid: sid(s)?,
                groups: vec![group(g)],
            },
            Step::Release(g, token, to) => Command::Release(vec![Release {
                group: group(g),
                token: pick(&self.tokens, *token)?,
                to: to.as_ref().and_then(sid),
                cause: ReleaseCause::NotRequested,
            }]),
            Step::PrepareTransfer(s, to) => Command::PrepareTransfer {
                sid: sid(s)?,
                successors: all(sid(to)?)
                    .into_iter()
                    .map(|(group, to)| Handover {
                        group,
                        to,
                        cause: ReleaseCause::Pinned,
                    })
                    .collect(),
            },
            Step::ChooseHeir(g, heir) => {
                let grant = match heir {
                    Some(_) => state.holder(GROUPS[*g]),
                    None => state.successor(GROUPS[*g]),
                };
                Command::ChooseHeirs(vec![HeirChoice {
                    group: group(g),
                    token: grant?.token,
                    heir: heir.as_ref().and_then(sid),
                }])
            }
            Step::Fence(s) => Command::Fence {
                sid: sid(s)?,
                cause: FenceCause::Idle,
            },
            Step::Expire(s, measured_by, to) => Command::Expire {
                sid: sid(s)?,
                measured_by: leader(*measured_by),
                grants: all(sid(to)?),
            },
            Step::Grant(g, to) => grant(GROUPS[*g], sid(to)?),
            Step::Replay(index) => pick(&self.commands, *index)?,
        })
    }
}

fn may_end_grant(command: &Command, sid: SessionId, token: FencingToken, before: &State) -> bool {
    let session = &before.sessions[&sid];
    matches!(command, Command::Release(releases) if releases.iter().any(|r| r.token == token))
        || matches!(command, Command::CloseSession { sid: closed, .. } if *closed == sid)
        || matches!(command, Command::Expire { sid: ended, measured_by, .. }
            if *ended == sid && *measured_by == leader(1) && session.is_fenced())
        || matches!(command, Command::OpenSession { node, closed_gate, .. }
            if *node == session.node && *closed_gate == Some(session.gate))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_commands_preserve_invariants(
        steps in proptest::collection::vec(step(), 1..120)
    ) {
        let (mut log, mut history) = (Log::new(), History::default());
        let mut last: BTreeMap<GroupName, FencingToken> = BTreeMap::new();
        let mut ended: BTreeSet<SessionId> = BTreeSet::new();
        let mut attempts: BTreeMap<(NodeId, u64), u64> = BTreeMap::new();
        for step in &steps {
            let Some(command) = history.command(step, &log.state) else { continue };
            let before = log.state.clone();
            let outcome = log.apply(&command);
            history.commands.push(command.clone());
            if let Outcome::Opened(sid) = outcome {
                prop_assert_eq!(sid, SessionId(log.index));
                let session = &log.state.sessions[&sid];
                let (start, attempt) = ((session.node, session.incarnation), session.attempt);
                prop_assert!(attempts.insert(start, attempt).is_none_or(|last| last < attempt), "stale attempt");
                history.sids.push(sid);
            }
            if refused(&outcome) {
                prop_assert_eq!(&before, &log.state, "a refusal changed something");
            }
            for (name, group) in &before.groups {
                let Some(previous) = &group.holder else { continue };
                let now = |holder: Option<&Grant>| holder.map(|holder| (holder.sid, holder.token));
                let (holder, successor) = (log.state.holder(name), log.state.successor(name));
                if holder != Some(previous) {
                    let allowed = may_end_grant(&command, previous.sid, previous.token, &before);
                    prop_assert!(allowed, "{:?} ended the grant of {}", command, name);
                }
                let Some(next) = &group.successor else { continue };
                // The successor may already be serving, so no other session may take its place.
                let is_moved_to_heir = group.heir().is_some()
                    && log.state.transfer(name).is_some_and(|transfer| transfer.sid == next.sid);
                if now(successor) != now(Some(next)) && now(holder) != now(Some(next)) && !is_moved_to_heir {
                    let allowed = may_end_grant(&command, next.sid, next.token, &before);
                    prop_assert!(allowed, "{:?} removed the successor of {}", command, name);
                }
            }
            let (mut addresses, mut tokens) = (BTreeSet::new(), Vec::new());
            for (name, group) in &log.state.groups {
                let Some(holder) = &group.holder else { continue };
                prop_assert!(log.state.sessions.contains_key(&holder.sid), "a holder without a session");
                let own: BTreeSet<IpAddr> = holder.definition.addresses.iter().copied().collect();
                prop_assert!(addresses.is_disjoint(&own), "an address in two groups");
                addresses.extend(own);
                let successor = group.successor.as_ref();
                prop_assert!(successor.is_none_or(|s| s.sid != holder.sid && s.definition == holder.definition));
                if last.get(name) != Some(&holder.token) {
                    prop_assert!(last.insert(name.clone(), holder.token).is_none_or(|token| token < holder.token));
                }
                for granted in [Some(holder), successor].into_iter().flatten() {
                    if history.tokens.contains(&granted.token) {
                        continue;
                    }
                    prop_assert_eq!(granted.token, FencingToken(log.index));
                    prop_assert!(!log.state.sessions[&granted.sid].is_fenced(), "granted to a fenced session");
                    tokens.push(granted.token);
                }
            }
            history.tokens.extend(tokens);
            ended.extend(before.sessions.keys().filter(|sid| !log.state.sessions.contains_key(sid)));
            for (sid, session) in &log.state.sessions {
                prop_assert!(!ended.contains(sid), "an ended session reappeared");
                let is_candidate = log.state.groups.values().any(|group| group.candidates.contains_key(sid));
                prop_assert!(!session.is_fenced() || !is_candidate, "a fenced session is a candidate");
            }
        }
        let copy: Option<State> = codec::LOG.decode(&codec::LOG.encode(codec::LEVELS.newest, &log.state), 1 << 20).ok();
        prop_assert_eq!(copy, Some(log.state), "the state does not survive encoding");
    }
}
