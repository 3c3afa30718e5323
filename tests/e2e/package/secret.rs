//! `hamesh join --secret-file`: the same command on hosts that have only the package.

use super::fixture::{Fixture, case};
use super::setup::ensure_exit;
use crate::harness::{TestCase, report_latency};
use crate::testbed::ensure_contains;
use anyhow::{Context, Result, ensure};
use hamesh_admin::status::report::{Guarantee, Status};
use hamesh_lab::container::Container;
use hamesh_lab::wait::{holds_for, wait_for};
use hamesh_lab::{PREFIX, VIP};
use std::collections::BTreeSet;
use std::time::{Duration, Instant, UNIX_EPOCH};

pub(super) const SECRET: &str = "5d0c1a7e9b3f4c62a8e07d915f2b6c34";
pub(super) const OTHER_SECRET: &str = "e61f08b2c47d93a5e61f08b2c47d93a5";
pub(super) const SECRET_FILE: &str = "/root/secret";
/// The transient unit in which the command runs.
const UNIT: &str = "provision";
/// The exit code of a refusal.
pub(super) const REFUSED: i32 = 7;

pub fn cases() -> Vec<TestCase> {
    vec![
        case("secret_forms_and_repairs_a_pair", forms_and_repairs_a_pair),
        case("secret_forms_three_directors", forms_three_directors),
        case("secret_errors_name_their_cause", errors_name_their_cause),
        case(
            "secret_admits_a_witness_and_can_be_changed",
            witness_and_change,
        ),
        case(
            "secret_accepts_no_foreign_script",
            accepts_no_foreign_script,
        ),
        case("secret_starts_a_pair_with_run", starts_a_pair_with_run),
        case("secret_survives_random_faults", survives_random_faults),
    ]
}

/// Boots hosts that have the package, the secret and a gateway.
pub(super) fn prepare<const N: usize>(lab: &Fixture, names: [&str; N]) -> Result<[Container; N]> {
    let nodes = lab.install(names)?;
    for node in &nodes {
        node.bash(&format!("umask 077; echo {SECRET} >{SECRET_FILE}"))?;
        add_gateway(node)?;
    }
    Ok(nodes)
}

/// Replaces the directors' secret on `node` with that of the witnesses.
pub(super) fn write_witness_secret(node: &Container) -> Result<()> {
    let derived = node.bash(&format!(
        "hamesh token --role witness --secret-file {SECRET_FILE}"
    ))?;
    node.write(SECRET_FILE, derived)
}

fn add_gateway(node: &Container) -> Result<()> {
    node.bash("ip route replace default via 10.77.0.250")
        .map(drop)
}

/// The options that list `peers`.
pub(super) fn options(peers: &[&Container]) -> String {
    let addresses: Vec<_> = peers.iter().map(|it| it.address().to_string()).collect();
    let pair = if peers.len() == 2 {
        "--pair tie-breaker"
    } else {
        ""
    };
    format!(
        "--secret-file {SECRET_FILE} --peers {} --vip {VIP}/{PREFIX} {pair}",
        addresses.join(",")
    )
}

pub(super) fn join_command(peers: &[&Container]) -> String {
    format!("hamesh join {}", options(peers))
}

/// Starts `command` in the background, in place of an earlier one.
pub(super) fn start(node: &Container, command: &str) -> Result<()> {
    node.bash(&format!(
        "systemctl stop {UNIT} || true
         systemctl reset-failed
         systemd-run --unit={UNIT} --remain-after-exit {command}"
    ))
    .map(drop)
}

pub(super) fn wait_output(node: &Container, text: &str) -> Result<()> {
    wait_for(&format!("{text:?} on {}", node.name()), || {
        ensure_contains(&node.journal(UNIT)?, &[text])
    })
}

/// Waits until the command of [`start`] has succeeded.
pub(super) fn wait_success(node: &Container) -> Result<()> {
    wait_for(&format!("the command to end on {}", node.name()), || {
        let state = node.bash(&format!("systemctl show --value -p SubState {UNIT}"))?;
        ensure!(state.trim() == "exited", "{state}{}", node.journal(UNIT)?);
        Ok(())
    })
}

