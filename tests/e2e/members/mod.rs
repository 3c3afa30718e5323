//! Cluster membership through the command line: joins, removals, voters and certificates.

mod clones;
mod dynamic_quorum;
mod former_director;
mod new_addresses;
mod other_lans;
mod outages;
mod pair_upgrade;
mod power_fencing;
mod random_pair;
mod recovery;
mod rejoin;
mod repairs;
mod reunion;
mod switches;
mod tie_breaker;

use crate::harness::{TestCase, hamesh};
use crate::testbed::{
    FAILOVER_WINDOW, LB1, LB2, LB3, Testbed, base_config, ensure_contains, ensure_fails, network,
};
use anyhow::{Context, Result, ensure};
use hamesh_lab::GROUP;
use hamesh_lab::bridge::Bridge;
use hamesh_lab::cluster::{Cluster, MESH_PORT, WITNESS, edit};
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::host::{Host, Process};
use hamesh_lab::keepalived;
use hamesh_lab::status::Status;
use hamesh_lab::switch::Port;
use hamesh_lab::topology::Topology;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::{TIMEOUT, holds_for, wait_for};
use hamesh_lab::{MESH_NIC, PREFIX};
use nix::sys::signal::Signal;
use std::ffi::OsString;
use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

/// Added to an expiry time, because expiry has a resolution of one second.
const EXPIRY_MARGIN: Duration = Duration::from_secs(1);

/// A key of a VIP group. The file is in the host's directory.
const TRACKED_FILE: &str = "track = [{ file = \"failed\", weight = 0 }]\n";

pub fn cases() -> Vec<TestCase> {
    let mut cases = vec![
        TestCase::new(
            "members::invalid_joins_are_refused",
            invalid_joins_are_refused,
        ),
        TestCase::new(
            "members::join_succeeds_without_founder",
            join_succeeds_without_founder,
        ),
        TestCase::new(
            "members::removed_node_joins_again_under_its_name",
            removed_node_joins_again_under_its_name,
        )
        .full(),
        TestCase::new(
            "members::sixteen_simultaneous_joins_succeed",
            sixteen_simultaneous_joins_succeed,
        )
        .full(),
        TestCase::new(
            "members::returning_node_finds_unknown_leader",
            returning_node_finds_unknown_leader,
        )
        .full(),
        TestCase::new(
            "members::blocked_lease_port_prevents_voting",
            blocked_lease_port_prevents_voting,
        )
        .full(),
        TestCase::new(
            "members::invalid_commands_are_refused",
            invalid_commands_are_refused,
        )
        .full(),
        TestCase::new(
            "members::stopped_sole_voter_hands_over",
            stopped_sole_voter_hands_over,
        )
        .full()
        .needs(&["keepalived"]),
        TestCase::new(
            "members::pair_stopped_together_keeps_one_voter",
            pair_stopped_together_keeps_one_voter,
        )
        .full(),
        TestCase::new(
            "members::removal_leaves_director_as_only_voter",
            removal_leaves_director_as_only_voter,
        )
        .full(),
        TestCase::new(
            "members::witness_cannot_create_cluster",
            witness_cannot_create_cluster,
        )
        .full(),
        TestCase::new(
            "members::stopping_voter_waits_for_starting_successor",
            stopping_voter_waits_for_starting_successor,
        )
        .full(),
        TestCase::new(
            "members::readiness_is_reported_with_and_without_quorum",
            readiness_is_reported_with_and_without_quorum,
        )
        .full(),
        TestCase::new(
            "members::witness_cannot_choose_config_of_joiner",
            witness_cannot_choose_config_of_joiner,
        ),
        TestCase::new(
            "members::cluster_founded_with_wrong_clocks_keeps_its_witness",
            cluster_founded_with_wrong_clocks_keeps_its_witness,
        )
        .full()
        .needs(&["faketime"]),
        TestCase::new(
            "members::keepalived_on_failed_member_is_a_peer",
            keepalived_on_failed_member_is_a_peer,
        )
        .full()
        .needs(&["keepalived"]),
        TestCase::new(
            "members::keepalived_behind_a_vrrp_filter_is_a_conflict",
            keepalived_behind_a_vrrp_filter_is_a_conflict,
        )
        .full()
        .needs(&["keepalived"]),
    ];
    cases.extend(clones::cases());
    cases.extend(dynamic_quorum::cases());
    cases.extend(new_addresses::cases());
    cases.extend(outages::cases());
    cases.extend(power_fencing::cases());
    cases.extend(recovery::cases());
    cases.extend(rejoin::cases());
    cases.extend(tie_breaker::cases());
    cases.extend(pair_upgrade::cases());
    cases.extend(repairs::cases());
    cases.extend(former_director::cases());
    cases.extend(other_lans::cases());
    cases.extend(reunion::cases());
    cases.extend(switches::cases());
    cases.extend(random_pair::cases());
    cases
}

