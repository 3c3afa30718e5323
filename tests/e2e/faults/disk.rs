//! Disks that are slow, full, failed or damaged. The data directory is moved to an ext4 file system
//! on a loop device.

use super::cgroup::{self, Cgroup};
use super::fixture::{Fixture, LB1, LB2, LB3, LEASE, NODES, SOAK_DURATION, Scenario, scenario};
use super::members::append_entries;
use super::stalled::{Trigger, expect_handover, make_holder_lead};
use crate::harness::{TestCase, seed};
use anyhow::{Context, Result, ensure};
use hamesh_lab::GROUP;
use hamesh_lab::cluster::WITNESS;
use hamesh_lab::disk::LoopDisk;
use hamesh_lab::status::{Status, VipStatus};
use hamesh_lab::wait::{TIMEOUT, wait_for, wait_until};
use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// At this rate a flush takes about 200 ms.
const SLOW_WRITES_PER_SECOND: u32 = 12;
const RAFT_STORE: &str = "raft.redb";

pub fn cases() -> Vec<TestCase> {
    vec![
        disk_scenario(
            "full_disks_on_all_nodes_stop_no_failover_or_restart",
            full_disks,
        ),
        disk_scenario(
            "heir_replaces_leading_holder_with_all_disks_frozen",
            frozen_survivors,
        ),
        disk_scenario("idle_voter_with_hung_disk_is_reported", hung_voter_disk),
        scenario(
            "existing_data_directory_is_made_private",
            open_data_directory,
        )
        .full(),
        disk_scenario("holder_with_stalled_disk_is_replaced_on_move", |f| {
            stalled_holder_disk(f, false, Trigger::Move)
        }),
        disk_scenario("holder_with_stalled_disk_is_replaced_on_lan_failure", |f| {
            stalled_holder_disk(f, false, Trigger::LanFailure)
        }),
        disk_scenario("leading_holder_with_stalled_disk_is_replaced", |f| {
            stalled_holder_disk(f, true, Trigger::LinkDown)
        }),
        disk_scenario("failed_disk_on_leader_moves_no_vip", failed_leader_disk),
        disk_scenario("damaged_or_outdated_store_is_refused", damaged_store),
        disk_scenario("power_loss_on_all_nodes_forgets_no_token", power_loss),
        disk_scenario("slow_disk_on_holder_and_leader_moves_no_vip", slow_disks)
            .needs(&[cgroup::BLKIO]),
        disk_scenario(
            "stalled_disk_on_holder_and_leader_moves_no_vip",
            stalled_disks,
        ),
        disk_scenario(
            "holder_with_failed_disk_is_replaced_on_lower_priority",
            failed_holder_disk,
        ),
    ]
}

fn disk_scenario(name: &str, body: impl Scenario) -> TestCase {
    scenario(name, body)
        .needs(&["mkfs.ext4", "xfs_io", "fsfreeze"])
        .needs_root()
        .full()
}

/// Restarts `node` with its data on a new disk, and waits until the cluster is in its initial state
/// again.
fn attach_disk(fixture: &mut Fixture, node: usize) -> Result<LoopDisk> {
    let spare = find_spare(fixture)?;
    fixture.cluster.stop(node)?;
    let disk = LoopDisk::mount(&fixture.cluster.data_dir(node))?;
    fixture.recover()?;

    // The spare has taken the vote of the stopped node, and returns it in the same way.
    if find_spare(fixture)? != spare {
        fixture.cluster.stop(spare)?;
        fixture.recover()?;
    }

    fixture.wait_leader(WITNESS)?;
    Ok(disk)
}

/// Returns the node that is not a Raft voter. This waits for the end of a membership change,
/// during which all four nodes are voters.
fn find_spare(fixture: &Fixture) -> Result<usize> {
    let status = fixture.cluster.wait(WITNESS, "a spare", |status| {
        status.nodes.iter().any(|node| !node.voter)
    })?;
    let spare = status.nodes.iter().find(|node| !node.voter);
    let name = &spare.context("every node votes")?.name;

    let is_named = |node: &usize| fixture.cluster.name(*node) == name;
    NODES.into_iter().find(is_named).context("an unknown node")
}

