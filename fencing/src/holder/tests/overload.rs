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
    fn new(members: u64) -> Self {
        let mut fixture = Fixture::new();
        for node in 2..=members {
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

    /// The holder's lease duration in the replicated state, in seconds.
    fn lease_seconds(&self) -> u64 {
        let state = &self.fixture.state;
        let session = &state.sessions[&state.holder("web").unwrap().sid];
        assert!(
            session.promise + Duration::from_micros(10)
                >= promise_duration(session.ttl, MAX_CLOSE_DELAY)
        );
        assert_eq!(session.lengthened, session.ttl > TTL);
        session.ttl.as_secs()
    }

    /// The holder has a lease of three seconds.
    fn lengthened() -> Self {
        let mut cluster = Self::new(3);
        cluster.stall(1500);
        cluster.stall(1500);
        assert_eq!(cluster.lease_seconds(), 3);
        cluster
    }

    /// Opens a session for lb2, and grants `group` to it.
    fn grant_to_peer(&mut self, group: &str, attempt: u64, ttl: Duration, lengthened: bool) {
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
            attempt,
            ttl,
            promise: ttl,
            lengthened,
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
fn repeated_losses_lengthen_the_lease_up_to_the_maximum() {
    let mut cluster = Cluster::new(3);
    for (stall_millis, seconds) in [(1500, 1), (1500, 3), (2500, 3), (3500, 3)] {
        cluster.stall(stall_millis);
        assert_eq!(
            cluster.lease_seconds(),
            seconds,
            "after a stall of {stall_millis} ms"
        );
    }
}

#[test]
fn rare_losses_and_long_outages_keep_the_lease() {
    let mut cluster = Cluster::new(3);
    for (stall_millis, pause_millis) in [(1500, 60_000), (1500, 0), (12_000, 0), (1500, 0)] {
        cluster.stall(stall_millis);
        assert_eq!(cluster.lease_seconds(), 1);
        cluster.run(pause_millis);
    }
}

#[test]
fn pair_keeps_its_lease() {
    let mut cluster = Cluster::new(2);
    for _ in 0..3 {
        cluster.stall(1500);
        assert_eq!(cluster.lease_seconds(), 1);
    }
}

#[test]
fn new_session_adopts_the_lengthened_lease_of_a_holder() {
    for (lengthened, seconds) in [(true, 3), (false, 1)] {
        let mut cluster = Cluster::new(3);
        cluster.grant_to_peer("dns", 1, TTL * 3, lengthened);
        cluster.run(STEP_MILLIS);
        cluster.stall(1500);
        assert_eq!(cluster.lease_seconds(), seconds);
    }
}

#[test]
fn lease_stays_long_while_stalls_continue() {
    let mut cluster = Cluster::lengthened();
    for _ in 0..4 {
        cluster.run(20_000);
        cluster.stall(900);
        assert_eq!(cluster.lease_seconds(), 3);
    }
}

#[test]
fn lease_is_shortened_without_a_gap_and_after_the_last_long_deadline() {
    let mut cluster = Cluster::lengthened();
    let grant = cluster.fixture.state.holder("web").cloned();
    cluster.history.clear();
    cluster.run(35_000);
    assert_eq!(
        (
            cluster.lease_seconds(),
            cluster.fixture.state.holder("web").cloned()
        ),
        (1, grant)
    );

    let mut armed_at = cluster.history[0].0;
    let mut latest_deadline = at(0);
    let mut recorded_ttl = None;
    let mut proposal_count = 0;
    for (millis, action) in &cluster.history {
        assert!(
            millis - armed_at <= 250,
            "the gate was not armed before {action:?}"
        );
        if let Action::Arm(deadline) = action {
            armed_at = *millis;
            latest_deadline = latest_deadline.later(*deadline);
        } else if let Action::WriteRecord(Some(record)) = action {
            recorded_ttl = Some(record.ttl);
        } else if let Action::Propose(Command::ShortenLease { .. }) = action {
            assert!(
                at(*millis).until(latest_deadline) <= TTL,
                "the gate may still be armed for the long lease"
            );
            assert_eq!(
                recorded_ttl,
                Some(TTL),
                "the next process would resume the long lease"
            );
            proposal_count += 1;
        }
    }
    assert_eq!(proposal_count, 1);

    cluster.stall(1500);
    assert_eq!(
        cluster.lease_seconds(),
        3,
        "a relapse counts as a repeated loss"
    );
}

#[test]
fn resumed_session_is_shortened_whichever_lease_was_recorded() {
    for (recorded_ttl, long_millis) in [(TTL * 3, 31_500), (TTL, 1500)] {
        let mut cluster = Cluster::lengthened();
        let grant = cluster.fixture.state.holder("web").unwrap().clone();
        let grants = [(web(), grant.token)].into();
        let record = LeaseRecord {
            ttl: recorded_ttl,
            grants,
            ..cluster.fixture.holder.empty_record(grant.sid)
        };
        let identity = cluster.fixture.holder.identity;
        cluster.fixture.holder =
            Holder::resume(at(cluster.millis), identity, TIMING, DAMPING, record);
        cluster
            .fixture
            .handle(at(cluster.millis), Event::Campaign(web(), candidate()));

        cluster.run(long_millis);
        assert_eq!(cluster.lease_seconds(), 3);
        cluster.run(1000);
        assert_eq!(
            (cluster.lease_seconds(), cluster.fixture.state.holder("web")),
            (1, Some(&grant))
        );
    }
}

#[test]
fn candidacy_for_the_group_of_another_director_is_delayed_after_a_loss() {
    let mut cluster = Cluster::new(3);
    cluster.grant_to_peer("dns", 1, TTL, false);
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
    let mut cluster = Cluster::new(3);
    cluster.is_connected = false;
    cluster.run(5200);
    let (last_attempt, _) = cluster.history.last().unwrap();
    assert!(
        (250..1500).contains(&(cluster.millis - last_attempt)),
        "the next regular attempt is not due soon"
    );

    cluster.grant_to_peer("dns", 1, TTL, false);
    cluster.is_connected = true;
    cluster.run(50);
    assert!(cluster.fixture.holder.has_claim("web"));
}

#[test]
fn longest_promise_covers_unseen_sessions_except_in_a_pair_with_power_fencing() {
    for (members, has_power_fencing, seconds) in
        [(3, false, 3), (3, true, 3), (2, false, 3), (2, true, 1)]
    {
        let state = Cluster::new(members).fixture.state;
        let promise = longest_promise(&state, TTL, has_power_fencing, MAX_CLOSE_DELAY);
        assert_eq!(promise, promise_duration(TTL * seconds, MAX_CLOSE_DELAY));
    }
}

#[test]
fn standby_gives_a_head_start_even_if_the_holder_expires_before_its_own_session() {
    let mut cluster = Cluster::new(3);
    cluster.grant_to_peer("dns", 1, TTL, false);

    let mut head_start = HeadStart::default();
    head_start.on_lapse(at(1000), NODE, &cluster.fixture.state);
    head_start.on_lease_expired(at(1600), NODE, 9, &State::default());
    head_start.on_session_opened(at(1610), NODE, &State::default(), TTL);

    assert!(head_start.delays(at(1620), "dns"));
    assert!(!head_start.delays(at(1620), "web"));
}
