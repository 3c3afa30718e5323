//! The README's pair on hosts that run firewalld, ufw or plain nftables.
//!
//! The cases for firewalld exist only if [`ROOT_VARIABLE`] is set, as by `tests/run debian-13`, so that this
//! machine needs no firewalld.

use super::fixture::{Fixture, case, configure, serve_host_name, unpack};
use super::setup::{ensure_exit, next_command};
use crate::harness::TestCase;
use crate::testbed::ensure_contains;
use anyhow::{Context, Result, ensure};
use hamesh_lab::container::{Container, ROOT_VARIABLE};
use hamesh_lab::tcp_client::TcpClient;
use hamesh_lab::wait::wait_for;
use hamesh_lab::{LAN_NIC, PREFIX, VIP};
use serde::Deserialize;
use socket2::{Domain, Protocol, Socket, Type};
use std::env;
use std::io::Read;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

const MANUAL: &str = include_str!("../../../deploy/docs/how-to/firewalls.md");
/// The tie-breaker. The lab's client answers for it.
const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
const WAIT_HEALTHY: &str = "hamesh status --wait=50s --check";
/// Debian's package, which `tests/run` downloads.
const UFW_PACKAGE: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/../tools/ufw.deb");

/// A firewall that accepts no new connections after its start.
struct Firewall {
    /// The heading of its section in the manual.
    name: &'static str,
    package: Option<&'static str>,
    start: &'static str,
    reload: &'static str,
}

const FIREWALLD: Firewall = Firewall {
    name: "firewalld",
    package: None,
    start: "systemctl enable --now firewalld; firewall-cmd --state",
    reload: "firewall-cmd --reload",
};
const UFW: Firewall = Firewall {
    name: "ufw",
    package: Some(UFW_PACKAGE),
    start: "cp /usr/share/ufw/ufw.conf /usr/share/ufw/iptables/*.rules /etc/ufw
            ufw --force enable; SYSTEMCTL_SKIP_SYSV=1 systemctl enable ufw",
    reload: "ufw reload",
};
const NFTABLES: Firewall = Firewall {
    name: "nftables",
    package: None,
    start: "sed -i '/hook input/a policy drop; iif lo accept; ct state established accept' /etc/nftables.conf
            systemctl enable --now nftables",
    reload: "systemctl reload nftables",
};

pub fn cases() -> Vec<TestCase> {
    let follow_manual = |firewall: &'static Firewall| {
        let name = format!(
            "{}::commands_of_the_manual_let_a_pair_fail_over",
            firewall.name
        );
        case(&name, |lab| manual_is_followed(lab, firewall)).needs(&["haproxy", "nft"])
    };

    if env::var_os(ROOT_VARIABLE).is_none() {
        return vec![
            follow_manual(&UFW).needs(&[UFW_PACKAGE, "iptables"]),
            follow_manual(&NFTABLES),
        ];
    }
    vec![
        follow_manual(&FIREWALLD),
        case(
            "firewalld::commands_of_doctor_let_a_pair_fail_over",
            doctor_is_followed,
        ),
        case(
            "firewalld::commands_of_doctor_pass_the_fins_of_direct_routing",
            fins_are_passed,
        ),
    ]
}

fn manual_is_followed(lab: &Fixture, firewall: &Firewall) -> Result<()> {
    let [lb1, lb2] = install_pair(lab)?;
    for node in [&lb1, &lb2] {
        if let Some(package) = firewall.package {
            unpack(node, package)?;
        }
        node.bash(firewall.start)?;
    }

    let join = init_cluster(&lb1)?;
    ensure_exit(&lb2, &join, 1, &["UDP ports 7112 and 7113"])?;

    for node in [&lb1, &lb2] {
        node.bash(manual_commands(firewall)?)?;
    }
    lb2.bash(&join)?;
    ensure_failovers(lab, firewall, [lb1, lb2])
}

/// The services listen on the host's own address, so that the test needs neither a VIP nor IPVS.
fn fins_are_passed(lab: &Fixture) -> Result<()> {
    let [mut lb1] = lab.install(["lb1"])?;
    let own = lb1.address();
    let service = |port: u16| {
        format!(
            "[service.port{port}]\nlisten = '{own}:{port}'\nforwarding = 'direct'\n\
             server = [{{ address = '10.77.0.21:{port}' }}]\n"
        )
    };
    configure(&lb1, "director", &(service(80) + &service(81)))?;
    lb1.bash(FIREWALLD.start)?;
    lb1.bash(
        "firewall-cmd --permanent --add-port=80-81/tcp
         firewall-cmd --permanent --add-forward-port=port=81:proto=tcp:toport=8081
         firewall-cmd --reload",
    )?;
    ensure!(
        !is_fin_passed(lab, &lb1)?,
        "firewalld passes invalid packets"
    );

    let commands = wait_suggestion(&lb1, "fencing", "notrack")?;
    ensure!(
        !commands.contains("dport 81"),
        "a translated port is exempt: {commands}"
    );
    lb1.bash(&commands)?;
    ensure!(is_fin_passed(lab, &lb1)?, "the commands have no effect");

    lb1.bash(FIREWALLD.reload)?;
    ensure!(
        is_fin_passed(lab, &lb1)?,
        "a reload has undone the commands"
    );

    lb1.reboot()?;
    lb1.bash("firewall-cmd --state")?;
    ensure!(is_fin_passed(lab, &lb1)?, "a boot has undone the commands");

    let report = lb1.try_bash("hamesh doctor")?.stdout;
    ensure_contains(&report, &[&format!("FINs for {own}:81 as invalid")])
}

