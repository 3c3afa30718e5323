//! The host-specific settings of the gate.

use hamesh_state::command::GroupDefinition;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

/// The settings that the gate needs besides the VIP groups.
///
/// The named interfaces need not exist yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GateConfig {
    /// The interfaces that send advertisements. Frames from packet sockets are fenced on them.
    pub vrrp_interfaces: Vec<String>,
    /// The virtual MAC device of each instance that has one. The whole device is fenced with its
    /// instance.
    pub virtual_macs: Vec<VirtualMac>,
    /// The local UDP endpoints of the mesh, which are exempted from source NAT to a VIP.
    pub mesh_endpoints: Vec<SocketAddr>,
    /// The firewall marks of IPVS services. Marked packets are only delivered while the gate is
    /// armed.
    pub service_marks: BTreeSet<u32>,
    /// The IPVS services that belong to no VIP group. Their packets are only delivered while the
    /// gate is armed.
    pub service_endpoints: BTreeSet<ServiceEndpoint>,
    /// The services on VIPs for which this host is a direct-routing real server. Their packets need
    /// no lease if [another director](crate::Gate::set_director_macs) forwards them, and neither
    /// do the replies.
    pub local_services: BTreeSet<ServiceEndpoint>,
    /// The anycast addresses that are served even without a lease. The gate ignores them, whether
    /// or not they are held.
    pub exempt_addresses: BTreeSet<IpAddr>,
}

impl GateConfig {
    /// The VIPs of [`Self::local_services`].
    pub(super) fn localnode_addresses(&self) -> BTreeSet<IpAddr> {
        let services = self.local_services.iter();
        services.map(|service| service.address.ip()).collect()
    }

    /// Whether `group` has addresses, and the gate ignores all of them.
    pub(super) fn is_exempt(&self, group: &GroupDefinition) -> bool {
        !group.addresses.is_empty()
            && group
                .addresses
                .iter()
                .all(|address| self.exempt_addresses.contains(address))
    }

    /// The interfaces on which the frames of packet sockets are fenced.
    pub(super) fn egress_interfaces(&self) -> BTreeSet<String> {
        let mut names: BTreeSet<_> = self.vrrp_interfaces.iter().cloned().collect();
        names.extend(self.virtual_macs.iter().map(|mac| mac.device.clone()));
        names
    }
}

/// The device that carries the virtual MAC address of a VRRP instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VirtualMac {
    /// The instance that the device belongs to.
    pub instance: GroupDefinition,
    /// The name of the device.
    pub device: String,
}

/// The destination that selects the packets of an IPVS service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceEndpoint {
    /// The IP protocol number, such as 6 for TCP.
    pub protocol: u8,
    /// The address and port. Port 0 stands for all ports.
    pub address: SocketAddr,
}
