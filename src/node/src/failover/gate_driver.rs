//! Applies [`FenceOp`]s to the gate and the lease record, and keeps the gate intact between them.

use super::fault_injection::kill_point;
use hamesh_config::{Config, InstanceConfig, ServiceConfig};
use hamesh_director::{FenceOp, Hold, HostError};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_gate::{Gate, GateConfig, GateError, ServiceEndpoint, VirtualMac};
use hamesh_kernel::clock::lease_now;
use hamesh_kernel::record_file::RecordFile;
use hamesh_kernel::socket::register_descriptor;
use hamesh_mesh::transport::lease_address;
use hamesh_model::ipvs::ServiceKey;
use hamesh_state::codec::FormatLevel;
use hamesh_state::command::GroupDefinition;
use std::cell::OnceCell;
use std::collections::{BTreeSet, HashSet};
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;
use tokio::io::unix::AsyncFd;
use tokio::time::{Instant, sleep_until};

/// The time between two checks of a gate that other processes can change.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const REPAIR_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The capabilities of a director's gate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GateStatus {
    Enabled {
        /// Other processes cannot change it (Linux 6.9).
        persistent: bool,
        /// It also filters gratuitous ARP and neighbour advertisements (Linux 5.16).
        fences_packet_sockets: bool,
    },
    /// Fault injection has disabled the gate.
    Disabled,
}

/// Owns the gate and the lease record on the lease thread.
pub(super) struct GateDriver {
    /// `None` after a clean stop, or if fault injection has disabled the gate.
    monitored: Option<MonitoredGate>,
    status: GateStatus,
    record: RecordFile,
    /// The deadline of the last successful [`FenceOp::Arm`].
    armed_until: LeaseInstant,
    /// Keeps a lasting failure of [`Gate::adapt`] from being logged at every renewal.
    has_failed_to_adapt: bool,
}

/// A gate, and the sources of the external changes that can break it.
struct MonitoredGate {
    gate: Gate,
    /// The addresses of [`Gate::held`]. Built on first use, and discarded when the gate changes.
    held_addresses: OnceCell<HashSet<IpAddr>>,
    /// Becomes readable when the wall clock is set, after which the gate must be armed again.
    clock_step: AsyncFd<OwnedFd>,
    /// When to check and repair the gate next. `None` if other processes cannot change it.
    check_at: Option<Instant>,
}

impl GateDriver {
    pub(super) fn new(gate: Option<Gate>, record: RecordFile) -> io::Result<Self> {
        let status = match &gate {
            Some(gate) => GateStatus::Enabled {
                persistent: gate.is_persistent(),
                fences_packet_sockets: gate.fences_packet_sockets(),
            },
            None => GateStatus::Disabled,
        };

        Ok(Self {
            monitored: gate.map(MonitoredGate::new).transpose()?,
            status,
            record,
            armed_until: LeaseInstant::default(),
            has_failed_to_adapt: false,
        })
    }

    /// The format level of the files that pass to the next process.
    pub(super) fn format_level(&self) -> FormatLevel {
        self.record.level()
    }

    /// Converts the lease record to `level`. A failure is logged.
    pub(super) fn set_format_level(&mut self, level: FormatLevel) {
        if let Err(error) = self.record.set_level(level) {
            tracing::warn!(%error, level, "cannot convert the lease record");
        }
    }

    pub(super) fn status(&self) -> GateStatus {
        self.status
    }

    /// Performs `op`. Blocks until the kernel has applied it.
    ///
    /// The kill points let tests crash the process between the steps of a sequence.
    pub(super) fn apply(&mut self, op: &FenceOp) -> Result<(), HostError> {
        match op {
            FenceOp::WriteRecord(record) => {
                kill_point("record", 1);
                self.record.write(record.as_ref()).map_err(HostError::new)?;
                kill_point("record", 2);
            }
            FenceOp::Arm(deadline) => self.arm(*deadline)?,
            FenceOp::Open(holds) => {
                kill_point("claim", 2);
                self.update(|gate| gate.hold(&definitions(holds)))?;
                kill_point("claim", 3);
            }
            FenceOp::Close(holds) => {
                kill_point("release", 1);
                self.update(|gate| gate.release(&definitions(holds)))?;
                kill_point("release", 2);
            }
            FenceOp::CloseAll => self.update(Gate::close)?,
            FenceOp::Amend { before, after } => {
                self.update(|gate| gate.amend(before, &after.definitions))?;
            }
            FenceOp::Configure(configs) => {
                let configs: Vec<&Config> = configs.iter().map(AsRef::as_ref).collect();
                let definitions: Vec<_> = configs
                    .iter()
                    .flat_map(|config| config.definitions())
                    .collect();
                self.update(|gate| gate.reconfigure(&definitions, &gate_config(&configs)))?;
            }
            FenceOp::RefreshInterfaces => self.update(Gate::interfaces_changed)?,
            FenceOp::SetNoAccept(addresses) => self.update(|gate| gate.set_no_accept(addresses))?,
            FenceOp::SetDirectorMacs(macs) if macs.is_complete => {
                self.update(|gate| gate.set_director_macs(&macs.known))?;
            }
            FenceOp::SetDirectorMacs(macs) => {
                self.update(|gate| gate.add_director_macs(&macs.known))?;
            }
        }
        Ok(())
    }

