//! Converts IPVS objects to and from netlink attributes, as defined in Linux's
//! `include/uapi/linux/ip_vs.h`.

use super::attribute::{Attributes, Writer};
use super::genetlink::Request;
use super::sync_daemon::{SyncDaemon, SyncRole};
use hamesh_model::ipvs::IpvsTimeouts;
use hamesh_model::ipvs::{
    Change, Checksum, Connections, Endpoint, Forwarding, Granularity, Persistence, Protocol,
    RealServer, SchedulerFlags, ServiceKey, Settings, Traffic, Tunnel,
};
use hamesh_state::address::Family;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU32;
use std::time::Duration;

/// `IPVS_CMD_*`.
pub(super) mod command {
    pub const NEW_SERVICE: u8 = 1;
    pub const SET_SERVICE: u8 = 2;
    pub const DEL_SERVICE: u8 = 3;
    pub const GET_SERVICE: u8 = 4;
    pub const NEW_DEST: u8 = 5;
    pub const SET_DEST: u8 = 6;
    pub const DEL_DEST: u8 = 7;
    pub const GET_DEST: u8 = 8;
    pub const NEW_DAEMON: u8 = 9;
    pub const DEL_DAEMON: u8 = 10;
    pub const GET_DAEMON: u8 = 11;
    pub const SET_CONFIG: u8 = 12;
    pub const GET_CONFIG: u8 = 13;
    pub const FLUSH: u8 = 17;
}

/// `IPVS_CMD_ATTR_*`.
pub(super) mod attribute {
    pub const SERVICE: u16 = 1;
    pub const DEST: u16 = 2;
    pub const DAEMON: u16 = 3;
    pub const TIMEOUT_TCP: u16 = 4;
    pub const TIMEOUT_TCP_FIN: u16 = 5;
    pub const TIMEOUT_UDP: u16 = 6;
}

/// `IPVS_SVC_ATTR_*`.
mod service {
    pub(super) const AF: u16 = 1;
    pub(super) const PROTOCOL: u16 = 2;
    pub(super) const ADDR: u16 = 3;
    pub(super) const PORT: u16 = 4;
    pub(super) const FWMARK: u16 = 5;
    pub(super) const SCHED_NAME: u16 = 6;
    pub(super) const FLAGS: u16 = 7;
    pub(super) const TIMEOUT: u16 = 8;
    pub(super) const NETMASK: u16 = 9;
    pub(super) const PE_NAME: u16 = 11;
    pub(super) const STATS64: u16 = 12;
}

/// `IPVS_DEST_ATTR_*`.
mod dest {
    pub(super) const ADDR: u16 = 1;
    pub(super) const PORT: u16 = 2;
    pub(super) const FWD_METHOD: u16 = 3;
    pub(super) const WEIGHT: u16 = 4;
    pub(super) const U_THRESH: u16 = 5;
    pub(super) const L_THRESH: u16 = 6;
    pub(super) const ACTIVE_CONNS: u16 = 7;
    pub(super) const INACT_CONNS: u16 = 8;
    pub(super) const PERSIST_CONNS: u16 = 9;
    pub(super) const ADDR_FAMILY: u16 = 11;
    pub(super) const STATS64: u16 = 12;
    pub(super) const TUN_TYPE: u16 = 13;
    pub(super) const TUN_PORT: u16 = 14;
    pub(super) const TUN_FLAGS: u16 = 15;
}

/// `IPVS_STATS_ATTR_*`.
mod stats {
    pub(super) const CONNS: u16 = 1;
    pub(super) const INPKTS: u16 = 2;
    pub(super) const OUTPKTS: u16 = 3;
    pub(super) const INBYTES: u16 = 4;
    pub(super) const OUTBYTES: u16 = 5;
}

