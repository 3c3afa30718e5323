use super::*;
use crate::address::{Family, MeshAddress};
use crate::cause::{FenceCause, ReleaseCause};
use crate::command::{
    ClusterEpoch, ClusterId, Command, ConfigDigest, Declaration, FencingToken, GateId,
    GroupDefinition, Handover, HeirChoice, InvitationId, Leadership, LogOrigin, NewMember,
    NewRevision, NodeId, Outcome, Release, Role, SessionId, Trial,
};
use std::assert_matches;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

const LEADERSHIP: Leadership = Leadership {
    term: 1,
    node: NodeId(1),
};
const TTL: Duration = Duration::from_secs(1);

/// A state that starts with two registered directors, and the index of its last entry.
struct Log {
    state: State,
    index: u64,
}

impl Log {
    fn new() -> Self {
        let mut log = Self {
            state: State::default(),
            index: 0,
        };
        let member = |name: &str| NewMember {
            name: name.to_owned(),
            role: Role::Director,
            rack: String::new(),
            address: MeshAddress::from((Ipv4Addr::LOCALHOST, 1)),
            key: [0; 32],
        };
        let epoch = ClusterEpoch::FIRST;
        log.apply(&Command::Bootstrap {
            cluster: ClusterId(1),
            name: "c".to_owned(),
            epoch,
            first_member: member("lb1"),
            tie_breaker: None,
        });
        let (id, role, expires_at) = (InvitationId(1), Role::Director, Duration::from_secs(9));
        log.apply(&Command::Invite {
            id,
            secret_hash: [0; 32],
            role,
            expires_at,
            count: 1,
            pins: None,
        });
        let joined = log.apply(&Command::Join {
            invitation: id,
            member: member("lb2"),
            at: Duration::ZERO,
        });
        assert_eq!(joined, Outcome::Joined(NodeId(2)));
        log.register(1, 1);
        log.register(2, 1);
        log
    }

    fn apply(&mut self, command: &Command) -> Outcome {
        self.index += 1;
        self.state.apply(self.index, LEADERSHIP, command)
    }

    fn register(&mut self, node: u64, incarnation: u64) -> Outcome {
        let address = MeshAddress::from((Ipv4Addr::LOCALHOST, 1));
        self.apply(&Command::Register {
            node: NodeId(node),
            incarnation,
            rack: String::new(),
            address,
        })
    }

    fn open(
        &mut self,
        node: u64,
        incarnation: u64,
        attempt: u64,
        closed_gate: bool,
    ) -> Option<SessionId> {
        let gate = GateId(u128::from(node));
        let (ttl, promise, closed_gate) = (TTL, TTL + TTL, closed_gate.then_some(gate));
        match self.apply(&Command::OpenSession {
            node: NodeId(node),
            incarnation,
            attempt,
            ttl,
            promise,
            gate,
            closed_gate,
        }) {
            Outcome::Opened(sid) => Some(sid),
            Outcome::Done | Outcome::Joined(_) | Outcome::Rejoining(..) | Outcome::Refused(_) => {
                None
            }
        }
    }

    fn declare(&mut self, sid: SessionId, group: &str, address: u8) -> Outcome {
        let addresses = vec![Ipv4Addr::new(203, 0, 113, address).into()];
        let definition = GroupDefinition {
            family: Family::V4,
            vrid: 1,
            addresses,
            zones: Vec::new(),
        };
        self.apply(&Command::DeclareCandidacy {
            sid,
            declarations: vec![Declaration {
                group: group.to_owned(),
                definition,
                priority: 100,
                preempt: false,
            }],
        })
    }

    fn grant(&mut self, group: &str, to: SessionId) -> bool {
        self.apply(&Command::Grant {
            grants: vec![(group.to_owned(), to)],
        }) == Outcome::Done
    }

    fn holder(&self, group: &str) -> Option<(SessionId, u64)> {
        self.state
            .holder(group)
            .map(|holder| (holder.sid, holder.token.0))
    }

    fn expire(&mut self, sid: SessionId, measured_by: Leadership, to: SessionId) -> bool {
        self.apply(&Command::Expire {
            sid,
            measured_by,
            grants: vec![("web".to_owned(), to)],
        }) == Outcome::Done
    }
}

#[test]
fn registration_withdraws_the_standby_candidacies_of_the_previous_process() {
    let mut log = Log::new();
    let restarted = log.open(1, 1, 1, true).unwrap();
    let other = log.open(2, 1, 1, true).unwrap();
    for sid in [restarted, other] {
        log.declare(sid, "held", 1);
        log.declare(sid, "standby", 2);
    }
    assert!(log.grant("held", restarted));

    log.register(1, 2);
    assert_eq!(log.state.candidate_on("held", NodeId(1)), Some(restarted));
    assert!(!log.grant("standby", restarted));
    assert!(log.grant("standby", other));
}

