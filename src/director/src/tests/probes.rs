//! The budget of the probes, and the treatment of their replies.

use super::*;
use crate::action::SuspectedConflict;
use hamesh_state::state::{Candidate, Group};

const PEER_ADDRESS: [u8; 4] = [10, 0, 0, 200];
const SEARCHED_ADDRESS: [u8; 4] = [10, 0, 0, 201];
const PEER_MAC: [u8; 6] = [4; 6];
const STRANGER_MAC: [u8; 6] = [6; 6];

fn gossip() -> Event {
    gossip_of_peer(PeerLinkState {
        reachability: LanReachability::Holder,
        ..peer_link(PEER_ADDRESS.into(), PEER_MAC)
    })
}

fn search_probe() -> Event {
    Event::SearchProbe("eth0".into())
}

/// The results of [`run`].
#[derive(Default)]
struct Traffic {
    probes: Vec<(LeaseInstant, IpAddr)>,
    suspects: Vec<SuspectedConflict>,
}

impl Traffic {
    /// The most probes in any second.
    fn peak(&self) -> usize {
        let count_from = |start: LeaseInstant| {
            let times = self.probes.iter().map(|(time, _)| *time);
            times
                .filter(|time| time.reached(start) && time.since(start) <= SECOND)
                .count()
        };
        let starts = self.probes.iter().map(|(time, _)| *time);
        starts.map(count_from).max().unwrap()
    }

    fn targets(&self) -> BTreeSet<IpAddr> {
        self.probes.iter().map(|(_, address)| *address).collect()
    }
}

/// Runs for `seconds`. `repliers` returns the MAC addresses that reply to a probe for an address.
fn run(test: &mut Fixture, seconds: u32, repliers: impl Fn(IpAddr) -> Vec<[u8; 6]>) -> Traffic {
    run_with_search(test, seconds, &mut 0, repliers)
}

/// As [`run`]. After each probe of a search, requests another while `further_probes` remain.
fn run_with_search(
    test: &mut Fixture,
    seconds: u32,
    further_probes: &mut usize,
    repliers: impl Fn(IpAddr) -> Vec<[u8; 6]>,
) -> Traffic {
    let mut traffic = Traffic::default();
    let end = test.now + SECOND * seconds;
    while !test.now.reached(end) {
        test.director.handle_event(Event::Tick);
        while let Some(action) = test.director.poll_action(test.now, UNIX_TIME) {
            if let Action::VerifyConflict(suspect) = &action {
                traffic.suspects.push(suspect.clone());
            }
            if matches!(action, Action::AllowSearchProbe) {
                traffic.probes.push((test.now, SEARCHED_ADDRESS.into()));
                if *further_probes > 0 {
                    *further_probes -= 1;
                    test.director.handle_event(search_probe());
                }
            }
            if let Action::Probe { source, target, .. } = action {
                traffic.probes.push((test.now, target.address));
                for mac in repliers(target.address) {
                    test.director
                        .handle_event(reply(target.address, mac, source));
                }
            }
            test.perform(action);
        }

        let deadline = test.director.next_deadline().unwrap_or(end);
        test.now = deadline.later(test.now + Duration::from_millis(1));
    }
    traffic
}

fn reply(address: IpAddr, mac: [u8; 6], to: IpAddr) -> Event {
    Event::Neighbour(NeighbourPacket {
        interface: "eth0".into(),
        address,
        mac,
        reply_to: Some(to),
        request_for: None,
        tag: None,
        arrived_after: Default::default(),
    })
}

fn only_peer(address: IpAddr) -> Vec<[u8; 6]> {
    if address == IpAddr::from(PEER_ADDRESS) {
        vec![PEER_MAC]
    } else {
        Vec::new()
    }
}

fn master_with_peer(addresses: u8) -> Fixture {
    let hosts: Vec<_> = (1..=addresses).collect();
    let mut test = Fixture::running(&vip("a", 1, &hosts));
    test.director.handle_event(gossip());
    test
}

#[test]
fn probes_cover_all_vips_within_the_budget() {
    for addresses in [1, 3, 20] {
        let mut test = master_with_peer(addresses);

        let healthy = run(&mut test, 40, only_peer);
        assert!(healthy.peak() <= 3, "{addresses} addresses");
        assert!(healthy.targets().is_superset(&test.assigned));

        let failed = run(&mut test, 40, |_| Vec::new());
        assert!((4..=8).contains(&failed.peak()), "{addresses} addresses");
        assert!(failed.targets().is_superset(&test.assigned));
    }
}