/// `IPVS_DAEMON_ATTR_*`, and `IP_VS_STATE_*`.
mod daemon {
    pub(super) const STATE: u16 = 1;
    pub(super) const MCAST_IFN: u16 = 2;
    pub(super) const SYNC_ID: u16 = 3;
    pub(super) const SYNC_MAXLEN: u16 = 4;
    pub(super) const MCAST_GROUP: u16 = 5;
    pub(super) const MCAST_GROUP6: u16 = 6;
    pub(super) const MCAST_PORT: u16 = 7;
    pub(super) const MCAST_TTL: u16 = 8;
    pub(super) const MASTER: u32 = 1;
    pub(super) const BACKUP: u32 = 2;
}

/// `IP_VS_SVC_F_*`.
mod flag {
    pub(super) const PERSISTENT: u32 = 0x01;
    pub(super) const ONE_PACKET: u32 = 0x04;
    pub(super) const FIRST: u32 = 0x08;
    pub(super) const SECOND: u32 = 0x10;
    pub(super) const THIRD: u32 = 0x20;
}

/// The forwarding methods in `IP_VS_CONN_F_*`.
mod method {
    pub(super) const NAT: u32 = 0;
    pub(super) const TUNNEL: u32 = 2;
    pub(super) const DIRECT: u32 = 3;
    pub(super) const MASK: u32 = 7;
}

/// `IP_VS_CONN_F_TUNNEL_TYPE_*`.
mod tunnel_type {
    pub(super) const IPIP: u8 = 0;
    pub(super) const GUE: u8 = 1;
    pub(super) const GRE: u8 = 2;
}

/// `IP_VS_TUNNEL_ENCAP_FLAG_*`.
mod tunnel_flag {
    pub(super) const CHECKSUM: u16 = 1;
    pub(super) const REMOTE_CHECKSUM: u16 = 2;
}

const AF_INET: u16 = 2;
const AF_INET6: u16 = 10;

/// A service as the kernel lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceEntry {
    /// The address or firewall mark that identifies the service.
    pub key: ServiceKey,
    /// Its scheduler and persistence.
    pub settings: Settings,
    /// Its connection, packet and byte counters.
    pub traffic: Traffic,
}

/// A real server as the kernel lists it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerEntry {
    /// The address and port that identify the server within its service.
    pub endpoint: Endpoint,
    /// Its forwarding method, weight and thresholds.
    pub server: RealServer,
    /// Its current connections.
    pub connections: Connections,
    /// Its connection, packet and byte counters.
    pub traffic: Traffic,
}

/// Builds the request that applies `change`.
pub(super) fn encode_change(change: &Change) -> Request {
    let (command, attributes) = match change {
        Change::AddService(key, settings) => (command::NEW_SERVICE, encode_service(key, settings)),
        Change::SetService(key, settings) => (command::SET_SERVICE, encode_service(key, settings)),
        Change::RemoveService(key) => (command::DEL_SERVICE, encode_key(key)),
        Change::AddServer(key, endpoint, server) => {
            (command::NEW_DEST, encode_server(key, endpoint, server))
        }
        Change::SetServer(key, endpoint, server) => {
            (command::SET_DEST, encode_server(key, endpoint, server))
        }
        Change::RemoveServer(key, endpoint) => {
            let attributes =
                encode_key(key).nested(attribute::DEST, |inner| put_endpoint(inner, endpoint));
            (command::DEL_DEST, attributes)
        }
    };

    Request {
        command,
        attributes,
    }
}

/// The attributes of a request that only names the service `key`.
pub(super) fn encode_key(key: &ServiceKey) -> Writer {
    Writer::default().nested(attribute::SERVICE, |inner| put_key(inner, key))
}

fn encode_service(key: &ServiceKey, settings: &Settings) -> Writer {
    Writer::default().nested(attribute::SERVICE, |inner| {
        put_key(inner, key);
        put_settings(inner, key.family(), settings);
    })
}

