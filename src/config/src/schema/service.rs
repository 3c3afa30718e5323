//! Virtual services, real servers and global load-balancing settings.

use super::check::Check;
use super::notify::ScriptCommand;
use super::server_name::ServerName;
use super::track::TrackCheck;
use hamesh_model::ipvs::{
    Forwarding, Granularity, Protocol, SchedulerFlags, ServiceGroup, ServiceKey,
};
use hamesh_state::address::Family;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

pub use hamesh_model::ipvs::IpvsTimeouts;

/// A virtual service (`[service.NAME]`, keepalived's `virtual_server`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceConfig {
    /// The instance that the service fails over with. `None` for a standalone service, which runs
    /// on every director.
    pub vip: Option<String>,
    /// Whether `vip` is an anycast group. If so, all its directors select the same real server
    /// for any given client.
    pub anycast: bool,
    /// Whether the director synchronises its connections. IPVS then refuses a server of another
    /// address family than its service.
    pub is_synchronised: bool,
    /// Whether a `keepalived.conf` defines the service, which then behaves as under keepalived.
    pub is_from_keepalived: bool,
    /// One or more address and port pairs or firewall marks.
    pub listen: Vec<ServiceKey>,
    /// The transport protocol.
    pub protocol: Protocol,

    /// The name of the IPVS scheduler.
    pub scheduler: &'static str,
    /// Scheduler-specific flags.
    pub flags: SchedulerFlags,
    /// Whether to schedule each datagram separately. UDP only.
    pub one_packet: bool,

    /// The real servers.
    pub servers: Vec<RealServerConfig>,
    /// The DNS names that stand for further real servers.
    pub named_servers: Vec<NamedServers>,
    /// The settings of a server that is added at run time. Its address is unspecified.
    ///
    /// `None` for a `virtual_server` of keepalived, in which only the real servers have checks.
    pub server_defaults: Option<RealServerConfig>,
    /// Whether a TOML service has no `check` key, and either no server or one without that key.
    /// `check = []` is such a key.
    pub omits_check: bool,
    /// The servers that an operator has added at run time. Never set by a file.
    pub added: Vec<SocketAddr>,
    /// The servers that an operator has removed at run time. Never set by a file.
    pub removed: Vec<SocketAddr>,

    /// How long an idle client stays assigned to its server, in whole seconds and at least 1.
    pub persistence: Option<Duration>,
    /// Applies persistence per client network instead of per address.
    pub granularity: Option<Granularity>,
    /// The persistence engine (`sip`), which identifies clients instead of their address.
    pub engine: Option<&'static str>,
    /// How long a drained server keeps its connections. Unlimited by default.
    pub drain: Option<Duration>,
    /// The time over which a recovered server ramps up to its full weight.
    pub slow_start: Duration,

    /// Runs when the service reaches its quorum.
    pub quorum_up: Option<ScriptCommand>,
    /// Runs when the service loses its quorum.
    pub quorum_down: Option<ScriptCommand>,
    /// Whether to send mail on quorum changes.
    pub mail: bool,

    /// The fallback that replaces all real servers while the quorum is lost.
    pub sorry_server: Option<(SocketAddr, Forwarding)>,
    /// Whether the sorry server is set to weight 0 instead of being removed when the quorum
    /// returns, so that it keeps its connections.
    pub sorry_server_inhibit: bool,
    /// Whether to run `notify_down` and `quorum_down` at shutdown.
    pub omega: bool,
    /// Whether only the VIP's holder runs the health checks.
    pub ha_suspend: bool,

    /// The minimum total weight of healthy servers.
    pub quorum: u32,
    /// The margin around `quorum`. The quorum is lost below `quorum - hysteresis`, and regained at
    /// `quorum + hysteresis`.
    pub hysteresis: u32,
    /// The minimum number of healthy servers. With fewer, the check is assumed to be broken, and
    /// all servers stay in the pool.
    pub min_up: usize,
}

impl ServiceConfig {
    /// Whether the scheduler refuses the clients of a server with weight 0, whatever its flags.
    pub fn lacks_fallback(&self) -> bool {
        self.scheduler == "dh"
    }

    /// Whether the service may receive the connections of `check`, a client check of `instance`.
    pub fn receives(&self, instance: &str, check: &TrackCheck) -> bool {
        let destination = check.address;
        let matches = |key: &ServiceKey| match key {
            ServiceKey::Address(_, own) => {
                own.ip == destination.ip() && [0, destination.port()].contains(&own.port)
            }
            ServiceKey::Mark(..) => self.vip.as_deref() == Some(instance),
        };
        check.check.method.uses_port() && self.listen.iter().any(matches)
    }

    /// Whether a real server of this address family is reached by NAT, which needs IP forwarding.
    pub fn uses_nat(&self, family: Family) -> bool {
        // Only a tunnel leads to another address family than that of the service.
        self.listen.iter().any(|key| key.family() == family)
            && self
                .server_settings()
                .any(|server| server.forwarding == Forwarding::Nat)
    }

