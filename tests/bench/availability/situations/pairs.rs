//! Two directors without a witness. The rows in the other files show the pair with a witness.

use super::super::config::{Arbiter, Config, Storage};
use super::super::rating::Exception;
use super::super::site::{LB1, LB2, Site, WITNESS};
use super::disks::{repair_disks, with_flushes};
use super::load::{WITH_PROCESS_EVENTS, WITH_TRACKED_FILE, end_tracked_process};
use super::network::{
    answer_arp_from_table, block_lan_port, block_vrrp, crash_behind_arp_limit, cut_mesh,
    lose_lan_carrier, lose_packets, split_lan, split_lan_around_gateway, unplug,
};
use super::processes::{crash, freeze, kill_holder, power_cut, stop};
use super::{
    FAULT_DURATION, MoveKind, PROCESS_POLL, Play, SILENT_PORT_WAIT, Situation, TIE_BREAKER_WAIT,
};
use anyhow::Result;
use hamesh_lab::disk::Flush;
use std::fs;
use std::time::Duration;

/// The length of a tracker's failure that ends while the disks still hang.
const BRIEF_FAILURE: Duration = Duration::from_secs(2);

const RESTART_WAIT: &str = "After a restart, the previous lease must expire first.";

pub const SITUATIONS: &[Situation] = &[
    one_network(
        "tie-one-net-stop",
        "tie-breaker, one network; the holder is stopped",
        |site| stop(site, LB1),
    )
    .with_waiting_client(MoveKind::Handover),
    one_network(
        "tie-one-net-crash",
        "tie-breaker, one network; the holder loses power",
        |site| crash(site, &[LB1]),
    )
    .with_waiting_client(MoveKind::Crash)
    .cause_of_miss(TIE_BREAKER_WAIT),
    one_network(
        "tie-one-net-kill",
        "tie-breaker, one network; all processes of the holder are killed",
        kill_holder,
    ),
    one_network(
        "tie-one-net-freeze",
        "tie-breaker, one network; the holder's processes freeze",
        |site| freeze(site, LB1),
    ),
    one_network(
        "tie-one-net-standby-crash",
        "tie-breaker, one network; the standby loses power",
        |site| crash(site, &[LB2]),
    ),
    one_network(
        "tie-one-net-carrier",
        "tie-breaker, one network; the holder's link loses its carrier",
        lose_lan_carrier,
    )
    .cause_of_miss(TIE_BREAKER_WAIT),
    one_network(
        "tie-one-net-silent",
        "tie-breaker, one network; the holder's port stops forwarding",
        block_lan_port,
    )
    .cause_of_miss(TIE_BREAKER_WAIT),
    one_network(
        "tie-one-net-split",
        "tie-breaker, one network; it splits, with the tie-breaker beside the standby",
        split_lan,
    ),
    one_network(
        "tie-one-net-split-gateway",
        "tie-breaker, one network; it splits, and a redundant gateway answers in both halves",
        split_lan_around_gateway,
    )
    .cause_of_two_owners(
        "Each director reaches the tie-breaker and not its peer, so each serves its half. A witness \
         or a second mesh link prevents that.",
    ),
    one_network(
        "tie-one-net-loss",
        "tie-breaker, one network; 10 % loss",
        lose_packets,
    ),
    one_network(
        "tie-one-net-power-cut",
        "tie-breaker, one network; all hosts lose power",
        power_cut,
    )
    .cause_of_miss(RESTART_WAIT),
    one_network(
        "tie-one-net-breaker-crash",
        "one network; the tie-breaker loses power",
        |site| crash(site, &[WITNESS]),
    ),
    Situation::new(
        "tie-one-net-tracker",
        "tie-breaker, one network; the holder's tracked process exits",
        end_tracked_process,
    )
    .config(Config {
        arbiter: Arbiter::TieBreaker,
        ..WITH_PROCESS_EVENTS
    })
    .cause_of_miss(PROCESS_POLL),
    tie_breaker(
        "tie-holder-stop",
        "tie-breaker; the holder is stopped",
        |site| stop(site, LB1),
    )
    .with_waiting_client(MoveKind::Handover),
    tie_breaker(
        "tie-holder-crash",
        "tie-breaker; the holder loses power",
        |site| crash(site, &[LB1]),
    )
    .cause_of_miss(TIE_BREAKER_WAIT),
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
    )
    .cause_of_miss(SILENT_PORT_WAIT),
    tie_breaker(
        "tie-unplugged",
        "tie-breaker; both links of the holder lose their carrier",
        |site| unplug(site, LB1),
    )
    .cause_of_miss(TIE_BREAKER_WAIT),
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
    )
    .cause_of_miss(TIE_BREAKER_WAIT),
    tie_breaker(
        "tie-arp-answered",
        "tie-breaker; the holder loses power, and the switch answers ARP for it",
        |site| {
            answer_arp_from_table(site);
            crash(site, &[LB1])
        },
    )
    .cause_of_miss(TIE_BREAKER_WAIT),
    tie_breaker(
        "tie-power-cut",
        "tie-breaker; all hosts lose power",
        power_cut,
    )
    .cause_of_miss(RESTART_WAIT),
    tie_breaker(
        "tie-two-crashes",
        "the standby and the tie-breaker lose power",
        |site| crash(site, &[LB2, WITNESS]),
    )
    .majority_unreachable(FAULT_DURATION),
    bad_disk(
        "tie-hung-holder-fault",
        "tie-breaker; the holder's disk hangs, and its tracker fails",
        |site| fail_tracker(site, &[LB1], Flush::Hung),
    ),
    bad_disk(
        "tie-failed-holder-fault",
        "tie-breaker; the holder's disk returns errors, and its tracker fails",
        |site| fail_tracker(site, &[LB1], Flush::Failing),
    ),
    bad_disk(
        "tie-failed-holder-stop",
        "tie-breaker; the holder's disk returns errors, and it is stopped",
        |site| stop_holder(site, &[LB1], Flush::Failing),
    ),
    bad_disk(
        "tie-failed-standby-fault",
        "tie-breaker; the standby's disk returns errors; the holder's tracker fails",
        |site| fail_tracker(site, &[LB2], Flush::Failing),
    ),
    bad_disk(
        "tie-failed-standby-stop",
        "tie-breaker; the standby's disk returns errors; the holder is stopped",
        |site| stop_holder(site, &[LB2], Flush::Failing),
    ),
    bad_disk(
        "tie-hung-disks-fault",
        "tie-breaker; both disks hang; the holder's tracker fails for 2 s",
        fail_tracker_briefly,
    ),
    bad_disk(
        "tie-hung-disks-stop",
        "tie-breaker; both disks hang; the holder is stopped",
        |site| stop_holder(site, &[LB1, LB2], Flush::Hung),
    ),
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

