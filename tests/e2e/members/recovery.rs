//! `hamesh recover`, `backup` and `restore`, judged by the owners on the wire and the tokens that
//! scripts receive.

use super::{
    ensure_fails, grow_to_trio, is_reachable, join_token, put_into_fault, start_founder_with,
    start_pair, voters, wait_candidates,
};
use crate::harness::{TestCase, hamesh, report_latency};
use crate::testbed::{LB1, LB2, LB3, Testbed, base_config, ensure_contains, network};
use anyhow::{Context, Result, ensure};
use hamesh_lab::LAN_NIC;
use hamesh_lab::cluster::{Cluster, WITNESS};
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::host::Process;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::{TIMEOUT, wait_for, wait_until};
use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

pub(super) const REFUSED: &str = "exit status: 7";

pub(super) fn cases() -> Vec<TestCase> {
    vec![
        TestCase::new(
            "members::survivor_recovers_lost_majority",
            survivor_recovers_lost_majority,
        )
        .needs_root(),
        TestCase::new(
            "members::pair_recovers_from_loss_of_voter",
            pair_recovers_from_loss_of_voter,
        )
        .full(),
        TestCase::new(
            "members::director_in_fault_recovers_unless_its_peer_serves",
            director_in_fault_recovers_unless_its_peer_serves,
        )
        .needs_root()
        .full(),
        TestCase::new(
            "members::director_rejoins_after_witness",
            director_rejoins_after_witness,
        )
        .needs_root()
        .full(),
        TestCase::new(
            "members::majority_overrules_mistaken_recovery",
            majority_overrules_mistaken_recovery,
        )
        .needs_root()
        .full(),
        TestCase::new(
            "members::excluded_director_can_recover",
            excluded_director_can_recover,
        )
        .needs_root()
        .full(),
        TestCase::new(
            "members::killed_recovery_is_completed",
            killed_recovery_is_completed,
        )
        .needs_root()
        .full(),
        TestCase::new(
            "members::unsafe_recovery_is_refused",
            unsafe_recovery_is_refused,
        )
        .needs_root()
        .full(),
        TestCase::new(
            "members::old_backup_keeps_tokens_increasing",
            old_backup_keeps_tokens_increasing,
        )
        .needs_root()
        .full(),
    ]
}

/// A cluster whose MASTER scripts append their tokens, each with its host's network namespace, to
/// one file.
pub(super) struct TokenBed {
    pub(super) bed: Testbed,
    tokens: PathBuf,
}

impl TokenBed {
    /// Three directors and a witness.
    fn start(dir: &Path) -> Result<Self> {
        let test = Self::start_with(dir, |config| Testbed::form(network(dir)?, config))?;
        wait_candidates(&test.bed, LB3, &["lb1", "lb2", "lb3"])?;
        Ok(test)
    }

    /// Only lb1.
    pub(super) fn start_founder(dir: &Path) -> Result<Self> {
        Self::start_with(dir, |config| start_founder_with(dir, config))
    }

    /// lb1, lb2 and the witness, which leads.
    pub(super) fn start_trio(dir: &Path) -> Result<Self> {
        let mut test = Self::start_founder(dir)?;
        grow_to_trio(&mut test.bed)?;
        Ok(test)
    }

    fn start_with(dir: &Path, start: impl FnOnce(&str) -> Result<Testbed>) -> Result<Self> {
        let tokens = dir.join("tokens");
        let script = format!(
            "echo $HAMESH_TOKEN $(readlink /proc/self/ns/net) >>{}",
            tokens.display()
        );
        let notify = format!(
            "[vip.web.notify]\nmaster = {{ command = [\"/bin/sh\", \"-c\", \"{script}\"] }}\n"
        );
        let test = Self {
            bed: start(&(base_config(VrrpVariant::V3) + &notify))?,
            tokens,
        };
        test.wait_serving(LB1)?;
        Ok(test)
    }

    /// Waits until `node` serves, and its script has received its token. All tokens so far must
    /// have increased.
    pub(super) fn wait_serving(&self, node: usize) -> Result<()> {
        let cluster = &self.bed.cluster;
        self.bed.topology.wait_owner(cluster.name(node))?;
        let tokens = wait_for("the MASTER script", || {
            let tokens = self.received_tokens()?;
            let status = cluster.status(node)?;
            let vip = status
                .vip()
                .filter(|vip| vip.holder.as_deref() == Some(cluster.name(node)));
            let current = vip
                .and_then(|vip| vip.token)
                .context("the node has no grant")?;
            ensure!(
                tokens.last() == Some(&current),
                "the token is {current}, and the scripts received {tokens:?}"
            );
            Ok(tokens)
        })?;
        ensure!(
            tokens.is_sorted_by(|a, b| a < b),
            "the tokens do not increase: {tokens:?}"
        );
        Ok(())
    }

