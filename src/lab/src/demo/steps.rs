//! The faults of the demo, injected one after another into one cluster and measured on the wire.

use super::console::{Console, milliseconds};
use super::fleet::Fleet;
use super::table::Row;
use super::web_service::WebService;
use crate::cluster::WITNESS;
use crate::frame::FrameFilter;
use crate::observer::MAX_LATENESS;
use crate::switch::{Fault, Port};
use crate::topology::Topology;
use crate::wait::TIMEOUT;
use anyhow::{Context, Result, bail, ensure};
use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the demo waits for keepalived to recover. A stale ARP entry can last for minutes.
const KEEPALIVED_RECOVERY_TIMEOUT: Duration = Duration::from_secs(12);

/// The next fault starts once the VIP has had one owner for this long.
const STABLE_WINDOW: Duration = Duration::from_millis(700);

/// A partition outlasts the slowest failover, of two leases and 1 s, by [`SERVICE_WINDOW`].
const PARTITION_DURATION: Duration = Duration::from_secs(8);
/// The VIP must be served during this last part of a partition.
const SERVICE_WINDOW: Duration = Duration::from_secs(2);

/// A request that is younger than this may still be answered.
const REPLY_TIME: Duration = Duration::from_millis(100);

/// The index of the web server that fails.
const FAILING_SERVER: usize = 1;

/// The results of the demo.
pub(super) struct Report {
    pub(super) rows: Vec<Row>,
    pub(super) passed: bool,
    pub(super) conclusion: String,
}

/// Injects all faults. `service` is the HTTP service of a hamesh fleet.
pub(super) fn run(
    console: &Console,
    topology: &Topology,
    fleet: &mut Fleet,
    service: Option<WebService>,
) -> Report {
    let mut demo = Demo {
        console,
        topology,
        fleet,
        service,
        rows: Vec::new(),
        fault: "",
        unrecovered: BTreeSet::new(),
    };
    let start = Instant::now();
    // The results up to an error are still reported.
    let error = demo.run().err();
    demo.into_report(start, error)
}

/// States for how long two nodes of `program` answered for the VIP.
pub(super) fn describe_overlap(overlap: Duration, program: &str) -> String {
    if overlap.is_zero() {
        format!("At no time did two {program} nodes answer for the VIP.")
    } else {
        format!(
            "Two {program} nodes answered for the VIP for {} in total.",
            milliseconds(overlap)
        )
    }
}

struct Demo<'a> {
    console: &'a Console,
    topology: &'a Topology,
    fleet: &'a mut Fleet,
    service: Option<WebService>,
    rows: Vec<Row>,
    /// The current fault.
    fault: &'static str,
    /// The faults from which the cluster did not recover.
    unrecovered: BTreeSet<&'static str>,
}

