//! Runs random schedules of faults, and compares each director with itself checking alone.

use crate::site::Response::{Busy, ConnectTimeout, Healthy, Hung, Reset};
use crate::site::{Attempt, Layout, Response, Server, Site, Timers};
use crate::{PHASE, TIMERS};
use fastrand::Rng;
use hamesh_model::track::PathState;
use std::collections::{BTreeMap, BTreeSet};

const FAULTS_PER_SCHEDULE: usize = 5;
const MIN_UP: &str = "min_up = 1";
const SORRY_SERVER: &str = "quorum = 2\nsorry_server = '10.0.6.1:80'";

/// The lasting response of each server to each director.
struct Network {
    layout: Layout,
    racks: usize,
    /// The responses other than [`Healthy`].
    faults: BTreeMap<(usize, Server), Response>,
}

impl Network {
    fn servers(&self) -> Vec<Server> {
        let services = (0..).zip(&self.layout.pools);
        services
            .flat_map(|(service, size)| (0..*size).map(move |number| Server { service, number }))
            .collect()
    }

    fn response(&self, director: usize, server: Server) -> Response {
        self.faults
            .get(&(director, server))
            .copied()
            .unwrap_or(Healthy)
    }

    fn respond(&self, director: usize, attempt: &Attempt) -> Response {
        let server = Server {
            service: attempt.service,
            number: attempt.server,
        };
        self.response(director, server)
    }

    /// Adds a fault. The earlier ones usually stay.
    fn change(&mut self, random: &mut Rng) {
        if random.u8(..4) == 0 {
            self.faults.clear();
        }

        let servers = self.servers();
        let victim = random.usize(..self.layout.directors).min(random.usize(..3));
        let chosen = *random.choice(&servers).unwrap();
        let rack = random.usize(..self.racks);
        let response = random
            .choice([ConnectTimeout, ConnectTimeout, Hung, Busy, Reset, Healthy])
            .unwrap();
        let kind = random.u8(..7);

        for director in 0..self.layout.directors {
            for &server in &servers {
                let server_rack = usize::from(server.service + server.number) % self.racks;
                let is_affected = match kind {
                    0 => server == chosen,
                    1 => server.service == chosen.service && server != chosen,
                    2 => director == victim && server.service == chosen.service,
                    3 | 4 => director == victim,
                    5 => (director % self.racks == rack) != (server_rack == rack),
                    _ => random.bool(),
                };
                if is_affected {
                    self.faults.insert((director, server), response);
                }
            }
        }
    }

    /// The servers that `director` would use without peers.
    fn used_alone(&self, director: usize) -> BTreeSet<Server> {
        let mut site = Site::new(&Layout {
            directors: 1,
            ..self.layout.clone()
        });
        site.run(PHASE / 2, |attempt| self.respond(director, attempt));
        site.used_servers(0)
    }

    /// Whether `server` passes for most of the directors that get an answer, or for half of them.
    fn has_majority(&self, server: Server) -> bool {
        let responses = (0..self.layout.directors).map(|director| self.response(director, server));
        let answers = responses.filter(|response| response.is_answer());
        let passes = answers.clone().filter(|answer| *answer == Healthy).count();
        2 * passes >= answers.count()
    }

    /// Whether the majority overrules an answer that `director` gets in `service`.
    fn is_outvoted(&self, director: usize, service: u16) -> bool {
        let mut servers = self.servers().into_iter();
        self.layout.anycast
            && servers.any(|server| {
                let response = self.response(director, server);
                server.service == service
                    && response.is_answer()
                    && (response == Healthy) != self.has_majority(server)
            })
    }

    /// The servers that `director` uses, and that pass on it.
    fn served(&self, site: &Site, director: usize) -> BTreeSet<Server> {
        let mut used = site.used_servers(director);
        used.retain(|server| self.response(director, *server) == Healthy);
        used
    }

    /// Whether `director` uses no server, and `successor` serves one that it cannot reach.
    fn has_nothing_to_lose(&self, site: &Site, director: usize, successor: usize) -> bool {
        let is_missed = |server: &Server| {
            let response = self.response(director, *server);
            response == ConnectTimeout || (response == Hung && self.layout.anycast)
        };
        site.used_servers(director).is_empty() && self.served(site, successor).iter().any(is_missed)
    }
}

/// Shared health takes nothing from a director that it would serve alone.
fn assert_no_harm(network: &Network, site: &Site, director: usize) {
    let mut alone = network.used_alone(director);
    alone.retain(|server| !network.is_outvoted(director, server.service));
    assert!(
        site.path(director) != PathState::Yielding || alone.is_empty(),
        "director {director} yields, but alone it would use {alone:?}"
    );

    // A standby forwards nothing, and checks only its share.
    if network.layout.anycast || director == site.holder() {
        let mut used = site.used_servers(director);
        used.retain(|server| !network.is_outvoted(director, server.service));
        assert_eq!(used, alone, "the servers of director {director}");
    }
}

fn assert_required_moves(network: &Network, site: &Site) {
    if network.layout.anycast {
        for &director in &site.announcers {
            for &other in &site.announcers {
                assert!(
                    !network.has_nothing_to_lose(site, director, other),
                    "director {director} must withdraw in favour of {other}"
                );
            }
        }
    } else if let Some(successor) = site.successor() {
        assert!(
            !network.has_nothing_to_lose(site, site.holder(), successor),
            "the holder must yield to {successor}"
        );
    }
}

fn random_layout(random: &mut Rng, anycast: bool) -> Layout {
    let timers = if anycast {
        Timers::Toml
    } else {
        random.choice(TIMERS).unwrap()
    };
    let pools: Vec<_> = (0..random.u8(1..=3)).map(|_| random.u16(1..=4)).collect();
    let service_keys = match (timers, random.u8(..6)) {
        (Timers::Toml, 0) => MIN_UP,
        (Timers::Toml, 1) if pools[0] > 1 => SORRY_SERVER,
        _ => "",
    };

    Layout {
        directors: random.usize(2..=5),
        pools,
        timers,
        anycast,
        service_keys,
        check_revision: 0,
        preempt: random.bool(),
        seed: random.u64(..),
    }
}

/// Runs the schedules, of which there are more with `HAMESH_SIM_SCHEDULES`.
fn run_schedules(anycast: bool) {
    let count = std::env::var("HAMESH_SIM_SCHEDULES").map_or(60, |count| count.parse().unwrap());

    let mut yields = 0;
    for seed in 0..count {
        let mut random = Rng::with_seed(seed);
        let mut network = Network {
            layout: random_layout(&mut random, anycast),
            racks: random.usize(2..=3),
            faults: BTreeMap::new(),
        };
        let mut site = Site::new(&network.layout);

        for _ in 0..FAULTS_PER_SCHEDULE {
            network.change(&mut random);
            println!("seed {seed}: {:?}, {:?}", network.layout, network.faults);
            site.run(2 * PHASE, |it| network.respond(it.director, it));

            let changes = site.path_changes;
            site.run(PHASE / 2, |it| network.respond(it.director, it));
            assert_eq!(site.path_changes, changes, "the directors have not settled");

            assert_required_moves(&network, &site);
            for director in 0..network.layout.directors {
                assert_no_harm(&network, &site, director);
                yields += u64::from(site.path(director) == PathState::Yielding);
            }
        }
    }

    assert!(yields > count / 10, "only {yields} directors have yielded");
}

#[test]
fn exclusive_vip_moves_exactly_if_its_holder_has_nothing_to_lose() {
    run_schedules(false);
}

#[test]
fn anycast_director_withdraws_exactly_if_it_has_nothing_to_lose() {
    run_schedules(true);
}
