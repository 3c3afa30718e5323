//! Members that return from a snapshot of their machine, or with a damaged data directory.

use super::recovery::{REFUSED, TokenBed};
use super::{ensure_fails, voters, wait_pair_ready};
use crate::harness::TestCase;
use crate::testbed::{LB1, LB2, ensure_contains};
use anyhow::{Context, Result, ensure};
use futures_util::future::BoxFuture;
use hamesh_lab::cluster::{Cluster, WITNESS};
use hamesh_lab::disk::Snapshot;
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::wait::{TIMEOUT, wait_for};
use hamesh_mesh::pki::identity::{Identity, read_members};
use hamesh_mesh::transport::{
    ConnectionTiming, HandlerError, LocalLog, Mesh, MeshHandler, MessageKind,
};
use hamesh_state::command::NodeId;
use std::fs;
use std::future::pending;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(super) fn cases() -> Vec<TestCase> {
    let slow = |name, test: fn(&Path) -> Result<()>| TestCase::new(name, test).needs_root().full();
    vec![
        TestCase::new(
            "members::reverted_standby_rejoins_and_takes_over",
            reverted_standby_rejoins,
        )
        .needs_root(),
        slow(
            "members::directors_reverted_in_turn_rejoin",
            directors_reverted_in_turn_rejoin,
        ),
        slow(
            "members::directors_reverted_together_need_one_command",
            directors_reverted_together,
        ),
        slow(
            "members::reverted_majority_keeps_tokens_increasing",
            reverted_majority_keeps_tokens_increasing,
        ),
        slow(
            "members::founder_reverted_to_before_all_joins_rejoins",
            |dir| former_sole_voter_rejoins(dir, LB2),
        ),
        slow("members::founder_reverted_to_a_pair_rejoins", |dir| {
            former_sole_voter_rejoins(dir, WITNESS)
        }),
        slow(
            "members::reverted_node_with_replaced_key_stays_refused",
            replaced_key_stays_refused,
        ),
        slow(
            "members::only_node_recovers_from_damaged_log",
            only_node_recovers_from_damaged_log,
        ),
        slow(
            "members::damaged_node_record_stops_only_its_node",
            damaged_node_record_stops_only_its_node,
        ),
        slow(
            "members::refusals_of_witness_stop_no_director",
            refusals_of_witness_stop_no_director,
        ),
    ]
}

/// Copies the data directory of a running node.
fn take_snapshot(cluster: &mut Cluster, node: usize) -> Result<Snapshot> {
    // The pause makes the copy consistent.
    cluster.freeze(node)?;
    let snapshot = Snapshot::take(&cluster.data_dir(node))?;
    cluster.thaw(node)?;
    Ok(snapshot)
}

/// Kills the node, and puts its files back.
fn revert(cluster: &mut Cluster, node: usize, snapshot: Snapshot) -> Result<()> {
    cluster.kill(node)?;
    snapshot.revert()
}

/// Waits until `node` has replaced its log for `reason`, and all three nodes vote again.
fn wait_rejoined(cluster: &Cluster, node: usize, reason: &str) -> Result<()> {
    let event = format!("replaced its log to rejoin the cluster, because {reason}");
    wait_for("the rejoin", || {
        let events = cluster.command(node, &["events"])?;
        let is_reported = events
            .lines()
            .any(|line| line.contains(cluster.name(node)) && line.contains(&event));
        ensure!(is_reported, "the history lacks `{event}`:\n{events}");
        Ok(())
    })?;
    wait_healthy(cluster)
}

fn wait_healthy(cluster: &Cluster) -> Result<()> {
    for node in [LB1, LB2, WITNESS] {
        cluster.wait(node, "three voters and two candidates", |status| {
            let has_standby = status.vip().is_some_and(|vip| vip.candidates.len() == 2);
            status.cluster.quorum && voters(status).len() == 3 && has_standby
        })?;
    }
    Ok(())
}