fn invalid_joins_are_refused(dir: &Path) -> Result<()> {
    let bed = start_pair(dir)?;
    let (cluster, topology) = (&bed.cluster, &bed.topology);
    let node = ExtraNode::attach(topology)?;

    let expired = join_token(cluster, LB1, &["--ttl", "1s"])?;
    sleep(Duration::from_secs(1) + EXPIRY_MARGIN);
    node.ensure_join_fails("lb4", &expired, "expired")?;
    node.ensure_join_fails(
        "lb4",
        &join_token(cluster, LB1, &["--role", "witness"])?,
        "witness",
    )?;
    let valid = join_token(cluster, LB2, &[])?;
    node.ensure_join_fails("lb4", &valid[..valid.len() - 3], "truncated")?;
    node.ensure_join_fails("lb2", &valid, "lb2")?;
    let _cut = topology
        .mesh
        .cut(&[node.port], &topology.mesh_ports(), FrameFilter::Any);
    node.ensure_join_fails("lb4", &valid, "cannot reach")?;
    ensure!(
        cluster.status(LB1)?.nodes.len() == 2,
        "a refused join added a member"
    );
    Ok(())
}

fn join_succeeds_without_founder(dir: &Path) -> Result<()> {
    let mut bed = start_cluster(dir)?;
    kill_founder(&mut bed)?;
    let node = ExtraNode::attach(&bed.topology)?;
    let token = join_token(&bed.cluster, LB2, &[])?;
    node.join("lb4", MESH_PORT, &token)?;
    let _daemon = node.start()?;
    bed.cluster.wait(LB2, "lb4 to be reachable", |status| {
        is_reachable(status, "lb4")
    })?;
    node.ensure_join_fails("lb5", &token, "already used by lb4")?;
    bed.ensure_never_two_owners()
}

fn removed_node_joins_again_under_its_name(dir: &Path) -> Result<()> {
    let mut bed = start_cluster(dir)?;
    kill_founder(&mut bed)?;
    let cluster = &mut bed.cluster;
    let data_dir = cluster.data_dir(LB1);

    // A reachable node cannot be removed.
    for node in [LB2, LB3, WITNESS] {
        cluster.wait(node, "lb1 to be unreachable", |status| {
            !is_reachable(status, "lb1")
        })?;
    }
    cluster.command(LB2, &["node", "remove", "lb1"])?;
    cluster.wait(LB2, "three voters without lb1", |status| {
        status.cluster.quorum
            && status.nodes.iter().all(|node| node.name != "lb1")
            && voters(status).len() == 3
    })?;

    fs::remove_dir_all(data_dir)?;
    cluster.command(LB1, &["join", &join_token(cluster, LB2, &[])?])?;
    cluster.start(LB1, &[])?;
    cluster.wait(LB2, "lb1 to be reachable", |status| {
        is_reachable(status, "lb1")
    })?;
    wait_candidates(&bed, LB2, &["lb1"])?;
    bed.ensure_never_two_owners()
}

