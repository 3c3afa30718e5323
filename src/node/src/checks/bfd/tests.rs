use super::packet::{Diagnostic, Discard, PACKET_LEN, Packet};
use super::session_table::{Datagram, SessionTable, Transmit};
use super::*;
use hamesh_config::{ANY_HOPS, BfdConfig};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_testing::wait_until;
use proptest::prelude::*;
use std::assert_matches;
use std::collections::BTreeMap;
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

const ADDRESSES: [&str; 2] = ["10.0.0.1", "10.0.0.2"];

fn ip(end: usize) -> IpAddr {
    ADDRESSES[end].parse().unwrap()
}

pub(super) fn config(neighbour: usize, interval: Duration, multiplier: u8) -> BfdConfig {
    BfdConfig {
        neighbour: ip(neighbour),
        interface: None,
        source: None,
        min_tx: interval,
        min_rx: interval,
        idle_tx: Duration::from_secs(1),
        multiplier,
        passive: false,
        ttl: 255,
        max_hops: 0,
        multihop: false,
    }
}

fn at(time: Duration) -> LeaseInstant {
    LeaseInstant::from_parts(time, time)
}

fn named(config: BfdConfig) -> BTreeMap<String, BfdConfig> {
    BTreeMap::from([("peer".to_owned(), config)])
}

fn single_session(config: BfdConfig) -> SessionTable {
    // Each end has its own seed, and therefore its own discriminator.
    let mut sessions = SessionTable::new(if config.neighbour == ip(1) { 7 } else { 8 });
    sessions.configure(at(Duration::ZERO), &named(config));
    sessions
}

fn datagram(source: usize, payload: &[u8]) -> Datagram<'_> {
    Datagram {
        multihop: false,
        source: ip(source),
        interface: None,
        destination: ip(1 - source),
        ttl: 255,
        payload,
    }
}

/// Two systems on virtual time, connected by a link with a delay of 1 ms.
struct Link {
    ends: [SessionTable; 2],
    now: Duration,
    /// The sender, arrival time and bytes of each packet.
    in_flight: Vec<(usize, Duration, [u8; PACKET_LEN])>,
    /// Whether the packets from each end are dropped.
    cut: [bool; 2],
    /// The packets from each end, with the time of sending.
    sent: [Vec<(Duration, Packet)>; 2],
}

impl Link {
    fn new(first: BfdConfig, second: BfdConfig) -> Self {
        let ends = [first, second].map(single_session);
        Self {
            ends,
            now: Duration::ZERO,
            in_flight: Vec::new(),
            cut: [false; 2],
            sent: [Vec::new(), Vec::new()],
        }
    }

    fn send(&mut self, end: usize, packets: impl IntoIterator<Item = Transmit>) {
        for Transmit { packet, .. } in packets {
            self.sent[end].push((self.now, Packet::parse(&packet).unwrap()));
            if !self.cut[end] {
                self.in_flight
                    .push((end, self.now + Duration::from_millis(1), packet));
            }
        }
    }

    fn run(&mut self, span: Duration) {
        let end = self.now + span;
        while self.now < end {
            self.now += Duration::from_micros(100);
            let (arrived, in_flight) = self
                .in_flight
                .drain(..)
                .partition(|(_, when, _)| *when <= self.now);
            self.in_flight = in_flight;
            for (from, _, packet) in arrived {
                match self.ends[1 - from].receive(at(self.now), &datagram(from, &packet)) {
                    Ok(reply) => self.send(1 - from, reply),
                    Err(reason) => assert_eq!(reason, Discard::NoSession),
                }
            }
            for end in 0..2 {
                let packets = self.ends[end].tick(at(self.now));
                self.send(end, packets);
            }
        }
    }

    fn up(&self) -> [Option<bool>; 2] {
        [0, 1].map(|end| self.ends[end].status()[0].up)
    }

    /// The intervals between the packets that `end` sent from `since` onwards.
    fn gaps(&self, end: usize, since: Duration) -> Vec<Duration> {
        let times: Vec<Duration> = self.sent[end]
            .iter()
            .map(|(when, _)| *when)
            .filter(|when| *when >= since)
            .collect();
        times.windows(2).map(|pair| pair[1] - pair[0]).collect()
    }
}

