//! Options of an instance that change what is on the wire, here and in a real keepalived: each hears the other, and says the same.

use super::{ABOVE, ADVERT, BELOW, CAPTURE, PATIENCE, Stage, end, every, serve};
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::{Cluster, cluster_toml};
use hamesh_lab::frame::Kind;
use hamesh_lab::host::{Process, local_output};
use hamesh_lab::legacy::{self, Dialect};
use hamesh_lab::scene::PRIORITIES;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How long one is looked at.
const WATCH: Duration = Duration::from_secs(5);

/// `vmac_xmit_base`: adverts from the interface's own MAC, and announcements of the virtual one.
pub fn plain_adverts(dir: &Path) -> Result<String> {
    let dialect = Dialect { mac: true, ..Dialect::V3 };
    let toml = cluster_toml(dialect, &PRIORITIES) + "plain_adverts = true\n";
    let said = beside(dir, dialect, &toml, "    vmac_xmit_base\n", "vrrp && eth.src[0:5] == 00:00:5e:00:01")?;
    Ok(format!("{said}, none from a virtual MAC"))
}

/// `mcast_dst_ip`: another multicast group.
pub fn multicast(dir: &Path) -> Result<String> {
    let toml = cluster_toml(Dialect::V3, &PRIORITIES) + "multicast = \"224.0.0.77\"\n";
    let said = beside(dir, Dialect::V3, &toml, "    mcast_dst_ip 224.0.0.77\n", "vrrp && ip.dst != 224.0.0.77")?;
    Ok(format!("{said}, all to 224.0.0.77"))
}

/// The same over IPv6.
pub fn multicast_v6(dir: &Path) -> Result<String> {
    let dialect = Dialect { ipv6: true, ..Dialect::V3 };
    let toml = cluster_toml(dialect, &PRIORITIES) + "multicast = \"ff02::77\"\n";
    let said = beside(dir, dialect, &toml, "    mcast_dst_ip ff02::77\n", "vrrp && ipv6.dst != ff02::77")?;
    Ok(format!("{said}, all to ff02::77"))
}

/// `mcast_src_ip` without `track_src_ip`: adverts from an address that their interface has not got.
pub fn source(dir: &Path) -> Result<String> {
    let sources =
        "source = { lb1 = \"10.99.0.11\", lb2 = \"10.99.0.12\", lb3 = \"10.99.0.13\" }\nneeds_source = false\n";
    let toml = cluster_toml(Dialect::V3, &PRIORITIES) + sources;
    let said = beside(dir, Dialect::V3, &toml, "    mcast_src_ip 10.99.0.9\n", "vrrp && ip.src != 10.99.0.0/24")?;
    // Whoever comes back has to be heard first, and nobody answers that address.
    let again = dir.join("again");
    std::fs::create_dir(&again)?;
    let stage = Stage::set(Dialect::V3, &toml, &again)?;
    let cable = stage.scene.directors[0].lan;
    stage.scene.lan.plug(cable, false);
    stage.owned_by("lb2").context("without lb1's cable")?;
    stage.scene.lan.plug(cable, true);
    stage.owned_by("lb1").context("with its cable back")?;
    Ok(format!("{said}, all from 10.99.0.0/24"))
}

/// A weaker keepalived keeps quiet, a stronger one is obeyed, and nobody sends what `wrong` finds.
fn beside(dir: &Path, dialect: Dialect, toml: &str, line: &str, wrong: &str) -> Result<String> {
    let stage = Stage::set(dialect, toml, dir)?;
    stage.scene.lan.capture(&dir.join(CAPTURE), &[Kind::Vrrp])?;
    let weak = start(&stage, BELOW, line)?;
    let from = Instant::now();
    sleep(ADVERT * 3 + WATCH);
    let others = stage.scene.observer.adverts(from + ADVERT * 2, Instant::now());
    let others: Vec<_> = others.iter().filter(|advert| advert.host != "lb1").collect();
    ensure!(others.is_empty(), "beside lb1 {others:?} speak: lb1 is not heard");
    end(weak)?;
    let strong = start(&stage, ABOVE, line)?;
    stage.owned_by("legacy").context("a stronger one is not heard")?;
    sleep(ADVERT * 2 + WATCH);
    stage.owned_by("legacy")?;
    end(strong)?;
    stage.owned_by("lb1")?;
    stage.scene.lan.captured()?;
    let file = dir.join(CAPTURE).display().to_string();
    let read = |filter: &str| -> Result<usize> {
        let (status, said, error) =
            local_output(Path::new("tshark"), &["-n", "-r", &file, "-Y", filter], PATIENCE * 3)?;
        ensure!(status.success(), "tshark: {error}");
        Ok(said.lines().count())
    };
    let (all, wrong) = (read("vrrp")?, read(wrong)?);
    ensure!(all > 15 && wrong == 0, "{wrong} of {all} adverts are not as they are to be");
    Ok(format!("{all} adverts"))
}

fn start(stage: &Stage, priority: u8, line: &str) -> Result<Process> {
    let program = legacy::keepalived().context("keepalived is not installed")?;
    let host = &stage.scene.legacy;
    legacy::write(host, stage.dialect, priority, "1", ("", line))?;
    legacy::run(host, &program)
}

