mod flapping;
mod reachability;
mod stalled;

use super::*;
use hamesh_raft::command::{NewMember, ClusterId, GroupDefinition, Family, GateId, InvitationId, ClusterEpoch, Role};
use std::net::{Ipv4Addr, SocketAddr};

const L: Duration = Duration::from_secs(1);
const LG: Duration = Duration::from_millis(1013);
/// The longest pause of one that loses a group again and again.
const DAMPING_BY: Duration = Duration::from_secs(30);
const BY: Leadership = Leadership { term: 4, node: NodeId(1) };

fn at(millis: u64) -> LeaseInstant {
    let t = Duration::from_millis(10_000 + millis);
    LeaseInstant::from_parts(t, t)
}

fn voters(index: u64, ids: &[u64]) -> Membership {
    Membership { leadership: BY, index, voter_sets: vec![set(ids)], learners: BTreeSet::new() }
}

fn set(ids: &[u64]) -> BTreeSet<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

fn known(silent: u64, acted: u64, bound: bool) -> SessionActivity {
    let silent = Duration::from_millis(silent);
    SessionActivity { idle_time: silent, renewal_age: Some(silent), acted_index: acted, durably_fenced: bound }
}

/// Three directors with a session each that stand for web by priority 101 to 103; the first holds it.
struct Bench {
    grantor: Grantor,
    state: State,
    index: u64,
    sids: Vec<SessionId>,
    own: BTreeMap<SessionId, SessionActivity>,
    now: LeaseInstant,
}

impl Bench {
    fn new() -> Self {
        let mut bench = Self {
            grantor: Grantor::new(at(0), DAMPING_BY),
            state: State::default(),
            index: 0,
            sids: Vec::new(),
            own: BTreeMap::new(),
            now: at(0),
        };
        (1..=3).for_each(|node| bench.add(node));
        bench.log(Command::Grant { grants: vec![("web".to_owned(), bench.sids[0])] });
        bench.applied(&voters(1, &[1, 2, 3]));
        bench.grantor.handle(at(0), Event::LeadershipChanged(Some(BY)));
        bench.grantor.handle(at(0), Event::ReachableNodes(set(&[1, 2, 3])));
        bench
    }

    /// One more director, with a session that stands for web.
    fn add(&mut self, node: u64) {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
        let role = Role::Director;
        let applicant = NewMember { name: format!("lb{node}"), role, rack: String::new(), address, key: [0; 32] };
        if node == 1 {
            let lineage = ClusterEpoch { counter: 1, id: 1 };
            self.log(Command::Bootstrap { cluster: ClusterId(1), name: "c".to_owned(), epoch: lineage, first_member: applicant });
        } else {
            let (id, expires_at) = (InvitationId(node), Duration::from_secs(9));
            self.log(Command::Invite { id, secret_hash: [0; 32], role, expires_at });
            self.log(Command::Join { invitation: id, member: applicant, at: Duration::ZERO });
        }
        let (priority, node) = (100 + u8::try_from(node).unwrap(), NodeId(node));
        self.log(Command::Register { node, incarnation: 1, rack: String::new(), address });
        let gate = GateId(u128::from(node.0));
        self.log(Command::OpenSession { node, incarnation: 1, attempt: 1, ttl: L, promise: LG, gate, closed_gate: None });
        let sid = SessionId(self.index);
        self.sids.push(sid);
        self.own.insert(sid, known(10, 99, false));
        let definition =
            GroupDefinition { family: Family::V4, vrid: 1, addresses: vec![Ipv4Addr::new(203, 0, 113, 1).into()] };
        self.log(Command::DeclareCandidacy { sid, group: "web".to_owned(), definition, priority, preempt: false });
    }

    fn log(&mut self, command: Command) {
        self.index += 1;
        self.state.apply(self.index, BY, &command);
    }

    fn applied(&mut self, membership: &Membership) -> Vec<Action> {
        self.grantor.handle(self.now, Event::Applied(Arc::new(self.state.clone()), membership.clone()))
    }

