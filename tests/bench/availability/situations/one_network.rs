//! A cluster with a witness whose mesh shares the LAN with the VIP, and both kinds of cluster with
//! the `dedicated` lease profile. The README compares these rows with those of the pair.

use super::super::config::{Arbiter, Config};
use super::super::site::LB1;
use super::load::{WITH_PROCESS_EVENTS, end_tracked_process};
use super::network::split_lan;
use super::processes::{crash, freeze};
use super::{PROCESS_POLL, Situation};

const DEDICATED: Config = Config {
    lease_profile: "dedicated",
    ..Config::ONE_NETWORK
};

pub const SITUATIONS: &[Situation] = &[
    Situation::new(
        "one-net-crash",
        "one network; the holder loses power",
        |site| crash(site, &[LB1]),
    )
    .config(Config::ONE_NETWORK),
    Situation::new(
        "one-net-freeze",
        "one network; the holder's processes freeze",
        |site| freeze(site, LB1),
    )
    .config(Config::ONE_NETWORK),
    Situation::new("one-net-split", "one network; it splits", split_lan)
        .config(Config::ONE_NETWORK),
    Situation::new(
        "one-net-tracker",
        "one network; the holder's tracked process exits",
        end_tracked_process,
    )
    .config(WITH_PROCESS_EVENTS)
    .cause_of_miss(PROCESS_POLL),
    Situation::new(
        "dedicated-crash",
        "1 s lease, one network; the holder loses power",
        |site| crash(site, &[LB1]),
    )
    .config(DEDICATED),
    Situation::new(
        "dedicated-tie-crash",
        "1 s lease, tie-breaker, one network; the holder loses power",
        |site| crash(site, &[LB1]),
    )
    .config(Config {
        arbiter: Arbiter::TieBreaker,
        ..DEDICATED
    }),
];
