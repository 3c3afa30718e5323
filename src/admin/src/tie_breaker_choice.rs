//! Finds and verifies the address that an operator chooses as the tie-breaker.

use hamesh_config::{Config, Disk, FileSource, InterfaceAddress};
use hamesh_fencing::tie_breaker::Defect;
use hamesh_kernel::link;
use hamesh_kernel::neighbour::{Gateway, NeighbourTables};
use hamesh_kernel::socket::LanSearch;
use hamesh_model::address::Mac;
use hamesh_node::failover::tie_breaker_lan::{
    LanKind, TieBreakerLan, find_lan, is_link_local, vrrp_instances,
};
use hamesh_state::address::Family;
use hamesh_state::codec::{FormatLevel, TIE_BREAKER_LAN_LEVEL};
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
        "this node has no gateway that can be the tie-breaker where VRRP runs or the VIPs are \
         ({interfaces}). Name the address of a router, switch or other host there, or use a \
         witness{}",
        describe_other_gateway(other.as_ref())
    )]
    NoGateway {
        interfaces: String,
        /// A gateway that the operator could name. It has not been probed.
        other: Option<Gateway>,
    },
    #[error("{0} belongs to the cluster. Choose a host that stays up when either director fails")]
    OwnAddress(IpAddr),
    #[error(
        "{0} is on no LAN of this node. Choose a host in a subnet of both directors, or use a \
         witness"
    )]
    OffLan(IpAddr),
    #[error(
        "{0} is link-local, so it can be the tie-breaker only where VRRP runs in its address \
         family. Name another address of that host"
    )]
    LinkLocal(IpAddr),
    #[error(
        "{address} is on {interface}, where VRRP does not run for its address family. Such a \
         tie-breaker needs format level {TIE_BREAKER_LAN_LEVEL}. Upgrade both directors, and run \
         `hamesh upgrade --finalize`"
    )]
    OldLevel { address: IpAddr, interface: String },
    #[error(
        "{address} is on {interface}, which has neither VRRP nor a VIP. Such a tie-breaker needs \
         mesh links on two networks. List both in `node.listen` on each director, or use a witness"
    )]
    SingleLink { address: IpAddr, interface: String },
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

fn describe_other_gateway(gateway: Option<&Gateway>) -> String {
    let Some(Gateway { device, address }) = gateway else {
        return String::new();
    };
    format!(
        ". If both directors are on the LAN of {device}, and it is no provider's uplink, you can \
         name its gateway {address}"
    )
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

/// The facts about the cluster that limit the choice.
pub struct ClusterFacts {
    /// The known addresses of the members, none of which can be the tie-breaker.
    pub ips: BTreeSet<IpAddr>,
    /// The members' MACs. A probe answered by one of them has found a further address of a member.
    pub macs: BTreeSet<Mac>,
    /// Whether every director has several mesh links.
    pub has_redundant_links: bool,
    pub level: FormatLevel,
}

/// A host that qualifies as the tie-breaker, as far as is known without a probe.
#[derive(Debug, PartialEq, Eq)]
pub struct Selection {
    pub address: IpAddr,
    /// This node's interface on its LAN.
    pub interface: String,
    /// An address of that interface, from which the host can be probed.
    source: Option<IpAddr>,
}

impl Selection {
    /// Returns the host that `choice` stands for. Sends no packet.
    pub async fn find(
        config: &Config,
        choice: TieBreakerChoice,
        cluster: &ClusterFacts,
    ) -> Result<Self, TieBreakerError> {
        let (links, _) = link::connect()?;
        let tables = NeighbourTables::read(&links)
            .await
            .map_err(io::Error::other)?;
        let addresses = spawn_blocking(|| Disk.interface_addresses())
            .await
            .map_err(io::Error::from)?;

        let site = Site {
            config,
            cluster,
            addresses,
            gateways: tables.gateways,
        };
        site.select(choice)
    }

    /// Probes the host, and fails unless a machine outside the cluster answers. Needs `CAP_NET_RAW`.
    ///
    /// `new_search` has the arguments of [`LanSearch::new`].
    pub async fn verify(
        self,
        cluster: &ClusterFacts,
        new_search: impl FnOnce(&str, IpAddr) -> LanSearch,
    ) -> Result<IpAddr, TieBreakerError> {
        let Self {
            address,
            interface,
            source,
        } = self;

        // Without an address of its own, an interface cannot be tested here. The rehearsal does that.
        let Some(source) = source else {
            return Ok(address);
        };

        let search = new_search(&interface, source);
        let probe = spawn_blocking(move || search.find_responder(&[address].into()));
        match probe.await.map_err(io::Error::from)?? {
            None => Err(TieBreakerError::Silent { address, interface }),
            Some((_, mac)) if cluster.macs.contains(&mac) => {
                Err(TieBreakerError::OwnAddress(address))
            }
            Some(_) => Ok(address),
        }
    }
}

/// This node's view of its networks.
struct Site<'a> {
    config: &'a Config,
    cluster: &'a ClusterFacts,
    addresses: Vec<InterfaceAddress>,
    gateways: Vec<Gateway>,
}

