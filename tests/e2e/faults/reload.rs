//! Other configurations while the VIP is held.

use crate::faults::bench::{Bench, Measure, Seen};
use crate::faults::catalogue::{NOTHING, OTHER_ADDRESSES, cluster_text, lease_of, node_by_node, seen, serve, write_cluster};
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::{GROUP, WITNESS};
use hamesh_lab::status::VipStatus;
use hamesh_lab::{LAN_NIC, VIP, VRID};
use nix::sys::signal::Signal;
use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Nobody's.
const STATIC: &str = "10.77.9.9";
/// That [`cluster_text`] adds.
const SECOND: &str = "10.77.0.101";
/// Of a second group.
const SPARE: &str = "10.77.0.102";
/// Between two adverts of [`cluster_text`].
const INTERVAL: Duration = Duration::from_secs(1);
/// Until a group that has come is held.
const PATIENCE: Duration = Duration::from_secs(10);

/// A file that is wrong or away changes nothing; other priorities, intervals and prefixes change no lease and leave no gap, nor does what
/// a restart in place takes up.
pub fn wrong_and_other(bench: &mut Bench, number: u32) -> Result<Seen> {
    let holder = bench.holder()?;
    let lease = lease_of(bench, holder)?;
    let from = Instant::now();
    let good = cluster_text(bench.edited);
    for wrong in ["", "[vip.web", "[vip.web]\ninterface = 5\n", "[lease]\nttl = \"2s\"\n"] {
        write_cluster(bench, holder, wrong)?;
        let said = bench.cluster.command(holder, &["reload"]);
        ensure!(said.is_err(), "a wrong cluster.toml was taken: {said:?}");
    }
    fs::remove_file(bench.cluster.cluster_file(holder))?;
    let said = bench.cluster.command(holder, &["reload"]);
    ensure!(said.is_err(), "no cluster.toml was taken: {said:?}");
    let interval = if number.is_multiple_of(2) { "500ms" } else { "750ms" };
    let other = good.replace("advertisement_interval = \"1s\"", &format!("advertisement_interval = \"{interval}\""));
    let other = other.replace("lb1 = 200", "lb1 = 210").replace(".100/24", ".100/25");
    ensure!(other != good, "the edit is none");
    for text in [&other, &good] {
        write_cluster(bench, holder, text)?;
        bench.cluster.process(holder)?.signal(Signal::SIGHUP)?;
        sleep(Duration::from_secs(2));
        let said = bench.cluster.command(holder, &["reload"])?;
        ensure!(said.contains("nothing differs"), "SIGHUP has left something to do: {said}");
        let after = lease_of(bench, holder)?;
        ensure!(after == lease, "session and token were {lease:?} and are {after:?}");
    }
    let name = bench.cluster.name(holder).to_owned();
    let more = format!(
        "{good}\n[interface.{LAN_NIC}]\ndown_delay = \"1s\"\n[static.{name}]\naddresses = [\"{STATIC}/32 dev {LAN_NIC}\"]\n"
    );
    for (text, is_there) in [(&more, true), (&good, false)] {
        write_cluster(bench, holder, text)?;
        bench.cluster.begins_anew(holder, |cluster| cluster.command(holder, &["reload"]).map(drop))?;
        let after = lease_of(bench, holder)?;
        ensure!(after == lease, "session and token were {lease:?} and are {after:?} after a restart in place");
        let addresses = bench.scene.directors[holder].host.output(Path::new("/sbin/ip"), &["addr"], PATIENCE)?;
        ensure!(addresses.contains(STATIC) == is_there, "of {STATIC}: {addresses}");
    }
    // What would cost the lease is refused: a sync group of what is held.
    write_cluster(bench, holder, &format!("{good}\n[sync.all]\nvips = [\"{GROUP}\"]\n"))?;
    let said = bench.cluster.command(holder, &["reload"]);
    ensure!(said.is_err(), "a held VIP has another lease now: {said:?}");
    write_cluster(bench, holder, &good)?;
    bench.cluster.command(holder, &["reload"])?;
    advertised(bench, holder, from)?;
    Ok(seen(from, Measure::Gap, NOTHING, "six wrong files and four good ones".to_owned()))
}

/// Adds an address to the group, or removes it again, on one node after the other; the holder comes last. The VIP does not notice.
pub fn addresses(bench: &mut Bench, _: u32) -> Result<Seen> {
    let holder = bench.holder()?;
    let lease = lease_of(bench, holder)?;
    bench.edited = !bench.edited;
    let text = cluster_text(bench.edited);
    let from = Instant::now();
    node_by_node(bench, holder, &text, |bench, node| {
        bench.cluster.command(node, &["reload"])?;
        sleep(Duration::from_millis(300));
        Ok(())
    })?;
    let addresses = has(bench, holder, SECOND)?;
    ensure!(addresses == bench.edited, "{SECOND} is configured: {}, and on its interface: {addresses}", bench.edited);
    bench.whole()?;
    let after = lease_of(bench, holder)?;
    ensure!(after == lease, "session and token were {lease:?} and are {after:?}");
    advertised(bench, holder, from)?;
    Ok(seen(from, Measure::Gap, NOTHING, format!("{} addresses now", if addresses { 2 } else { 1 })))
}

