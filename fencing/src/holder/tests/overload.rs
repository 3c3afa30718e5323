//! Holders that lose their lease.

use super::*;
use crate::clock::{MAX_CLOSE_DELAY, promise_duration};

const STEP_MILLIS: u64 = 10;

/// A holder in a cluster that commits each proposal, acknowledges each renewal and grants `web`
/// whenever it is free.
struct Cluster {
    fixture: Fixture,
    millis: u64,
    is_connected: bool,
    /// The actions so far, each with its time in milliseconds.
    history: Vec<(u64, Action)>,
}

impl Cluster {
    /// The holder serves `web`.
    fn new() -> Self {
        let mut fixture = Fixture::new();
        for node in 2..=3 {
            let id = InvitationId(node);
            let role = Role::Director;
            let address = MeshAddress::from((Ipv4Addr::LOCALHOST, 1));
            let member = NewMember {
                name: format!("lb{node}"),
                role,
                rack: String::new(),
                address,
                key: [0; 32],
            };
            fixture.append(&Command::Invite {
                id,
                secret_hash: [0; 32],
                role,
                expires_at: TTL,
                count: 1,
                pins: None,
            });
            fixture.append(&Command::Join {
                invitation: id,
                member,
                at: Duration::ZERO,
            });
        }
        fixture.handle(at(0), Event::Campaign(web(), candidate()));
        let mut cluster = Self {
            fixture,
            millis: 0,
            is_connected: true,
            history: Vec::new(),
        };
        cluster.run(500);
        cluster
    }

    fn run(&mut self, millis: u64) {
        for _ in 0..millis / STEP_MILLIS {
            self.millis += STEP_MILLIS;
            let now = at(self.millis);
            let actions = if self.is_connected {
                self.fixture.deliver_state(now)
            } else {
                self.fixture.handle(now, Event::Tick)
            };
            self.perform(actions);
        }
    }

    fn perform(&mut self, actions: Vec<Action>) {
        let now = at(self.millis);
        for action in actions {
            self.history.push((self.millis, action.clone()));
            #[expect(
                clippy::wildcard_enum_match_arm,
                reason = "other actions are only recorded"
            )]
            let next = match action {
                Action::CloseGate => self.fixture.handle(now, Event::GateClosed),
                Action::Claim(group, token, _) => {
                    self.fixture.handle(now, Event::Claimed(group, token))
                }
                Action::SendRenew(_, renew) if self.is_connected => {
                    self.fixture.ack(now, renew.sid, 1, &voters(1, &[1]))
                }
                Action::Propose(command) if self.is_connected => {
                    self.fixture.append(&command);
                    if let Some(sid) = self.fixture.state.candidate_on("web", NODE) {
                        self.fixture.append(&Command::Grant {
                            grants: vec![(web(), sid)],
                        });
                    }
                    Vec::new()
                }
                _ => Vec::new(),
            };
            self.perform(next);
        }
    }

    /// Disconnects the holder for `millis`, and then lets it recover for three seconds.
    fn stall(&mut self, millis: u64) {
        self.is_connected = false;
        self.run(millis);
        self.is_connected = true;
        self.run(3000);
    }

    /// Opens a session for lb2, and grants `group` to it.
    fn grant_to_peer(&mut self, group: &str, ttl: Duration) {
        let node = NodeId(2);
        let gate = GateId(2);
        let address = MeshAddress::from((Ipv4Addr::LOCALHOST, 2));
        self.fixture.append(&Command::Register {
            node,
            incarnation: 1,
            rack: String::new(),
            address,
        });
        let sid = SessionId(self.fixture.append(&Command::OpenSession {
            node,
            incarnation: 1,
            attempt: 1,
            ttl,
            promise: ttl,
            gate,
            closed_gate: Some(gate),
        }));
        let definition = GroupDefinition {
            family: Family::V4,
            vrid: 2,
            addresses: Vec::new(),
            zones: Vec::new(),
        };
        let group = group.to_owned();
        let candidacy = Command::DeclareCandidacy {
            sid,
            declarations: vec![Declaration {
                group: group.clone(),
                definition,
                priority: 100,
                preempt: false,
            }],
        };
        self.fixture.append(&candidacy);
        self.fixture.append(&Command::Grant {
            grants: vec![(group, sid)],
        });
    }
}

#[test]
fn candidacy_for_the_group_of_another_director_is_delayed_after_a_loss() {
    let mut cluster = Cluster::new();
    cluster.grant_to_peer("dns", TTL);
    cluster.fixture.handle(
        at(cluster.millis),
        Event::Campaign("dns".to_owned(), candidate()),
    );
    cluster.run(500);
    cluster.stall(1500);

    let last_declared = |wanted: &str| {
        let is_wanted = |action: &Action| {
            let Action::Propose(Command::DeclareCandidacy { declarations, .. }) = action else {
                return false;
            };
            declarations
                .iter()
                .any(|declaration| declaration.group == wanted)
        };
        cluster
            .history
            .iter()
            .rfind(|(_, action)| is_wanted(action))
            .unwrap()
            .0
    };
    assert_eq!(last_declared("dns") - last_declared("web"), 1000);
}

#[test]
fn previous_holder_retries_at_once_when_a_peer_has_a_new_session() {
    let mut cluster = Cluster::new();
    cluster.is_connected = false;
    cluster.run(5200);
    let (last_attempt, _) = cluster.history.last().unwrap();
    assert!(
        (250..1500).contains(&(cluster.millis - last_attempt)),
        "the next regular attempt is not due soon"
    );

    cluster.grant_to_peer("dns", TTL);
    cluster.is_connected = true;
    cluster.run(50);
    assert!(cluster.fixture.holder.has_claim("web"));
}

#[test]
fn waits_cover_the_configured_lease_and_each_known_session() {
    let promise = |ttl| promise_duration(ttl, MAX_CLOSE_DELAY);
    for (configured, known, takeover, recovery) in [
        (TTL, TTL, promise(TTL), promise(TTL * 3)),
        (TTL * 5, TTL, promise(TTL * 5), promise(TTL * 5)),
        (TTL, TTL * 8, TTL * 8, TTL * 8),
    ] {
        let mut cluster = Cluster::new();
        cluster.grant_to_peer("dns", known);

        let state = &cluster.fixture.state;
        assert_eq!(
            longest_promise(state, configured, MAX_CLOSE_DELAY),
            takeover
        );
        assert_eq!(recovery_wait(state, configured, MAX_CLOSE_DELAY), recovery);
    }
}

#[test]
fn standby_gives_a_head_start_even_if_the_holder_expires_before_its_own_session() {
    let mut cluster = Cluster::new();
    cluster.grant_to_peer("dns", TTL);

    let mut head_start = HeadStart::default();
    head_start.on_lapse(at(1000), NODE, &cluster.fixture.state);
    head_start.on_lease_expired(at(1600), NODE, 9, &State::default());
    head_start.on_session_opened(at(1610), NODE, &State::default(), TTL);

    assert!(head_start.delays(at(1620), "dns"));
    assert!(!head_start.delays(at(1620), "web"));
}
