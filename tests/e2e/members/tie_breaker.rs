//! A pair with a tie-breaker, which is a host on the LAN and the directors' gateway.

use super::{TRACKED_FILE, doctor, voters, wait_candidates};
use crate::harness::{TestCase, hamesh};
use crate::testbed::{
    FAILOVER_WINDOW, LB1, LB2, Testbed, UPLINK, add_uplink, ensure_contains, ensure_fails, ip,
    short_lease_config,
};
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::{Cluster, MESH_PORT, cluster_toml};
use hamesh_lab::disk::{Flush, Snapshot, build_flush_library, set_flush};
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::keepalived;
use hamesh_lab::switch::{Fault, Port};
use hamesh_lab::topology::{PRIORITIES, Topology, router_addresses};
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::{TIMEOUT, holds_for, wait_for, wait_until};
use hamesh_lab::{LAN_NIC, PREFIX};
use nix::sys::signal::Signal;
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::{Duration, Instant};

const PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// With a sync group, whose second member has no traffic.
const SYNC_GROUP: &str = "
[vip.second]
interface = 'eth0'
vrid = 52
addresses = ['198.51.100.2/32']
priority = { lb1 = 200, lb2 = 150 }

[sync.edge]
vips = ['web', 'second']
";

/// A tracked file, and a resource that does not stop while /run/busy exists. Its timeout
/// outlasts a test.
const RESOURCE: &str = r#"
track = [{ file = "failed", weight = 0 }]
[[vip.web.resources]]
start = ["sh", "-c", "touch /run/running"]
check = ["sh", "-c", "test -e /run/running"]
stop = ["sh", "-c", "cd /run; while [ -e busy ]; do sleep 0.1; done; rm -f running"]
timeout = "5m"
"#;

pub(super) fn cases() -> Vec<TestCase> {
    let case = |name: &str,
                variant: VrrpVariant,
                sections: &'static str,
                body: fn(&mut Pair) -> Result<()>| {
        let test = move |dir: &Path| body(&mut Pair::start(dir, variant, sections)?);
        TestCase::new(format!("members::tie_breaker::{name}"), test).full()
    };
    let ipv4 = VrrpVariant::V3;
    let ipv6 = VrrpVariant { ipv6: true, ..ipv4 };
    vec![
        case(
            "either_node_survives_the_other",
            ipv4,
            SYNC_GROUP,
            either_node_survives_the_other,
        ),
        case(
            "either_node_survives_the_other_with_ipv6",
            ipv6,
            "",
            either_node_survives_the_other,
        ),
        case(
            "holder_keeps_vip_through_harmless_faults",
            ipv4,
            "",
            holder_keeps_vip_through_harmless_faults,
        ),
        case(
            "side_with_the_tie_breaker_serves",
            ipv4,
            "",
            side_with_the_tie_breaker_serves,
        ),
        case(
            "blocked_mesh_has_one_owner_with_ipv6",
            ipv6,
            "",
            blocked_mesh_has_one_owner,
        ),
        case(
            "fault_fails_over_with_only_the_mesh_port_blocked",
            ipv4,
            "",
            fault_fails_over_without_mesh_port,
        ),
        case(
            "drained_survivor_can_be_undrained",
            ipv4,
            "",
            drained_survivor_can_be_undrained,
        ),
        case(
            "drained_survivor_gives_way_without_the_mesh",
            ipv4,
            "",
            drained_survivor_gives_way_without_the_mesh,
        ),
        case(
            "survivor_in_fault_is_repaired_by_a_rollback",
            ipv4,
            "",
            survivor_in_fault_is_repaired_by_a_rollback,
        ),
        case(
            "standby_takes_over_without_its_disk",
            ipv4,
            "",
            standby_takes_over_without_its_disk,
        )
        .needs(&["cc"]),
        // The default lease is longer than the time that a director waits for its log.
        TestCase::new(
            "members::tie_breaker::fault_or_stop_fails_over_on_bad_disks",
            move |dir| {
                let config = cluster_toml(ipv4, &PRIORITIES) + TRACKED_FILE;
                fault_or_stop_fails_over_on_bad_disks(&mut Pair::with_config(dir, ipv4, &config)?)
            },
        )
        .full()
        .needs(&["cc"]),
        case(
            "planned_move_on_a_hung_disk_starts_no_takeover",
            ipv4,
            "",
            planned_move_on_a_hung_disk_starts_no_takeover,
        )
        .needs(&["cc"]),
        case(
            "tokens_increase_after_an_unstored_takeover",
            ipv4,
            "",
            tokens_increase_after_an_unstored_takeover,
        )
        .needs(&["cc"]),
        case(
            "lost_or_reverted_log_heals",
            ipv4,
            "",
            lost_or_reverted_log_heals,
        ),
        case(
            "history_has_one_event_per_takeover",
            ipv4,
            "",
            history_has_one_event_per_takeover,
        ),
        case(
            "history_blames_the_node_that_has_failed",
            ipv4,
            "",
            history_blames_the_node_that_has_failed,
        ),
        case(
            "history_has_the_outage_of_a_blocked_takeover",
            ipv4,
            "",
            history_has_the_outage_of_a_blocked_takeover,
        ),
        case(
            "reconnected_pair_serves_without_its_disks",
            ipv4,
            "",
            reconnected_pair_serves_without_its_disks,
        )
        .needs(&["cc"]),
        case(
            "keepalived_on_the_peer_is_named_as_the_obstacle",
            ipv4,
            "",
            keepalived_on_the_peer_is_named_as_the_obstacle,
        )
        .needs(&["keepalived"]),
        case(
            "standby_knows_the_choice_after_a_power_cut",
            ipv4,
            "",
            standby_knows_the_choice_after_a_power_cut,
        ),
        case(
            "deposed_voter_confirms_no_command",
            ipv4,
            TRACKED_FILE,
            deposed_voter_confirms_no_command,
        )
        .needs(&["cc"]),
        case(
            "takeover_waits_for_a_slow_resource",
            ipv4,
            RESOURCE,
            takeover_waits_for_a_slow_resource,
        )
        .needs(&["cc"]),
        case(
            "takeover_does_not_wait_for_a_stopped_resource",
            ipv4,
            RESOURCE,
            takeover_does_not_wait_for_a_stopped_resource,
        )
        .needs(&["cc"]),
        case(
            "peer_is_removed_only_after_a_clean_stop",
            ipv4,
            "",
            peer_is_removed_only_after_a_clean_stop,
        ),
        case(
            "holder_behind_its_own_firewall_gives_way",
            ipv4,
            "",
            holder_behind_its_own_firewall_gives_way,
        ),
        case("two_owners_heal", ipv4, "", two_owners_heal),
        case(
            "choice_is_checked_and_can_be_changed",
            ipv4,
            "",
            choice_is_checked_and_can_be_changed,
        ),
    ]
}