fn returning_node_finds_unknown_leader(dir: &Path) -> Result<()> {
    let mut bed = start_pair(dir)?;
    let cluster = &mut bed.cluster;
    cluster.kill(LB2)?;
    cluster.join(LB3, &mut |_| {})?;
    cluster.join(WITNESS, &mut |_| {})?;
    cluster.wait(LB1, "a leader that joined after lb2 was killed", |status| {
        matches!(status.cluster.leader.as_deref(), Some("lb3" | "witness"))
    })?;
    cluster.start(LB2, &[])?;
    cluster.wait_all_connected()
}

/// A firewall allows the mesh port but not the lease port. If the new nodes became voters, the
/// lease would expire.
fn blocked_lease_port_prevents_voting(dir: &Path) -> Result<()> {
    let mut bed = start_founder(dir)?;
    let (cluster, topology) = (&mut bed.cluster, &bed.topology);
    let firewall = topology.mesh.cut(
        &[topology.mesh_port(LB1)],
        &topology.mesh_ports(),
        FrameFilter::Udp(MESH_PORT + 1),
    );
    let token = |status: &Status| status.vip().and_then(|vip| vip.token);
    let before = token(&cluster.wait(LB1, "a lease", |status| token(status).is_some())?);
    for node in [LB2, LB3, WITNESS] {
        cluster.join(node, &mut |_| {})?;
    }
    cluster.wait(
        LB1,
        "a warning about the lease port",
        warns_about_lease_port,
    )?;
    holds_for(FAILOVER_WINDOW, || {
        let status = cluster.status(LB1)?;
        ensure!(
            voters(&status) == ["lb1"],
            "the voters are {:?}",
            voters(&status)
        );
        ensure!(
            token(&status) == before,
            "the token changed from {before:?} to {:?}",
            token(&status)
        );
        Ok(())
    })?;
    drop(firewall);
    cluster.wait_all_connected()?;
    cluster
        .wait(LB1, "three voters", |status| voters(status).len() == 3)
        .map(drop)
}

fn invalid_commands_are_refused(dir: &Path) -> Result<()> {
    const NOT_FOUND: &str = "exit status: 6";
    const REFUSED: &str = "exit status: 7";
    let bed = start_cluster(dir)?;
    let run = |args: &[&str]| bed.cluster.command(LB1, args);
    ensure_fails(
        run(&["vip", "move", GROUP, "--to", "lb9"]),
        &[NOT_FOUND, "there is no node `lb9`"],
    )?;
    ensure_fails(
        run(&["vip", "move", "mail", "--to", "lb3"]),
        &[NOT_FOUND, "there is no VIP group `mail`"],
    )?;
    ensure_fails(
        run(&["vip", "move", GROUP, "--to", "witness"]),
        &[REFUSED, "witness is not a candidate"],
    )?;
    ensure_fails(
        run(&["node", "remove", "lb1"]),
        &[REFUSED, "lb1 is running"],
    )?;

    run(&["node", "drain", "lb1"])?;
    ensure_fails(
        run(&["vip", "move", GROUP, "--to", "lb1"]),
        &[REFUSED, "lb1 is drained"],
    )?;
    bed.topology.wait_owner("lb2")?;
    for command in [["node", "undrain", "lb1"], ["token", "--role", "witness"]] {
        ensure_fails(
            bed.cluster.command(WITNESS, &command),
            &[REFUSED, "is a witness", "Run the command on a director"],
        )?;
    }
    run(&["node", "undrain", "lb1"])?;
    bed.topology.wait_owner("lb1")?;
    bed.ensure_never_two_owners()
}