    /// Ticks at `millis`, and lets these voters answer what they are asked about the first session.
    fn tick(&mut self, millis: u64, answers: &[(u64, SessionActivity)]) -> Vec<Command> {
        self.now = at(millis);
        let mut actions = self.grantor.handle(self.now, Event::Tick(self.own.clone()));
        let asks: Vec<SessionQuery> = actions
            .iter()
            .filter_map(|action| match action {
                Action::SendQuery(_, ask) if ask.sid == self.sids[0] => Some(ask.clone()),
                Action::SendQuery(..) | Action::Propose(..) => None,
            })
            .collect();
        for SessionQuery { sid, round } in asks {
            for (node, known) in answers {
                let tell = SessionReport { sid, round, activity: *known };
                actions.extend(self.grantor.handle(self.now, Event::ReportReceived(NodeId(*node), tell)));
            }
        }
        let proposed = actions.into_iter().filter_map(|action| match action {
            Action::Propose(by, command) => {
                assert_eq!(by, BY);
                Some(command)
            }
            Action::SendQuery(..) => None,
        });
        proposed.collect()
    }

    /// Ticks at `millis`: whose web is bequeathed, and to whom.
    fn bequeathed(&mut self, millis: u64) -> Option<(NodeId, SessionId)> {
        self.now = at(millis);
        let mut actions = self.applied(&voters(1, &[1, 2, 3]));
        actions.extend(self.grantor.handle(self.now, Event::Tick(self.own.clone())));
        actions.into_iter().find_map(|action| match action {
            Action::Propose(_, Command::PrepareTransfer { sid, successors: heirs }) => {
                assert_eq!((heirs.len(), heirs[0].0.as_str()), (1, "web"));
                Some((self.state.sessions[&sid].node, heirs[0].1))
            }
            Action::SendQuery(..) | Action::Propose(..) => None,
        })
    }

    fn fence(&mut self) {
        self.log(Command::Fence { sid: self.sids[0] });
        self.applied(&voters(1, &[1, 2, 3]));
    }
}

#[test]
fn only_the_silence_of_a_set_that_meets_every_quorum_fences() {
    let mut bench = Bench::new();
    let fence = Command::Fence { sid: bench.sids[0] };
    let silent = known(1020, 99, false);
    assert_eq!(bench.tick(2000, &[(2, silent), (3, silent)]), [], "the leader itself has heard it");
    bench.own.insert(bench.sids[0], silent);
    assert_eq!(bench.tick(2100, &[(1, silent)]), [], "the others may hear it: a broken link fences nobody");
    assert_eq!(bench.tick(2200, &[(1, silent), (2, known(5, 99, false))]), []);
    assert_eq!(bench.tick(2300, &[(1, silent), (3, silent)]), [fence]);
}

#[test]
fn an_answer_long_ago_is_no_silence_now() {
    let mut bench = Bench::new();
    let silent = known(1020, 99, false);
    bench.own.insert(bench.sids[0], silent);
    assert_eq!(bench.tick(2000, &[(2, silent)]), []);
    assert_eq!(bench.tick(2500, &[(3, silent)]), [], "L/4 old");
}

#[test]
fn a_dead_session_is_fenced_while_its_promises_run_out_and_expires_when_they_have() {
    let mut bench = Bench::new();
    let (sid, ms) = (bench.sids[0], Duration::from_millis);
    let pause = |bench: &Bench| bench.grantor.pause(bench.now, &bench.own);
    bench.own.insert(sid, known(1000, 99, false));
    assert_eq!(bench.tick(2000, &[(2, known(1000, 99, false))]), [], "its deadline may be this very moment");
    assert_eq!(pause(&bench).map(|pause| pause.as_micros()), Some(1001), "clocks may differ by this");
    let dead = known(1002, 99, false);
    bench.own.insert(sid, dead);
    assert_eq!(bench.tick(2002, &[(1, dead), (2, dead)]), [Command::Fence { sid }]);
    bench.now = at(2005);
    bench.log(Command::Fence { sid });
    let asked = bench.applied(&voters(1, &[1, 2, 3]));
    assert!(matches!(asked.as_slice(), [Action::SendQuery(..)]), "at once: {asked:?}");
    assert_eq!(bench.tick(2015, &[(1, known(1005, 0, true)), (2, known(1006, 0, true))]), []);
    assert_eq!(pause(&bench), Some(ms(7)), "until the next one has waited Lg");
    assert_eq!(bench.tick(2022, &[]), []);
    assert_eq!(pause(&bench), Some(ms(1)));
    assert_eq!(bench.tick(2023, &[]).len(), 1);
}