fn attach_disks(fixture: &mut Fixture, nodes: &[usize]) -> Result<Vec<LoopDisk>> {
    nodes
        .iter()
        .map(|&node| attach_disk(fixture, node))
        .collect()
}

/// Makes the nodes write to their Raft logs. The entry may fail to commit because of the disk
/// fault.
fn propose_entry(fixture: &Fixture) {
    drop(fixture.cluster.command(LB2, &["token"]));
}

fn slow_disks(fixture: &mut Fixture) -> Result<()> {
    let nodes = [LB1, WITNESS];
    let disks = attach_disks(fixture, &nodes)?;
    fixture.expect_undisturbed(|fixture| {
        let group = Cgroup::new(cgroup::BLKIO)?;
        for (&node, disk) in nodes.iter().zip(&disks) {
            let device = disk.device_number()?;
            group.set(
                "blkio.throttle.write_iops_device",
                &format!("{device} {SLOW_WRITES_PER_SECOND}"),
            )?;
            group.add(fixture.cluster.process(node)?)?;
        }
        let start = Instant::now();
        group.write_synchronously(
            &disks[0].mount_point().join("probe"),
            2 * SLOW_WRITES_PER_SECOND,
        )?;
        ensure!(
            start.elapsed() > Duration::from_secs(1),
            "the disk is not throttled"
        );
        while start.elapsed() < SOAK_DURATION {
            propose_entry(fixture);
        }
        Ok(())
    })
}

fn stalled_disks(fixture: &mut Fixture) -> Result<()> {
    let disks = attach_disks(fixture, &[LB1, WITNESS])?;
    fixture.expect_undisturbed(|fixture| {
        let frozen = disks
            .iter()
            .map(LoopDisk::freeze)
            .collect::<Result<Vec<_>>>()?;
        propose_entry(fixture);
        sleep(SOAK_DURATION);
        drop(frozen);
        fixture.wait_healthy()
    })
}

fn frozen_survivors(fixture: &mut Fixture) -> Result<()> {
    let disks = attach_disks(fixture, &[LB2, LB3, WITNESS])?;
    make_holder_lead(fixture)?;
    wait_for_vip(fixture, LB2, "lb2 to be the heir", |vip| {
        vip.heir.as_deref() == Some("lb2")
    })?;

    // The program is not on these disks, but it is on the stalled disk of a real node.
    let heir = fixture.cluster.process(LB2)?;
    wait_until("lb2 to lock its code", || heir.has_locked_code())?;

    let frozen = disks
        .iter()
        .map(LoopDisk::freeze)
        .collect::<Result<Vec<_>>>()?;
    fixture.expect_failover(|fixture| fixture.cluster.kill(LB1))?;
    let grant = fixture.grant(LB2)?;
    wait_for_vip(fixture, WITNESS, "lb2 to be the holder", |vip| {
        vip.holder.as_deref() == Some("lb2")
    })?;

    // The next heir is named only after the log has made lb2 the holder.
    let start = Instant::now();
    drop(frozen);
    wait_for_vip(fixture, LB2, "lb3 to be the heir", |vip| {
        vip.heir.as_deref() == Some("lb3")
    })?;
    ensure!(fixture.grant(LB2)? == grant, "lb2 has another grant");
    fixture.check_owned_since(LB2, start)
}

fn wait_for_vip(
    fixture: &Fixture,
    node: usize,
    goal: &str,
    condition: impl Fn(&VipStatus) -> bool,
) -> Result<()> {
    let is_met = |status: &Status| status.vip().is_some_and(&condition);
    fixture.cluster.wait(node, goal, is_met).map(drop)
}