/// A cluster of two has one voter. A stop transfers the vote and the VIP to the other node.
fn stopped_sole_voter_hands_over(dir: &Path) -> Result<()> {
    let stop_voter = |bed: &mut Testbed, voter, successor| {
        bed.cluster.stop(voter)?;
        let name = bed.cluster.name(successor);
        bed.topology.wait_owner(name)?;
        bed.ensure_keeps_vip(name, Instant::now())
    };
    let mut bed = start_pair(dir)?;
    stop_voter(&mut bed, LB1, LB2)?;

    bed.cluster.start(LB1, &[])?;
    wait_pair_ready(&bed)?;
    bed.cluster
        .command(LB1, &["node", "drain", "lb2", "--force"])?;
    stop_voter(&mut bed, LB2, LB1)?;
    bed.ensure_never_two_owners()?;

    // After the removal, lb1 must treat advertisements from that machine like those of any other
    // VRRP router.
    bed.cluster.wait(LB1, "lb2 to be unreachable", |status| {
        !is_reachable(status, "lb2")
    })?;
    bed.cluster.command(LB1, &["node", "remove", "lb2"])?;
    let program = keepalived::program()?;
    let _keepalived = keepalived::start(bed.host(LB2), &program, VrrpVariant::V3, 250)?;
    bed.topology.wait_owner("lb2")
}

/// The second node stops while it receives the vote of the first. One of them must be able to start
/// alone.
fn pair_stopped_together_keeps_one_voter(dir: &Path) -> Result<()> {
    /// Each round may interrupt the transfer at a different step. All must pass.
    const ROUNDS: usize = 3;
    let mut bed = start_pair(dir)?;
    for _ in 0..ROUNDS {
        let cluster = &mut bed.cluster;
        cluster.process(LB1)?.signal(Signal::SIGTERM)?;
        // Both nodes vote only briefly, and the backoff of `wait_for` would often miss that phase.
        let deadline = Instant::now() + TIMEOUT;
        while !voters(&cluster.status(LB2)?).contains(&"lb2") {
            ensure!(
                Instant::now() < deadline,
                "timed out waiting for the transfer of the vote"
            );
        }
        cluster.stop(LB2)?;
        cluster.stop(LB1)?;

        let partition = bed.topology.mesh.cut(
            &[bed.topology.mesh_port(LB1)],
            &[bed.topology.mesh_port(LB2)],
            FrameFilter::Any,
        );
        cluster.start(LB1, &[])?;
        cluster.start(LB2, &[])?;
        wait_for("one node to reach a quorum alone", || {
            let has_quorum = |node: &usize| {
                cluster
                    .status(*node)
                    .is_ok_and(|status| status.cluster.quorum)
            };
            [LB1, LB2]
                .into_iter()
                .find(has_quorum)
                .context("neither node has a quorum")
        })?;
        drop(partition);
        wait_pair_ready(&bed)?;
    }
    bed.ensure_never_two_owners()
}

fn removal_leaves_director_as_only_voter(dir: &Path) -> Result<()> {
    let mut bed = start_trio(dir)?;
    bed.cluster.stop(LB2)?;
    bed.cluster
        .wait(WITNESS, "lb2 to be unreachable", |status| {
            !is_reachable(status, "lb2")
        })?;
    bed.cluster.wait(LB1, "lb2 to be unreachable", |status| {
        !is_reachable(status, "lb2")
    })?;
    let run = |args: &[&str]| bed.cluster.command(LB1, args);
    ensure_fails(
        run(&["node", "drain", "witness"]),
        &[
            "exit status: 7",
            "lose its quorum",
            "Bring back or undrain lb2",
        ],
    )?;
    run(&["node", "remove", "lb2"])?;
    bed.cluster.kill(WITNESS)?;
    bed.ensure_keeps_vip("lb1", Instant::now())
}

fn witness_cannot_create_cluster(dir: &Path) -> Result<()> {
    let topology = network(dir)?;
    let cluster = Cluster::configure(&topology, hamesh(), &base_config(VrrpVariant::V3))?;
    fs::copy(cluster.cluster_file(LB1), cluster.cluster_file(WITNESS))?;
    ensure_fails(
        cluster.command(WITNESS, &["init"]),
        &["a witness cannot create a cluster"],
    )?;
    ensure!(
        !ca_key(&cluster, WITNESS).exists(),
        "the witness has a CA key"
    );
    Ok(())
}

