//! Simulates which faults of servers and of network paths move a VIP.
#![cfg(test)]

mod restarts;
mod schedules;
mod site;

use fastrand::Rng;
use hamesh_model::track::PathState;
use site::Response::{Busy, ConnectTimeout, Healthy, Hung, Reset};
use site::{Attempt, Layout, Response, Site, Timers};
use std::time::Duration;

const HOUR: Duration = Duration::from_hours(1);
/// Longer than any reaction with the [`TIMERS`].
const PHASE: Duration = Duration::from_secs(90);
const TIMERS: [Timers; 3] = [
    Timers::Toml,
    Timers::Keepalived {
        delay_loop: 6,
        connect_timeout: 3,
    },
    Timers::Keepalived {
        delay_loop: 1,
        connect_timeout: 5,
    },
];

/// Two directors that preempt, with TOML's defaults.
fn pair(pools: &[u16]) -> Layout {
    Layout {
        directors: 2,
        pools: pools.to_vec(),
        timers: Timers::Toml,
        anycast: false,
        service_keys: "",
        check_revision: 0,
        preempt: true,
        seed: 1,
    }
}

/// Three directors that announce an anycast VIP.
fn anycast(pools: &[u16]) -> Layout {
    Layout {
        directors: 3,
        anycast: true,
        ..pair(pools)
    }
}

/// Layouts with one service, whose size cycles from 1 to 20, and with two to five directors.
fn layouts(count: u64) -> impl Iterator<Item = Layout> {
    (0..count).zip((1..=20).cycle()).map(|(seed, size)| {
        let mut random = Rng::with_seed(seed);
        Layout {
            directors: random.usize(2..=5),
            timers: random.choice(TIMERS).unwrap(),
            preempt: random.bool(),
            seed,
            ..pair(&[size])
        }
    })
}

fn healthy_site(layout: &Layout) -> Site {
    let mut site = Site::new(layout);
    site.run(PHASE / 3, |_| Healthy);
    site
}

/// Drops all packets of the `directors`.
fn cut(directors: &[usize]) -> impl Fn(&Attempt) -> Response {
    |attempt| ConnectTimeout.when(directors.contains(&attempt.director))
}

#[test]
fn servers_that_fail_at_random_move_no_vip() {
    // Large pools take long to simulate, and are the least likely to lose all servers at once.
    for layout in layouts(20).filter(|layout| matches!(layout.pools[0], 1..=6 | 20)) {
        let mut random = Rng::with_seed(layout.seed);
        let mut site = Site::new(&layout);
        site.run(HOUR, |attempt| {
            random
                .choice([Busy, Hung, Reset])
                .unwrap()
                .when(attempt.chance < 0.5)
        });
        assert_eq!(site.holders, [0], "{layout:?}");
    }
}

#[test]
fn outages_for_all_directors_move_no_vip() {
    for layout in layouts(20) {
        let mut random = Rng::with_seed(layout.seed);
        let mut site = Site::new(&layout);
        let mut elapsed = Duration::ZERO;
        while elapsed < HOUR {
            let some = random.u32(..);
            let failed = random.choice([0, some, u32::MAX]).unwrap();
            let duration = Duration::from_millis(random.u64(1_000..40_000));
            site.run(duration, |attempt| {
                ConnectTimeout.when(failed >> attempt.server & 1 == 1)
            });
            elapsed += duration;
        }
        assert_eq!(site.holders, [0], "{layout:?}");
    }
}

/// Returns the number of moves of the VIP while `share` of all connections time out.
fn count_moves(layout: &Layout, share: f64, hours: u32) -> usize {
    let mut site = Site::new(layout);
    site.run(HOUR * hours, |attempt| {
        ConnectTimeout.when(attempt.chance < share)
    });

    let moves = site.holders.len() - 1;
    println!("{moves} moves in {hours} h with {share} of timeouts: {layout:?}");
    moves
}