#[test]
fn what_is_proposed_and_not_committed_is_proposed_again_more_and_more_seldom() {
    let mut bench = Bench::new();
    let dead = known(1020, 99, false);
    bench.own.insert(bench.sids[0], dead);
    let mut proposed = Vec::new();
    for millis in (2000..32_000).step_by(50) {
        if !bench.tick(millis, &[(1, dead), (2, dead)]).is_empty() {
            proposed.push(millis);
        }
    }
    let apart: Vec<u64> = proposed.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert_eq!(apart, [100, 200, 400, 800, 1600, 3200, 5000, 5000, 5000, 5000]);
}

#[test]
fn ages_count_only_from_the_bound_and_grow_from_when_they_were_told() {
    let mut bench = Bench::new();
    bench.fence();
    assert_eq!(bench.tick(3000, &[(1, known(2000, 0, true)), (2, known(2000, 0, false))]), []);
    assert_eq!(bench.tick(3100, &[(2, known(900, 0, true))]), []);
    assert_eq!(bench.tick(3205, &[]), []);
    let expires = bench.tick(3214, &[]);
    let [Command::Expire { sid, measured_by: by, grants }] = expires.as_slice() else { panic!("{expires:?}") };
    assert_eq!((*sid, *by), (bench.sids[0], BY));
    assert_eq!(*grants, [("web".to_owned(), bench.sids[2])], "the grantee is named: the best priority");
}

#[test]
fn nothing_expires_within_lg_of_a_change_of_voters() {
    let mut bench = Bench::new();
    bench.fence();
    let old = known(9000, 0, true);
    bench.now = at(3000);
    bench.applied(&voters(9, &[1, 2, 4]));
    assert_eq!(bench.tick(3100, &[(1, old), (2, old)]), []);
    assert_eq!(bench.tick(4012, &[(1, old), (2, old)]), []);
    assert_eq!(bench.tick(4014, &[(1, old), (2, old)]).len(), 1);
}

#[test]
fn while_voters_change_each_half_has_its_say() {
    let mut bench = Bench::new();
    bench.fence();
    let old = known(9000, 0, true);
    bench.applied(&Membership { voter_sets: vec![set(&[1, 2, 3]), set(&[3, 4, 5])], ..voters(9, &[]) });
    assert_eq!(bench.tick(3000, &[(1, old), (2, old)]), [], "4 and 5 may have acked under the new half alone");
    assert_eq!(bench.tick(3010, &[(4, old)]), []);
    assert_eq!(bench.tick(3020, &[(3, old)]).len(), 1);
}

#[test]
fn another_leaders_changes_that_end_where_they_began_count_too() {
    let mut bench = Bench::new();
    bench.fence();
    let old = known(9000, 0, true);
    bench.now = at(3000);
    bench.grantor.handle(at(3000), Event::LeadershipChanged(None));
    let by = Leadership { term: 3, node: NodeId(2) };
    bench.applied(&Membership { leadership: by, ..voters(20, &[1, 2, 3]) });
    bench.grantor.handle(at(3000), Event::LeadershipChanged(Some(BY)));
    assert_eq!(bench.tick(3100, &[(1, old), (2, old)]), []);
    let mut bench = Bench::new();
    bench.fence();
    bench.now = at(3000);
    bench.applied(&voters(20, &[1, 2, 3]));
    assert_eq!(bench.tick(3100, &[(1, old), (2, old)]).len(), 1, "our own, of learners only, delays nothing (V6)");
}

#[test]
fn what_an_earlier_leadership_measured_is_void() {
    let mut bench = Bench::new();
    bench.fence();
    let old = known(9000, 0, true);
    bench.tick(3000, &[(1, old)]);
    bench.grantor.handle(at(3000), Event::LeadershipChanged(None));
    bench.grantor.handle(at(3000), Event::LeadershipChanged(Some(BY)));
    assert_eq!(bench.tick(3100, &[(2, old)]), []);
}

#[test]
fn a_grantee_that_a_quorum_has_not_seen_acting_is_fenced() {
    let mut bench = Bench::new();
    let (token, fence) = (bench.index, Command::Fence { sid: bench.sids[0] });
    let renews_only = known(10, token - 1, false);
    bench.own.insert(bench.sids[0], renews_only);
    assert_eq!(bench.tick(500, &[(1, renews_only), (2, renews_only)]), []);
    assert_eq!(bench.tick(1100, &[(1, renews_only), (2, known(10, token, false))]), [], "one has seen it act");
    assert_eq!(bench.tick(1200, &[(1, renews_only), (2, renews_only)]), [fence], "V3");
}