pub(super) fn decode_service(bytes: &[u8]) -> io::Result<ServiceEntry> {
    let outer = Attributes::parse(bytes)?;
    let attributes = outer.nested(attribute::SERVICE)?;
    let family = get_family(&attributes, service::AF)?;

    let key = get_key(&attributes, family)?;
    let settings = get_settings(&attributes, family)?;
    let traffic = get_traffic(&attributes.nested(service::STATS64)?)?;
    Ok(ServiceEntry {
        key,
        settings,
        traffic,
    })
}

fn encode_server(key: &ServiceKey, endpoint: &Endpoint, server: &RealServer) -> Writer {
    encode_key(key).nested(attribute::DEST, |inner| {
        put_endpoint(inner, endpoint);
        put_server(inner, server);
    })
}

/// Decodes one reply of a server dump. `family` is the address family of the server's service.
pub(super) fn decode_server(bytes: &[u8], family: Family) -> io::Result<ServerEntry> {
    let outer = Attributes::parse(bytes)?;
    let attributes = outer.nested(attribute::DEST)?;

    // Before Linux 3.18, a server always has the family of its service.
    let has_family = attributes.has(dest::ADDR_FAMILY);
    let family = if has_family {
        get_family(&attributes, dest::ADDR_FAMILY)?
    } else {
        family
    };

    let endpoint = Endpoint {
        ip: get_ip(&attributes, dest::ADDR, family)?,
        port: attributes.be16(dest::PORT)?,
    };
    let server = RealServer {
        forwarding: get_forwarding(&attributes)?,
        weight: attributes.u32(dest::WEIGHT)?,
        upper_threshold: attributes.u32(dest::U_THRESH)?,
        lower_threshold: attributes.u32(dest::L_THRESH)?,
    };
    let connections = Connections {
        active: attributes.u32(dest::ACTIVE_CONNS)?,
        inactive: attributes.u32(dest::INACT_CONNS)?,
        persistent: attributes.u32(dest::PERSIST_CONNS)?,
    };
    let traffic = get_traffic(&attributes.nested(dest::STATS64)?)?;

    Ok(ServerEntry {
        endpoint,
        server,
        connections,
        traffic,
    })
}

pub(super) fn encode_timeouts(timeouts: IpvsTimeouts) -> Writer {
    let seconds = |timeout: Duration| u32::try_from(timeout.as_secs()).unwrap_or(u32::MAX);

    let mut writer = Writer::default();
    writer.u32(attribute::TIMEOUT_TCP, seconds(timeouts.tcp));
    writer.u32(attribute::TIMEOUT_TCP_FIN, seconds(timeouts.tcp_fin));
    writer.u32(attribute::TIMEOUT_UDP, seconds(timeouts.udp));
    writer
}

pub(super) fn decode_timeouts(bytes: &[u8]) -> io::Result<IpvsTimeouts> {
    let attributes = Attributes::parse(bytes)?;
    let duration = |seconds: u32| Duration::from_secs(seconds.into());

    Ok(IpvsTimeouts {
        tcp: duration(attributes.u32(attribute::TIMEOUT_TCP)?),
        tcp_fin: duration(attributes.u32(attribute::TIMEOUT_TCP_FIN)?),
        udp: duration(attributes.u32(attribute::TIMEOUT_UDP)?),
    })
}

pub(super) fn encode_sync_daemon(settings: &SyncDaemon) -> Writer {
    Writer::default().nested(attribute::DAEMON, |inner| {
        inner.u32(daemon::STATE, role_number(settings.role));
        inner.text(daemon::MCAST_IFN, &settings.interface);
        inner.u32(daemon::SYNC_ID, settings.id.into());

        // The remaining attributes are optional, and require Linux 4.3.
        if let Some(maxlen) = settings.maxlen {
            inner.u16(daemon::SYNC_MAXLEN, maxlen);
        }
        match settings.group {
            Some(IpAddr::V4(group)) => inner.put(daemon::MCAST_GROUP, &group.octets()),
            Some(IpAddr::V6(group)) => inner.put(daemon::MCAST_GROUP6, &group.octets()),
            None => {}
        }
        if let Some(port) = settings.port {
            inner.u16(daemon::MCAST_PORT, port);
        }
        if let Some(ttl) = settings.ttl {
            inner.u8(daemon::MCAST_TTL, ttl);
        }
    })
}

