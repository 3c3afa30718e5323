//! Servers to check: nginx, HAProxy, Python's http.server, BIND, dnsmasq, OpenSMTPD, a BFD peer, and
//! a script that imitates unusual servers. `files/start` starts them all.

use crate::testbed::ensure_contains;
use anyhow::Result;
use hamesh_lab::host::{Host, Process};
use hamesh_lab::wait::wait_for;
use std::fs;
use std::path::Path;

pub const ADDRESS: &str = "10.9.0.2";
pub const PROGRAMS: &[&str] = &[
    "nft",
    "ss",
    "keepalived",
    "openssl",
    "nginx",
    "haproxy",
    "named",
    "dnsmasq",
    "smtpd",
    "python3",
];

const FILES: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/e2e/health/servers/files"
);

/// Connects `host` to `director`, starts the servers on `host`, and waits until they are ready.
///
/// Their files are in the host's `/run`. This needs root, because nginx and smtpd change user.
pub fn start(host: &Host, director: &Host) -> Result<Process> {
    host.connect("eth0", director, "eth0")?;
    director.set_link_up("eth0", true)?;
    host.bash(&format!("cp '{FILES}'/* /run"))?;

    let arguments = ["/run/start".into(), host.dir().into()];
    let servers = host.start("start", Path::new("/bin/bash"), &arguments, &[])?;
    wait_for("the servers", || {
        let log = fs::read_to_string(host.dir().join("start.log"))?;
        ensure_contains(&log, &["all servers are ready"])
    })?;
    Ok(servers)
}