#[test]
fn search_shares_the_budget_and_starves_no_other_probe() {
    const SEARCH_PROBES: usize = 25;

    for is_peer_up in [true, false] {
        let mut test = master_with_peer(1);
        let repliers = |address| {
            if is_peer_up {
                only_peer(address)
            } else {
                Vec::new()
            }
        };
        run(&mut test, 10, repliers);

        test.director.handle_event(search_probe());
        let mut further_probes = SEARCH_PROBES - 1;
        let start = run_with_search(&mut test, 3, &mut further_probes, repliers);
        assert!(start.peak() <= 8);
        assert_eq!(start.targets().len(), 3, "the peer, the VIP and the search");

        let rest = run_with_search(&mut test, 30, &mut further_probes, repliers);
        let probes = start.probes.iter().chain(&rest.probes);
        let searched = probes.filter(|(_, target)| *target == IpAddr::from(SEARCHED_ADDRESS));
        assert_eq!(searched.count(), SEARCH_PROBES);
    }
}

/// The load of the port after three requests for the VIP from `mac`.
fn load_after_requests(test: &mut Fixture, mac: [u8; 6]) -> PortLoad {
    for _ in 0..3 {
        test.director
            .handle_event(Event::Neighbour(NeighbourPacket {
                interface: "eth0".into(),
                address: address(31),
                mac,
                reply_to: None,
                request_for: Some(address(1)),
                tag: None,
                arrived_after: Default::default(),
            }));
    }
    while let Some(action) = test.director.poll_action(test.now, UNIX_TIME) {
        test.perform(action);
    }

    test.director.port_load(test.now, "eth0")
}

fn group_of(state: &mut State) -> &mut Group {
    Arc::make_mut(state.groups.get_mut("a").unwrap())
}

/// A standby with the default priority of 100. [`PEER`] holds the group with `holder_priority`.
fn standby(holder_priority: u8, change: fn(&mut State)) -> Fixture {
    let mut test = master_with_peer(1);
    let own = test.state.holder("a").unwrap().sid;
    let peer = SessionId(own.0 + 100);

    let mut session = test.state.sessions[&own].clone();
    session.node = PEER;
    test.state.sessions.insert(peer, session);

    let group = group_of(&mut test.state);
    let candidate = Candidate {
        priority: holder_priority,
        ..group.candidates[&own].clone()
    };
    group.candidates.insert(peer, candidate);
    group.holder.as_mut().unwrap().sid = peer;
    change(&mut test.state);

    test.is_cut_off = true;
    test.send(Event::Applied(
        test.index + 1,
        Arc::new(test.state.clone()),
        Fixture::membership(),
    ));
    run(&mut test, 2, only_peer);
    test
}

#[test]
fn standby_expects_announcements_only_if_it_is_about_to_preempt() {
    let load = |priority, change: fn(&mut State)| {
        load_after_requests(&mut standby(priority, change), STRANGER_MAC)
    };
    assert_eq!(load(99, |_| {}), PortLoad::Announcements);
    assert_eq!(load(100, |_| {}), PortLoad::Light);

    let obstacles: [fn(&mut State); 4] = [
        |state| group_of(state).pinned = Some(PEER),
        |state| state.members.get_mut(&NODE).unwrap().drained = true,
        |state| {
            for candidate in group_of(state).candidates.values_mut() {
                candidate.preempt = false;
            }
        },
        |state| {
            let grant = group_of(state).holder.as_mut().unwrap();
            grant.definition.addresses.push(address(2));
        },
    ];
    for obstacle in obstacles {
        assert_eq!(load(99, obstacle), PortLoad::Light);
    }
}

#[test]
fn port_is_busy_only_while_a_fault_is_being_located() {
    let mut test = master_with_peer(1);
    run(&mut test, 15, only_peer);
    assert_eq!(test.director.port_load(test.now, "eth0"), PortLoad::Light);

    let mut loads = Vec::new();
    for _ in 0..100 {
        test.send_and_run(Event::Tick, SECOND / 10);
        loads.push(test.director.port_load(test.now, "eth0"));
    }

    // A peer that never replies must not prevent all rehearsals.
    loads.dedup();
    assert!(
        loads.ends_with(&[PortLoad::Search, PortLoad::Light]),
        "{loads:?}"
    );
}