/// Sends port 80 the FIN of a connection that `node` does not know, and returns whether it arrives.
/// The kernel then replies with a reset.
fn is_fin_passed(lab: &Fixture, node: &Container) -> Result<bool> {
    const FIN_ACK: u8 = 0x11;
    let target = SocketAddr::from((node.address(), 80));

    lab.client().netns().run(|| {
        let socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::TCP))?;
        socket.connect(&target.into())?;
        socket.set_read_timeout(Some(Duration::from_secs(2)))?;
        let source = socket
            .local_addr()?
            .as_socket_ipv4()
            .context("no source address")?;

        // The ports 40000 and 80, two sequence numbers, the header's length, the flags and a window.
        let mut segment = [
            0x9c, 0x40, 0, 80, 0, 0, 0, 1, 0, 0, 0, 1, 0x50, FIN_ACK, 1, 0, 0, 0, 0, 0,
        ];
        let pseudo_header = [source.ip().octets(), node.address().octets(), [0, 6, 0, 20]];
        let checksum = internet_checksum(&[pseudo_header.as_flattened(), &segment].concat());
        segment[16..18].copy_from_slice(&checksum);

        socket.send(&segment)?;
        Ok((&socket).read(&mut [0; 64]).is_ok())
    })
}

/// RFC 1071, for an even number of bytes.
fn internet_checksum(bytes: &[u8]) -> [u8; 2] {
    let mut sum = 0_u16;
    for word in bytes.as_chunks().0 {
        let (total, carry) = sum.overflowing_add(u16::from_be_bytes(*word));
        sum = total + u16::from(carry);
    }
    (!sum).to_be_bytes()
}

fn doctor_is_followed(lab: &Fixture) -> Result<()> {
    let [lb1, lb2] = install_pair(lab)?;
    lb2.bash(&init_cluster(&lb1)?)?;
    lb1.bash(WAIT_HEALTHY)?;

    for node in [&lb1, &lb2] {
        node.bash(FIREWALLD.start)?;
        node.bash("firewall-cmd --permanent --add-service=http; firewall-cmd --reload")?;
    }

    let allow_vrrp = wait_suggestion(&lb1, "vrrp", "firewall-cmd")?;
    for node in [&lb1, &lb2] {
        node.bash(&allow_vrrp)?;
    }

    // While both nodes send, connection tracking takes the packets of each for replies.
    lb2.bash("systemctl stop hamesh")?;
    let allow_mesh = wait_suggestion(&lb1, "network", "firewall-cmd")?;
    for node in [&lb1, &lb2] {
        node.bash(&allow_mesh)?;
    }
    wait_for("the path test to pass the firewall", || {
        ensure_exit(&lb1, "hamesh doctor", 1, &["nothing listens"])
    })?;
    lb2.bash("firewall-cmd --permanent --query-port=7112-7113/udp")?;
    lb2.bash("systemctl start hamesh")?;

    ensure_failovers(lab, &FIREWALLD, [lb1, lb2])
}

fn manual_commands(firewall: &Firewall) -> Result<&'static str> {
    let (_, section) = MANUAL
        .split_once(&format!("\n## {}\n", firewall.name))
        .context("the manual has no section on this firewall")?;
    let (_, block) = section.split_once("```sh\n").context("no commands")?;
    let (commands, _) = block.split_once("```").context("an unclosed block")?;
    Ok(commands)
}

/// Boots two hosts with the package, and with HAProxy, which responds with the host's name.
fn install_pair(lab: &Fixture) -> Result<[Container; 2]> {
    lab.client().add_address(LAN_NIC, GATEWAY, PREFIX)?;
    let pair = lab.install(["lb1", "lb2"])?;
    for node in &pair {
        serve_host_name(node)?;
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

/// Waits until `hamesh doctor` suggests a command for `check`, and returns it. It must have `word`.
fn wait_suggestion(node: &Container, check: &str, word: &str) -> Result<String> {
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

    ensure_contains(&command, &[word])?;
    Ok(command)
}

/// Requires failovers with the current rules, after a reload of the firewall, and after a boot.
fn ensure_failovers(
    lab: &Fixture,
    firewall: &Firewall,
    [mut lb1, mut lb2]: [Container; 2],
) -> Result<()> {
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
        node.bash(firewall.reload)?;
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
