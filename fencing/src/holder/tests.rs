use super::*;
use hamesh_raft::command::{NewMember, ClusterId, Family, InvitationId, Leadership, ClusterEpoch, Role};
use std::net::{Ipv4Addr, SocketAddr};

const L: Duration = Duration::from_secs(1);
const ME: NodeId = NodeId(1);
const GATE: GateId = GateId(7);
const TERMS: LeaseTiming = LeaseTiming { ttl: L, promise: Duration::from_millis(1013), renew_interval: Duration::from_millis(200) };
const BY: Leadership = Leadership { term: 1, node: ME };

fn at(millis: u64) -> LeaseInstant {
    let t = Duration::from_millis(10_000 + millis);
    LeaseInstant::from_parts(t, t)
}

fn voters(index: u64, ids: &[u64]) -> Membership {
    let halves = vec![ids.iter().copied().map(NodeId).collect()];
    Membership { leadership: BY, index, voter_sets: halves, learners: BTreeSet::new() }
}

fn wish() -> Candidate {
    let definition = GroupDefinition { family: Family::V4, vrid: 1, addresses: vec![Ipv4Addr::new(203, 0, 113, 1).into()] };
    Candidate { definition, priority: 100, preempt: false }
}

fn web() -> GroupName {
    "web".to_owned()
}

/// A holder in a cluster of one director and three voters, and the log it sees.
struct Bench {
    holder: Holder,
    state: State,
    index: u64,
    seq: u64,
}

impl Bench {
    fn new() -> Self {
        let me = Identity { node: ME, incarnation: 1, process: 5, gate: GATE };
        let mut bench = Self { holder: Holder::new(me, TERMS), state: State::default(), index: 0, seq: 0 };
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
        let founder =
            NewMember { name: "lb1".to_owned(), role: Role::Director, rack: String::new(), address, key: [0; 32] };
        let lineage = ClusterEpoch { counter: 1, id: 1 };
        bench.log(&Command::Bootstrap { cluster: ClusterId(1), name: "c".to_owned(), epoch: lineage, first_member: founder });
        bench.log(&Command::Register { node: ME, incarnation: 1, rack: String::new(), address });
        bench
    }

    fn log(&mut self, command: &Command) -> u64 {
        self.index += 1;
        self.state.apply(self.index, BY, command);
        self.index
    }

    fn applied(&mut self, now: LeaseInstant) -> Vec<Action> {
        let event = Event::Applied(self.index, Arc::new(self.state.clone()), voters(1, &[1, 2, 3]));
        self.does(now, event)
    }

    fn does(&mut self, now: LeaseInstant, event: Event) -> Vec<Action> {
        let actions = self.holder.handle(now, event);
        for action in &actions {
            if let Action::SendRenew(_, renew) = action {
                self.seq = renew.seq;
            }
        }
        actions
    }

    /// Commits what was proposed.
    fn commit(&mut self, actions: &[Action]) {
        for action in actions {
            if let Action::Propose(command) = action {
                self.log(&command.clone());
            }
        }
    }

    fn ack(&mut self, now: LeaseInstant, sid: SessionId, from: u64, membership: &Membership) -> Vec<Action> {
        let ack = Ack { sid, seq: self.seq, process: 5, membership: membership.clone() };
        self.does(now, Event::AckReceived(NodeId(from), ack))
    }

    /// A live session with a promise until 1 s, that has claimed web.
    fn holding() -> (Self, SessionId, FencingToken) {
        let (mut bench, sid, token) = Self::claiming();
        bench.does(at(6), Event::Claimed(web(), token));
        (bench, sid, token)
    }