/// The snapshot is from the running process, so its start count looks like that of an ordinary
/// restart.
fn reverted_standby_rejoins(dir: &Path) -> Result<()> {
    let mut test = TokenBed::start_trio(dir)?;
    let cluster = &mut test.bed.cluster;
    let start = Instant::now();
    let snapshot = take_snapshot(cluster, LB2)?;
    for _ in 0..5 {
        cluster.command(LB2, &["token"])?;
    }

    revert(cluster, LB2, snapshot)?;
    cluster.start(LB2, &[])?;
    wait_rejoined(cluster, LB2, "its data directory was reverted")?;
    test.bed.ensure_keeps_vip("lb1", start)?;

    test.kill(&[LB1])?;
    test.wait_serving(LB2)?;
    test.bed.ensure_never_two_owners()
}

fn directors_reverted_in_turn_rejoin(dir: &Path) -> Result<()> {
    let mut test = TokenBed::start_trio(dir)?;
    let cluster = &mut test.bed.cluster;
    let snapshots = [
        (LB2, take_snapshot(cluster, LB2)?),
        (LB1, take_snapshot(cluster, LB1)?),
    ];
    for node in [LB2, LB1, LB2, LB1] {
        cluster.restart(node)?;
    }

    for (node, snapshot) in snapshots {
        revert(cluster, node, snapshot)?;
        cluster.start(node, &[])?;
        wait_rejoined(cluster, node, "its data directory was reverted")?;
    }
    test.wait_serving(LB1)?;
    test.bed.ensure_never_two_owners()
}

fn directors_reverted_together(dir: &Path) -> Result<()> {
    let mut test = TokenBed::start_trio(dir)?;
    let cluster = &mut test.bed.cluster;
    let snapshots = [
        (LB2, take_snapshot(cluster, LB2)?),
        (LB1, take_snapshot(cluster, LB1)?),
    ];
    cluster.restart(LB2)?;
    cluster.restart(LB1)?;
    cluster.command(LB1, &["vip", "move", "web", "--to", "lb2"])?;
    test.wait_serving(LB2)?;

    let cluster = &mut test.bed.cluster;
    for (node, snapshot) in snapshots {
        revert(cluster, node, snapshot)?;
    }
    for node in [LB1, LB2] {
        cluster.start(node, &[])?;
    }
    for node in [LB1, LB2, WITNESS] {
        cluster.wait(node, "the advice to recover", |status| {
            !status.cluster.quorum && status.warnings.concat().contains("`hamesh recover`")
        })?;
    }

    cluster.command(LB1, &["recover", "--yes"])?;
    test.wait_serving(LB1)?;
    wait_healthy(&test.bed.cluster)?;
    test.bed.ensure_never_two_owners()
}

/// No running node knows of the lost entries, so the majority continues. The intact node returns
/// later.
fn reverted_majority_keeps_tokens_increasing(dir: &Path) -> Result<()> {
    let mut test = TokenBed::start_trio(dir)?;
    let cluster = &mut test.bed.cluster;
    let snapshots = [
        (LB2, take_snapshot(cluster, LB2)?),
        (WITNESS, take_snapshot(cluster, WITNESS)?),
    ];
    for holder in [LB2, LB1, LB2, LB1, LB2, LB1] {
        test.bed.cluster.command(
            LB1,
            &["vip", "move", "web", "--to", test.bed.cluster.name(holder)],
        )?;
        test.wait_serving(holder)?;
    }
    let token_on = |cluster: &Cluster, node| {
        cluster
            .status(node)?
            .vip()
            .and_then(|vip| vip.token)
            .context("no token")
    };
    let lost_token = token_on(&test.bed.cluster, LB1)?;

    let (cluster, topology) = (&mut test.bed.cluster, &test.bed.topology);
    for (node, snapshot) in snapshots {
        revert(cluster, node, snapshot)?;
    }
    let partition = topology.mesh.cut(
        &[topology.mesh_port(LB1)],
        &topology.mesh_ports_except(LB1),
        FrameFilter::Any,
    );
    cluster.wait(LB1, "the end of its lease", |status| {
        status.vip().is_some_and(|vip| vip.gate != "open")
    })?;
    for node in [LB2, WITNESS] {
        cluster.start(node, &[])?;
    }
    topology.wait_owner("lb2")?;

    drop(partition);
    wait_rejoined(cluster, LB1, "the other voters have lost entries")?;
    topology.wait_owner("lb1")?;
    let token = token_on(cluster, LB1)?;
    ensure!(
        token > lost_token,
        "the token is {token}, and was {lost_token} before the revert"
    );
    test.bed.ensure_never_two_owners()
}

