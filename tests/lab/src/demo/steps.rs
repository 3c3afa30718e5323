//! The faults of the demo, injected one after another into one cluster and measured on the wire.

use super::fleet::Fleet;
use super::table::{Row, milliseconds};
use crate::cluster::WITNESS;
use crate::frame::FrameFilter;
use crate::observer::NOISE;
use crate::scene::Topology;
use crate::switch::{Fault, Port};
use anyhow::{Context, Result, ensure};
use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(10);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(12);

/// The next fault starts once the VIP has had one owner for this long.
const STABLE_WINDOW: Duration = Duration::from_millis(700);

/// The results of the demo.
pub(super) struct Report {
    pub(super) rows: Vec<Row>,
    pub(super) passed: bool,
    pub(super) verdict: String,
}

/// Prints progress with the elapsed time.
pub(super) struct Console {
    start: Instant,
}

impl Console {
    pub(super) fn new() -> Self {
        Self { start: Instant::now() }
    }

    pub(super) fn print(&self, line: &str) {
        println!("{:6.1} s  {line}", self.start.elapsed().as_secs_f64());
    }

    pub(super) fn run_steps(&self, scene: &Topology, fleet: Fleet) -> Report {
        let mut demo = Demo { console: self, scene, fleet, rows: Vec::new(), fault: "", unrecovered: BTreeSet::new() };
        let start = Instant::now();
        // The results up to an error are still reported.
        let broken = demo.run().err();
        demo.end(start, broken)
    }
}

struct Demo<'a> {
    console: &'a Console,
    scene: &'a Topology,
    fleet: Fleet,
    rows: Vec<Row>,
    /// The current fault.
    fault: &'static str,
    /// The faults from which the cluster did not recover.
    unrecovered: BTreeSet<&'static str>,
}