/// The manual states the rates of a run with `HAMESH_SIM_HOURS=50`.
#[test]
fn random_connection_timeouts_move_a_vip_at_most_once_in_ten_hours() {
    let hours = std::env::var("HAMESH_SIM_HOURS").map_or(1, |hours| hours.parse().unwrap());

    let defaults = [1, 2, 3, 5, 10, 20].map(|size| (Timers::Toml, size));
    let mut pools = defaults.to_vec();
    if hours >= 50 {
        // A single retry causes a few moves, whose rate only a long run can show.
        pools.extend([(TIMERS[1], 1), (TIMERS[2], 1)]);
    }

    for (timers, size) in pools {
        let layout = Layout {
            timers,
            preempt: false,
            ..pair(&[size])
        };
        for share in [0.1, 0.2, 0.3, 0.5, 0.7] {
            assert!(count_moves(&layout, share, hours) * 10 <= hours as usize);
        }
    }
}

/// The time from a cut of the holder's path until the VIP has moved.
fn time_to_move(site: &mut Site) -> Duration {
    const STEP: Duration = Duration::from_millis(100);

    let start = site.now();
    while site.holders == [0] {
        assert!(site.now() - start < 2 * PHASE, "the VIP does not move");
        site.run(STEP, cut(&[0]));
    }
    site.now() - start
}

#[test]
fn broken_path_moves_the_vip_later_only_after_a_recent_failure_on_the_successor() {
    // `fall` attempts, about three intervals for the confirmation, and the delays of the cluster.
    const USUAL_TIME: Duration = Duration::from_secs(16);

    for directors in 2..=5 {
        let layout = Layout {
            directors,
            ..pair(&[1])
        };
        assert!(time_to_move(&mut healthy_site(&layout)) <= USUAL_TIME);
    }

    let mut site = healthy_site(&pair(&[1]));
    site.run(Duration::from_secs(2), cut(&[1]));
    assert!(time_to_move(&mut site) > USUAL_TIME);
}

#[test]
fn holder_yields_only_if_it_loses_every_server_of_every_service() {
    for mut layout in layouts(80) {
        layout.pools.push(3);
        let mut site = healthy_site(&layout);
        site.run(PHASE, |it| {
            ConnectTimeout.when(it.director == 0 && (it.service == 0 || it.server > 0))
        });
        assert_eq!(site.holders, [0], "{layout:?}");
        assert_eq!(site.path(0), PathState::Degraded, "{layout:?}");

        site.run(2 * PHASE, cut(&[0]));
        assert_eq!(site.holders, [0, 1], "{layout:?}");

        site.run(PHASE, |_| Healthy);
        assert_eq!(site.path(0), PathState::Normal, "{layout:?}");
        assert_eq!(
            site.holders.len(),
            2 + usize::from(layout.preempt),
            "{layout:?}"
        );
    }
}

#[test]
fn holder_that_starts_without_a_path_yields_even_to_lossy_servers() {
    for layout in layouts(40) {
        let mut site = Site::new(&layout);
        site.run(2 * PHASE, |it| {
            ConnectTimeout.when(it.director == 0 || it.chance < 0.05)
        });
        assert_eq!(site.holders, [0, 1], "{layout:?}");
    }
}

#[test]
fn vip_stays_if_the_next_standby_has_the_same_fault() {
    for layout in layouts(40) {
        let mut site = healthy_site(&layout);
        site.run(2 * PHASE, cut(&[0, 1]));
        assert_eq!(site.holders, [0], "{layout:?}");
    }
}

#[test]
fn vip_of_a_database_moves_only_if_the_holder_loses_the_primary() {
    for (lost, holders) in [([1, 2].as_slice(), [0].as_slice()), (&[0], &[0, 1])] {
        let mut site = Site::new(&pair(&[3]));
        site.run(2 * PHASE, |it| {
            if it.director == 0 && lost.contains(&it.server) {
                ConnectTimeout
            } else {
                Busy.when(it.server > 0)
            }
        });
        assert_eq!(site.holders, holders, "{lost:?}");
    }
}

#[test]
fn vip_stays_if_the_servers_reject_the_successor() {
    let mut site = healthy_site(&pair(&[3]));
    site.run(2 * PHASE, |it| {
        if it.director == 0 {
            ConnectTimeout
        } else {
            Busy
        }
    });
    assert_eq!(site.holders, [0]);
}