/// lb1 and lb2. Initially lb1 has the vote and the VIP.
pub(super) struct Pair {
    pub(super) bed: Testbed,
    /// The highest token so far.
    pub(super) token: u64,
}

impl Pair {
    /// Starts a pair with a 1 s lease.
    pub(super) fn start(dir: &Path, variant: VrrpVariant, sections: &str) -> Result<Self> {
        Self::with_config(dir, variant, &(short_lease_config(variant) + sections))
    }

    pub(super) fn with_config(dir: &Path, variant: VrrpVariant, config: &str) -> Result<Self> {
        Self::with_build(dir, variant, config, hamesh())
    }

    pub(super) fn with_build(
        dir: &Path,
        variant: VrrpVariant,
        config: &str,
        build: &Path,
    ) -> Result<Self> {
        let topology = Topology::with_vip(dir, 1, variant.vip(), PROBE_INTERVAL)?;
        Self::on_network(topology, config, build)
    }

    pub(super) fn on_network(topology: Topology, config: &str, build: &Path) -> Result<Self> {
        let is_ipv6 = topology.vip().is_ipv6();
        let mut bed = Testbed::new(topology, "lb1", |net| {
            let mut cluster = Cluster::configure(net, hamesh(), config)?;
            if config.contains("[service.") {
                cluster.disable_ipvs();
            }
            for node in [LB1, LB2] {
                cluster.install(node, build)?;
            }
            cluster.init(&mut |_| {})?;
            Ok(cluster)
        })?;
        bed.cluster.join(LB2, &mut |_| {})?;
        wait_candidates(&bed, LB2, &["lb1", "lb2"])?;

        let gateway = router_addresses(is_ipv6).peer;
        ensure_fails(
            bed.cluster.command(LB2, &["pair", "tie-breaker"]),
            &["no gateway", "use a witness"],
        )?;
        ip(bed.host(LB2), &format!("route add default via {gateway}"))?;
        ensure_contains(
            &bed.cluster.command(LB2, &["pair", "tie-breaker"])?,
            &[&gateway.to_string()],
        )?;

        let mut pair = Self { bed, token: 0 };
        pair.wait_protected()?;
        Ok(pair)
    }

    /// Waits until both nodes are healthy, and lb1 serves.
    pub(super) fn wait_protected(&mut self) -> Result<()> {
        for node in [LB1, LB2] {
            self.bed
                .cluster
                .wait(node, "lb1 to have the vote", |status| {
                    voters(status) == ["lb1"]
                })?;
            wait_for("a healthy pair", || {
                ensure_contains(
                    &self.bed.cluster.status_text(node, &[])?,
                    &[": OK", "guarantee: tie-breaker"],
                )
            })?;
        }
        self.wait_serving(LB1)
    }

    /// Waits until `node` serves, with a token that is not below an earlier one.
    pub(super) fn wait_serving(&mut self, node: usize) -> Result<()> {
        let Testbed {
            topology, cluster, ..
        } = &self.bed;

        // The gate of a killed process stays open for the rest of its lease.
        let token = wait_for("a process that serves the VIP", || {
            let status = cluster.status(node)?;
            let vip = status.vip().filter(|vip| vip.gate == "open");
            vip.and_then(|vip| vip.token).context("its gate is closed")
        })?;
        topology.wait_owner(cluster.name(node))?;

        ensure!(
            token >= self.token,
            "the token fell from {} to {token}",
            self.token
        );
        self.token = token;
        Ok(())
    }

    pub(super) fn expect_takeover(&mut self, node: usize, label: &str) -> Result<()> {
        self.bed.wait_failover(self.bed.cluster.name(node), label)?;
        self.wait_serving(node)
    }