#[test]
fn delayed_or_duplicate_open_is_refused() {
    let mut log = Log::new();
    let first = log.open(1, 1, 1, true).unwrap();
    let second = log.open(1, 1, 3, true).unwrap();
    assert_eq!(log.open(1, 1, 2, true), None, "delayed");
    assert_eq!(log.open(1, 1, 3, true), None, "duplicate");
    assert!(!log.state.sessions.contains_key(&first) && log.state.sessions.contains_key(&second));
    log.register(1, 2);
    assert_eq!(log.open(1, 1, 9, true), None, "previous incarnation");
    assert!(log.state.sessions.contains_key(&second));
    assert_eq!(
        log.register(1, 2),
        Outcome::Refused("this process of lb1 is registered already".to_owned())
    );
    assert_eq!(
        log.register(1, 1),
        Outcome::Refused(
            "incarnation 1 of lb1 is not newer than the registered 2: its disk is an old copy"
                .to_owned(),
        )
    );
}

#[test]
fn open_ends_older_session_only_if_its_gate_was_closed() {
    let mut log = Log::new();
    let older = log.open(1, 1, 1, true).unwrap();
    log.declare(older, "web", 1);
    assert!(log.grant("web", older));
    let newer = log.open(1, 1, 2, false).unwrap();
    assert!(log.state.sessions.contains_key(&older) && log.state.sessions.contains_key(&newer));
    assert_eq!(log.holder("web").unwrap().0, older);
    assert!(log.open(1, 1, 3, true).is_some());
    assert_eq!(log.holder("web"), None, "its gate was closed");
}

#[test]
fn named_successor_is_not_replaced() {
    let mut log = Log::new();
    let [holder, first, second] = [(1, 1), (2, 1), (2, 2)].map(|(node, attempt)| {
        let sid = log.open(node, 1, attempt, false).unwrap();
        log.declare(sid, "web", 1);
        sid
    });
    assert!(log.grant("web", holder));
    let transfer = |to| Command::PrepareTransfer {
        sid: holder,
        successors: vec![Handover {
            group: "web".to_owned(),
            to,
            cause: ReleaseCause::Pinned,
        }],
    };
    assert_eq!(log.apply(&transfer(first)), Outcome::Done);
    assert_matches!(log.apply(&transfer(second)), Outcome::Refused(_));
    assert_eq!(log.state.successor("web").unwrap().sid, first);
}

impl Log {
    /// Returns the holder of `web`, its heir and another candidate.
    fn open_with_heir(&mut self) -> [SessionId; 3] {
        let sessions = [(1, 1), (2, 1), (2, 2)].map(|(node, attempt)| {
            let sid = self.open(node, 1, attempt, false).unwrap();
            self.declare(sid, "web", 1);
            sid
        });
        assert!(self.grant("web", sessions[0]));
        assert!(self.choose_heir(self.index, Some(sessions[1])));
        sessions
    }

    fn choose_heir(&mut self, token: u64, heir: Option<SessionId>) -> bool {
        self.apply(&Command::ChooseHeirs(vec![HeirChoice {
            group: "web".to_owned(),
            token: FencingToken(token),
            heir,
        }])) == Outcome::Done
    }

    fn release_web(&mut self, token: u64, to: SessionId) {
        self.apply(&Command::Release(vec![Release {
            group: "web".to_owned(),
            token: FencingToken(token),
            to: Some(to),
            cause: ReleaseCause::TokenExchanged,
        }]));
    }
}

#[test]
fn heir_takes_precedence_over_the_named_grantee_even_if_dismissed() {
    let mut log = Log::new();
    let [holder, heir, other] = log.open_with_heir();
    let token = log.index;
    assert!(log.choose_heir(token, None));

    log.apply(&Command::CloseSession {
        sid: holder,
        grants: vec![("web".to_owned(), other)],
    });
    assert_eq!(log.holder("web"), Some((heir, token)));
}

#[test]
fn heir_is_replaced_only_after_its_own_release() {
    let mut log = Log::new();
    let [_, heir, other] = log.open_with_heir();
    let heir_token = log.index;
    let holder_token = heir_token - 1;
    assert!(log.choose_heir(heir_token, None));
    assert!(!log.choose_heir(holder_token, Some(other)));

    log.release_web(heir_token, heir);
    assert!(log.state.groups["web"].candidates.contains_key(&heir));
    assert!(log.choose_heir(holder_token, Some(other)));
    assert!(!log.choose_heir(heir_token, None), "a delayed dismissal");
}

#[test]
fn delayed_naming_does_not_apply_to_a_later_grant() {
    let mut log = Log::new();
    let [_, heir, other] = log.open_with_heir();
    let holder_token = log.index - 1;
    log.release_web(holder_token, heir);
    assert!(!log.choose_heir(holder_token, Some(other)));
}

#[test]
fn group_with_an_heir_moves_only_to_it_and_under_a_new_token() {
    let mut log = Log::new();
    let [holder, heir, other] = log.open_with_heir();
    for to in [other, heir] {
        log.apply(&Command::PrepareTransfer {
            sid: holder,
            successors: vec![Handover {
                group: "web".to_owned(),
                to,
                cause: ReleaseCause::Pinned,
            }],
        });
    }

    let transfer = log.state.transfer("web").unwrap();
    assert_eq!((transfer.sid, transfer.token.0), (heir, log.index));
}

#[test]
fn heir_of_a_stopping_holder_keeps_its_token() {
    let mut log = Log::new();
    let [holder, heir, _] = log.open_with_heir();
    let token = log.index;

    log.apply(&Command::PrepareTransfer {
        sid: holder,
        successors: vec![Handover {
            group: "web".to_owned(),
            to: heir,
            cause: ReleaseCause::Stopped,
        }],
    });
    assert_eq!(log.state.transfer("web").unwrap().token.0, token);
}

