//! Who gets in, and what losing the first node stops: nothing. Through the command line, as people would.
//!
//! Every wrong join has its own message and changes nothing; a voter that is not the founder lets new nodes in after the
//! founder is gone for good; a node whose log was lost does not come back under its old name; one that was away finds a leader
//! that came meanwhile; and certificates that are about to end are renewed.

use anyhow::{Context, Result, bail, ensure};
use hamesh_lab::cluster::{Cluster, GROUP, MESH_PORT, WITNESS, cluster_toml};
use hamesh_lab::frame::Kind;
use hamesh_lab::host::Host;
use hamesh_lab::legacy::{self, Dialect};
use hamesh_lab::scene::{PRIORITIES, Scene, tell};
use hamesh_lab::status::Status;
use hamesh_lab::{MESH_NIC, PREFIX};
use hamesh::net::authority::{LIFETIME, ends_at};
use hamesh::net::hello::wall_now;
use hamesh::net::identity::Identity;
use nix::sys::signal::Signal;
use std::ffi::OsString;
use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_secs(20);
/// What is left of a certificate that is about to end.
const SOON: Duration = Duration::from_secs(15);
const NEWCOMER: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 15);

fn main() -> ExitCode {
    tell("members", "wrong joins, certificates, a lost founder, a lost log and a long sleep", |dir| {
        Ok(sleep_through(dir)? + together(dir)? + pair(dir)? + story(dir)?)
    })
}

/// A machine that is no member yet.
struct Newcomer {
    host: Host,
    program: PathBuf,
}

impl Newcomer {
    fn is(&self, name: &str, port: u16) -> Result<()> {
        let dir = self.host.dir();
        let text = format!(
            "[node]\nname = \"{name}\"\nrack = \"r4\"\nrole = \"director\"\nlisten = \"{NEWCOMER}:{port}\"\n\
             data_dir = \"{0}/{name}\"\ncluster = \"{0}/cluster.toml\"\n[admin]\nsocket = \"{0}/hamesh.sock\"\n",
            dir.display()
        );
        fs::write(self.file(), text).context("hamesh.toml")
    }

    fn file(&self) -> PathBuf {
        self.host.dir().join("hamesh.toml")
    }

    fn run(&self, words: &[&str]) -> Result<String> {
        let mut args: Vec<OsString> = words.iter().map(OsString::from).collect();
        args.extend(["--config".into(), self.file().into_os_string()]);
        self.host.output(&self.program, &args, PATIENCE)
    }

    /// A join under this name that must fail with these words, and leave no identity.
    fn is_refused(&self, name: &str, join: &str, words: &str) -> Result<()> {
        self.is(name, MESH_PORT + 2)?;
        let Err(error) = self.run(&["join", join]) else { bail!("joined, where it should have said: {words}") };
        let said = format!("{error:#}");
        ensure!(said.contains(words), "said `{said}`, without `{words}`");
        ensure!(!self.host.dir().join(name).join("node.toml").exists(), "a refused node has an identity");
        println!("refused as it should be: {words}");
        Ok(())
    }
}

fn token(cluster: &Cluster, node: usize, words: &[&str]) -> Result<String> {
    let printed = cluster.command(node, &[&["token"], words].concat())?;
    Ok(printed.trim().lines().last().context("hamesh token printed nothing")?.to_owned())
}

/// Its state knows two members, and the one that leads is neither of them.
fn sleep_through(dir: &Path) -> Result<u32> {
    let dir = dir.join("sleep");
    fs::create_dir(&dir).context("a directory")?;
    let scene = Scene::set(&dir, 1)?;
    let program = Path::new(env!("CARGO_BIN_EXE_hamesh"));
    let mut said = |command: &str| println!("{command}");
    let mut cluster = Cluster::found(&scene, program, &cluster_toml(Dialect::V3, &PRIORITIES), &mut said)?;
    cluster.admit(1, &mut said)?;
    cluster.kill(1)?;
    cluster.admit(2, &mut said)?;
    cluster.admit(WITNESS, &mut said)?;
    cluster.wait(0, "a leader that lb2 has not heard of", PATIENCE, |status| {
        status.cluster.leader.as_deref().is_some_and(|leader| ["lb3", "witness"].contains(&leader))
    })?;
    cluster.start(1, &[])?;
    cluster.whole().context("with lb2 back, which does not know the leader")?;
    println!("lb2 was away while the leader joined, and is back");
    Ok(1)
}