    /// Lets the gate pass the held addresses until `deadline`.
    fn arm(&mut self, deadline: LeaseInstant) -> Result<(), HostError> {
        self.update(|gate| match gate.arm(deadline) {
            // A stall during the update has closed the gate, but the lease may still be valid.
            // Waiting for the next renewal would turn that stall into an outage.
            Err(GateError::Late) => gate.arm(deadline),
            result => result,
        })?;
        self.armed_until = deadline;
        // Arming has checked the gate.
        if let Some(monitored) = &mut self.monitored
            && let Some(check_at) = &mut monitored.check_at
        {
            *check_at = Instant::now() + CHECK_INTERVAL;
        }

        // A standby has no record. Any other failure only makes a restart cause a failover.
        self.record.write_deadline(deadline).ok();

        self.adapt();
        Ok(())
    }

    /// Adapts the rules to the held groups and to the host's flowtables. After a failure the
    /// previous rules stay in effect.
    fn adapt(&mut self) {
        let result = self.update(Gate::adapt);
        if let Err(error) = &result
            && !self.has_failed_to_adapt
        {
            tracing::warn!(%error, "cannot adapt the gate's rules");
        }
        self.has_failed_to_adapt = result.is_err();
    }

    /// Applies `change` to the gate. Succeeds without effect if there is no gate.
    fn update(
        &mut self,
        change: impl FnOnce(&mut Gate) -> Result<(), GateError>,
    ) -> Result<(), HostError> {
        let Some(monitored) = &mut self.monitored else {
            return Ok(());
        };

        monitored.held_addresses.take();
        change(&mut monitored.gate).map_err(HostError::new)
    }

    /// Whether a gratuitous ARP or neighbour advertisement for `address` may be sent now.
    ///
    /// The gate alone does not suffice. It cannot filter these packets before Linux 5.16, and it
    /// passes a delayed one for an address that has left the configuration meanwhile.
    pub(super) fn may_announce(&self, address: IpAddr) -> bool {
        match &self.monitored {
            Some(monitored) => {
                let held = monitored.held_addresses();
                is_open(held, self.armed_until, lease_now(), address)
            }
            None => self.status == GateStatus::Disabled,
        }
    }

    pub(super) fn take_gate(&mut self) -> Option<Gate> {
        self.monitored.take().map(|monitored| monitored.gate)
    }

    /// Waits for a step of the wall clock or the next check of the gate, and handles it. Cancel safe.
    pub(super) async fn maintain(&mut self) {
        let Some(MonitoredGate {
            gate,
            clock_step,
            check_at,
            ..
        }) = &mut self.monitored
        else {
            return std::future::pending().await;
        };

        tokio::select! {
            Ok(mut ready) = clock_step.readable() => {
                ready.clear_ready();
                if let Err(error) = gate.rearm_wall_clock() {
                    tracing::warn!(%error, "cannot rearm the gate after a wall clock step");
                }
            }
            () = sleep_until(check_at.unwrap_or_else(Instant::now)), if check_at.is_some() => {
                let delay = repair(gate);
                *check_at = Some(Instant::now() + delay);
            }
        }
    }
}

impl MonitoredGate {
    fn new(gate: Gate) -> io::Result<Self> {
        Ok(Self {
            clock_step: register_descriptor(gate.wall_clock().try_clone_to_owned()?)?,
            check_at: (!gate.is_persistent()).then(Instant::now),
            gate,
            held_addresses: OnceCell::new(),
        })
    }

    fn held_addresses(&self) -> &HashSet<IpAddr> {
        self.held_addresses.get_or_init(|| {
            let groups = self.gate.held().iter();
            groups.flat_map(|group| &group.addresses).copied().collect()
        })
    }
}

/// Rewrites the gate if another process has changed it. Returns the time until the next check.
fn repair(gate: &mut Gate) -> Duration {
    let result = match gate.is_intact() {
        Ok(true) => Ok(()),
        Ok(false) => gate.repair(),
        Err(error) => Err(error),
    };

    match result {
        Ok(()) => {}
        Err(GateError::Late) => tracing::warn!("the gate stays closed until the next renewal"),
        Err(error) => {
            tracing::error!(%error, "cannot restore the gate; retrying");
            return REPAIR_RETRY_INTERVAL;
        }
    }
    CHECK_INTERVAL
}