const fn one_network(name: &'static str, description: &'static str, play: Play) -> Situation {
    Situation::new(name, description, play).config(Config {
        arbiter: Arbiter::TieBreaker,
        ..Config::ONE_NETWORK
    })
}

const fn power_fencing(name: &'static str, description: &'static str, play: Play) -> Situation {
    Situation::new(name, description, play).config(Config {
        arbiter: Arbiter::PowerFencing,
        ..Config::DEFAULT
    })
}

const fn bad_disk(name: &'static str, description: &'static str, play: Play) -> Situation {
    Situation::new(name, description, play)
        .config(Config {
            arbiter: Arbiter::TieBreaker,
            storage: Storage::Faulty,
            ..WITH_TRACKED_FILE
        })
        .exception(Exception::PairOnBadDisk)
}

fn set_tracker_failed(site: &Site, has_failed: bool) -> Result<()> {
    let value = if has_failed { "1" } else { "0" };
    Ok(fs::write(site.run_file(LB1, "failed"), value)?)
}

fn fail_tracker(site: &mut Site, bad_disks: &[usize], flush: Flush) -> Result<()> {
    with_flushes(site, bad_disks, flush, |site| {
        set_tracker_failed(site, true)
    })?;

    repair_disks(site)?;
    set_tracker_failed(site, false)
}

fn fail_tracker_briefly(site: &mut Site) -> Result<()> {
    with_flushes(site, &[LB1, LB2], Flush::Hung, |site| {
        set_tracker_failed(site, true)?;
        site.wait(BRIEF_FAILURE)?;
        set_tracker_failed(site, false)
    })?;

    repair_disks(site)
}

fn stop_holder(site: &mut Site, bad_disks: &[usize], flush: Flush) -> Result<()> {
    with_flushes(site, bad_disks, flush, |site| site.stop(LB1))?;

    repair_disks(site)?;
    site.start(LB1)
}