impl Demo<'_> {
    fn run(&mut self) -> Result<()> {
        self.server_failure()?;
        self.steady()?;
        self.planned_stop()?;
        self.crash()?;
        self.freeze()?;
        self.lan_partition()?;
        if self.fleet.cluster().is_some() {
            self.mesh_partition()?;
            self.leader_loss()?;
            self.quorum_loss()?;
        }
        Ok(())
    }

    fn server_failure(&mut self) -> Result<()> {
        let (Some(service), Some(cluster)) = (&mut self.service, self.fleet.cluster()) else {
            return Ok(());
        };
        let directors = self.topology.directors.len();
        let wait_agreement = |service: &WebService, state| -> Result<Vec<String>> {
            let wait = |director| {
                service.wait_agreement(cluster, director, directors, FAILING_SERVER, state)
            };
            (0..directors).map(wait).collect()
        };
        wait_agreement(service, "up")?;
        self.console.print(&service.send_requests(self.topology)?);

        let server = &mut service.servers[FAILING_SERVER];
        self.console
            .print(&format!("server failure: {} is stopped", server.name()));
        server.stop()?;
        for results in wait_agreement(service, "down")? {
            self.console.print(&format!("    {results}"));
        }
        if service.has_ipvs() {
            self.console
                .print(&format!("    {}", service.send_requests(self.topology)?));
        }

        service.servers[FAILING_SERVER].start()?;
        wait_agreement(service, "up")?;
        let name = service.servers[FAILING_SERVER].name();
        self.console.print(&format!(
            "    {name} is started again, and is back in the pool of every director"
        ));
        Ok(())
    }

    fn steady(&mut self) -> Result<()> {
        let with_peer = self.fleet.set_peer_running(self.topology, true)?;
        self.step("no fault", "observing for 4 s", with_peer, |_| {
            sleep(Duration::from_secs(4));
            Ok(String::new())
        })
    }

    fn planned_stop(&mut self) -> Result<()> {
        let with_peer = self.fleet.set_peer_running(self.topology, true)?;
        let holder = self.holder()?;
        let line = format!("{}, the MASTER, is stopped (SIGTERM)", self.name(holder));
        self.step("planned stop", &line, with_peer, |demo| {
            let at = Instant::now();
            demo.fleet.stop(holder)?;
            let note = demo.takeover(at, holder);
            sleep(Duration::from_secs(1));
            demo.fleet.start(holder)?;
            Ok(note)
        })
    }

    fn crash(&mut self) -> Result<()> {
        let with_peer = self.fleet.set_peer_running(self.topology, true)?;
        let holder = self.holder()?;
        let line = format!("{}, the MASTER, is killed (kill -9)", self.name(holder));
        self.step("kill -9", &line, with_peer, |demo| {
            let at = Instant::now();
            demo.fleet.kill(holder)?;
            let note = demo.takeover(at, holder);
            sleep(Duration::from_secs(2));
            if let Some(service) = demo.service.as_ref().filter(|service| service.has_ipvs()) {
                demo.console
                    .print(&format!("    {}", service.send_requests(demo.topology)?));
            }
            demo.fleet.start(holder)?;
            Ok(note)
        })
    }

    fn freeze(&mut self) -> Result<()> {
        self.fleet.set_peer_running(self.topology, false)?;
        let holder = self.holder()?;
        let line = format!(
            "{}, the MASTER, is frozen for 7 s (SIGSTOP)",
            self.name(holder)
        );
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
        let near = [
            self.topology.directors[holder].lan,
            self.topology.clients[0].1,
        ];
        let line = format!(
            "the LAN splits for {} s: {} and client1 on one side",
            PARTITION_DURATION.as_secs(),
            self.name(holder)
        );
        self.step("LAN partition", &line, false, |demo| {
            let mut far = demo.topology.lan_ports_except(holder, &near);
            far.extend(demo.service.iter().flat_map(WebService::lan_ports));
            let cut = demo.topology.lan.cut(&near, &far, FrameFilter::Any);
            demo.hold_partition(cut, holder)
        })
    }

    fn mesh_partition(&mut self) -> Result<()> {
        let holder = self.holder()?;
        let line = format!(
            "{}, the holder, loses the mesh network for {} s",
            self.name(holder),
            PARTITION_DURATION.as_secs()
        );
        self.step("mesh partition", &line, false, |demo| {
            let others: Vec<Port> = demo.topology.mesh_ports_except(holder);
            let cut = demo.topology.mesh.cut(
                &[demo.topology.mesh_port(holder)],
                &others,
                FrameFilter::Any,
            );
            demo.hold_partition(cut, holder)
        })
    }

    /// Keeps a partition up. The VIP must come back to the side of client2 and stay there.
    fn hold_partition(&mut self, cut: Fault, holder: usize) -> Result<String> {
        let at = Instant::now();
        let note = self
            .successor(at, holder, PARTITION_DURATION)
            .unwrap_or_else(|error| error.to_string());
        sleep(PARTITION_DURATION.saturating_sub(at.elapsed()));
        ensure!(cut.affected_frames() > 0, "the partition dropped no frame");
        let end = Instant::now();
        let late = at + PARTITION_DURATION - SERVICE_WINDOW;
        let unserved: Duration = self.topology.clients[1]
            .0
            .outages(late, end)
            .iter()
            .map(|(from, to)| *to - *from)
            .sum();
        if unserved <= Duration::from_millis(200) {
            return Ok(note);
        }
        self.unrecovered.insert(self.fault);
        Ok(format!(
            "{note}; client2 had no service for {} of the last {} s",
            milliseconds(unserved),
            SERVICE_WINDOW.as_secs()
        ))
    }

    fn leader_loss(&mut self) -> Result<()> {
        let Some(cluster) = self.fleet.cluster() else {
            return Ok(());
        };
        let leader = cluster.leader().context("no node reports a Raft leader")?;
        let also = if leader == self.holder()? {
            ", also the holder"
        } else {
            ""
        };
        let line = format!(
            "{}, the Raft leader{also}, is killed (kill -9)",
            cluster.name(leader)
        );
        self.step("Raft leader lost", &line, false, |demo| {
            demo.fleet.kill(leader)?;
            sleep(Duration::from_secs(3));
            let new = demo
                .fleet
                .cluster()
                .and_then(|cluster| Some(cluster.name(cluster.leader()?).to_owned()));
            demo.fleet.start(leader)?;
            Ok(new.map_or_else(
                || demo.record_failure("no new leader within 3 s".to_owned()),
                |new| format!("{new} is the new leader"),
            ))
        })
    }

    fn quorum_loss(&mut self) -> Result<()> {
        let with_peer = self.fleet.set_peer_running(self.topology, true)?;
        let holder = self.holder()?;
        let others: Vec<usize> = (0..=WITNESS).filter(|node| *node != holder).collect();
        sleep(Duration::from_secs(1)); // the peer must receive an advertisement first
        let line = format!("all nodes but {} are killed: no quorum", self.name(holder));
        let peer_note = if with_peer {
            "; keepalived takes over"
        } else {
            ""
        };
        self.start_step("quorum lost", &line);
        let at = Instant::now();
        for node in &others {
            self.fleet.kill(*node)?;
        }
        sleep(Duration::from_secs(7));
        let lost = Instant::now();
        let owners = self.topology.observer.owners();
        let silent = owners
            .iter()
            .all(|owner| self.topology.director_index(owner).is_none());
        let note = format!(
            "{}{}",
            if silent {
                "hamesh stops serving"
            } else {
                "hamesh is still serving"
            },
            if owners.is_empty() { "" } else { peer_note }
        );
        if !silent {
            self.unrecovered.insert(self.fault);
        }
        self.finish_step("quorum lost", at, lost, with_peer, note);

        self.start_step("recovery", "the killed nodes start again");
        for node in &others {
            self.fleet.start(*node)?;
        }
        let settled = self.wait_failback();
        let first_reply = self
            .topology
            .observer
            .first_reply(lost, |name| self.topology.director_index(name).is_some());
        let note = match (&settled, first_reply) {
            (Ok(_), Some(at)) => format!("hamesh serves again after {}", milliseconds(at - lost)),
            (Ok(_) | Err(_), _) => self.record_no_recovery(),
        };
        self.finish_step("recovery", lost, Instant::now(), with_peer, note);
        Ok(())
    }

    /// One fault: `inject` starts and ends it, and then the VIP must return to lb1.
    fn step(
        &mut self,
        fault: &'static str,
        line: &str,
        with_peer: bool,
        inject: impl FnOnce(&mut Self) -> Result<String>,
    ) -> Result<()> {
        self.start_step(fault, line);
        let from = Instant::now();
        let mut note = inject(self).with_context(|| fault.to_owned())?;
        if self.wait_failback().is_err() {
            note = format!(
                "{note}{}{}",
                if note.is_empty() { "" } else { "; " },
                self.record_no_recovery()
            );
        }
        self.finish_step(fault, from, Instant::now(), with_peer, note);
        Ok(())
    }

    fn start_step(&mut self, fault: &'static str, line: &str) {
        self.fault = fault;
        self.console.print(&format!("{fault}: {line}"));
    }

    fn finish_step(
        &mut self,
        fault: &'static str,
        from: Instant,
        to: Instant,
        with_peer: bool,
        mut note: String,
    ) {
        let topology = self.topology;
        let is_director = |name: &str| topology.director_index(name).is_some();
        let overlap = topology.observer.overlap(from, to, is_director);
        let all = topology.observer.overlap(from, to, |_| true);
        // client2 is always on the majority side of a partition.
        let (client, _) = &topology.clients[1];
        // A gap in which no request was lost is a delay of this machine.
        let outage = if client.unanswered(from, to - REPLY_TIME).is_empty() {
            Duration::ZERO
        } else {
            topology
                .observer
                .longest_gap(from, to)
                .max(client.longest_outage(from, to))
        };

        let late = topology.lateness(from, to);
        if late > MAX_LATENESS {
            note = format!(
                "{note}{}this machine paused for {}",
                if note.is_empty() { "" } else { "; " },
                milliseconds(late)
            );
        }
        let colon = if note.is_empty() { "" } else { ": " };
        self.console.print(&format!(
            "    outage {}, two owners {}{colon}{note}",
            milliseconds(outage),
            milliseconds(overlap)
        ));
        let peer_overlap = with_peer.then(|| all.saturating_sub(overlap));
        self.rows.push(Row {
            fault,
            outage,
            overlap,
            peer_overlap,
            note,
        });
    }

    fn into_report(self, start: Instant, error: Option<anyhow::Error>) -> Report {
        let is_director = |name: &str| self.topology.director_index(name).is_some();
        let overlap = self
            .topology
            .observer
            .overlap(start, Instant::now(), is_director);
        let hamesh = self.fleet.cluster().is_some();
        let passed =
            error.is_none() && (!hamesh || (overlap.is_zero() && self.unrecovered.is_empty()));
        let mut conclusion =
            describe_overlap(overlap, if hamesh { "hamesh" } else { "keepalived" });
        if !self.unrecovered.is_empty() {
            let faults: Vec<&str> = self.unrecovered.into_iter().collect();
            conclusion += &format!(" No recovery from: {}.", faults.join(", "));
        }
        if let Some(error) = error {
            conclusion += &format!(" The demo was aborted: {error:#}.");
        }
        if !passed {
            conclusion = format!("FAILED: {conclusion}");
        }
        Report {
            rows: self.rows,
            passed,
            conclusion,
        }
    }

    /// Records that the current fault had no recovery, and returns `note`.
    fn record_failure(&mut self, note: String) -> String {
        self.unrecovered.insert(self.fault);
        note
    }

    fn record_no_recovery(&mut self) -> String {
        self.unrecovered.insert(self.fault);
        let unserved = self
            .topology
            .clients
            .iter()
            .filter(|(client, _)| client.last_reply().0.elapsed() > TAKEOVER_TIMEOUT / 20);
        let unserved: Vec<&str> = unserved.map(|(client, _)| client.name()).collect();
        let owners = self.topology.observer.owners();
        let timeout = self.recovery_timeout();
        match (owners.as_slice(), unserved.is_empty()) {
            ([_], false) => format!(
                "{} still without service {timeout:?} after the heal (stale ARP)",
                unserved.join(" and ")
            ),
            _ => format!(
                "no recovery within {timeout:?}, answering: [{}]",
                owners.join(", ")
            ),
        }
    }

    fn holder(&self) -> Result<usize> {
        let owner = self
            .topology
            .wait_stable_service(STABLE_WINDOW, TAKEOVER_TIMEOUT)?;
        self.topology
            .director_index(&owner)
            .with_context(|| format!("{owner} answers for the VIP, but is not a director"))
    }

    fn name(&self, director: usize) -> &str {
        self.topology.directors[director].host.name()
    }

    /// Waits for a host other than `holder` to answer, and describes the takeover.
    fn takeover(&mut self, since: Instant, holder: usize) -> String {
        self.successor(since, holder, TAKEOVER_TIMEOUT)
            .unwrap_or_else(|error| self.record_failure(error.to_string()))
    }

    fn successor(&self, since: Instant, holder: usize, timeout: Duration) -> Result<String> {
        let holder = self.name(holder);
        while since.elapsed() < timeout {
            let observer = &self.topology.observer;
            if let Some((by, at)) = observer.first_responder(since, |name| name != holder) {
                return Ok(format!(
                    "{by} takes over after {}",
                    milliseconds(at.saturating_duration_since(since))
                ));
            }
            sleep(Duration::from_millis(2));
        }
        bail!("no takeover within {timeout:?}")
    }

    /// A hamesh node that does not recover fails the demo, so it gets enough time on a busy machine.
    fn recovery_timeout(&self) -> Duration {
        match self.fleet {
            Fleet::Hamesh { .. } => TIMEOUT,
            Fleet::Keepalived { .. } => KEEPALIVED_RECOVERY_TIMEOUT,
        }
    }

    /// Waits until the director with the highest priority is the only owner and serves both
    /// clients.
    fn wait_failback(&self) -> Result<()> {
        let deadline = Instant::now() + self.recovery_timeout();
        loop {
            let owner = self.topology.wait_stable_service(
                STABLE_WINDOW,
                deadline.saturating_duration_since(Instant::now()),
            )?;
            ensure!(
                Instant::now() < deadline,
                "{owner} answers, not the director with the best priority"
            );
            if owner == self.name(0) {
                return Ok(());
            }
            sleep(Duration::from_millis(50));
        }
    }
}