    /// Restarts the directors, so that [`set_flush`] affects them.
    pub(super) fn preload_flush_library(&mut self) -> Result<()> {
        let library = build_flush_library(self.bed.host(LB2).dir())?;
        self.bed.cluster.set_environment("LD_PRELOAD", library);

        for node in [LB1, LB2] {
            self.bed.cluster.stop(node)?;
            self.bed.cluster.start(node, &[])?;
            self.wait_protected()?;
        }
        Ok(())
    }

    /// Sets the flushes of lb1 and of lb2.
    fn set_flushes(&self, flushes: [Flush; 2]) -> Result<()> {
        set_flush(self.bed.host(LB1), flushes[LB1])?;
        set_flush(self.bed.host(LB2), flushes[LB2])
    }

    /// Waits until `hamesh events` on `node` has `count` lines with `phrase`, and returns all lines.
    fn wait_events(&self, node: usize, count: usize, phrase: &str) -> Result<String> {
        wait_for(phrase, || {
            let events = self.bed.cluster.command(node, &["events"])?;
            ensure!(
                events.matches(phrase).count() == count,
                "the events are:\n{events}"
            );
            Ok(events)
        })
    }

    /// Kills `node`, and deletes the runtime directory, which does not survive a reboot.
    pub(super) fn cut_power(&mut self, node: usize) -> Result<()> {
        self.bed.cluster.kill(node)?;
        let name = self.bed.cluster.name(node);
        wait_until("the gate to close", || {
            let owners = self.bed.topology.observer.owners();
            owners.iter().all(|owner| *owner != name)
        })?;

        self.bed.remove_runtime_dir(node)
    }

    pub(super) fn wait_warning(&self, node: usize, text: &str) -> Result<()> {
        self.bed
            .cluster
            .wait(node, text, |status| status.warnings.concat().contains(text))
            .map(drop)
    }

    pub(super) fn block_mesh(&self) -> Fault {
        let topology = &self.bed.topology;
        topology.mesh.cut(
            &[topology.mesh_port(LB1)],
            &[topology.mesh_port(LB2)],
            FrameFilter::Any,
        )
    }

    /// Cuts `node` and the ports `beside` it off from the rest of the LAN.
    pub(super) fn split_lan(&self, node: usize, beside: &[Port]) -> Fault {
        let topology = &self.bed.topology;
        let near = [&[topology.directors[node].lan], beside].concat();
        topology.lan.cut(
            &near,
            &topology.lan_ports_except(node, beside),
            FrameFilter::Any,
        )
    }

    pub(super) fn set_tie_breaker_alive(&self, is_alive: bool) {
        self.bed
            .topology
            .lan
            .set_plugged(self.bed.topology.peer_lan, is_alive);
    }
}

fn either_node_survives_the_other(pair: &mut Pair) -> Result<()> {
    pair.bed.cluster.kill(LB1)?;
    pair.expect_takeover(LB2, "takeover from a killed holder")?;
    let report = wait_for("the diagnosis of lb1", || {
        let report = doctor(&pair.bed, LB2)?;
        let phrases = [
            "the quorum ends if lb2 fails",
            "lb1: is unreachable: nothing listens",
        ];
        ensure_contains(&report, &phrases).map(|()| report)
    })?;
    ensure!(
        !report.contains("Choose a") && !report.contains("nft insert"),
        "wrong advice:\n{report}"
    );
    pair.bed.cluster.start(LB1, &[])?;
    pair.wait_protected()?;

    pair.bed.cluster.freeze(LB1)?;
    pair.expect_takeover(LB2, "takeover from a frozen holder")?;
    pair.bed.cluster.thaw(LB1)?;
    pair.wait_protected()?;

    // Each node starts alone, and lb1 lacks the epoch of lb2.
    pair.bed.cluster.kill(LB2)?;
    pair.bed.cluster.kill(LB1)?;
    pair.bed.cluster.start(LB2, &[])?;
    pair.wait_serving(LB2)?;
    pair.bed.cluster.kill(LB2)?;
    pair.bed.cluster.start(LB1, &[])?;
    pair.wait_serving(LB1)?;
    ensure_contains(
        &pair.bed.cluster.command(LB1, &["events", "--verbose"])?,
        &["took over from lb2"],
    )?;

    pair.bed.cluster.start(LB2, &[])?;
    pair.wait_protected()?;
    pair.bed.ensure_never_two_owners()
}

fn holder_keeps_vip_through_harmless_faults(pair: &mut Pair) -> Result<()> {
    let start = Instant::now();
    pair.set_tie_breaker_alive(false);
    pair.wait_warning(LB1, "does not answer")?;
    pair.bed
        .ensure_keeps_vip("lb1", start)
        .context("with a dead tie-breaker")?;
    pair.set_tie_breaker_alive(true);
    pair.wait_protected()?;

    let topology = &pair.bed.topology;
    let adverts = topology.lan.cut(
        &[topology.directors[LB1].lan],
        &[topology.directors[LB2].lan],
        FrameFilter::Vrrp,
    );
    let mesh = pair.block_mesh();
    pair.wait_warning(LB2, "that node serves alone")?;
    wait_for("the standby to report a degraded VIP", || {
        let status = pair.bed.cluster.status_text(LB2, &[])?;
        ensure_contains(&status, &["DEGRADED", " degraded "])
    })?;
    pair.bed
        .ensure_keeps_vip("lb1", start)
        .context("with blocked VRRP and a blocked mesh")?;
    drop((adverts, mesh));

    pair.bed.cluster.kill(LB2)?;
    pair.bed
        .ensure_keeps_vip("lb1", start)
        .context("without the standby")?;
    pair.bed.cluster.restart(LB1)?;
    pair.bed
        .ensure_keeps_vip("lb1", start)
        .context("after a restart in place without the standby")?;
    pair.bed.ensure_never_two_owners()
}