fn stopping_voter_waits_for_starting_successor(dir: &Path) -> Result<()> {
    let mut bed = start_pair(dir)?;
    let (cluster, topology) = (&mut bed.cluster, &bed.topology);
    cluster.stop(LB2)?;
    // Keeps lb2 from finishing its start until lb1 is stopping.
    let firewall = topology.mesh.cut(
        &[topology.mesh_port(LB1)],
        &[topology.mesh_port(LB2)],
        FrameFilter::Udp(MESH_PORT + 1),
    );
    cluster.start(LB2, &[])?;
    cluster.wait(
        LB1,
        "lb2 to connect to the mesh port only",
        warns_about_lease_port,
    )?;
    cluster.process(LB1)?.signal(Signal::SIGTERM)?;
    wait_for("lb1 to begin its stop", || {
        ensure_contains(&fs::read_to_string(cluster.log(LB1))?, &["stopping"])
    })?;
    sleep(Duration::from_millis(500));
    drop(firewall);
    cluster.stop(LB1)?;
    topology.wait_owner("lb2")?;

    const ERROR: &str = "cannot transfer the only vote";
    ensure!(
        !fs::read_to_string(cluster.log(LB1))?.contains(ERROR),
        "lb1 reported a failed transfer"
    );
    cluster.stop(LB2)?;
    ensure_contains(&fs::read_to_string(cluster.log(LB2))?, &[ERROR])?;
    bed.ensure_never_two_owners()
}

fn readiness_is_reported_with_and_without_quorum(dir: &Path) -> Result<()> {
    let mut bed = start_pair(dir)?;
    let cluster = &mut bed.cluster;
    let (socket_path, script_output) = (dir.join("notify"), dir.join("environment"));
    let socket = UnixDatagram::bind(&socket_path)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    let wait_ready = || -> Result<()> {
        let mut message = [0; 64];
        loop {
            let length = socket
                .recv(&mut message)
                .context("waiting for the readiness notification")?;
            let text = str::from_utf8(&message[..length])?;
            if !text.starts_with("FDSTORE") {
                return ensure_contains(text, &["READY=1"]);
            }
        }
    };
    let script = format!(
        r#"startup = {{ command = ["/bin/sh", "-c", "env > {}"] }}"#,
        script_output.display()
    );
    cluster.stop(LB2)?;
    fs::write(
        cluster.cluster_file(LB2),
        format!("{}\n[notify]\n{script}\n", base_config(VrrpVariant::V3)),
    )?;
    cluster.start(LB2, &[("NOTIFY_SOCKET", socket_path.display().to_string())])?;
    wait_ready()?;
    ensure!(
        !fs::read_to_string(cluster.log(LB2))?.contains("started without a quorum"),
        "lb2 reached no quorum"
    );
    ensure!(
        !fs::read_to_string(script_output)?.contains("NOTIFY_SOCKET"),
        "the script inherited NOTIFY_SOCKET"
    );

    cluster.kill(LB1)?;
    cluster.process(LB2)?.signal(Signal::SIGUSR2)?;
    wait_ready()
}

fn witness_cannot_choose_config_of_joiner(dir: &Path) -> Result<()> {
    let bed = start_trio(dir)?;
    let (cluster, config) = (&bed.cluster, base_config(VrrpVariant::V3));
    fs::write(
        cluster.cluster_file(WITNESS),
        format!("{config}\n[notify]\nstartup = {{ command = [\"/bin/true\"] }}\n"),
    )?;
    cluster.command(WITNESS, &["reload"])?;

    cluster.command(LB3, &["join", &join_token(cluster, LB1, &[])?])?;
    ensure!(
        fs::read_to_string(cluster.cluster_file(LB3))? == config,
        "lb3 did not receive the file of lb1"
    );

    ensure_fails(
        cluster.command(WITNESS, &["token"]),
        &["exit status: 7", "Run the command on a director"],
    )?;
    ensure!(
        !ca_key(cluster, WITNESS).exists(),
        "the witness has the CA key"
    );
    Ok(())
}

