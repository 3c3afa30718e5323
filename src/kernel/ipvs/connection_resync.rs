//! Binds synchronised connections to their real servers after a failover.
//!
//! The kernel binds a connection when its sync message arrives, but only if the server is in the table, and a standby
//! has an empty table. Unbound tunnel connections break, and unbound persistent clients move to other servers. So after
//! adding the servers, this module replays the entries to the local backup daemon. It uses version 1 of the sync
//! protocol (`ip_vs_sync.c`), with a TTL of 0 so that the messages stay on this host.

use super::sync_daemon::SyncDaemon;
use crate::kernel::error::KernelError;
use crate::model::ipvs::Endpoint;
use socket2::{Domain, Protocol, Socket, Type};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::thread::sleep;
use std::time::Duration;

/// Keeps each message within the minimum IPv6 MTU.
const MAX_PAYLOAD_LEN: usize = 1200;
/// The number of messages between pauses that let the backup daemon catch up.
const BURST_SIZE: usize = 32;
const BURST_PAUSE: Duration = Duration::from_millis(1);
/// The time that the backup daemon gets to process the last messages.
const DRAIN_DELAY: Duration = Duration::from_millis(100);

/// `IP_VS_CONN_F_TEMPLATE`: the entry records a persistent client's server instead of a connection.
const TEMPLATE: u32 = 0x1000;
const INACTIVE: u32 = 0x100;

/// Replays all synchronised connections and persistence templates to `backup`, and returns their number. Blocks.
///
/// The real servers must already be in the table. `persistence` holds the timeout of each persistent service.
pub fn resync_connections(
    backup: &SyncDaemon,
    persistence: &BTreeMap<Endpoint, Duration>,
) -> Result<usize, KernelError> {
    let resend = || -> io::Result<usize> {
        let entries = BufReader::new(File::open("/proc/thread-self/net/ip_vs_conn_sync")?);
        let group = backup.group.unwrap_or(Ipv4Addr::new(224, 0, 0, 81).into());
        let destination = SocketAddr::new(group, backup.port.filter(|port| *port != 0).unwrap_or(8848));
        let socket = Socket::new(Domain::for_address(destination), Type::DGRAM, Some(Protocol::UDP))?;
        socket.bind_device(Some(backup.interface.as_bytes()))?;
        if destination.is_ipv4() {
            socket.set_multicast_ttl_v4(0)?;
        } else {
            socket.set_multicast_hops_v6(0)?;
        }
        let (mut count, mut sent, mut batch) = (0, 0, Vec::new());
        let mut flush = |batch: &mut Vec<Vec<u8>>| {
            sent += 1;
            if sent % BURST_SIZE == 0 {
                sleep(BURST_PAUSE);
            }
            socket.send_to(&encode_message(backup.id, &std::mem::take(batch)), &destination.into())
        };
        for line in entries.lines() {
            let Some(connection) = encode_entry(&line?, persistence) else { continue };
            count += 1;
            if batch.iter().map(Vec::len).sum::<usize>() + connection.len() > MAX_PAYLOAD_LEN {
                flush(&mut batch)?;
            }
            batch.push(connection);
        }
        if !batch.is_empty() {
            flush(&mut batch)?;
        }
        sleep(DRAIN_DELAY);
        Ok(count)
    };
    resend().map_err(|error| KernelError::new("replay synchronised IPVS connections", error))
}

fn encode_message(id: u8, connections: &[Vec<u8>]) -> Vec<u8> {
    let payload = connections.concat();
    let size = u16::try_from(payload.len() + 8).unwrap_or(u16::MAX).to_be_bytes();
    let count = u8::try_from(connections.len()).unwrap_or(u8::MAX);
    [&[0, id, size[0], size[1], count, 1, 0, 0], &payload[..]].concat()
}