/// lb1 returns to the time before `first_unknown` joined, when it had the only vote.
fn former_sole_voter_rejoins(dir: &Path, first_unknown: usize) -> Result<()> {
    let mut test = TokenBed::start_founder(dir)?;
    let mut snapshot = None;
    for node in [LB2, WITNESS] {
        if node == first_unknown {
            snapshot = Some(take_snapshot(&mut test.bed.cluster, LB1)?);
        }
        test.bed.cluster.join(node, &mut |_| {})?;
        if node == LB2 {
            wait_pair_ready(&test.bed)?;
        }
    }
    wait_healthy(&test.bed.cluster)?;

    revert(
        &mut test.bed.cluster,
        LB1,
        snapshot.context("no snapshot was taken")?,
    )?;
    test.wait_serving(LB2)?;
    let cluster = &mut test.bed.cluster;
    let before = cluster.status(LB2)?;
    cluster.start(LB1, &[])?;
    wait_rejoined(cluster, LB1, "its data directory was reverted")?;

    // The lease record survives the revert. A node that seems to be alone would serve from it.
    if first_unknown == LB2 {
        let log = fs::read_to_string(cluster.log(LB1))?;
        ensure_contains(&log, &["the log is older than the lease record"])?;
    }

    let after = cluster.status(LB2)?;
    for name in ["lb2", "witness"] {
        ensure!(
            after.incarnation(name)? == before.incarnation(name)?,
            "{name} has restarted"
        );
    }
    test.wait_serving(LB1)?;
    test.bed.ensure_never_two_owners()
}

fn replaced_key_stays_refused(dir: &Path) -> Result<()> {
    let mut test = TokenBed::start_trio(dir)?;
    let cluster = &mut test.bed.cluster;
    let start = Instant::now();
    let snapshot = take_snapshot(cluster, LB2)?;
    cluster.command(LB2, &["cert", "rotate"])?;
    cluster.restart(LB2)?;

    revert(cluster, LB2, snapshot)?;
    // While the old connections count as up, a refusal is taken for that of a clone.
    cluster.wait(LB1, "the end of lb2's connections", |status| {
        status.warnings.concat().contains("nothing listens")
    })?;

    ensure_fails(
        cluster.command(LB2, &["run"]),
        &[REFUSED, "is revoked", "`hamesh join`"],
    )?;
    cluster.wait(LB1, "the cause of lb2's exit", |status| {
        status.warnings.concat().contains("`hamesh cert rotate`")
    })?;
    test.bed.ensure_keeps_vip("lb1", start)
}

fn only_node_recovers_from_damaged_log(dir: &Path) -> Result<()> {
    let mut test = TokenBed::start_founder(dir)?;
    let cluster = &mut test.bed.cluster;
    cluster.stop(LB1)?;
    fs::write(cluster.data_dir(LB1).join("raft.redb"), "damaged")?;
    cluster.start(LB1, &[])?;
    cluster.wait(LB1, "the advice to recover", |status| {
        status.warnings.concat().contains("`hamesh recover`")
    })?;

    let output = cluster.command(LB1, &["recover", "--yes"])?;
    ensure!(output.contains("this node has no log"), "{output}");
    ensure!(
        fs::read(cluster.data_dir(LB1).join("raft.redb.damaged"))? == b"damaged",
        "the damaged log was not kept"
    );
    test.wait_serving(LB1)
}