#[test]
fn director_that_has_yielded_returns_after_one_success_if_the_holder_serves_nothing() {
    let mut site = healthy_site(&pair(&[1]));
    site.run(PHASE, cut(&[0]));
    site.run(PHASE, cut(&[0, 1]));
    assert_eq!(site.holders, [0, 1]);

    // Two of three attempts pass, so the server is never steady.
    let mut attempts = 0;
    site.run(PHASE, |it| {
        attempts += u32::from(it.director == 0);
        ConnectTimeout.when(it.director == 1 || attempts % 3 == 0)
    });
    assert_eq!(site.holders, [0, 1, 0]);
}

#[test]
fn restart_of_the_server_does_not_return_the_vip_to_a_broken_path() {
    let mut site = healthy_site(&pair(&[1]));
    for directors in [[0].as_slice(), &[0, 1], &[0]] {
        site.run(PHASE, cut(directors));
    }
    assert_eq!(site.holders, [0, 1]);
}

#[test]
fn priorities_move_the_vip_if_only_the_holder_reaches_the_servers() {
    for layout in layouts(20).filter(|layout| layout.preempt) {
        let mut site = Site::new(&layout);
        for is_failing in [false, true, false] {
            site.set_tracker(0, is_failing);
            site.run(PHASE, |attempt| ConnectTimeout.when(!attempt.is_holder));
        }
        assert_eq!(site.holders, [0, 1, 0], "{layout:?}");
    }
}

#[test]
fn anycast_director_withdraws_only_if_it_loses_every_server_of_every_service() {
    let mut site = healthy_site(&anycast(&[4, 2]));
    site.run(PHASE, |it| {
        ConnectTimeout.when(it.director == 0 && (it.service == 1 || it.server > 0))
    });
    assert_eq!(site.announcers, [0, 1, 2].into());
    assert_eq!(site.path(0), PathState::Degraded);

    site.run(PHASE, cut(&[0]));
    assert_eq!(site.announcers, [1, 2].into());

    site.run(PHASE, |it| {
        ConnectTimeout.when(it.director == 0 && it.service == 1)
    });
    assert_eq!(site.announcers, [0, 1, 2].into());
}

/// Director N shares a rack with server N of each service, and the mesh has a link of its own.
#[test]
fn rack_without_an_uplink_withdraws_no_other_anycast_director() {
    for pools in [[3, 1].as_slice(), &[1, 3], &[3, 2, 1]] {
        for rack in 0..3 {
            let mut site = healthy_site(&anycast(pools));
            site.run(2 * PHASE, |it| {
                ConnectTimeout.when((it.director == rack) != (usize::from(it.server) == rack))
            });
            assert_eq!(site.announcers, [0, 1, 2].into(), "{pools:?}, {rack}");
        }
    }
}

#[test]
fn anycast_path_that_passes_a_rare_packet_stays_withdrawn() {
    let mut site = healthy_site(&anycast(&[1]));
    site.run(HOUR, |it| {
        ConnectTimeout.when(it.director == 0 && it.time.as_secs() % 60 > 3)
    });
    assert_eq!(site.announcers, [1, 2].into());
    assert!(site.path_changes <= 2, "{}", site.path_changes);
}

#[test]
fn outages_for_all_directors_withdraw_no_anycast_director() {
    let mut random = Rng::with_seed(1);
    let mut site = healthy_site(&anycast(&[2, 1]));
    for _ in 0..200 {
        let failed = random.u8(..);
        let duration = Duration::from_millis(random.u64(1_000..40_000));
        site.run(duration, |it| {
            ConnectTimeout.when(failed >> (2 * it.service + it.server) & 1 == 1)
        });
    }
    assert_eq!(site.path_changes, 0);
}

#[test]
fn vip_stays_if_the_standbys_have_lost_another_service() {
    for mut layout in layouts(40) {
        layout.pools.push(3);
        let mut site = healthy_site(&layout);
        site.run(2 * PHASE, |it| {
            ConnectTimeout.when((it.director == 0) == (it.service == 0))
        });
        assert_eq!(site.holders, [0], "{layout:?}");
    }
}