/// RFC 5880 sections 6.2 and 6.8.6.
#[test]
fn transitions_match_rfc() {
    use State::{AdminDown, Down, Init, Up};
    let table = [
        (AdminDown, [AdminDown, AdminDown, AdminDown, AdminDown]),
        (Down, [Down, Init, Up, Down]),
        (Init, [Down, Init, Up, Up]),
        (Up, [Down, Down, Up, Up]),
    ];
    for (local, expected) in table {
        for (remote, expected) in [AdminDown, Down, Init, Up].into_iter().zip(expected) {
            assert_eq!(
                session::next_state(local, remote),
                expected,
                "{local:?} receives {remote:?}"
            );
        }
    }
}

#[test]
fn session_comes_up_with_slower_interval() {
    let (fast, slow) = (Duration::from_millis(10), Duration::from_millis(50));
    let mut link = Link::new(config(1, fast, 3), config(0, slow, 5));
    link.run(Duration::from_millis(1500));
    assert_eq!(link.up(), [Some(true); 2]);
    for end in 0..2 {
        for gap in link.gaps(end, Duration::from_secs(1)) {
            assert!(
                (slow * 3 / 4..=slow + Duration::from_micros(200)).contains(&gap),
                "{end}: {gap:?}"
            );
        }
        let (_, last) = link.sent[end].last().unwrap();
        assert!(!last.poll, "the poll sequence has ended");
        assert!(
            link.sent[end].iter().any(|(_, packet)| packet.poll)
                && link.sent[end].iter().any(|(_, p)| p.is_final)
        );
        assert!(
            link.sent[end]
                .iter()
                .all(|(_, packet)| !(packet.poll && packet.is_final))
        );
    }
    // The remote multiplier times the slower interval.
    assert_eq!(
        [0, 1].map(|end| link.ends[end].status()[0].detection_ms),
        [250.0, 150.0]
    );
}

#[test]
fn down_session_sends_at_jittered_idle_interval() {
    let mut link = Link::new(
        config(1, Duration::from_millis(10), 3),
        config(0, Duration::from_millis(10), 3),
    );
    link.cut = [true, true];
    link.run(Duration::from_secs(30));
    let gaps = link.gaps(0, Duration::ZERO);
    assert!(gaps.len() >= 29, "{gaps:?}");
    assert!(
        gaps.iter()
            .all(|gap| (Duration::from_millis(750)..=Duration::from_millis(1001)).contains(gap)),
        "{gaps:?}"
    );
    assert!(
        gaps.iter().any(|gap| *gap < Duration::from_millis(850))
            && gaps.iter().any(|gap| *gap > Duration::from_millis(900))
    );
    assert!(
        link.sent[0]
            .iter()
            .all(|(_, packet)| packet.min_tx == Duration::from_secs(1)
                && packet.state == State::Down)
    );
    assert_eq!(link.up(), [Some(false); 2], "after the grace period");
}

#[test]
fn multiplier_one_sends_within_90_percent_of_interval() {
    let interval = Duration::from_millis(100);
    let mut link = Link::new(config(1, interval, 1), config(0, interval, 1));
    link.run(Duration::from_secs(20));
    assert_eq!(link.up(), [Some(true); 2]);
    for gap in link.gaps(0, Duration::from_secs(2)) {
        assert!(
            (interval * 3 / 4..=interval * 9 / 10 + Duration::from_micros(200)).contains(&gap),
            "{gap:?}"
        );
    }
}

#[test]
fn loss_in_either_direction_takes_both_ends_down() {
    for broken in [[true, true], [true, false], [false, true]] {
        let mut link = Link::new(
            config(1, Duration::from_millis(20), 3),
            config(0, Duration::from_millis(20), 3),
        );
        link.run(Duration::from_secs(3));
        assert_eq!(link.up(), [Some(true); 2]);
        link.cut = broken;
        link.run(Duration::from_millis(65));
        assert_eq!(link.up(), [Some(false); 2], "{broken:?}");
        let diagnostics = [0, 1].map(|end| link.sent[end].last().unwrap().1.diagnostic);
        assert!(diagnostics.contains(&Diagnostic::EXPIRED));
        let silent = if broken[1] { 0 } else { 1 };
        let reason = link.ends[silent].status()[0].reason.clone();
        assert_eq!(reason.as_deref(), Some("control detection time expired"));
        if broken[0] != broken[1] {
            assert_eq!(diagnostics[1 - silent], Diagnostic::NEIGHBOUR_DOWN);
        }
        link.cut = [false; 2];
        link.run(Duration::from_secs(3));
        assert_eq!(link.up(), [Some(true); 2], "after the link is restored");
        assert_eq!(link.ends[0].status()[0].reason, None);
    }
}