    /// The real servers, followed by the settings of those that DNS or an operator can add.
    pub fn server_settings(&self) -> impl Iterator<Item = &RealServerConfig> {
        let named = self.named_servers.iter().map(|named| &named.settings);
        self.servers
            .iter()
            .chain(named)
            .chain(&self.server_defaults)
    }

    /// The address and forwarding method of each real server, and of the sorry server.
    pub fn destinations(&self) -> impl Iterator<Item = (SocketAddr, Forwarding)> {
        let servers = self.servers.iter();
        servers
            .map(|server| (server.address, server.forwarding))
            .chain(self.sorry_server)
    }

    /// Whether the configuration lists a server with this `address`.
    pub fn has_server(&self, address: SocketAddr) -> bool {
        self.servers.iter().any(|server| server.address == address)
    }

    /// Whether servers of `family` can be reached with `forwarding`.
    pub fn reaches_family(&self, family: Family, forwarding: Forwarding) -> bool {
        (matches!(forwarding, Forwarding::Tunnel(_)) && !self.is_synchronised)
            || self.listen.iter().all(|key| key.family() == family)
    }

    /// Checks that the service could use a server at `address` with `forwarding`.
    pub fn check_server(
        &self,
        address: SocketAddr,
        forwarding: Forwarding,
    ) -> Result<(), UnusableServer> {
        let ip = address.ip();
        if ip.is_unspecified() || ip.is_multicast() || ip == Ipv4Addr::BROADCAST {
            return Err(UnusableServer::NotUnicast);
        }
        if !self.reaches_family(Family::of(ip), forwarding) {
            return Err(match forwarding {
                Forwarding::Tunnel(_) => UnusableServer::SynchronisedFamily,
                Forwarding::Nat | Forwarding::Direct | Forwarding::Other(_) => {
                    UnusableServer::OtherFamily
                }
            });
        }

        let service_port = common_port(self.listen.iter().map(|key| match key {
            ServiceKey::Address(_, endpoint) => endpoint.port,
            // A firewall mark matches all ports.
            ServiceKey::Mark(..) => 0,
        }));
        if forwarding == Forwarding::Nat {
            if self.anycast {
                return Err(UnusableServer::AnycastNat);
            }
            if service_port.is_some() && address.port() == 0 {
                return Err(UnusableServer::NoPort);
            }
        }

        check_server_port(address.port(), service_port, forwarding)
    }

    /// Returns the group under which the service is added to IPVS: its instance, or standalone.
    pub fn group(&self) -> ServiceGroup {
        self.vip
            .clone()
            .map_or(ServiceGroup::Standalone, ServiceGroup::Instance)
    }

    /// Returns the name that keepalived would use for this service in notifications.
    pub fn keepalived_name(&self, name: &str) -> String {
        match self.listen.as_slice() {
            [ServiceKey::Address(protocol, endpoint)] => {
                keepalived_endpoint(*protocol, endpoint.ip, endpoint.port)
            }
            [ServiceKey::Mark(mark, _)] => format!("FWM {mark}"),
            // keepalived names a `virtual_server_group` without the `/tcp` that hamesh appends.
            _ => format!("[{}]:0", name.split('/').next().unwrap_or(name)),
        }
    }
}

/// Returns the only port of a service that listens on `ports`. `None` if it has several, or the
/// wildcard 0.
pub(crate) fn common_port(mut ports: impl Iterator<Item = u16>) -> Option<u16> {
    let port = ports.next()?;
    let is_common = ports.all(|other| other == port);
    (port > 0 && is_common).then_some(port)
}

/// Checks that packets for the only port of a service, if it has one, arrive at a server's `port`.
pub(crate) fn check_server_port(
    port: u16,
    service_port: Option<u16>,
    forwarding: Forwarding,
) -> Result<(), UnusableServer> {
    if let Some(service_port) = service_port
        && service_port != port
        && forwarding != Forwarding::Nat
    {
        return Err(UnusableServer::OtherPort(service_port));
    }

    Ok(())
}

/// The reason why a service cannot use a real server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum UnusableServer {
    #[error("it is not a unicast address")]
    NotUnicast,
    #[error("it has another address family than the service, and so needs a tunnel")]
    OtherFamily,
    #[error("it has another address family than the service, which IPVS refuses with `ipvs.sync`")]
    SynchronisedFamily,
    #[error("it would receive packets on port {0}, because only `nat` can change the port")]
    OtherPort(u16),
    #[error("its port is 0")]
    NoPort,
    #[error("the service's `forwarding` is `nat`, which anycast cannot use")]
    AnycastNat,
}

/// An entry of `server` whose `address` is a DNS name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedServers {
    /// The name to look up.
    pub name: ServerName,
    /// The settings of each server that the name resolves to. Its address is unspecified.
    pub settings: RealServerConfig,
}

/// Formats an endpoint as keepalived does, for example `[203.0.113.10]:tcp:80`.
pub fn keepalived_endpoint(protocol: Protocol, ip: IpAddr, port: u16) -> String {
    format!("[{ip}]:{}:{port}", protocol.to_string().to_lowercase())
}

