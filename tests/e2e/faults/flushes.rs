//! Flushes that are slow or fail on several nodes at once, and that later work again.

use super::fixture::{Fixture, LB1, LB2, LB3, NODES, default_config, scenario, scenario_with};
use crate::harness::TestCase;
use anyhow::{Result, ensure};
use hamesh_lab::cluster::{WITNESS, edit};
use hamesh_lab::host::local_output;
use hamesh_lab::wait::{TIMEOUT, wait_for};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

pub fn cases() -> Vec<TestCase> {
    let mut cases = vec![scenario("failed_disks_on_a_majority_move_no_vip_and_resume", failed_majority)];
    for profile in ["fast", "default"] {
        let config = edit(&default_config(), "profile = \"default\"", &format!("profile = \"{profile}\""));
        let name = format!("slow_disks_on_all_nodes_elect_and_fail_over_with_profile_{profile}");
        cases.push(scenario_with(&name, config, all_slow));
    }
    cases.into_iter().map(|case| case.needs(&["cc"]).full()).collect()
}

/// The values of the control file of `flush_faults.c`.
#[derive(Clone, Copy)]
#[repr(u8)]
enum Flush {
    Works = b'w',
    TakesOneSecond = b's',
    Fails = b'f',
}

/// Controls the flushes of all daemons that it has started.
struct FlushFaults {
    library: PathBuf,
    control: PathBuf,
}

impl FlushFaults {
    fn new(fixture: &Fixture, flush: Flush) -> Result<Self> {
        let dir = fixture.host(LB1).dir();
        let source = dir.join("flush_faults.c");
        let faults = Self { library: dir.join("flush_faults.so"), control: dir.join("flush_fault") };
        fs::write(&source, include_str!("flush_faults.c"))?;
        let arguments =
            [OsStr::new("-shared"), "-fPIC".as_ref(), "-o".as_ref(), faults.library.as_ref(), source.as_ref()];
        let (status, _, errors) = local_output(Path::new("cc"), &arguments, TIMEOUT)?;
        ensure!(status.success(), "compiling flush_faults.c: {errors}");

        fs::write(&faults.control, [flush as u8])?;
        Ok(faults)
    }

    fn start(&self, fixture: &mut Fixture, node: usize) -> Result<()> {
        let environment = [("LD_PRELOAD", &self.library), ("FLUSH_FAULT", &self.control)];
        fixture.cluster.start(node, &environment.map(|(name, path)| (name, path.display().to_string())))
    }

    /// Truncating the file would crash the processes that have mapped it.
    fn set(&self, flush: Flush) -> Result<()> {
        Ok(File::options().write(true).open(&self.control)?.write_all_at(&[flush as u8], 0)?)
    }
}

fn all_slow(fixture: &mut Fixture) -> Result<()> {
    let faults = FlushFaults::new(fixture, Flush::TakesOneSecond)?;
    NODES.into_iter().try_for_each(|node| fixture.cluster.kill(node))?;
    NODES.into_iter().try_for_each(|node| faults.start(fixture, node))?;
    fixture.cluster.wait_all_connected()?;
    fixture.wait_healthy()?;
    fixture.wait_warning(LB2, &["lb1", "disk is slow"])?;
    fixture.cluster.command(LB2, &["token"])?;

    fixture.cluster.kill(LB1)?;
    fixture.wait_owner(LB2)?;

    // The VIP can return only after an election.
    faults.start(fixture, LB1)?;
    fixture.cluster.kill(WITNESS)?;
    fixture.wait_owner(LB1)?;
    faults.set(Flush::Works)
}

fn failed_majority(fixture: &mut Fixture) -> Result<()> {
    let faults = FlushFaults::new(fixture, Flush::Works)?;
    for node in [LB2, LB3, WITNESS] {
        fixture.cluster.stop(node)?;
        faults.start(fixture, node)?;
        fixture.wait_healthy()?;
    }
    wait_until_ok(fixture)?;

    let incarnations = |fixture: &Fixture| NODES.map(|node| fixture.cluster.incarnation(node).ok());
    let before = incarnations(fixture);
    fixture.expect_undisturbed(|fixture| {
        // Nothing is proposed, so only the periodic test of the disk can notice.
        faults.set(Flush::Fails)?;
        for name in ["lb2", "lb3", fixture.cluster.name(WITNESS)] {
            fixture.wait_warning(LB1, &[name, "cannot write its Raft log"])?;
        }
        fixture.expect_owner_stays(LB1)?;
        faults.set(Flush::Works)?;
        wait_until_ok(fixture)
    })?;
    ensure!(incarnations(fixture) == before, "a daemon has restarted");
    fixture.expect_failover(|fixture| fixture.cluster.kill(LB1))
}

fn wait_until_ok(fixture: &Fixture) -> Result<()> {
    wait_for("the status to be OK", || fixture.cluster.command(LB1, &["status", "--check"]).map(drop))
}