/// The attributes of a request that stops a sync daemon, which is identified by its role alone.
pub(super) fn encode_sync_role(role: SyncRole) -> Writer {
    Writer::default().nested(attribute::DAEMON, |inner| {
        inner.u32(daemon::STATE, role_number(role));
    })
}

pub(super) fn decode_sync_daemon(bytes: &[u8]) -> io::Result<SyncDaemon> {
    let outer = Attributes::parse(bytes)?;
    let attributes = outer.nested(attribute::DAEMON)?;

    let role = match attributes.u32(daemon::STATE)? {
        daemon::MASTER => SyncRole::Master,
        daemon::BACKUP => SyncRole::Backup,
        other => return Err(unsupported(&format!("sync daemon state {other}"))),
    };
    let id = u8::try_from(attributes.u32(daemon::SYNC_ID)?)
        .map_err(|_| unsupported("sync ID above 255"))?;
    let group = if attributes.has(daemon::MCAST_GROUP) {
        Some(IpAddr::from(attributes.array::<4>(daemon::MCAST_GROUP)?))
    } else if attributes.has(daemon::MCAST_GROUP6) {
        Some(IpAddr::from(attributes.array::<16>(daemon::MCAST_GROUP6)?))
    } else {
        None
    };

    Ok(SyncDaemon {
        role,
        interface: attributes.text(daemon::MCAST_IFN)?,
        id,
        maxlen: attributes.optional(daemon::SYNC_MAXLEN, Attributes::u16)?,
        group,
        port: attributes.optional(daemon::MCAST_PORT, Attributes::u16)?,
        ttl: attributes.optional(daemon::MCAST_TTL, Attributes::u8)?,
    })
}

fn role_number(role: SyncRole) -> u32 {
    match role {
        SyncRole::Master => daemon::MASTER,
        SyncRole::Backup => daemon::BACKUP,
    }
}

fn put_key(writer: &mut Writer, key: &ServiceKey) {
    writer.u16(service::AF, family_number(key.family()));
    match key {
        ServiceKey::Address(protocol, endpoint) => {
            writer.u16(service::PROTOCOL, *protocol as u16);
            writer.put(service::ADDR, &octets(endpoint.ip));
            writer.be16(service::PORT, endpoint.port);
        }
        ServiceKey::Mark(mark, _) => writer.u32(service::FWMARK, mark.get()),
    }
}

fn get_key(attributes: &Attributes<'_>, family: Family) -> io::Result<ServiceKey> {
    if let Some(mark) = attributes.optional(service::FWMARK, Attributes::u32)? {
        let mark = NonZeroU32::new(mark).ok_or_else(|| unsupported("firewall mark 0"))?;
        return Ok(ServiceKey::Mark(mark, family));
    }

    let protocol = match libc::c_int::from(attributes.u16(service::PROTOCOL)?) {
        libc::IPPROTO_TCP => Protocol::Tcp,
        libc::IPPROTO_UDP => Protocol::Udp,
        libc::IPPROTO_SCTP => Protocol::Sctp,
        number => return Err(unsupported(&format!("protocol {number}"))),
    };
    let ip = get_ip(attributes, service::ADDR, family)?;
    let port = attributes.be16(service::PORT)?;
    Ok(ServiceKey::Address(protocol, Endpoint { ip, port }))
}

/// The `IP_VS_SVC_F_*` bits for `settings`.
fn service_flags(settings: &Settings) -> u32 {
    let options = [
        (settings.persistence.is_some(), flag::PERSISTENT),
        (settings.one_packet, flag::ONE_PACKET),
        (settings.flags.first, flag::FIRST),
        (settings.flags.second, flag::SECOND),
        (settings.flags.third, flag::THIRD),
    ];

    let mut bits = 0;
    for (is_set, bit) in options {
        if is_set {
            bits |= bit;
        }
    }
    bits
}