fn damaged_node_record_stops_only_its_node(dir: &Path) -> Result<()> {
    let mut test = TokenBed::start_trio(dir)?;
    let cluster = &mut test.bed.cluster;
    let start = Instant::now();
    cluster.stop(LB2)?;
    let path = cluster.data_dir(LB2).join("node.toml");
    let intact = fs::read_to_string(&path)?;
    fs::write(&path, intact.replace("log_origin = 0", "log_origin = 1"))?;
    ensure_fails(
        cluster.command(LB2, &["run"]),
        &["exit status: 78", "node.toml", "checksum"],
    )?;

    fs::write(&path, intact)?;
    cluster.start(LB2, &[])?;
    wait_healthy(cluster)?;
    test.bed.ensure_keeps_vip("lb1", start)
}

/// The witness claims that it knows later starts of both directors, and then that it has a newer
/// epoch.
fn refusals_of_witness_stop_no_director(dir: &Path) -> Result<()> {
    let mut test = TokenBed::start_trio(dir)?;
    test.kill(&[WITNESS])?;
    let cluster = &mut test.bed.cluster;
    let config = hamesh_config::load(&cluster.config_file(WITNESS))?;
    let identity = Arc::new(Identity::load(&config.node.data_dir)?);
    let mut members = read_members(&config.node.data_dir)?;
    let incarnation = members[&identity.record.id].incarnation;
    for member in members.values_mut() {
        member.incarnation = u64::MAX;
    }

    // The runtime's threads stay in the witness's network namespace.
    let (_runtime, mesh) = test.bed.topology.witness.netns().run(|| {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let handler = Arc::new(Silent);
        let bind = || {
            Mesh::bind(
                &config.node.address,
                identity.clone(),
                incarnation,
                ConnectionTiming::MESH,
                handler,
            )
        };
        let mesh = runtime.block_on(async { bind() })?;
        mesh.set_members(members);
        Ok((runtime, mesh))
    })?;

    let mut newer = LocalLog::new(&identity.record);
    newer.summary.epoch = identity.record.epoch.next(0, hamesh_mesh::wall_now());
    newer.summary.origin = newer.summary.epoch.log_origin();
    newer.summary.supporters = 3;
    for (log, refusal) in [
        (mesh.log(), "old copy of its disk"),
        (newer, "were separated by"),
    ] {
        mesh.set_log(log);
        // A director that has just started has no quorum, and is most easily misled.
        for node in [LB1, LB2] {
            cluster.kill(node)?;
        }
        for node in [LB1, LB2] {
            cluster.start(node, &[])?;
        }
        for node in [LB1, LB2] {
            cluster.wait(node, "a quorum despite the refusal", |status| {
                let mut reasons = status.nodes.iter().filter_map(|node| node.reason.as_ref());
                status.cluster.quorum && reasons.any(|reason| reason.contains(refusal))
            })?;
        }
        test.bed
            .topology
            .wait_stable_service(Duration::from_secs(2), TIMEOUT)?;
    }
    test.bed.ensure_never_two_owners()
}

/// The handler of a node that accepts no connection.
struct Silent;

impl MeshHandler for Silent {
    fn handle_call(
        &self,
        _: NodeId,
        _: MessageKind,
        _: Vec<u8>,
    ) -> BoxFuture<'static, Result<Vec<u8>, HandlerError>> {
        Box::pin(pending())
    }

    fn handle_message(&self, _: NodeId, _: MessageKind, _: Vec<u8>) {}

    fn handle_join(&self, _: SocketAddr, _: Vec<u8>) -> BoxFuture<'static, Vec<u8>> {
        Box::pin(pending())
    }
}