#[test]
fn heir_of_a_fenced_holder_keeps_its_token() {
    let mut log = Log::new();
    let [holder, heir, _] = log.open_with_heir();
    let cause = FenceCause::Idle;
    log.apply(&Command::Fence { sid: holder, cause });

    let outcome = log.apply(&Command::PrepareTransfer {
        sid: holder,
        successors: vec![Handover {
            group: "web".to_owned(),
            to: heir,
            cause: ReleaseCause::LanUnreachable,
        }],
    });
    assert_matches!(outcome, Outcome::Refused(_));
}

#[test]
fn amendment_cannot_change_the_addresses_that_an_heir_would_serve() {
    let mut log = Log::new();
    log.open_with_heir();
    let grant = log.state.holder("web").unwrap().clone();
    let amend = |definition| Command::Amend {
        group: "web".to_owned(),
        since: grant.since,
        definition,
    };

    let mut changed = grant.definition.clone();
    changed.addresses.clear();
    assert_matches!(log.apply(&amend(changed)), Outcome::Refused(_));
    assert_eq!(log.apply(&amend(grant.definition.clone())), Outcome::Done);
}

#[test]
fn expire_requires_fence_and_same_leadership() {
    let mut log = Log::new();
    let (one, two) = (
        log.open(1, 1, 1, false).unwrap(),
        log.open(2, 1, 1, false).unwrap(),
    );
    log.declare(one, "web", 1);
    log.declare(two, "web", 1);
    assert!(log.grant("web", one));
    assert!(!log.expire(one, LEADERSHIP, two), "not fenced");
    assert_eq!(
        log.apply(&Command::Fence {
            sid: one,
            cause: FenceCause::Idle
        }),
        Outcome::Done
    );
    assert!(
        !log.expire(
            one,
            Leadership {
                term: 1,
                node: NodeId(2)
            },
            two
        ),
        "two nodes can lead in one term"
    );
    assert_eq!(
        log.holder("web").unwrap().0,
        one,
        "fencing alone does not end a grant"
    );
    assert!(log.expire(one, LEADERSHIP, two));
    assert_eq!(log.holder("web"), Some((two, log.index)));
}

#[test]
fn expire_grants_the_group_on_every_replica() {
    let mut log = Log::new();
    let [holder, standby] = [1, 2].map(|node| {
        let sid = log.open(node, 1, 1, false).unwrap();
        log.declare(sid, "web", 1);
        sid
    });
    assert!(log.grant("web", holder));
    log.apply(&Command::Fence {
        sid: holder,
        cause: FenceCause::Idle,
    });

    for index in log.index..log.index + 8 {
        let state = log.state.clone();
        let mut replica = Log { state, index };
        assert!(replica.expire(holder, LEADERSHIP, standby));
        assert_eq!(replica.holder("web"), Some((standby, replica.index)));
    }
}

#[test]
fn fenced_session_cannot_be_candidate_or_grantee() {
    let mut log = Log::new();
    let one = log.open(1, 1, 1, false).unwrap();
    log.declare(one, "web", 1);
    log.apply(&Command::Fence {
        sid: one,
        cause: FenceCause::Idle,
    });
    assert!(!log.state.groups.contains_key("web"));
    assert_matches!(log.declare(one, "web", 1), Outcome::Refused(_));
    assert!(!log.grant("web", one));
}

#[test]
fn repeated_fence_keeps_first_index() {
    let mut log = Log::new();
    let one = log.open(1, 1, 1, false).unwrap();
    log.apply(&Command::Fence {
        sid: one,
        cause: FenceCause::Idle,
    });
    let first = log.index;
    log.apply(&Command::Fence {
        sid: one,
        cause: FenceCause::Lagging,
    });

    let expected = AppliedFence {
        index: first,
        cause: FenceCause::Idle,
    };
    assert_eq!(log.state.sessions[&one].fenced, Some(expected));
}

#[test]
fn held_address_blocks_grant_of_other_group() {
    let mut log = Log::new();
    let (one, two) = (
        log.open(1, 1, 1, false).unwrap(),
        log.open(2, 1, 1, false).unwrap(),
    );
    log.declare(one, "VI_1", 10);
    log.declare(two, "VI_WEB", 10);
    assert!(log.grant("VI_1", one));
    assert!(!log.grant("VI_WEB", two), "the address is already held");
    let reason = log.state.ineligible_reason("VI_WEB", two).unwrap();
    assert_eq!(
        reason.to_string(),
        "203.0.113.10 belongs to vip.VI_1, which is held"
    );
    log.apply(&Command::CloseSession {
        sid: one,
        grants: vec![("VI_1".to_owned(), two)],
    });
    assert_eq!(log.holder("VI_1"), None, "the grantee is not a candidate");
    assert!(log.grant("VI_WEB", two));
}