/// Encodes a line of `ip_vs_conn_sync`. Skips entries that were created locally or are not established.
fn encode_entry(line: &str, persistence: &BTreeMap<Endpoint, Duration>) -> Option<Vec<u8>> {
    let fields: Vec<&str> = line.split_ascii_whitespace().collect();
    let [protocol, client, client_port, service, service_port, server, server_port, state, "SYNC", remaining] =
        fields[..]
    else {
        return None;
    };
    let [client_port, service_port, server_port] =
        [client_port, service_port, server_port].map(|port| u16::from_str_radix(port, 16).ok());
    let [client, service, server] = [client, service, server].map(parse_address);
    // The kernel reuses this value whenever it renews the template, so it must be the full timeout.
    let configured = persistence
        .get(&Endpoint { ip: service?, port: service_port? })
        .and_then(|timeout| u32::try_from(timeout.as_secs()).ok());
    let remaining = remaining.parse::<u32>().ok()?.max(configured.unwrap_or(1));
    // A timeout of 0 selects the default for the protocol and state.
    let (flags, state, timeout): (u32, u16, u32) = match (protocol, state, client_port) {
        (_, "NONE", Some(0)) => (TEMPLATE, 0, remaining),
        (_, "ASSURED", Some(0)) => (TEMPLATE, 1, remaining),
        ("TCP", "ESTABLISHED", _) => (0, 1, 0),
        ("SCTP", "ESTABLISHED", _) => (0, 8, 0),
        ("UDP", "UDP", _) => (INACTIVE, 0, 0),
        _ => return None,
    };
    let protocol = match protocol {
        "TCP" => libc::IPPROTO_TCP,
        "UDP" => libc::IPPROTO_UDP,
        "SCTP" => libc::IPPROTO_SCTP,
        _ => return None,
    };
    let mut bytes = vec![u8::from(client?.is_ipv6()), u8::try_from(protocol).ok()?];
    let size = if client?.is_ipv6() { 72u16 } else { 36 };
    bytes.extend(size.to_be_bytes());
    bytes.extend(flags.to_be_bytes());
    bytes.extend(state.to_be_bytes());
    for port in [client_port, service_port, server_port] {
        bytes.extend(port?.to_be_bytes());
    }
    // The firewall mark is left out, because the existing entry keeps its own.
    bytes.extend([0; 4]);
    bytes.extend(timeout.to_be_bytes());
    for address in [client, service, server] {
        match address? {
            IpAddr::V4(address) => bytes.extend(address.octets()),
            IpAddr::V6(address) => bytes.extend(address.octets()),
        }
    }
    (bytes.len() == usize::from(size)).then_some(bytes)
}

fn parse_address(text: &str) -> Option<IpAddr> {
    if text.contains(':') {
        text.parse().ok()
    } else {
        u32::from_str_radix(text, 16).ok().map(|bits| Ipv4Addr::from(bits).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_active_synchronised_entries_are_encoded() {
        let ipv4 = "TCP 0A060002 A99C 0A050064 0050 0A05000D 0050 ESTABLISHED SYNC       892";
        let expected = [
            0, 6, 0, 36, 0, 0, 0, 0, 0, 1, 0xa9, 0x9c, 0, 80, 0, 80, 0, 0, 0, 0, 0, 0, 0, 0, 10, 6, 0, 2, 10, 5, 0,
            100, 10, 5, 0, 13,
        ];
        let none = BTreeMap::new();
        assert_eq!(encode_entry(ipv4, &none).unwrap(), expected);
        let ipv6 = "TCP fd06:0000:0000:0000:0000:0000:0000:0002 0000 fd05:0000:0000:0000:0000:0000:0000:0100 0050 \
                   fd05:0000:0000:0000:0000:0000:0000:0013 0050 ASSURED     SYNC       119";
        let service = Endpoint { ip: "fd05::100".parse().unwrap(), port: 80 };
        for (persistence, timeout) in
            [(none.clone(), 119), (BTreeMap::from([(service, Duration::from_secs(200))]), 200)]
        {
            let client = encode_entry(ipv6, &persistence).unwrap();
            assert_eq!(client.len(), 72);
            assert_eq!(
                client[..24],
                [1, 6, 0, 72, 0, 0, 0x10, 0, 0, 1, 0, 0, 0, 80, 0, 80, 0, 0, 0, 0, 0, 0, 0, timeout]
            );
        }
        for skipped in [
            "Pro FromIP   FPrt ToIP     TPrt DestIP   DPrt State       Origin Expires",
            &ipv4.replace("SYNC", "LOCAL"),
            &ipv4.replace("ESTABLISHED", "FIN_WAIT"),
        ] {
            assert_eq!(encode_entry(skipped, &none), None, "{skipped}");
        }
        let both = encode_message(51, &[expected.to_vec(), expected.to_vec()]);
        assert_eq!((both.len(), &both[..8]), (80, &[0, 51, 0, 80, 2, 1, 0, 0][..]));
    }
}
