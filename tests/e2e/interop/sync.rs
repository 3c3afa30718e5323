//! A sync group of two virtual routers on two LANs: both VIPs always move together.

use super::fixture::{Fixture, HIGH_PRIORITY, LOW_PRIORITY, PEER, Protocol, new_topology};
use super::hostile::send_low_priority_advert;
use super::inside_lan::{INSIDE_NIC, INSIDE_VIP, InsideLan};
use crate::harness::{TestCase, report_latency};
use crate::vrrp::{
    self, TAKEOVER_ADVERTS, V3, advert_int, count_adverts, ensure_no_director_overlap, is_director,
    run_on, stop_keepalived,
};
use anyhow::{Context, Result, ensure};
use hamesh_lab::host::{Host, Process};
use hamesh_lab::topology::PRIORITIES;
use hamesh_lab::wait::{wait_for, wait_until};
use hamesh_lab::{PREFIX, VRID, keepalived};
use nix::sys::stat::Mode;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

const INSIDE_VRID: u8 = VRID + 1;

pub fn cases() -> Vec<TestCase> {
    vec![
        TestCase::new(
            "interop::sync_group_moves_to_and_from_keepalived",
            moves_to_and_from_keepalived,
        )
        .needs(&["keepalived", "ip"]),
        TestCase::new(
            "interop::sync_group_fails_over_when_one_link_fails",
            fails_over_when_one_link_fails,
        )
        .needs(&["ip"])
        .full(),
        TestCase::new(
            "interop::sync_group_moves_with_routes_and_rules",
            moves_with_routes_and_rules,
        )
        .needs(&["ip"])
        .full(),
        TestCase::new(
            "interop::sync_group_announces_both_vips_after_claim",
            announces_both_vips_after_claim,
        )
        .full(),
    ]
}

fn moves_to_and_from_keepalived(dir: &Path) -> Result<()> {
    let mut group = SyncGroup::start(dir)?;
    let mut peer_fifo = NotifyFifo::create(&group.fixture.topology.peer, LOW_PRIORITY)?;
    let keepalived = group.start_keepalived(LOW_PRIORITY)?;
    group.fixture.ensure_stable_master("lb1", PRIORITIES[0])?;
    group.wait_routes_only_on("lb1")?;
    peer_fifo.discard();
    group.fixture.stop_directors()?;
    group
        .wait_owner(PEER)
        .context("after stopping the directors")?;
    group.wait_routes_only_on(PEER)?;
    // The same parser reads the notifications of hamesh, so this shows that the formats match.
    peer_fifo.wait_state("MASTER")?;
    group.fixture.start_directors()?;
    group
        .wait_owner("lb1")
        .context("after starting the directors")?;
    stop_keepalived(keepalived)?;

    let keepalived = group.start_keepalived(HIGH_PRIORITY)?;
    group
        .wait_owner(PEER)
        .context("with a higher-priority keepalived")?;
    stop_keepalived(keepalived)?;
    group
        .wait_owner("lb1")
        .context("after stopping keepalived")?;
    report_latency(
        "sync group split between hamesh and keepalived",
        group.longest_split(|_| true),
    );
    group.finish()
}

fn fails_over_when_one_link_fails(dir: &Path) -> Result<()> {
    let mut group = SyncGroup::start(dir)?;
    group.fifos[0].wait_state("MASTER")?;
    group.fifos[1].wait_state("BACKUP")?;

    group.fixture.topology.directors[0]
        .host
        .set_link_up(INSIDE_NIC, false)?;
    group.wait_owner("lb2")?;
    group.fifos[0].expect_transitions(&["FAULT"])?;
    group.fifos[1].expect_transitions(&["MASTER"])?;
    group
        .fixture
        .cluster
        .wait(0, "both VIPs in FAULT", |status| {
            status.vips.iter().all(|vip| vip.state == "FAULT")
        })?;

    group.fixture.topology.directors[0]
        .host
        .set_link_up(INSIDE_NIC, true)?;
    group.wait_owner("lb1")?;
    group.fifos[0].expect_transitions(&["BACKUP", "MASTER"])?;
    group.fifos[1].expect_transitions(&["BACKUP"])?;
    group.wait_routes_only_on("lb1")?;
    group.finish()
}

