//! Daemons that stop, die or hang, and machines that lose power.

use super::super::site::{LB1, LB2, NODES, Site, WITNESS};
use super::{FAULT_DURATION, MoveKind, Situation};
use anyhow::Result;
use std::time::Duration;

/// The time between two restarts. The restarted node has rejoined by then.
const RESTART_SPACING: Duration = Duration::from_secs(4);

pub const SITUATIONS: &[Situation] = &[
    Situation::new("holder-stop", "the holder is stopped", |site| {
        stop(site, LB1)
    })
    .with_waiting_client(MoveKind::Handover),
    Situation::new("holder-restart", "the holder is restarted", |site| {
        site.restart(LB1)
    })
    .with_waiting_client(MoveKind::Handover),
    Situation::new(
        "holder-upgrade",
        "`hamesh upgrade`, or a restart of keepalived",
        |site| site.upgrade(LB1),
    )
    .with_waiting_client(MoveKind::Handover),
    Situation::new("holder-crash", "the holder loses power", |site| {
        crash(site, &[LB1])
    }),
    Situation::new(
        "holder-kill",
        "all processes of the holder are killed",
        kill_holder,
    ),
    Situation::new(
        "holder-child-kill",
        "the holder's child process is killed",
        |site| site.kill_child(LB1),
    ),
    Situation::new("holder-freeze", "the holder's processes freeze", |site| {
        freeze(site, LB1)
    }),
    Situation::new("standby-stop", "the standby is stopped", |site| {
        stop(site, LB2)
    }),
    Situation::new("standby-crash", "the standby loses power", |site| {
        crash(site, &[LB2])
    }),
    Situation::new("standby-freeze", "the standby's processes freeze", |site| {
        freeze(site, LB2)
    }),
    Situation::new("witness-crash", "the witness loses power", |site| {
        crash(site, &[WITNESS])
    }),
    Situation::new("witness-freeze", "the witness's processes freeze", |site| {
        freeze(site, WITNESS)
    }),
    Situation::new(
        "rolling-restart",
        "all nodes are restarted in turn",
        restart_in_turn,
    )
    .with_waiting_client(MoveKind::Handover),
    Situation::new("power-cut", "all nodes lose power", power_cut),
    Situation::new(
        "two-crashes",
        "the holder and the witness lose power",
        |site| crash(site, &[LB1, WITNESS]),
    )
    .majority_unreachable(FAULT_DURATION),
    Situation::new(
        "stop-without-witness",
        "the standby is stopped while the witness is off",
        stop_without_witness,
    ),
];

pub fn stop(site: &mut Site, node: usize) -> Result<()> {
    site.stop(node)?;
    site.keep_fault(FAULT_DURATION)?;
    site.start(node)
}

pub fn crash(site: &mut Site, nodes: &[usize]) -> Result<()> {
    for &node in nodes {
        site.power_off(node)?;
    }
    site.keep_fault(FAULT_DURATION)?;
    for &node in nodes {
        site.power_on(node)?;
    }
    Ok(())
}

pub fn power_cut(site: &mut Site) -> Result<()> {
    crash(site, &NODES)
}

pub fn kill_holder(site: &mut Site) -> Result<()> {
    site.kill(LB1)?;
    site.keep_fault(FAULT_DURATION)?;
    site.start(LB1)
}

pub fn freeze(site: &mut Site, node: usize) -> Result<()> {
    site.freeze(node)?;
    site.keep_fault(FAULT_DURATION)?;
    site.thaw(node)
}

pub fn restart_in_turn(site: &mut Site) -> Result<()> {
    for node in [WITNESS, LB2] {
        site.restart(node)?;
        site.wait(RESTART_SPACING)?;
    }
    site.restart(LB1)
}

fn stop_without_witness(site: &mut Site) -> Result<()> {
    site.power_off(WITNESS)?;
    site.wait(FAULT_DURATION)?;
    stop(site, LB2)
}