#[test]
fn standby_that_does_not_reach_the_holder_expects_no_announcements() {
    let mut test = standby(99, |_| {});
    run(&mut test, 5, |_| Vec::new());
    assert_eq!(
        load_after_requests(&mut test, STRANGER_MAC),
        PortLoad::Light
    );
}

#[test]
fn holder_that_probes_its_vip_is_no_client() {
    let mut test = standby(99, |_| {});
    assert_eq!(load_after_requests(&mut test, PEER_MAC), PortLoad::Light);
}

#[test]
fn master_expects_announcements_until_its_second_burst() {
    let mut test = Fixture::new(&vip("a", 1, &[1]));
    let deadline = test.now + SECOND * 10;
    while !test.status("a").gate_open {
        assert!(!test.now.reached(deadline), "the VIP is not claimed");
        run(&mut test, 1, only_peer);
    }
    assert_eq!(
        load_after_requests(&mut test, STRANGER_MAC),
        PortLoad::Announcements
    );

    run(&mut test, 6, only_peer);
    assert_eq!(
        load_after_requests(&mut test, STRANGER_MAC),
        PortLoad::Light
    );
}

#[test]
fn device_that_replies_for_every_address_is_a_proxy_and_no_conflict() {
    let mut test = master_with_peer(1);
    let traffic = run(&mut test, 60, |address| {
        [only_peer(address), vec![STRANGER_MAC]].concat()
    });

    assert_eq!(traffic.suspects, []);
    assert_eq!(test.status("a").proxy, Some(STRANGER_MAC));
}

#[test]
fn only_director_distinguishes_a_proxy_from_a_conflict() {
    let mut test = Fixture::running(&vip("a", 1, &[1]));
    let traffic = run(&mut test, 10, |_| vec![STRANGER_MAC]);
    assert_eq!(traffic.suspects, []);
    assert_eq!(test.status("a").proxy, Some(STRANGER_MAC));

    let mut test = Fixture::running(&vip("a", 1, &[1]));
    let only_vip = |target| Vec::from_iter((target == address(1)).then_some(STRANGER_MAC));
    assert_eq!(run(&mut test, 10, only_vip).suspects[0].mac, STRANGER_MAC);
}

#[test]
fn host_that_replies_only_for_the_vip_is_a_conflict() {
    let mut test = master_with_peer(1);
    let traffic = run(&mut test, 5, |address| {
        if address == IpAddr::from(PEER_ADDRESS) {
            vec![PEER_MAC]
        } else {
            vec![STRANGER_MAC]
        }
    });

    assert_eq!(traffic.suspects[0].mac, STRANGER_MAC);
    assert_eq!(test.status("a").proxy, None);
}

#[test]
fn conflict_is_confirmed_by_its_repetition_and_only_while_master() {
    let is_confirmed = |test: &mut Fixture| {
        test.send(Event::Conflict(SuspectedConflict {
            instance: "a".into(),
            address: address(1),
            mac: STRANGER_MAC,
            received_at: test.now,
        }));
        test.status("a").conflict.unwrap().is_confirmed
    };

    let mut test = Fixture::running(&vip("a", 1, &[1]));
    assert!(!is_confirmed(&mut test));
    assert!(is_confirmed(&mut test));

    test.send_and_run(link_down(), SECOND / 10);
    assert!(!is_confirmed(&mut test));
    assert!(!is_confirmed(&mut test));
}

#[test]
fn former_master_stops_probing_its_vips() {
    let mut test = master_with_peer(1);
    assert!(run(&mut test, 5, only_peer).targets().contains(&address(1)));

    test.is_cut_off = true;
    run(&mut test, 5, only_peer);
    assert!(!test.status("a").gate_open);
    assert!(!run(&mut test, 5, only_peer).targets().contains(&address(1)));
}

#[test]
fn reply_in_the_name_of_a_director_is_recorded_only_while_that_is_absent() {
    let mut test = master_with_peer(1);
    run(&mut test, 5, |_| vec![PEER_MAC]);
    assert!(test.status("a").absent_members.is_empty());

    test.director
        .handle_event(Event::Peers(PeerLinks::default()));
    let traffic = run(&mut test, 5, |_| vec![PEER_MAC]);
    assert!(test.status("a").absent_members[&PEER].replied_at.is_some());
    assert_eq!(traffic.suspects, []);

    test.is_cut_off = true;
    run(&mut test, 5, |_| vec![PEER_MAC]);
    assert_eq!(test.status("a").absent_members[&PEER].replied_at, None);
}
