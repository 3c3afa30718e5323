//! hamesh beside a real keepalived, and beside FRR, on one LAN: `interop [--short]`.
//!
//! In VRRPv2 without authentication, with a password and with an authentication header, and in VRRPv3 over IPv4 and IPv6; with
//! and without the virtual MAC, by multicast and by unicast: each side backs up the other, priorities decide, where they are
//! equal addresses do, nothing flaps, and when the other one preempts, both answer for at most one advertisement interval. What is in
//! a sync group moves together. What was said on the LAN is decoded by tshark, which finds nothing wrong in it.

mod elsewhere;
mod hostile;
mod lists;
mod options;
mod sync;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use hamesh_lab::acts::{self, Act};
use hamesh_lab::cluster::{Cluster, cluster_toml};
use hamesh_lab::frame::Kind;
use hamesh_lab::frr::{self, Frr};
use hamesh_lab::host::{Host, Process, local_output};
use hamesh_lab::legacy::{self, Auth, Dialect};
use hamesh_lab::scene::{PRIORITIES, Scene, routers};
use hamesh_lab::{ADVERT_SECONDS, LAN_NIC, VRID};
use nix::sys::signal::Signal;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// hamesh and keepalived on one LAN, in every dialect.
#[derive(Parser, Debug)]
struct Options {
    /// Watch for flapping for 5 s, and send what is hostile for 10 s, instead of 60 s each
    #[arg(long)]
    short: bool,
    /// Send what is hostile for so long
    #[arg(long)]
    seconds: Option<u64>,
    /// Only this act, by its name in the output
    #[arg(long)]
    only: Option<String>,
}

/// Strangers are shown within this.
const SHOWN: Duration = Duration::from_secs(1);
/// What keepalived speaks: each by multicast and by unicast, with and without the virtual MAC.
const SPEECH: [Dialect; 5] = [
    Dialect::V3,
    Dialect { ipv6: true, ..Dialect::V3 },
    Dialect::V2,
    Dialect { auth: Auth::Pass, ..Dialect::V2 },
    Dialect { auth: Auth::Ah, ..Dialect::V2 },
];
/// FRR has the virtual MAC always; here it is hamesh that has it or not.
const FRR: [Dialect; 6] = [
    Dialect::V3,
    Dialect { ipv6: true, ..Dialect::V3 },
    Dialect { mac: true, ..Dialect::V3 },
    Dialect { ipv6: true, mac: true, ..Dialect::V3 },
    Dialect::V2,
    Dialect { mac: true, ..Dialect::V2 },
];
const HOSTILE: [Dialect; 6] = [
    Dialect::V3,
    Dialect { ipv6: true, ..Dialect::V3 },
    Dialect { mac: true, ..Dialect::V3 },
    Dialect { unicast: true, ..Dialect::V3 },
    Dialect { auth: Auth::Pass, ..Dialect::V2 },
    Dialect { auth: Auth::Ah, ..Dialect::V2 },
];
const EXCLUDED: [&str; 2] = ["10.77.0.101/24", "fd77::101/64"];
const BELOW: u8 = 50;
const ABOVE: u8 = 250;
const ADVERT: Duration = Duration::from_secs(ADVERT_SECONDS as u64);
const CAPTURE: &str = "lan.pcap";
/// What tshark must not find of VRRP: what it cannot read or complains of, and wrong checksums.
const WRONG: &str = "(vrrp || ah || ip.proto == 112 || ipv6.nxt == 112) && \
    (_ws.malformed || _ws.expert || vrrp.checksum.status == 0 || ip.checksum.status == 0)";
const PATIENCE: Duration = Duration::from_secs(20);
/// Seconds are judged here, in three acts at a time.
const TICK: Duration = Duration::from_millis(10);