/// `nopreempt`, there and here: whoever is MASTER stays it, whatever its priority.
pub fn nopreempt(dir: &Path) -> Result<String> {
    let toml = cluster_toml(Dialect::V3, &PRIORITIES) + "nopreempt = true\n";
    let mut stage = Stage::set(Dialect::V3, &toml, dir)?;
    let strong = start(&stage, ABOVE, "    nopreempt\n")?;
    stage.no_flapping("lb1", PRIORITIES[0], WATCH).context("beside a stronger one that does not preempt")?;
    end(strong)?;
    let weak = start(&stage, BELOW, "")?;
    every(&mut stage.cluster, Cluster::stop)?;
    stage.owned_by("legacy").context("with every director stopped")?;
    every(&mut stage.cluster, |cluster, node| cluster.start(node, &[]))?;
    stage.no_flapping("legacy", BELOW, ADVERT * 5 + WATCH).context("beside directors that do not preempt")?;
    end(weak)?;
    stage.owned_by("lb1").context("with the weaker one stopped")?;
    Ok("neither takes the VIP from a weaker MASTER".to_owned())
}

/// Priority 255, there and here: the owner of the addresses preempts whatever it is told (RFC 9568 section 6.1).
pub fn owner(dir: &Path) -> Result<String> {
    const OWNER: u8 = 255;
    let others = cluster_toml(Dialect::V3, &PRIORITIES);
    let owned = cluster_toml(Dialect::V3, &[OWNER, PRIORITIES[1], PRIORITIES[2]]) + "nopreempt = true\n";
    let mut stage = Stage::set(Dialect::V3, &owned, dir)?;
    let strong = start(&stage, OWNER - 1, "")?;
    stage.no_flapping("lb1", OWNER, WATCH).context("beside the highest priority of no owner")?;
    every(&mut stage.cluster, Cluster::stop)?;
    stage.owned_by("legacy").context("with every director stopped")?;
    let from = Instant::now();
    every(&mut stage.cluster, |cluster, node| cluster.start(node, &[]))?;
    stage.owned_by("lb1").context("with the owner back")?;
    let to_hamesh = stage.overlap(from, ADVERT)?;
    end(strong)?;

    serve(&mut stage.cluster, &others)?;
    stage.no_flapping("lb1", PRIORITIES[0], WATCH).context("owner no more")?;
    let from = Instant::now();
    let owner = start(&stage, OWNER, "")?;
    stage.owned_by("legacy").context("which owns the addresses")?;
    let to_legacy = stage.overlap(from, ADVERT)?;
    stage.no_flapping("legacy", OWNER, WATCH)?;
    end(owner)?;
    stage.owned_by("lb1").context("with the owner stopped")?;
    Ok(format!(
        "overlap {} ms when hamesh owns, {} ms when keepalived does",
        to_hamesh.as_millis(),
        to_legacy.as_millis()
    ))
}

/// `no_accept`, and `strict_mode`, which means it: the owner is told of, and takes nothing. As keepalived does it.
pub fn no_accept(dir: &Path) -> Result<String> {
    let toml = cluster_toml(Dialect::V3, &PRIORITIES);
    let mut stage = Stage::set(Dialect::V3, &toml, dir)?;
    let taken =
        |stage: &Stage| stage.scene.clients.iter().all(|(client, _)| client.last_answer().0.elapsed() < ADVERT / 2);
    ensure!(taken(&stage), "what is sent to the VIP is not answered, and this test shows nothing");
    serve(&mut stage.cluster, &format!("{toml}accept = false\n"))?;
    let quiet = |stage: &Stage, owner: &str| -> Result<()> {
        let began = Instant::now();
        while stage.scene.observer.owners() != [owner] {
            ensure!(began.elapsed() < PATIENCE, "{:?} own the VIP, not {owner}", stage.scene.observer.owners());
            sleep(ADVERT / 10);
        }
        sleep(ADVERT * 2);
        let none = |client: &hamesh_lab::client::Client| client.last_answer().0.elapsed() > ADVERT;
        ensure!(stage.scene.clients.iter().all(|(client, _)| none(client)), "{owner} takes what is sent to the VIP");
        ensure!(stage.scene.observer.owners() == [owner], "{owner} is not found any more");
        Ok(())
    };
    quiet(&stage, "lb1").context("after a reload")?;
    let strong = start(&stage, ABOVE, "    strict_mode\n")?;
    quiet(&stage, "legacy").context("keepalived itself")?;
    end(strong)?;
    quiet(&stage, "lb1")?;
    stage.cluster.kill(0)?;
    quiet(&stage, "lb2").context("after a takeover")?;
    stage.cluster.start(0, &[])?;
    quiet(&stage, "lb1").context("after a start")?;
    serve(&mut stage.cluster, &toml)?;
    let began = Instant::now();
    while !taken(&stage) {
        ensure!(began.elapsed() < PATIENCE, "what is sent to the VIP is not taken again");
        sleep(ADVERT / 10);
    }
    Ok("told where it is, and nothing taken: by hamesh, and by keepalived in strict mode".to_owned())
}
