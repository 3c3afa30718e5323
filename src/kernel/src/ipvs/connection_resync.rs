//! Replays entries of the kernel's connection table as messages of the sync protocol, version 1
//! (`ip_vs_sync.c`).
//!
//! The kernel's own synchronisation has three gaps:
//!
//! - It binds a connection when its sync message arrives, but only if the server is in the table,
//!   and a standby has an empty table. Unbound tunnel connections break, and unbound persistent
//!   clients move to other servers. [`resync_connections`] binds them after a failover.
//! - It sends a connection only when packets pass, so a director that starts later never learns of
//!   an idle one. [`send_connections`] sends them all.
//! - It collects messages for up to 2 s, and discards them when its daemon stops. A connection that
//!   has just closed would stay established on the next holder. [`send_recent_closes`] ends it.

use super::sync_daemon::SyncDaemon;
use crate::error::KernelError;
use hamesh_model::ipvs::{Endpoint, Forwarding, Protocol, Service, ServiceKey, Table};
use hamesh_state::address::Family;
use socket2::{Domain, Socket, Type};
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroU32;
use std::thread::sleep;
use std::time::Duration;

/// The kernel's default destination of sync messages.
const DEFAULT_GROUP: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 81);
const DEFAULT_PORT: u16 = 8848;
/// The TTL that keeps the messages on this host.
const LOOPBACK_TTL: u8 = 0;
/// The lowest TTL with which the messages reach other hosts.
const LAN_TTL: u8 = 1;

const PROTOCOL_VERSION: u8 = 1;
/// The size of `struct ip_vs_sync_mesg`.
const HEADER_LEN: usize = 8;
/// The size of `struct ip_vs_sync_v4`.
const IPV4_ENTRY_LEN: u16 = 36;
/// The size of `struct ip_vs_sync_v6`.
const IPV6_ENTRY_LEN: u16 = 72;
/// The largest message to send, which stays within the minimum IPv6 MTU.
const MAX_MESSAGE_LEN: usize = 1200;
/// The number of messages between pauses that let the backup daemon catch up. This limits the rate
/// to 150 Mbit/s.
const BURST_SIZE: usize = 16;
const BURST_PAUSE: Duration = Duration::from_millis(1);
/// The time that the local backup daemon gets to process the last messages before it is stopped.
const LOCAL_DRAIN_DELAY: Duration = Duration::from_millis(100);
/// The time that other directors get to process the last messages. It is short, because connections
/// that open meanwhile are not replayed.
const REMOTE_DRAIN_DELAY: Duration = Duration::from_millis(10);

// The `IP_VS_CONN_F_*` flags. The value 0 selects NAT.
const TUNNEL: u32 = 0x2;
const DIRECT_ROUTING: u32 = 0x3;
/// Replies bypass the director.
const NO_OUTPUT: u32 = 0x80;
const INACTIVE: u32 = 0x100;
/// The entry records a persistent client's server instead of a connection.
const TEMPLATE: u32 = 0x1000;

// The kernel's numbers for the states of templates and connections.
const TEMPLATE_NONE: u16 = 0;
const TEMPLATE_ASSURED: u16 = 1;
const TCP_ESTABLISHED: u16 = 1;
const TCP_FIN_WAIT: u16 = 4;
const TCP_TIME_WAIT: u16 = 5;
const TCP_CLOSE: u16 = 6;
const TCP_CLOSE_WAIT: u16 = 7;
const TCP_LAST_ACK: u16 = 8;
const SCTP_ESTABLISHED: u16 = 8;
const UDP_NORMAL: u16 = 0;

/// A close counts as recent for this many seconds. That covers the kernel's delay. The client of an
/// older one may have used its port again.
const RECENT_CLOSE_SECS: u32 = 5;

/// The server port of a template that the kernel has invalidated.
const INVALID_TEMPLATE_PORT: u16 = 0xffff;

/// Replays all synchronised connections and persistence templates to `backup`, and returns their
/// number. Blocks.
///
/// `services` must already be in the kernel's table.
pub fn resync_connections(backup: &SyncDaemon, services: &Table) -> Result<usize, KernelError> {
    let count = replay(backup, LOOPBACK_TTL, |entry| {
        entry.for_local_backup(services)
    })
    .map_err(|error| KernelError::new("replay synchronised IPVS connections", error))?;
    sleep(LOCAL_DRAIN_DELAY);
    Ok(count)
}