fn main() -> ExitCode {
    let options = Options::parse();
    let (watch, seconds) = if options.short { (Duration::from_secs(5), 10) } else { (Duration::from_secs(60), 60) };
    let seconds = options.seconds.unwrap_or(seconds);
    let ways = [(false, false), (true, false), (false, true), (true, true)];
    let spoken = ways.into_iter().flat_map(|(mac, unicast)| SPEECH.map(|speech| Dialect { mac, unicast, ..speech }));
    let mut acts: Vec<Act> = spoken
        .map(|dialect| Act::new(name(dialect), move |dir| play(Beside::Keepalived, dialect, watch, dir)))
        .collect();
    acts.extend(
        FRR.map(|dialect| {
            Act::new(format!("FRR {}", name(dialect)), move |dir| play(Beside::Frr, dialect, watch, dir))
        }),
    );
    acts.extend([
        Act::new("sync group", sync::together),
        Act::new("vmac_xmit_base", options::plain_adverts),
        Act::new("mcast_dst_ip", options::multicast),
        Act::new("mcast_dst_ip IPv6", options::multicast_v6),
        Act::new("mcast_src_ip", options::source),
        Act::new("use_vmac_addr", elsewhere::has_a_virtual_mac),
        Act::new("no_accept", options::no_accept),
        Act::new("nopreempt", options::nopreempt),
        Act::new("owner", options::owner),
        Act::new("lists", |dir| lists::edited(dir, Dialect::V3)),
        Act::alone("hostile obeyed", move |dir| hostile::judged(Dialect::V3, true, seconds, dir)),
        Act::alone("hostile lower", move |dir| hostile::not_multiplied(seconds, dir)),
        Act::alone("hostile unsigned", move |dir| hostile::unsigned(seconds, dir)),
        Act::alone("hostile to keepalived", move |dir| hostile::of_keepalived(seconds, dir)),
    ]);
    acts.extend(HOSTILE.map(|dialect| {
        Act::alone(format!("hostile {}", name(dialect)), move |dir| hostile::judged(dialect, false, seconds, dir))
    }));
    if !options.short {
        // The same comparison there, with the same program.
        acts.push(Act::new("lists v2", |dir| lists::edited(dir, Dialect::V2)));
    }
    acts::play("interop", "hamesh beside keepalived, FRR and hostile adverts", acts, options.only.as_deref())
}

/// As acts are named: `v3 IPv6 MAC unicast`.
fn name(dialect: Dialect) -> String {
    let auth = match dialect.auth {
        Auth::None => "",
        Auth::Pass => " PASS",
        Auth::Ah => " AH",
    };
    let said = |is: bool, word: &'static str| if is { word } else { "" };
    let Dialect { version, ipv6, mac, unicast, .. } = dialect;
    format!("v{version}{}{auth}{}{}", said(ipv6, " IPv6"), said(mac, " MAC"), said(unicast, " unicast"))
}

/// Whom hamesh plays with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Beside {
    Keepalived,
    Frr,
}

/// A router outside the mesh that runs.
enum Peer {
    Keepalived(Process),
    Frr(Frr),
}

impl Beside {
    fn start(self, host: &Host, dialect: Dialect, priority: u8, source: Option<IpAddr>) -> Result<Peer> {
        match self {
            Self::Keepalived => {
                let program = legacy::keepalived().context("keepalived is not installed")?;
                Ok(Peer::Keepalived(legacy::start(host, &program, dialect, priority, source)?))
            }
            Self::Frr => {
                ensure!(frr::is_installed(), "FRR's vrrpd is not installed");
                Ok(Peer::Frr(Frr::start(host, dialect, priority)?))
            }
        }
    }
}

struct Stage {
    cluster: Cluster,
    scene: Scene,
    dialect: Dialect,
}

fn play(beside: Beside, dialect: Dialect, watch: Duration, dir: &Path) -> Result<String> {
    let mut toml = cluster_toml(dialect, &PRIORITIES);
    // keepalived drops an advert whose list is not its own: what is excluded is not in it.
    if dialect == Dialect::V3 {
        let excluded = EXCLUDED.map(|address| format!("\"{address}\""));
        toml += &format!("excluded_addresses = [{}]\n", excluded.join(", "));
    }
    let mut stage = Stage::set(dialect, &toml, dir)?;
    stage.scene.lan.capture(&dir.join(CAPTURE), &[Kind::Vrrp, Kind::Icmpv6])?;
    if dialect == Dialect::V3 {
        stage.has_excluded(0, true)?;
    }

    // A weaker one keeps quiet, and serves when there is no hamesh.
    let weak = beside.start(&stage.scene.legacy, dialect, BELOW, None)?;
    stage.no_flapping("lb1", PRIORITIES[0], watch)?;
    let from = Instant::now();
    every(&mut stage.cluster, Cluster::stop)?;
    stage.owned_by("legacy").context("with every director stopped")?;
    stage.has_excluded(0, false)?;
    let backed_up = stage.scene.observer.longest_gap(from, Instant::now());

    // hamesh preempts it by priority.
    let from = Instant::now();
    every(&mut stage.cluster, |cluster, node| cluster.start(node, &[]))?;
    stage.owned_by("lb1").context("with the directors back")?;
    let to_hamesh = stage.overlap(from, ADVERT)?;
    weak.end()?;

    // A stronger one preempts hamesh, and hamesh backs it up.
    let from = Instant::now();
    let strong = beside.start(&stage.scene.legacy, dialect, ABOVE, None)?;
    stage.owned_by("legacy").context("with a stronger one")?;
    // FRR says so before its macvlan carries anything, and is heard with the advert after that.
    let heard_after = if beside == Beside::Frr { ADVERT * 2 } else { ADVERT };
    let to_legacy = stage.overlap(from, heard_after)?;
    stage.no_flapping("legacy", ABOVE, watch)?;
    if dialect.auth == Auth::Ah {
        // Whoever starts hears it, though it has counted from one.
        stage.cluster.restart(0)?;
        stage.no_flapping("legacy", ABOVE, ADVERT * 5).context("beside a director that has started")?;
    }
    let from = Instant::now();
    strong.end()?;
    stage.owned_by("lb1").context("with the stronger one stopped")?;
    let backs_up = stage.scene.observer.longest_gap(from, Instant::now());
    ensure!(stage.overlap(from, ADVERT)?.is_zero(), "two owners after it had released");
    stage.tie(beside)?;
    let decoded = stage.decoded()?;
    Ok(format!(
        "overlap at preempt {} ms by hamesh, {} ms by the other; gap {} ms when it backs up, {} ms when hamesh does; {decoded} \
         adverts decoded",
        to_hamesh.as_millis(),
        to_legacy.as_millis(),
        backed_up.as_millis(),
        backs_up.as_millis()
    ))
}