/// An address goes from the VIP's group to another one in one reload, and comes back. The VIP does not notice.
pub fn moved(bench: &mut Bench, _: u32) -> Result<Seen> {
    let good = cluster_text(bench.edited);
    let seen = (|| {
        let (with, without) = (cluster_text(true), cluster_text(false));
        let (second, spare) = (format!("\"{SECOND}/24\", \"{SPARE}/24\""), format!("\"{SPARE}/24\""));
        begin_beside(bench, &beside(&with, &spare)?)?;
        let holder = bench.holder()?;
        let lease = lease_of(bench, holder)?;
        let from = Instant::now();
        for (text, group) in [(beside(&without, &second)?, "spare"), (beside(&with, &spare)?, GROUP)] {
            serve(bench, &text)?;
            both_held(bench, SECOND, group)?;
            ensure!(has(bench, holder, SECOND)?, "{SECOND} is on no interface, and held as vip.{group}");
        }
        let after = lease_of(bench, holder)?;
        ensure!(after == lease, "session and token were {lease:?} and are {after:?}");
        advertised(bench, holder, from)?;
        Ok(seen(from, Measure::Gap, NOTHING, "there and back".to_owned()))
    })();
    serve(bench, &good)?;
    seen
}

/// The VIP and an address of another group change places in one reload, and go back.
pub fn swap(bench: &mut Bench, _: u32) -> Result<Seen> {
    let good = cluster_text(bench.edited);
    let ours = VIP.to_string();
    // Without a second address, that would stay.
    let one = cluster_text(false);
    let two = |vip: &str, spare: &str| {
        beside(&one.replace(&format!("\"{VIP}/"), &format!("\"{vip}/")), &format!("\"{spare}/24\""))
    };
    let seen = (|| {
        begin_beside(bench, &two(&ours, SPARE)?)?;
        let from = Instant::now();
        for (vip, spare, with_it) in [(SPARE, ours.as_str(), "spare"), (&ours, SPARE, GROUP)] {
            serve(bench, &two(vip, spare)?)?;
            both_held(bench, &ours, with_it)?;
        }
        Ok(seen(from, Measure::Gap, OTHER_ADDRESSES, "there and back".to_owned()))
    })();
    serve(bench, &good)?;
    seen
}

/// A second group, with these addresses, beside that of `text`.
fn beside(text: &str, addresses: &str) -> Result<String> {
    let priority = text.lines().find(|line| line.starts_with("priority")).context("there are no priorities")?;
    let vrid = VRID + 1;
    Ok(format!(
        "{text}\n[vip.spare]\ninterface = \"{LAN_NIC}\"\nvrid = {vrid}\naddresses = [{addresses}]\n{priority}\n"
    ))
}

/// Both groups are held by the best director. It is told first: whoever hears of a group first claims it first.
fn begin_beside(bench: &mut Bench, text: &str) -> Result<()> {
    node_by_node(bench, WITNESS, text, |bench, node| bench.cluster.command(node, &["reload"]).map(drop))?;
    both_held(bench, &VIP.to_string(), GROUP)
}

/// The holder has advertised since `from`, and never left out an advert.
fn advertised(bench: &Bench, holder: usize, from: Instant) -> Result<()> {
    let (name, to) = (bench.cluster.name(holder), Instant::now());
    let adverts = bench.scene.observer.adverts(from, to).into_iter();
    let adverts = adverts.filter(|advert| advert.host == name && advert.header.vrid == VRID).map(|advert| advert.at);
    let times: Vec<Instant> = [from].into_iter().chain(adverts).chain([to]).collect();
    let longest = times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default();
    let most = INTERVAL * 3 / 2 + bench.scene.lateness(from, to);
    ensure!(longest < most, "no advert of {name} for {} ms", longest.as_millis());
    Ok(())
}

/// Whether an address is on an interface of a director.
fn has(bench: &Bench, director: usize, address: &str) -> Result<bool> {
    let addresses = bench.scene.directors[director].host.output(Path::new("/sbin/ip"), &["addr"], PATIENCE)?;
    Ok(addresses.contains(&format!("{address}/")))
}

/// Waits until one director holds both groups, and `address` is that of `group`.
fn both_held(bench: &Bench, address: &str, group: &str) -> Result<()> {
    let (holder, begun) = (bench.holder()?, Instant::now());
    let name = Some(bench.cluster.name(holder).to_owned());
    loop {
        let vips = bench.cluster.status(holder)?.vips;
        let has_it = |one: &VipStatus| one.addresses.iter().any(|one| one.starts_with(address));
        let right = |one: &VipStatus| one.holder == name && has_it(one) == (one.name == group);
        if vips.len() == 2 && vips.iter().all(right) {
            return Ok(());
        }
        ensure!(begun.elapsed() < PATIENCE, "{name:?} is to hold two groups, {group} with {address}: {vips:?}");
        sleep(Duration::from_millis(50));
    }
}