    /// The same, that claims web.
    fn claiming() -> (Self, SessionId, FencingToken) {
        let mut bench = Self::new();
        let asked = bench.applied(at(0));
        bench.commit(&asked);
        let sid = SessionId(bench.index);
        bench.does(at(0), Event::Campaign(web(), wish()));
        let stands = bench.applied(at(0));
        bench.commit(&stands);
        let index = bench.log(&Command::Grant { grants: vec![(web(), sid)] });
        bench.applied(at(0));
        bench.ack(at(5), sid, 2, &voters(1, &[1, 2, 3]));
        let acts = bench.ack(at(5), sid, 3, &voters(1, &[1, 2, 3]));
        let token = FencingToken { epoch: 1, index };
        assert!(acts.contains(&Action::Arm(at(0) + L)), "{acts:?}");
        let record =
            acts.iter().position(|a| matches!(a, Action::WriteRecord(Some(r)) if r.grants.contains(&(web(), token))));
        let claim = acts.iter().position(|a| *a == Action::Claim(web(), token, wish().definition));
        assert!(record.unwrap() < claim.unwrap(), "a pair is written before its claim (H1)");
        (bench, sid, token)
    }
}

fn proposals(actions: &[Action]) -> Vec<&Command> {
    let commands = actions.iter().filter_map(|a| if let Action::Propose(command) = a { Some(command) } else { None });
    commands.collect()
}

#[test]
fn the_deadline_counts_from_before_the_send_and_needs_a_quorum_of_one_membership() {
    let (mut bench, sid, _) = Bench::holding();
    bench.does(at(210), Event::Tick);
    assert_eq!(bench.ack(at(215), sid, 2, &voters(1, &[1, 2, 3])), []);
    assert_eq!(bench.ack(at(216), sid, 3, &voters(9, &[1, 2, 3])), [], "another membership (V5)");
    assert_eq!(bench.ack(at(216), sid, 2, &voters(1, &[1, 2, 3])), [], "the same voter twice");
    assert_eq!(bench.ack(at(300), sid, 1, &voters(1, &[1, 2, 3])), [Action::Arm(at(210) + L)]);
}

/// One that was restarted again before its next renewal was taken for one that knew nothing of its grants.
#[test]
fn a_session_that_may_act_says_so_at_once() {
    let mut bench = Bench::new();
    let asked = bench.applied(at(0));
    bench.commit(&asked);
    let sid = SessionId(bench.index);
    bench.applied(at(0));
    bench.ack(at(5), sid, 2, &voters(1, &[1, 2, 3]));
    let acts = bench.ack(at(5), sid, 3, &voters(1, &[1, 2, 3]));
    assert!(
        matches!(acts.as_slice(), [Action::Arm(_), Action::SendRenew(_, renew)] if renew.acted_index == bench.index),
        "{acts:?}"
    );
}

#[test]
fn an_ack_for_another_process_or_another_transmission_counts_for_nothing() {
    let (mut bench, sid, _) = Bench::holding();
    bench.does(at(210), Event::Tick);
    for (process, seq) in [(4, bench.seq), (5, bench.seq + 1)] {
        for from in [1, 2, 3] {
            let ack = Ack { sid, seq, process, membership: voters(1, &[1, 2, 3]) };
            assert_eq!(bench.does(at(215), Event::AckReceived(NodeId(from), ack)), []);
        }
    }
}

#[test]
fn a_session_dies_with_its_deadline_and_is_not_taken_up_again() {
    let (mut bench, sid, token) = Bench::holding();
    let dies = bench.does(at(1000), Event::Tick);
    assert_eq!(dies, [Action::WriteRecord(None), Action::CloseGate, Action::Unclaim(web(), token)]);
    assert_eq!(bench.does(at(1010), Event::Tick), [], "no Open before the gate is shut, no Renew (V1)");
    let opens = bench.does(at(1020), Event::GateClosed);
    let [Action::Propose(Command::OpenSession { closed_gate: shut, attempt, .. })] = opens.as_slice() else { panic!("{opens:?}") };
    assert_eq!((*shut, *attempt), (Some(GATE), 2));
    assert!(bench.state.sessions.contains_key(&sid), "the dead one is still in the state");
    assert_eq!(bench.applied(at(1030)), []);
    bench.commit(&opens);
    let begins = bench.applied(at(1040));
    let fresh = SessionId(bench.index);
    assert!(matches!(begins.last(), Some(Action::SendRenew(_, renew)) if renew.sid == fresh), "{begins:?}");
}

