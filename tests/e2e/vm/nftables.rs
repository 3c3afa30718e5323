//! The gate on a kernel without nf_tables, and when another process replaces the rule set.

use super::NotRun;
use super::daemon::Daemon;
use super::network::{Network, SECOND_DIRECTOR, SERVER_NAMES, TcpServer, V4, VIP, nft, parse_ip};
use super::node::{config_with_services, config_without_services};
use crate::harness::{kernel_version, report_latency};
use anyhow::{Context, Result, anyhow, ensure};
use hamesh_lab::host::Host;
use hamesh_lab::wait::{TIMEOUT, holds_for};
use libc::{NETLINK_NETFILTER, NETLINK_ROUTE};
use netlink_packet_core::NetlinkBuffer;
use netlink_sys::Socket;
use socket2::SockRef;
use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

const FLUSHES: usize = 5;
/// Logged at each repair of the gate.
const GATE_RESTORED: &str = "gate restored";

/// Whether the kernel refuses changes by other processes to the gate of a running daemon.
fn is_gate_protected() -> bool {
    kernel_version() >= [6, 9]
}

pub fn gate_outlasts_a_flush(dir: &Path) -> Result<()> {
    let network = Network::for_direct_routing(dir)?;
    let mut daemon = Daemon::bootstrap(&network.director, "", &config_without_services())?;
    daemon.wait_gate_open()?;
    // This also covers adding the first service to a VIP that is already held.
    daemon.reload(&config_with_services())?;
    network.wait_served_by(SERVER_NAMES)?;

    for index in 0..FLUSHES {
        daemon
            .host
            .bash(&format!("nft add table ip unrelated{index}"))?;
        holds_for(Duration::from_millis(100), || {
            ensure!(
                !daemon.log()?.contains(GATE_RESTORED),
                "an unrelated table made hamesh rewrite the gate"
            );
            Ok(())
        })?;
    }

    if is_gate_protected() {
        daemon.host.bash("nft flush ruleset")?;
        network.wait_served_by(SERVER_NAMES)?;
        ensure!(
            !daemon.log()?.contains(GATE_RESTORED),
            "a flush removed the protected gate"
        );
    } else {
        check_flushed_gate_is_restored(&network, &daemon)?;
    }

    daemon.freeze_past_lease()?;
    ensure!(
        !network.serves_at_mac(&daemon.host, VIP[V4])?,
        "the gate stays open without a lease"
    );
    Ok(())
}

fn check_flushed_gate_is_restored(network: &Network, daemon: &Daemon) -> Result<()> {
    for _ in 0..FLUSHES {
        report_latency(
            "flushed gate restored (emulated)",
            flush_and_wait_for_gate(&daemon.host)?,
        );
        network.wait_served_by(SERVER_NAMES)?;
    }
    ensure!(
        daemon.log()?.contains(GATE_RESTORED),
        "the repair of the gate was not logged"
    );
    Ok(())
}

/// A renewal repairs the gate too. Without a quorum there is none, so only the periodic check can.
pub fn flushed_gate_is_restored_without_a_renewal(dir: &Path) -> Result<()> {
    ensure!(!is_gate_protected(), NotRun("a guest older than Linux 6.9"));

    let network = Network::for_nat(dir)?;
    let mut voter = Daemon::bootstrap(&network.director, "", &config_without_services())?;
    voter.wait_gate_open()?;
    let host = network.add_host("lb2", SECOND_DIRECTOR)?;
    let mut standby = Daemon::configure(&host, SECOND_DIRECTOR[V4], "")?;
    voter.join(&mut standby, "director")?;

    voter.kill()?;
    standby.wait_status("the loss of the quorum", |status| !status.cluster.quorum)?;
    for _ in 0..FLUSHES {
        flush_and_wait_for_gate(&standby.host)?;
    }
    Ok(())
}

