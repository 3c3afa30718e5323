//! Times the drains of one service, without I/O.
//!
//! Each director times a drain from the moment it first sees it, which needs no common clock. The
//! time of a server that DNS has dropped starts again for as long as the service needs that server.

use hamesh_config::ServiceConfig;
use hamesh_state::pool::{Pool, PoolChange};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::Instant;

/// How long a removed server drains if its service has no `drain_timeout`.
const DEFAULT_DRAIN_TIME: Duration = Duration::from_mins(5);

/// The timers of the draining servers of one service.
#[derive(Default)]
pub struct DrainTimers(BTreeMap<SocketAddr, DrainTimer>);

struct DrainTimer {
    /// The log index at which the drain began.
    since: u64,
    started: Instant,
}

impl DrainTimers {
    /// Follows the drains in `pool`, and returns the change that ends those whose time is over.
    ///
    /// `service` is `None` if it has left the configuration. `needed` has the servers that it uses
    /// or may have to use.
    pub fn update(
        &mut self,
        now: Instant,
        service: Option<&ServiceConfig>,
        pool: &Pool,
        needed: &BTreeSet<SocketAddr>,
    ) -> Option<PoolChange> {
        let timeout = service.and_then(|service| service.drain);
        let is_configured = |server| service.is_some_and(|service| service.has_server(server));

        let previous = std::mem::take(&mut self.0);
        let mut until = None;
        let mut kept = BTreeSet::new();
        for (&server, drain) in &pool.draining {
            let since = drain.since;
            let is_needed =
                pool.is_dropped(server) && needed.contains(&server) && !is_configured(server);
            let started = match previous.get(&server) {
                Some(timer) if timer.since == since && !is_needed => timer.started,
                Some(_) | None => now,
            };
            self.0.insert(server, DrainTimer { since, started });

            if is_needed || now - started < timeout.unwrap_or(DEFAULT_DRAIN_TIME) {
                kept.insert(server);
            } else {
                until = until.max(Some(since));
            }
        }

        let until = until?;
        let draining = pool.draining.keys().copied();
        Some(PoolChange::FinishDrains {
            until,
            kept,
            configured: draining.filter(|server| is_configured(*server)).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_state::pool::{Approval, Drain, ListedServer, Source};

    const DROPPED: u16 = 1;
    const REMOVED: u16 = 2;

    fn server(port: u16) -> SocketAddr {
        SocketAddr::from(([10, 0, 5, 1], port))
    }

    /// A pool from which DNS has dropped one server, and an operator has then removed another.
    struct Fixture {
        start: Instant,
        pool: Pool,
        timers: DrainTimers,
    }

    impl Fixture {
        fn new() -> Self {
            let entry = ListedServer {
                weight: None,
                priority: 0,
                approval: Approval::default(),
            };

            let mut pool = Pool::default();
            for (port, source) in [
                (DROPPED, Source::Dns("app:80".into())),
                (REMOVED, Source::Operator),
            ] {
                let drain = Drain {
                    since: port.into(),
                    former: Some((source, entry)),
                };
                pool.draining.insert(server(port), drain);
            }

            Self {
                start: Instant::now(),
                pool,
                timers: DrainTimers::default(),
            }
        }

        /// Returns the ports that still drain at `second`.
        fn draining_at(&mut self, second: u64, needed: &[u16]) -> Vec<u16> {
            let now = self.start + Duration::from_secs(second);
            let needed = needed.iter().copied().map(server).collect();
            if let Some(change) = self.timers.update(now, None, &self.pool, &needed) {
                self.pool.apply(&change, 9).unwrap();
            }

            self.pool.draining.keys().map(SocketAddr::port).collect()
        }
    }

    #[test]
    fn drains_end_after_the_timeout() {
        let mut fixture = Fixture::new();
        assert_eq!(fixture.draining_at(0, &[]), [DROPPED, REMOVED]);
        assert_eq!(fixture.draining_at(299, &[]), [DROPPED, REMOVED]);
        assert!(fixture.draining_at(300, &[]).is_empty());
    }

    #[test]
    fn dropped_server_drains_for_a_whole_timeout_after_it_was_last_needed() {
        let mut fixture = Fixture::new();
        fixture.draining_at(0, &[]);
        assert_eq!(fixture.draining_at(900, &[DROPPED, REMOVED]), [DROPPED]);
        assert_eq!(fixture.draining_at(1199, &[]), [DROPPED]);
        assert!(fixture.draining_at(1200, &[]).is_empty());
    }

    #[test]
    fn new_drain_of_a_server_has_a_new_timer() {
        let mut fixture = Fixture::new();
        fixture.draining_at(0, &[]);
        fixture
            .pool
            .draining
            .get_mut(&server(REMOVED))
            .unwrap()
            .since = 5;
        assert_eq!(fixture.draining_at(300, &[]), [REMOVED]);
    }
}
