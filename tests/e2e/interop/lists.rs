//! Lists of addresses that are edited on one router after the other, beside a keepalived that throws away every advert whose
//! list is not its own.

use super::{ABOVE, ADVERT, BELOW, Stage, end};
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::cluster_toml;
use hamesh_lab::host::Process;
use hamesh_lab::legacy::{self, Dialect};
use hamesh_lab::scene::PRIORITIES;
use nix::sys::signal::Signal;
use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Longer than a BACKUP waits for an advert that counts.
const WATCH: Duration = Duration::from_secs(6);
/// What a keepalived that was edited first may answer beside the holder: until it has been told in its own words.
const TOLD: Duration = Duration::from_millis(100);
const VIPS: [&str; 4] = ["10.77.0.100/24", "10.77.0.101/24", "10.77.0.102/24", "10.77.0.103/24"];

/// `dialect` with more and more addresses: hamesh is edited first, and then keepalived is.
pub fn edited(dir: &Path, dialect: Dialect) -> Result<String> {
    let mut stage = Stage::set(dialect, &cluster_toml(dialect, &PRIORITIES), dir)?;
    let program = legacy::keepalived().context("keepalived is not installed")?;
    legacy::write(&stage.scene.legacy, dialect, BELOW, "1", ("", ""))?;
    let keepalived = legacy::run(&stage.scene.legacy, &program)?;
    stage.no_flapping("lb1", PRIORITIES[0], ADVERT * 3)?;

    let quiet = |stage: &Stage, what: &str, from: Instant| -> Result<()> {
        sleep(WATCH);
        stage.owned_by("lb1").with_context(|| what.to_owned())?;
        let claims = claims(stage, from);
        ensure!(claims == 0, "{what}: keepalived has claimed {claims} times, nobody told it in its own words");
        ensure!(stage.overlap(from, Duration::ZERO)?.is_zero(), "{what}: two owners");
        Ok(())
    };
    let from = Instant::now();
    edit_hamesh(&stage, 2)?;
    quiet(&stage, "hamesh edited, and keepalived not", from)?;
    let from = Instant::now();
    edit_hamesh(&stage, 3)?;
    stage.cluster.restart(0)?;
    quiet(&stage, "hamesh edited twice and restarted in place, and keepalived not", from)?;
    let from = Instant::now();
    edit_keepalived(&stage, &keepalived, 3)?;
    quiet(&stage, "both edited", from)?;

    // The wrong way round: nobody can know that before it claims.
    let from = Instant::now();
    edit_keepalived(&stage, &keepalived, 4)?;
    claim(&stage, from)?;
    let shown = stage.shown(Instant::now(), "FOREIGN")?;
    sleep(WATCH * 2);
    stage.owned_by("lb1").context("keepalived edited first")?;
    let first = claims(&stage, from);
    ensure!((1..=2).contains(&first), "keepalived has claimed {first} times, where it was edited first");
    let overlap = stage.overlap(from, TOLD)?;
    let from = Instant::now();
    edit_hamesh(&stage, 4)?;
    quiet(&stage, "hamesh edited last", from)?;
    another_cluster(&stage, &keepalived)?;
    end(keepalived)?;
    Ok(format!(
        "no claim where hamesh is edited first; else one, with {} ms of two owners, shown as FOREIGN after {} ms",
        overlap.as_millis(),
        shown.as_millis()
    ))
}

/// A stronger keepalived that has the virtual router's number by accident, and another address: each keeps its own.
fn another_cluster(stage: &Stage, keepalived: &Process) -> Result<()> {
    let host = &stage.scene.legacy;
    legacy::write(host, stage.dialect, ABOVE, "1", ("", ""))?;
    let file = legacy::configuration_of(host);
    fs::write(&file, fs::read_to_string(&file)?.replace(VIPS[0], "10.77.0.109/24"))?;
    let from = Instant::now();
    keepalived.signal(Signal::SIGHUP)?;
    claim(stage, from)?;
    stage.shown(Instant::now(), "lists none of our addresses")?;
    sleep(WATCH);
    stage.owned_by("lb1").context("beside another cluster with the same VRID")
}

/// Waits for keepalived's first claim since `from`.
fn claim(stage: &Stage, from: Instant) -> Result<()> {
    while claims(stage, from) == 0 {
        ensure!(from.elapsed() < WATCH * 2, "keepalived does not claim, and this shows nothing");
        sleep(Duration::from_millis(10));
    }
    Ok(())
}

/// The adverts of keepalived since `from`.
fn claims(stage: &Stage, from: Instant) -> usize {
    let adverts = stage.scene.observer.adverts(from, Instant::now());
    adverts.iter().filter(|advert| advert.host == "legacy" && advert.header.priority > 0).count()
}

/// The holder comes last.
fn edit_hamesh(stage: &Stage, addresses: usize) -> Result<()> {
    let listed: Vec<String> = VIPS[..addresses].iter().map(|vip| format!("\"{vip}\"")).collect();
    let text = cluster_toml(stage.dialect, &PRIORITIES).replace(&format!("\"{}\"", VIPS[0]), &listed.join(", "));
    for node in (0..PRIORITIES.len()).rev() {
        fs::write(stage.cluster.cluster_file(node), &text)?;
        stage.cluster.command(node, &["reload"])?;
        sleep(ADVERT / 2);
    }
    Ok(())
}

fn edit_keepalived(stage: &Stage, keepalived: &Process, addresses: usize) -> Result<()> {
    let host = &stage.scene.legacy;
    legacy::write(host, stage.dialect, BELOW, "1", ("", ""))?;
    let file = legacy::configuration_of(host);
    let text = fs::read_to_string(&file)?.replace(VIPS[0], &VIPS[..addresses].join("\n        "));
    fs::write(&file, text)?;
    keepalived.signal(Signal::SIGHUP)
}
