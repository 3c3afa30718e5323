//! Faults of the disk that holds hamesh's data. keepalived stores nothing, so only the other steps
//! affect it.

use super::super::config::{Arbiter, Config, Storage};
use super::super::rating::Exception;
use super::super::site::{LB1, LB2, NODES, Site, WITNESS};
use super::processes::{power_cut, restart_in_turn};
use super::{FAULT_DURATION, Play, Situation, TIE_BREAKER_WAIT};
use anyhow::{Context, Result, ensure};
use hamesh_lab::disk::{Flush, LoopDisk, Snapshot, affected_flushes, set_flush};
use hamesh_lab::status::Status;
use std::fs;
use std::time::{Duration, Instant};

const FAULTY_DISKS: Config = Config {
    storage: Storage::Faulty,
    ..Config::DEFAULT
};
const EXT4_DISKS: Config = Config {
    storage: Storage::Ext4,
    ..Config::DEFAULT
};
const PAIR_WITH_FAULTY_DISKS: Config = Config {
    arbiter: Arbiter::TieBreaker,
    ..FAULTY_DISKS
};
const SLOW: Flush = Flush::Delayed(Duration::from_millis(100));
const VERY_SLOW: Flush = Flush::Delayed(Duration::from_secs(1));
/// Prolongs a cold start on [`VERY_SLOW`] disks, so that it ends within the measurement even if the
/// leader changes.
const SECOND_ELECTION_TIME: Duration = Duration::from_secs(20);

/// The time that a node gets to repair itself before the next fault.
const REPAIR_TIME: Duration = Duration::from_secs(7);
/// Enough log entries to need new blocks.
const MANY_ENTRIES: usize = 50;
const FEW_ENTRIES: usize = 5;
/// Commands can take many seconds each when a disk has failed.
const WRITE_TIME: Duration = Duration::from_secs(8);
const SECTOR_BYTES: usize = 512;

pub const SITUATIONS: &[Situation] = &[
    Situation::new(
        "slow-disks-restart",
        "100 ms per flush; all nodes are restarted in turn",
        |site| with_flushes(site, &NODES, SLOW, restart_in_turn),
    )
    .config(FAULTY_DISKS),
    Situation::new(
        "slow-disks-crash",
        "1 s per flush; the holder loses power",
        |site| with_flushes(site, &NODES, VERY_SLOW, Site::crash_holder),
    )
    .config(FAULTY_DISKS),
    Situation::new(
        "slow-disks-power-cut",
        "1 s per flush; all nodes lose power",
        |site| {
            with_flushes(site, &NODES, VERY_SLOW, power_cut)?;
            site.wait(SECOND_ELECTION_TIME)
        },
    )
    .config(FAULTY_DISKS)
    .exception(Exception::SlowColdStart),
    Situation::new(
        "full-disks-crash",
        "all disks are full; the holder loses power",
        |site| {
            fill_disks(site)?;
            site.crash_holder()
        },
    )
    .config(FAULTY_DISKS),
    Situation::new(
        "full-disks-restart",
        "all disks are full; all nodes are restarted in turn",
        |site| {
            fill_disks(site)?;
            restart_in_turn(site)
        },
    )
    .config(FAULTY_DISKS),
    Situation::new("hung-disks", "all disks hang", |site| {
        interrupt_disks(site, &NODES, Flush::Hung)
    })
    .config(FAULTY_DISKS),
    Situation::new(
        "failed-disks",
        "the disks of the standby and the witness return errors",
        |site| interrupt_disks(site, &[LB2, WITNESS], Flush::Failing),
    )
    .config(FAULTY_DISKS),
    Situation::new(
        "hung-disk-crash",
        "the standby's disk hangs; the holder loses power",
        crash_with_hung_standby,
    )
    .config(FAULTY_DISKS),
    Situation::new(
        "hung-disks-crash",
        "all disks hang; the holder loses power",
        crash_with_hung_disks,
    )
    .config(FAULTY_DISKS),
    Situation::new(
        "hung-disks-leader-crash",
        "the same, and the holder is the Raft leader",
        |site| {
            make_holder_lead(site)?;
            crash_with_hung_disks(site)
        },
    )
    .config(FAULTY_DISKS),
    Situation::new(
        "frozen-disks-crash",
        "the other file systems are frozen; the holder loses power",
        crash_with_frozen_disks,
    )
    .config(EXT4_DISKS),
    Situation::new(
        "tie-slow-disks-crash",
        "tie-breaker; 1 s per flush; the holder loses power",
        |site| with_flushes(site, &[LB1, LB2], VERY_SLOW, Site::crash_holder),
    )
    .cause_of_miss(TIE_BREAKER_WAIT)
    .config(PAIR_WITH_FAULTY_DISKS),
    Situation::new(
        "tie-hung-disks-crash",
        "tie-breaker; both disks hang; the holder loses power",
        |site| {
            with_flushes(site, &[LB1, LB2], Flush::Hung, Site::crash_holder)?;
            repair_disks(site)
        },
    )
    .cause_of_miss(TIE_BREAKER_WAIT)
    .config(PAIR_WITH_FAULTY_DISKS),
    Situation::new(
        "reverted-standby",
        "the standby is reverted to a snapshot; the holder loses power",
        revert_standby,
    ),
    Situation::new(
        "reverted-directors",
        "both directors are reverted to snapshots, 7 s apart",
        revert_directors,
    ),
    Situation::new(
        "reverted-together",
        "both directors are reverted at once; `recover` follows",
        revert_together,
    )
    .cause_of_miss(
        "No quorum is left, so the VIP is down until the operator has run `hamesh recover`.",
    ),
    Situation::new(
        "damaged-log",
        "the standby's log is damaged; the holder loses power",
        damage_log,
    ),
    Situation::new(
        "flipped-bit",
        "one bit of the standby's `node.toml` is flipped",
        flip_bit,
    ),
];

