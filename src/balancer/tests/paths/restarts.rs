//! Restarts and reloads of a holder whose standbys get other results than it does.

use crate::site::Response::{Busy, ConnectTimeout, Healthy, Hung, Reset};
use crate::site::{Attempt, Layout, Response, Server, Site};
use crate::{PHASE, layouts};
use fastrand::Rng;
use std::time::Duration;

const FIRST_SERVER: Server = Server {
    service: 0,
    number: 0,
};

/// The ways in which the holder loses the results of its checks.
#[derive(Clone, Copy, Debug)]
enum Interruption {
    Restart,
    /// The checks are edited, and the holder is reloaded last.
    Reload,
    ReloadAndRestart,
}

impl Interruption {
    const ALL: [Self; 3] = [Self::Restart, Self::Reload, Self::ReloadAndRestart];

    fn apply(self, site: &mut Site, layout: &Layout, respond: impl Fn(&Attempt) -> Response) {
        if matches!(self, Self::Reload | Self::ReloadAndRestart) {
            let edited = Layout {
                check_revision: layout.check_revision + 1,
                ..layout.clone()
            };
            for standby in 1..layout.directors {
                site.reload_one(standby, &edited);
            }
            site.run(PHASE / 2, respond);
            site.reload_one(0, &edited);
        }

        if matches!(self, Self::Restart | Self::ReloadAndRestart) {
            site.restart_holder();
        }
    }
}

/// Each layout with each interruption, and the response that the standbys get from every server.
fn cases() -> impl Iterator<Item = (Layout, Interruption, Response)> {
    layouts(20).flat_map(|layout| {
        let mut random = Rng::with_seed(layout.seed);
        Interruption::ALL.map(|interruption| {
            let response = random.choice([ConnectTimeout, Hung, Busy, Reset]).unwrap();
            (layout.clone(), interruption, response)
        })
    })
}

#[test]
fn holder_beside_blind_standbys_keeps_every_server() {
    for (layout, interruption, response) in cases() {
        let respond = |attempt: &Attempt| response.when(!attempt.is_holder);
        let mut site = Site::new(&layout);
        site.run(PHASE, respond);
        site.take_holder_changes();

        interruption.apply(&mut site, &layout, respond);
        site.run(PHASE, respond);

        let case = format!("{interruption:?}, {response:?}, {layout:?}");
        assert_eq!(site.take_holder_changes(), [], "{case}");
        assert_eq!(site.holders, [0], "{case}");
    }
}

#[test]
fn server_that_fails_meanwhile_leaves_after_the_holders_own_fall() {
    for (layout, interruption, response) in cases() {
        let respond = |attempt: &Attempt| response.when(!attempt.is_holder);
        let mut site = Site::new(&layout);
        site.run(PHASE, respond);
        site.take_holder_changes();
        interruption.apply(&mut site, &layout, respond);

        let case = format!("{interruption:?}, {response:?}, {layout:?}");
        let mut failures = 0;
        while site.used_servers(0).contains(&FIRST_SERVER) {
            assert!(failures <= layout.timers.fall(), "{case}");
            site.run(Duration::from_millis(100), |attempt| {
                let is_failed = attempt.is_holder && attempt.server == FIRST_SERVER.number;
                failures += u8::from(is_failed);
                if is_failed { Reset } else { respond(attempt) }
            });
        }

        assert_eq!(failures, layout.timers.fall(), "{case}");
        assert_eq!(site.take_holder_changes(), [FIRST_SERVER], "{case}");
    }
}

#[test]
fn server_that_only_the_holder_cannot_reach_stays_out() {
    for (layout, interruption, response) in cases().filter(|(it, ..)| it.pools[0] > 1) {
        let respond = |attempt: &Attempt| {
            response.when(attempt.is_holder && attempt.server == FIRST_SERVER.number)
        };
        let mut site = Site::new(&layout);
        site.run(PHASE, respond);
        site.take_holder_changes();

        interruption.apply(&mut site, &layout, respond);
        site.run(PHASE, respond);

        let case = format!("{interruption:?}, {response:?}, {layout:?}");
        assert_eq!(site.take_holder_changes(), [], "{case}");

        site.run(PHASE, |_| Healthy);
        assert_eq!(site.take_holder_changes(), [FIRST_SERVER], "{case}");
    }
}