#[test]
fn passive_session_never_sends_first() {
    let passive = |neighbour| BfdConfig {
        passive: true,
        ..config(neighbour, Duration::from_millis(50), 3)
    };
    let mut both = Link::new(passive(1), passive(0));
    both.run(Duration::from_secs(5));
    assert!(both.sent.iter().all(Vec::is_empty), "both ends are passive");
    let mut link = Link::new(passive(1), config(0, Duration::from_millis(50), 3));
    link.run(Duration::from_secs(3));
    assert_eq!(link.up(), [Some(true); 2]);
    link.cut = [true; 2];
    link.run(Duration::from_millis(200));
    let sent = link.sent[0].len();
    link.run(Duration::from_secs(5));
    assert!(
        link.sent[0].len() <= sent + 1,
        "the passive end stops sending"
    );
}

/// Returns a session that is Up, and a template for packets from its neighbour.
fn established() -> (SessionTable, Packet) {
    let mut sessions = single_session(config(1, Duration::from_millis(100), 3));
    let first = Packet::parse(&sessions.tick(at(Duration::ZERO))[0].packet).unwrap();
    let mut remote = Packet {
        state: State::Init,
        my_discriminator: 99,
        your_discriminator: first.my_discriminator,
        ..first
    };
    remote.min_rx = Duration::from_millis(100);
    let replies = receive(&mut sessions, 1, remote);
    assert_eq!(
        (
            replies[0].state,
            replies[0].your_discriminator,
            replies[0].poll
        ),
        (State::Up, 99, true)
    );
    (
        sessions,
        Packet {
            state: State::Up,
            min_tx: Duration::from_millis(100),
            ..remote
        },
    )
}

fn receive(sessions: &mut SessionTable, millis: u64, packet: Packet) -> Vec<Packet> {
    let sent = sessions
        .receive(
            at(Duration::from_millis(millis)),
            &datagram(1, &packet.to_bytes()),
        )
        .unwrap();
    sent.iter()
        .map(|transmit| Packet::parse(&transmit.packet).unwrap())
        .collect()
}

#[test]
fn poll_gets_immediate_final_and_final_ends_polling() {
    let (mut sessions, remote) = established();
    let replies = receive(
        &mut sessions,
        2,
        Packet {
            poll: true,
            ..remote
        },
    );
    assert_eq!(replies.len(), 1);
    assert!(replies[0].is_final && !replies[0].poll);
    let periodic = |sessions: &mut SessionTable, millis| {
        let sent = sessions.tick(at(Duration::from_millis(millis)));
        Packet::parse(&sent[0].packet).unwrap()
    };
    assert!(periodic(&mut sessions, 110).poll, "no Final received yet");
    assert!(
        receive(
            &mut sessions,
            111,
            Packet {
                is_final: true,
                ..remote
            }
        )
        .is_empty()
    );
    assert!(!periodic(&mut sessions, 220).poll);
}