/// Two nodes are stopped at almost the same time, while the one hands its vote to the other. Whichever has it in the end needs
/// nobody else for its next start.
fn together(dir: &Path) -> Result<u32> {
    let dir = dir.join("together");
    fs::create_dir(&dir).context("a directory")?;
    let scene = Scene::set(&dir, 1)?;
    let program = PathBuf::from(env!("CARGO_BIN_EXE_hamesh"));
    let mut cluster = Cluster::found(&scene, &program, &cluster_toml(Dialect::V3, &PRIORITIES), &mut |_| {})?;
    cluster.admit(1, &mut |_| {})?;
    let mut voter = 0;
    for _ in 0..3 {
        scene.settled(Duration::from_secs(1), PATIENCE)?;
        let other = 1 - voter;
        let voters = |status: &Status| status.nodes.iter().filter(|node| node.voter).count();
        cluster.wait(other, "two nodes with one vote", PATIENCE, |status| {
            status.nodes.iter().all(|node| node.reachable) && voters(status) == 1
        })?;
        cluster.running(voter)?.signal(Signal::SIGTERM)?;
        let begun = Instant::now();
        while voters(&cluster.status(other)?) != 2 {
            ensure!(begun.elapsed() < PATIENCE, "the vote was not handed over");
            sleep(Duration::from_millis(2));
        }
        cluster.stop(other)?;
        cluster.stop(voter)?;
        let mut alone = None;
        for node in [other, voter] {
            cluster.start(node, &[])?;
            if cluster.wait(node, "a quorum of one", PATIENCE / 4, |status| status.cluster.quorum).is_ok() {
                alone = Some(node);
                break;
            }
            cluster.kill(node)?;
        }
        let alone = alone.context("neither of two nodes that were stopped together starts without the other")?;
        println!("{} starts alone after both were stopped", cluster.name(alone));
        cluster.start(1 - alone, &[])?;
        voter = alone;
    }
    Ok(1)
}

/// Two nodes have one voter. It can be stopped, and be gone for good: its vote goes to the other, and so does the VIP.
fn pair(dir: &Path) -> Result<u32> {
    let dir = dir.join("pair");
    fs::create_dir(&dir).context("a directory")?;
    let scene = Scene::set(&dir, 1)?;
    let program = PathBuf::from(env!("CARGO_BIN_EXE_hamesh"));
    let text = cluster_toml(Dialect::V3, &PRIORITIES);
    let mut cluster = Cluster::found(&scene, &program, &text, &mut |_| {})?;
    cluster.admit(1, &mut |_| {})?;
    for (goes, stays) in [(0, 1), (1, 0)] {
        let name = cluster.name(goes).to_owned();
        scene.settled(Duration::from_secs(1), PATIENCE)?;
        cluster.wait(stays, "the only vote there", PATIENCE, |status| {
            status.nodes.len() == 2
                && status.nodes.iter().all(|node| node.reachable && node.voter == (node.name == name))
        })?;
        if goes == 1 {
            println!("{}", cluster.command(stays, &["node", "drain", &name])?.trim());
        }
        cluster.stop(goes)?;
        sleep(Duration::from_secs(3));
        let owner = scene.settled(Duration::from_secs(1), PATIENCE)?;
        ensure!(owner == cluster.name(stays), "without {name} {owner} has the VIP");
        ensure!(cluster.data_dir(stays).join("ca.key").exists(), "the CA's key went with {name}");
        println!("{name}, the only voter of two, is stopped, and {owner} serves");
        if goes == 0 {
            // It is to get that again.
            fs::remove_file(cluster.data_dir(goes).join("ca.key"))?;
            cluster.start(goes, &[])?;
        }
    }
    println!("{}", cluster.command(0, &["node", "remove", "lb2"])?.trim());
    // Its machine goes back to keepalived, which is obeyed as any other router is.
    let program = legacy::keepalived().context("keepalived is not installed")?;
    let _keepalived = legacy::start(&scene.directors[1].host, &program, Dialect::V3, 250, None)?;
    sleep(Duration::from_secs(5));
    let owner = scene.settled(Duration::from_secs(1), PATIENCE)?;
    ensure!(owner == "lb2", "{owner} has the VIP beside the keepalived on lb2, which was removed");
    println!("lb1 yields to the keepalived that lb2 is now");
    Ok(3)
}

