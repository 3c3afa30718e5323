use super::*;
use crate::lan::budget::{Packet, PortBudget};
use LanReachability::{
    AdvertsOnly, Holder, Isolated, Majority, OneWay, ReceivesOnly, SomeHosts, Unknown,
};
use std::assert_matches;

const HOLDER: u8 = 1;
const STANDBY: u8 = 3;
const CLIENT: u8 = 31;
const GUEST: u8 = 41;
const STEP_MS: u64 = 5;
/// A failover may take two lease durations plus 1 s. With 1 s, this leaves 1.4 s for gossip and
/// the handover.
const DETECTION_MS: u64 = 1600;
const SECOND: Duration = Duration::from_secs(1);

fn address(host: u8) -> IpAddr {
    IpAddr::from([10, 0, 0, host])
}

fn port(host: u8) -> PeerPort {
    PeerPort {
        node: NodeId(host.into()),
        mac: Some([host; 6]),
    }
}

/// One director on virtual time, with one monitor for each VLAN of its port.
#[derive(Default)]
struct Director {
    monitors: Vec<ReachabilityMonitor>,
    budget: PortBudget,
    now: LeaseInstant,
    standbys: Vec<PeerPort>,
    advert_age: Option<Duration>,
    is_holder_unanswered: bool,
    is_receiving: bool,
    sent: Vec<Probe>,
}

impl Director {
    fn new(standbys: &[u8], hosts: &[u8]) -> Self {
        Self::with_vlans(1, standbys, hosts)
    }

    fn with_vlans(vlans: usize, standbys: &[u8], hosts: &[u8]) -> Self {
        let mut director = Self {
            monitors: vec![ReachabilityMonitor::default(); vlans],
            standbys: standbys.iter().copied().map(port).collect(),
            ..Self::default()
        };
        director.set_holder_unanswered(false);
        director.set_hosts(hosts);
        director
    }

    fn set_holder_unanswered(&mut self, is_unanswered: bool) {
        self.is_holder_unanswered = is_unanswered;

        let mut peers = BTreeMap::new();
        for &peer in self.standbys.iter().chain(&[port(HOLDER)]) {
            let is_holder = peer == port(HOLDER);
            let settings = PeerSettings {
                address: Some(address(peer.mac.unwrap()[0])),
                is_holder,
                reports_fault: is_holder && is_unanswered,
            };
            peers.insert(peer, settings);
        }
        for monitor in &mut self.monitors {
            monitor.set_peers(&peers);
        }
    }

    fn set_hosts(&mut self, hosts: &[u8]) {
        for monitor in &mut self.monitors {
            monitor.set_targets(ProbeTargets {
                hosts: hosts.iter().copied().map(address).collect(),
                local_macs: [[GUEST; 6]].into(),
            });
        }
    }

    fn receive(&mut self, host: u8, is_reply: bool) {
        self.monitors[0].receive(self.now, address(host), [host; 6], is_reply);
    }

    fn port_view(&self) -> PortView {
        let monitors: Vec<_> = self.monitors.iter().collect();
        PortView::new(self.now, &monitors, self.is_receiving.then_some(self.now))
    }

    fn report_of(&self, vlan: usize) -> LanReachability {
        let group = StandbyView {
            holder: port(HOLDER),
            is_holder_unanswered: self.is_holder_unanswered,
            standbys: &self.standbys,
            advert_age: self.advert_age,
            advert_interval: SECOND,
        };
        self.monitors[vlan].standby_report(self.now, &self.port_view(), group)
    }

    fn own_report_of(&self, vlan: usize) -> LanReachability {
        self.monitors[vlan].own_report(&self.port_view())
    }

    /// When the director's timer fires.
    fn wake_at(&self) -> LeaseInstant {
        let ready_at = self.budget.ready_at(Packet::Probe);
        let deadline = |monitor: &ReachabilityMonitor| {
            let request = monitor.request(self.now);
            let probe = request.map(|request| request.deadline.latest().later(ready_at));
            monitor.timeout().or(probe)
        };
        let deadlines = self.monitors.iter().filter_map(deadline);
        deadlines.reduce(LeaseInstant::earlier).unwrap()
    }

    /// Sends the probe that is due, and delivers the reply if `replies` accepts the VLAN and host.
    fn poll(&mut self, replies: impl Fn(usize, u8) -> bool) {
        let now = self.now;
        for monitor in &mut self.monitors {
            monitor.check_timeout(now);
        }

        self.budget.is_extended = self
            .monitors
            .iter()
            .any(ReachabilityMonitor::is_peer_missing);
        let monitors = self.monitors.iter().enumerate();
        let requests = monitors.filter_map(|(vlan, monitor)| Some((vlan, monitor.request(now)?)));
        let Some(vlan) = self.budget.select(now, requests) else {
            return;
        };

        let probe = self.monitors[vlan].start_probe(now).unwrap();
        self.sent.push(probe);
        let host = (0..=u8::MAX)
            .find(|host| address(*host) == probe.address)
            .unwrap();
        if replies(vlan, host) {
            self.monitors[vlan].receive(now, probe.address, [host; 6], true);
        }
    }