    fn received_tokens(&self) -> Result<Vec<u64>> {
        let text = fs::read_to_string(&self.tokens)?;
        let mut lines = text.lines().collect::<Vec<_>>();
        // A daemon that resumes its lease runs the script again, with the same token.
        lines.dedup();

        let mut tokens = Vec::new();
        for line in lines {
            let (token, _host) = line
                .split_once(' ')
                .context("the script has not named its host")?;
            tokens.push(token.parse()?);
        }
        Ok(tokens)
    }

    pub(super) fn kill(&mut self, nodes: &[usize]) -> Result<()> {
        nodes
            .iter()
            .try_for_each(|node| self.bed.cluster.kill(*node))
    }
}

/// Joins a refused node as a new one.
fn join_again(cluster: &mut Cluster, node: usize, sponsor: usize) -> Result<()> {
    let output = cluster.command(node, &["join", &join_token(cluster, sponsor, &[])?])?;
    ensure_contains(&output, &["former identity", "joined cluster"])?;
    cluster.start(node, &[])
}

/// Runs `hamesh recover` on a director until the result is dropped.
fn start_recover(bed: &Testbed, node: usize, options: &[&str]) -> Result<Process> {
    let mut args = vec![
        "recover".into(),
        "--yes".into(),
        "--config".into(),
        bed.cluster.config_file(node).into(),
    ];
    args.extend(options.iter().map(OsString::from));
    bed.host(node).start("recover", hamesh(), &args, &[])
}

fn wait_refused(cluster: &mut Cluster, node: usize) -> Result<()> {
    let exit = cluster.process_mut(node)?.wait(TIMEOUT)?;
    ensure!(
        exit.and_then(|exit| exit.code()) == Some(7),
        "{} ended with {exit:?}",
        cluster.name(node)
    );
    Ok(())
}

fn survivor_recovers_lost_majority(dir: &Path) -> Result<()> {
    let mut test = TokenBed::start(dir)?;
    test.kill(&[LB1, LB2, WITNESS])?;
    let cluster = &test.bed.cluster;
    cluster.wait(LB3, "the advice to recover", |status| {
        status.warnings.concat().contains("`hamesh recover`")
    })?;
    ensure_fails(cluster.command(LB3, &["recover"]), &[REFUSED, "--yes"])?;
    ensure_fails(
        cluster.command(LB3, &["recover", "--yes", "--exclude", "lb9"]),
        &["exit status: 6", "lb1, lb2"],
    )?;
    let start = Instant::now();
    let output = cluster.command(LB3, &["recover", "--yes", "--exclude", "lb1"])?;
    ensure_contains(
        &output,
        &[
            "RISK",
            "readmitted: lb2, witness",
            "excluded:   lb1",
            "web is on lb3",
        ],
    )?;
    report_latency("hamesh recover", start.elapsed());
    test.wait_serving(LB3)?;
    ensure_contains(
        &cluster.command(LB3, &["events"])?,
        &["recovered the cluster"],
    )?;

    // The returning nodes would be a majority of the old voters.
    let cluster = &mut test.bed.cluster;
    cluster.command(LB3, &["vip", "move", "web", "--to", "lb3"])?;
    let returned = Instant::now();
    for node in [LB1, LB2, WITNESS] {
        cluster.start(node, &[])?;
    }
    wait_refused(cluster, LB1)?;
    ensure_fails(
        cluster.command(LB1, &["run"]),
        &[REFUSED, "excluded", "`hamesh join`"],
    )?;
    ensure_fails(
        cluster.command(LB1, &["status"]),
        &["exit status: 3", "excluded", "`hamesh join`"],
    )?;
    cluster.wait(LB3, "three voters", |status| voters(status).len() == 3)?;
    test.bed.ensure_keeps_vip("lb3", returned)?;

    let cluster = &mut test.bed.cluster;
    join_again(cluster, LB1, LB3)?;
    cluster.command(LB3, &["vip", "unpin", "web"])?;
    test.wait_serving(LB1)?;
    test.bed.ensure_never_two_owners()
}