#[test]
fn a_leader_that_has_just_started_lets_lg_pass() {
    let mut bench = Bench::new();
    bench.fence();
    bench.now = at(3000);
    bench.grantor = Grantor::new(bench.now, DAMPING_BY);
    bench.applied(&voters(1, &[1, 2, 3]));
    bench.grantor.handle(bench.now, Event::LeadershipChanged(Some(BY)));
    let old = known(9000, 0, true);
    assert_eq!(bench.tick(3100, &[(1, old), (2, old)]), [], "it may have changed the voters before");
    assert_eq!(bench.tick(4012, &[(1, old), (2, old)]), []);
    assert_eq!(bench.tick(4014, &[(1, old), (2, old)]).len(), 1);
}

#[test]
fn a_release_names_a_candidate_that_can_take_it() {
    let mut bench = Bench::new();
    bench.tick(100, &[]);
    let [first, second, third] = bench.sids.clone()[..] else { panic!() };
    let token = bench.state.holder("web").unwrap().token;
    let release = |to| Command::Release { group: "web".to_owned(), token, to };
    assert_eq!(bench.grantor.assign_successors(release(None)), release(Some(third)));
    assert_eq!(bench.grantor.assign_successors(release(Some(second))), release(Some(second)));
    for (known, why) in
        [(known(500, 99, false), "has not renewed within 2R"), (known(10, 0, false), "has no quorum yet")]
    {
        bench.own.insert(third, known);
        bench.tick(200, &[]);
        assert_eq!(bench.grantor.assign_successors(release(None)), release(Some(second)), "the best {why}");
    }
    bench.grantor.handle(at(300), Event::ReachableNodes(set(&[1, 3])));
    assert_eq!(bench.grantor.assign_successors(release(Some(second))), release(None), "nor is the other reached");
    let close = bench.grantor.assign_successors(Command::CloseSession { sid: first, grants: Vec::new() });
    assert_eq!(close, Command::CloseSession { sid: first, grants: Vec::new() });
}

#[test]
fn a_move_goes_where_it_was_ordered_and_nobody_is_better_there() {
    let mut bench = Bench::new();
    let [first, second, third] = bench.sids.clone()[..] else { panic!() };
    assert_eq!(bench.bequeathed(100), None);
    let pin = |node| Command::Pin { group: "web".to_owned(), node: Some(NodeId(node)) };
    bench.log(pin(2));
    assert_eq!(bench.bequeathed(200), Some((NodeId(1), second)), "not to the best priority");
    let token = bench.state.holder("web").unwrap().token;
    bench.log(Command::Release { group: "web".to_owned(), token, to: Some(second) });
    for sid in [first, third] {
        let definition = bench.state.holder("web").unwrap().definition.clone();
        let group = "web".to_owned();
        bench.log(Command::DeclareCandidacy { sid, group, definition, priority: 200, preempt: true });
    }
    let hears = |node| (NodeId(node), LanReachability::Holder);
    let hears = BTreeMap::from([("web".to_owned(), BTreeMap::from([hears(1), hears(3)]))]);
    bench.grantor.handle(at(300), Event::LanReports(hears));
    assert!([400, 1500, 3000, 9000].into_iter().all(|millis| bench.bequeathed(millis).is_none()), "it stays");
    bench.log(Command::Pin { group: "web".to_owned(), node: None });
    assert_eq!(bench.bequeathed(10_000), None);
    assert_eq!(bench.bequeathed(11_100), Some((NodeId(2), first)), "by priorities again, after a second");
}