fn moves_with_routes_and_rules(dir: &Path) -> Result<()> {
    let group = SyncGroup::start(dir)?;
    let Fixture {
        cluster, topology, ..
    } = &group.fixture;
    group.wait_routes_only_on("lb1")?;
    run_on(
        &topology.directors[0].host,
        "ip",
        &["route", "flush", "table", "100"],
    )?;
    run_on(
        &topology.directors[0].host,
        "ip",
        &["rule", "del", "priority", "500", "protocol", "112"],
    )?;
    group
        .wait_routes_only_on("lb1")
        .context("after deleting the route and the rule")?;

    // Commands accept the name of the group or of either VIP.
    for (name, target) in [("inside", "lb3"), ("edge", "lb1")] {
        cluster.command(0, &["vip", "move", name, "--to", target])?;
        group.wait_owner(target)?;
        group.wait_routes_only_on(target)?;
    }
    cluster.command(0, &["vip", "unpin", "web"])?;
    group.finish()
}

/// A peer that claims one VIP has claimed both, so the neighbour caches on both LANs need
/// correcting.
fn announces_both_vips_after_claim(dir: &Path) -> Result<()> {
    let group = SyncGroup::start(dir)?;
    let observer = &group.inside.observer;
    wait_until("the initial gratuitous ARP to end", || {
        let announcements = observer.announcements(group.fixture.started, Instant::now());
        announcements
            .last()
            .is_some_and(|(last, _)| count_adverts(observer, "lb1", *last) >= TAKEOVER_ADVERTS)
    })?;
    let from = Instant::now();
    send_low_priority_advert(&group.fixture.topology)?;
    wait_until("gratuitous ARP on the inside LAN", || {
        !observer.announcements(from, Instant::now()).is_empty()
    })?;
    report_latency(
        "gratuitous ARP after a claim on the other LAN",
        from.elapsed(),
    );
    group.finish()
}

/// A cluster with the sync group `edge`, of the VIPs `web` and `inside`.
struct SyncGroup {
    fixture: Fixture,
    inside: InsideLan,
    /// One for each director.
    fifos: Vec<NotifyFifo>,
}

impl SyncGroup {
    /// Forms the cluster, and waits until lb1 owns both VIPs under one token.
    fn start(dir: &Path) -> Result<Self> {
        let protocol = Protocol::fast(V3);
        let topology = new_topology(dir, protocol)?;
        let inside = InsideLan::attach(&topology)?;
        let fifos = topology
            .directors
            .iter()
            .map(|director| NotifyFifo::create(&director.host, director.priority));
        let fifos = fifos.collect::<Result<_>>()?;
        let [lb1, lb2, lb3] = PRIORITIES;
        let interval = protocol.interval.as_millis();
        // Timed repeats of gratuitous ARP are off, so that they cannot be mistaken for the response
        // to a claim.
        let tables = format!(
            r#"
[vip.inside]
interface = "{INSIDE_NIC}"
vrid = {INSIDE_VRID}
advertisement_interval = "{interval}ms"
addresses = ["{INSIDE_VIP}/{PREFIX}"]
priority = {{ lb1 = {lb1}, lb2 = {lb2}, lb3 = {lb3} }}
routes = ["default via 10.79.0.1 table 100"]
rules = ["from 10.79.0.0/24 lookup 100 priority 500"]
garp = {{ delay = "0s", refresh = "0s" }}

[sync.edge]
vips = ["web", "inside"]

[notify]
fifo = [{{ path = "/run/pipe" }}]
"#
        );
        let fixture = Fixture::start_on(
            topology,
            protocol,
            &protocol.cluster_toml(&PRIORITIES, &tables),
        )?;
        inside.wait_owner_of_both(&fixture.topology, "lb1")?;
        let status = fixture.cluster.wait(0, "both VIPs in MASTER", |status| {
            status.vips.iter().all(|vip| vip.state == "MASTER")
        })?;
        let tokens: Vec<_> = status.vips.iter().map(|vip| vip.token).collect();
        ensure!(
            matches!(tokens[..], [Some(a), Some(b)] if a == b),
            "the VIPs do not share a token: {tokens:?}"
        );
        Ok(Self {
            fixture,
            inside,
            fifos,
        })
    }

    fn finish(self) -> Result<()> {
        let split = self.longest_split(is_director);
        ensure!(
            split.is_zero(),
            "two directors owned one VIP each for {split:?}"
        );
        ensure_no_director_overlap(&self.inside.observer, self.fixture.started)
            .context("on the inside LAN")?;
        self.fixture.finish()
    }