#[test]
fn batch_skips_invalid_grants() {
    let mut log = Log::new();
    let (sid, unknown) = (log.open(1, 1, 1, false).unwrap(), SessionId(9999));
    for (group, address) in [("web", 1), ("same", 1), ("mail", 2)] {
        log.declare(sid, group, address);
    }
    let mut grant = |grants: &[(&str, SessionId)]| {
        let grants = grants
            .iter()
            .map(|(group, to)| ((*group).to_owned(), *to))
            .collect();
        log.apply(&Command::Grant { grants })
    };
    assert_matches!(
        grant(&[("web", unknown), ("none", sid)]),
        Outcome::Refused(_)
    );
    assert_eq!(
        grant(&[
            ("web", sid),
            ("same", sid),
            ("mail", unknown),
            ("mail", sid)
        ]),
        Outcome::Done
    );
    let held: Vec<_> = log
        .state
        .held_by(sid)
        .map(|(group, _)| group.as_str())
        .collect();
    assert_eq!(held, ["mail", "web"], "an address belongs to one group");
}

#[test]
fn release_to_fenced_session_frees_group_and_withdraws_candidacy() {
    let mut log = Log::new();
    let (one, two) = (
        log.open(1, 1, 1, false).unwrap(),
        log.open(2, 1, 1, false).unwrap(),
    );
    log.declare(one, "web", 1);
    log.declare(two, "web", 1);
    assert!(log.grant("web", one));
    let token = log.state.holder("web").unwrap().token;
    log.apply(&Command::Fence {
        sid: two,
        cause: FenceCause::Idle,
    });
    let release = Command::Release(vec![Release {
        group: "web".to_owned(),
        token,
        to: Some(two),
        cause: ReleaseCause::NotRequested,
    }]);
    assert_eq!(log.apply(&release), Outcome::Done);
    assert_eq!(log.holder("web"), None);
    assert_matches!(log.apply(&release), Outcome::Refused(_), "duplicate");
    assert!(!log.grant("web", one), "the release withdrew the candidacy");
    log.declare(one, "web", 1);
    assert!(log.grant("web", one));
    assert_matches!(
        log.apply(&release),
        Outcome::Refused(_),
        "the token is outdated"
    );
    assert_eq!(log.holder("web"), Some((one, log.index - 1)));
}

fn pin(node: Option<u64>) -> Command {
    Command::Pin {
        group: "web".to_owned(),
        node: node.map(NodeId),
    }
}

/// lb1 holds web, lb2 is a candidate.
fn holder_and_standby() -> (Log, SessionId, SessionId) {
    let mut log = Log::new();
    let (one, two) = (
        log.open(1, 1, 1, false).unwrap(),
        log.open(2, 1, 1, false).unwrap(),
    );
    log.declare(one, "web", 1);
    log.declare(two, "web", 1);
    assert!(log.grant("web", one));
    (log, one, two)
}

#[test]
fn pin_ends_with_candidacy_or_drain() {
    let endings: [fn(&mut Log, SessionId); 4] = [
        |log, sid| {
            drop(log.apply(&Command::CloseSession {
                sid,
                grants: vec![],
            }));
        },
        |log, sid| {
            drop(log.apply(&Command::Fence {
                sid,
                cause: FenceCause::Idle,
            }));
        },
        |log, sid| {
            drop(log.apply(&Command::WithdrawCandidacy {
                sid,
                groups: vec!["web".to_owned()],
            }));
        },
        |log, _| {
            drop(log.apply(&Command::Drain {
                node: NodeId(2),
                drained: true,
            }));
        },
    ];
    for ending in endings {
        let (mut log, one, two) = holder_and_standby();
        assert_eq!(log.apply(&pin(Some(2))), Outcome::Done);
        let token = log.state.holder("web").unwrap().token;
        log.apply(&Command::Release(vec![Release {
            group: "web".to_owned(),
            token,
            to: Some(two),
            cause: ReleaseCause::NotRequested,
        }]));
        log.declare(one, "web", 1);
        assert!(
            log.state.is_pinned("web", NodeId(2)),
            "the pin survives the move"
        );
        assert_eq!(log.holder("web").map(|(sid, _)| sid), Some(two));
        ending(&mut log, two);
        assert!(!log.state.is_pinned("web", NodeId(2)));
    }
}

#[test]
fn release_to_self_issues_newer_token() {
    let (mut log, one, _) = holder_and_standby();
    log.apply(&pin(Some(1)));
    let token = log.state.holder("web").unwrap().token;
    let exchange = Command::Release(vec![Release {
        group: "web".to_owned(),
        token,
        to: Some(one),
        cause: ReleaseCause::NotRequested,
    }]);
    assert_eq!(log.apply(&exchange), Outcome::Done);
    let holder = log.state.holder("web").unwrap();
    assert!(holder.sid == one && holder.token > token && log.state.is_pinned("web", NodeId(1)));
    assert_matches!(log.apply(&exchange), Outcome::Refused(_), "duplicate");
}

#[test]
fn pin_to_ineligible_node_is_refused() {
    let (mut log, one, two) = holder_and_standby();
    let refused = |log: &mut Log, node: u64| match log.apply(&pin(Some(node))) {
        Outcome::Refused(reason) => reason,
        Outcome::Done | Outcome::Joined(_) | Outcome::Rejoining(..) | Outcome::Opened(_) => {
            panic!("not refused")
        }
    };
    assert!(refused(&mut log, 9).contains("not a member"));
    log.apply(&Command::Drain {
        node: NodeId(2),
        drained: true,
    });
    assert!(refused(&mut log, 2).contains("lb2 is drained"));
    log.apply(&Command::Drain {
        node: NodeId(2),
        drained: false,
    });
    log.declare(two, "web", 2);
    assert!(refused(&mut log, 2).contains("differs from the holder's"));
    log.apply(&Command::WithdrawCandidacy {
        sid: two,
        groups: vec!["web".to_owned()],
    });
    assert!(refused(&mut log, 2).contains("not a candidate"));
    assert_eq!(
        log.apply(&pin(Some(1))),
        Outcome::Done,
        "pin to the current holder"
    );
    assert_eq!(log.apply(&pin(None)), Outcome::Done);
    log.apply(&Command::CloseSession {
        sid: one,
        grants: vec![],
    });
    assert!(refused(&mut log, 1).contains("not a candidate"));
    assert_eq!(
        log.apply(&pin(None)),
        Outcome::Done,
        "a group without a candidate has no pin"
    );
}