/// Whether `address` is `held`, and the lease that ends at `deadline` is valid.
fn is_open(
    held: &HashSet<IpAddr>,
    deadline: LeaseInstant,
    now: LeaseInstant,
    address: IpAddr,
) -> bool {
    !now.reached(deadline) && held.contains(&address)
}

fn definitions(holds: &[Hold]) -> Vec<GroupDefinition> {
    holds
        .iter()
        .flat_map(|hold| hold.definitions.clone())
        .collect()
}

/// The interfaces, endpoints and marks that the gate needs in order to guard all of `configs`.
pub(super) fn gate_config(configs: &[&Config]) -> GateConfig {
    let instances = || configs.iter().flat_map(|config| config.instances.values());
    let vrrp_interfaces: BTreeSet<_> = instances()
        .filter(|instance| instance.uses_vrrp())
        .flat_map(InstanceConfig::required_interfaces)
        .collect();
    let virtual_macs = instances()
        .filter(|instance| instance.priority.is_some())
        .flat_map(|instance| {
            instance.macvlans().into_iter().map(|device| VirtualMac {
                instance: instance.definition(),
                device: device.name.to_owned(),
            })
        });
    let mesh_endpoints = configs
        .iter()
        .flat_map(|config| config.node.address.listen())
        .flat_map(|mesh| [mesh, lease_address(mesh)]);

    let mut service_marks = BTreeSet::new();
    let mut service_endpoints = BTreeSet::new();
    for service in configs.iter().flat_map(|config| leased_services(config)) {
        for key in &service.listen {
            match *key {
                ServiceKey::Mark(mark, _) => {
                    service_marks.insert(mark.get());
                }
                ServiceKey::Address(protocol, endpoint) if service.vip.is_none() => {
                    service_endpoints.insert(ServiceEndpoint {
                        protocol: protocol as u8,
                        address: (endpoint.ip, endpoint.port).into(),
                    });
                }
                // The rules for its VIP cover this service.
                ServiceKey::Address(..) => {}
            }
        }
    }

    GateConfig {
        mesh_endpoints: mesh_endpoints.collect(),
        service_marks,
        service_endpoints,
        local_services: local_endpoints(configs),
        vrrp_interfaces: vrrp_interfaces.into_iter().map(str::to_owned).collect(),
        virtual_macs: virtual_macs.collect(),
        exempt_addresses: exempt_addresses(instances()),
    }
}

/// The services of `configs` for which this host is a real server.
fn local_endpoints(configs: &[&Config]) -> BTreeSet<ServiceEndpoint> {
    /// TCP, UDP, ESP, AH and SCTP.
    const IPVS_PROTOCOLS: &[u8] = &[6, 17, 50, 51, 132];

    let mut endpoints = BTreeSet::new();
    for service in configs.iter().flat_map(|config| config.local_services()) {
        let address = (service.vip, service.port).into();
        let protocols = match service.protocol {
            Some(protocol) => &[protocol as u8],
            None => IPVS_PROTOCOLS,
        };
        for &protocol in protocols {
            endpoints.insert(ServiceEndpoint { protocol, address });
        }
    }
    endpoints
}

/// The services of `config`, except those whose instance serves without a quorum.
fn leased_services(config: &Config) -> impl Iterator<Item = &ServiceConfig> {
    config.services.values().filter(|service| {
        let instance = service
            .vip
            .as_ref()
            .and_then(|vip| config.instances.get(vip));
        !instance.is_some_and(|instance| instance.serves_without_quorum)
    })
}

/// The addresses that the gate passes without a lease, because their instance needs no quorum.
///
/// During a reload, an address stays fenced if either configuration needs a lease for it.
fn exempt_addresses<'a>(instances: impl Iterator<Item = &'a InstanceConfig>) -> BTreeSet<IpAddr> {
    let mut exempt = BTreeSet::new();
    let mut fenced = BTreeSet::new();
    for instance in instances {
        let addresses = if instance.serves_without_quorum {
            &mut exempt
        } else {
            &mut fenced
        };
        addresses.extend(instance.definition().addresses);
    }

    &exempt - &fenced
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_held_addresses_are_announced_and_only_until_the_deadline() {
        let [vip, released] = [10, 11].map(|host| IpAddr::from([10, 9, 0, host]));
        let held = HashSet::from([vip]);
        let now = LeaseInstant::default();
        let deadline = now + Duration::from_secs(1);
        assert!(is_open(&held, deadline, now, vip));
        assert!(!is_open(&HashSet::new(), deadline, now, vip));
        assert!(!is_open(&held, deadline, now, released));
        assert!(!is_open(&held, deadline, deadline, vip));
    }
}