fn side_with_the_tie_breaker_serves(pair: &mut Pair) -> Result<()> {
    let dead_port = (pair.block_mesh(), pair.split_lan(LB1, &[]));
    pair.expect_takeover(LB2, "takeover from a dead port")?;
    pair.wait_warning(LB1, "the tie-breaker does not answer")?;
    pair.wait_warning(LB1, "the switch port of this host first")?;

    // With the LAN back but not the mesh, the lapsed voter must wait for its peer.
    let restored = Instant::now();
    drop(dead_port.1);
    pair.wait_warning(LB1, "that node serves alone")?;
    pair.bed.ensure_keeps_vip("lb2", restored)?;
    drop(dead_port.0);
    pair.wait_protected()?;

    let start = Instant::now();
    let split = (pair.block_mesh(), pair.split_lan(LB2, &[]));
    pair.wait_warning(LB2, "the tie-breaker does not answer")?;
    pair.bed.ensure_keeps_vip("lb1", start)?;

    pair.set_tie_breaker_alive(false);
    wait_until("the gate to close", || {
        pair.bed.topology.observer.owners().is_empty()
    })?;
    pair.set_tie_breaker_alive(true);
    pair.expect_takeover(LB1, "return of the tie-breaker")?;
    drop(split);
    pair.wait_protected()?;
    pair.bed.ensure_never_two_owners()
}

fn blocked_mesh_has_one_owner(pair: &mut Pair) -> Result<()> {
    let mesh = pair.block_mesh();
    pair.bed.cluster.kill(LB1)?;
    pair.bed.cluster.kill(LB2)?;
    wait_until("the gate to close", || {
        pair.bed.topology.observer.owners().is_empty()
    })?;
    pair.bed.cluster.start(LB2, &[])?;
    pair.bed.cluster.start(LB1, &[])?;
    pair.bed
        .topology
        .wait_stable_service(FAILOVER_WINDOW, TIMEOUT)?;

    drop(mesh);
    pair.wait_protected()?;
    pair.bed.ensure_never_two_owners()
}

fn fault_fails_over_without_mesh_port(pair: &mut Pair) -> Result<()> {
    let topology = &pair.bed.topology;
    let blocked = topology.mesh.cut(
        &[topology.mesh_port(LB1)],
        &[topology.mesh_port(LB2)],
        FrameFilter::Udp(MESH_PORT),
    );
    pair.wait_warning(LB2, "that node serves alone")?;
    pair.bed.host(LB1).set_link_up(LAN_NIC, false)?;
    pair.wait_serving(LB2)?;

    pair.bed.host(LB1).set_link_up(LAN_NIC, true)?;
    drop(blocked);
    pair.wait_protected()?;
    pair.bed.ensure_never_two_owners()
}

/// Leaves the drained lb2 alone, with the vote.
fn lose_holder_of_drained_standby(pair: &mut Pair) -> Result<()> {
    pair.bed
        .cluster
        .command(LB1, &["node", "drain", "lb2", "--force"])?;
    pair.bed.cluster.wait(LB2, "lb2 to be drained", |status| {
        status.warnings.concat().contains("is drained")
    })?;

    pair.bed.cluster.kill(LB1)?;
    pair.bed.cluster.wait(LB2, "the vote", |status| {
        status.cluster.quorum && voters(status) == ["lb2"]
    })?;
    Ok(())
}

fn drained_survivor_gives_way_without_the_mesh(pair: &mut Pair) -> Result<()> {
    lose_holder_of_drained_standby(pair)?;

    let _mesh = pair.block_mesh();
    pair.bed.cluster.start(LB1, &[])?;
    pair.wait_serving(LB1)?;
    pair.bed.ensure_never_two_owners()
}

fn drained_survivor_can_be_undrained(pair: &mut Pair) -> Result<()> {
    lose_holder_of_drained_standby(pair)?;

    pair.bed.cluster.command(LB2, &["node", "undrain", "lb2"])?;
    pair.wait_serving(LB2)?;
    pair.bed.ensure_never_two_owners()
}

fn survivor_in_fault_is_repaired_by_a_rollback(pair: &mut Pair) -> Result<()> {
    for node in [LB1, LB2] {
        add_uplink(pair.bed.host(node))?;
    }
    let tracker = format!("track = [{{ interface = \"{UPLINK}\" }}]\n");
    let file = pair.bed.host(LB1).dir().join("new.toml");
    fs::write(&file, short_lease_config(VrrpVariant::V3) + &tracker)?;
    let apply = ["config", "apply", &file.display().to_string()];
    pair.bed.cluster.command(LB1, &apply)?;

    pair.bed.host(LB2).set_link_up(UPLINK, false)?;
    pair.bed.wait_state(LB2, "FAULT", &[UPLINK])?;
    pair.cut_power(LB1)?;

    // The takeover need not be complete, because the command waits for it.
    pair.bed.cluster.wait(LB2, "the loss of lb1", |status| {
        status.nodes.iter().any(|node| !node.reachable)
    })?;
    pair.bed.cluster.command(LB2, &["config", "rollback"])?;
    pair.wait_serving(LB2)?;
    pair.bed.ensure_never_two_owners()
}