/// Saves the rule set of a holder, and loads it before the next start and again while the daemon
/// runs.
pub fn saved_ruleset_is_replaced(dir: &Path) -> Result<()> {
    let network = Network::for_nat(dir)?;
    let mut daemon = Daemon::bootstrap(&network.director, "", &config_without_services())?;
    daemon.wait_gate_open()?;
    nft(&daemon.host, "add table inet own")?;
    // The guest's root is a private overlay.
    fs::write(
        "/etc/nftables.conf",
        format!("flush ruleset\n{}", nft(&daemon.host, "list ruleset")?),
    )?;
    daemon.wait_warning("/etc/nftables.conf contains a saved copy")?;
    daemon.stop()?;

    daemon.host.bash("nft -f /etc/nftables.conf")?;
    daemon.start()?;
    daemon.wait_gate_open()?;
    if is_gate_protected() {
        let refusal = daemon.host.bash("! nft -f /etc/nftables.conf 2>&1")?;
        ensure!(refusal.contains("Operation not permitted"), "{refusal}");
    } else {
        daemon.host.bash("nft -f /etc/nftables.conf")?;
    }

    let _server = TcpServer::start(&daemon.host, "lb1")?;
    network.wait_served_by(["lb1"; 2])?;
    daemon.stop()?;
    ensure!(
        nft(&daemon.host, "list tables")? == "table inet own\n",
        "the host's table is not the only one left"
    );
    Ok(())
}

pub fn start_without_nf_tables_fails(dir: &Path) -> Result<()> {
    let network = Network::for_nat(dir)?;
    let groups = [libc::RTNLGRP_IPV4_IFADDR, libc::RTNLGRP_IPV6_IFADDR];
    let address_events = subscribe(&network.director, NETLINK_ROUTE, &groups)?;

    let mut daemon = Daemon::bootstrap(&network.director, "", &config_without_services())?;
    let status = daemon.wait_exit()?;
    ensure!(status.code() == Some(78), "hamesh ended with {status}");
    ensure!(
        daemon.log()?.contains("nf_tables"),
        "the error does not mention nf_tables"
    );

    // Events also reveal an address that was removed again before the exit.
    address_events.set_nonblocking(true)?;
    while let Ok((event, _)) = address_events.recv_from_full() {
        for vip in VIP.map(parse_ip) {
            let added = match vip {
                IpAddr::V4(vip) => contains_bytes(&event, &vip.octets()),
                IpAddr::V6(vip) => contains_bytes(&event, &vip.octets()),
            };
            ensure!(!added, "hamesh added {vip} without a gate");
        }
    }
    Ok(())
}

/// Flushes the rule set, and returns for how long the gate was missing.
fn flush_and_wait_for_gate(host: &Host) -> Result<Duration> {
    let table_events = subscribe(
        host,
        NETLINK_NETFILTER,
        &[libc::NFNLGRP_NFTABLES.cast_unsigned()],
    )?;
    // Events have no timestamps, so they must be read while nft is still running.
    let reader = thread::spawn(move || wait_tables_recreated(&table_events));
    host.bash("nft flush ruleset")?;
    reader
        .join()
        .map_err(|_| anyhow!("the event reader panicked"))?
}

/// Returns the time from the deletion of the first hamesh table until all deleted tables exist
/// again.
fn wait_tables_recreated(events: &Socket) -> Result<Duration> {
    const NEW_TABLE: i32 = libc::NFNL_SUBSYS_NFTABLES << 8 | libc::NFT_MSG_NEWTABLE;
    const DELETE_TABLE: i32 = libc::NFNL_SUBSYS_NFTABLES << 8 | libc::NFT_MSG_DELTABLE;

    let (mut missing, mut first_deletion) = (0, None);
    loop {
        let (datagram, _) = events
            .recv_from_full()
            .context("waiting for the gate to be deleted and restored")?;
        let mut rest = datagram.as_slice();
        while let Ok(message) = NetlinkBuffer::new(rest) {
            rest = rest
                .get(usize::try_from(message.length())?.next_multiple_of(4)..)
                .unwrap_or_default();
            if !contains_bytes(message.payload(), b"hamesh\0") {
                continue;
            }
            match i32::from(message.message_type()) {
                DELETE_TABLE => {
                    missing += 1;
                    first_deletion.get_or_insert_with(Instant::now);
                }
                NEW_TABLE => missing -= 1,
                _ => {}
            }
        }
        if let (0, Some(start)) = (missing, first_deletion) {
            return Ok(start.elapsed());
        }
    }
}

/// Opens a socket that receives the events of netlink multicast `groups` on a host.
fn subscribe(host: &Host, protocol: i32, groups: &[u32]) -> Result<Socket> {
    let socket = host.netns().run(|| Ok(Socket::new(protocol)?))?;
    socket.bind_auto()?;
    groups
        .iter()
        .try_for_each(|&group| socket.add_membership(group))?;
    SockRef::from(&socket).set_read_timeout(Some(TIMEOUT))?;
    Ok(socket)
}

fn contains_bytes(haystack: &[u8], needle: &[u8]) -> bool {
    haystack
        .windows(needle.len())
        .any(|window| window == needle)
}
