//! The options of checks that only TOML has, and the socket options, against real servers.

use super::servers;
use crate::harness::TestCase;
use anyhow::{Context, Result, anyhow, ensure};
use hamesh_balancer::DirectAccess;
use hamesh_balancer::health::{CheckResult, check};
use hamesh_config::Check;
use hamesh_lab::host::Host;
use hamesh_lab::wait::TIMEOUT;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;

/// Rejects TCP connections to the DNS servers unless the check applies its `mark`, `source` and
/// `source_port`.
const FILTER: &str =
    "add table inet checks; add chain inet checks out { type filter hook output priority 0; };
    add rule inet checks out tcp dport 5310 meta mark != 7 reject with tcp reset;
    add rule inet checks out tcp dport 5300 ip saddr != 127.0.0.9 reject with tcp reset;
    add rule inet checks out tcp dport 5300 tcp sport != 3333 reject with tcp reset";

/// Server address, check options, and the start of the failure reason. The reason is empty if the
/// check must pass.
const CHECKS: &[(&str, &str, &str)] = &[
    (
        "127.0.0.1:8443",
        r#"https = { path = "/page", host = "www.example.org", ca = "DIR/p256.crt" }"#,
        "",
    ),
    (
        "127.0.0.1:8443",
        r#"https = { path = "/page", host = "other.example.org", ca = "DIR/p256.crt" }"#,
        "TLS: invalid peer certificate",
    ),
    (
        "127.0.0.1:8443",
        r#"https = { path = "/page", host = "www.example.org", ca = "DIR/p384.crt" }"#,
        "TLS: ",
    ),
    (
        "127.0.0.1:8444",
        r#"https = { path = "/page", certificate = "DIR/p256.crt", key = "DIR/p256.key" }"#,
        "",
    ),
    (
        "127.0.0.1:8490",
        r#"https = { path = "/own", host = "www.example.org", ca = "DIR/p256.crt" }"#,
        "",
    ),
    (
        "127.0.0.1:8490",
        r#"https = { path = "/own", host = "www.example.org", sni = "" }"#,
        "TLS: ",
    ),
    // See `FILTER`.
    ("127.0.0.1:5310", "tcp = {}", "connection refused"),
    ("127.0.0.1:5310", "tcp = {}, mark = 7", ""),
    ("127.0.0.1:5300", "tcp = {}", "connection refused"),
    (
        "127.0.0.1:5300",
        r#"tcp = {}, source = "127.0.0.9", source_port = 3333, interface = "lo""#,
        "",
    ),
    ("127.0.0.1:1", r#"process = { name = "dnsmasq" }"#, ""),
    (
        "127.0.0.1:1",
        r#"process = { name = "no-such-program" }"#,
        "process no-such-program is not running",
    ),
];

pub fn cases() -> Vec<TestCase> {
    vec![
        TestCase::new(
            "health::check_options_apply_to_real_servers",
            check_options_apply_to_real_servers,
        )
        .full()
        .needs(servers::PROGRAMS)
        .needs_root(),
    ]
}

fn check_options_apply_to_real_servers(dir: &Path) -> Result<()> {
    let host = Host::new("pool", dir)?;
    let _servers = servers::start(&host, &Host::new("director", dir)?)?;
    host.bash(&format!("nft '{FILTER}'"))?;

    let files = host.dir().join("run");
    for &(address, options, expected) in CHECKS {
        let options = options.replace("DIR", &files.to_string_lossy());
        let check = parse_check(host.dir(), &options)?;
        let address: SocketAddr = address.parse()?;
        let result = host.netns().run(|| {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            Ok(runtime.block_on(check::run(DirectAccess, address, &check)))
        })?;
        let matches = match &result.result {
            CheckResult::Up(_) => expected.is_empty(),
            CheckResult::Down(reason) => !expected.is_empty() && reason.starts_with(expected),
            CheckResult::Skipped(_) => false,
        };
        ensure!(
            matches,
            "{address} {options}: {result:?}, expected {expected:?}"
        );
    }
    Ok(())
}

/// Parses the options of a check as part of a complete configuration.
fn parse_check(dir: &Path, options: &str) -> Result<Check> {
    let cluster = format!(
        r#"[vip.web]
interface = "eth0"
vrid = 1
addresses = ["10.77.0.100/24"]
[service.web]
vip = "web"
listen = "10.77.0.100:80"
forwarding = "nat"
server = [{{ address = "127.0.0.1:1" }}]
check = {{ {options}, timeout = "{}s" }}
"#,
        TIMEOUT.as_secs()
    );
    fs::write(dir.join("cluster.toml"), cluster)?;
    let node = "[node]\nname = \"lb1\"\nlisten = \"10.77.9.9:7112\"\ncluster = \"cluster.toml\"\n";
    fs::write(dir.join("hamesh.toml"), node)?;
    let config = hamesh_config::load(&dir.join("hamesh.toml"))
        .map_err(|errors| anyhow!("{options}: {errors}"))?;
    config.services["web"].servers[0]
        .checks
        .first()
        .cloned()
        .context("the server has no check")
}