fn pair_recovers_from_loss_of_voter(dir: &Path) -> Result<()> {
    let mut bed = start_pair(dir)?;
    let cluster = &mut bed.cluster;
    cluster.kill(LB1)?;
    cluster.command(LB2, &["recover", "--yes"])?;
    bed.topology.wait_owner("lb2")?;
    // The old voter is a quorum by itself.
    cluster.start(LB1, &[])?;
    bed.topology.wait_owner("lb1")?;
    bed.ensure_never_two_owners()
}

fn director_in_fault_recovers_unless_its_peer_serves(dir: &Path) -> Result<()> {
    let mut bed = start_pair(dir)?;
    let failure = put_into_fault(&bed, LB2)?;

    let topology = &bed.topology;
    let _partition = topology.mesh.cut(
        &[topology.mesh_port(LB1)],
        &[topology.mesh_port(LB2)],
        FrameFilter::Any,
    );
    bed.cluster.wait(LB2, "the loss of the quorum", |status| {
        !status.cluster.quorum
    })?;
    ensure_fails(
        bed.cluster.command(LB2, &["recover", "--yes"]),
        &[REFUSED, "still serves"],
    )?;

    bed.cluster.kill(LB1)?;
    wait_until("the gate to close", || {
        bed.topology.observer.owners().is_empty()
    })?;
    bed.cluster.command(LB2, &["recover", "--yes"])?;
    fs::write(failure, "0")?;
    bed.topology.wait_owner("lb2")?;
    bed.ensure_never_two_owners()
}

/// The director also reaches the witness, which has rejoined as a learner and so cannot act for it.
fn director_rejoins_after_witness(dir: &Path) -> Result<()> {
    let mut test = TokenBed::start_trio(dir)?;
    test.kill(&[LB2, WITNESS])?;
    let cluster = &mut test.bed.cluster;
    cluster.command(LB1, &["recover", "--yes"])?;

    cluster.start(WITNESS, &[])?;
    cluster.wait(WITNESS, "the new log", |status| {
        status.cluster.quorum && voters(status) == ["lb1"]
    })?;
    cluster.start(LB2, &[])?;
    cluster.wait(LB1, "three voters", |status| voters(status).len() == 3)?;
    test.bed.ensure_never_two_owners()
}

/// The operator recovers a node that is merely unplugged, while the others serve.
fn majority_overrules_mistaken_recovery(dir: &Path) -> Result<()> {
    let mut test = TokenBed::start_trio(dir)?;
    let (cluster, topology) = (&test.bed.cluster, &test.bed.topology);
    let director = &topology.directors[LB2];
    let mesh_cut = topology.mesh.cut(
        &[director.mesh],
        &topology.mesh_ports_except(LB2),
        FrameFilter::Any,
    );
    let lan_cut = topology.lan.cut(
        &[director.lan],
        &topology.lan_ports_except(LB2, &[]),
        FrameFilter::Any,
    );
    cluster.wait(LB2, "the loss of the quorum", |status| {
        !status.cluster.quorum
    })?;
    ensure_fails(
        cluster.command(LB2, &["recover", "--yes"]),
        &[REFUSED, "no known host responds", "--force"],
    )?;

    director.host.set_link_up(LAN_NIC, false)?;
    cluster.wait(LB2, "its own link as the cause", |status| {
        status.warnings[0].contains("its own interface")
    })?;
    ensure_fails(
        cluster.command(LB2, &["recover", "--yes"]),
        &[REFUSED, "no carrier", "--force"],
    )?;
    // The command waits for a VIP that the node cannot serve.
    let recover = start_recover(&test.bed, LB2, &["--force"])?;
    cluster.wait(LB2, "the only vote", |status| {
        status.cluster.quorum && voters(status) == ["lb2"]
    })?;
    drop(recover);
    let recovered_index = cluster.status(LB2)?.cluster.applied;

    let before = cluster.status(LB1)?;
    drop(mesh_cut);
    let after = cluster.wait(LB2, "three voters", |status| {
        status.cluster.quorum && voters(status).len() == 3
    })?;
    drop(lan_cut);
    director.host.set_link_up(LAN_NIC, true)?;
    test.wait_serving(LB1)?;
    for name in ["lb1", "witness"] {
        ensure!(
            after.incarnation(name)? == before.incarnation(name)?,
            "{name} has restarted"
        );
    }
    ensure!(
        after.cluster.applied < recovered_index,
        "the majority has discarded its log"
    );
    let token = cluster
        .status(LB1)?
        .vip()
        .and_then(|vip| vip.token)
        .context("lb1 has no token")?;
    ensure!(
        token > recovered_index,
        "the token {token} is below those of the recovered node"
    );

    wait_candidates(&test.bed, LB1, &["lb2"])?;
    test.kill(&[LB1])?;
    test.wait_serving(LB2)?;
    test.bed.ensure_never_two_owners()
}