fn full_disks(fixture: &mut Fixture) -> Result<()> {
    let disks = attach_disks(fixture, &NODES)?;
    fixture.expect_undisturbed(|fixture| {
        disks.iter().try_for_each(LoopDisk::fill)?;
        fixture.wait_warning(LB1, &["lb2", "nearly full"])?;
        // Enough for the store to grow and to take a snapshot.
        append_entries(fixture, 1200).map(drop)
    })?;
    fixture.expect_failover(|fixture| fixture.cluster.kill(LB1))?;

    // Like a runaway log, take any space that a stop frees.
    [LB2, LB3, WITNESS]
        .into_iter()
        .try_for_each(|node| fixture.cluster.stop(node))?;
    disks.iter().try_for_each(LoopDisk::fill)?;
    // The new log of this node needs the space that the damaged one has reserved.
    File::options()
        .write(true)
        .open(disks[LB3].mount_point().join(RAFT_STORE))?
        .write_all(&[0xa5; 4096])?;
    fixture.recover()?;
    // This replaces small files in the data directory.
    fixture.cluster.command(LB2, &["cert", "rotate"])?;
    for node in NODES {
        ensure!(
            !fixture.log(node).contains("Raft store failed"),
            "a write failed on {}",
            fixture.cluster.name(node)
        );
    }
    Ok(())
}

fn hung_voter_disk(fixture: &mut Fixture) -> Result<()> {
    let disk = attach_disk(fixture, WITNESS)?;
    let name = fixture.cluster.name(WITNESS).to_owned();
    fixture.expect_undisturbed(|fixture| {
        let frozen = disk.freeze()?;
        fixture.wait_warning(LB1, &[&name, "cannot write its Raft log"])?;
        fixture.wait_warning(LB1, &[&name, "does not follow the Raft log"])?;
        fixture.wait_warning(LB2, &["one more failure", &name])?;
        drop(frozen);
        wait_for("the status to be OK", || {
            fixture
                .cluster
                .command(LB1, &["status", "--check"])
                .map(drop)
        })
    })
}

fn open_data_directory(fixture: &mut Fixture) -> Result<()> {
    let directory = fixture.cluster.data_dir(LB3);
    let mut paths = vec![directory.clone()];
    paths.extend(
        fs::read_dir(&directory)?
            .flatten()
            .map(|entry| entry.path()),
    );
    let ensure_private = || {
        for path in &paths {
            let mode = path.metadata()?.permissions().mode();
            ensure!(mode & 0o077 == 0, "{} has mode {mode:o}", path.display());
        }
        Ok(())
    };
    ensure_private()?;

    fixture.cluster.stop(LB3)?;
    paths
        .iter()
        .try_for_each(|path| fs::set_permissions(path, Permissions::from_mode(0o755)))?;
    fixture.recover()?;
    ensure_private()
}

fn stalled_holder_disk(fixture: &mut Fixture, leads: bool, trigger: Trigger) -> Result<()> {
    let disk = attach_disk(fixture, LB1)?;
    if leads {
        make_holder_lead(fixture)?;
    }
    let _frozen = disk.freeze()?;
    // A follower can still apply the first entry that it fails to write.
    propose_entry(fixture);
    expect_handover(fixture, trigger)
}

fn failed_holder_disk(fixture: &mut Fixture) -> Result<()> {
    fixture.add_trackers()?;
    fail_disk(fixture, LB1, Trigger::LowerPriority, |fixture| {
        fixture.wait_warning(LB2, &["lb1", "cannot write its Raft log"])
    })
}

fn failed_leader_disk(fixture: &mut Fixture) -> Result<()> {
    fail_disk(fixture, WITNESS, Trigger::Move, |fixture| {
        let is_director = |name: &str| fixture.topology.director_index(name).is_some();
        fixture.cluster.wait(LB1, "a new leader", |status| {
            status.cluster.leader.as_deref().is_some_and(is_director)
        })?;
        Ok(())
    })
}