#[test]
fn an_open_that_comes_late_is_not_used_while_a_later_one_is_on_its_way() {
    let mut bench = Bench::new();
    let first = bench.applied(at(0));
    let second = bench.does(at(300), Event::Tick);
    assert_eq!(proposals(&second).len(), 1);
    assert_eq!(proposals(&bench.does(at(700), Event::Tick)), Vec::<&Command>::new(), "it is waited for longer");
    bench.commit(&first);
    assert_eq!(bench.applied(at(710)), []);
    bench.commit(&second);
    assert!(matches!(bench.applied(at(720)).last(), Some(Action::SendRenew(..))));
}

#[test]
fn a_group_is_released_after_it_is_unclaimed_and_gone_from_the_record() {
    let (mut bench, _, token) = Bench::holding();
    let orders = bench.does(at(20), Event::Resign(web()));
    assert!(orders.contains(&Action::Unclaim(web(), token)));
    assert!(!proposals(&orders).iter().any(|c| matches!(c, Command::Release { .. })), "not before the kernel says so");
    let first = bench.does(at(30), Event::Unclaimed(web(), token));
    let again = bench.does(at(300), Event::Tick);
    for orders in [first, again] {
        let record = orders.iter().position(|a| matches!(a, Action::WriteRecord(Some(r)) if r.grants.is_empty()));
        let release = orders.iter().position(|a| matches!(a, Action::Propose(Command::Release { .. })));
        assert!(record.unwrap() < release.unwrap(), "written again too: the first write may have failed: {orders:?}");
    }
}

#[test]
fn a_token_that_was_released_is_never_claimed_again() {
    let (mut bench, _, token) = Bench::holding();
    bench.does(at(20), Event::Resign(web()));
    bench.does(at(30), Event::Unclaimed(web(), token));
    bench.does(at(40), Event::Campaign(web(), wish()));
    // The Release is still on its way: the state gives us the group.
    let orders = bench.applied(at(50));
    assert!(!orders.iter().any(|a| matches!(a, Action::Claim(..))), "{orders:?}");
}

#[test]
fn a_failed_claim_releases_and_stands_again_after_a_pause() {
    let (mut bench, sid, token) = Bench::holding();
    bench.does(at(20), Event::Resign(web()));
    let releases = bench.does(at(30), Event::Unclaimed(web(), token));
    bench.commit(&releases);
    bench.applied(at(31));
    let stands = bench.does(at(300), Event::Campaign(web(), wish()));
    bench.commit(&stands);
    bench.log(&Command::Grant { grants: vec![(web(), sid)] });
    let claims = bench.applied(at(310));
    let Some(Action::Claim(_, token, _)) = claims.iter().find(|a| matches!(a, Action::Claim(..))).cloned() else {
        panic!("{claims:?}")
    };
    let fails = bench.does(at(320), Event::ClaimFailed(web(), token));
    assert!(matches!(proposals(&fails).as_slice(), [Command::Release { to: None, .. }]), "{fails:?}");
    bench.commit(&fails);
    let stands = |actions: &[Action]| proposals(actions).iter().any(|c| matches!(c, Command::DeclareCandidacy { .. }));
    assert!(!stands(&bench.applied(at(330))), "V4");
    assert!(!stands(&bench.does(at(900), Event::Tick)));
}

