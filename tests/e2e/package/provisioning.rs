//! Hosts that are provisioned with a secret beside the remains of a cluster, or with a faulty file.

use super::fixture::{Fixture, case};
use super::secret::{
    REFUSED, SECRET, SECRET_FILE, cluster_of, join_command, options, prepare, rebuild, start,
    wait_healthy, wait_output, wait_success, write_witness_secret,
};
use super::setup::ensure_exit;
use crate::harness::TestCase;
use crate::testbed::ensure_contains;
use anyhow::{Result, ensure};
use hamesh_admin::status::report::{Health, Status};
use hamesh_lab::container::Container;
use hamesh_lab::wait::{holds_for, wait_for};
use hamesh_lab::{LAN_NIC, PREFIX, VIP};
use std::time::Duration;

/// Longer than the silence that a founder needs.
const LONG_FAULT: Duration = Duration::from_secs(17);
const FAILOVER: Duration = Duration::from_secs(4);

pub fn cases() -> Vec<TestCase> {
    vec![
        case("secret_founder_outwaits_a_failover", outwaits_a_failover),
        case(
            "secret_founder_probes_before_its_peer_responds",
            probes_before_its_peer_responds,
        ),
        case("secret_join_names_a_lost_quorum", names_a_lost_quorum),
        case("secret_join_names_a_former_witness", names_a_former_witness),
        case("secret_join_outwaits_a_namesake", outwaits_a_namesake),
        case("secret_join_names_an_absent_member", names_an_absent_member),
        case("secret_with_a_defect_is_not_adopted", defect_is_not_adopted),
    ]
}

/// Runs `command` on all `nodes` at once, and waits until their cluster is healthy.
fn form(nodes: &[&Container], command: &str) -> Result<()> {
    for node in nodes {
        start(node, command)?;
    }
    for node in nodes {
        wait_success(node)?;
    }
    wait_healthy(nodes[0])
}

fn ensure_no_cluster_for(duration: Duration, founder: &Container) -> Result<()> {
    holds_for(duration, || {
        ensure!(cluster_of(founder).is_none(), "a cluster was founded");
        Ok(())
    })
}

fn probes_before_its_peer_responds(lab: &Fixture) -> Result<()> {
    let [lb1, lb2, old] = prepare(lab, ["lb1", "lb2", "old"])?;
    let command = format!("hamesh run {}", options(&[&lb1, &lb2]));
    old.bash(&format!("ip address add {VIP}/{PREFIX} dev {LAN_NIC}"))?;

    start(&lb1, &command)?;
    wait_output(&lb1, "does not respond")?;

    old.set_plugged(false);
    start(&lb2, &command)?;
    wait_output(&lb1, "must stay silent")?;
    ensure_no_cluster_for(FAILOVER, &lb1)
}

fn outwaits_a_failover(lab: &Fixture) -> Result<()> {
    let [lb1, lb2, old] = prepare(lab, ["lb1", "lb2", "old"])?;
    let command = format!("hamesh run {}", options(&[&lb1, &lb2]));
    old.bash(&format!("ip address add {VIP}/{PREFIX} dev {LAN_NIC}"))?;

    start(&lb2, &command)?;
    start(&lb1, &command)?;
    wait_output(&lb1, &format!("waiting: {VIP} is in use by"))?;
    wait_output(&lb2, "waits while a VIP is in use")?;

    // The founder restarts during a failover.
    old.set_plugged(false);
    start(&lb1, &command)?;
    wait_output(&lb1, "must stay silent")?;
    ensure_no_cluster_for(FAILOVER, &lb1)?;
    old.set_plugged(true);
    ensure_no_cluster_for(LONG_FAULT, &lb1)?;

    // The founder is cut off, and returns during a failover.
    lb1.set_plugged(false);
    old.set_plugged(false);
    ensure_no_cluster_for(LONG_FAULT, &lb1)?;
    lb1.set_plugged(true);
    ensure_no_cluster_for(FAILOVER, &lb1)?;

    wait_for("the new cluster", || wait_healthy(&lb2))
}

fn names_a_lost_quorum(lab: &Fixture) -> Result<()> {
    let [mut lb1, lb2] = prepare(lab, ["lb1", "lb2"])?;
    let command = join_command(&[&lb1, &lb2]).replace("tie-breaker", "none");
    start(&lb1, &command)?;
    lb2.bash(&command)?;

    rebuild(&mut lb1)?;
    start(&lb1, &command)?;
    wait_output(&lb1, "lb2 has no quorum")?;
    wait_output(&lb1, "run `hamesh recover` on lb2")?;

    lb2.bash("hamesh recover --yes")?;
    wait_success(&lb1)?;
    ensure!(cluster_of(&lb1) == cluster_of(&lb2));
    Ok(())
}