impl Peer {
    fn end(self) -> Result<()> {
        match self {
            Self::Keepalived(keepalived) => end(keepalived),
            Self::Frr(frr) => frr.stop(),
        }
    }
}

/// Does the same with every director.
fn every(cluster: &mut Cluster, what: impl Fn(&mut Cluster, usize) -> Result<()>) -> Result<()> {
    (0..PRIORITIES.len()).try_for_each(|node| what(cluster, node))
}

/// Has every director serve another cluster.toml.
fn serve(cluster: &mut Cluster, toml: &str) -> Result<()> {
    every(cluster, |cluster, node| {
        std::fs::write(cluster.cluster_file(node), toml)?;
        cluster.command(node, &["reload"]).map(drop)
    })
}

fn end(mut keepalived: Process) -> Result<()> {
    keepalived.signal(Signal::SIGTERM)?;
    keepalived.wait(PATIENCE)?.context("keepalived does not end")?;
    Ok(())
}

impl Stage {
    /// A cluster, and lb1 holding the VIP.
    fn set(dialect: Dialect, toml: &str, dir: &Path) -> Result<Self> {
        let scene = Scene::set_for(dir, 1, dialect.vip().0, TICK)?;
        let hamesh = Path::new(env!("CARGO_BIN_EXE_hamesh"));
        let cluster = Cluster::form(&scene, hamesh, toml, |_| {})?;
        let stage = Self { scene, cluster, dialect };
        stage.owned_by("lb1")?;
        Ok(stage)
    }