/// RFC 5882 section 3.2. keepalived behaves in the same way.
#[test]
fn remote_admin_down_keeps_path_up() {
    let (mut sessions, remote) = established();
    assert!(!sessions.status()[0].has_outdated_result());
    let sent = receive(
        &mut sessions,
        2,
        Packet {
            state: State::AdminDown,
            ..remote
        },
    );
    assert_eq!(
        (sent[0].state, sent[0].diagnostic),
        (State::Down, Diagnostic::NEIGHBOUR_DOWN),
        "sent immediately"
    );
    let status = |sessions: &SessionTable| sessions.status()[0].clone();
    assert_eq!(
        (status(&sessions).up, status(&sessions).state),
        (Some(true), State::Down)
    );
    sessions.tick(at(Duration::from_mins(1)));
    assert_eq!(status(&sessions).up, Some(true));
    assert!(status(&sessions).has_outdated_result());
    assert_eq!(
        status(&sessions).reason.as_deref(),
        Some("neighbour is administratively down")
    );
    receive(
        &mut sessions,
        60_001,
        Packet {
            state: State::Down,
            ..remote
        },
    );
    assert_eq!(
        (status(&sessions).up, status(&sessions).state),
        (Some(true), State::Init),
        "the handshake restarts"
    );
    receive(
        &mut sessions,
        61_000,
        Packet {
            state: State::Init,
            ..remote
        },
    );
    assert_eq!(
        (status(&sessions).up, status(&sessions).state),
        (Some(true), State::Up)
    );
    receive(
        &mut sessions,
        61_100,
        Packet {
            state: State::Down,
            ..remote
        },
    );
    assert_eq!(status(&sessions).up, Some(false), "Down is a failure");
}

#[test]
fn failed_handshake_after_admin_down_takes_path_down() {
    let (mut sessions, remote) = established();
    receive(
        &mut sessions,
        2,
        Packet {
            state: State::AdminDown,
            ..remote
        },
    );
    for (millis, up) in [(100, true), (1_000, true), (2_000, true), (3_100, false)] {
        receive(
            &mut sessions,
            millis,
            Packet {
                state: State::Down,
                ..remote
            },
        );
        assert_eq!(sessions.status()[0].up, Some(up), "after {millis} ms");
    }
}

/// Returns a link whose session was up until end 0 removed it.
fn link_after_removal(first: BfdConfig, second: BfdConfig) -> Link {
    let mut link = Link::new(first, second);
    link.run(Duration::from_secs(3));
    assert_eq!(link.up(), [Some(true); 2]);

    let packets = link.ends[0].configure(at(link.now), &BTreeMap::new());
    link.send(0, packets);
    link
}

#[test]
fn removed_session_sends_admin_down_and_neighbour_keeps_path_up() {
    let interval = Duration::from_millis(100);
    let mut link = link_after_removal(config(1, interval, 3), config(0, interval, 3));
    let (_, last) = link.sent[0].last().unwrap();
    assert_eq!(last.state, State::AdminDown);
    assert_eq!(last.diagnostic, Diagnostic::ADMIN_DOWN);

    link.run(Duration::from_secs(10));
    assert!(link.ends[1].status()[0].has_outdated_result());
}

#[test]
fn restart_after_admin_down_takes_neither_end_down() {
    let interval = Duration::from_millis(100);
    for passive in [[false, false], [true, false], [false, true]] {
        let [first, second] = [0, 1].map(|end| BfdConfig {
            passive: passive[end],
            ..config(1 - end, interval, 5)
        });
        let mut link = link_after_removal(first.clone(), second);
        link.run(interval);
        link.ends[0].configure(at(link.now), &named(first));

        for _ in 0..50 {
            link.run(interval);
            assert!(!link.up().contains(&Some(false)), "{passive:?}");
        }
        assert_eq!(link.ends[1].status()[0].state, State::Up, "{passive:?}");
    }
}

#[test]
fn simultaneous_restarts_take_neither_end_down() {
    let interval = Duration::from_millis(100);
    let mut link = link_after_removal(config(1, interval, 3), config(0, interval, 3));
    let packets = link.ends[1].configure(at(link.now), &BTreeMap::new());
    link.send(1, packets);

    for end in 0..2 {
        link.run(Duration::from_secs(1));
        link.ends[end].configure(at(link.now), &named(config(1 - end, interval, 3)));
    }

    for _ in 0..50 {
        link.run(interval);
        assert!(!link.up().contains(&Some(false)));
    }
    assert_eq!(link.up(), [Some(true); 2]);
}

#[test]
fn demand_mode_and_zero_min_rx_stop_periodic_packets() {
    for silenced in [
        |p: Packet| Packet {
            min_rx: Duration::ZERO,
            ..p
        },
        |p: Packet| Packet {
            demand: true,
            is_final: true,
            ..p
        },
    ] {
        let (mut sessions, remote) = established();
        receive(&mut sessions, 2, silenced(remote));
        assert!(sessions.tick(at(Duration::from_millis(250))).is_empty());
        assert_eq!(
            receive(
                &mut sessions,
                251,
                silenced(Packet {
                    poll: true,
                    ..remote
                })
            )
            .len(),
            1
        );
        let down: Vec<_> = sessions.tick(at(Duration::from_secs(2)));
        assert_eq!(sessions.status()[0].up, Some(false), "{down:?}");
    }
}