fn cluster_founded_with_wrong_clocks_keeps_its_witness(dir: &Path) -> Result<()> {
    const NODES: [usize; 3] = [LB1, LB2, WITNESS];

    let in_the_past = dir.join("hamesh-in-the-past");
    let script = format!(
        "#!/bin/sh\n\
         export LD_PRELOAD='/usr/$LIB/faketime/libfaketimeMT.so.1'\n\
         export FAKETIME=-50y FAKETIME_DONT_FAKE_MONOTONIC=1\n\
         exec '{}' \"$@\"\n",
        hamesh().display()
    );
    fs::write(&in_the_past, script)?;
    fs::set_permissions(&in_the_past, fs::Permissions::from_mode(0o755))?;

    let is_complete = |status: &Status| {
        status.cluster.quorum
            && voters(status).len() == NODES.len()
            && status.nodes.iter().all(|node| node.reachable)
    };
    let mut bed = Testbed::new(network(dir)?, "lb1", |topology| {
        let mut cluster = Cluster::configure(topology, hamesh(), &base_config(VrrpVariant::V3))?;
        for node in NODES {
            cluster.install(node, &in_the_past)?;
        }
        cluster.init(&mut |_| {})?;
        cluster.join(LB2, &mut |_| {})?;
        cluster.join(WITNESS, &mut |_| {})?;
        cluster.wait(LB1, "three voters", is_complete)?;

        for node in NODES {
            cluster.stop(node)?;
            cluster.install(node, hamesh())?;
            cluster.start(node, &[])?;
            cluster.wait(node, "three voters with the right time", is_complete)?;
        }
        Ok(cluster)
    })?;

    wait_candidates(&bed, LB2, &["lb1", "lb2"])?;
    bed.cluster.kill(LB1)?;
    bed.topology.wait_owner("lb2")
}

fn keepalived_on_failed_member_is_a_peer(dir: &Path) -> Result<()> {
    let mut bed = Testbed::form(network(dir)?, &base_config(VrrpVariant::V3))?;
    bed.cluster.kill(LB1)?;
    bed.cluster.command(LB1, &["remove-gate"])?;
    bed.topology.wait_owner("lb2")?;

    let program = keepalived::program()?;
    let keepalived = keepalived::start(bed.host(LB1), &program, VrrpVariant::V3, 250)?;
    bed.topology.wait_owner("lb1")?;
    let yielded_at = Instant::now();
    for _ in 0..2 {
        bed.ensure_keeps_vip("lb1", yielded_at)?;
    }
    ensure_contains(
        &bed.cluster.status_text(LB2, &[])?,
        &["DEGRADED", "the host of lb1", "`hamesh migrate TOKEN`"],
    )?;

    keepalived.signal(Signal::SIGTERM)?;
    bed.topology.wait_owner("lb2")
}

fn keepalived_behind_a_vrrp_filter_is_a_conflict(dir: &Path) -> Result<()> {
    let mut bed = start_trio(dir)?;
    bed.cluster.stop(LB1)?;
    bed.topology.wait_owner("lb2")?;

    let [lb1, lb2] = [LB1, LB2].map(|node| [bed.topology.directors[node].lan]);
    let _fault = bed.topology.lan.cut(&lb1, &lb2, FrameFilter::Vrrp);

    let program = keepalived::program()?;
    let _keepalived = keepalived::start(bed.host(LB1), &program, VrrpVariant::V3, 250)?;
    for node in [LB2, WITNESS] {
        wait_for("the conflict and its remedy", || {
            ensure_contains(
                &bed.cluster.status(node)?.warnings.concat(),
                &[
                    "CONFLICT: the host of lb1",
                    "`systemctl disable --now keepalived` on lb1",
                ],
            )
        })?;
    }
    Ok(())
}

/// A machine on the mesh network that [`Cluster`] does not manage.
struct ExtraNode {
    host: Host,
    port: Port,
}

