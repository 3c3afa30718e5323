//! Connections that other directors have told this one of.
//!
//! The kernel ties such a connection to its server when it hears of it, and only where the server is in the table by then. A
//! director without a lease has none in it. A connection that is tied to nothing is lost where it goes through a tunnel, and a
//! client that was to stay with its server, persistence, is sent elsewhere. So once the servers are in, the kernel is told again
//! what it knows already: by the messages of its own protocol, version 1 (`ip_vs_sync.c`), which do not leave this host.

use super::{KernelError, SyncDaemon};
use crate::model::ipvs::Endpoint;
use socket2::{Domain, Protocol, Socket, Type};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::thread::sleep;
use std::time::Duration;

/// Bytes of connections in one message, with which it fits into any frame.
const LONGEST: usize = 1200;
/// So many messages at once; then the kernel's thread has its turn.
const BURST: usize = 32;
const PAUSE: Duration = Duration::from_millis(1);
/// How long that thread has for what is left.
const REST: Duration = Duration::from_millis(100);

/// A connection that is no connection: it says which server a client stays with.
const TEMPLATE: u32 = 0x1000;
const INACTIVE: u32 = 0x100;

/// Tells the `listener` of this network namespace again of all connections that are open, and of all clients that stay with a
/// server, by `stays` as long as is said of the service. The servers are to be in the table by now. Returns how many it were.
///
/// # Errors
/// The kernel does not name them, or takes no message.
pub fn resync_connections(listener: &SyncDaemon, stays: &BTreeMap<Endpoint, Duration>) -> Result<usize, KernelError> {
    let told = || -> io::Result<usize> {
        let known = BufReader::new(File::open("/proc/thread-self/net/ip_vs_conn_sync")?);
        let group = listener.group.unwrap_or(Ipv4Addr::new(224, 0, 0, 81).into());
        let to = SocketAddr::new(group, listener.port.filter(|port| *port != 0).unwrap_or(8848));
        let socket = Socket::new(Domain::for_address(to), Type::DGRAM, Some(Protocol::UDP))?;
        socket.bind_device(Some(listener.interface.as_bytes()))?;
        if to.is_ipv4() {
            socket.set_multicast_ttl_v4(0)?;
        } else {
            socket.set_multicast_hops_v6(0)?;
        }
        let (mut count, mut sent, mut waiting) = (0, 0, Vec::new());
        let mut tell = |waiting: &mut Vec<Vec<u8>>| {
            sent += 1;
            if sent % BURST == 0 {
                sleep(PAUSE);
            }
            socket.send_to(&message(listener.id, &std::mem::take(waiting)), &to.into())
        };
        for line in known.lines() {
            let Some(connection) = connection(&line?, stays) else { continue };
            count += 1;
            if waiting.iter().map(Vec::len).sum::<usize>() + connection.len() > LONGEST {
                tell(&mut waiting)?;
            }
            waiting.push(connection);
        }
        if !waiting.is_empty() {
            tell(&mut waiting)?;
        }
        sleep(REST);
        Ok(count)
    };
    told().map_err(|error| KernelError::new("tie connections to their IPVS servers", error))
}

fn message(id: u8, connections: &[Vec<u8>]) -> Vec<u8> {
    let all = connections.concat();
    let size = u16::try_from(all.len() + 8).unwrap_or(u16::MAX).to_be_bytes();
    let count = u8::try_from(connections.len()).unwrap_or(u8::MAX);
    [&[0, id, size[0], size[1], count, 1, 0, 0], &all[..]].concat()
}

/// A line of the kernel's list, as it is told. `None` for what this director has begun itself, and for what is about to end.
fn connection(line: &str, stays: &BTreeMap<Endpoint, Duration>) -> Option<Vec<u8>> {
    let words: Vec<&str> = line.split_ascii_whitespace().collect();
    let [protocol, client, from, service, to, server, at, state, "SYNC", left] = words[..] else { return None };
    let [from, to, at] = [from, to, at].map(|port| u16::from_str_radix(port, 16).ok());
    let [client, service, server] = [client, service, server].map(address);
    // What is left of it is no time to begin again with.
    let whole = stays.get(&Endpoint { ip: service?, port: to? }).and_then(|time| u32::try_from(time.as_secs()).ok());
    let left = left.parse::<u32>().ok()?.max(whole.unwrap_or(1));
    // No time: what the protocol has for that state.
    let (flags, state, time): (u32, u16, u32) = match (protocol, state, from) {
        (_, "NONE", Some(0)) => (TEMPLATE, 0, left),
        (_, "ASSURED", Some(0)) => (TEMPLATE, 1, left),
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
    for port in [from, to, at] {
        bytes.extend(port?.to_be_bytes());
    }
    // The mark is known.
    bytes.extend([0; 4]);
    bytes.extend(time.to_be_bytes());
    for address in [client, service, server] {
        match address? {
            IpAddr::V4(address) => bytes.extend(address.octets()),
            IpAddr::V6(address) => bytes.extend(address.octets()),
        }
    }
    (bytes.len() == usize::from(size)).then_some(bytes)
}

fn address(text: &str) -> Option<IpAddr> {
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
    fn what_others_have_told_of_is_told_as_they_did() {
        let four = "TCP 0A060002 A99C 0A050064 0050 0A05000D 0050 ESTABLISHED SYNC       892";
        let told = [
            0, 6, 0, 36, 0, 0, 0, 0, 0, 1, 0xa9, 0x9c, 0, 80, 0, 80, 0, 0, 0, 0, 0, 0, 0, 0, 10, 6, 0, 2, 10, 5, 0,
            100, 10, 5, 0, 13,
        ];
        let none = BTreeMap::new();
        assert_eq!(connection(four, &none).unwrap(), told);
        let six = "TCP fd06:0000:0000:0000:0000:0000:0000:0002 0000 fd05:0000:0000:0000:0000:0000:0000:0100 0050 \
                   fd05:0000:0000:0000:0000:0000:0000:0013 0050 ASSURED     SYNC       119";
        let service = Endpoint { ip: "fd05::100".parse().unwrap(), port: 80 };
        for (stays, time) in [(none.clone(), 119), (BTreeMap::from([(service, Duration::from_secs(200))]), 200)] {
            let client = connection(six, &stays).unwrap();
            assert_eq!(client.len(), 72);
            assert_eq!(client[..24], [1, 6, 0, 72, 0, 0, 0x10, 0, 0, 1, 0, 0, 0, 80, 0, 80, 0, 0, 0, 0, 0, 0, 0, time]);
        }
        for nothing in [
            "Pro FromIP   FPrt ToIP     TPrt DestIP   DPrt State       Origin Expires",
            &four.replace("SYNC", "LOCAL"),
            &four.replace("ESTABLISHED", "FIN_WAIT"),
        ] {
            assert_eq!(connection(nothing, &none), None, "{nothing}");
        }
        let both = message(51, &[told.to_vec(), told.to_vec()]);
        assert_eq!((both.len(), &both[..8]), (80, &[0, 51, 0, 80, 2, 1, 0, 0][..]));
    }
}
