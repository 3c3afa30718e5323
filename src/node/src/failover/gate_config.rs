//! Derives the gate's configuration from that of the node.

use hamesh_config::{Config, InstanceConfig, ServiceConfig};
use hamesh_gate::{GateConfig, ServiceEndpoint, VirtualMac};
use hamesh_mesh::transport::lease_address;
use hamesh_model::ipvs::ServiceKey;
use std::collections::BTreeSet;
use std::net::IpAddr;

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