/// The failure alone moves no VIP, and `trigger` still does.
fn fail_disk(
    fixture: &mut Fixture,
    node: usize,
    trigger: Trigger,
    wait_detected: fn(&Fixture) -> Result<()>,
) -> Result<()> {
    let disk = attach_disk(fixture, node)?;
    fixture.expect_undisturbed(|fixture| {
        disk.fail()?;
        propose_entry(fixture);
        wait_detected(fixture)?;
        fixture.expect_owner_stays(LB1)
    })?;
    expect_handover(fixture, trigger)?;

    // The spare was restarted after the mount, so it too keeps the file system in use.
    fixture.cluster.kill(node)?;
    fixture.cluster.kill(LB3)?;
    disk.remount("rw")
}

/// All nodes lose power at a random moment shortly after a grant.
fn power_loss(fixture: &mut Fixture) -> Result<()> {
    let disks = attach_disks(fixture, &NODES)?;
    fixture.move_vip(LB2)?;
    sleep(Duration::from_millis(
        fastrand::Rng::with_seed(seed()?).u64(0..300),
    ));
    let before = fixture.grant(LB2)?;
    disks.iter().try_for_each(LoopDisk::lose_power)?;
    NODES
        .into_iter()
        .try_for_each(|node| fixture.cluster.kill(node))?;
    fixture.expect_silence_after(LEASE)?;
    disks.iter().try_for_each(|disk| disk.remount("rw"))?;
    NODES
        .into_iter()
        .try_for_each(|node| fixture.cluster.start(node, &[]))?;
    fixture.cluster.wait_all_connected()?;
    fixture.unpin_vip()?;
    fixture.wait_healthy()?;
    let after = fixture.grant(LB1)?;
    ensure!(
        after.token > before.token,
        "{before:?} before the power loss, {after:?} after it"
    );
    Ok(())
}

fn damaged_store(fixture: &mut Fixture) -> Result<()> {
    let disk = attach_disk(fixture, LB3)?;
    let store = disk.mount_point().join(RAFT_STORE);
    fixture.expect_undisturbed(|fixture| {
        fixture.cluster.stop(LB3)?;
        let outdated = fs::read(&store)?;
        fixture.recover()?;
        fixture.cluster.stop(LB3)?;
        let current = fs::read(&store)?;

        disk.remount("ro")?;
        expect_start_fails(fixture, RAFT_STORE)?;
        disk.remount("rw")?;

        let truncated = current[..current.len() / 4 * 3].to_vec();
        let flip_name =
            |at: usize| current[at] ^ u8::from(current[at..].starts_with(GROUP.as_bytes()));
        let flipped = (0..current.len()).map(flip_name).collect();
        for (contents, reason) in [
            (Some(outdated), "was reverted"),
            (Some(truncated), "damaged"),
            (Some(flipped), "damaged"),
            (None, "missing"),
        ] {
            match contents {
                Some(contents) => fs::write(&store, contents)?,
                None => fs::remove_file(&store)?,
            }
            let offset = fixture.log(LB3).len();
            fixture.recover()?;
            let log = fixture.log(LB3).split_off(offset);
            ensure!(
                log.contains("rejoining the cluster") && log.contains(reason),
                "no rejoin for `{reason}`: {log}"
            );
            fixture.cluster.stop(LB3)?;
        }
        fixture.recover()
    })
}

fn expect_start_fails(fixture: &mut Fixture, message: &str) -> Result<()> {
    let offset = fixture.log(LB3).len();
    fixture.cluster.start(LB3, &[])?;
    let exit = fixture
        .cluster
        .process_mut(LB3)?
        .wait(TIMEOUT)?
        .context("the daemon did not refuse to start")?;
    let log = fixture.log(LB3).split_off(offset);
    ensure!(
        !exit.success() && log.contains(message),
        "expected a failure with `{message}`, got {exit}: {log}"
    );
    Ok(())
}