#[test]
fn a_resumed_session_acts_only_for_recorded_pairs_that_the_state_still_gives() {
    let (bench, sid, token) = Bench::holding();
    let record = |pairs| LeaseRecord { sid, ttl: L, promise: TERMS.promise, gate: GATE, grants: pairs, applied: bench.index };
    let me = Identity { node: ME, incarnation: 2, process: 6, gate: GATE };
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
    let register = Command::Register { node: ME, incarnation: 2, rack: String::new(), address };
    let claims_with = |pairs: BTreeSet<(GroupName, FencingToken)>, known: bool| {
        let mut holder = Holder::resume(at(100), me, TERMS.renew_interval, record(pairs));
        holder.handle(at(100), Event::Campaign(web(), wish()));
        let mut state = if known { bench.state.clone() } else { State::default() };
        state.apply(bench.index + 1, BY, &register);
        holder.handle(at(101), Event::Applied(bench.index + 1, Arc::new(state), voters(1, &[1, 2, 3])));
        let mut seen = holder.handle(at(102), Event::Tick);
        for from in [2, 3] {
            let ack = Ack { sid, seq: 1, process: 6, membership: voters(1, &[1, 2, 3]) };
            seen.extend(holder.handle(at(103), Event::AckReceived(NodeId(from), ack)));
        }
        let arms = seen.iter().any(|a| matches!(a, Action::Arm(_)));
        let exchange = Action::Propose(Command::Release { group: web(), token, to: Some(sid) });
        (arms, seen.iter().any(|a| matches!(a, Action::Claim(..))), seen.contains(&exchange))
    };
    assert_eq!(claims_with(BTreeSet::from([(web(), token)]), true), (true, true, false));
    assert_eq!(claims_with(BTreeSet::new(), true), (true, false, true), "the predecessor may have released it");
    assert_eq!(claims_with(BTreeSet::from([(web(), token)]), false), (false, false, false), "not replayed yet");
}

#[test]
fn what_is_resumed_goes_on_until_its_router_has_had_its_turn() {
    let (bench, sid, token) = Bench::holding();
    let record =
        LeaseRecord { sid, ttl: L, promise: TERMS.promise, gate: GATE, grants: BTreeSet::from([(web(), token)]), applied: 0 };
    let me = Identity { node: ME, incarnation: 2, process: 6, gate: GATE };
    for wanted in [false, true] {
        let mut holder = Holder::resume(at(100), me, TERMS.renew_interval, record.clone());
        let mut seen = Vec::new();
        let mut renewed = |holder: &mut Holder, ms| {
            let sent = holder.handle(at(ms), Event::Tick);
            let seq = sent.iter().find_map(|a| if let Action::SendRenew(_, renew) = a { Some(renew.seq) } else { None });
            seen.extend(sent);
            for from in [2, 3] {
                let ack = Ack { sid, seq: seq.unwrap_or(0), process: 6, membership: voters(1, &[1, 2, 3]) };
                seen.extend(holder.handle(at(ms + 1), Event::AckReceived(NodeId(from), ack)));
            }
            seen.extend(holder.handle(at(ms + 2), Event::Tick));
            std::mem::take(&mut seen)
        };
        holder.handle(at(100), Event::Applied(bench.index, Arc::new(bench.state.clone()), voters(1, &[1, 2, 3])));
        let gives_up = |actions: &[Action]| actions.contains(&Action::Unclaim(web(), token));
        for ms in [101, 500, 900] {
            assert!(!gives_up(&renewed(&mut holder, ms)), "after {ms} ms nobody was asked");
        }
        if wanted {
            holder.handle(at(950), Event::Campaign(web(), wish()));
        }
        assert_eq!(gives_up(&renewed(&mut holder, 1_110)), !wanted);
    }
}