#[test]
fn fault_that_follows_the_vip_makes_only_one_holder_yield() {
    for layout in layouts(40) {
        let mut site = healthy_site(&layout);
        site.run(6 * PHASE, |attempt| ConnectTimeout.when(attempt.is_holder));
        let expected: &[_] = if layout.preempt { &[0, 1, 0] } else { &[0, 1] };
        assert_eq!(site.holders, expected, "{layout:?}");

        site.run(PHASE, |_| Healthy);
        site.run(PHASE, cut(&expected[expected.len() - 1..]));
        assert_eq!(site.holders.len(), expected.len() + 1, "{layout:?}");
    }
}

#[test]
fn path_that_fails_again_loses_the_vip_again() {
    for healthy_seconds in 1..60 {
        let mut site = healthy_site(&pair(&[2]));
        site.run(Duration::from_secs(16), cut(&[0]));
        assert_eq!(site.holders, [0, 1]);

        site.run(Duration::from_secs(healthy_seconds), |_| Healthy);
        site.run(PHASE, cut(&[0]));
        assert_eq!(site.holders.last(), Some(&1), "{healthy_seconds}");
    }
}

#[test]
fn path_that_passes_a_rare_packet_does_not_regain_the_vip() {
    let mut site = healthy_site(&pair(&[1]));
    site.run(HOUR, |it| {
        ConnectTimeout.when(it.director == 0 && it.time.as_secs() % 60 > 3)
    });
    assert_eq!(site.holders, [0, 1]);
}

#[test]
fn failing_tracker_outweighs_the_path_of_the_other_director() {
    let mut site = healthy_site(&pair(&[3]));
    site.run(PHASE, cut(&[1]));
    site.set_tracker(0, true);
    site.run(Duration::from_secs(2), cut(&[1]));
    assert_eq!(site.holders, [0, 1]);

    site.run(PHASE, cut(&[1]));
    assert_eq!(site.holders, [0, 1]);
    assert_eq!(site.path(1), PathState::Degraded);
}

#[test]
fn holder_yields_again_after_a_tracker_has_sent_the_vip_back() {
    let mut site = healthy_site(&pair(&[3]));
    site.run(Duration::from_secs(16), cut(&[0]));
    for is_failing in [true, false] {
        site.set_tracker(1, is_failing);
        site.run(PHASE, cut(&[0]));
    }
    assert_eq!(site.holders, [0, 1, 0, 1]);
}

#[test]
fn dead_and_disabled_servers_do_not_keep_the_vip() {
    let respond =
        |it: &Attempt| ConnectTimeout.when(it.server == 1 || (it.director, it.server) == (0, 0));
    let mut site = healthy_site(&pair(&[3]));
    site.run(PHASE, respond);
    assert_eq!(site.holders, [0]);

    site.disable(&[2]);
    site.run(PHASE, respond);
    assert_eq!(site.holders, [0, 1]);
}

#[test]
fn added_servers_do_not_return_the_vip_to_a_broken_path() {
    let mut site = healthy_site(&pair(&[2]));
    site.run(PHASE, cut(&[0]));
    site.reload(&pair(&[5]));
    site.run(PHASE, cut(&[0]));
    assert_eq!(site.holders, [0, 1]);

    site.run(PHASE, |_| Healthy);
    assert_eq!(site.holders, [0, 1, 0]);
}

#[test]
fn pinned_holder_yields_once() {
    let mut site = healthy_site(&pair(&[3]));
    site.pin(0);
    site.run(2 * PHASE, cut(&[0]));
    assert_eq!(site.holders, [0, 1]);
}

#[test]
fn operator_can_move_the_vip_to_a_standby_whose_path_needs_the_vip() {
    let respond = |attempt: &Attempt| ConnectTimeout.when(!attempt.is_holder);
    let mut site = Site::new(&pair(&[3]));
    site.run(PHASE, respond);
    site.pin(1);
    site.run(PHASE, respond);
    assert_eq!(site.holders, [0, 1]);
}