/// Sends the connections and persistence templates of `services` to the backup daemons of the other
/// directors, with the settings of `master`. Returns their number. Blocks.
pub fn send_connections(master: &SyncDaemon, services: &Table) -> Result<usize, KernelError> {
    let ttl = master.ttl.unwrap_or(LAN_TTL).max(LAN_TTL);
    let count =
        replay(master, ttl, |entry| entry.for_other_directors(services)).map_err(|error| {
            KernelError::new("send the IPVS connections to the other directors", error)
        })?;
    sleep(REMOTE_DRAIN_DELAY);
    Ok(count)
}

/// Like [`send_connections`], for the TCP connections that have just closed. `fin_timeout` is the
/// kernel's timeout for the state FIN_WAIT.
pub fn send_recent_closes(
    master: &SyncDaemon,
    services: &Table,
    fin_timeout: Duration,
) -> Result<usize, KernelError> {
    let ttl = master.ttl.unwrap_or(LAN_TTL).max(LAN_TTL);
    let select = |entry: Entry| entry.as_recent_close(services, fin_timeout);
    replay(master, ttl, select)
        .map_err(|error| KernelError::new("send the closed IPVS connections", error))
}

/// Counts the UDP flows to the host `server`, of any service. Blocks.
pub fn count_udp_flows(server: IpAddr) -> Result<u32, KernelError> {
    let count = || {
        let mut flows = 0;
        for entry in read_entries()? {
            let entry = entry?;
            let is_flow = entry.protocol == Some(Protocol::Udp) && !entry.is_template();
            flows += u32::from(is_flow && entry.server.ip == server);
        }
        io::Result::Ok(flows)
    };
    count().map_err(|error| KernelError::new("read the IPVS connections", error))
}

fn read_entries() -> io::Result<impl Iterator<Item = io::Result<Entry>>> {
    let table = BufReader::new(File::open("/proc/thread-self/net/ip_vs_conn_sync")?);
    let entries = table.lines().map(|line| Ok(Entry::parse(&line?)));
    Ok(entries.filter_map(Result::transpose))
}

/// Passes each entry of the connection table through `select`, sends the results with the settings
/// of `daemon`, and returns their number.
fn replay(
    daemon: &SyncDaemon,
    ttl: u8,
    select: impl Fn(Entry) -> Option<Entry>,
) -> io::Result<usize> {
    let mut sender = MessageSender::open(daemon, ttl)?;

    let mut count = 0;
    for entry in read_entries()? {
        if let Some(bytes) = select(entry?).and_then(|entry| entry.encode()) {
            sender.push(bytes)?;
            count += 1;
        }
    }

    sender.flush()?;
    Ok(count)
}

/// Packs encoded entries into messages, and paces them.
struct MessageSender {
    socket: Socket,
    destination: SocketAddr,
    sync_id: u8,
    max_len: usize,
    /// The entries of the next message.
    entries: Vec<Vec<u8>>,
    /// The number of messages sent so far.
    sent: usize,
}

impl MessageSender {
    fn open(daemon: &SyncDaemon, ttl: u8) -> io::Result<Self> {
        let group = daemon.group.unwrap_or(DEFAULT_GROUP.into());
        let port = daemon
            .port
            .filter(|port| *port != 0)
            .unwrap_or(DEFAULT_PORT);
        let destination = SocketAddr::new(group, port);

        let socket = Socket::new(Domain::for_address(destination), Type::DGRAM, None)?;
        socket.bind_device(Some(daemon.interface.as_bytes()))?;
        if destination.is_ipv4() {
            socket.set_multicast_ttl_v4(ttl.into())?;
            socket.set_multicast_loop_v4(ttl == LOOPBACK_TTL)?;
        } else {
            socket.set_multicast_hops_v6(ttl.into())?;
            socket.set_multicast_loop_v6(ttl == LOOPBACK_TTL)?;
        }

        // A backup daemon discards a message that exceeds its `maxlen`.
        let max_len = daemon
            .maxlen
            .map_or(MAX_MESSAGE_LEN, usize::from)
            .min(MAX_MESSAGE_LEN);
        Ok(Self {
            socket,
            destination,
            sync_id: daemon.id,
            max_len,
            entries: Vec::new(),
            sent: 0,
        })
    }