fn put_settings(writer: &mut Writer, family: Family, settings: &Settings) {
    writer.text(service::SCHED_NAME, &settings.scheduler);
    // `struct ip_vs_flags`: the values, followed by the mask of flags to change.
    let flags = [
        service_flags(settings).to_ne_bytes(),
        u32::MAX.to_ne_bytes(),
    ];
    writer.put(service::FLAGS, &flags.concat());

    let persistence = settings.persistence.as_ref();
    let seconds = match persistence {
        Some(persistence) => u32::try_from(persistence.timeout.as_secs()).unwrap_or(u32::MAX),
        None => 0,
    };
    writer.u32(service::TIMEOUT, seconds);

    let granularity = match persistence {
        Some(persistence) => persistence.granularity,
        None => Granularity::single_address(family),
    };
    match granularity {
        Granularity::Netmask(mask) => writer.put(service::NETMASK, &mask.octets()),
        Granularity::Prefix(bits) => writer.u32(service::NETMASK, u32::from(bits)),
    }

    if let Some(engine) = persistence.and_then(|persistence| persistence.engine.as_ref()) {
        writer.text(service::PE_NAME, engine);
    }
}

fn get_settings(attributes: &Attributes<'_>, family: Family) -> io::Result<Settings> {
    let bits = attributes.u32(service::FLAGS)?;
    let has = |bit: u32| bits & bit != 0;
    let persistence = if has(flag::PERSISTENT) {
        Some(get_persistence(attributes, family)?)
    } else {
        None
    };

    Ok(Settings {
        scheduler: attributes.text(service::SCHED_NAME)?,
        flags: SchedulerFlags {
            first: has(flag::FIRST),
            second: has(flag::SECOND),
            third: has(flag::THIRD),
        },
        one_packet: has(flag::ONE_PACKET),
        persistence,
    })
}

fn get_persistence(attributes: &Attributes<'_>, family: Family) -> io::Result<Persistence> {
    let granularity = match family {
        Family::V4 => {
            Granularity::Netmask(Ipv4Addr::from(attributes.array::<4>(service::NETMASK)?))
        }
        Family::V6 => {
            let bits = u8::try_from(attributes.u32(service::NETMASK)?);
            Granularity::Prefix(bits.map_err(|_| unsupported("prefix length above 255"))?)
        }
    };

    Ok(Persistence {
        timeout: Duration::from_secs(attributes.u32(service::TIMEOUT)?.into()),
        granularity,
        engine: attributes.optional(service::PE_NAME, Attributes::text)?,
    })
}

fn put_endpoint(writer: &mut Writer, endpoint: &Endpoint) {
    writer.u16(dest::ADDR_FAMILY, family_number(endpoint.family()));
    writer.put(dest::ADDR, &octets(endpoint.ip));
    writer.be16(dest::PORT, endpoint.port);
}

fn put_server(writer: &mut Writer, server: &RealServer) {
    let method = match server.forwarding {
        Forwarding::Nat => method::NAT,
        Forwarding::Direct => method::DIRECT,
        Forwarding::Tunnel(_) => method::TUNNEL,
        Forwarding::Other(method) => method.into(),
    };
    writer.u32(dest::FWD_METHOD, method);
    writer.u32(dest::WEIGHT, server.weight);
    writer.u32(dest::U_THRESH, server.upper_threshold);
    writer.u32(dest::L_THRESH, server.lower_threshold);

    if let Forwarding::Tunnel(tunnel) = server.forwarding {
        put_tunnel(writer, tunnel);
    }
}

fn get_forwarding(attributes: &Attributes<'_>) -> io::Result<Forwarding> {
    let method = attributes.u32(dest::FWD_METHOD)? & method::MASK;
    Ok(match method {
        method::NAT => Forwarding::Nat,
        method::DIRECT => Forwarding::Direct,
        method::TUNNEL => Forwarding::Tunnel(get_tunnel(attributes)?),
        other => Forwarding::Other(u8::try_from(other).unwrap_or(u8::MAX)),
    })
}