fn standby_takes_over_without_its_disk(pair: &mut Pair) -> Result<()> {
    pair.preload_flush_library()?;

    let slow = Flush::Delayed(Duration::from_secs(1));
    for flush in [Flush::Hung, Flush::Failing, slow] {
        let incarnation = pair.bed.cluster.incarnation(LB2)?;
        set_flush(pair.bed.host(LB2), flush)?;
        pair.bed.cluster.kill(LB1)?;
        pair.expect_takeover(LB2, &format!("takeover with {flush:?}"))?;

        // Storing the log causes no second gap, and no restart.
        let served = Instant::now();
        set_flush(pair.bed.host(LB2), Flush::Normal)?;
        pair.bed.cluster.command(LB2, &["token"])?;
        pair.bed.ensure_keeps_vip("lb2", served)?;
        ensure!(
            pair.bed.cluster.incarnation(LB2)? == incarnation,
            "lb2 has restarted"
        );

        pair.bed.cluster.start(LB1, &[])?;
        pair.wait_protected()?;
    }
    pair.bed.ensure_never_two_owners()
}

/// The disks stay bad until the clients are served again.
fn fault_or_stop_fails_over_on_bad_disks(pair: &mut Pair) -> Result<()> {
    pair.preload_flush_library()?;
    let failure = pair.bed.host(LB1).dir().join("failed");

    for flushes in [
        [Flush::Hung, Flush::Normal],
        [Flush::Normal, Flush::Failing],
    ] {
        pair.set_flushes(flushes)?;
        fs::write(&failure, "1")?;
        pair.expect_takeover(LB2, &format!("FAULT with {flushes:?}"))?;

        pair.set_flushes([Flush::Normal; 2])?;
        fs::write(&failure, "0")?;
        pair.wait_protected()?;
    }

    pair.set_flushes([Flush::Hung; 2])?;
    pair.bed.cluster.process(LB1)?.signal(Signal::SIGTERM)?;
    pair.expect_takeover(LB2, "stop with both disks hung")?;
    pair.bed.ensure_never_two_owners()
}

fn deposed_voter_confirms_no_command(pair: &mut Pair) -> Result<()> {
    pair.preload_flush_library()?;
    let failure = pair.bed.host(LB1).dir().join("failed");
    pair.set_flushes([Flush::Normal, Flush::Failing])?;
    fs::write(&failure, "1")?;
    pair.wait_serving(LB2)?;
    fs::write(&failure, "0")?;

    pair.wait_warning(LB1, "Check the disk of lb2")?;
    for command in [&["token"][..], &["node", "drain", "lb1"], &["ca", "rotate"]] {
        ensure_fails(
            pair.bed.cluster.command(LB1, command),
            &["needs a quorum", "the disk of lb2"],
        )?;
    }

    pair.set_flushes([Flush::Normal; 2])?;
    pair.wait_protected()
}

fn runs_resource(pair: &Pair, node: usize) -> bool {
    pair.bed.host(node).dir().join("run/running").exists()
}

/// Puts lb1 into FAULT while it runs the resource and its disk hangs.
fn take_over_beside_resource(pair: &mut Pair) -> Result<()> {
    wait_until("the resource on lb1", || runs_resource(pair, LB1))?;
    pair.set_flushes([Flush::Hung, Flush::Normal])?;
    fs::write(pair.bed.host(LB1).dir().join("failed"), "1")?;
    pair.wait_serving(LB2)
}

fn takeover_waits_for_a_slow_resource(pair: &mut Pair) -> Result<()> {
    /// Twice the time for which a holder waits for an unreachable director.
    const WINDOW: Duration = Duration::from_secs(6);

    pair.preload_flush_library()?;
    let busy = pair.bed.host(LB1).dir().join("run/busy");
    fs::write(&busy, "")?;
    take_over_beside_resource(pair)?;

    std::thread::sleep(WINDOW);
    ensure!(runs_resource(pair, LB1), "the stop was not delayed");
    ensure!(!runs_resource(pair, LB2), "the resource runs twice");

    fs::remove_file(&busy)?;
    pair.set_flushes([Flush::Normal; 2])?;
    wait_until("the resource on lb2", || runs_resource(pair, LB2))
}

fn takeover_does_not_wait_for_a_stopped_resource(pair: &mut Pair) -> Result<()> {
    pair.preload_flush_library()?;
    take_over_beside_resource(pair)?;

    wait_until("the resource on lb2", || runs_resource(pair, LB2))?;
    ensure!(!runs_resource(pair, LB1), "the resource runs twice");
    Ok(())
}