/// Appends to the Raft log, until a command fails or the time is up.
fn write_entries(site: &mut Site, count: usize) {
    let deadline = Instant::now() + WRITE_TIME;
    for _ in 0..count {
        let succeeded = site.run_command(LB1, &["token"]);
        if !succeeded || Instant::now() > deadline {
            break;
        }
    }
}

/// The fault lasts beyond the steps.
pub fn with_flushes(site: &mut Site, nodes: &[usize], flush: Flush, steps: Play) -> Result<()> {
    for &node in nodes {
        set_flush(site.host(node), flush)?;
    }
    steps(site)?;
    site.wait(FAULT_DURATION)?;

    let is_effective = site.cluster().is_none()
        || nodes
            .iter()
            .any(|&node| affected_flushes(site.host(node)) > 0);
    ensure!(is_effective, "the disk fault affected no flush");
    Ok(())
}

pub fn repair_disks(site: &mut Site) -> Result<()> {
    site.record_fault_end();
    NODES
        .into_iter()
        .try_for_each(|node| set_flush(site.host(node), Flush::Normal))
}

fn interrupt_disks(site: &mut Site, nodes: &[usize], flush: Flush) -> Result<()> {
    with_flushes(site, nodes, flush, |site| {
        write_entries(site, 1);
        Ok(())
    })?;
    repair_disks(site)
}

fn crash_with_hung_standby(site: &mut Site) -> Result<()> {
    with_flushes(site, &[LB2], Flush::Hung, |site| {
        write_entries(site, FEW_ENTRIES);
        site.crash_holder()
    })?;
    repair_disks(site)
}

fn crash_with_hung_disks(site: &mut Site) -> Result<()> {
    with_flushes(site, &NODES, Flush::Hung, Site::crash_holder)?;
    repair_disks(site)
}

/// A process cannot be killed while it writes to a frozen file system, so the holder's is not
/// frozen.
fn crash_with_frozen_disks(site: &mut Site) -> Result<()> {
    let _frozen = [LB2, WITNESS]
        .into_iter()
        .filter_map(|node| site.loop_disk(node))
        .map(LoopDisk::freeze)
        .collect::<Result<Vec<_>>>()?;

    site.crash_holder()?;
    site.keep_fault(FAULT_DURATION)
}