impl Site<'_> {
    fn select(&self, choice: TieBreakerChoice) -> Result<Selection, TieBreakerError> {
        if vrrp_instances(self.config).next().is_none() {
            return Err(TieBreakerError::NoLan);
        }

        let address = match choice {
            TieBreakerChoice::Address(address) => address,
            TieBreakerChoice::Gateway => self.find_gateway()?,
        };
        let interface = self.check(address)?;

        let vips = self.config.vips();
        let source = self
            .addresses
            .iter()
            .filter(|own| own.interface == interface)
            .map(|own| own.address.addr())
            .find(|source| Family::of(*source) == Family::of(address) && !vips.contains(source));
        Ok(Selection {
            address,
            interface,
            source,
        })
    }

    /// Returns the interface that leads to `address`, if that host can be the tie-breaker.
    fn check(&self, address: IpAddr) -> Result<String, TieBreakerError> {
        if self.belongs_to_cluster(address) {
            return Err(TieBreakerError::OwnAddress(address));
        }

        let lan = match self.find_lan(address) {
            Some(lan) => lan,
            None if is_link_local(address) => return Err(TieBreakerError::LinkLocal(address)),
            None => return Err(TieBreakerError::OffLan(address)),
        };

        let interface = lan.interface.to_owned();
        if lan.kind != LanKind::Vrrp && self.cluster.level < TIE_BREAKER_LAN_LEVEL {
            return Err(TieBreakerError::OldLevel { address, interface });
        }
        // The beacons do not cross the VIPs' LAN, so the mesh must outlast the failure of a network.
        if lan.kind == LanKind::Other && !self.cluster.has_redundant_links {
            return Err(TieBreakerError::SingleLink { address, interface });
        }
        Ok(interface)
    }

    /// Returns a gateway where VRRP runs, or else one beside the VIPs.
    fn find_gateway(&self) -> Result<IpAddr, TieBreakerError> {
        let rate = |gateway| Some((self.kind_of(gateway)?, gateway));
        let candidates = self.gateways.iter().filter_map(rate);

        match candidates.min_by_key(|(kind, _)| *kind) {
            Some((LanKind::Vrrp | LanKind::Vips, gateway)) => Ok(gateway.address),
            best => Err(TieBreakerError::NoGateway {
                interfaces: self.describe_interfaces(),
                other: best.map(|(_, gateway)| gateway.clone()),
            }),
        }
    }

    /// Returns `None` if `gateway` cannot be the tie-breaker.
    fn kind_of(&self, gateway: &Gateway) -> Option<LanKind> {
        let lan = self.find_lan(gateway.address)?;
        let is_elsewhere = is_link_local(gateway.address) && gateway.device != lan.interface;
        if is_elsewhere || self.belongs_to_cluster(gateway.address) {
            return None;
        }

        let is_private_uplink = lan.kind == LanKind::Other
            && self
                .addresses
                .iter()
                .any(|own| own.is_point_to_point() && own.address.contains(&gateway.address));
        (!is_private_uplink).then_some(lan.kind)
    }

    fn find_lan(&self, address: IpAddr) -> Option<TieBreakerLan<'_>> {
        find_lan(self.config, &self.addresses, address)
    }

    fn belongs_to_cluster(&self, address: IpAddr) -> bool {
        let mut own = self.addresses.iter();
        own.any(|own| own.address.addr() == address)
            || self.config.vips().contains(&address)
            || self.cluster.ips.contains(&address)
    }

    /// Lists the interfaces of the advertisements and the VIPs, such as "eth0, eth1".
    fn describe_interfaces(&self) -> String {
        let instances = vrrp_instances(self.config);
        let names: BTreeSet<_> = instances.flat_map(|it| it.required_interfaces()).collect();
        Vec::from_iter(names).join(", ")
    }
}

#[cfg(test)]
mod tests;