#[test]
fn of_many_grants_some_are_claimed_at_a_time_behind_one_record() {
    let (mut bench, sid, held) = Bench::holding();
    let names: Vec<GroupName> = (0..100).map(|n| format!("vip{n}")).collect();
    for (n, name) in (2..).zip(&names) {
        let definition =
            GroupDefinition { vrid: 2, addresses: vec![Ipv4Addr::new(203, 0, 113, n).into()], ..wish().definition };
        let stands = bench.does(at(20), Event::Campaign(name.clone(), Candidate { definition, ..wish() }));
        bench.commit(&stands);
        bench.log(&Command::Grant { grants: vec![(name.clone(), sid)] });
    }
    let (mut actions, mut claimed) = (bench.applied(at(30)), BTreeSet::from([(web(), held)]));
    for _ in 0..names.len().div_ceil(32) {
        let Some((Action::WriteRecord(Some(record)), claims)) = actions.split_first() else { panic!("{actions:?}") };
        let pair = |action: &Action| {
            let Action::Claim(group, token, _) = action else { panic!("{action:?}") };
            (group.clone(), *token)
        };
        let pairs: BTreeSet<_> = claims.iter().map(pair).collect();
        assert!((1..=32).contains(&pairs.len()) && pairs.is_disjoint(&claimed), "{pairs:?}");
        claimed.extend(pairs.iter().cloned());
        assert_eq!(record.grants, claimed, "written before its claim");
        let done = pairs.into_iter().map(|(group, token)| Event::Claimed(group, token));
        actions = bench.holder.handle_all(at(40), done);
    }
    assert_eq!((claimed.len(), actions), (101, vec![]));
}

#[test]
fn what_is_stuck_is_left_to_its_deadline() {
    let (mut bench, sid, token) = Bench::holding();
    bench.does(at(210), Event::Tick);
    bench.does(at(211), Event::FencingFailed);
    for from in [1, 2, 3] {
        assert_eq!(bench.ack(at(215), sid, from, &voters(1, &[1, 2, 3])), [], "acks on their way do not prolong it");
    }
    assert!(!bench.does(at(500), Event::Tick).iter().any(|a| matches!(a, Action::SendRenew(..))));
    assert!(bench.does(at(1000), Event::Tick).contains(&Action::Unclaim(web(), token)));
    let again = bench.does(at(1300), Event::Tick);
    assert_eq!(again, [Action::WriteRecord(None), Action::CloseGate], "until both are done");
}

#[test]
fn a_stop_closes_and_clears_the_record() {
    let (mut bench, sid, token) = Bench::holding();
    assert!(bench.does(at(20), Event::Stop).contains(&Action::Unclaim(web(), token)), "nobody else can have it");
    let closes = bench.does(at(30), Event::Unclaimed(web(), token));
    assert_eq!(closes, [Action::WriteRecord(None), Action::Propose(Command::CloseSession { sid, grants: Vec::new() })]);
    bench.commit(&closes);
    assert_eq!(bench.applied(at(40)), [Action::Stopped]);
}

#[test]
fn stop_without_a_quorum_ends_after_the_gate_is_closed() {
    let (mut bench, _, token) = Bench::holding();
    bench.does(at(20), Event::Stop);
    bench.does(at(30), Event::Unclaimed(web(), token));
    assert!(!bench.does(at(3019), Event::Tick).contains(&Action::CloseGate));
    assert_eq!(bench.does(at(3020), Event::Tick), [Action::WriteRecord(None), Action::CloseGate]);
    assert_eq!(bench.does(at(3021), Event::GateClosed), [Action::Stopped]);
}

impl Bench {
    /// Another director, with a session that stands for web.
    fn other(&mut self) -> SessionId {
        let (node, role, address) = (NodeId(2), Role::Director, SocketAddr::from((Ipv4Addr::LOCALHOST, 2)));
        let applicant = NewMember { name: "lb2".to_owned(), role, rack: String::new(), address, key: [1; 32] };
        let (id, expires_at) = (InvitationId(1), L);
        self.log(&Command::Invite { id, secret_hash: [0; 32], role, expires_at });
        self.log(&Command::Join { invitation: id, member: applicant, at: Duration::ZERO });
        self.log(&Command::Register { node, incarnation: 1, rack: String::new(), address });
        let (ttl, promise, gate) = (L, TERMS.promise, GateId(8));
        let sid = SessionId(self.log(&Command::OpenSession { node, incarnation: 1, attempt: 1, ttl, promise, gate, closed_gate: None }));
        let Candidate { definition, priority, preempt } = wish();
        self.log(&Command::DeclareCandidacy { sid, group: web(), definition, priority, preempt });
        sid
    }