#[test]
fn drained_node_keeps_groups_but_receives_no_grants() {
    let (mut log, one, two) = holder_and_standby();
    for node in [1, 2] {
        log.apply(&Command::Drain {
            node: NodeId(node),
            drained: true,
        });
    }
    assert_eq!(
        log.holder("web").map(|(sid, _)| sid),
        Some(one),
        "draining alone moves nothing"
    );
    log.apply(&Command::CloseSession {
        sid: one,
        grants: vec![("web".to_owned(), two)],
    });
    assert_eq!(log.holder("web"), None);
    log.apply(&Command::Drain {
        node: NodeId(2),
        drained: false,
    });
    assert!(log.grant("web", two));
}

#[test]
fn removal_frees_name_but_not_id() {
    let (mut log, one, two) = holder_and_standby();
    assert_matches!(
        log.apply(&Command::Remove { node: NodeId(2) }),
        Outcome::Refused(_),
        "it has a session"
    );
    log.apply(&Command::CloseSession {
        sid: two,
        grants: vec![],
    });
    assert!(!log.state.was_removed(NodeId(2)));
    assert_eq!(
        log.apply(&Command::Remove { node: NodeId(2) }),
        Outcome::Done
    );
    assert!(
        log.state.was_removed(NodeId(2)) && !log.state.was_removed(NodeId(3)),
        "ID 3 is not assigned yet"
    );
    assert_matches!(log.register(2, 2), Outcome::Refused(_));
    let (id, role, expires_at) = (InvitationId(2), Role::Director, Duration::from_secs(9));
    log.apply(&Command::Invite {
        id,
        secret_hash: [0; 32],
        role,
        expires_at,
        count: 1,
        pins: None,
    });
    let address = MeshAddress::from((Ipv4Addr::LOCALHOST, 1));
    let member = NewMember {
        name: "lb2".to_owned(),
        role,
        rack: String::new(),
        address,
        key: [1; 32],
    };
    assert_eq!(
        log.apply(&Command::Join {
            invitation: id,
            member,
            at: Duration::ZERO
        }),
        Outcome::Joined(NodeId(3))
    );
    log.apply(&Command::Remove { node: NodeId(3) });
    log.apply(&Command::CloseSession {
        sid: one,
        grants: vec![],
    });
    assert_matches!(
        log.apply(&Command::Remove { node: NodeId(1) }),
        Outcome::Refused(_),
        "the last member"
    );
}

#[test]
fn removal_of_a_director_revokes_only_unused_invitations() {
    let mut log = Log::new();
    log.apply(&Command::Invite {
        id: InvitationId(2),
        secret_hash: [0; 32],
        role: Role::Witness,
        expires_at: TTL,
        count: 1,
        pins: None,
    });
    assert_eq!(
        log.apply(&Command::Remove { node: NodeId(2) }),
        Outcome::Done
    );
    assert_eq!(
        log.state.invitations.keys().copied().collect::<Vec<_>>(),
        [InvitationId(1)]
    );
}

#[test]
fn amend_keeps_token_and_frees_removed_addresses() {
    let (mut log, one, two) = holder_and_standby();
    log.declare(two, "mail", 3);
    log.grant("mail", two);
    let before = log.state.holder("web").unwrap().clone();
    let amend = |since, addresses: &[u8]| {
        let addresses = addresses
            .iter()
            .map(|address| Ipv4Addr::new(203, 0, 113, *address).into())
            .collect();
        let definition = GroupDefinition {
            addresses,
            ..before.definition.clone()
        };
        Command::Amend {
            group: "web".to_owned(),
            since,
            definition,
        }
    };
    assert_matches!(log.apply(&amend(before.since, &[1, 3])), Outcome::Refused(reason) if reason.contains("vip.mail"),
        "the address is already held"
    );
    assert_eq!(log.apply(&amend(before.since, &[1, 2])), Outcome::Done);
    let after = log.state.holder("web").unwrap().clone();
    assert_eq!(
        (
            after.sid,
            after.token,
            after.since,
            after.definition.addresses.len()
        ),
        (one, before.token, log.index, 2)
    );
    assert_matches!(
        log.apply(&amend(before.since, &[1])),
        Outcome::Refused(_),
        "delayed: .2 may be open by now"
    );
    log.declare(two, "new", 2);
    assert!(!log.grant("new", two));
    assert_eq!(log.apply(&amend(after.since, &[1])), Outcome::Done);
    assert!(log.grant("new", two));
    let since = log.index - 1;
    log.apply(&Command::PrepareTransfer {
        sid: one,
        successors: vec![Handover {
            group: "web".to_owned(),
            to: two,
            cause: ReleaseCause::Pinned,
        }],
    });
    assert!(log.state.successor("web").is_some());
    assert_matches!(
        log.apply(&amend(since, &[1, 4])),
        Outcome::Refused(_),
        "a transfer is in progress"
    );
}

