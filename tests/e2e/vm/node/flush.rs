//! Before Linux 6.9 anybody can flush the gate, and a running hamesh puts it back.

use super::{Director, LEASE, PATIENCE, groups, services};
use crate::vm::stage::{VIP, sh};
use anyhow::{Context, Result, ensure};
use hamesh_fencing::gate::{Devices, Gate};
use hamesh_raft::command::{Definition, Family, GateId};
use netlink_sys::{Socket, protocols::NETLINK_NETFILTER};
use nix::sys::signal::Signal;
use socket2::SockRef;
use std::fs;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

/// Flushes that are measured.
const FLUSHES: usize = 5;
/// A running hamesh looks for its gate so often where others can take it away.
const LOOK: Duration = Duration::from_millis(15);

pub fn is_put_right(_: &mut ()) -> Result<String> {
    let mut director = Director::begin("", &groups())?;
    director.until("a VIP without services", |d| Ok(sh(d.host(), "ip addr show dev eth0")?.contains(VIP[1])))?;
    director.reload(&(groups() + &services()))?;
    director.until("the first service, which came with a reload", |d| d.served())?;
    // What others do to tables of their own does not interrupt it.
    for number in 0..FLUSHES {
        sh(director.host(), &format!("nft add table ip theirs{number}"))?;
        sleep(LOOK * 4);
    }
    let log = fs::read_to_string(director.host().dir().join("hamesh.log"))?;
    ensure!(!log.contains("others have changed the rule set"), "the gate was written anew for tables of others");
    let mut same = gate_elsewhere(&director)?;
    let (mut away, mut written) = (Vec::new(), Vec::new());
    for _ in 0..FLUSHES {
        away.push(flush(&mut director)?);
        let begun = Instant::now();
        same.put_back()?;
        written.push(begun.elapsed());
    }
    away.sort_unstable();
    written.sort_unstable();
    let (median, worst, writing) = (away[FLUSHES / 2], away[FLUSHES - 1], written[FLUSHES / 2]);
    ensure!(median < LOOK + 2 * writing, "the gate was away for {away:?}; to write it takes {written:?}");
    director.signal(Signal::SIGSTOP)?;
    sleep(LEASE + Duration::from_secs(2));
    ensure!(!director.answers_by_mac()?, "a gate that was put back stays open");
    director.signal(Signal::SIGCONT)?;
    Ok(format!(
        "{FLUSHES} flushes: away for {} ms in the median, {} ms at most; to write it takes {} ms",
        median.as_millis(),
        worst.as_millis(),
        writing.as_millis()
    ))
}

/// A gate like the director's, on a host without one: how quick this machine is. It is written by the same code, so one that got slower
/// shows in the figures alone, here and in `bench gate`.
fn gate_elsewhere(director: &Director) -> Result<Gate> {
    let group = |family, vrid, vip: &str| -> Result<Definition> {
        Ok(Definition { family, vrid, addresses: vec![vip.parse()?] })
    };
    let groups = [group(Family::V4, 51, VIP[0])?, group(Family::V6, 52, VIP[1])?];
    let devices = Devices { vrrp: vec!["eth0".to_owned()], ..Devices::default() };
    director.stage.client.netns().run(|| {
        let mut gate = Gate::acquire()?.install(GateId(1), &groups, &devices)?;
        gate.hold(&groups)?;
        Ok(gate)
    })
}

/// Flushes the rule set; how long the gate was away.
fn flush(director: &mut Director) -> Result<Duration> {
    let mut tables = director.host().netns().run(Tables::watch)?;
    // Beside the command: what is read only after it has ended has waited, and would be timed from then.
    let away = thread::spawn(move || tables.away());
    sh(director.host(), "nft flush ruleset")?;
    let away = away.join().expect("the watch does not panic")?;
    director.until("service behind it", |d| d.served())?;
    Ok(away)
}

/// The kernel's word of tables that go and come. What `nft monitor` needs to print it would be timed too.
struct Tables(Socket);

impl Tables {
    fn watch() -> Result<Self> {
        /// `NFNLGRP_NFTABLES`
        const GROUP: u32 = 7;
        let mut socket = Socket::new(NETLINK_NETFILTER)?;
        socket.bind_auto()?;
        socket.add_membership(GROUP)?;
        SockRef::from(&socket).set_read_timeout(Some(PATIENCE))?;
        Ok(Self(socket))
    }

    /// From when the first table of hamesh went until as many have come as went.
    fn away(&mut self) -> Result<Duration> {
        /// `NFT_MSG_NEWTABLE` of `NFNL_SUBSYS_NFTABLES`.
        const NEW: u16 = 0x0a00;
        /// `NFT_MSG_DELTABLE`
        const GONE: u16 = 0x0a02;
        let (mut gone, mut come, mut begun) = (0, 0, None);
        loop {
            let (datagram, _) = self.0.recv_from_full().context("waiting for a gate that is put back")?;
            let mut rest = &datagram[..];
            while let Some((length, kind)) = header(rest) {
                let (message, others) = rest.split_at(length.next_multiple_of(4).min(rest.len()));
                rest = others;
                if !message.windows(7).any(|name| name == b"hamesh\0") {
                    continue;
                }
                if kind == GONE {
                    gone += 1;
                    begun.get_or_insert_with(Instant::now);
                } else if kind == NEW {
                    come += 1;
                }
            }
            if let Some(begun) = begun
                && come == gone
            {
                return Ok(begun.elapsed());
            }
        }
    }
}

/// The length and the type of the netlink message that `bytes` begin with.
fn header(bytes: &[u8]) -> Option<(usize, u16)> {
    let (length, rest) = bytes.split_first_chunk()?;
    let (kind, _) = rest.split_first_chunk()?;
    let length = usize::try_from(u32::from_ne_bytes(*length)).ok()?;
    (length >= 16).then_some((length, u16::from_ne_bytes(*kind)))
}