    /// The entry that names the heir of web, applied.
    fn bequeath(&mut self, now: LeaseInstant, sid: SessionId, heir: SessionId) -> (Vec<Action>, FencingToken) {
        let index = self.log(&Command::PrepareTransfer { sid, successors: vec![(web(), heir)] });
        (self.applied(now), FencingToken { epoch: 1, index })
    }
}

#[test]
fn a_group_with_an_heir_is_ceded_when_the_gate_is_shut_and_the_record_says_so() {
    let (mut bench, sid, token) = Bench::holding();
    let heir = bench.other();
    let (orders, inherited) = bench.bequeath(at(20), sid, heir);
    assert_eq!(orders, [Action::Unclaim(web(), token)]);
    let orders = bench.does(at(30), Event::Unclaimed(web(), token));
    let [Action::WriteRecord(Some(record)), ceded, Action::Propose(release), ..] = orders.as_slice() else {
        panic!("{orders:?}")
    };
    assert!(record.grants.is_empty());
    assert_eq!(*ceded, Action::SendTransferReady(NodeId(2), inherited));
    assert_eq!(*release, Command::Release { group: web(), token, to: None });
}

#[test]
fn an_heir_does_not_wait_for_a_claim_that_hangs() {
    let (mut bench, sid, token) = Bench::claiming();
    let heir = bench.other();
    assert_eq!(bench.applied(at(10)), []);
    let (orders, inherited) = bench.bequeath(at(20), sid, heir);
    assert_eq!(orders, [Action::Unclaim(web(), token)]);
    assert_eq!(bench.does(at(25), Event::Claimed(web(), token)), [], "too late");
    let orders = bench.does(at(30), Event::Unclaimed(web(), token));
    assert!(orders.contains(&Action::SendTransferReady(NodeId(2), inherited)), "{orders:?}");
}

#[test]
fn a_stopping_holder_serves_until_it_has_heirs_and_not_for_long() {
    let (mut bench, sid, token) = Bench::holding();
    let heir = bench.other();
    bench.applied(at(10));
    let asks = Action::Propose(Command::PrepareTransfer { sid, successors: Vec::new() });
    assert_eq!(bench.does(at(20), Event::Stop), std::slice::from_ref(&asks));
    let mut alone = bench.holder.clone();
    assert!(!alone.handle(at(269), Event::Tick).contains(&Action::Unclaim(web(), token)));
    assert!(alone.handle(at(271), Event::Tick).contains(&Action::Unclaim(web(), token)), "no leader answers");
    let (orders, inherited) = bench.bequeath(at(30), sid, heir);
    assert_eq!(orders, [Action::Unclaim(web(), token)]);
    let (close, cede) = (Command::CloseSession { sid, grants: Vec::new() }, Action::SendTransferReady(NodeId(2), inherited));
    let orders = bench.does(at(40), Event::Unclaimed(web(), token));
    assert_eq!(orders, [Action::WriteRecord(None), cede, Action::Propose(close)]);
}