    fn push(&mut self, entry: Vec<u8>) -> io::Result<()> {
        let queued: usize = self.entries.iter().map(Vec::len).sum();
        if HEADER_LEN + queued + entry.len() > self.max_len {
            self.flush()?;
        }

        self.entries.push(entry);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.entries.is_empty() {
            return Ok(());
        }

        let message = encode_message(self.sync_id, &self.entries);
        self.socket.send_to(&message, &self.destination.into())?;
        self.entries.clear();

        self.sent += 1;
        if self.sent.is_multiple_of(BURST_SIZE) {
            sleep(BURST_PAUSE);
        }
        Ok(())
    }
}

/// Builds a message with the sync ID `id` from encoded entries.
fn encode_message(id: u8, entries: &[Vec<u8>]) -> Vec<u8> {
    let payload = entries.concat();
    let size = u16::try_from(HEADER_LEN + payload.len())
        .unwrap_or(u16::MAX)
        .to_be_bytes();
    let count = u8::try_from(entries.len()).unwrap_or(u8::MAX);

    // The zeros are reserved bytes.
    let header = [0, id, size[0], size[1], count, PROTOCOL_VERSION, 0, 0];
    [&header, &payload[..]].concat()
}

/// A connection, a UDP flow or a persistence template.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Entry {
    /// `None` in the template of a firewall-mark service, which covers all protocols. Its `service`
    /// is no address, but begins with the mark.
    protocol: Option<Protocol>,
    client: Endpoint,
    service: Endpoint,
    server: Endpoint,
    /// The kernel's number for the protocol state.
    state: u16,
    flags: u32,
    mark: u32,
    /// In seconds. 0 selects the default for the protocol and state.
    timeout: u32,
    /// Whether the entry came from another director.
    is_synchronised: bool,
}

/// The service of an [`Entry`], and the forwarding method of the entry's server.
struct ServiceMatch<'a> {
    key: ServiceKey,
    service: &'a Service,
    forwarding: Forwarding,
}

impl Entry {
    /// Parses a line of `ip_vs_conn_sync`. Skips connections that are opening.
    fn parse(line: &str) -> Option<Self> {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let [
            protocol,
            client,
            client_port,
            service,
            service_port,
            server,
            server_port,
            state,
            origin,
            remaining,
        ] = fields[..]
        else {
            return None;
        };

        let protocol = match protocol {
            "TCP" => Some(Protocol::Tcp),
            "UDP" => Some(Protocol::Udp),
            "SCTP" => Some(Protocol::Sctp),
            "IP" => None,
            _ => return None,
        };
        let client = parse_endpoint(client, client_port)?;
        let server = parse_endpoint(server, server_port)?;
        // A timeout of 0 would select the default.
        let remaining = remaining.parse::<u32>().ok()?.max(1);

        let is_template = client.port == 0 && server.port != INVALID_TEMPLATE_PORT;
        let (flags, state) = match (protocol, state) {
            (_, "NONE") if is_template => (TEMPLATE, TEMPLATE_NONE),
            (_, "ASSURED") if is_template => (TEMPLATE, TEMPLATE_ASSURED),
            (Some(Protocol::Tcp), "ESTABLISHED") => (0, TCP_ESTABLISHED),
            (Some(Protocol::Tcp), "FIN_WAIT") => (INACTIVE, TCP_FIN_WAIT),
            (Some(Protocol::Tcp), "TIME_WAIT") => (INACTIVE, TCP_TIME_WAIT),
            (Some(Protocol::Tcp), "CLOSE") => (INACTIVE, TCP_CLOSE),
            (Some(Protocol::Tcp), "CLOSE_WAIT") => (INACTIVE, TCP_CLOSE_WAIT),
            (Some(Protocol::Tcp), "LAST_ACK") => (INACTIVE, TCP_LAST_ACK),
            (Some(Protocol::Sctp), "ESTABLISHED") => (0, SCTP_ESTABLISHED),
            (Some(Protocol::Udp), "UDP") => (INACTIVE, UDP_NORMAL),
            _ => return None,
        };
        let is_closing = protocol == Some(Protocol::Tcp) && flags == INACTIVE;
        let timeout = if flags == TEMPLATE || is_closing {
            remaining
        } else {
            0
        };

        let service = parse_endpoint(service, service_port)?;
        Some(Self {
            protocol,
            client,
            service,
            server,
            state,
            flags,
            mark: 0,
            timeout,
            is_synchronised: origin == "SYNC",
        })
    }

