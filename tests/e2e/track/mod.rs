//! What a VIP group tracks, on three real directors: a script, a file, an interface, a process and a BFD session that go bad move the VIP away,
//! and back when they are well again. The wire says who has it.

mod bfd;
mod comes;
mod elsewhere;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use hamesh_lab::acts::{self, Act};
use hamesh_lab::cluster::{Cluster, cluster_toml};
use hamesh_lab::legacy::Dialect;
use hamesh_lab::scene::{PRIORITIES, Scene};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_secs(20);
/// How long the owner must not have changed.
const STEADY: Duration = Duration::from_secs(2);

/// What moves a VIP.
#[derive(Parser, Debug)]
struct Options {
    /// Only this act, by its name in the output
    #[arg(long)]
    only: Option<String>,
}

fn main() -> ExitCode {
    type Story = fn(&Path, &Path) -> Result<()>;
    let play =
        |story: Story| move |dir: &Path| story(dir, Path::new(env!("CARGO_BIN_EXE_hamesh"))).map(|()| String::new());
    let acts = vec![
        Act::new("things", play(story)),
        Act::new("comes", play(|dir, program| comes::story(dir, program, Dialect::V3))),
        Act::new("comes MAC", play(|dir, program| comes::story(dir, program, Dialect { mac: true, ..Dialect::V3 }))),
        // Half a second is judged in these.
        Act::alone("router", play(bfd::story)),
        Act::alone("elsewhere", play(elsewhere::story)),
    ];
    let about =
        "a script, a file, an interface, a process, a router, interfaces that come and go, a VIP on another one";
    acts::play("track", about, acts, Options::parse().only.as_deref())
}

/// Shorter than `down_delay`.
const FLAP: Duration = Duration::from_millis(300);
/// lb1 has it by its configuration.
const STILL: &str = "10.88.0.1";
const BEYOND: &str = "10.89.0.0/16";

/// The cable of an interface that nothing but the tracking needs, and its other end.
const CABLE: [&str; 2] = ["uplink", "provider"];

fn ip(scene: &Scene, director: usize, words: &[&str]) -> Result<()> {
    scene.directors[director].host.output(Path::new("/sbin/ip"), words, PATIENCE).map(drop)
}

/// Waits until the VIP is `wanted`'s and stays there.
fn moves_to(scene: &Scene, wanted: &str) -> Result<Duration> {
    let began = Instant::now();
    while scene.settled(STEADY, PATIENCE)? != wanted {
        ensure!(began.elapsed() < PATIENCE, "the VIP does not move to {wanted}");
    }
    Ok(began.elapsed().saturating_sub(STEADY))
}

/// What `status` of lb1 warns of, and its state.
fn status(cluster: &Cluster) -> Result<(String, String)> {
    let warnings = cluster.command(0, &["status"])?;
    let state = cluster.status(0)?.vip().context("no VIP in the status")?.state.clone();
    Ok((warnings, state))
}