    fn start_keepalived(&self, priority: u8) -> Result<Process> {
        let (host, interval) = (
            &self.fixture.topology.peer,
            advert_int(self.fixture.protocol.interval),
        );
        let blocks = format!(
            "global_defs {{
    vrrp_notify_fifo /run/pipe
}}
vrrp_sync_group edge {{
    group {{
        web
        inside
    }}
}}
vrrp_instance inside {{
    state BACKUP
    interface {INSIDE_NIC}
    virtual_router_id {INSIDE_VRID}
    priority {priority}
    advert_int {interval}
    virtual_ipaddress {{
        {INSIDE_VIP}/{PREFIX}
    }}
}}
"
        );
        keepalived::write_config(host, V3, priority, &interval, &blocks, "")?;
        vrrp::start_keepalived(host)
    }

    fn wait_owner(&self, owner: &str) -> Result<()> {
        self.inside
            .wait_owner_of_both(&self.fixture.topology, owner)
    }

    /// Waits until each director has the route and the rule if it is `owner`, and neither
    /// otherwise.
    fn wait_routes_only_on(&self, owner: &str) -> Result<()> {
        wait_for(&format!("the route and the rule to follow {owner}"), || {
            for host in self
                .fixture
                .topology
                .directors
                .iter()
                .map(|director| &director.host)
            {
                let routes = run_on(host, "ip", &["route", "show", "table", "all"])?;
                let has_route =
                    routes.contains(&format!("default via 10.79.0.1 dev {INSIDE_NIC} table 100"));
                let has_rule =
                    run_on(host, "ip", &["rule"])?.contains("from 10.79.0.0/24 lookup 100");
                let expected = host.name() == owner;
                ensure!(
                    [has_route, has_rule] == [expected; 2],
                    "{}: route {has_route}, rule {has_rule}",
                    host.name()
                );
            }
            Ok(())
        })
    }

    /// The longest time for which two of the selected hosts owned one VIP each.
    fn longest_split(&self, among: impl Fn(&str) -> bool) -> Duration {
        let (outside, inside) = (&self.fixture.topology.observer, &self.inside.observer);
        let (outside_hosts, inside_hosts) = (outside.hosts(), inside.hosts());
        let (from, to) = (self.fixture.started, Instant::now());
        let mut longest = Duration::ZERO;
        for a in outside.spans(from, to) {
            for b in inside.spans(from, to) {
                let (host_a, host_b) = (&outside_hosts[a.host], &inside_hosts[b.host]);
                if host_a != host_b && among(host_a) && among(host_b) {
                    longest =
                        longest.max(a.to.min(b.to).saturating_duration_since(a.from.max(b.from)));
                }
            }
        }
        longest
    }
}

/// The reading end of a host's notify FIFO.
struct NotifyFifo {
    file: File,
    priority: u8,
    /// Lines that were read but not yet consumed.
    pending: String,
}

impl NotifyFifo {
    fn create(host: &Host, priority: u8) -> Result<Self> {
        let path = host.dir().join("run/pipe");
        nix::unistd::mkfifo(&path, Mode::from_bits_truncate(0o600))
            .context("creating the notify FIFO")?;
        // Write access prevents end-of-file while the daemon is not running.
        let file = File::options()
            .read(true)
            .write(true)
            .custom_flags(libc::O_NONBLOCK)
            .open(&path)?;
        Ok(Self {
            file,
            priority,
            pending: String::new(),
        })
    }

    fn read_available(&mut self) {
        let mut buffer = [0; 4096];
        while let Ok(length) = self.file.read(&mut buffer) {
            self.pending += &String::from_utf8_lossy(&buffer[..length]);
        }
    }

    fn discard(&mut self) {
        self.read_available();
        self.pending.clear();
    }

    /// Waits until the group and both instances have reported the same transitions, ending in
    /// `state`. Consumes and returns those transitions.
    fn wait_state(&mut self, state: &str) -> Result<Vec<String>> {
        wait_for(&format!("the {state} notifications"), || {
            self.read_available();
            let states = self.pending_states("GROUP \"edge\"", 0);
            let instances = ["INSTANCE \"web\"", "INSTANCE \"inside\""];
            let consistent = instances
                .iter()
                .all(|instance| self.pending_states(instance, self.priority) == states)
                && self.pending.lines().count() == 3 * states.len();
            ensure!(
                consistent && states.last().is_some_and(|last| last == state),
                "received:\n{}",
                self.pending
            );
            self.pending.clear();
            Ok(states)
        })
    }

    fn expect_transitions(&mut self, expected: &[&str]) -> Result<()> {
        let states = self.wait_state(expected.last().context("no transition is expected")?)?;
        ensure!(
            states == expected,
            "notified of {states:?}, expected {expected:?}"
        );
        Ok(())
    }

    fn pending_states(&self, subject: &str, priority: u8) -> Vec<String> {
        let (prefix, suffix) = (format!("{subject} "), format!(" {priority}"));
        let states = self
            .pending
            .lines()
            .filter_map(|line| line.strip_circumfix(&prefix, &suffix));
        states.map(str::to_owned).collect()
    }
}