    /// Runs while `reachable` reply to probes, and returns the first VLAN's distinct reports.
    fn run(&mut self, millis: u64, reachable: &[u8]) -> Vec<LanReachability> {
        self.run_with(millis, |_, host| reachable.contains(&host))
    }

    /// Only the director's own timer wakes it, which gives the slowest detection.
    fn run_with(
        &mut self,
        millis: u64,
        replies: impl Fn(usize, u8) -> bool,
    ) -> Vec<LanReachability> {
        self.sent.clear();
        let mut reports = vec![self.report_of(0)];
        for _ in 0..millis / STEP_MS {
            self.now = self.now + Duration::from_millis(STEP_MS);
            if self.now.reached(self.wake_at()) {
                self.poll(&replies);
                reports.push(self.report_of(0));
            }
        }
        reports.dedup();
        reports
    }
}

#[test]
fn dead_port_is_detected_in_time_at_both_ends() {
    // Advertisements still arrive if the loss is in one direction only.
    for (advert_age, expected) in [(None, SomeHosts), (Some(Duration::ZERO), OneWay)] {
        for fault_at in (3000..3750).step_by(10) {
            let [mut working, mut dead] = [&[CLIENT][..], &[GUEST, CLIENT]].map(|hosts| {
                let mut director = Director {
                    advert_age,
                    ..Director::new(&[], hosts)
                };
                director.run(fault_at, &[HOLDER, CLIENT, GUEST]);
                director
            });

            assert_eq!(working.run(DETECTION_MS, &[CLIENT]), [Holder, expected]);
            assert_eq!(working.own_report_of(0), Unknown);
            assert_eq!(dead.run(DETECTION_MS, &[GUEST]), [Holder, Isolated]);
            assert_eq!(dead.own_report_of(0), Isolated);
        }
    }
}

#[test]
fn search_passes_hosts_that_do_not_reply() {
    let mut director = Director::new(&[], &[GUEST, 50, 51, CLIENT]);
    director.run(3000, &[HOLDER]);

    assert_eq!(director.run(2500, &[CLIENT, GUEST]), [Holder, SomeHosts]);
}

#[test]
fn dead_port_is_detected_on_all_vlans_sooner_than_by_vrrp() {
    const VLANS: usize = 50;
    let [mut standby, mut holder] = [(); 2].map(|()| {
        let mut director = Director::with_vlans(VLANS, &[], &[CLIENT]);
        director.run(60_000, &[HOLDER]);
        director
    });

    holder.run(2200, &[]);
    standby.run(2200, &[CLIENT]);
    standby.set_holder_unanswered(true);

    for vlan in 0..VLANS {
        assert_eq!(holder.own_report_of(vlan), Isolated);
        assert_eq!(standby.report_of(vlan), SomeHosts);
    }
}

#[test]
fn fault_of_one_vlan_is_not_attributed_to_the_others() {
    let mut director = Director::with_vlans(3, &[], &[CLIENT]);
    director.run(10_000, &[HOLDER]);

    let reports = director.run_with(10_000, |vlan, _| vlan != 1);
    assert_eq!(reports, [Holder]);
    let own_reports = [0, 1, 2].map(|vlan| director.own_report_of(vlan));
    assert_eq!(own_reports, [Unknown, Isolated, Unknown]);
}

#[test]
fn overdue_advertisement_moves_its_vlan_ahead() {
    let mut director = Director::with_vlans(50, &[], &[CLIENT]);
    director.run(60_000, &[HOLDER]);

    director.monitors[0].receive_advert(director.now, SECOND);
    let reports = director.run_with(3300, |vlan, host| vlan != 0 || host == CLIENT);
    assert_eq!(reports, [Holder, SomeHosts]);
}

#[test]
fn reply_in_the_name_of_an_unanswered_holder_does_not_count() {
    for (advert_age, expected) in [(2 * SECOND, SomeHosts), (Duration::ZERO, Holder)] {
        let mut director = Director {
            advert_age: Some(advert_age),
            ..Director::new(&[], &[])
        };
        assert_eq!(director.run(3000, &[HOLDER]), [Unknown, Holder]);

        director.set_holder_unanswered(true);
        assert_eq!(director.run(500, &[HOLDER]).last(), Some(&expected));
    }
}

#[test]
fn advertising_holder_that_stays_unanswered_outweighs_the_replies_in_its_name() {
    let mut director = Director {
        advert_age: Some(Duration::ZERO),
        ..Director::new(&[], &[])
    };
    director.run(3000, &[HOLDER]);

    // Gossip is late after each outage of the whole LAN.
    for _ in 0..5 {
        director.set_holder_unanswered(true);
        assert_eq!(director.run(1500, &[HOLDER]), [Holder]);
        director.set_holder_unanswered(false);
    }

    director.set_holder_unanswered(true);
    assert_eq!(director.run(4000, &[HOLDER]), [Holder, OneWay]);
}