/// The daemon of an excluded node does not start, and the node that excluded it is then lost.
fn excluded_director_can_recover(dir: &Path) -> Result<()> {
    let mut test = TokenBed::start_trio(dir)?;
    test.kill(&[LB1, WITNESS])?;
    test.bed
        .cluster
        .command(LB2, &["recover", "--yes", "--exclude", "lb1"])?;
    test.wait_serving(LB2)?;
    let cluster = &mut test.bed.cluster;
    ensure_fails(
        cluster.command(LB1, &["run"]),
        &[REFUSED, "`hamesh recover`"],
    )?;
    ensure_fails(
        cluster.command(LB1, &["recover", "--yes"]),
        &[REFUSED, "still serves"],
    )?;

    cluster.stop(LB2)?;
    ensure_contains(
        &cluster.command(LB1, &["recover", "--yes"])?,
        &["next: hamesh run"],
    )?;
    cluster.start(LB1, &[])?;
    test.wait_serving(LB1)?;
    test.bed.ensure_never_two_owners()
}

fn killed_recovery_is_completed(dir: &Path) -> Result<()> {
    let mut test = TokenBed::start(dir)?;
    test.kill(&[LB1, LB2, WITNESS])?;
    let command = start_recover(&test.bed, LB3, &[])?;
    let cluster = &mut test.bed.cluster;
    // The daemon begins by writing this file, and may be killed at any time afterwards.
    let marker = cluster.data_dir(LB3).join("recover");
    wait_until("the recovery to begin", || marker.exists())?;
    cluster.kill(LB3)?;
    drop(command);
    cluster.start(LB3, &[])?;
    cluster.wait(LB3, "the quorum", |status| status.cluster.quorum)?;
    ensure_contains(
        &cluster.command(LB3, &["recover", "--yes"])?,
        &["already the only voter", "web is on lb3"],
    )?;
    ensure!(!marker.exists(), "the next start would recover again");
    test.wait_serving(LB3)?;
    test.bed.ensure_never_two_owners()
}

fn unsafe_recovery_is_refused(dir: &Path) -> Result<()> {
    let TokenBed { mut bed, .. } = TokenBed::start(dir)?;
    let (cluster, topology, start) = (&mut bed.cluster, &bed.topology, Instant::now());
    ensure_fails(
        cluster.command(WITNESS, &["recover", "--yes"]),
        &[REFUSED, "on a director"],
    )?;
    ensure_fails(
        cluster.command(LB3, &["recover", "--yes", "--force"]),
        &[REFUSED, "reaches a majority"],
    )?;
    let partition = topology.mesh.cut(
        &[topology.mesh_port(LB3)],
        &topology.mesh_ports_except(LB3),
        FrameFilter::Any,
    );
    cluster.wait(LB3, "the loss of the quorum", |status| {
        !is_reachable(status, "lb1") && !status.cluster.quorum
    })?;
    ensure_fails(
        cluster.command(LB3, &["recover", "--yes"]),
        &[REFUSED, "advertise vip.web"],
    )?;
    // After a restart, lb3 does not know that the advertisements come from a member. It may even
    // ignore them.
    for setting in ["", "legacy_peers = []\n"] {
        let text = fs::read_to_string(cluster.cluster_file(LB3))?;
        fs::write(
            cluster.cluster_file(LB3),
            text.replace("[vip.web]\n", &format!("[vip.web]\n{setting}")),
        )?;
        cluster.kill(LB3)?;
        cluster.start(LB3, &[])?;
        cluster.wait(LB3, "the admin socket", |_| true)?;
        ensure_fails(
            cluster.command(LB3, &["recover", "--yes"]),
            &[REFUSED, "advertise vip.web"],
        )?;
    }
    drop(partition);
    cluster.wait_all_connected()?;
    bed.ensure_keeps_vip("lb1", start)
}