#[test]
fn shorter_interval_reschedules_next_packet() {
    let (mut sessions, remote) = established();
    receive(
        &mut sessions,
        2,
        Packet {
            is_final: true,
            min_rx: Duration::from_secs(10),
            ..remote
        },
    );
    sessions.tick(at(Duration::from_millis(102)));
    receive(
        &mut sessions,
        200,
        Packet {
            min_rx: Duration::from_millis(100),
            ..remote
        },
    );
    assert_eq!(sessions.tick(at(Duration::from_millis(301))).len(), 1);
}

#[test]
fn discarded_packet_changes_no_state() {
    let (mut sessions, remote) = established();
    let before = (sessions.next_deadline(), sessions.status());
    let bytes = Packet {
        state: State::Down,
        ..remote
    }
    .to_bytes();
    let base = datagram(1, &bytes);
    let mut assert_discarded = |datagram: Datagram<'_>, reason: Discard| {
        assert_eq!(
            sessions.receive(at(Duration::from_millis(3)), &datagram),
            Err(reason),
            "{datagram:?}"
        );
        assert_eq!((sessions.next_deadline(), sessions.status()), before);
    };
    assert_discarded(Datagram { ttl: 254, ..base }, Discard::Ttl);
    assert_discarded(
        Datagram {
            multihop: true,
            ..base
        },
        Discard::NoSession,
    );
    assert_discarded(
        Datagram {
            payload: &bytes[..20],
            ..base
        },
        Discard::Short,
    );
    let wrong = Packet {
        your_discriminator: remote.your_discriminator ^ 1,
        ..remote
    }
    .to_bytes();
    assert_discarded(
        Datagram {
            payload: &wrong,
            ..base
        },
        Discard::NoSession,
    );
    let new = Packet {
        your_discriminator: 0,
        state: State::Down,
        ..remote
    }
    .to_bytes();
    assert_discarded(
        Datagram {
            payload: &new,
            source: "10.0.0.3".parse().unwrap(),
            ..base
        },
        Discard::NoSession,
    );
    // A known discriminator selects the session regardless of the source address (RFC 5880 section
    // 6.3).
    let moved = Datagram {
        source: "10.0.0.3".parse().unwrap(),
        ..base
    };
    assert!(
        sessions
            .receive(at(Duration::from_millis(3)), &moved)
            .is_ok()
    );
}

#[test]
fn ttl_check_matches_keepalived() {
    for (ttl, max_hops, received_ttl, accepted) in [
        (255, 0, 255, true),
        (255, 0, 254, false),
        (255, 3, 252, true),
        (255, 3, 251, false),
        (64, 0, 64, true),
        (64, 0, 255, true),
        (64, 2, 61, false),
        (255, ANY_HOPS, 1, true),
    ] {
        let mut sessions = single_session(BfdConfig {
            ttl,
            max_hops,
            ..config(1, Duration::from_millis(100), 3)
        });
        let first = Packet::parse(&sessions.tick(at(Duration::ZERO))[0].packet).unwrap();
        let bytes = Packet {
            my_discriminator: 5,
            ..first
        }
        .to_bytes();
        let result = sessions.receive(
            at(Duration::from_millis(1)),
            &Datagram {
                ttl: received_ttl,
                ..datagram(1, &bytes)
            },
        );
        assert_eq!(result.is_ok(), accepted, "{ttl} {max_hops} {received_ttl}");
    }
}

#[test]
fn resume_from_suspend_leaves_no_expired_deadline() {
    let (mut sessions, _) = established();
    let hour = Duration::from_hours(1);
    let resumed = LeaseInstant::from_parts(hour, Duration::from_millis(50));
    sessions.tick(resumed);
    assert_eq!(
        sessions.status()[0].up,
        Some(false),
        "the session timed out during suspend"
    );
    assert!(!resumed.until(sessions.next_deadline().unwrap()).is_zero());
}