/// Nodes join behind a firewall that was told of one port and not of the next. They cannot promise leases, so they do not vote: the
/// VIP would be dark.
fn half_open(cluster: &mut Cluster, scene: &Scene) -> Result<()> {
    scene.settled(Duration::from_millis(500), PATIENCE)?;
    let leases = scene.mesh.cut(&[scene.mesh_port(0)], &scene.mesh_ports(), Kind::Udp(MESH_PORT + 1));
    let lease = |status: &Status| status.vip().and_then(|vip| vip.token);
    let before = lease(&cluster.status(0)?);
    (1..cluster.size()).try_for_each(|node| cluster.admit(node, &mut |command| println!("{command}")))?;
    cluster.wait(0, "a word on the second port", PATIENCE, |status| {
        status.warnings.iter().any(|said| said.contains("Open UDP 7113"))
    })?;
    sleep(Duration::from_secs(3));
    let voters = |status: &Status| status.nodes.iter().filter(|node| node.voter).count();
    let status = cluster.status(0)?;
    ensure!(voters(&status) == 1, "whoever cannot promise a lease votes");
    ensure!(before.is_some() && lease(&status) == before, "the lease was {before:?} and is {:?}", lease(&status));
    drop(leases);
    cluster.wait(0, "three voters", PATIENCE, |status| voters(status) == 3)?;
    println!("nodes whose port for leases is closed do not vote");
    cluster.whole()
}