fn peer_is_removed_only_after_a_clean_stop(pair: &mut Pair) -> Result<()> {
    const REMOVE: &[&str] = &["node", "remove", "lb2"];

    let mesh = pair.block_mesh();
    wait_for("the refusal for a peer that is cut off", || {
        ensure_fails(
            pair.bed.cluster.command(LB1, REMOVE),
            &["take over by itself", "--force"],
        )
    })?;
    drop(mesh);
    pair.wait_protected()?;

    // The log still shows the stop.
    pair.bed.cluster.stop(LB2)?;
    let mesh = pair.block_mesh();
    pair.bed.cluster.start(LB2, &[])?;
    pair.wait_warning(LB2, "that node serves alone")?;
    pair.bed.ensure_keeps_vip("lb1", Instant::now())?;
    ensure_fails(pair.bed.cluster.command(LB1, REMOVE), &["--force"])?;
    drop(mesh);
    pair.wait_protected()?;

    pair.bed.cluster.stop(LB2)?;
    let output = pair.bed.cluster.command(LB1, REMOVE)?;
    ensure_contains(
        &output,
        &["On lb2", "erase its data directory", "take over by itself"],
    )
}

/// A takeover would begin an epoch, and end the pin.
fn planned_move_on_a_hung_disk_starts_no_takeover(pair: &mut Pair) -> Result<()> {
    pair.preload_flush_library()?;
    let epoch = |node| anyhow::Ok(pair.bed.status_json(node)?["cluster"]["epoch"].as_u64());
    let before = epoch(LB1)?.context("the status has no epoch")?;

    // Whether the move completes depends on the writes that lb2 has pending.
    pair.set_flushes([Flush::Normal, Flush::Hung])?;
    let command = ["vip", "move", "web", "--to", "lb2"];
    pair.bed.cluster.command(LB1, &command).ok();
    let topology = &pair.bed.topology;
    topology.wait_stable_service(FAILOVER_WINDOW, TIMEOUT)?;

    pair.set_flushes([Flush::Normal; 2])?;
    topology.wait_owner("lb2")?;
    for node in [LB1, LB2] {
        ensure!(epoch(node)? == Some(before), "a director has taken over");
    }
    pair.bed.ensure_never_two_owners()
}

/// Both directors return with the old log, in which the tokens are lower than those lb2 has used.
fn tokens_increase_after_an_unstored_takeover(pair: &mut Pair) -> Result<()> {
    pair.preload_flush_library()?;
    pair.bed.cluster.freeze(LB2)?;
    let old_log = Snapshot::take(&pair.bed.cluster.data_dir(LB2))?;
    pair.bed.cluster.thaw(LB2)?;

    set_flush(pair.bed.host(LB2), Flush::Hung)?;
    pair.cut_power(LB1)?;
    pair.wait_serving(LB2)?;

    // The files have the writes that were never flushed, so the test removes them.
    pair.cut_power(LB2)?;
    old_log.revert()?;
    set_flush(pair.bed.host(LB2), Flush::Normal)?;
    pair.set_tie_breaker_alive(false);
    pair.bed.cluster.start(LB1, &[])?;
    pair.bed.cluster.start(LB2, &[])?;
    pair.wait_serving(LB1)?;
    pair.bed.ensure_never_two_owners()
}

fn lost_or_reverted_log_heals(pair: &mut Pair) -> Result<()> {
    // Only the log of lb2 shows the later start of lb1.
    pair.bed.cluster.freeze(LB1)?;
    let before_start = Snapshot::take(&pair.bed.cluster.data_dir(LB1))?;
    pair.bed.cluster.thaw(LB1)?;
    pair.bed.cluster.restart(LB1)?;
    pair.wait_protected()?;

    pair.cut_power(LB2)?;
    pair.cut_power(LB1)?;
    before_start.revert()?;
    pair.set_tie_breaker_alive(false);
    pair.bed.cluster.start(LB2, &[])?;
    pair.bed.cluster.start(LB1, &[])?;
    pair.wait_warning(LB1, "reverted")?;
    pair.set_tie_breaker_alive(true);
    pair.wait_protected()?;

    // lb2 begins a later epoch, and then loses its log. lb1 must keep its own.
    pair.cut_power(LB1)?;
    pair.wait_serving(LB2)?;
    pair.bed.cluster.command(LB2, &["token"])?;
    pair.cut_power(LB2)?;
    fs::remove_file(pair.bed.cluster.data_dir(LB2).join("raft.redb"))?;
    pair.bed.cluster.start(LB2, &[])?;
    pair.bed.cluster.start(LB1, &[])?;
    pair.wait_protected()?;
    pair.bed.ensure_never_two_owners()
}

fn history_has_one_event_per_takeover(pair: &mut Pair) -> Result<()> {
    const TAKEOVER: &str = "web lb1 -> lb2: lb1 stopped responding; down for ";

    // The holder has the vote, and so moves the VIP in a log that its peer never receives.
    let mesh = pair.block_mesh();
    pair.bed.host(LB1).set_link_up(LAN_NIC, false)?;
    pair.wait_events(LB2, 1, TAKEOVER)?;
    pair.bed.host(LB1).set_link_up(LAN_NIC, true)?;
    drop(mesh);
    pair.wait_protected()?;

    // Without the mesh, the thawed holder reports an outage that its peer has already ended.
    let mesh = pair.block_mesh();
    pair.bed.cluster.freeze(LB1)?;
    pair.wait_events(LB2, 2, TAKEOVER)?;
    pair.bed.cluster.thaw(LB1)?;
    pair.wait_events(LB1, 1, "web lb1 -> none")?;
    drop(mesh);
    pair.wait_protected()?;

    for node in [LB1, LB2] {
        pair.wait_events(node, 2, TAKEOVER)?;
        pair.wait_events(node, 2, "web lb1 -> lb2")?;
        let events = pair.wait_events(node, 2, "web lb2 -> lb1")?;
        let words = [
            "-> none", "term", "epoch", "vote", " log", "restart", "token ",
        ];
        for line in events.lines().filter(|line| !line.contains(" command ")) {
            ensure!(
                words.iter().all(|word| !line.contains(word)),
                "a detail is listed: {line}"
            );
        }
    }

    ensure_contains(
        &pair.bed.cluster.command(LB2, &["events", "--verbose"])?,
        &["took over from lb1", "replaced its log", "(token "],
    )
}