impl Demo<'_> {
    fn run(&mut self) -> Result<()> {
        self.steady()?;
        self.planned_stop()?;
        self.crash()?;
        self.freeze()?;
        self.lan_partition()?;
        if self.fleet.is_hamesh() {
            self.mesh_partition()?;
            self.leader_loss()?;
            self.quorum_loss()?;
        }
        Ok(())
    }

    fn steady(&mut self) -> Result<()> {
        let with_legacy = self.fleet.legacy(self.scene, true)?;
        self.step("no fault", "observing for 4 s", with_legacy, |_| {
            sleep(Duration::from_secs(4));
            Ok(String::new())
        })
    }

    fn planned_stop(&mut self) -> Result<()> {
        let with_legacy = self.fleet.legacy(self.scene, true)?;
        let holder = self.holder()?;
        let line = format!("{}, the MASTER, is stopped (SIGTERM)", self.name(holder));
        self.step("planned stop", &line, with_legacy, |demo| {
            let at = Instant::now();
            demo.fleet.stop(holder)?;
            let note = demo.takeover(at, holder);
            sleep(Duration::from_secs(1));
            demo.fleet.start(holder)?;
            Ok(note)
        })
    }

    fn crash(&mut self) -> Result<()> {
        let with_legacy = self.fleet.legacy(self.scene, true)?;
        let holder = self.holder()?;
        let line = format!("{}, the MASTER, is killed (kill -9)", self.name(holder));
        self.step("kill -9", &line, with_legacy, |demo| {
            let at = Instant::now();
            demo.fleet.kill(holder)?;
            let note = demo.takeover(at, holder);
            sleep(Duration::from_secs(2));
            demo.fleet.start(holder)?;
            Ok(note)
        })
    }

    fn freeze(&mut self) -> Result<()> {
        self.fleet.legacy(self.scene, false)?;
        let holder = self.holder()?;
        let line = format!("{}, the MASTER, is frozen for 7 s (SIGSTOP)", self.name(holder));
        self.step("frozen 7 s", &line, false, |demo| {
            let at = Instant::now();
            demo.fleet.freeze(holder)?;
            let note = demo.takeover(at, holder);
            sleep(Duration::from_secs(7).saturating_sub(at.elapsed()));
            demo.fleet.thaw(holder)?;
            Ok(note)
        })
    }

    fn lan_partition(&mut self) -> Result<()> {
        let holder = self.holder()?;
        let near = [self.scene.directors[holder].lan, self.scene.clients[0].1];
        let line = format!("the LAN splits for 6 s: {} and client1 on one side", self.name(holder));
        self.step("LAN partition", &line, false, |demo| {
            let far = demo.scene.lan_ports_except(holder, &near);
            let cut = demo.scene.lan.cut(&near, &far, FrameFilter::Any);
            demo.split(cut, holder)
        })
    }

    fn mesh_partition(&mut self) -> Result<()> {
        let holder = self.holder()?;
        let line = format!("{}, the holder, loses the mesh network for 6 s", self.name(holder));
        self.step("mesh partition", &line, false, |demo| {
            let others: Vec<Port> = demo.scene.mesh_ports_except(holder);
            let cut = demo.scene.mesh.cut(&[demo.scene.mesh_port(holder)], &others, FrameFilter::Any);
            demo.split(cut, holder)
        })
    }

    /// Keeps a partition up for 6 s, in which the VIP must come back to the side of client2 and stay there.
    fn split(&mut self, cut: Fault, holder: usize) -> Result<String> {
        let at = Instant::now();
        let note = self.successor(at, holder, Duration::from_secs(5)).unwrap_or_else(|failure| failure);
        sleep(Duration::from_secs(6).saturating_sub(at.elapsed()));
        ensure!(cut.affected_frames() > 0, "the partition dropped no frame");
        let end = Instant::now();
        let late = at + Duration::from_secs(4);
        let unserved: Duration = self.scene.clients[1].0.outages(late, end).iter().map(|(from, to)| *to - *from).sum();
        if unserved <= Duration::from_millis(200) {
            return Ok(note);
        }
        self.unrecovered.insert(self.fault);
        Ok(format!("{note}; client2 had no service for {} of the last 2 s", milliseconds(unserved)))
    }

    fn leader_loss(&mut self) -> Result<()> {
        let Fleet::Hamesh { cluster, .. } = &self.fleet else { return Ok(()) };
        let leader = cluster.leader().context("no node reports a Raft leader")?;
        let also = if leader == self.holder()? { ", also the holder" } else { "" };
        let line = format!("{}, the Raft leader{also}, is killed (kill -9)", cluster.name(leader));
        self.step("Raft leader lost", &line, false, |demo| {
            demo.fleet.kill(leader)?;
            sleep(Duration::from_secs(3));
            let new = match &demo.fleet {
                Fleet::Hamesh { cluster, .. } => cluster.leader().map(|leader| cluster.name(leader).to_owned()),
                Fleet::Keepalived { .. } => None,
            };
            demo.fleet.start(leader)?;
            Ok(new.map_or_else(
                || demo.record_failure("no new leader within 3 s".to_owned()),
                |new| format!("{new} is the new leader"),
            ))
        })
    }

    fn quorum_loss(&mut self) -> Result<()> {
        let with_legacy = self.fleet.legacy(self.scene, true)?;
        let holder = self.holder()?;
        let others: Vec<usize> = (0..=WITNESS).filter(|node| *node != holder).collect();
        sleep(Duration::from_secs(1)); // the legacy peer must receive an advertisement first
        let line = format!("all nodes but {} are killed: no quorum", self.name(holder));
        let back = if with_legacy { "; keepalived takes over" } else { "" };
        self.open("quorum lost", &line);
        let at = Instant::now();
        for node in &others {
            self.fleet.kill(*node)?;
        }
        sleep(Duration::from_secs(7));
        let lost = Instant::now();
        let owners = self.scene.observer.owners();
        let silent = owners.iter().all(|owner| self.scene.director_index(owner).is_none());
        let note = format!(
            "{}{}",
            if silent { "hamesh stops serving" } else { "hamesh is still serving" },
            if owners.is_empty() { "" } else { back }
        );
        if !silent {
            self.unrecovered.insert(self.fault);
        }
        self.close("quorum lost", at, lost, with_legacy, note);

        self.open("recovery", "the killed nodes start again");
        for node in &others {
            self.fleet.start(*node)?;
        }
        let settled = self.wait_failback();
        let ours = self.scene.observer.first_reply(lost, |name| self.scene.director_index(name).is_some());
        let note = match (&settled, ours) {
            (Ok(_), Some(at)) => format!("hamesh serves again after {}", milliseconds(at - lost)),
            (Ok(_) | Err(_), _) => self.record_no_recovery(),
        };
        self.close("recovery", lost, Instant::now(), with_legacy, note);
        Ok(())
    }

    /// One fault: `inject` starts and ends it, and then the VIP must return to lb1.
    fn step(
        &mut self,
        fault: &'static str,
        line: &str,
        with_legacy: bool,
        inject: impl FnOnce(&mut Self) -> Result<String>,
    ) -> Result<()> {
        self.open(fault, line);
        let from = Instant::now();
        let mut note = inject(self).with_context(|| fault.to_owned())?;
        if self.wait_failback().is_err() {
            note = format!("{note}{}{}", if note.is_empty() { "" } else { "; " }, self.record_no_recovery());
        }
        self.close(fault, from, Instant::now(), with_legacy, note);
        Ok(())
    }

    fn open(&mut self, fault: &'static str, line: &str) {
        self.fault = fault;
        self.console.print(&format!("{fault}: {line}"));
    }

    fn close(&mut self, fault: &'static str, from: Instant, to: Instant, with_legacy: bool, mut note: String) {
        let scene = self.scene;
        let ours = |name: &str| scene.director_index(name).is_some();
        let two = scene.observer.overlap(from, to, ours);
        let all = scene.observer.overlap(from, to, |_| true);
        // client2 is always on the side that the VIP must be answered on.
        let client = scene.clients[1].0.longest_outage(from, to);
        let gap = scene.observer.longest_gap(from, to).max(client);
        let late = scene.lateness(from, to);
        if late > NOISE {
            note = format!(
                "{note}{}this machine paused for {}",
                if note.is_empty() { "" } else { "; " },
                milliseconds(late)
            );
        }
        let colon = if note.is_empty() { "" } else { ": " };
        self.console.print(&format!("    outage {}, two owners {}{colon}{note}", milliseconds(gap), milliseconds(two)));
        let legacy = with_legacy.then(|| all.saturating_sub(two));
        self.rows.push(Row { fault, gap, two, legacy, note });
    }

    fn end(self, start: Instant, broken: Option<anyhow::Error>) -> Report {
        let ours = |name: &str| self.scene.director_index(name).is_some();
        let two = self.scene.observer.overlap(start, Instant::now(), ours);
        let hamesh = self.fleet.is_hamesh();
        let passed = broken.is_none() && (!hamesh || (two.is_zero() && self.unrecovered.is_empty()));
        let who = if hamesh { "hamesh nodes" } else { "keepalived nodes" };
        let mut verdict = if two.is_zero() {
            format!("At no time did two {who} answer for the VIP.")
        } else {
            format!("Two {who} answered for the VIP for {} in total.", milliseconds(two))
        };
        if !self.unrecovered.is_empty() {
            let faults: Vec<&str> = self.unrecovered.into_iter().collect();
            verdict += &format!(" No recovery from: {}.", faults.join(", "));
        }
        if let Some(error) = broken {
            verdict += &format!(" The demo was aborted: {error:#}.");
        }
        if !passed {
            verdict = format!("FAILED: {verdict}");
        }
        Report { rows: self.rows, passed, verdict }
    }

    /// Records that the current fault had no recovery, and returns `note`.
    fn record_failure(&mut self, note: String) -> String {
        self.unrecovered.insert(self.fault);
        note
    }

    fn record_no_recovery(&mut self) -> String {
        self.unrecovered.insert(self.fault);
        let unserved =
            self.scene.clients.iter().filter(|(client, _)| client.last_reply().0.elapsed() > TAKEOVER_TIMEOUT / 20);
        let unserved: Vec<&str> = unserved.map(|(client, _)| client.name()).collect();
        let owners = self.scene.observer.owners();
        match (owners.as_slice(), unserved.is_empty()) {
            ([_], false) => format!(
                "{} still without service {RECOVERY_TIMEOUT:?} after the heal (stale ARP)",
                unserved.join(" and ")
            ),
            _ => format!("no recovery within {RECOVERY_TIMEOUT:?}, answering: [{}]", owners.join(", ")),
        }
    }

    fn holder(&self) -> Result<usize> {
        let owner = self.scene.wait_stable_service(STABLE_WINDOW, TAKEOVER_TIMEOUT)?;
        self.scene.director_index(&owner).with_context(|| format!("{owner} answers for the VIP, but is not a director"))
    }

    fn name(&self, director: usize) -> &str {
        self.scene.directors[director].host.name()
    }

    /// Waits for another host than `holder` to answer, and describes the takeover.
    fn takeover(&mut self, since: Instant, holder: usize) -> String {
        self.successor(since, holder, TAKEOVER_TIMEOUT).unwrap_or_else(|failure| self.record_failure(failure))
    }

    fn successor(&self, since: Instant, holder: usize, timeout: Duration) -> Result<String, String> {
        let holder = self.name(holder);
        while since.elapsed() < timeout {
            if let Some(at) = self.scene.observer.first_reply(since, |name| name != holder) {
                let by = self.scene.observer.owners().into_iter().find(|name| name != holder).unwrap_or_default();
                return Ok(format!("{by} takes over after {}", milliseconds(at.saturating_duration_since(since))));
            }
            sleep(Duration::from_millis(2));
        }
        Err(format!("no takeover within {timeout:?}"))
    }

    /// Waits until the director with the highest priority is the only owner and serves both clients.
    fn wait_failback(&self) -> Result<()> {
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        loop {
            let owner = self.scene.wait_stable_service(STABLE_WINDOW, deadline.saturating_duration_since(Instant::now()))?;
            ensure!(Instant::now() < deadline, "{owner} answers, not the director with the best priority");
            if owner == self.name(0) {
                return Ok(());
            }
            sleep(Duration::from_millis(50));
        }
    }
}