#[test]
fn an_heir_acts_when_the_holders_node_has_ceded_or_is_over() {
    let (mut bench, sid, _) = Bench::holding();
    let other = bench.other();
    let (_, to_other) = bench.bequeath(at(20), sid, other);
    // It gives web up, and stands for it again.
    let held = bench.state.holder("web").unwrap().token;
    bench.log(&Command::Release { group: web(), token: held, to: None });
    let Candidate { definition, priority, preempt } = wish();
    bench.log(&Command::DeclareCandidacy { sid, group: web(), definition, priority, preempt });
    bench.does(at(30), Event::Unclaimed(web(), held));
    bench.applied(at(30));
    let (orders, token) = bench.bequeath(at(40), other, sid);
    let claims = |orders: &[Action]| orders.contains(&Action::Claim(web(), token, wish().definition));
    assert!(!claims(&orders), "the other may be open");
    assert!(!claims(&bench.does(at(41), Event::TransferReady(NodeId(3), token))), "not the holder's node");
    assert!(!claims(&bench.does(at(42), Event::TransferReady(NodeId(2), to_other))), "another grant");
    let mut over = (bench.holder.clone(), bench.state.clone());
    assert!(claims(&bench.does(at(43), Event::TransferReady(NodeId(2), token))));
    bench.does(at(44), Event::Claimed(web(), token));
    for (state, holder) in [(&mut over.1, &mut over.0), (&mut bench.state, &mut bench.holder)] {
        state.apply(bench.index + 1, BY, &Command::CloseSession { sid: other, grants: Vec::new() });
        let event = Event::Applied(bench.index + 1, Arc::new(state.clone()), voters(1, &[1, 2, 3]));
        let orders = holder.handle(at(50), event);
        assert!(!orders.iter().any(|order| matches!(order, Action::Unclaim(..))), "{orders:?}");
        assert_eq!(claims(&orders), holder.status(at(50)).held.is_empty());
    }
}

fn amended(actions: &[Action]) -> Vec<&Action> {
    let is_of_it = |action: &&Action| match action {
        Action::WriteRecord(_) | Action::Amend(..) | Action::Claim(..) | Action::Unclaim(..) => true,
        Action::Propose(command) => matches!(command, Command::Amend { .. } | Command::Release { .. }),
        Action::SendRenew(..) | Action::Arm(_) | Action::CloseGate | Action::SendTransferReady(..) | Action::Relay(..) | Action::Stopped => {
            false
        }
    };
    actions.iter().filter(is_of_it).collect()
}

#[test]
fn other_addresses_leave_what_stays_alone_and_an_address_that_goes_is_shut_and_forgotten_first() {
    let (mut bench, sid, token) = Bench::holding();
    let list = |addresses: &[u8]| {
        let addresses = addresses.iter().map(|last| Ipv4Addr::new(203, 0, 113, *last).into()).collect();
        Candidate { definition: GroupDefinition { addresses, ..wish().definition }, ..wish() }
    };
    let amend = |of: &Candidate| Action::Amend(web(), token, of.definition.clone());
    let propose = |since: u64, of: &Candidate| {
        Action::Propose(Command::Amend { group: web(), since, definition: of.definition.clone() })
    };
    let record = |applied, pairs: &[(GroupName, FencingToken)]| {
        let pairs = pairs.iter().cloned().collect();
        Action::WriteRecord(Some(LeaseRecord { sid, ttl: L, promise: TERMS.promise, gate: GATE, grants: pairs, applied }))
    };
    let (one, two, other) = (list(&[1]), list(&[1, 2]), list(&[3]));

    let comes = bench.does(at(20), Event::Campaign(web(), two.clone()));
    assert_eq!(amended(&comes), [&amend(&one), &propose(token.index, &two)]);
    bench.commit(&comes);
    let since = bench.state.holder("web").unwrap().since;
    assert_eq!(amended(&bench.applied(at(25))), [&amend(&two)]);

    let goes = bench.does(at(30), Event::Campaign(web(), one.clone()));
    assert_eq!(amended(&goes), [&record(bench.index, &[]), &amend(&one), &propose(since, &one)]);
    // Edited back before that is committed: the address that went may be another's at any time.
    let back = bench.does(at(31), Event::Campaign(web(), two.clone()));
    assert_eq!(amended(&back), Vec::<&Action>::new());
    bench.commit(&goes);
    let since = bench.state.holder("web").unwrap().since;
    let again = bench.applied(at(35));
    assert_eq!(
        amended(&again),
        [&record(bench.index, &[(web(), token)]), &amend(&one), &amend(&one), &propose(since, &two)]
    );

    bench.commit(&again);
    bench.applied(at(40));
    let gives_up = bench.does(at(45), Event::Campaign(web(), other));
    assert_eq!(amended(&gives_up), [&Action::Unclaim(web(), token)], "nothing would stay");
}