fn put_tunnel(writer: &mut Writer, tunnel: Tunnel) {
    match tunnel {
        Tunnel::Ipip => writer.u8(dest::TUN_TYPE, tunnel_type::IPIP),
        Tunnel::Gue { port, checksum } => {
            writer.u8(dest::TUN_TYPE, tunnel_type::GUE);
            writer.be16(dest::TUN_PORT, port);
            writer.u16(dest::TUN_FLAGS, checksum_flags(checksum));
        }
        Tunnel::Gre { checksum } => {
            writer.u8(dest::TUN_TYPE, tunnel_type::GRE);
            writer.u16(dest::TUN_FLAGS, checksum_flags(checksum));
        }
    }
}

fn checksum_flags(checksum: Checksum) -> u16 {
    match checksum {
        Checksum::None => 0,
        Checksum::Full => tunnel_flag::CHECKSUM,
        Checksum::Remote => tunnel_flag::REMOTE_CHECKSUM,
    }
}

fn get_tunnel(attributes: &Attributes<'_>) -> io::Result<Tunnel> {
    let kind = attributes.optional(dest::TUN_TYPE, Attributes::u8)?;
    let flags = attributes
        .optional(dest::TUN_FLAGS, Attributes::u16)?
        .unwrap_or(0);
    let checksum = if flags & tunnel_flag::REMOTE_CHECKSUM != 0 {
        Checksum::Remote
    } else if flags & tunnel_flag::CHECKSUM != 0 {
        Checksum::Full
    } else {
        Checksum::None
    };

    match kind {
        // Before Linux 5.2, IPIP is the only tunnel type.
        None | Some(tunnel_type::IPIP) => Ok(Tunnel::Ipip),
        Some(tunnel_type::GUE) => Ok(Tunnel::Gue {
            port: attributes.be16(dest::TUN_PORT)?,
            checksum,
        }),
        Some(tunnel_type::GRE) => Ok(Tunnel::Gre { checksum }),
        Some(other) => Err(unsupported(&format!("tunnel type {other}"))),
    }
}

fn get_traffic(attributes: &Attributes<'_>) -> io::Result<Traffic> {
    Ok(Traffic {
        connections: attributes.u64(stats::CONNS)?,
        packets_in: attributes.u64(stats::INPKTS)?,
        packets_out: attributes.u64(stats::OUTPKTS)?,
        bytes_in: attributes.u64(stats::INBYTES)?,
        bytes_out: attributes.u64(stats::OUTBYTES)?,
    })
}

fn family_number(family: Family) -> u16 {
    match family {
        Family::V4 => AF_INET,
        Family::V6 => AF_INET6,
    }
}

fn get_family(attributes: &Attributes<'_>, kind: u16) -> io::Result<Family> {
    match attributes.u16(kind)? {
        AF_INET => Ok(Family::V4),
        AF_INET6 => Ok(Family::V6),
        other => Err(unsupported(&format!("address family {other}"))),
    }
}

/// Encodes `ip` as a `union nf_inet_addr`, which always has 16 bytes.
fn octets(ip: IpAddr) -> [u8; 16] {
    match ip {
        IpAddr::V4(ip) => {
            let [a, b, c, d] = ip.octets();
            [a, b, c, d, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]
        }
        IpAddr::V6(ip) => ip.octets(),
    }
}

fn get_ip(attributes: &Attributes<'_>, kind: u16, family: Family) -> io::Result<IpAddr> {
    Ok(match family {
        Family::V4 => Ipv4Addr::from(attributes.array::<4>(kind)?).into(),
        Family::V6 => Ipv6Addr::from(attributes.array::<16>(kind)?).into(),
    })
}

fn unsupported(value: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("unsupported value in IPVS reply: {value}"),
    )
}