#[test]
fn recovered_state_has_one_member_and_grants_higher_tokens() {
    let mut log = Log::new();
    let one = log.open(1, 1, 1, true).unwrap();
    log.declare(one, "web", 1);
    assert!(log.grant("web", one));
    log.apply(&Command::Drain {
        node: NodeId(2),
        drained: true,
    });
    let (digest, author, trial) = (ConfigDigest([1; 32]), String::new(), Trial::default());
    log.apply(&Command::StartTrial(
        NewRevision {
            previous: 0,
            local: None,
            digest,
            author,
            time: TTL,
            trial,
        }
        .into(),
    ));
    assert!(log.state.revisions.pending().is_some());
    let (_, old_token) = log.holder("web").unwrap();

    let epoch = ClusterEpoch::FIRST.next(log.index, Duration::ZERO);
    assert_eq!(log.state.recovered(NodeId(3), &[].into(), epoch), None);
    assert_eq!(
        log.state
            .recovered(NodeId(2), &[].into(), epoch)
            .unwrap()
            .members
            .len(),
        2
    );
    let mut log = Log {
        state: log
            .state
            .recovered(NodeId(2), &[NodeId(1)].into(), epoch)
            .unwrap(),
        index: epoch.first_token,
    };
    assert!(log.state.was_removed(NodeId(1)) && log.state.invitations.is_empty());
    assert_eq!(
        log.state.revisions.current(),
        None,
        "the trial cannot be completed without the other directors"
    );
    assert_eq!(
        log.register(2, 1),
        Outcome::Done,
        "a restored node counts its starts from the beginning"
    );
    let two = log.open(2, 1, 1, true).unwrap();
    log.declare(two, "web", 1);
    assert!(log.grant("web", two));
    assert!(log.holder("web").unwrap().1 > old_token);
}

#[test]
fn advanced_epoch_raises_later_tokens_once() {
    let mut log = Log::new();
    let one = log.open(1, 1, 1, true).unwrap();
    log.declare(one, "web", 1);
    assert!(log.grant("web", one));
    let (_, old_token) = log.holder("web").unwrap();

    let old_token = FencingToken(old_token);
    let foreign_token = FencingToken(5000);
    let advance = |first_token| Command::AdvanceEpoch {
        epoch: ClusterEpoch {
            counter: 2,
            first_token,
        },
        foreign_token,
    };
    assert_matches!(
        log.apply(&advance(1)),
        Outcome::Refused(_),
        "tokens would go back"
    );
    assert_matches!(
        log.apply(&advance(u64::MAX)),
        Outcome::Refused(_),
        "tokens would overflow"
    );
    assert_eq!(log.apply(&advance(6000)), Outcome::Done);
    assert_matches!(
        log.apply(&advance(7000)),
        Outcome::Refused(_),
        "a second member has met the same log"
    );
    assert!(log.state.is_superseded(old_token));
    assert_eq!(log.state.cluster.as_ref().unwrap().log_origin, LogOrigin(0));

    log.apply(&Command::Release(vec![Release {
        group: "web".to_owned(),
        token: old_token,
        to: Some(one),
        cause: ReleaseCause::NotRequested,
    }]));
    assert_eq!(log.holder("web"), Some((one, 6002)));
}

#[test]
fn member_is_rejoining_until_it_registers() {
    let mut log = Log::new();
    let rejoin = |incarnation| Command::Rejoin {
        node: NodeId(2),
        incarnation,
        address: (Ipv4Addr::LOCALHOST, 1).into(),
    };
    for _ in 0..2 {
        assert_eq!(
            log.apply(&rejoin(5)),
            Outcome::Rejoining(log.index, LEADERSHIP)
        );
    }
    assert!(log.state.members[&NodeId(2)].rejoining);

    assert_eq!(log.register(2, 6), Outcome::Done);
    assert_matches!(
        log.apply(&rejoin(5)),
        Outcome::Refused(_),
        "a delayed request must not demote it again"
    );
    assert!(!log.state.members[&NodeId(2)].rejoining);
}

#[test]
fn epoch_from_an_old_backup_supersedes_a_later_recovery() {
    let (now, hour) = (Duration::from_hours(500000), Duration::from_hours(1));
    let recovered = ClusterEpoch::FIRST.next(500, now);
    let last_index = recovered.first_token + 10_000 * hour.as_secs();
    assert!(ClusterEpoch::FIRST.next(20, now + hour).first_token > last_index);
    assert!(
        recovered.next(last_index, Duration::ZERO).first_token > last_index,
        "the clock was reset"
    );
    let second = recovered.next(recovered.first_token + 20, now + Duration::from_secs(10));
    assert!(
        ClusterEpoch::FIRST
            .next(20, now + Duration::from_secs(20))
            .supersedes(second)
    );
    assert!(recovered.supersedes(ClusterEpoch::FIRST) && !recovered.supersedes(recovered));
}