    /// A BACKUP leaves an equal priority alone (RFC 9568 section 6.4.2); of two MASTERs, after a cut, the one with the higher
    /// address stays (section 6.4.3).
    fn tie(&self, beside: Beside) -> Result<()> {
        let legacy = &self.scene.legacy;
        let Dialect { ipv6, mac, unicast, auth, .. } = self.dialect;
        let below = if ipv6 { Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 5).into() } else { IpAddr::from([10, 77, 0, 5]) };
        let (above, directors) = routers(ipv6);
        ensure!(ipv6 || below < directors[0] && directors[0] < above, "the laboratory's addresses have changed");
        let sources = match beside {
            // By multicast it may say which it speaks from.
            Beside::Keepalived if !mac && !unicast && auth == Auth::None => {
                vec![(None, Some("legacy")), (Some(below), Some("lb1"))]
            }
            // From the virtual MAC's, it has been seen to give way to a lower one.
            Beside::Frr if ipv6 => vec![(None, None)],
            Beside::Keepalived | Beside::Frr => vec![(None, Some("legacy"))],
        };
        for (source, winner) in sources {
            if let Some(source) = source {
                legacy.address(LAN_NIC, source, if ipv6 { 64 } else { 32 })?;
            }
            let other = beside.start(legacy, self.dialect, PRIORITIES[0], source)?;
            self.no_flapping("lb1", PRIORITIES[0], ADVERT * 5).context("beside an equal priority")?;
            self.scene.lan.plug(self.scene.legacy_lan, false);
            sleep(ADVERT * 6);
            self.scene.lan.plug(self.scene.legacy_lan, true);
            // Until both have heard each other.
            sleep(ADVERT * 3);
            let owner = match beside {
                Beside::Keepalived => self.scene.settled(ADVERT, PATIENCE),
                Beside::Frr => self.scene.answering(ADVERT, PATIENCE),
            };
            let owner = owner.context("after a cut, with equal priorities")?;
            let right = winner.is_none_or(|winner| owner == winner);
            ensure!(right, "{owner} has the VIP after a cut, with equal priorities, beside a peer at {source:?}");
            other.end()?;
            self.owned_by("lb1")?;
        }
        Ok(())
    }

    /// What everybody has advertised so far, in tshark's eyes: how much, and nothing wrong in it.
    fn decoded(&self) -> Result<usize> {
        self.scene.lan.captured()?;
        let file = self.scene.dir.join(CAPTURE);
        let read = |filter: &str| -> Result<String> {
            let file = file.display().to_string();
            let args = ["-n", "-r", &file, "-o", "ip.check_checksum:TRUE", "-Y", filter];
            let (status, said, error) = local_output(Path::new("tshark"), &args, PATIENCE * 3)?;
            ensure!(status.success(), "tshark: {error}");
            Ok(said)
        };
        let wrong = read(WRONG)?;
        ensure!(wrong.is_empty(), "tshark does not like what it sees: {wrong}");
        let adverts = read("vrrp")?.lines().count();
        ensure!(adverts > 20, "tshark sees {adverts} adverts in {}", file.display());
        if let (Some(mac), IpAddr::V6(vip)) = (self.dialect.virtual_mac(), self.dialect.vip().0) {
            // RFC 9568 section 8.2.2, for whoever is asked.
            let answers = format!("icmpv6.type == 136 && icmpv6.nd.na.target_address == {vip}");
            let mac = mac.map(|byte| format!("{byte:02x}")).join(":");
            let all = read(&answers)?.lines().count();
            // One who knows the MAC asks whether it is right, and is not told which it is.
            let other = read(&format!(
                "{answers} && (eth.src != {mac} || icmpv6.opt.linkaddr && icmpv6.opt.linkaddr != {mac})"
            ))?;
            ensure!(all > 20 && other.is_empty(), "of {all} advertisements of the VIP these are not of {mac}: {other}");
        }
        Ok(adverts)
    }

    /// Whether a director has all of the excluded addresses, or none.
    fn has_excluded(&self, director: usize, wanted: bool) -> Result<()> {
        let host = &self.scene.directors[director].host;
        let list = host.output(Path::new("/sbin/ip"), &["addr", "show", "dev", LAN_NIC], PATIENCE)?;
        for address in EXCLUDED {
            ensure!(list.contains(address) == wanted, "of {address} on {}: {list}", host.name());
        }
        Ok(())
    }

    fn owned_by(&self, name: &str) -> Result<()> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let owner = self.scene.settled(Duration::from_secs(1), PATIENCE)?;
            if owner == name {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "{owner} owns the VIP, not {name}");
            sleep(Duration::from_millis(50));
        }
    }

    /// Waits until the status warns of a stranger that was heard `since` then. Returns how long that took.
    fn shown(&self, since: Instant, word: &str) -> Result<Duration> {
        loop {
            let warnings = self.cluster.status(0)?.warnings;
            if warnings.iter().any(|said| said.contains(word)) {
                return Ok(since.elapsed());
            }
            ensure!(since.elapsed() < SHOWN, "no `{word}` within {SHOWN:?}: {warnings:?}");
        }
    }

    /// Two owners since `from`, of whatever kind.
    fn overlap(&self, from: Instant, most: Duration) -> Result<Duration> {
        let two = self.scene.observer.two_owners(from, Instant::now(), |_| true);
        ensure!(two <= most, "two owners for {} ms, more than {} ms", two.as_millis(), most.as_millis());
        Ok(two)
    }

    /// For a while one owner answers without a gap and is the only one who advertises, in the right dialect.
    fn no_flapping(&self, owner: &str, priority: u8, watch: Duration) -> Result<()> {
        let observer = &self.scene.observer;
        // The other one may have said a word before it heard the MASTER.
        sleep(ADVERT * 2);
        let from = Instant::now();
        sleep(watch);
        let to = Instant::now();
        let hosts = observer.hosts();
        for span in observer.spans(from, to) {
            ensure!(hosts[span.host] == owner, "{} answered while {owner} is MASTER", hosts[span.host]);
        }
        let gap = observer.longest_gap(from, to);
        ensure!(gap < Duration::from_secs(1), "nobody answered for {} ms while {owner} is MASTER", gap.as_millis());
        let adverts = observer.adverts(from, to);
        for advert in &adverts {
            let header = advert.header;
            let right = (header.version, header.vrid, header.priority) == (self.dialect.version, VRID, priority);
            ensure!(advert.host == owner && right, "while {owner} is MASTER, {} said {header:?}", advert.host);
            // From router to router they go from the interface's own.
            let mac = self.dialect.virtual_mac().filter(|_| !self.dialect.unicast).unwrap_or(advert.mac);
            ensure!(advert.mac == mac, "{} advertised from the MAC {:02x?}", advert.host, advert.mac);
        }
        // Intervals of one second, with room for a busy machine.
        let least = watch.as_secs() * 8 / 10;
        ensure!(u64::try_from(adverts.len())? >= least, "{} adverts in {watch:?}", adverts.len());
        Ok(())
    }
}