#[test]
fn interval_change_keeps_session_up() {
    let ms = Duration::from_millis;
    let mut link = Link::new(config(1, ms(20), 5), config(0, ms(20), 5));
    link.run(ms(3000));
    for (interval, detection_ms) in [(500, 2500.0), (10, 100.0)] {
        link.sent = Default::default();
        link.ends[0].configure(at(link.now), &named(config(1, ms(interval), 5)));
        // Lose the first poll, so that the old intervals have to stay in effect.
        link.cut = [true, false];
        link.run(ms(2));
        link.cut = [false; 2];
        link.run(ms(5000));
        assert!(
            link.sent
                .iter()
                .flatten()
                .all(|(_, packet)| packet.state == State::Up),
            "{interval} ms"
        );
        assert_eq!(
            link.ends.each_ref().map(|end| end.status()[0].detection_ms),
            [detection_ms; 2]
        );
    }
}

#[test]
fn changed_neighbour_restarts_session() {
    let (mut sessions, _) = established();
    sessions.configure(
        at(Duration::from_millis(2)),
        &named(config(0, Duration::from_millis(100), 3)),
    );
    assert_eq!(
        (sessions.status()[0].state, sessions.status()[0].up),
        (State::Down, None)
    );
}

#[test]
#[ignore = "needs network namespaces"]
fn reload_adds_and_removes_session_and_port() {
    hamesh_testing::veth::with_veth_pair(async |veth| {
        let session_to = |host| {
            named(BfdConfig {
                neighbour: [10, 9, 0, host].into(),
                ..config(0, Duration::from_millis(100), 3)
            })
        };
        let _peer = veth.on_peer(|| Bfd::start(&session_to(1))).unwrap();
        let bfd = Bfd::start(&BTreeMap::new()).unwrap();
        let other_daemon = UdpSocket::bind("0.0.0.0:3784").unwrap();
        assert_matches!(bfd.prepare(&session_to(2)), Err(BfdError::Bind(..)));
        drop(other_daemon);
        wait_until("the port is free", async || {
            bfd.prepare(&session_to(2))
                .map(|setup| bfd.apply(setup))
                .is_ok()
        })
        .await;
        wait_until("the session is up", async || {
            bfd.status()
                .borrow()
                .iter()
                .any(|session| session.up == Some(true))
        })
        .await;
        bfd.prepare(&session_to(2))
            .expect("the open socket is reused");

        bfd.apply(bfd.prepare(&BTreeMap::new()).unwrap());
        wait_until("the session is removed", async || {
            bfd.status().borrow().is_empty()
        })
        .await;
        wait_until("the port is released", async || {
            UdpSocket::bind("0.0.0.0:3784").is_ok()
        })
        .await;
    });
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 16, ..hamesh_testing::proptest_config() })]

    #[test]
    fn session_recovers_from_loss_and_random_packets(
        millis in 10..200u64, multiplier in 1..6u8, passive in any::<bool>(),
        outages in prop::collection::vec((any::<[bool; 2]>(), 1..900u64), 0..6),
        junk in prop::collection::vec((any::<bool>(), any::<[u8; PACKET_LEN]>()), 0..6),
    ) {
        let interval = Duration::from_millis(millis);
        let first = BfdConfig { passive, ..config(1, interval, multiplier) };
        let mut link = Link::new(first, config(0, interval, multiplier));
        for (number, (cut, span)) in outages.into_iter().enumerate() {
            link.cut = cut;
            link.run(Duration::from_millis(span));
            if let Some((end, packet)) = junk.get(number) {
                let end = usize::from(*end);
                let mut packet = *packet;
                (packet[0], packet[3]) = (0x20, 24);
                let sent = link.ends[end].receive(at(link.now), &datagram(1 - end, &packet)).unwrap_or_default();
                link.send(end, sent);
            }
        }
        link.cut = [false; 2];
        link.run(Duration::from_secs(4));
        let recovered_at = link.now;
        link.run(Duration::from_secs(2));
        prop_assert_eq!(link.up(), [Some(true); 2]);
        for end in 0..2 {
            for gap in link.gaps(end, recovered_at) {
                prop_assert!(gap >= interval * 3 / 4, "{:?}", gap);
            }
        }
    }
}
