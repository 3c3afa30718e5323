//! The client that reads and changes the kernel's IPVS services, timeouts and sync daemons.

use super::attribute::Writer;
use super::codec::{self, ServerEntry, ServiceEntry, command};
use super::genetlink::{GenlSocket, Rejection, Request};
use super::sync_daemon::{SyncDaemon, SyncRole};
use crate::error::KernelError;
use crate::sysctl;
use hamesh_model::ipvs::IpvsTimeouts;
use hamesh_model::ipvs::{
    Change, Endpoint, Forwarding, MAGLEV, MaglevEntry, MaglevLayout, RealServer, Scope,
    ServerStats, Service, ServiceKey, ServiceStats, Settings, Table,
};
use hamesh_state::address::Family;
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU32;

/// The number of changes per system call. This amortises the call, and still completes within
/// milliseconds.
pub const BATCH_SIZE: usize = 256;
/// `IPVS_GENL_VERSION`.
const GENL_VERSION: u8 = 1;
/// A service that is added and removed again for a side effect. Its firewall mark is unused.
const PLACEHOLDER_SERVICE: ServiceKey = ServiceKey::Mark(NonZeroU32::MAX, Family::V4);
/// The server of [`PLACEHOLDER_SERVICE`], at a documentation address (RFC 5737).
const PLACEHOLDER_SERVER: Endpoint = Endpoint {
    ip: IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    port: 0,
};

/// A client for the IPVS table of the network namespace in which it was opened.
///
/// All methods block. They fail if the kernel rejects a request or its reply cannot be decoded.
#[derive(Debug)]
pub struct Ipvs {
    socket: GenlSocket,
}

impl Ipvs {
    /// Opens the netlink socket. Fails with `NotFound` if the kernel has no IPVS.
    pub fn open() -> Result<Self, KernelError> {
        GenlSocket::open("IPVS", GENL_VERSION)
            .map(|socket| Self { socket })
            .map_err(|error| KernelError::new("open IPVS", error))
    }

    /// Lists all services, without their servers.
    pub fn services(&mut self) -> Result<Vec<ServiceEntry>, KernelError> {
        let services = self.socket.dump(
            command::GET_SERVICE,
            Writer::default(),
            codec::decode_service,
        );
        services.map_err(|error| KernelError::new("list IPVS services", error))
    }

    /// Lists the servers of a service, the most recently added first. The list is empty if the
    /// service does not exist.
    pub fn servers(&mut self, key: &ServiceKey) -> Result<Vec<ServerEntry>, KernelError> {
        let decode = |bytes: &[u8]| codec::decode_server(bytes, key.family());
        let servers = self
            .socket
            .dump(command::GET_DEST, codec::encode_key(key), decode);
        servers.map_err(|error| {
            KernelError::new(format!("list the servers of IPVS service {key}"), error)
        })
    }

    /// Reads the services in `scope`, with their servers.
    pub fn table(&mut self, scope: &Scope) -> Result<Table, KernelError> {
        let mut table = Table::new();
        self.visit_services(scope, |key, service, _| {
            table.insert(key, service);
            true
        })?;
        Ok(table)
    }

    /// Reads the services in `scope` one at a time, for as long as `visit` returns true. Returns
    /// whether it always did.
    pub fn visit_services(
        &mut self,
        scope: &Scope,
        mut visit: impl FnMut(ServiceKey, Service, ServiceStats) -> bool,
    ) -> Result<bool, KernelError> {
        for ServiceEntry {
            key,
            settings,
            traffic,
        } in self.services()?
        {
            if !scope.contains(&key) {
                continue;
            }

            let servers = self.servers(&key)?;
            let server_stats = servers.iter().map(|entry| ServerStats {
                endpoint: entry.endpoint,
                connections: entry.connections,
                traffic: entry.traffic,
            });
            let stats = ServiceStats::new(traffic, server_stats.collect());

            let service = assemble_service(settings, &servers);
            if !visit(key, service, stats) {
                return Ok(false);
            }
        }

        Ok(true)
    }

    /// Applies `changes` in order and returns the errors. A failed change does not stop later ones.
    pub fn apply(&mut self, changes: &[Change]) -> Vec<KernelError> {
        let mut failures = Vec::new();
        for batch in changes.chunks(BATCH_SIZE) {
            let requests = batch.iter().map(codec::encode_change).collect();
            match self.socket.execute_batch(requests) {
                Ok(errors) => {
                    for Rejection { index, error } in errors {
                        failures.push(match batch.get(index) {
                            Some(change) => KernelError::new(change, error),
                            None => KernelError::new("change IPVS", error),
                        });
                    }
                }
                Err(error) => failures.push(KernelError::new("change IPVS", error)),
            }
        }

        failures
    }

    fn apply_one(&mut self, change: Change) -> Result<(), KernelError> {
        self.apply(&[change]).pop().map_or(Ok(()), Err)
    }