fn names_a_former_witness(lab: &Fixture) -> Result<()> {
    let [mut lb1, mut lb2, witness] = prepare(lab, ["lb1", "lb2", "witness"])?;
    let command = join_command(&[&lb1, &lb2, &witness]);
    write_witness_secret(&witness)?;
    form(&[&lb1, &lb2, &witness], &command)?;

    for director in [&mut lb1, &mut lb2] {
        rebuild(director)?;
    }
    start(&lb1, &command)?;
    wait_output(&lb1, "the witness of a former cluster")?;

    witness.bash("systemctl stop hamesh; rm -r /var/lib/hamesh")?;
    form(&[&lb1, &lb2, &witness], &command)
}

/// The cluster's lease is longer than twice the default, which is all that a new host knows.
fn outwaits_a_namesake(lab: &Fixture) -> Result<()> {
    let [lb1, lb2, mut lb3, new] = prepare(lab, ["lb1", "lb2", "lb3", "new"])?;
    let command = join_command(&[&lb1, &lb2, &lb3]);
    let text = format!(
        "[lease]\nttl = '8s'\n\
         [vip.main]\ninterface = '{LAN_NIC}'\nvrid = 100\naddresses = ['{VIP}/{PREFIX}']\n"
    );
    lb1.write("/etc/hamesh/cluster.toml", text)?;
    form(&[&lb1, &lb2, &lb3], &command)?;

    start(&new, &format!("{command} --node-name lb3"))?;
    wait_output(&new, "its name is free within 20s")?;
    lb3.power_off()?;
    wait_success(&new)?;
    wait_healthy(&lb1)
}

fn names_an_absent_member(lab: &Fixture) -> Result<()> {
    let [lb1, lb2, mut lb3] = prepare(lab, ["lb1", "lb2", "lb3"])?;
    let command = join_command(&[&lb1, &lb2]);
    form(&[&lb1, &lb2], &command)?;
    ensure_exit(&lb3, &command, 0, &["note: the cluster has 3 members"])?;

    lb3.power_off()?;
    for node in [&lb1, &lb2] {
        wait_for("the status to name the remedy", || {
            let status: Status = serde_json::from_str(&node.bash("hamesh status --json")?)?;
            ensure!(status.vips[0].health == Health::Degraded);

            let status = node.bash("hamesh status")?;
            ensure_contains(&status, &["hamesh node remove lb3"])
        })?;
    }
    ensure_exit(
        &lb2,
        &command,
        1,
        &["no failover", "hamesh node remove lb3"],
    )?;

    lb2.bash("hamesh node remove lb3")?;
    wait_healthy(&lb2)?;
    lb2.bash(&command).map(drop)
}

fn defect_is_not_adopted(lab: &Fixture) -> Result<()> {
    const ERROR_PAGE: &str = r#"{"errors":["missing client token"]}"#;

    let [lb1, lb2] = prepare(lab, ["lb1", "lb2"])?;
    let command = join_command(&[&lb1, &lb2]);
    let write_readable_secret = |text: &str| {
        for node in [&lb1, &lb2] {
            node.write(SECRET_FILE, text)?;
            node.bash(&format!("chmod 644 {SECRET_FILE}"))?;
        }
        anyhow::Ok(())
    };

    write_readable_secret(ERROR_PAGE)?;
    start(&lb2, &command)?;
    ensure_exit(&lb1, &command, REFUSED, &["not adopted", "error page"])?;
    ensure!(cluster_of(&lb1).is_none());

    // A host makes the file private, unless it is on a read-only mount.
    write_readable_secret(SECRET)?;
    start(&lb2, &command)?;
    lb1.bash(&format!(
        "mount --bind -o ro {SECRET_FILE} {SECRET_FILE}; {command}"
    ))?;
    wait_success(&lb2)?;
    let mode = lb2.bash(&format!("stat --format %a {SECRET_FILE}"))?;
    ensure!(mode.trim() == "600", "the secret has the mode {mode}");
    ensure_exit(&lb2, &command, 0, &["already a member"])?;

    lb2.bash("hamesh token revoke $(hamesh token list | awk 'END { print $NF }')")?;
    lb2.write(SECRET_FILE, ERROR_PAGE)?;
    ensure_exit(&lb2, &command, REFUSED, &["not adopted", "error page"])?;

    // A member starts regardless, but does not admit hosts with that secret.
    lb2.bash("systemctl stop hamesh")?;
    start(&lb2, &format!("hamesh run {}", options(&[&lb1, &lb2])))?;
    wait_output(&lb2, "warning: the secret was not adopted")?;
    wait_for("the restart", || wait_healthy(&lb2))?;
    ensure!(!lb2.bash("hamesh token list")?.contains("secret"));
    Ok(())
}
