//! Finds and verifies the address that an operator chooses as the tie-breaker.

use hamesh_config::{Config, Disk, FileSource, InstanceConfig, InterfaceAddress};
use hamesh_fencing::tie_breaker::Defect;
use hamesh_kernel::link;
use hamesh_kernel::neighbour::NeighbourTables;
use hamesh_kernel::socket::LanSearch;
use hamesh_model::address::Mac;
use hamesh_state::address::Family;
use hamesh_state::command::TieBreakerChoice;
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use tokio::task::spawn_blocking;

/// Why an address cannot be the tie-breaker.
#[derive(Debug, thiserror::Error)]
pub enum TieBreakerError {
    #[error(
        "a tie-breaker needs a VIP in the mode `vrrp` that this node can hold. Add this node to \
         its `priority`, or use a witness or power fencing"
    )]
    NoLan,
    #[error(
        "this node has no gateway that can be the tie-breaker on the LAN where VRRP runs \
         ({interfaces}). Name the address of a router, switch or other host there, or use a \
         witness"
    )]
    NoGateway { interfaces: String },
    #[error("{0} belongs to the cluster. Choose a host that stays up when either director fails")]
    OwnAddress(IpAddr),
    #[error(
        "{address} is not on the LAN where VRRP runs ({interfaces}). Choose a host there, or use a \
         witness"
    )]
    OffLan { address: IpAddr, interfaces: String },
    #[error("{address} does not answer ARP or NDP on {interface}. Choose another host")]
    Silent { address: IpAddr, interface: String },
    #[error("tested from {node}, {address} {defect}. {}", defect_advice(*defect))]
    Defective {
        node: String,
        address: IpAddr,
        defect: Defect,
    },
    #[error("cannot test {address} from {node}: {cause}. Try again")]
    Untested {
        node: String,
        address: IpAddr,
        cause: String,
    },
    #[error("cannot probe the LAN: {0}")]
    Probe(#[from] io::Error),
}

/// The next step for the operator of a pair whose tie-breaker has `defect`.
pub fn defect_advice(defect: Defect) -> &'static str {
    match defect {
        Defect::Silent => {
            "Check that host and this node's switch port, or choose another with `hamesh pair \
             tie-breaker ADDRESS`"
        }
        Defect::OnDirector => "Choose a host that stays up when either director fails",
        Defect::Gaps | Defect::Slow => {
            "Check that host's load and its limit for ARP or NDP, or choose another with `hamesh \
             pair tie-breaker ADDRESS`"
        }
        Defect::BeaconsLost => {
            "Let the switch forward broadcasts with EtherType 0x88b5 between the directors, or use \
             a witness"
        }
    }
}

/// The known addresses of the cluster's members, none of which can be the tie-breaker.
#[derive(Default)]
pub struct MemberAddresses {
    pub ips: BTreeSet<IpAddr>,
    /// The members' MACs. A probe answered by one of them has found a further address of a member.
    pub macs: BTreeSet<Mac>,
}

/// Returns `requested`, or else the gateway of a LAN where VRRP runs, once it has answered a probe.
/// Needs `CAP_NET_RAW`.
///
/// `new_search` has the arguments of [`LanSearch::new`].
pub async fn choose_tie_breaker(
    config: &Config,
    choice: TieBreakerChoice,
    members: &MemberAddresses,
    new_search: impl FnOnce(&str, IpAddr) -> LanSearch,
) -> Result<IpAddr, TieBreakerError> {
    let instances: Vec<_> = config
        .instances
        .values()
        .filter(|instance| instance.priority.is_some() && instance.uses_vrrp())
        .collect();
    if instances.is_empty() {
        return Err(TieBreakerError::NoLan);
    }

    let vips = config.vips();
    let address = match choice {
        TieBreakerChoice::Address(address) => address,
        TieBreakerChoice::Gateway => find_gateway(&instances, &vips).await?,
    };

    let own_addresses = spawn_blocking(|| Disk.interface_addresses())
        .await
        .map_err(io::Error::from)?;
    let is_local = own_addresses
        .iter()
        .any(|own| own.address.addr() == address);
    if is_local || vips.contains(&address) || members.ips.contains(&address) {
        return Err(TieBreakerError::OwnAddress(address));
    }

    let instance = instances
        .iter()
        .find(|instance| is_on_lan(instance, &own_addresses, address))
        .ok_or_else(|| TieBreakerError::OffLan {
            address,
            interfaces: describe_interfaces(&instances),
        })?;
    let source = own_addresses
        .iter()
        .filter(|own| own.interface == instance.interface)
        .map(|own| own.address.addr())
        .find(|source| Family::of(*source) == Family::of(address) && !vips.contains(source));

    // An interface with only a link-local address cannot be checked here. `hamesh status` reports
    // the result later.
    if let Some(source) = source {
        let search = new_search(&instance.interface, source);
        verify_by_probe(search, address, members).await?;
    }
    Ok(address)
}

/// Probes `address`, and fails unless a host outside the cluster answers.
async fn verify_by_probe(
    search: LanSearch,
    address: IpAddr,
    members: &MemberAddresses,
) -> Result<(), TieBreakerError> {
    let interface = search.interface().to_owned();
    let probe = spawn_blocking(move || search.find_responder(&[address].into()));
    match probe.await.map_err(io::Error::from)?? {
        None => Err(TieBreakerError::Silent { address, interface }),
        Some((_, mac)) if members.macs.contains(&mac) => Err(TieBreakerError::OwnAddress(address)),
        Some(_) => Ok(()),
    }
}

/// Returns the first gateway that is on the LAN of one of `instances` and is not itself a VIP.
async fn find_gateway(
    instances: &[&InstanceConfig],
    vips: &BTreeSet<IpAddr>,
) -> Result<IpAddr, TieBreakerError> {
    let (links, _) = link::connect()?;
    let tables = NeighbourTables::read(&links)
        .await
        .map_err(io::Error::other)?;

    for gateway in tables.gateways {
        let is_on_vrrp_interface = instances.iter().any(|instance| {
            instance.interface == gateway.device && instance.family == Family::of(gateway.address)
        });
        if is_on_vrrp_interface && !vips.contains(&gateway.address) {
            return Ok(gateway.address);
        }
    }
    Err(TieBreakerError::NoGateway {
        interfaces: describe_interfaces(instances),
    })
}

/// Lists the interfaces of the advertisements, such as "IPv4 on eth0, IPv6 on eth1".
fn describe_interfaces(instances: &[&InstanceConfig]) -> String {
    let describe = |instance: &&InstanceConfig| match instance.family {
        Family::V4 => format!("IPv4 on {}", instance.interface),
        Family::V6 => format!("IPv6 on {}", instance.interface),
    };
    let descriptions: BTreeSet<_> = instances.iter().map(describe).collect();
    Vec::from_iter(descriptions).join(", ")
}

/// Whether `host` is on the LAN of `instance`, given this machine's `own` addresses. The running
/// director applies the same rule in [`hamesh_director::LanView::port_to`].
fn is_on_lan(instance: &InstanceConfig, own: &[InterfaceAddress], host: IpAddr) -> bool {
    let is_in_subnet = own
        .iter()
        .any(|own| own.interface == instance.interface && own.address.contains(&host));
    instance.family == Family::of(host) && (is_in_subnet || instance.is_beside_vips(host))
}
