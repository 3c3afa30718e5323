//! ntpd on a director. It binds each address separately, and scans for new ones only after 2 s
//! without an address event.

use crate::harness::report_latency;
use crate::testbed::{LB1, LB2, Testbed, network};
use anyhow::{Context, Result};
use hamesh_lab::cluster::cluster_toml;
use hamesh_lab::host::{Host, Process, find_program};
use hamesh_lab::topology::{PRIORITIES, router_addresses};
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::wait_for;
use hamesh_lab::{GROUP, VIP};
use std::ffi::OsString;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::path::Path;
use std::time::{Duration, Instant};

const NTP_PORT: u16 = 123;
const REPLY_TIMEOUT: Duration = Duration::from_millis(100);

pub fn answers_on_the_vip_after_each_move(dir: &Path) -> Result<()> {
    let bed = Testbed::form(network(dir)?, &cluster_toml(VrrpVariant::V3, &PRIORITIES))?;
    let client = &bed.topology.peer;

    let mut servers = Vec::new();
    for node in [LB1, LB2] {
        servers.push(start_ntpd(bed.host(node))?);
        let address = router_addresses(false).directors[node];
        wait_for("ntpd to start", || request_time(client, address))?;
    }

    for node in ["lb2", "lb1", "lb2"] {
        let start = Instant::now();
        bed.cluster
            .command(LB1, &["vip", "move", GROUP, "--to", node])?;
        bed.topology.wait_owner(node)?;
        wait_for("ntpd to answer on the VIP", || {
            request_time(client, VIP.into())
        })?;
        report_latency("ntpd answers on the VIP", start.elapsed());

        // Otherwise the former holder could still have its socket when the VIP returns.
        let former = bed.host(if node == "lb1" { LB2 } else { LB1 });
        wait_for("ntpd to close its socket for the VIP", || {
            former.bash(&format!("! ss -Huln | grep -F {VIP}:{NTP_PORT}"))
        })?;
    }
    bed.ensure_never_two_owners()
}

/// Starts ntpd without a time source, and without the capability to set the machine's clock.
fn start_ntpd(host: &Host) -> Result<Process> {
    let config = host.dir().join("ntp.conf");
    fs::write(&config, "disable ntp kernel\n")?;

    let setpriv = find_program("setpriv").context("setpriv is not installed")?;
    let arguments: [OsString; 6] = [
        "--bounding-set=-sys_time".into(),
        "--inh-caps=-sys_time".into(),
        find_program("ntpd").context("ntpd is missing")?.into(),
        "--nofork".into(),
        "-c".into(),
        config.into(),
    ];
    host.start("ntpd", &setpriv, &arguments, &[])
}

/// Sends a request (RFC 5905 section 7.3), and succeeds if `server` replies.
fn request_time(client: &Host, server: IpAddr) -> Result<()> {
    const VERSION_4_CLIENT: u8 = 4 << 3 | 3;

    let mut packet = [0; 48];
    packet[0] = VERSION_4_CLIENT;

    let socket = client
        .netns()
        .run(|| Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?))?;
    socket.connect((server, NTP_PORT))?;
    socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
    socket.send(&packet)?;
    socket.recv(&mut packet).context("no reply")?;
    Ok(())
}