#[test]
fn recovery_supersedes_an_overruling_epoch_that_it_has_missed() {
    let now = Duration::from_hours(500000);
    let mistaken = ClusterEpoch::FIRST.next(500, now);
    let recovered = ClusterEpoch::FIRST.next(500, now + Duration::from_secs(2));

    for clock_lag in [Duration::ZERO, Duration::from_secs(30)] {
        let overruling = mistaken.next(mistaken.first_token, now - clock_lag);
        assert!(overruling.supersedes(mistaken));
        assert!(recovered.supersedes(overruling));
    }
}

#[test]
fn anycast_groups_share_an_address_only_with_each_other() {
    let mut log = Log::new();
    let (one, two) = (
        log.open(1, 1, 1, true).unwrap(),
        log.open(2, 1, 1, true).unwrap(),
    );
    for (sid, group) in [
        (one, "web@lb1"),
        (two, "web@lb2"),
        (two, "web"),
        (two, "web2@lb2"),
    ] {
        log.declare(sid, group, 1);
    }
    assert!(log.grant("web@lb1", one));
    assert!(!log.grant("web", two) && !log.grant("web2@lb2", two));
    assert!(log.grant("web@lb2", two));
    assert_eq!(
        log.state
            .anycast_groups("web")
            .map(|(name, _)| name)
            .collect::<Vec<_>>(),
        ["web@lb1", "web@lb2"]
    );

    for group in ["web@lb1", "web@lb2"] {
        assert!(!log.grant("web", two), "{group} still holds the address");
        let token = log.state.holder(group).unwrap().token;
        log.apply(&Command::Release(vec![Release {
            group: group.to_owned(),
            token,
            to: None,
            cause: ReleaseCause::NotRequested,
        }]));
    }
    assert!(log.grant("web", two));
    log.declare(one, "web@lb1", 1);
    assert!(!log.grant("web@lb1", one));
}

#[test]
fn unfit_anycast_director_withdraws_only_while_a_fit_one_announces() {
    for by_drain in [true, false] {
        let mut log = Log::new();
        let (one, two) = (
            log.open(1, 1, 1, true).unwrap(),
            log.open(2, 1, 1, true).unwrap(),
        );
        log.declare(one, "web@lb1", 1);
        log.declare(two, "web@lb2", 1);
        let make_unfit = |log: &mut Log, node, sid, group: &str| {
            let definition = log.state.groups[group].candidates[&sid].definition.clone();
            let degrade = Command::DeclareCandidacy {
                sid,
                declarations: vec![Declaration {
                    group: group.into(),
                    definition,
                    priority: 0,
                    preempt: false,
                }],
            };
            log.apply(&if by_drain {
                Command::Drain {
                    node: NodeId(node),
                    drained: true,
                }
            } else {
                degrade
            });
        };
        assert!(log.grant("web@lb1", one));
        make_unfit(&mut log, 1, one, "web@lb1");
        assert!(
            !log.state.must_withdraw("web@lb1", one),
            "no other director announces"
        );
        assert!(log.grant("web@lb2", two));
        assert!(
            log.state.must_withdraw("web@lb1", one) && !log.state.must_withdraw("web@lb2", two)
        );
        assert!(log.state.ineligible_reason("web@lb1", one).is_some());
        make_unfit(&mut log, 2, two, "web@lb2");
        assert!(!log.state.must_withdraw("web@lb2", two));
    }
}

#[test]
fn changed_groups_lists_added_changed_and_removed_groups() {
    let with_groups = |names: &[&str]| State {
        groups: names
            .iter()
            .map(|name| (name.to_string(), Arc::default()))
            .collect(),
        ..State::default()
    };
    let before = with_groups(&["a", "c", "d", "e", "g"]);
    let mut after = before.clone();
    assert!(after.changed_groups(&before).is_empty());
    after.groups.retain(|name, _| name != "a" && name != "g");
    after.groups.extend(with_groups(&["b", "d", "f"]).groups);
    assert_eq!(after.changed_groups(&before), ["a", "b", "d", "f", "g"]);
}

#[test]
fn changed_holders_ignores_changes_of_candidates() {
    let mut log = Log::new();
    let sid = log.open(1, 1, 1, false).unwrap();
    log.declare(sid, "kept", 1);
    log.declare(sid, "granted", 2);
    log.grant("kept", sid);
    let before = log.state.clone();

    let standby = log.open(2, 1, 1, false).unwrap();
    log.declare(standby, "kept", 1);
    log.grant("granted", sid);
    assert!(log.state.changed_holders(&before).eq(["granted"]));
    assert!(before.changed_holders(&log.state).eq(["granted"]));
}