    fn is_template(&self) -> bool {
        self.flags & TEMPLATE != 0
    }

    fn is_closing(&self) -> bool {
        self.protocol == Some(Protocol::Tcp) && self.flags & INACTIVE != 0
    }

    /// Raises a template's timeout to the persistence timeout of `service`. The kernel reuses this
    /// value whenever it renews the template, so the remaining time would be too short.
    fn extend_template(&mut self, service: &Service) {
        if self.is_template()
            && let Some(persistence) = &service.settings.persistence
        {
            let seconds = u32::try_from(persistence.timeout.as_secs()).unwrap_or(u32::MAX);
            self.timeout = self.timeout.max(seconds);
        }
    }

    /// Prepares the entry for this host's backup daemon. Returns `None` unless it came from another
    /// director. The kernel's entry keeps its forwarding method and mark, so those are left out.
    fn for_local_backup(mut self, services: &Table) -> Option<Self> {
        if self.is_template()
            && let Some(found) = self.find_service(services)
        {
            self.extend_template(found.service);
        }
        (self.is_synchronised && !self.is_closing()).then_some(self)
    }

    /// Prepares the entry for the other directors, unless it is closing.
    fn for_other_directors(self, services: &Table) -> Option<Self> {
        if self.is_closing() {
            return None;
        }

        // A backup keeps its own entry if an inactive one names another server. The flow may have
        // left a failed server.
        let mut entry = self.complete(services)?;
        entry.flags &= !INACTIVE;
        Some(entry)
    }

    /// Prepares the entry for the other directors, if its connection has just closed.
    fn as_recent_close(self, services: &Table, fin_timeout: Duration) -> Option<Self> {
        // The other timeouts are fixed (`tcp_timeouts` in `ip_vs_proto_tcp.c`).
        let full_timeout = match self.state {
            TCP_FIN_WAIT => u32::try_from(fin_timeout.as_secs()).ok()?,
            TCP_TIME_WAIT => 120,
            TCP_CLOSE_WAIT => 60,
            TCP_LAST_ACK => 30,
            _ => 10,
        };
        if !self.is_closing() || full_timeout.saturating_sub(self.timeout) > RECENT_CLOSE_SECS {
            return None;
        }

        Self { timeout: 0, ..self }.complete(services)
    }

    /// Adds the fields that the connection table does not show. Returns `None` if the entry is not
    /// one of `services`.
    fn complete(mut self, services: &Table) -> Option<Self> {
        let ServiceMatch {
            key,
            service,
            forwarding,
        } = self.find_service(services)?;

        if let ServiceKey::Mark(mark, _) = key {
            self.mark = mark.get();
        }
        self.flags |= match forwarding {
            Forwarding::Nat => 0,
            Forwarding::Direct => DIRECT_ROUTING | NO_OUTPUT,
            Forwarding::Tunnel(_) => TUNNEL | NO_OUTPUT,
            Forwarding::Other(_) => return None,
        };

        // The table does not show the key of a persistence engine either.
        let persistence = service.settings.persistence.as_ref();
        if self.is_template() && persistence.is_some_and(|it| it.engine.is_some()) {
            return None;
        }

        self.extend_template(service);
        Some(self)
    }

    /// The keys that the entry's service may have, as far as the connection table shows them.
    fn service_keys(&self) -> Vec<ServiceKey> {
        if let Some(protocol) = self.protocol {
            let addresses = [self.service, any_port(self.service)];
            return addresses.map(|it| ServiceKey::Address(protocol, it)).into();
        }

        let mark = match self.service.ip {
            IpAddr::V4(address) => address.to_bits(),
            IpAddr::V6(address) => {
                let [a, b, c, d, ..] = address.octets();
                u32::from_be_bytes([a, b, c, d])
            }
        };
        let key = |mark| ServiceKey::Mark(mark, Family::of(self.service.ip));
        NonZeroU32::new(mark).map(key).into_iter().collect()
    }