#[test]
fn old_reply_does_not_confirm_the_failure_of_the_holder() {
    let mut director = Director::new(&[], &[CLIENT]);
    director.run(3000, &[HOLDER]);
    director.run(850, &[]);

    director.set_holder_unanswered(true);
    assert_eq!(director.run(3000, &[]), [Holder, Isolated]);
}

#[test]
fn unanswered_director_reports_that_it_still_receives() {
    let mut director = Director {
        is_receiving: true,
        ..Director::new(&[], &[CLIENT])
    };
    director.run(3000, &[]);

    assert_eq!(director.own_report_of(0), ReceivesOnly);
}

#[test]
fn healthy_lan_needs_no_wake_up_between_renewals() {
    let mut director = Director::new(&[STANDBY], &[]);
    director.run(3000, &[HOLDER, STANDBY]);

    let mut extra_wake_ups = 0;
    for _ in 0..200 {
        director.poll(|_, _| true);
        director.now = director.now + Duration::from_millis(200);
        extra_wake_ups += usize::from(director.now.reached(director.wake_at()));
    }
    assert!(extra_wake_ups <= 1, "{extra_wake_ups}");
}

#[test]
fn other_wake_ups_do_not_shorten_the_wait_for_a_reply() {
    let mut director = Director::new(&[], &[]);
    let start = director.now;
    director.poll(|_, _| false);

    let monitor = &mut director.monitors[0];
    assert!(!monitor.check_timeout(start + (REPLY_TIMEOUT - Duration::from_millis(1))));
    assert!(monitor.check_timeout(start + REPLY_TIMEOUT));
}

#[test]
fn director_that_cannot_send_is_isolated_until_repaired() {
    let mut director = Director {
        advert_age: Some(Duration::ZERO),
        ..Director::new(&[], &[CLIENT])
    };
    assert_eq!(director.run(60_000, &[]), [Unknown, Isolated]);

    for host in [HOLDER, CLIENT] {
        director.receive(host, false);
    }
    assert_eq!(director.report_of(0), Isolated);
    let reports = director.run(750, &[HOLDER, CLIENT]);
    assert_matches!(
        reports[..],
        [Isolated, Holder] | [Isolated, Unknown, Holder]
    );
}

#[test]
fn own_outage_is_never_attributed_to_holder() {
    for outage in (3000..4000).step_by(50) {
        let mut director = Director::new(&[STANDBY], &[]);
        director.run(3000, &[HOLDER, STANDBY]);
        assert_eq!(director.run(outage, &[]).last(), Some(&Isolated));

        let reports = director.run(1000, &[HOLDER, STANDBY]);
        assert!(!reports.contains(&SomeHosts) && !reports.contains(&Majority));
        assert_eq!(reports.last(), Some(&Holder));
    }
}

#[test]
fn short_outage_changes_no_report() {
    for fault_at in (3000..3750).step_by(50) {
        let mut director = Director::new(&[], &[CLIENT]);
        director.run(fault_at, &[HOLDER]);
        assert_eq!(director.run(450, &[CLIENT]), [Holder]);
        assert_eq!(director.run(2000, &[HOLDER]), [Holder]);
    }
}

#[test]
fn majority_requires_replies_from_other_directors() {
    for (reachable, expected) in [(STANDBY, Majority), (CLIENT, SomeHosts)] {
        let mut director = Director::new(&[STANDBY], &[CLIENT]);
        director.run(3000, &[HOLDER, STANDBY]);
        assert_eq!(director.run(2500, &[reachable]), [Holder, expected]);
    }
}

#[test]
fn holder_behind_router_or_tunnel_is_judged_by_adverts() {
    for hosts in [&[CLIENT][..], &[]] {
        let mut director = Director {
            advert_age: Some(Duration::ZERO),
            ..Director::new(&[], hosts)
        };
        assert_eq!(director.run(10_000, hosts), [Unknown, AdvertsOnly]);
        assert_eq!(director.own_report_of(0), Unknown);
    }
}

#[test]
fn observed_sender_is_probed() {
    let mut director = Director::new(&[], &[]);
    director.receive(CLIENT, false);
    director.run(600_000, &[HOLDER]);

    assert_eq!(director.run(DETECTION_MS, &[CLIENT]), [Holder, SomeHosts]);
}

#[test]
fn refreshed_targets_do_not_restart_search() {
    let hosts: Vec<u8> = (20..=CLIENT).collect();
    let mut director = Director::new(&[], &hosts);
    for _ in 0..40 {
        director.run(100, &[CLIENT]);
        director.set_hosts(&hosts);
    }
    assert_eq!(director.report_of(0), SomeHosts);
}

#[test]
fn probe_rate_backs_off_while_condition_persists() {
    let hosts: Vec<u8> = (CLIENT..200).collect();
    for (reachable, expected) in [(&[HOLDER][..], 40), (&[CLIENT], 120), (&[], 120)] {
        let mut director = Director::new(&[], &hosts);
        director.run(6000, reachable);
        director.run(30_000, reachable);
        assert_eq!(director.sent.len(), expected);
    }
}