impl ExtraNode {
    const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 15);

    fn attach(topology: &Topology) -> Result<Self> {
        let host = topology.peer.clone();
        let port = topology
            .mesh
            .attach(&host, MESH_NIC, [2, 0, 10, 78, 0, 15])?;
        host.add_address(MESH_NIC, Self::ADDRESS, PREFIX)?;
        Ok(Self { host, port })
    }

    fn config_file(&self) -> OsString {
        self.host.dir().join("hamesh.toml").into()
    }

    fn join(&self, name: &str, listen_port: u16, token: &str) -> Result<String> {
        let config = format!(
            r#"[node]
name = "{name}"
rack = "r1"
role = "director"
listen = "{address}:{listen_port}"
data_dir = "{dir}/{name}"
cluster = "{dir}/cluster.toml"
[admin]
socket = "{dir}/hamesh.sock"
"#,
            address = Self::ADDRESS,
            dir = self.host.dir().display(),
        );
        fs::write(self.config_file(), config)?;
        self.host.output(
            hamesh(),
            &[
                "join".into(),
                token.into(),
                "--config".into(),
                self.config_file(),
            ],
            TIMEOUT,
        )
    }

    fn start(&self) -> Result<Process> {
        self.host.start(
            "hamesh",
            hamesh(),
            &["run".into(), "--config".into(), self.config_file()],
            &[],
        )
    }

    fn ensure_join_fails(&self, name: &str, token: &str, message: &str) -> Result<()> {
        // A daemon on this host may be using the mesh port and the lease port after it.
        ensure_fails(self.join(name, MESH_PORT + 2, token), &[message])?;
        ensure!(
            !self.host.dir().join(name).join("node.toml").exists(),
            "a refused join stored an identity"
        );
        Ok(())
    }
}

fn start_founder(dir: &Path) -> Result<Testbed> {
    start_founder_with(dir, &base_config(VrrpVariant::V3))
}

fn start_founder_with(dir: &Path, config: &str) -> Result<Testbed> {
    Testbed::new(network(dir)?, "lb1", |topology| {
        Cluster::bootstrap(topology, hamesh(), config, &mut |_| {})
    })
}

/// lb1 and lb2, with lb1 as the only voter.
fn start_pair(dir: &Path) -> Result<Testbed> {
    let mut bed = start_founder(dir)?;
    bed.cluster.join(LB2, &mut |_| {})?;
    wait_pair_ready(&bed)?;
    Ok(bed)
}

/// lb1, lb2 and the witness, which leads.
fn start_trio(dir: &Path) -> Result<Testbed> {
    let mut bed = start_founder(dir)?;
    grow_to_trio(&mut bed)?;
    Ok(bed)
}

fn grow_to_trio(bed: &mut Testbed) -> Result<()> {
    bed.cluster.join(LB2, &mut |_| {})?;
    wait_pair_ready(bed)?;
    bed.cluster.join(WITNESS, &mut |_| {})?;
    bed.cluster.wait(LB1, "the witness to lead", |status| {
        status.cluster.leader.as_deref() == Some("witness")
    })?;
    Ok(())
}

/// All four nodes. lb3 joins after the others have become voters, so it is a learner.
fn start_cluster(dir: &Path) -> Result<Testbed> {
    let mut bed = start_founder(dir)?;
    bed.cluster.join(LB2, &mut |_| {})?;
    bed.cluster.join(WITNESS, &mut |_| {})?;
    bed.cluster
        .wait(LB1, "three voters", |status| voters(status).len() == 3)?;
    bed.cluster.join(LB3, &mut |_| {})?;
    bed.cluster.wait_all_connected()?;
    wait_candidates(&bed, LB2, &["lb1", "lb2", "lb3"])?;
    Ok(bed)
}