    /// Finds the service by its key, or else a firewall-mark service that has the entry's server.
    fn find_service<'a>(&self, services: &'a Table) -> Option<ServiceMatch<'a>> {
        let keys = self.service_keys();
        let by_key = keys.iter().filter_map(|key| services.get_key_value(key));
        // Marks sort after addresses.
        let by_server = services
            .iter()
            .rev()
            .take_while(|(key, _)| matches!(key, ServiceKey::Mark(..)));

        by_key.chain(by_server).find_map(|(key, service)| {
            let server = service
                .servers
                .get(&self.server)
                .or_else(|| service.servers.get(&any_port(self.server)))?;
            Some(ServiceMatch {
                key: *key,
                service,
                forwarding: server.forwarding,
            })
        })
    }

    /// Encodes the entry for a sync message. Returns `None` if its addresses are of different
    /// families, which the protocol cannot express.
    fn encode(&self) -> Option<Vec<u8>> {
        let is_ipv6 = self.client.ip.is_ipv6();
        let size = if is_ipv6 {
            IPV6_ENTRY_LEN
        } else {
            IPV4_ENTRY_LEN
        };
        let endpoints = [self.client, self.service, self.server];

        // `STYPE_F_INET6` is the lowest bit of the type.
        let entry_type = u8::from(is_ipv6);
        let protocol = self.protocol.map_or(0, |protocol| protocol as u8);
        let mut bytes = vec![entry_type, protocol];
        bytes.extend(size.to_be_bytes());
        bytes.extend(self.flags.to_be_bytes());
        bytes.extend(self.state.to_be_bytes());
        for endpoint in endpoints {
            bytes.extend(endpoint.port.to_be_bytes());
        }
        bytes.extend(self.mark.to_be_bytes());
        bytes.extend(self.timeout.to_be_bytes());
        for endpoint in endpoints {
            match endpoint.ip {
                IpAddr::V4(address) => bytes.extend(address.octets()),
                IpAddr::V6(address) => bytes.extend(address.octets()),
            }
        }

        (bytes.len() == usize::from(size)).then_some(bytes)
    }
}

fn any_port(endpoint: Endpoint) -> Endpoint {
    Endpoint {
        port: 0,
        ..endpoint
    }
}