/// A backend of a virtual service. A configuration can have tens of thousands, so large fields are
/// behind an [`Arc`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RealServerConfig {
    /// The server's address and port.
    pub address: SocketAddr,
    /// The relative share of new connections. A server with weight 0 receives none.
    pub weight: u32,
    /// The IPVS forwarding method.
    pub forwarding: Forwarding,
    /// The health checks, all of which must pass. Servers with equal checks usually share one list.
    pub checks: Arc<[Check]>,
    /// Whether a failed server is set to weight 0 instead of being removed, so that it keeps its
    /// established connections.
    pub inhibit_on_failure: bool,
    /// The connection count at which new connections stop. 0 means unlimited.
    pub upper_threshold: u32,
    /// The connection count below which new connections resume. With 0, they resume at three
    /// quarters of `upper_threshold`.
    pub lower_threshold: u32,
    /// Whether the server starts as down until its checks pass.
    pub alpha: bool,
    /// Runs when the server comes up.
    pub notify_up: Option<Arc<ScriptCommand>>,
    /// Runs when the server goes down.
    pub notify_down: Option<Arc<ScriptCommand>>,
    /// Whether to send mail on state changes.
    pub mail: bool,
    /// Whether the server receives connections only while no primary server is healthy.
    pub is_backup: bool,
    /// The SRV priority, less the lowest one of the same name. Never set by a file.
    pub srv_priority: u16,
    /// Set if the server has left the pool at run time, and is draining. Never set by a file.
    pub departure: Option<Departure>,
}

/// The reason why a real server has left its pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Departure {
    /// An operator has removed the server, or its DNS name. It is never used again.
    Removed,
    /// Its DNS name no longer lists it. It is used while no other server is healthy.
    Dropped,
}

/// The order in which a service uses its servers. Only the least tier with a healthy server
/// receives new connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tier {
    is_dropped: bool,
    is_backup: bool,
    srv_priority: u16,
}

impl Tier {
    /// The tier of the servers that are used first.
    pub const PRIMARY: Self = Self {
        is_dropped: false,
        is_backup: false,
        srv_priority: 0,
    };
}

impl RealServerConfig {
    /// The server's place in the order of use.
    pub fn tier(&self) -> Tier {
        Tier {
            is_dropped: self.is_dropped(),
            is_backup: self.is_backup,
            srv_priority: self.srv_priority,
        }
    }

    /// Whether the server has left the pool with [`Departure::Dropped`].
    pub fn is_dropped(&self) -> bool {
        self.departure == Some(Departure::Dropped)
    }

    /// Whether the server has left the pool with [`Departure::Removed`].
    pub fn is_removed(&self) -> bool {
        self.departure == Some(Departure::Removed)
    }

    /// Iterates over `notify_up` and `notify_down`.
    pub fn notify_scripts(&self) -> impl Iterator<Item = &ScriptCommand> {
        self.notify_up
            .as_deref()
            .into_iter()
            .chain(self.notify_down.as_deref())
    }
}

impl Default for RealServerConfig {
    fn default() -> Self {
        Self {
            address: SocketAddr::from(([0, 0, 0, 0], 0)),
            weight: 1,
            forwarding: Forwarding::Nat,
            checks: Arc::default(),
            inhibit_on_failure: false,
            upper_threshold: 0,
            lower_threshold: 0,
            alpha: false,
            notify_up: None,
            notify_down: None,
            mail: false,
            is_backup: false,
            srv_priority: 0,
            departure: None,
        }
    }
}

/// The `[health]` section, which controls how directors share check results.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HealthConfig {
    /// The number of directors that check each server in addition to the VIP's holder, 1 to 16.
    pub observers: usize,
    /// The number of reports needed to mark a server down without a local result, 1 to `observers`.
    pub min_agreement: usize,
}

impl Default for HealthConfig {
    fn default() -> Self {
        Self {
            observers: 3,
            min_agreement: 2,
        }
    }
}

/// The `[ipvs]` section.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IpvsConfig {
    /// Connection synchronisation, if enabled.
    pub sync: Option<IpvsSyncConfig>,
    /// Idle timeouts of connections.
    pub timeouts: IpvsTimeouts,
    /// Whether to remove all IPVS services at startup, including those of other programs.
    pub flush: bool,
}

/// Settings of the kernel's IPVS sync daemon.
///
/// The daemon replicates connections to other directors, so that they survive a failover.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IpvsSyncConfig {
    /// The interface for sync messages.
    pub interface: String,
    /// The instance whose holder sends connections, while the other directors receive them. With
    /// `None`, all directors do both.
    pub vip: Option<String>,
    /// The sync ID by which receivers filter messages.
    pub id: u8,
    /// The maximum message size in bytes. The default is derived from the MTU.
    pub maxlen: Option<u16>,
    /// The multicast group. Defaults to 224.0.0.81.
    pub group: Option<IpAddr>,
    /// The UDP port. Defaults to 8848.
    pub port: Option<u16>,
    /// The multicast TTL. Defaults to 1.
    pub ttl: Option<u8>,
}