fn story(dir: &Path) -> Result<u32> {
    let scene = Scene::set(dir, 1)?;
    let program = PathBuf::from(env!("CARGO_BIN_EXE_hamesh"));
    let text = cluster_toml(Dialect::V3, &PRIORITIES);
    let mut cluster = Cluster::found(&scene, &program, &text, &mut |command| println!("{command}"))?;
    half_open(&mut cluster, &scene)?;
    let port = scene.mesh.attach(&scene.legacy, MESH_NIC, [2, 0, 10, 78, 0, 15])?;
    scene.legacy.address(MESH_NIC, NEWCOMER, PREFIX)?;
    let newcomer = Newcomer { host: scene.legacy.clone(), program: program.clone() };
    let members = cluster.status(0)?.nodes.len();

    let expired = token(&cluster, 0, &["--ttl", "1s"])?;
    sleep(Duration::from_millis(1500));
    newcomer.is_refused("lb4", &expired, "expired")?;
    newcomer.is_refused("lb4", &token(&cluster, 0, &["--role", "witness"])?, "witness")?;
    let good = token(&cluster, 1, &[])?;
    newcomer.is_refused("lb4", &good[..good.len() - 3], "cut off")?;
    newcomer.is_refused("lb2", &good, "lb2")?;
    let cut = scene.mesh.cut(&[port], &scene.mesh_ports(), Kind::Any);
    newcomer.is_refused("lb4", &good, "cannot reach")?;
    drop(cut);
    ensure!(cluster.status(0)?.nodes.len() == members, "a refused join left a member");

    // The key of the CA is on every voter by now, so the founder is not needed.
    for node in 0..cluster.size() {
        let status = cluster.status(node)?;
        let voter = status.nodes.iter().any(|one| one.name == cluster.name(node) && one.voter);
        let key = cluster.cluster_file(node).with_file_name("data").join("ca.key");
        ensure!(key.exists() == voter, "{}: voter {voter}, CA key {}", cluster.name(node), key.exists());
    }
    certificates(&mut cluster)?;
    stand(&cluster, |names| names.len() == PRIORITIES.len())?;
    cluster.kill(0)?;
    cluster.wait(1, "a leader without the founder", PATIENCE, |status| {
        status.cluster.quorum && status.cluster.leader.as_deref() != Some("lb1")
    })?;
    let join = token(&cluster, 1, &[])?;
    newcomer.is("lb4", MESH_PORT)?;
    println!("{}", newcomer.run(&["join", &join])?.trim());
    let args: [OsString; 3] = ["run".into(), "--config".into(), newcomer.file().into_os_string()];
    let _daemon = newcomer.host.start("hamesh", &newcomer.program, &args, &[])?;
    cluster.wait(1, "the newcomer, reachable", PATIENCE, |status| {
        status.nodes.iter().any(|node| node.name == "lb4" && node.reachable)
    })?;
    newcomer.is_refused("lb5", &join, "already used by lb4")?;
    orders(&cluster, &scene)?;
    scene.settled(Duration::from_millis(500), PATIENCE)?;

    fs::remove_file(cluster.cluster_file(0).with_file_name("data").join("raft.redb")).context("losing lb1's log")?;
    // A supervisor starts it again.
    for _ in 0..2 {
        let Err(error) = cluster.command(0, &["run"]) else { bail!("lb1 runs on without its log") };
        ensure!(format!("{error:#}").contains("join"), "a node without its log said: {error:#}");
    }
    println!("a node without its log is told to join anew");
    // Nobody is removed who was heard a moment ago.
    cluster.wait(1, "lb1 not reachable", PATIENCE, |status| {
        status.nodes.iter().any(|node| node.name == "lb1" && !node.reachable)
    })?;
    // The founder is gone for good: its name, its address and its vote are free.
    println!("{}", cluster.command(1, &["node", "remove", "lb1"])?.trim());
    let status = cluster.wait(1, "three voters without the founder", PATIENCE, |status| {
        status.nodes.iter().all(|node| node.name != "lb1") && status.nodes.iter().filter(|node| node.voter).count() == 3
    })?;
    ensure!(status.cluster.quorum, "no quorum after the founder was removed");

    // What it was told: its data directory away, and a join.
    fs::rename(cluster.data_dir(0), cluster.data_dir(0).with_extension("damaged")).context("its data away")?;
    let join = token(&cluster, 1, &[])?;
    println!("{}", cluster.command(0, &["join", &join])?.trim());
    cluster.start(0, &[])?;
    cluster.wait(1, "lb1, joined anew", PATIENCE, |status| {
        status.nodes.iter().any(|node| node.name == "lb1" && node.reachable)
    })?;
    stand(&cluster, |names| names.iter().any(|name| name == "lb1"))?;
    println!("a node that has lost its log joins anew, and stands for the VIP");
    Ok(20)
}

/// Waits until those who stand for the VIP, as lb2 sees it, are as they should be.
fn stand(cluster: &Cluster, are: impl Fn(&[String]) -> bool) -> Result<()> {
    let began = Instant::now();
    loop {
        let status: serde_json::Value = serde_json::from_str(&cluster.command(1, &["status", "--json"])?)?;
        let candidates = status["vips"][0]["candidates"].as_array().context("candidates")?;
        let names: Vec<String> = candidates.iter().filter_map(|one| one["node"].as_str()).map(str::to_owned).collect();
        if are(&names) {
            return Ok(());
        }
        ensure!(began.elapsed() < PATIENCE, "{names:?} stand for the VIP");
        sleep(Duration::from_millis(50));
    }
}