/// lb2 fails before the thawed lb1 has replaced its outdated log.
fn history_blames_the_node_that_has_failed(pair: &mut Pair) -> Result<()> {
    pair.bed.cluster.freeze(LB1)?;
    pair.wait_serving(LB2)?;
    pair.wait_events(LB2, 1, "web lb1 -> lb2")?;
    pair.bed.cluster.thaw(LB1)?;
    pair.wait_events(LB1, 1, "web lb1 -> lb2")?;
    pair.cut_power(LB2)?;
    pair.wait_serving(LB1)?;

    pair.wait_events(LB1, 1, "web lb2 -> lb1: lb2 stopped responding")?;
    pair.bed.cluster.start(LB2, &[])?;
    pair.wait_protected()?;

    // This time, lb1 does not even learn that lb2 has served.
    let _mesh = pair.block_mesh();
    pair.bed.cluster.freeze(LB1)?;
    pair.wait_serving(LB2)?;
    pair.bed.cluster.thaw(LB1)?;
    pair.cut_power(LB2)?;
    pair.wait_serving(LB1)?;

    wait_for("the last transfer", || {
        let events = pair.bed.cluster.command(LB1, &["events", "--vip", "web"])?;
        let last = events.lines().last().unwrap_or_default();
        let is_blameless = last.contains("none -> lb1") || last.contains("without lb2");
        ensure!(is_blameless, "the events are:\n{events}");
        Ok(())
    })
}

fn history_has_the_outage_of_a_blocked_takeover(pair: &mut Pair) -> Result<()> {
    pair.set_tie_breaker_alive(false);
    pair.cut_power(LB1)?;
    pair.wait_events(LB2, 1, "web lb1 -> none: lb1 stopped responding")?;
    let status = pair.bed.cluster.status_text(LB2, &[])?;
    ensure_contains(
        status.lines().next().unwrap_or_default(),
        &["web is not reachable from here"],
    )?;

    pair.set_tie_breaker_alive(true);
    pair.wait_events(LB2, 1, "web lb1 -> lb2: lb1 stopped responding; down")?;

    // A lasting outage keeps its own event.
    pair.wait_events(LB2, 1, "-> none").map(drop)
}

/// lb2 starts after lb1 has stopped, so it does not know the source address of lb1.
fn keepalived_on_the_peer_is_named_as_the_obstacle(pair: &mut Pair) -> Result<()> {
    pair.bed.cluster.stop(LB2)?;
    pair.bed.cluster.stop(LB1)?;

    let variant = VrrpVariant::V3;
    let _keepalived = keepalived::start(pair.bed.host(LB1), &keepalived::program()?, variant, 100)?;
    wait_for("keepalived to add the VIP", || {
        let addresses = ip(pair.bed.host(LB1), "address")?;
        ensure_contains(&addresses, &[&variant.vip().to_string()])
    })?;

    pair.bed.cluster.start(LB2, &[])?;
    pair.wait_warning(LB2, "`systemctl disable --now keepalived` on lb1")?;
    Ok(())
}

/// Both mandates lapse, so the pair must reach a new epoch although no disk can store it.
fn reconnected_pair_serves_without_its_disks(pair: &mut Pair) -> Result<()> {
    pair.preload_flush_library()?;
    pair.set_flushes([Flush::Hung; 2])?;

    pair.set_tie_breaker_alive(false);
    let mesh = pair.block_mesh();
    pair.wait_warning(LB1, "the tie-breaker does not answer")?;
    drop(mesh);
    pair.bed.cluster.wait(LB1, "the mesh", |status| {
        status.nodes.iter().all(|node| node.reachable)
    })?;

    // Either director can take over, depending on whose idle probe is answered first.
    pair.set_tie_breaker_alive(true);
    let owner = wait_for("an owner", || {
        let owners = pair.bed.topology.observer.owners();
        let is_owner = |node: &usize| owners == [pair.bed.cluster.name(*node)];
        let owner = [LB1, LB2].into_iter().find(is_owner);
        owner.with_context(|| format!("the owners are {owners:?}"))
    })?;
    pair.wait_serving(owner)?;

    pair.set_flushes([Flush::Normal; 2])?;
    pair.wait_protected()?;
    pair.bed.ensure_never_two_owners()
}