/// Parses two columns of the connection table. Ports and IPv4 addresses are hexadecimal.
fn parse_endpoint(address: &str, port: &str) -> Option<Endpoint> {
    let ip = if address.contains(':') {
        address.parse().ok()?
    } else {
        Ipv4Addr::from(u32::from_str_radix(address, 16).ok()?).into()
    };
    Some(Endpoint {
        ip,
        port: u16::from_str_radix(port, 16).ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_model::ipvs::{Granularity, Persistence, RealServer, Settings};

    fn encode_entry(line: &str, services: &Table) -> Option<Vec<u8>> {
        Entry::parse(line)?.for_local_backup(services)?.encode()
    }

    fn persistent_service(server: &str, seconds: u64) -> Service {
        let server: SocketAddr = server.parse().unwrap();
        let mut settings = Settings::new("rr");
        settings.persistence = Some(Persistence {
            timeout: Duration::from_secs(seconds),
            granularity: Granularity::single_address(Family::of(server.ip())),
            engine: None,
        });

        let servers = [(server.into(), RealServer::new(Forwarding::Direct, 1))];
        Service::new(settings, servers.into())
    }

    #[test]
    fn template_of_a_mark_is_replayed_for_its_own_service() {
        for (server, line) in [
            (
                "10.5.0.13:0",
                "IP 0A060002 0000 00000007 0000 0A05000D 0000 ASSURED SYNC 19",
            ),
            (
                "[fd05::13]:0",
                "IP fd06::2 0000 0000:0007:: 0000 fd05::13 0000 ASSURED SYNC 19",
            ),
        ] {
            let entry = Entry::parse(line).unwrap();
            let family = Family::of(entry.client.ip);
            let key = |mark| ServiceKey::Mark(NonZeroU32::new(mark).unwrap(), family);
            let services = Table::from([
                (key(7), persistent_service(server, 600)),
                (key(8), persistent_service(server, 300)),
            ]);

            let local = entry.for_local_backup(&services).unwrap();
            assert_eq!((local.encode().unwrap()[1], local.timeout), (0, 600));
            let sent = entry.for_other_directors(&services).unwrap();
            assert_eq!((sent.mark, sent.timeout), (7, 600));
        }
    }

    #[test]
    fn other_directors_receive_the_forwarding_method_and_the_mark() {
        let endpoint = |host, port| Endpoint {
            ip: [10, 5, 0, host].into(),
            port,
        };
        let service = |server, forwarding| {
            Service::new(
                Settings::new("rr"),
                [(server, RealServer::new(forwarding, 1))].into(),
            )
        };
        let services = Table::from([
            (
                ServiceKey::Address(Protocol::Tcp, endpoint(100, 80)),
                service(endpoint(13, 80), Forwarding::Direct),
            ),
            (
                ServiceKey::Mark(NonZeroU32::new(7).unwrap(), Family::V4),
                service(endpoint(14, 0), Forwarding::Nat),
            ),
        ]);
        let flags_and_mark = |line| {
            let entry = Entry::parse(line).unwrap().for_other_directors(&services)?;
            Some((entry.flags, entry.mark))
        };

        assert_eq!(
            flags_and_mark("TCP 0A060002 A99C 0A050064 0050 0A05000D 0050 ESTABLISHED LOCAL 892"),
            Some((0x83, 0))
        );
        assert_eq!(
            flags_and_mark("TCP 0A060002 A99C 0A050064 0050 0A05000D 0050 ESTABLISHED SYNC 892"),
            Some((0x83, 0))
        );
        assert_eq!(
            flags_and_mark("UDP 0A060002 A99C 0A050065 0035 0A05000E 0035 UDP LOCAL 200"),
            Some((0, 7))
        );
        assert_eq!(
            flags_and_mark("TCP 0A060002 A99C 0A050063 0050 0A05000D 0050 ESTABLISHED LOCAL 892"),
            None
        );
    }

    #[test]
    fn only_active_synchronised_entries_are_encoded() {
        let ipv4 = "TCP 0A060002 A99C 0A050064 0050 0A05000D 0050 ESTABLISHED SYNC       892";
        let expected = [
            0, 6, 0, 36, 0, 0, 0, 0, 0, 1, 0xa9, 0x9c, 0, 80, 0, 80, 0, 0, 0, 0, 0, 0, 0, 0, 10, 6,
            0, 2, 10, 5, 0, 100, 10, 5, 0, 13,
        ];
        let none = Table::new();
        assert_eq!(encode_entry(ipv4, &none).unwrap(), expected);
        let ipv6 = "TCP fd06:0000:0000:0000:0000:0000:0000:0002 0000 fd05:0000:0000:0000:0000:0000:0000:0100 0050 \
                   fd05:0000:0000:0000:0000:0000:0000:0013 0050 ASSURED     SYNC       119";
        let service = Endpoint {
            ip: "fd05::100".parse().unwrap(),
            port: 80,
        };
        let key = ServiceKey::Address(Protocol::Tcp, service);
        let persistent = Table::from([(key, persistent_service("[fd05::13]:80", 200))]);
        for (services, timeout) in [(&none, 119), (&persistent, 200)] {
            let client = encode_entry(ipv6, services).unwrap();
            assert_eq!(client.len(), 72);
            assert_eq!(
                client[..24],
                [
                    1, 6, 0, 72, 0, 0, 0x10, 0, 0, 1, 0, 0, 0, 80, 0, 80, 0, 0, 0, 0, 0, 0, 0,
                    timeout
                ]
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
        assert_eq!(
            (both.len(), &both[..8]),
            (80, &[0, 51, 0, 80, 2, 1, 0, 0][..])
        );
    }

    #[test]
    fn only_a_recent_close_of_a_given_service_is_sent() {
        let key = ServiceKey::Address(
            Protocol::Tcp,
            SocketAddr::from(([10, 5, 0, 100], 80)).into(),
        );
        let services = Table::from([(key, persistent_service("10.5.0.13:80", 60))]);
        let is_sent = |service: &str, state: &str| {
            let line = format!("TCP 0A060002 A99C {service} 0050 0A05000D 0050 {state}");
            let entry = Entry::parse(&line).unwrap();
            let close = entry.as_recent_close(&services, Duration::from_secs(30));
            close.is_some()
        };

        assert!(is_sent("0A050064", "FIN_WAIT LOCAL 28"));
        assert!(is_sent("0A050064", "CLOSE SYNC 9"));
        assert!(!is_sent("0A050064", "FIN_WAIT LOCAL 20"));
        assert!(!is_sent("0A050064", "TIME_WAIT LOCAL 100"));
        assert!(!is_sent("0A050064", "ESTABLISHED LOCAL 899"));
        assert!(!is_sent("0A050063", "FIN_WAIT LOCAL 28"));
    }
}