fn story(dir: &Path, program: &Path) -> Result<()> {
    let scene = Scene::set(dir, 1)?;
    // The file is the same for all hosts here; what is in it says whom it is about.
    let (sick, hung) = (dir.join("sick"), dir.join("hung"));
    let here = |file: &Path| format!("[ -e {0} ] && ip -o -4 address | grep -qFf {0}", file.display());
    let line = format!("if {}; then sleep 600; fi; if {}; then exit 1; fi", here(&hung), here(&sick));
    let text = cluster_toml(Dialect::V3, &PRIORITIES)
        + &format!(
            "track = [{{ script = \"check\" }}, {{ file = \"burden\" }}, {{ interface = \"{}\", weight = -60 }}]
[track_script.check]
command = [\"/bin/sh\", \"-c\", \"{line}\"]
interval = \"300ms\"
timeout = \"1s\"
fall = 2
rise = 2
",
            CABLE[0]
        )
        + &format!(
            "[static.lb1]\naddresses = [\"{STILL}/24 dev {0}\"]\nroutes = [\"{BEYOND} via 10.88.0.2 dev {0}\"]\n[interface.{0}]\ndown_delay = \"1s\"\nup_delay = \"0s\"\n",
            CABLE[0]
        );
    for director in 0..scene.directors.len() {
        ip(&scene, director, &["link", "add", CABLE[0], "type", "veth", "peer", "name", CABLE[1]])?;
        ip(&scene, director, &["link", "set", CABLE[0], "up"])?;
        ip(&scene, director, &["link", "set", CABLE[1], "up"])?;
    }
    let mut cluster = Cluster::form(&scene, program, &text, |command| println!("{command}"))?;
    let began = Instant::now();
    moves_to(&scene, "lb1")?;

    fs::write(&sick, "10.77.0.11/\n")?;
    println!("a script that fails moved the VIP after {} ms", moves_to(&scene, "lb2")?.as_millis());
    let (said, state) = status(&cluster)?;
    ensure!(state == "FAULT", "lb1 is in {state}");
    ensure!(said.contains("script check is down (exit status: 1): FAULT here"), "status says why: {said}");
    fs::remove_file(&sick)?;
    println!("and back after {} ms", moves_to(&scene, "lb1")?.as_millis());

    let burden = cluster.cluster_file(0).with_file_name("burden");
    fs::write(&burden, "-60\n")?;
    println!("a file with -60 moved it after {} ms", moves_to(&scene, "lb2")?.as_millis());
    let (said, state) = status(&cluster)?;
    ensure!(state == "BACKUP", "lb1 is in {state}");
    ensure!(said.contains("lb1 140") && said.contains("is -60: -60 here"), "status says why: {said}");
    fs::remove_file(&burden)?;
    moves_to(&scene, "lb1")?;

    let flap = Instant::now();
    ip(&scene, 0, &["link", "set", CABLE[1], "down"])?;
    sleep(FLAP);
    ip(&scene, 0, &["link", "set", CABLE[1], "up"])?;
    sleep(STEADY);
    let moved = scene.observer.first_answer(flap, |name| name != "lb1");
    ensure!(moved.is_none(), "an interface that flaps has moved the VIP");
    ip(&scene, 0, &["link", "set", CABLE[1], "down"])?;
    println!("an interface without carrier moved it after {} ms", moves_to(&scene, "lb2")?.as_millis());
    let (said, _) = status(&cluster)?;
    ensure!(said.contains("interface uplink is down"), "status says why: {said}");
    ip(&scene, 0, &["link", "set", CABLE[1], "up"])?;
    moves_to(&scene, "lb1")?;

    fs::write(&hung, "10.77.0.11/\n")?;
    println!("a hung script moved it after {} ms", moves_to(&scene, "lb2")?.as_millis());
    let (said, _) = status(&cluster)?;
    ensure!(said.contains("killed: it took longer than 1s"), "status says why: {said}");
    fs::remove_file(&hung)?;
    moves_to(&scene, "lb1")?;
    let other =
        text.replace("script = \"check\" }", "script = \"check\", weight = -60 }").replace("\"300ms\"", "\"200ms\"");
    for node in 0..scene.directors.len() {
        fs::write(cluster.cluster_file(node), &other)?;
        println!("{}", cluster.command(node, &["reload"])?.trim());
    }
    ensure!(scene.settled(STEADY, PATIENCE)? == "lb1", "a reload of what is tracked has moved the VIP");
    restart(&scene, &mut cluster, &hung)?;
    fs::write(&sick, "10.77.0.11/\n")?;
    println!("with another weight the script moved it after {} ms", moves_to(&scene, "lb2")?.as_millis());
    let (said, state) = status(&cluster)?;
    ensure!(state == "BACKUP" && said.contains("lb1 140"), "lb1 is in {state}: {said}");
    fs::remove_file(&sick)?;
    moves_to(&scene, "lb1")?;
    process(&scene, &cluster, &other)?;
    let two = scene.observer.two_owners(began, Instant::now(), |_| true);
    ensure!(two.is_zero(), "two owners for {two:?}");

    let there = |scene: &Scene| {
        let show = |words: &[&str]| scene.directors[0].host.output(Path::new("/sbin/ip"), words, PATIENCE);
        Ok::<_, anyhow::Error>([show(&["address"])?.contains(STILL), show(&["route"])?.contains(BEYOND)])
    };
    ensure!(there(&scene)? == [true; 2], "what is static is not there");
    ip(&scene, 0, &["route", "del", BEYOND])?;
    ip(&scene, 0, &["address", "flush", "dev", CABLE[0]])?;
    let taken = Instant::now();
    while there(&scene)? != [true; 2] {
        ensure!(taken.elapsed() < PATIENCE, "what is static is not put back: {:?}", there(&scene)?);
        sleep(Duration::from_millis(50));
    }
    println!("what is static was put back after {} ms", taken.elapsed().as_millis());
    cluster.stop(0)?;
    ensure!(there(&scene)? == [false; 2], "a stop has left what is static");
    Ok(())
}

/// In place, while a script hangs: the lease goes on, and the script does not.
fn restart(scene: &Scene, cluster: &mut Cluster, hung: &Path) -> Result<()> {
    fs::write(hung, "10.77.0.11/\n")?;
    sleep(FLAP * 2);
    let began = Instant::now();
    println!("restarted in place within {} ms", cluster.restart(0)?.as_millis());
    fs::remove_file(hung)?;
    sleep(STEADY);
    let moved = scene.observer.first_answer(began, |name| name != "lb1");
    ensure!(moved.is_none(), "a restart in place of a director that tracks something has moved the VIP");
    let id = cluster.process(0)?.id();
    let children = || {
        let tasks = fs::read_dir(format!("/proc/{id}/task"))?.flatten();
        let children: String = tasks.flat_map(|task| fs::read_to_string(task.path().join("children"))).collect();
        Ok::<_, anyhow::Error>(children.split_whitespace().map(str::to_owned).collect::<BTreeSet<_>>())
    };
    let before = children()?;
    sleep(STEADY);
    let left: Vec<_> = children()?.intersection(&before).cloned().collect();
    ensure!(left.is_empty(), "scripts of the run before are still there: {left:?}");
    Ok(())
}

/// All hosts here see the same processes, so only lb1 tracks one.
fn process(scene: &Scene, cluster: &Cluster, text: &str) -> Result<()> {
    const NAME: &str = "hamesh-agent";
    let agent = cluster.cluster_file(0).with_file_name(NAME);
    fs::copy("/bin/sleep", &agent)?;
    let start = || scene.legacy.start(NAME, &agent, &["600".into()], &[]);
    let mut running = start()?;
    let tracked = format!("track = [{{ process = \"{NAME}\", weight = -60 }}, ");
    fs::write(cluster.cluster_file(0), text.replace("track = [", &tracked))?;
    println!("{}", cluster.command(0, &["reload"])?.trim());
    ensure!(scene.settled(STEADY, PATIENCE)? == "lb1", "a process that runs has moved the VIP");
    running.kill()?;
    println!("a process that ended moved it after {} ms", moves_to(scene, "lb2")?.as_millis());
    let (said, state) = status(cluster)?;
    ensure!(state == "BACKUP" && said.contains(NAME), "lb1 is in {state}: {said}");
    let _running = start()?;
    moves_to(scene, "lb1").map(drop)
}
