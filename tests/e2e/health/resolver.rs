//! The lookup of a pool's name, compared with the C library's.

use super::pools::{start_dns, use_name_server};
use crate::harness::TestCase;
use anyhow::{Result, ensure};
use hamesh_balancer::pools::dns::look_up;
use hamesh_config::ServerName;
use hamesh_lab::host::Host;
use hamesh_lab::wait::wait_for;
use hamesh_state::address::Family;
use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, UdpSocket};
use std::path::Path;
use std::thread;

const RECORDS: &str = "--host-record=web.a.test,10.9.0.1 --host-record=web.b.test,10.9.0.2 \
    --host-record=db.b.test,10.9.0.3 --host-record=web.b.test.a.test,10.9.0.4 \
    --host-record=top,10.9.0.5 --host-record=six.a.test,fd00::1 --host-record=six.b.test,10.9.0.6 \
    --cname=alias.a.test,db.b.test --address=/wild.test/10.9.0.99 --address=/#/";

// The name servers.
const GOOD: &str = "127.0.0.1";
const FAILING: &str = "127.0.0.2";
const SILENT: &str = "127.0.0.3";
const CLOSED: &str = "127.0.0.4";

/// The name servers, the other lines of resolv.conf, the name, and its address.
const CASES: &[(&[&str], &str, &str, Option<&str>)] = &[
    (&[GOOD], "search a.test b.test", "web", Some("10.9.0.1")),
    (&[GOOD], "search b.test a.test", "web", Some("10.9.0.2")),
    (&[GOOD], "search a.test b.test", "db", Some("10.9.0.3")),
    (&[GOOD], "search a.test b.test", "six", Some("10.9.0.6")),
    (&[GOOD], "search a.test b.test", "alias", Some("10.9.0.3")),
    (&[GOOD], "search a.test b.test", "none", None),
    (&[GOOD], "search a.test", "web.b.test", Some("10.9.0.2")),
    (&[GOOD], "search test", "web.b", Some("10.9.0.2")),
    (&[GOOD], "search a.test", "top", Some("10.9.0.5")),
    (&[GOOD], "search a.test", "web.", None),
    (
        &[GOOD],
        "search a.test\n search b.test\nsearch",
        "web",
        Some("10.9.0.1"),
    ),
    (&[GOOD], "search wild.test a.test", "web", Some("10.9.0.99")),
    (
        &[GOOD],
        "search a.test\ndomain b.test",
        "web",
        Some("10.9.0.2"),
    ),
    (
        &[GOOD],
        "domain b.test\nsearch a.test",
        "web",
        Some("10.9.0.1"),
    ),
    (
        &[GOOD],
        "search a.test\noptions ndots:3",
        "web.b.test",
        Some("10.9.0.4"),
    ),
    (&[GOOD], "search a.test\noptions no-tld-query", "top", None),
    (
        &[GOOD],
        "search a.test\noptions use-vc ndtos:2",
        "web",
        Some("10.9.0.1"),
    ),
    (
        &[FAILING, GOOD],
        "search a.test wild.test",
        "web",
        Some("10.9.0.1"),
    ),
    (
        &[SILENT, GOOD],
        "search a.test b.test",
        "db",
        Some("10.9.0.3"),
    ),
    (
        &[CLOSED, FAILING, GOOD],
        "search b.test",
        "web",
        Some("10.9.0.2"),
    ),
];

pub fn cases() -> Vec<TestCase> {
    vec![
        TestCase::new("health::names_resolve_as_with_getent", compare_with_getent)
            .full()
            .needs(&["dnsmasq", "getent"])
            .needs_root(),
    ]
}

fn compare_with_getent(dir: &Path) -> Result<()> {
    use_name_server(dir, GOOD)?;
    let host = Host::new("lb1", dir)?;
    let options = format!("--bind-interfaces --listen-address={GOOD} {RECORDS}");
    let _good = start_dns(&host, &options)?;
    let bind = |address| host.netns().run(|| Ok(UdpSocket::bind((address, 53))?));
    let _silent = bind(SILENT)?;
    let failing = bind(FAILING)?;
    thread::spawn(move || reply_with_failures(&failing));
    wait_for("the name server", || host.bash("getent hosts web.a.test."))?;

    for (servers, lines, name, expected) in CASES {
        let servers = servers.iter().map(|ip| format!("nameserver {ip}\n"));
        let text = servers.collect::<String>() + lines + "\noptions timeout:1 attempts:1\n";
        fs::write(dir.join("resolv.conf"), &text)?;

        let expected: BTreeSet<IpAddr> = expected
            .iter()
            .map(|ip| ip.parse())
            .collect::<Result<_, _>>()?;
        let library = resolve_with_getent(&host, name)?;
        let hamesh = resolve_with_hamesh(&host, name)?;
        ensure!(
            library == expected && hamesh == expected,
            "{name}: getent {library:?}, hamesh {hamesh:?}, expected {expected:?} with\n{text}"
        );
    }
    Ok(())
}

/// Returns each query as a reply with the code SERVFAIL (RFC 1035 section 4.1.1).
fn reply_with_failures(socket: &UdpSocket) {
    let mut message = [0; 512];
    while let Ok((length, client)) = socket.recv_from(&mut message) {
        message[2] |= 0x80;
        message[3] = 0x82;
        socket.send_to(&message[..length], client).ok();
    }
}

fn resolve_with_getent(host: &Host, name: &str) -> Result<BTreeSet<IpAddr>> {
    // The exit status 2 means that the name is unknown.
    let command = format!("getent --no-addrconfig -s dns ahostsv4 {name} || [ $? = 2 ]");
    let output = host.bash(&command)?;

    let addresses = output.lines().filter_map(|line| line.split(' ').next());
    Ok(addresses.map(str::parse).collect::<Result<_, _>>()?)
}

fn resolve_with_hamesh(host: &Host, name: &str) -> Result<BTreeSet<IpAddr>> {
    let name = ServerName::Host {
        host: name.to_owned(),
        port: 80,
    };
    let answer = host.netns().run(|| {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build()?;
        Ok(runtime.block_on(look_up(&name, &[Family::V4]))?)
    })?;
    Ok(answer.servers.keys().map(|server| server.ip()).collect())
}
