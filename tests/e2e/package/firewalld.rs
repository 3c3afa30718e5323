//! The README's pair on hosts that run firewalld.
//!
//! These cases exist only if [`ROOT_VARIABLE`] is set, as by `tests/run debian-13`, so that this
//! machine needs no firewalld.

use super::fixture::{Fixture, case};
use super::setup::{ensure_exit, next_command};
use crate::harness::TestCase;
use crate::testbed::ensure_contains;
use anyhow::{Context, Result, ensure};
use hamesh_lab::container::{Container, ROOT_VARIABLE};
use hamesh_lab::tcp_client::TcpClient;
use hamesh_lab::wait::wait_for;
use hamesh_lab::{LAN_NIC, PREFIX, VIP};
use serde::Deserialize;
use std::env;
use std::net::Ipv4Addr;
use std::time::Instant;

const MANUAL: &str = include_str!("../../../deploy/docs/how-to/firewalls.md");
/// The tie-breaker. The lab's client answers for it.
const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
const START_FIREWALLD: &str = "systemctl enable --now firewalld; firewall-cmd --state";
const WAIT_HEALTHY: &str = "hamesh status --wait=50s --check";

pub fn cases() -> Vec<TestCase> {
    if env::var_os(ROOT_VARIABLE).is_none() {
        return Vec::new();
    }

    vec![
        case(
            "firewalld::commands_of_the_manual_let_a_pair_fail_over",
            manual_is_followed,
        ),
        case(
            "firewalld::commands_of_doctor_let_a_pair_fail_over",
            doctor_is_followed,
        ),
    ]
}

fn manual_is_followed(lab: &Fixture) -> Result<()> {
    let [lb1, lb2] = install_pair(lab)?;
    for node in [&lb1, &lb2] {
        node.bash(START_FIREWALLD)?;
    }

    let join = init_cluster(&lb1)?;
    ensure_exit(&lb2, &join, 1, &["Allow UDP ports 7112 and 7113"])?;

    for node in [&lb1, &lb2] {
        node.bash(manual_commands()?)?;
    }
    lb2.bash(&join)?;
    ensure_failovers(lab, [lb1, lb2])
}

fn doctor_is_followed(lab: &Fixture) -> Result<()> {
    let [lb1, lb2] = install_pair(lab)?;
    lb2.bash(&init_cluster(&lb1)?)?;
    lb1.bash(WAIT_HEALTHY)?;

    for node in [&lb1, &lb2] {
        node.bash(START_FIREWALLD)?;
        node.bash("firewall-cmd --permanent --add-service=http; firewall-cmd --reload")?;
    }

    let allow_vrrp = wait_suggestion(&lb1, "vrrp")?;
    for node in [&lb1, &lb2] {
        node.bash(&allow_vrrp)?;
    }

    // While both nodes send, connection tracking takes the packets of each for replies.
    lb2.bash("systemctl stop hamesh")?;
    let allow_mesh = wait_suggestion(&lb1, "network")?;
    for node in [&lb1, &lb2] {
        node.bash(&allow_mesh)?;
    }
    wait_for("the path test to pass the firewall", || {
        ensure_exit(&lb1, "hamesh doctor", 1, &["nothing listens"])
    })?;
    lb2.bash("firewall-cmd --permanent --query-port=7112-7113/udp")?;
    lb2.bash("systemctl start hamesh")?;

    ensure_failovers(lab, [lb1, lb2])
}

fn manual_commands() -> Result<&'static str> {
    let (_, section) = MANUAL
        .split_once("\n## firewalld\n")
        .context("the manual has no section on firewalld")?;
    let (_, block) = section.split_once("```sh\n").context("no commands")?;
    let (commands, _) = block.split_once("```").context("an unclosed block")?;
    Ok(commands)
}

/// Boots two hosts with the package, and with HAProxy, which responds with the host's name.
fn install_pair(lab: &Fixture) -> Result<[Container; 2]> {
    lab.client().add_address(LAN_NIC, GATEWAY, PREFIX)?;
    let pair = lab.install(["lb1", "lb2"])?;
    for node in &pair {
        let proxy = format!(
            "frontend name\n mode http\n timeout client 5s\n bind :80\n \
             http-request return status 200 content-type text/plain string {}\n",
            node.name()
        );
        node.write("/etc/haproxy/haproxy.cfg", proxy)?;
        node.bash("SYSTEMCTL_SKIP_SYSV=1 systemctl enable --now haproxy")?;
    }
    Ok(pair)
}

/// Returns the command with which the second host joins.
fn init_cluster(node: &Container) -> Result<String> {
    let init =
        format!("hamesh init --vip {VIP}/{PREFIX} --track haproxy --client-check http://{VIP}/");
    let join = next_command(node, &init)?;
    Ok(format!("{join} --pair tie-breaker={GATEWAY}"))
}

/// The output of `hamesh doctor --json`.
#[derive(Debug, Deserialize)]
struct Report {
    findings: Vec<Finding>,
}

#[derive(Debug, Deserialize)]
struct Finding {
    check: String,
    command: Option<String>,
}

/// Waits until `hamesh doctor` suggests a command for `check`, and returns that command.
fn wait_suggestion(node: &Container, check: &str) -> Result<String> {
    let command = wait_for(&format!("a command for the check `{check}`"), || {
        let output = node.try_bash("hamesh doctor --json")?.stdout;
        let report: Report = serde_json::from_str(&output)?;
        report
            .findings
            .into_iter()
            .filter(|finding| finding.check == check)
            .find_map(|finding| finding.command)
            .context(output)
    })?;

    ensure_contains(&command, &["firewall-cmd"])?;
    Ok(command)
}

/// Requires failovers with the current rules, after a reload of firewalld, and after a boot.
fn ensure_failovers(lab: &Fixture, [mut lb1, mut lb2]: [Container; 2]) -> Result<()> {
    let client = TcpClient::http(lab.client(), (VIP, 80).into(), "/")?;
    let start = Instant::now();
    wait_healthy([&lb1, &lb2])?;
    client.wait_reply_from("lb1")?;

    lb1.bash("systemctl stop haproxy")?;
    client.wait_reply_from("lb2")?;
    lb1.bash("systemctl start haproxy; hamesh vip move main --to lb1; hamesh vip unpin main")?;
    client.wait_reply_from("lb1")?;

    let token = lb1.status()?.vips[0].token;
    for node in [&lb1, &lb2] {
        node.bash("firewall-cmd --reload")?;
    }
    wait_healthy([&lb1, &lb2])?;
    ensure!(
        lb1.status()?.vips[0].token == token,
        "the reload has moved the VIP"
    );

    // Only the gate stops a frozen holder from answering.
    lb1.bash("systemctl kill --signal STOP hamesh")?;
    client.wait_reply_from("lb2")?;
    lab.wait_owner("lb2")?;

    lb1.power_off()?;
    lb1.power_on()?;
    wait_healthy([&lb1, &lb2])?;
    lb2.bash("hamesh vip move main --to lb2; hamesh vip unpin main")?;
    client.wait_reply_from("lb2")?;
    lb2.power_off()?;
    client.wait_reply_from("lb1")?;

    let overlap = lab.observer().overlap(start, Instant::now(), |_| true);
    ensure!(overlap.is_zero(), "the VIP had two owners for {overlap:?}");
    Ok(())
}

/// Waits until neither `hamesh status` nor `hamesh doctor` finds a fault.
fn wait_healthy(pair: [&Container; 2]) -> Result<()> {
    for node in pair {
        node.bash(WAIT_HEALTHY)?;
        node.bash("hamesh doctor")?;
    }
    Ok(())
}