#[test]
fn one_that_asks_to_be_relieved_is_by_whoever_never_preempts_and_wherever_it_was_moved_to() {
    let mut bench = Bench::new();
    let [first, second, third] = bench.sids.clone()[..] else { panic!() };
    let definition = bench.state.holder("web").unwrap().definition.clone();
    let stands = |sid, priority| Command::DeclareCandidacy {
        sid,
        group: "web".to_owned(),
        definition: definition.clone(),
        priority,
        preempt: false,
    };
    let hears = BTreeMap::from([2, 3].map(|node| (NodeId(node), LanReachability::Holder)));
    bench.grantor.handle(at(0), Event::LanReports(BTreeMap::from([("web".to_owned(), hears)])));
    bench.log(Command::Pin { group: "web".to_owned(), node: Some(NodeId(1)) });
    bench.log(stands(first, 1));
    assert!([100, 1500, 3000].into_iter().all(|millis| bench.bequeathed(millis).is_none()), "it stays, and by right");
    bench.log(stands(first, 0));
    bench.log(stands(third, 0));
    assert_eq!(bench.bequeathed(4000), None, "not for a moment");
    assert_eq!(bench.bequeathed(5100), Some((NodeId(1), second)), "the best of those that are better off");
    bench.log(stands(second, 0));
    assert!([6000, 7500].into_iter().all(|millis| bench.bequeathed(millis).is_none()), "nobody is better off");
}

/// A director that had claimed a group first lost it within milliseconds, to one that had heard only others until then.
#[test]
fn a_holder_that_nobody_hears_is_relieved_and_a_new_one_has_two_seconds() {
    let mut bench = Bench::new();
    let hears = BTreeMap::from([2, 3].map(|node| (NodeId(node), LanReachability::Majority)));
    bench.grantor.handle(at(0), Event::LanReports(BTreeMap::from([("web".to_owned(), hears)])));
    assert!([10, 500, 1900].into_iter().all(|millis| bench.bequeathed(millis).is_none()), "it is heard in a moment");
    assert_eq!(bench.bequeathed(2100), Some((NodeId(1), bench.sids[2])));
}

/// A LAN in halves: they took the group from each other every 5 s.
#[test]
fn a_holder_that_others_hear_is_relieved_by_a_greater_side_only() {
    let mut bench = Bench::new();
    bench.add(4);
    bench.grantor.handle(at(0), Event::ReachableNodes(set(&[1, 2, 3, 4])));
    let hears = |by: [LanReachability; 3]| {
        let hears = [2, 3, 4].map(NodeId).into_iter().zip(by).collect();
        Event::LanReports(BTreeMap::from([("web".to_owned(), hears)]))
    };
    bench.grantor.handle(at(0), hears([LanReachability::Holder, LanReachability::Majority, LanReachability::Majority]));
    assert!([2100, 5000, 9000].into_iter().all(|millis| bench.bequeathed(millis).is_none()), "two and two");
    bench.grantor.handle(at(9000), hears([LanReachability::Majority; 3]));
    let to = [9_100, 11_200, 13_000].into_iter().find_map(|millis| bench.bequeathed(millis));
    assert_eq!(to, Some((NodeId(1), bench.sids[3])));
}

#[test]
fn an_heir_that_says_something_else_of_the_group_is_passed_over() {
    let mut bench = Bench::new();
    let [_, second, third] = bench.sids.clone()[..] else { panic!() };
    let addresses = vec![Ipv4Addr::new(203, 0, 113, 1).into(), Ipv4Addr::new(203, 0, 113, 2).into()];
    let definition = GroupDefinition { family: Family::V4, vrid: 1, addresses };
    let (sid, group) = (third, "web".to_owned());
    bench.log(Command::DeclareCandidacy { sid, group, definition, priority: 103, preempt: false });
    bench.log(Command::Drain { node: NodeId(1), drained: true });
    assert_eq!([10, 600, 2100].into_iter().find_map(|millis| bench.bequeathed(millis)), Some((NodeId(1), second)));
}

#[test]
fn an_heir_is_named_once_and_for_all_that_a_stopping_session_holds() {
    let mut bench = Bench::new();
    let [first, second, third] = bench.sids.clone()[..] else { panic!() };
    let heirs = vec![("web".to_owned(), third)];
    bench.tick(10, &[]);
    let bequeath = |heirs| Command::PrepareTransfer { sid: first, successors: heirs };
    assert_eq!(bench.grantor.assign_successors(bequeath(Vec::new())), bequeath(heirs.clone()), "the best");
    bench.log(Command::Drain { node: NodeId(1), drained: true });
    assert_eq!(bench.bequeathed(100), Some((NodeId(1), third)));
    bench.log(bequeath(heirs));
    assert!([1000, 2000, 9000].into_iter().all(|millis| bench.bequeathed(millis).is_none()), "it may act already");
    let token = bench.state.successor("web").unwrap().token;
    let release = |to| Command::Release { group: "web".to_owned(), token, to };
    bench.now = at(100);
    assert_eq!(bench.grantor.assign_successors(release(None)), release(Some(second)), "not the heir, whose claim has failed");
}