/// Makes only `node` track a file that reports a failure. Writing 0 to the returned file ends it.
fn put_into_fault(bed: &Testbed, node: usize) -> Result<PathBuf> {
    let file = bed.host(node).dir().join("failed");
    fs::write(&file, "1")?;

    let text = fs::read_to_string(bed.cluster.cluster_file(node))?;
    let tracking = format!("[vip.web]\n{TRACKED_FILE}");
    bed.reload(node, &edit(&text, "[vip.web]\n", &tracking))?;
    bed.wait_state(node, "FAULT", &[])?;
    Ok(file)
}

/// Waits until lb1 has the VIP and the only vote, and lb2 could take over from it.
fn wait_pair_ready(bed: &Testbed) -> Result<()> {
    for node in [LB1, LB2] {
        bed.cluster
            .wait(node, "two healthy nodes with one voter", |status| {
                status.nodes.len() == 2
                    && status.nodes.iter().all(|node| node.reachable)
                    && !warns_about_lease_port(status)
                    && voters(status) == ["lb1"]
            })?;
        wait_candidates(bed, node, &["lb1", "lb2"])?;
    }
    bed.topology.wait_owner("lb1")
}

fn wait_candidates(bed: &Testbed, node: usize, names: &[&str]) -> Result<()> {
    bed.cluster.wait(
        node,
        &format!("{names:?} to be candidates for the VIP"),
        |status| {
            status.vip().is_some_and(|vip| {
                names
                    .iter()
                    .all(|name| vip.candidates.iter().any(|found| found.node == *name))
            })
        },
    )?;
    Ok(())
}

fn kill_founder(bed: &mut Testbed) -> Result<()> {
    bed.cluster.kill(LB1)?;
    bed.cluster.wait(LB2, "a leader other than lb1", |status| {
        status.cluster.quorum
            && status
                .cluster
                .leader
                .as_ref()
                .is_some_and(|leader| leader != "lb1")
    })?;
    bed.topology.wait_owner("lb2")
}

fn join_token(cluster: &Cluster, node: usize, options: &[&str]) -> Result<String> {
    let output = cluster.command(node, &[&["token"], options].concat())?;
    Ok(output
        .trim()
        .lines()
        .last()
        .context("hamesh token printed nothing")?
        .to_owned())
}

fn ca_key(cluster: &Cluster, node: usize) -> PathBuf {
    cluster.data_dir(node).join("ca.key")
}

/// The output of `hamesh doctor` on `node`, whether or not its checks pass.
fn doctor(bed: &Testbed, node: usize) -> Result<String> {
    bed.host(node).bash(&format!(
        "{} doctor --config {} || true",
        hamesh().display(),
        bed.cluster.config_file(node).display()
    ))
}

fn voters(status: &Status) -> Vec<&str> {
    status
        .nodes
        .iter()
        .filter(|node| node.voter)
        .map(|node| node.name.as_str())
        .collect()
}

fn warns_about_lease_port(status: &Status) -> bool {
    status
        .warnings
        .iter()
        .any(|warning| warning.contains("Open UDP 7113"))
}

fn is_reachable(status: &Status, name: &str) -> bool {
    status
        .nodes
        .iter()
        .any(|node| node.name == name && node.reachable)
}

fn sixteen_simultaneous_joins_succeed(dir: &Path) -> Result<()> {
    let bridge = Bridge::new(dir, 17)?;
    let config = "[vip.db]\nmode = 'routed'\naddresses = ['203.0.113.10/32']\n";
    let mut cluster = Cluster::configure_hosts(&bridge.hosts, hamesh(), config)?;
    cluster.init(&mut |_| {})?;
    let output = cluster.command(LB1, &["token", "--count", "16"])?;
    let token = output.split_whitespace().last().context("no token")?;

    thread::scope(|scope| {
        let cluster = &cluster;
        let start_join = |node| scope.spawn(move || cluster.command(node, &["join", token]));
        let joins: Vec<_> = (1..cluster.size()).map(start_join).collect();
        for join in joins {
            join.join().ok().context("a thread panicked")??;
        }
        anyhow::Ok(())
    })?;

    for node in 1..cluster.size() {
        cluster.start(node, &[])?;
    }
    cluster.wait_all_connected()
}