    /// Loads a scheduler's kernel module by adding and removing a service with an unused firewall
    /// mark.
    pub fn load_scheduler(&mut self, scheduler: &str) -> Result<(), KernelError> {
        self.apply_one(Change::AddService(
            PLACEHOLDER_SERVICE,
            Settings::new(scheduler),
        ))?;
        self.apply_one(Change::RemoveService(PLACEHOLDER_SERVICE))
    }

    /// Makes the kernel expire the connections and UDP flows of all servers that have been removed,
    /// in the background.
    ///
    /// Linux 5.9 and later start that work when a server is removed while `expire_nodest_conn` is
    /// set. The sysctl must not stay set: connections would then no longer survive a short removal
    /// of their server or service. This sets it only for the removal of a placeholder. `scheduler`
    /// is any loaded scheduler.
    pub fn expire_connections_of_removed_servers(
        &mut self,
        scheduler: &str,
    ) -> Result<(), KernelError> {
        const SYSCTL: &str = "expire_nodest_conn";

        self.apply_one(Change::AddService(
            PLACEHOLDER_SERVICE,
            Settings::new(scheduler),
        ))?;
        let added = self.apply_one(Change::AddServer(
            PLACEHOLDER_SERVICE,
            PLACEHOLDER_SERVER,
            RealServer::new(Forwarding::Direct, 0),
        ));

        // Errors are held back until the placeholder has been removed and the sysctl restored.
        let enabled = sysctl::replace_ipvs_flag(SYSCTL, true);
        let removed = self.apply_one(Change::RemoveService(PLACEHOLDER_SERVICE));
        let was_set = enabled?;
        sysctl::replace_ipvs_flag(SYSCTL, was_set)?;

        added.and(removed)
    }

    /// Removes all services, including those of other programs.
    pub fn flush(&mut self) -> Result<(), KernelError> {
        self.execute(command::FLUSH, Writer::default(), "flush IPVS")
    }

    /// Reads the connection timeouts.
    pub fn timeouts(&mut self) -> Result<IpvsTimeouts, KernelError> {
        let reply = self.socket.query(command::GET_CONFIG, Writer::default());
        let timeouts = reply.and_then(|reply| codec::decode_timeouts(&reply.attributes));
        timeouts.map_err(|error| KernelError::new("read IPVS timeouts", error))
    }

    /// Sets the connection timeouts. A value of zero leaves that timeout unchanged.
    pub fn set_timeouts(&mut self, timeouts: IpvsTimeouts) -> Result<(), KernelError> {
        let attributes = codec::encode_timeouts(timeouts);
        self.execute(command::SET_CONFIG, attributes, "set IPVS timeouts")
    }

    /// Lists the running sync daemons.
    pub fn sync_daemons(&mut self) -> Result<Vec<SyncDaemon>, KernelError> {
        let daemons = self.socket.dump(
            command::GET_DAEMON,
            Writer::default(),
            codec::decode_sync_daemon,
        );
        daemons.map_err(|error| KernelError::new("list IPVS sync daemons", error))
    }

    /// Starts a sync daemon. Fails with `AlreadyExists` if one with the same role is running.
    pub fn start_sync(&mut self, daemon: &SyncDaemon) -> Result<(), KernelError> {
        let operation = format!(
            "start the IPVS sync daemon ({}) on {}",
            daemon.role, daemon.interface
        );
        self.execute(
            command::NEW_DAEMON,
            codec::encode_sync_daemon(daemon),
            &operation,
        )
    }

    /// Stops the sync daemon with this role, if it is running.
    pub fn stop_sync(&mut self, role: SyncRole) -> Result<(), KernelError> {
        let operation = format!("stop the IPVS sync daemon ({role})");
        let result = self.execute(
            command::DEL_DAEMON,
            codec::encode_sync_role(role),
            &operation,
        );
        result.or_else(|error| error.ignore(&[libc::ESRCH]))
    }

    /// Sends a command that has no reply. `operation` describes it in the error.
    fn execute(
        &mut self,
        command: u8,
        attributes: Writer,
        operation: &str,
    ) -> Result<(), KernelError> {
        let failed = |error| KernelError::new(operation, error);
        let mut failures = self
            .socket
            .execute_batch(vec![Request {
                command,
                attributes,
            }])
            .map_err(failed)?;

        match failures.pop() {
            Some(rejection) => Err(failed(rejection.error)),
            None => Ok(()),
        }
    }
}

/// Combines a service's settings with its `servers`, which are in the order of [`Ipvs::servers`].
fn assemble_service(settings: Settings, servers: &[ServerEntry]) -> Service {
    // Maglev's lookup table depends on the order in which the servers were added.
    let weights = servers.iter().rev().map(|entry| MaglevEntry {
        endpoint: entry.endpoint,
        last_weight: entry.server.weight,
    });
    let layout = (settings.scheduler == MAGLEV).then(|| MaglevLayout(weights.collect()));

    let servers = servers
        .iter()
        .map(|entry| (entry.endpoint, entry.server))
        .collect();
    Service {
        layout,
        ..Service::new(settings, servers)
    }
}