/// Rebuilds lb2, and restores its `backup` while another director serves, also with lb2 cut off.
fn ensure_restore_is_refused_beside_a_survivor(test: &TokenBed, backup: &str) -> Result<()> {
    let (cluster, topology) = (&test.bed.cluster, &test.bed.topology);
    fs::remove_dir_all(cluster.data_dir(LB2))?;
    fs::create_dir(cluster.data_dir(LB2))?;
    ensure_fails(
        cluster.command(LB2, &["restore", backup, "--yes"]),
        &[REFUSED, "hamesh join", "--force"],
    )?;

    let _lan_cut = topology.lan.cut(
        &[topology.directors[LB2].lan],
        &topology.lan_ports_except(LB2, &[]),
        FrameFilter::Any,
    );
    ensure_fails(
        cluster.command(LB2, &["restore", backup, "--yes"]),
        &[REFUSED, "no known host responds", "--force"],
    )?;
    ensure!(
        !cluster.data_dir(LB2).join("node.toml").exists(),
        "the refused restore has created an identity"
    );
    Ok(())
}

fn old_backup_keeps_tokens_increasing(dir: &Path) -> Result<()> {
    let mut test = TokenBed::start(dir)?;
    let path = dir.join("backup");
    let (cluster, file) = (
        &test.bed.cluster,
        path.to_str().context("the path is not UTF-8")?,
    );
    ensure_fails(
        cluster.command(WITNESS, &["backup", file]),
        &[REFUSED, "a director"],
    )?;
    let (new_file, applied) = (
        format!("{file}.toml"),
        fs::read_to_string(cluster.cluster_file(LB2))? + "# applied\n",
    );
    fs::write(&new_file, &applied)?;
    cluster.command(LB2, &["config", "apply", &new_file])?;
    cluster.command(LB2, &["backup", file])?;
    ensure!(
        fs::metadata(file)?.permissions().mode() & 0o077 == 0,
        "other users can read the backup"
    );
    ensure_fails(
        cluster.command(LB2, &["restore", file, "--yes"]),
        &[REFUSED, "already belongs"],
    )?;
    cluster.command(LB1, &["vip", "move", "web", "--to", "lb3"])?;
    test.wait_serving(LB3)?;
    test.kill(&[LB2])?;
    ensure_restore_is_refused_beside_a_survivor(&test, file)?;

    test.kill(&[LB1, LB3, WITNESS])?;
    test.bed
        .cluster
        .command(LB3, &["backup", &format!("{file}-stopped")])?;

    // In the second round, the backup predates a whole epoch.
    for _ in 0..2 {
        let cluster = &mut test.bed.cluster;
        fs::remove_dir_all(cluster.data_dir(LB2))?;
        ensure_fails(
            cluster.command(LB2, &["restore", &format!("{file}-stopped"), "--yes"]),
            &["director lb3"],
        )?;
        [cluster.config_file(LB2), cluster.cluster_file(LB2)]
            .iter()
            .try_for_each(fs::remove_file)?;
        cluster.command(LB2, &["restore", file, "--yes"])?;
        ensure!(
            fs::metadata(cluster.cluster_file(LB2))?
                .permissions()
                .mode()
                & 0o077
                == 0,
            "other users can read the restored cluster.toml"
        );
        // This is the state after a crash just before the last step.
        fs::remove_file(cluster.data_dir(LB2).join("node.toml"))?;
        cluster.command(LB2, &["restore", file, "--yes", "--exclude", "lb3"])?;
        cluster.start(LB2, &[])?;
        test.wait_serving(LB2)?;
        ensure_contains(
            &test.bed.cluster.command(LB2, &["config", "show"])?,
            &[&applied],
        )?;
        ensure_contains(
            &test.bed.cluster.command(LB2, &["config", "history"])?,
            &["confirmed"],
        )?;
        ensure_fails(
            test.bed.cluster.command(LB3, &["run"]),
            &[REFUSED, "were separated by"],
        )?;
        test.bed.cluster.start(LB1, &[])?;
        test.wait_serving(LB1)?;
        [LB1, LB2]
            .into_iter()
            .try_for_each(|node| test.bed.cluster.stop(node))?;
    }
    test.bed.ensure_never_two_owners()
}
