use super::*;

const HOLDER: u8 = 1;
const STANDBY: u8 = 3;
const CLIENT: u8 = 31;
const GUEST: u8 = 41;
const STEP_MS: u64 = 10;
/// A failover may take two lease durations plus 1 s. By default, this leaves 1.9 s for gossip and
/// the handover.
const DETECTION_MS: u64 = 1100;

fn address(host: u8) -> IpAddr {
    IpAddr::from([10, 0, 0, host])
}

fn port(host: u8) -> PeerPort {
    PeerPort {
        node: NodeId(host.into()),
        mac: Some([host; 6]),
    }
}

/// One director on virtual time.
#[derive(Default)]
struct Director {
    monitor: ReachabilityMonitor,
    now: LeaseInstant,
    standbys: Vec<PeerPort>,
    advert_age: Option<Duration>,
    sent: Vec<Probe>,
}

impl Director {
    fn new(standbys: &[u8], hosts: &[u8]) -> Self {
        let mut director = Self {
            standbys: standbys.iter().copied().map(port).collect(),
            ..Self::default()
        };
        let peers = standbys
            .iter()
            .chain(&[HOLDER])
            .map(|&peer| (port(peer), Some(address(peer))));
        director.monitor.set_peers(&peers.collect());
        director.set_hosts(hosts);
        director
    }

    fn set_hosts(&mut self, hosts: &[u8]) {
        let hosts = hosts.iter().copied().map(address).collect();
        self.monitor.set_targets(ProbeTargets {
            hosts,
            local_macs: [[GUEST; 6]].into(),
        });
    }

    fn report(&self) -> LanReachability {
        self.monitor.standby_report(StandbyView {
            holder: port(HOLDER),
            standbys: &self.standbys,
            advert_age: self.advert_age,
            advert_interval: Duration::from_secs(30),
        })
    }

    fn wake_at(&self) -> LeaseInstant {
        self.monitor.next_deadline().unwrap().latest()
    }

    /// Runs while `reachable` reply to probes, and returns the sequence of distinct reports. Only
    /// the monitor's own timer wakes the director, which gives the slowest detection.
    fn run(&mut self, millis: u64, reachable: &[u8]) -> Vec<LanReachability> {
        self.sent.clear();
        let mut reports = vec![self.report()];
        for _ in 0..millis / STEP_MS {
            self.now = self.now + Duration::from_millis(STEP_MS);
            if !self.now.reached(self.wake_at()) {
                continue;
            }

            for probe in self.monitor.poll(self.now) {
                self.sent.push(probe);
                if let Some(&host) = reachable
                    .iter()
                    .find(|&&host| address(host) == probe.address)
                {
                    self.monitor.receive(probe.address, [host; 6], true);
                }
            }
            reports.push(self.report());
        }
        reports.dedup();
        reports
    }
}

#[test]
fn dead_port_is_detected_in_time_at_both_ends() {
    // Advertisements still arrive if the loss is in one direction only.
    for advert_age in [None, Some(Duration::ZERO)] {
        for fault_at in (2000..2500).step_by(10) {
            let [mut working, mut dead] = [(); 2].map(|()| {
                let mut director = Director {
                    advert_age,
                    ..Director::new(&[], &[GUEST, 50, 51, 52, CLIENT])
                };
                director.run(fault_at, &[HOLDER, CLIENT, GUEST]);
                director
            });
            assert_eq!(
                working.run(DETECTION_MS, &[CLIENT]),
                [LanReachability::Holder, LanReachability::SomeHosts]
            );
            assert_eq!(working.monitor.own_report(), LanReachability::Unknown);
            assert_eq!(
                dead.run(DETECTION_MS, &[GUEST]),
                [LanReachability::Holder, LanReachability::Isolated]
            );
            assert_eq!(dead.monitor.own_report(), LanReachability::Isolated);
        }
    }
}

#[test]
fn healthy_lan_needs_no_wake_up_between_renewals() {
    let mut director = Director::new(&[STANDBY], &[]);
    for _ in 0..50 {
        for probe in director.monitor.poll(director.now) {
            director
                .monitor
                .receive(probe.address, probe.mac.unwrap(), true);
        }

        director.now = director.now + Duration::from_millis(200);
        assert!(!director.now.reached(director.wake_at()));
    }
    assert_eq!(director.report(), LanReachability::Holder);
}