#[test]
fn stale_items_do_not_fail_a_batch() {
    let mut log = Log::new();
    let [first, second] = [1, 2].map(|node| log.open(node, 1, 1, false).unwrap());
    for (group, address) in [("a", 1), ("b", 2), ("c", 3)] {
        log.declare(first, group, address);
        log.declare(second, group, address);
        log.grant(group, first);
    }
    let [a, b, c] = ["a", "b", "c"].map(|group| log.holder(group).unwrap().1);
    let release = |group: &str, token, cause| Release {
        group: group.to_owned(),
        token: FencingToken(token),
        to: Some(second),
        cause,
    };

    let index = log.index + 1;
    let batch = Command::Release(vec![
        release("a", a, ReleaseCause::Drained),
        release("b", a, ReleaseCause::Drained),
        release("c", c, ReleaseCause::Pinned),
        release("a", index, ReleaseCause::Stopped),
    ]);
    assert_eq!(log.apply(&batch), Outcome::Done);
    assert_eq!(
        ["a", "b", "c"].map(|group| log.holder(group).unwrap()),
        [(second, index), (first, b), (second, index)]
    );
    let cause = |group, token| log.state.release_cause(group, FencingToken(token));
    assert_eq!(cause("a", a), Some(ReleaseCause::Drained));
    assert_eq!(cause("c", c), Some(ReleaseCause::Pinned));

    let withdrawal = Command::WithdrawCandidacy {
        sid: first,
        groups: ["unknown", "b", "c"].map(str::to_owned).into(),
    };
    assert_eq!(log.apply(&withdrawal), Outcome::Done);
    assert_eq!(log.state.candidate_on("b", NodeId(1)), None);
    assert_matches!(log.apply(&withdrawal), Outcome::Refused(_));
}

#[test]
fn stop_lasts_until_the_next_start_and_cannot_be_replayed() {
    let mut log = Log::new();
    let stop = Command::AnnounceStop {
        node: NodeId(2),
        incarnation: 1,
    };
    assert_eq!(log.apply(&stop), Outcome::Done);
    assert!(log.state.members[&NodeId(2)].stopping);

    log.register(2, 2);
    log.apply(&stop);
    assert!(!log.state.members[&NodeId(2)].stopping);
}

#[test]
fn member_with_a_session_cannot_be_replaced() {
    let mut log = Log::new();
    assert_eq!(
        log.state.replaceable_member("lb2", Role::Director),
        Some(NodeId(2))
    );
    log.open(2, 1, 1, true).unwrap();
    assert_eq!(log.state.replaceable_member("lb2", Role::Director), None);
}

/// Lets `end` end the grant of lb1, and returns the recorded cause.
fn cause_after(end: impl FnOnce(&mut Log, SessionId)) -> Option<ReleaseCause> {
    let (mut log, holder, _) = holder_and_standby();
    let token = log.state.holder("web").unwrap().token;
    assert_eq!(log.state.release_cause("web", token), None);

    end(&mut log, holder);
    log.state.release_cause("web", token)
}

#[test]
fn each_end_of_a_session_records_its_cause() {
    let closed = cause_after(|log, sid| {
        log.apply(&Command::CloseSession {
            sid,
            grants: vec![],
        });
    });
    assert_eq!(closed, Some(ReleaseCause::Stopped));

    let reopened = cause_after(|log, _| {
        log.open(1, 1, 2, true);
    });
    assert_eq!(reopened, Some(ReleaseCause::RenewalFailed));

    let restarted = cause_after(|log, _| {
        log.register(1, 2);
        log.open(1, 2, 1, true);
    });
    assert_eq!(restarted, Some(ReleaseCause::Restarted));

    let fenced_first = cause_after(|log, sid| {
        log.apply(&Command::Fence {
            sid,
            cause: FenceCause::Lagging,
        });
        log.open(1, 1, 2, true);
    });
    assert_eq!(
        fenced_first,
        Some(ReleaseCause::Fenced(FenceCause::Lagging))
    );
}

#[test]
fn cause_of_a_release_outlives_its_group() {
    let mut log = Log::new();
    let sid = log.open(1, 1, 1, false).unwrap();
    log.declare(sid, "web", 1);
    assert!(log.grant("web", sid));
    let token = log.state.holder("web").unwrap().token;

    let cause = ReleaseCause::Reconfigured;
    log.apply(&Command::Release(vec![Release {
        group: "web".to_owned(),
        token,
        to: None,
        cause,
    }]));

    assert!(log.state.groups.is_empty());
    assert_eq!(log.state.release_cause("web", token), Some(cause));
    assert_eq!(
        log.state.release_cause("web", FencingToken(token.0 - 1)),
        None
    );
}

#[test]
fn recovery_suspends_the_tie_breaker_until_the_next_choice() {
    let address = Some([192, 0, 2, 254].into());
    let epoch = ClusterEpoch::FIRST.next(100, Duration::ZERO);
    let recover = |state: &State| state.recovered(NodeId(1), &[].into(), epoch).unwrap();

    let mut log = Log::new();
    log.state.tie_breaker = address;
    assert_eq!(recover(&log.state).chosen_tie_breaker(), None);

    log.state.raised_level = crate::codec::SUSPENSION_LEVEL;
    let mut state = recover(&recover(&log.state));
    assert_eq!(state.tie_breaker, None);
    assert_eq!(state.suspended_tie_breaker, address);

    state.set_tie_breaker(None);
    assert_eq!(state.chosen_tie_breaker(), None);
}

#[test]
fn founding_choice_is_pending_until_the_next_choice() {
    let epoch = ClusterEpoch::FIRST.next(100, Duration::ZERO);
    let mut log = Log::new();
    log.state.founding_tie_breaker = Some(crate::command::TieBreakerChoice::Gateway);
    assert_eq!(log.state.active_tie_breaker(), None);

    let recovered = log.state.recovered(NodeId(2), &[].into(), epoch).unwrap();
    assert!(recovered.pending_tie_breaker().is_some());

    log.apply(&Command::SetTieBreaker { address: None });
    assert!(!log.state.has_tie_breaker());
}