#[test]
fn free_groups_are_granted_in_one_entry() {
    let mut bench = Bench::new();
    let first = bench.sids[0];
    let mut grants = Vec::new();
    for vrid in 2..=4 {
        let addresses = vec![Ipv4Addr::new(203, 0, 113, vrid).into()];
        let (group, definition) = (format!("g{vrid}"), GroupDefinition { family: Family::V4, vrid, addresses });
        grants.push((group.clone(), first));
        bench.log(Command::DeclareCandidacy { sid: first, group, definition, priority: 100, preempt: false });
    }
    bench.applied(&voters(1, &[1, 2, 3]));
    let grant = Command::Grant { grants };
    assert_eq!(bench.tick(1000, &[]), std::slice::from_ref(&grant));
    bench.log(grant);
    bench.applied(&voters(1, &[1, 2, 3]));
    assert_eq!(bench.tick(3000, &[]), []);
    assert_eq!(bench.state.held_by(first).count(), 4);
}

#[test]
fn the_next_best_does_not_wait_for_a_grant_that_nothing_came_of() {
    let mut bench = Bench::new();
    let [_, second, third] = bench.sids.clone()[..] else { panic!() };
    let token = bench.state.holder("web").unwrap().token;
    bench.log(Command::Release { group: "web".to_owned(), token, to: None });
    bench.applied(&voters(1, &[1, 2, 3]));
    let grant = |to| vec![Command::Grant { grants: vec![("web".to_owned(), to)] }];
    for millis in [1000, 1100, 1300, 1700] {
        assert_eq!(bench.tick(millis, &[]), grant(third), "{millis}");
    }
    bench.own.insert(third, known(500, 99, false));
    assert_eq!(bench.tick(1710, &[]), grant(second));
    assert_eq!(bench.tick(1720, &[]), []);
}

#[test]
fn of_many_groups_only_some_are_on_their_way_at_the_same_time() {
    let mut bench = Bench::new();
    let [first, _, third] = bench.sids.clone()[..] else { panic!() };
    for vrid in 2..=200 {
        let addresses = vec![Ipv4Addr::new(203, 0, 113, vrid).into()];
        let (group, definition) = (format!("g{vrid}"), GroupDefinition { family: Family::V4, vrid, addresses });
        for sid in [first, third] {
            let (group, definition) = (group.clone(), definition.clone());
            bench.log(Command::DeclareCandidacy { sid, group, definition, priority: 100, preempt: false });
        }
        bench.log(Command::Grant { grants: vec![(group, first)] });
    }
    bench.log(Command::Drain { node: NodeId(1), drained: true });
    let mut named = |millis| {
        bench.now = at(millis);
        let mut actions = bench.applied(&voters(1, &[1, 2, 3]));
        actions.extend(bench.grantor.handle(bench.now, Event::Tick(bench.own.clone())));
        let heirs = actions.into_iter().filter_map(|action| match action {
            Action::Propose(_, Command::PrepareTransfer { successors: heirs, .. }) => Some(heirs),
            Action::SendQuery(..) | Action::Propose(..) => None,
        });
        let heirs = heirs.flatten().collect::<Vec<_>>();
        bench.log(Command::PrepareTransfer { sid: first, successors: heirs.clone() });
        for (group, _) in &heirs {
            let token = bench.state.holder(group).unwrap().token;
            bench.log(Command::Release { group: group.clone(), token, to: None });
        }
        heirs.len()
    };
    let rounds: Vec<usize> = (1..=5).map(|round| named(round * 20)).collect();
    assert_eq!(rounds, [64, 64, 64, 8, 0]);
}

#[test]
fn what_a_drained_node_holds_goes_to_the_best_that_can_take_it() {
    let mut bench = Bench::new();
    let third = bench.sids[2];
    let drain = |node| Command::Drain { node: NodeId(node), drained: true };
    bench.log(drain(1));
    assert_eq!(bench.bequeathed(100), Some((NodeId(1), third)));
    bench.log(drain(3));
    bench.grantor.handle(at(200), Event::ReachableNodes(set(&[1, 3])));
    assert_eq!(bench.bequeathed(2000), None, "nobody can: a drained holder is better than none");
}