/// Certificates that end soon, or have ended: of a voter, which has the CA's key, and of a node that has not.
fn certificates(cluster: &mut Cluster) -> Result<()> {
    let status = cluster.status(0)?;
    let votes = |node: usize| status.nodes.iter().any(|one| one.name == cluster.name(node) && one.voter);
    let voter = (1..cluster.size()).find(|node| votes(*node)).context("a voter beside lb1")?;
    let learner = (1..cluster.size()).find(|node| !votes(*node)).context("a node that does not vote")?;
    let soon = wall_now() + SOON;
    for node in [voter, learner] {
        give_certificate(cluster, voter, node, soon)?;
        let deadline = wall_now() + PATIENCE;
        while ends_at(&Identity::load(&cluster.data_dir(node))?.certificate.get())? < soon + LIFETIME / 2 {
            ensure!(wall_now() < deadline, "{} does not renew its certificate", cluster.name(node));
            sleep(Duration::from_millis(200));
        }
    }
    sleep(soon.saturating_sub(wall_now()) + Duration::from_secs(1));
    // Everybody shakes hands with it again.
    cluster.stop(0)?;
    cluster.start(0, &[])?;
    cluster.whole().context("after the end of the certificates that were renewed")?;
    println!("certificates that ended soon were renewed while they were in use");

    give_certificate(cluster, voter, voter, wall_now() - SOON)?;
    cluster.whole().context("with a voter that was off until its certificate had ended")?;
    println!("a voter whose certificate had ended has signed itself another");

    give_certificate(cluster, voter, learner, wall_now() - SOON)?;
    cluster.wait(learner, "the warning", PATIENCE, |status| {
        let warned = |warning: &String| warning.contains("certificate ended") && warning.contains("join");
        status.warnings.iter().any(warned) && status.nodes.iter().filter(|node| node.reachable).count() <= 1
    })?;
    println!("a node whose certificate has ended is refused, and told what to do");
    give_certificate(cluster, voter, learner, wall_now() + LIFETIME)?;
    cluster.whole()
}

/// Restarts a node with another certificate for its key, signed by the CA's key on the disk of `voter`.
fn give_certificate(cluster: &mut Cluster, voter: usize, node: usize, ends: Duration) -> Result<()> {
    let authority = Identity::load(&cluster.data_dir(voter))?.authority.context("a voter has the CA's key")?;
    cluster.stop(node)?;
    let identity = Identity::load(&cluster.data_dir(node))?;
    let certificate = authority.sign_own(&identity.key, identity.record.id, ends - LIFETIME)?;
    identity.renew(&cluster.data_dir(node), certificate)?;
    cluster.start(node, &[])
}

/// What is ordered is done, or refused in words and with an exit code of its own.
fn orders(cluster: &Cluster, scene: &Scene) -> Result<()> {
    let refused = |words: &[&str], code: &str, said: &str| -> Result<()> {
        let Err(error) = cluster.command(1, words) else { bail!("{words:?} was done") };
        let error = format!("{error:#}");
        ensure!(error.contains(code) && error.contains(said), "{words:?}: `{error}`, without `{code}` or `{said}`");
        println!("refused as it should be: {said}");
        Ok(())
    };
    refused(&["vip", "move", GROUP, "--to", "lb9"], "status: 6", "there is no node `lb9`")?;
    refused(&["vip", "move", "mail", "--to", "lb3"], "status: 6", "there is no VIP group `mail`")?;
    refused(&["vip", "move", GROUP, "--to", "witness"], "status: 7", "witness is no candidate")?;
    refused(&["node", "remove", "lb2"], "status: 7", "lb2 is running")?;
    println!("{}", cluster.command(1, &["node", "drain", "lb2"])?.trim());
    refused(&["vip", "move", GROUP, "--to", "lb2"], "status: 7", "lb2 is drained")?;
    let owner = scene.settled(Duration::from_millis(500), PATIENCE)?;
    ensure!(owner != "lb2", "lb2 is drained and answers");
    println!("{}", cluster.command(3, &["node", "undrain", "lb2"])?.trim());
    Ok(())
}