/// The holder leads while the other nodes are drained, and for a short time afterwards.
fn make_holder_lead(site: &Site) -> Result<()> {
    let Some(cluster) = site.cluster() else {
        return Ok(());
    };
    let leads = |status: &Status| status.cluster.leader.as_deref() == Some(cluster.name(LB1));
    let has_heir = |status: &Status| status.vip().is_some_and(|vip| vip.heir.is_some());

    for node in [LB2, WITNESS] {
        cluster.command(LB1, &["node", "drain", "--force", cluster.name(node)])?;
    }
    cluster.wait(LB1, "lb1 to lead", leads)?;

    cluster.command(LB1, &["node", "undrain", cluster.name(LB2)])?;
    let status = cluster.wait(LB2, "lb2 to be the heir", has_heir)?;
    ensure!(leads(&status), "lb1 no longer leads");
    Ok(())
}

fn fill_disks(site: &mut Site) -> Result<()> {
    for disk in site.disks() {
        disk.fill()?;
    }
    write_entries(site, MANY_ENTRIES);
    Ok(())
}

fn take_snapshot(site: &Site, node: usize) -> Result<Option<Snapshot>> {
    site.cluster()
        .map(|cluster| Snapshot::take(&cluster.data_dir(node)))
        .transpose()
}

/// The node must be powered off.
fn boot_from(site: &mut Site, node: usize, snapshot: Option<Snapshot>) -> Result<()> {
    if let Some(snapshot) = snapshot {
        snapshot.revert()?;
    }
    site.power_on(node)
}

/// The snapshot is of the running daemon, so only its log is outdated.
fn revert_standby(site: &mut Site) -> Result<()> {
    let snapshot = take_snapshot(site, LB2)?;
    write_entries(site, FEW_ENTRIES);

    site.power_off(LB2)?;
    boot_from(site, LB2, snapshot)?;
    site.wait(REPAIR_TIME)?;

    site.crash_holder()
}

/// Each daemon is restarted after its snapshot, as when its machine is patched.
fn take_outdated_snapshots(site: &mut Site) -> Result<[(usize, Option<Snapshot>); 2]> {
    let snapshots = [
        (LB2, take_snapshot(site, LB2)?),
        (LB1, take_snapshot(site, LB1)?),
    ];
    for node in [LB2, LB1] {
        site.restart(node)?;
        site.wait(FAULT_DURATION)?;
    }
    Ok(snapshots)
}

fn revert_directors(site: &mut Site) -> Result<()> {
    for (node, snapshot) in take_outdated_snapshots(site)? {
        site.stop(node)?;
        site.power_off(node)?;
        boot_from(site, node, snapshot)?;
        site.wait(REPAIR_TIME)?;
    }
    Ok(())
}

fn revert_together(site: &mut Site) -> Result<()> {
    let snapshots = take_outdated_snapshots(site)?;
    site.power_off(LB2)?;
    site.power_off(LB1)?;
    for (node, snapshot) in snapshots {
        boot_from(site, node, snapshot)?;
    }
    site.keep_fault(FAULT_DURATION)?;

    site.run_command(LB1, &["recover", "--yes"]);
    site.start(LB1)
}

/// Restarts the standby with a changed file in its data directory.
fn corrupt_standby(
    site: &mut Site,
    name: &str,
    corrupt: fn(&mut [u8]) -> Result<()>,
) -> Result<()> {
    site.stop(LB2)?;
    if let Some(cluster) = site.cluster() {
        let file = cluster.data_dir(LB2).join(name);
        let mut bytes = fs::read(&file).with_context(|| file.display().to_string())?;
        corrupt(&mut bytes)?;
        fs::write(&file, bytes)?;
    }
    site.start(LB2)
}

fn damage_log(site: &mut Site) -> Result<()> {
    corrupt_standby(site, "raft.redb", |bytes| {
        for byte in bytes.iter_mut().step_by(SECTOR_BYTES) {
            *byte ^= 1;
        }
        Ok(())
    })?;
    site.wait(REPAIR_TIME)?;
    site.crash_holder()
}

/// The standby then appears to belong to a later epoch than the others.
fn flip_bit(site: &mut Site) -> Result<()> {
    const KEY: &str = "log_origin = ";
    corrupt_standby(site, "node.toml", |bytes| {
        let position = str::from_utf8(bytes)?
            .find(KEY)
            .context("node.toml has no log_origin")?;
        bytes[position + KEY.len()] ^= 1;
        Ok(())
    })?;
    site.wait(FAULT_DURATION)
}