#[test]
fn what_is_resumed_is_claimed_by_no_older_state_than_it_was_recorded_by() {
    let (bench, sid, token) = Bench::holding();
    let me = Identity { node: ME, incarnation: 2, process: 6, gate: GATE };
    for (applied, claims) in [(bench.index, true), (bench.index + 1, false)] {
        let pairs = BTreeSet::from([(web(), token)]);
        let record = LeaseRecord { sid, ttl: L, promise: TERMS.promise, gate: GATE, grants: pairs, applied };
        let mut holder = Holder::resume(at(100), me, TERMS.renew_interval, record);
        holder.handle(at(100), Event::Campaign(web(), wish()));
        holder.handle(at(101), Event::Applied(bench.index, Arc::new(bench.state.clone()), voters(1, &[1, 2, 3])));
        let acks = [2, 3].map(|from| (from, Ack { sid, seq: 1, process: 6, membership: voters(1, &[1, 2, 3]) }));
        let seen = acks.into_iter().flat_map(|(from, ack)| holder.handle(at(103), Event::AckReceived(NodeId(from), ack)));
        assert_eq!(seen.filter(|action| matches!(action, Action::Claim(..))).count(), usize::from(claims));
    }
}

#[test]
fn unapplied_release_is_relayed_after_the_record_is_written() {
    let (mut bench, _, token) = Bench::holding();
    let relays = |actions: Vec<Action>| actions.iter().any(|action| matches!(action, Action::Relay(..)));
    bench.does(at(10), Event::Resign(web()));
    assert!(!relays(bench.does(at(300), Event::Tick)), "the gate may still be open");
    assert!(!relays(bench.does(at(310), Event::Unclaimed(web(), token))));
    let actions = bench.does(at(560), Event::Tick);
    let [.., Action::WriteRecord(Some(record)), Action::Relay(_, batch), Action::SendRenew(..)] = actions.as_slice() else {
        panic!("{actions:?}")
    };
    assert!(record.grants.is_empty());
    assert_eq!(*batch, [RelayedProposal { group: web(), token, change: crate::message::GrantChange::Release { to: None } }]);
    bench.commit(&actions);
    assert!(!relays(bench.applied(at(900))));
}

#[test]
fn resumed_session_that_cannot_register_releases_unrecorded_grant() {
    let (mut bench, sid, token) = Bench::holding();
    let me = Identity { incarnation: 2, ..bench.holder.me };
    bench.holder = Holder::resume(at(0), me, TERMS.renew_interval, bench.holder.record_of(sid));
    for millis in [0, 500] {
        bench.applied(at(millis));
        for voter in [2, 3] {
            assert!(proposals(&bench.ack(at(millis), sid, voter, &voters(1, &[1, 2, 3]))).is_empty());
        }
    }
    assert_eq!(proposals(&bench.does(at(1000), Event::Tick)), [&Command::Release { group: web(), token, to: None }]);
}

#[test]
fn holder_is_confirmed_only_by_a_renewal_and_a_current_log() {
    use crate::message::{SessionActivity, SessionReport};
    let (bench, sid, _) = Bench::holding();
    let age = |renewed, acted| {
        let response = SessionReport { sid, round: STANDBY_ROUND, activity: SessionActivity { idle_time: L, renewal_age: renewed, acted_index: acted, durably_fenced: false } };
        bench.holder.confirm_holder("web", &response).map(|holder| holder.age)
    };
    assert_eq!(age(Some(L / 5), bench.index), Some(Duration::ZERO));
    assert_eq!(age(Some(L), bench.index), Some(L / 2));
    assert_eq!(age(Some(L / 5), bench.index + 1), None, "the local log is stale");
    assert_eq!(age(Some(L / 5), 0), None, "the holder has no quorum");
    assert_eq!(age(None, bench.index), None, "the voter has received no renewal");
}
