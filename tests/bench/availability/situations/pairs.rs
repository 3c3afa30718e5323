//! Two directors without a witness. The rows in the other files show the pair with a witness.

use super::super::config::{Arbiter, Config};
use super::super::site::{LB1, LB2, WITNESS};
use super::network::{
    answer_arp_from_table, block_lan_port, block_vrrp, crash_behind_arp_limit, cut_mesh,
    lose_lan_carrier, split_lan, unplug,
};
use super::processes::{crash, freeze, kill_holder, power_cut, stop};
use super::{FAULT_DURATION, Play, Situation};

pub const SITUATIONS: &[Situation] = &[
    tie_breaker(
        "tie-holder-stop",
        "tie-breaker; the holder is stopped",
        |site| stop(site, LB1),
    ),
    tie_breaker(
        "tie-holder-crash",
        "tie-breaker; the holder loses power",
        |site| crash(site, &[LB1]),
    ),
    tie_breaker(
        "tie-holder-kill",
        "tie-breaker; all processes of the holder are killed",
        kill_holder,
    ),
    tie_breaker(
        "tie-holder-freeze",
        "tie-breaker; the holder's processes freeze",
        |site| freeze(site, LB1),
    ),
    tie_breaker(
        "tie-standby-crash",
        "tie-breaker; the standby loses power",
        |site| crash(site, &[LB2]),
    ),
    tie_breaker("tie-breaker-crash", "the tie-breaker loses power", |site| {
        crash(site, &[WITNESS])
    }),
    tie_breaker(
        "tie-lan-carrier",
        "tie-breaker; the holder's LAN link loses its carrier",
        lose_lan_carrier,
    ),
    tie_breaker(
        "tie-lan-silent",
        "tie-breaker; the holder's LAN port stops forwarding",
        block_lan_port,
    ),
    tie_breaker(
        "tie-unplugged",
        "tie-breaker; both links of the holder lose their carrier",
        |site| unplug(site, LB1),
    ),
    tie_breaker("tie-mesh-cut", "tie-breaker; the mesh is blocked", |site| {
        cut_mesh(site, LB1)
    }),
    tie_breaker(
        "tie-vrrp-blocked",
        "tie-breaker; a filter drops VRRP",
        block_vrrp,
    ),
    tie_breaker(
        "tie-lan-split",
        "the LAN splits, with the tie-breaker beside the standby",
        split_lan,
    ),
    tie_breaker(
        "tie-arp-limit",
        "tie-breaker; the holder loses power behind a switch that allows 15 ARP packets a second",
        crash_behind_arp_limit,
    ),
    tie_breaker(
        "tie-arp-answered",
        "tie-breaker; the holder loses power, and the switch answers ARP for it",
        |site| {
            answer_arp_from_table(site);
            crash(site, &[LB1])
        },
    ),
    tie_breaker(
        "tie-power-cut",
        "tie-breaker; all hosts lose power",
        power_cut,
    ),
    tie_breaker(
        "tie-two-crashes",
        "the standby and the tie-breaker lose power",
        |site| crash(site, &[LB2, WITNESS]),
    )
    .majority_unreachable(FAULT_DURATION),
    power_fencing(
        "power-holder-stop",
        "power fencing; the holder is stopped",
        |site| stop(site, LB1),
    ),
    power_fencing(
        "power-holder-crash",
        "power fencing; the holder crashes",
        |site| crash(site, &[LB1]),
    )
    .cause_of_miss(
        "The standby waits for a lease plus `power_fencing.delay`, and runs the agent twice.",
    ),
    power_fencing(
        "power-standby-crash",
        "power fencing; the standby crashes",
        |site| crash(site, &[LB2]),
    ),
    power_fencing(
        "power-mesh-cut",
        "power fencing; the mesh is blocked",
        |site| cut_mesh(site, LB1),
    ),
];

const fn tie_breaker(name: &'static str, description: &'static str, play: Play) -> Situation {
    Situation::new(name, description, play).config(Config {
        arbiter: Arbiter::TieBreaker,
        ..Config::DEFAULT
    })
}

const fn power_fencing(name: &'static str, description: &'static str, play: Play) -> Situation {
    Situation::new(name, description, play).config(Config {
        arbiter: Arbiter::PowerFencing,
        ..Config::DEFAULT
    })
}
