//! Upgrades from the package of the previous release and downgrades to it, under traffic.

use super::fixture::{Fixture, case};
use super::setup::next_command;
use crate::harness::{TestCase, report_latency};
use anyhow::{Context, Result, ensure};
use hamesh_lab::container::Container;
use hamesh_lab::tcp_client::TcpClient;
use hamesh_lab::{LAN_NIC, PREFIX, VIP};
use std::env;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Instant;

/// The result of `tests/formats/build-previous`.
const PREVIOUS_DEB: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/previous/hamesh.deb");
/// Names a .deb that replaces [`PREVIOUS_DEB`].
const PREVIOUS_VARIABLE: &str = "HAMESH_TEST_PREVIOUS_DEB";
/// Names the .deb of the new release. By default, it is built from the binary under test.
const NEW_VARIABLE: &str = "HAMESH_TEST_NEW_DEB";
/// Allows for a busy server. The shortest outage of a failed restart in place costs more.
pub const MAX_UNANSWERED_REQUESTS: u64 = 15;
const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 200);
const WAIT_HEALTHY: &str = "hamesh status --wait=30s --check";

pub fn cases() -> Vec<TestCase> {
    let previous = env::var(PREVIOUS_VARIABLE).map_or(PREVIOUS_DEB, |path| path.leak());
    let upgrade_case = |name: &str, body: fn(&Fixture, &Path) -> Result<()>| {
        case(name, move |lab| body(lab, Path::new(previous))).needs(&["nginx", previous])
    };
    vec![
        upgrade_case("upgrade::pair_keeps_its_vip", pair_keeps_its_vip),
        upgrade_case(
            "upgrade::cluster_with_a_witness_keeps_its_vip",
            cluster_with_a_witness_keeps_its_vip,
        ),
    ]
}

fn pair_keeps_its_vip(lab: &Fixture, previous: &Path) -> Result<()> {
    let [lb1, lb2] = lab.boot(["lb1", "lb2"])?;
    start_directors([&lb1, &lb2], previous)?;
    lab.client().add_address(LAN_NIC, GATEWAY, PREFIX)?;
    lb2.bash(&format!("hamesh pair tie-breaker {GATEWAY}"))?;

    upgrade_and_downgrade(lab, &[&lb2, &lb1], previous)
}

fn cluster_with_a_witness_keeps_its_vip(lab: &Fixture, previous: &Path) -> Result<()> {
    let [lb1, lb2, witness] = lab.boot(["lb1", "lb2", "witness"])?;
    start_directors([&lb1, &lb2], previous)?;
    install(&witness, previous)?;
    let token = lb1.bash("hamesh token --role witness")?;
    witness.bash(&format!("hamesh join {}", token.trim()))?;

    upgrade_and_downgrade(lab, &[&witness, &lb2, &lb1], previous)
}

fn install(node: &Container, deb: &Path) -> Result<String> {
    node.copy(deb, "/root/hamesh.deb")?;
    node.bash("dpkg --install /root/hamesh.deb 2>&1")
}

/// Follows the README, with nginx as the tracked process. It replies with the name of its host.
fn start_directors([first, second]: [&Container; 2], deb: &Path) -> Result<()> {
    for node in [first, second] {
        install(node, deb)?;
        let name = node.name();
        let site = format!("events {{}}\nhttp {{ server {{ listen 80; return 200 {name}; }} }}\n");
        node.write("/etc/nginx/nginx.conf", site)?;
        node.bash("systemctl start nginx")?;
    }

    let init = format!("hamesh init --vip {VIP}/{PREFIX} --track nginx");
    second.bash(&next_command(first, &init)?).map(drop)
}

/// Installs the new package on the `nodes` in order, and then the `previous` one.
fn upgrade_and_downgrade(lab: &Fixture, nodes: &[&Container], previous: &Path) -> Result<()> {
    for node in nodes {
        node.bash(WAIT_HEALTHY)?;
    }
    let client = TcpClient::http(lab.client(), (VIP, 80).into(), "/")?;
    client.wait_reply_from("lb1")?;

    let new = env::var_os(NEW_VARIABLE).map_or_else(|| lab.deb().to_owned(), PathBuf::from);
    for (direction, deb) in [("upgrade", new.as_path()), ("downgrade", previous)] {
        for node in nodes {
            let step = format!("{direction} of {}", node.name());
            let since = Instant::now();
            let replaced = replace_package(node, deb);

            // The effect on the clients is reported first, because it also fails the status.
            ensure_undisturbed(&client, since).with_context(|| step.clone())?;
            replaced.with_context(|| step.clone())?;
            report_latency(&step, client.longest_gap(since));
        }
    }

    Ok(())
}

/// Takes the steps of the manual for one node.
fn replace_package(node: &Container, deb: &Path) -> Result<()> {
    let output = install(node, deb)?;
    node.bash(
        "test /proc/$(systemctl show hamesh --value --property MainPID)/exe -ef /usr/bin/hamesh",
    )
    .with_context(|| format!("the installed binary is not running:\n{output}"))?;
    node.bash(WAIT_HEALTHY).map(drop)
}

fn ensure_undisturbed(client: &TcpClient, since: Instant) -> Result<()> {
    client.wait_reply().context("the VIP is down")?;
    let outage = client.longest_gap(since);

    let replies = client.reply_counts(since);
    ensure!(
        replies.keys().eq(["lb1"]),
        "the VIP has moved, with an outage of {outage:.1?}; replies by host: {replies:?}"
    );
    let unanswered = client.most_requests_between_replies(since);
    ensure!(
        unanswered <= MAX_UNANSWERED_REQUESTS,
        "the VIP had an outage of {outage:.1?}, or {unanswered} requests"
    );
    Ok(())
}