fn standby_knows_the_choice_after_a_power_cut(pair: &mut Pair) -> Result<()> {
    const NOTE: &str = "has not confirmed the change";

    let gateway = router_addresses(false).peer.to_string();
    let cluster = &pair.bed.cluster;
    cluster.command(LB1, &["pair", "none"])?;
    let output = cluster.command(LB1, &["pair", "tie-breaker", &gateway])?;
    ensure!(!output.contains(NOTE), "the output is: {output}");

    pair.cut_power(LB2)?;
    pair.cut_power(LB1)?;
    pair.bed.cluster.start(LB2, &[])?;
    pair.wait_serving(LB2)?;

    let output = pair.bed.cluster.command(LB2, &["node", "undrain", "lb2"])?;
    ensure_contains(&output, &[&format!("lb1 {NOTE}")])?;
    let output = pair.apply_priority(LB2, 101)?;
    ensure_contains(&output, &["is confirmed", &format!("lb1 {NOTE}")])?;
    pair.bed.ensure_never_two_owners()
}

/// A redundant gateway answers in both halves of a split, which is outside the guarantee.
fn holder_behind_its_own_firewall_gives_way(pair: &mut Pair) -> Result<()> {
    let block = |node, hook| {
        let chain = format!("{{ type filter hook {hook} priority 0; policy drop; }}");
        let rules = format!("add table inet own; add chain inet own {hook} {chain}");
        pair.bed.host(node).bash(&format!("nft '{rules}'"))
    };

    block(LB1, "input")?;
    block(LB2, "output")?;
    holds_for(FAILOVER_WINDOW * 2, || {
        let status = pair.bed.cluster.status(LB1)?;
        ensure!(status.vip().is_some_and(|vip| vip.gate == "open"));
        Ok(())
    })?;

    pair.bed.host(LB2).bash("nft delete table inet own")?;
    pair.wait_serving(LB2)?;
    pair.bed.host(LB1).bash("nft delete table inet own")?;
    pair.wait_protected()?;
    pair.bed.ensure_never_two_owners()
}

fn two_owners_heal(pair: &mut Pair) -> Result<()> {
    let topology = &pair.bed.topology;
    let second_gateway = &topology.directors[2];
    let gateway = router_addresses(false).peer;
    second_gateway.host.add_address(LAN_NIC, gateway, PREFIX)?;

    let split = (
        pair.block_mesh(),
        pair.split_lan(LB1, &[second_gateway.lan]),
    );
    wait_until("two owners", || topology.observer.owners().len() == 2)?;

    // The LAN alone ends it, in favour of the later epoch.
    drop(split.1);
    pair.wait_serving(LB2)?;
    drop(split.0);
    pair.wait_protected()
}

fn choice_is_checked_and_can_be_changed(pair: &mut Pair) -> Result<()> {
    let start = Instant::now();
    let choose =
        |pair: &Pair, words: &[&str]| pair.bed.cluster.command(LB1, &[&["pair"], words].concat());
    ip(
        pair.bed.host(LB2),
        &format!("address add 10.77.0.98/{PREFIX} dev {LAN_NIC}"),
    )?;
    for (address, error) in [
        (Ipv4Addr::new(10, 77, 0, 100), "belongs to the cluster"),
        (Ipv4Addr::new(10, 77, 0, 11), "belongs to the cluster"),
        (Ipv4Addr::new(10, 77, 0, 12), "belongs to the cluster"),
        (Ipv4Addr::new(10, 77, 0, 98), "belongs to the cluster"),
        (Ipv4Addr::new(10, 77, 0, 99), "does not answer"),
        (Ipv4Addr::new(10, 78, 0, 14), "mesh links on two networks"),
        (Ipv4Addr::new(192, 0, 2, 1), "is on no LAN of this node"),
    ] {
        ensure_fails(
            choose(pair, &["tie-breaker", &address.to_string()]),
            &[error],
        )?;
    }

    let file = pair.bed.cluster.config_file(LB1);
    let original = fs::read_to_string(&file)?;
    let agent = ["power-fencing", "--agent", "/bin/true", "--option"];
    ensure_fails(
        choose(pair, &[&agent[..], &["action=reboot"]].concat()),
        &["nothing was changed"],
    )?;
    choose(pair, &[&agent[..], &["ip=10.0.9.12"]].concat())?;
    pair.wait_warning(LB1, "has not confirmed that it uses power fencing")?;
    choose(pair, &["none"])?;
    ensure!(
        fs::read_to_string(&file)? == original,
        "hamesh.toml was not restored"
    );
    ensure_contains(
        &choose(pair, &[])?,
        &[
            "guarantee: quorum",
            "witness",
            "tie-breaker",
            "power-fencing",
        ],
    )?;
    ensure_contains(&choose(pair, &["witness"])?, &["hamesh join hm1.witness."])?;

    choose(pair, &["tie-breaker", "10.77.0.15"])?;
    pair.wait_protected()?;
    pair.bed.ensure_keeps_vip("lb1", start)?;

    // The holder and the tie-breaker are lost together.
    pair.set_tie_breaker_alive(false);
    pair.bed.cluster.kill(LB1)?;
    pair.wait_warning(LB2, "`hamesh recover`")?;
    ensure_fails(
        pair.bed.cluster.command(LB2, &["pair", "none"]),
        &["lb1 is unreachable"],
    )?;
    ensure_fails(
        pair.bed.cluster.command(LB2, &["pair", "none", "--force"]),
        &["exit status: 4", "needs a quorum", "`hamesh recover`"],
    )?;
    pair.bed
        .cluster
        .command(LB2, &["recover", "--yes", "--force"])?;
    pair.wait_serving(LB2)?;
    pair.bed.ensure_never_two_owners()
}