/// Cuts the power, and boots the host again without any file that hamesh has written.
pub(super) fn rebuild(node: &mut Container) -> Result<()> {
    node.bash(&format!(
        "systemctl disable hamesh
         systemctl kill --signal=KILL {UNIT} || true
         systemctl kill --signal=STOP hamesh || true
         rm -rf /etc/hamesh/*.toml /var/lib/hamesh"
    ))?;
    power_cycle(node)
}

fn power_cycle(node: &mut Container) -> Result<()> {
    node.power_off()?;
    node.power_on()?;
    add_gateway(node)
}

/// The ID of the cluster whose identity `node` has.
pub(super) fn cluster_of(node: &Container) -> Option<String> {
    let record: toml::Table = node.read("/var/lib/hamesh/node.toml").ok()?.parse().ok()?;
    Some(record.get("cluster")?.as_str()?.to_owned())
}

fn ensure_tie_breaker(node: &Container) -> Result<()> {
    let status: Status = serde_json::from_str(&node.bash("hamesh status --json")?)?;
    ensure!(status.cluster.guarantee == Guarantee::TieBreaker);
    Ok(())
}

pub(super) fn wait_healthy(node: &Container) -> Result<()> {
    node.bash("hamesh status --wait --check").map(drop)
}

fn forms_and_repairs_a_pair(lab: &Fixture) -> Result<()> {
    let [mut lb1, lb2] = prepare(lab, ["lb1", "lb2"])?;
    let command = join_command(&[&lb1, &lb2]);
    let clock = UNIX_EPOCH.elapsed()?.as_micros();

    start(&lb2, &command)?;
    wait_output(&lb2, &format!("{}:7112 does not respond", lb1.address()))?;
    lb1.bash(&command)?;
    wait_success(&lb2)?;
    wait_healthy(&lb1)?;

    ensure_tie_breaker(&lb2)?;
    let token = lb2.status()?.vips[0]
        .token
        .context("the VIP has no token")?;
    ensure!(u128::from(token) > clock, "the first token is {token}");
    ensure_exit(&lb2, &command, 0, &["already a member"])?;

    lb1.bash(&format!(
        "sed 's|{VIP}/{PREFIX}\"|&, \"10.77.0.101/{PREFIX}\"|' /etc/hamesh/cluster.toml >/root/new.toml
         hamesh config apply /root/new.toml
         hamesh cert rotate
         hamesh ca rotate
         hamesh vip move main --to lb1"
    ))?;

    // The lowest host would found the cluster again if it took silence for absence.
    let cluster = cluster_of(&lb2);
    rebuild(&mut lb1)?;
    lb1.set_plugged(false);
    lab.wait_owner("lb2")?;
    start(&lb1, &command)?;
    wait_output(&lb1, &format!("{}:7112 does not respond", lb2.address()))?;
    holds_for(Duration::from_secs(3), || {
        ensure!(cluster_of(&lb1).is_none(), "lb1 has founded a cluster");
        Ok(())
    })?;

    lb1.set_plugged(true);
    wait_success(&lb1)?;
    wait_healthy(&lb1)?;
    ensure!(cluster_of(&lb1) == cluster);
    ensure_contains(&lb1.read("/etc/hamesh/cluster.toml")?, &["10.77.0.101"])?;

    let logs = lb2.bash("journalctl --all; hamesh events")?;
    ensure!(!logs.contains(SECRET), "a log has the secret");
    Ok(())
}

fn forms_three_directors(lab: &Fixture) -> Result<()> {
    let [lb1, lb2, mut lb3, lb4] = prepare(lab, ["lb1", "lb2", "lb3", "lb4"])?;
    let command = join_command(&[&lb1, &lb2, &lb3]);

    let since = Instant::now();
    for node in [&lb1, &lb2, &lb3] {
        start(node, &command)?;
    }
    lab.wait_any_owner()?;
    report_latency("the VIP of three new hosts", since.elapsed());
    for node in [&lb1, &lb2, &lb3] {
        wait_success(node)?;
    }
    wait_healthy(&lb1)?;

    let longer = join_command(&[&lb1, &lb2, &lb3, &lb4]);
    let namesake = format!("{longer} --node-name lb2");
    ensure_exit(&lb4, &namesake, REFUSED, &["lb2", "which is running"])?;
    ensure_exit(&lb4, &longer, 0, &["nodes in the cluster: 4"])?;

    rebuild(&mut lb3)?;
    wait_for("the removal", || lb1.bash("hamesh node remove lb3 --force"))?;
    ensure_exit(&lb3, &command, REFUSED, &["lb3, which was removed"])
}

fn errors_name_their_cause(lab: &Fixture) -> Result<()> {
    let [lb1, lb2] = prepare(lab, ["lb1", "lb2"])?;
    let command = join_command(&[&lb1, &lb2]);
    start(&lb1, &command)?;
    wait_output(&lb1, "does not respond")?;

    let without_choice = command.replace("--pair tie-breaker", "");
    ensure_exit(&lb2, &without_choice, 2, &["two hosts need --pair"])?;
    let longer = command.replace("--peers ", "--peers 10.77.0.99,");
    ensure_exit(&lb2, &longer, REFUSED, &["has another list"])?;
    ensure_exit(&lb1, &command, 1, &["another command is joining"])?;

    lb2.write(SECRET_FILE, "hunter2")?;
    ensure_exit(&lb2, &command, 1, &["openssl rand -hex 32"])?;
    lb2.write(SECRET_FILE, OTHER_SECRET)?;
    ensure_exit(&lb2, &command, REFUSED, &["has another secret"])?;

    // The first host has kept waiting, and now finds the VIP in use.
    lab.client().add_address("eth0", VIP, PREFIX)?;
    lb2.write(SECRET_FILE, format!("\u{feff}{SECRET}\r\n"))?;
    start(&lb2, &command)?;
    wait_output(&lb1, "is in use by")?;
    ensure!(cluster_of(&lb1).is_none() && cluster_of(&lb2).is_none());
    Ok(())
}

fn witness_and_change(lab: &Fixture) -> Result<()> {
    let [witness, lb1, mut lb2] = prepare(lab, ["witness", "lb1", "lb2"])?;
    let command = join_command(&[&witness, &lb1, &lb2]);
    write_witness_secret(&witness)?;

    for node in [&witness, &lb1, &lb2] {
        start(node, &command)?;
    }
    for node in [&witness, &lb1, &lb2] {
        wait_success(node)?;
    }
    wait_healthy(&lb1)?;
    witness.bash("cd /var/lib/hamesh; test ! -e ca.key; test ! -e join.secret")?;

    lb1.write(SECRET_FILE, OTHER_SECRET)?;
    ensure_exit(&lb1, &command, REFUSED, &["hamesh token revoke"])?;
    lb2.bash("hamesh token revoke $(hamesh token list | awk 'END { print $NF }')")?;

    rebuild(&mut lb2)?;
    ensure_exit(&lb2, &command, REFUSED, &["has been revoked"])?;

    ensure_exit(&lb1, &command, 0, &["already a member"])?;
    ensure_exit(&lb2, &command, REFUSED, &["has another secret"])?;
    lb2.write(SECRET_FILE, OTHER_SECRET)?;
    lb2.bash(&command)?;
    wait_healthy(&lb2)
}

fn accepts_no_foreign_script(lab: &Fixture) -> Result<()> {
    let [lb1, lb2] = prepare(lab, ["lb1", "lb2"])?;
    let text = format!(
        "[notify]\nstartup = {{ command = ['/usr/bin/touch', '/root/ran'] }}\n\
         [vip.main]\ninterface = 'eth0'\nvrid = 100\naddresses = ['{VIP}/{PREFIX}']\n"
    );
    lb1.write("/etc/hamesh/cluster.toml", &text)?;

    let command = join_command(&[&lb1, &lb2]);
    let without_vip = command.replace(&format!("--vip {VIP}/{PREFIX}"), "");
    start(&lb1, &without_vip)?;
    ensure_exit(&lb2, &without_vip, REFUSED, &["/usr/bin/touch"])?;
    ensure!(lb1.status()?.nodes.len() == 1);

    ensure_exit(&lb2, &command, 0, &["/usr/bin/touch", "config allow"])?;
    lb2.bash("test ! -e /root/ran; ! grep touch /etc/hamesh/cluster.toml")?;

    lb2.write("/root/cluster.toml", &text)?;
    lb2.bash("hamesh config allow /root/cluster.toml; hamesh config apply /root/cluster.toml")?;
    wait_healthy(&lb2)
}

fn starts_a_pair_with_run(lab: &Fixture) -> Result<()> {
    let [lb1, lb2] = prepare(lab, ["lb1", "lb2"])?;
    let command = format!("hamesh run {}", options(&[&lb1, &lb2]));

    for node in [&lb1, &lb2] {
        start(node, &command)?;
    }
    wait_for("a tie-breaker", || ensure_tie_breaker(&lb2))?;
    wait_healthy(&lb2)?;

    start(&lb1, &command)?;
    wait_for("the restart", || wait_healthy(&lb1))
}

/// Interrupts the forming of a cluster at random times. Only the last host is rebuilt, so that the
/// cluster keeps a majority of its disks.
fn survives_random_faults(lab: &Fixture) -> Result<()> {
    let mut nodes = prepare(lab, ["lb1", "lb2", "lb3"])?;
    let command = join_command(&nodes.each_ref());
    let mut random = fastrand::Rng::with_seed(1);
    let mut clusters = BTreeSet::new();

    for node in &nodes {
        start(node, &command)?;
    }
    for _ in 0..12 {
        let index = random.usize(..nodes.len());
        let node = &mut nodes[index];
        if index == 2 && random.bool() {
            rebuild(node)?;
        } else {
            power_cycle(node)?;
        }
        node.set_plugged(random.bool());
        start(node, &command)?;

        holds_for(Duration::from_millis(random.u64(..2500)), || {
            clusters.extend(nodes.iter().filter_map(cluster_of));
            ensure!(clusters.len() <= 1, "two clusters: {clusters:?}");
            Ok(())
        })?;
        nodes[index].set_plugged(true);
    }

    for node in &nodes {
        start(node, &command)?;
    }
    for node in &nodes {
        wait_success(node)?;
    }
    wait_healthy(&nodes[0])?;

    clusters.extend(nodes.iter().filter_map(cluster_of));
    ensure!(clusters.len() == 1, "two clusters: {clusters:?}");
    Ok(())
}