#[test]
fn other_wake_ups_do_not_shorten_the_wait_for_a_reply() {
    let mut director = Director::new(&[STANDBY], &[]);
    let start = director.now;
    director.monitor.poll(start);
    director
        .monitor
        .receive(address(STANDBY), [STANDBY; 6], true);

    let almost_over = start + (REPLY_TIMEOUT - Duration::from_millis(1));
    assert_eq!(director.monitor.poll(almost_over), []);
    assert_eq!(director.monitor.poll(start + REPLY_TIMEOUT).len(), 2);
}

#[test]
fn director_that_cannot_send_is_isolated_until_repaired() {
    let mut director = Director {
        advert_age: Some(Duration::ZERO),
        ..Director::new(&[], &[CLIENT])
    };
    assert_eq!(
        director.run(60_000, &[]),
        [LanReachability::Unknown, LanReachability::Isolated]
    );
    for host in [HOLDER, CLIENT] {
        director.monitor.receive(address(host), [host; 6], false);
    }
    assert_eq!(
        director.run(500, &[HOLDER, CLIENT]),
        [LanReachability::Isolated, LanReachability::Holder]
    );
}

#[test]
fn own_outage_is_never_attributed_to_holder() {
    let mut director = Director::new(&[STANDBY], &[]);
    director.run(2000, &[HOLDER, STANDBY]);
    assert_eq!(
        director.run(10_000, &[]),
        [LanReachability::Holder, LanReachability::Isolated]
    );
    director
        .monitor
        .receive(address(STANDBY), [STANDBY; 6], true);
    assert_eq!(
        director.run(1000, &[HOLDER, STANDBY]),
        [LanReachability::Unknown, LanReachability::Holder]
    );
}

#[test]
fn short_outage_changes_no_report() {
    let mut director = Director::new(&[], &[CLIENT]);
    director.run(2000, &[HOLDER]);
    assert_eq!(director.run(450, &[CLIENT]), [LanReachability::Holder]);
    assert_eq!(director.run(2000, &[HOLDER]), [LanReachability::Holder]);
}

#[test]
fn majority_requires_replies_from_other_directors() {
    for (reachable, expected) in [
        (STANDBY, LanReachability::Majority),
        (CLIENT, LanReachability::SomeHosts),
    ] {
        let mut director = Director::new(&[STANDBY], &[CLIENT]);
        director.run(2000, &[HOLDER, STANDBY]);
        assert_eq!(
            director.run(DETECTION_MS, &[reachable]),
            [LanReachability::Holder, expected]
        );
    }
}

#[test]
fn holder_behind_router_or_tunnel_is_judged_by_adverts() {
    for hosts in [&[CLIENT][..], &[]] {
        let mut director = Director {
            advert_age: Some(Duration::ZERO),
            ..Director::new(&[], hosts)
        };
        assert_eq!(
            director.run(10_000, hosts),
            [LanReachability::Unknown, LanReachability::AdvertsOnly]
        );
        assert_eq!(director.monitor.own_report(), LanReachability::Unknown);
    }
}

#[test]
fn observed_sender_is_probed() {
    let mut director = Director::new(&[], &[]);
    director
        .monitor
        .receive(address(CLIENT), [CLIENT; 6], false);
    director.run(600_000, &[HOLDER]);
    assert_eq!(
        director.run(DETECTION_MS, &[CLIENT]),
        [LanReachability::Holder, LanReachability::SomeHosts]
    );
}

#[test]
fn refreshed_targets_do_not_restart_search() {
    let hosts: Vec<u8> = (10..=CLIENT).collect();
    let mut director = Director::new(&[], &hosts);
    for _ in 0..15 {
        director.run(100, &[CLIENT]);
        director.set_hosts(&hosts);
    }
    assert_eq!(director.report(), LanReachability::SomeHosts);
}

#[test]
fn probe_rate_backs_off_while_condition_persists() {
    let hosts: Vec<u8> = (CLIENT..200).collect();
    for (reachable, unicasts, broadcasts) in
        [(&[HOLDER][..], 20, 0), (&[CLIENT], 40, 0), (&[], 20, 15)]
    {
        let mut director = Director::new(&[], &hosts);
        director.run(3000, reachable);
        director.run(10_000, reachable);
        let count = |unicast| {
            director
                .sent
                .iter()
                .filter(|probe| probe.mac.is_some() == unicast)
                .count()
        };
        assert_eq!((count(true), count(false)), (unicasts, broadcasts));
    }
}
