//! Replaces an address of `node.listen` that the host has lost with another address of the same
//! interface, for example after a new DHCP lease.
//!
//! The daemon applies the replacement to each configuration that it loads, so the other modules see
//! only the addresses in use. If those change while it runs, it restarts.

use anyhow::Result;
use futures_util::FutureExt;
use hamesh_config::Config;
use hamesh_kernel::address::HostAddress;
use hamesh_kernel::files::write_atomically;
use hamesh_kernel::link::{self, LinkChange, LinkMonitor};
use hamesh_state::address::{DialAddress, MeshAddress};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::future::pending;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

const FILE: &str = "interfaces.json";
const FILE_MODE: u32 = 0o600;
/// The delay between an address change and its evaluation. A network manager that applies its
/// configuration again removes an address and adds it within this time.
const SETTLING_TIME: Duration = Duration::from_millis(250);
/// How long a start waits for an address. It then fails, so that the next start reads the files
/// again.
const ADDRESS_TIMEOUT: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The address that was last used for an entry of `node.listen`, and its interface.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Binding {
    interface: String,
    address: IpNet,
    /// See [`HostAddress::is_dynamic`].
    is_dynamic: bool,
    /// The other addresses of the interface, in the order in which they have appeared.
    others: Vec<IpAddr>,
}

impl Binding {
    /// Describes `used`, which is one of the `host`'s addresses. `last` is the previous binding.
    fn new(used: &HostAddress, last: Option<&Self>, host: &[HostAddress]) -> Self {
        let mut others: Vec<_> = host
            .iter()
            .filter(|other| other.interface == used.interface && other.is_lasting)
            .map(|other| other.address.addr())
            .filter(|other| *other != used.address.addr())
            .collect();
        others.sort_by_key(|other| last.map(|last| last.arrival_of(*other)));

        Self {
            interface: used.interface.clone(),
            address: used.address,
            is_dynamic: used.is_dynamic,
            others,
        }
    }

    /// The position of `address` in [`Self::others`]. An unknown address has appeared last.
    fn arrival_of(&self, address: IpAddr) -> usize {
        let position = self.others.iter().position(|other| *other == address);
        position.unwrap_or(self.others.len())
    }
}

/// The sort key of a replacement, with the best last. An address that was already there is more
/// likely to be the VIP of another program.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Suitability {
    /// Whether both addresses are dynamic, which such a VIP is not.
    is_dhcp_successor: bool,
    arrival: usize,
    is_same_subnet: bool,
}

/// The contents of [`FILE`], by configured address.
type Bindings = BTreeMap<IpAddr, Binding>;

/// The addresses on which the node must listen now.
struct Selection {
    address: MeshAddress,
    bindings: Bindings,
    /// Whether the node has had an address before, and has none now.
    is_pending: bool,
}

/// Puts the addresses to listen on into a newly loaded configuration.
pub(super) struct ListenAddress {
    /// The addresses as `hamesh.toml` states them.
    configured: MeshAddress,
    /// See [`Selection::is_pending`].
    is_pending: bool,
}

impl ListenAddress {
    /// Replaces the lost addresses in `config`.
    pub async fn apply(config: &mut Arc<Config>) -> Self {
        let mut listen = Self {
            configured: config.node.address.clone(),
            is_pending: false,
        };
        listen.update(config).await;
        listen
    }

    async fn update(&mut self, config: &mut Arc<Config>) {
        let Some(selection) = self.select_and_save(config).await else {
            return;
        };

        self.is_pending = selection.is_pending;
        if selection.address != config.node.address {
            Arc::make_mut(config).node.address = selection.address;
        }
    }

    /// Waits up to [`ADDRESS_TIMEOUT`] if the node's interfaces have no address yet, and puts the
    /// first that appears into `config`.
    ///
    /// The node must not start without an address, because it could not detect that it is a clone.
    pub async fn wait_until_assigned(&mut self, config: &mut Arc<Config>) {
        if self.is_pending {
            tracing::warn!("waiting for an address on the interface of node.listen");
        }

        let deadline = Instant::now() + ADDRESS_TIMEOUT;
        while self.is_pending && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            self.update(config).await;
        }

        if config.node.address != self.configured {
            tracing::info!(
                configured = %self.configured,
                address = %config.node.address,
                "node.listen is not assigned; using another address of its interface"
            );
        }
    }

    /// Returns once a new process would listen on other addresses than those in `config`.
    pub async fn wait_for_change(self, config: watch::Receiver<Arc<Config>>) {
        let mut monitor = match LinkMonitor::start() {
            Ok(monitor) => monitor,
            Err(error) => {
                tracing::warn!(%error, "cannot monitor the host's addresses");
                return pending().await;
            }
        };

        loop {
            sleep(SETTLING_TIME).await;
            while monitor.next().now_or_never().flatten().is_some() {}

            let running = config.borrow().clone();
            if let Some(selection) = self.select_and_save(&running).await
                && !selection.is_pending
                && selection.address != running.node.address
            {
                tracing::warn!(
                    previous = %running.node.address,
                    address = %selection.address,
                    "the node's address has changed"
                );
                return;
            }
            // A reload must be able to free this configuration.
            drop(running);

            wait_for_address_event(&mut monitor).await;
        }
    }

    /// Returns `None` if the host's addresses cannot be listed.
    async fn select_and_save(&self, config: &Config) -> Option<Selection> {
        let saved = read_bindings(config);
        let selection = select_on_host(&self.configured, &saved, config)
            .await
            .inspect_err(|error| tracing::warn!(%error, "cannot list the host's addresses"))
            .ok()?;

        if selection.bindings != saved
            && let Err(error) = write_bindings(config, &selection.bindings)
        {
            tracing::debug!(%error, "cannot save the interfaces of node.listen");
        }
        Some(selection)
    }
}

/// Returns the addresses on which a daemon with `config` would listen now. Writes no file.
pub async fn find_current(config: &Config) -> Result<MeshAddress> {
    let selection = select_on_host(&config.node.address, &read_bindings(config), config).await?;
    Ok(selection.address)
}

async fn wait_for_address_event(monitor: &mut LinkMonitor) {
    while let Some(change) = monitor.next().await {
        if matches!(change, LinkChange::Address(_) | LinkChange::Overrun) {
            return;
        }
    }

    pending::<()>().await;
}

/// A missing or damaged file counts as empty.
fn read_bindings(config: &Config) -> Bindings {
    let bytes = fs::read(config.node.data_dir.join(FILE)).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

fn write_bindings(config: &Config, bindings: &Bindings) -> Result<()> {
    let path = config.node.data_dir.join(FILE);
    write_atomically(&path, &serde_json::to_vec(bindings)?, FILE_MODE)?;
    Ok(())
}

async fn select_on_host(
    configured: &MeshAddress,
    saved: &Bindings,
    config: &Config,
) -> Result<Selection> {
    let (_, addresses) = link::connect()?;
    let host = addresses.list_except_vips().await?;
    select(configured, saved, host, &config.vips())
}

/// Selects one of the `host`'s addresses for each `configured` link. A link for which there is none
/// keeps its last address.
fn select(
    configured: &MeshAddress,
    saved: &Bindings,
    mut host: Vec<HostAddress>,
    vips: &BTreeSet<IpAddr>,
) -> Result<Selection> {
    host.retain(|found| !vips.contains(&found.address.addr()));

    let mut links = configured.links().to_vec();
    let mut bindings = saved.clone();
    let mut has_address = false;
    for link in &mut links {
        let ip = link.listen.ip();
        let taken = find_taken(configured, &bindings, ip);
        if let Some(found) = select_for_link(ip, saved.get(&ip), &host, &taken) {
            has_address |= found.usable;
            let binding = Binding::new(found, saved.get(&ip), &host);
            bindings.insert(ip, binding);
        }

        if let Some(binding) = bindings.get(&ip) {
            let is_direct = link.advertise == DialAddress::Ip(link.listen);
            link.listen.set_ip(binding.address.addr());
            if is_direct {
                link.advertise = DialAddress::Ip(link.listen);
            }
        }
    }

    let had_address = configured
        .listen()
        .any(|listen| bindings.contains_key(&listen.ip()));
    Ok(Selection {
        address: links.try_into()?,
        bindings,
        is_pending: had_address && !has_address,
    })
}

/// Returns the addresses that belong to the links other than the one configured as `ip`.
fn find_taken(configured: &MeshAddress, bindings: &Bindings, ip: IpAddr) -> BTreeSet<IpAddr> {
    let mut taken = BTreeSet::new();
    for other in configured.listen().map(|listen| listen.ip()) {
        if other != ip {
            taken.insert(other);
            taken.extend(bindings.get(&other).map(|binding| binding.address.addr()));
        }
    }
    taken
}

/// Prefers the `configured` address, then the `last` one, and then a replacement for that.
fn select_for_link<'a>(
    configured: IpAddr,
    last: Option<&Binding>,
    host: &'a [HostAddress],
    taken: &BTreeSet<IpAddr>,
) -> Option<&'a HostAddress> {
    let find = |ip: IpAddr| host.iter().find(|found| found.address.addr() == ip);
    if let Some(found) = find(configured)
        && found.usable
    {
        return Some(found);
    }

    // Duplicate address detection makes an address unusable for a second, but does not replace it.
    let last = last?;
    if let Some(found) = find(last.address.addr()) {
        return Some(found);
    }

    host.iter()
        .filter(|found| can_replace(found, last) && !taken.contains(&found.address.addr()))
        .max_by_key(|found| Suitability {
            is_dhcp_successor: found.is_dynamic && last.is_dynamic,
            arrival: last.arrival_of(found.address.addr()),
            is_same_subnet: last.address.contains(&found.address.addr()),
        })
}

fn can_replace(found: &HostAddress, last: &Binding) -> bool {
    let is_same_family = found.address.addr().is_ipv4() == last.address.addr().is_ipv4();
    // Other failover programs, such as keepalived and kube-vip, add their VIPs without a subnet.
    let lacks_subnet = |address: IpNet| address.prefix_len() == address.max_prefix_len();
    let may_be_vip = lacks_subnet(found.address) && !lacks_subnet(last.address);

    found.interface == last.interface
        && is_same_family
        && found.usable
        && found.is_lasting
        && !may_be_vip
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_state::address::LinkAddress;
    use std::net::SocketAddr;

    fn assigned(interface: &str, address: &str) -> HostAddress {
        HostAddress {
            interface: interface.to_owned(),
            address: address.parse().unwrap(),
            usable: true,
            is_lasting: true,
            is_dynamic: false,
        }
    }

    fn on_eth0(addresses: &[&str]) -> Vec<HostAddress> {
        let assign = |address: &&str| assigned("eth0", address);
        addresses.iter().map(assign).collect()
    }

    fn mesh_address(ips: &[&str]) -> MeshAddress {
        let link = |ip: &&str| LinkAddress::direct(SocketAddr::new(ip.parse().unwrap(), 7112));
        ips.iter().map(link).collect::<Vec<_>>().try_into().unwrap()
    }

    /// A node with the VIP 10.0.0.100, which keeps its bindings from one selection to the next.
    struct Node {
        configured: MeshAddress,
        saved: Bindings,
    }

    impl Node {
        /// Has run with 10.0.0.11/24 on eth0.
        fn new() -> Self {
            let mut node = Self::configure(&["10.0.0.11"]);
            node.expect(on_eth0(&["10.0.0.11/24"]), &["10.0.0.11"]);
            node
        }

        fn configure(ips: &[&str]) -> Self {
            Self {
                configured: mesh_address(ips),
                saved: Bindings::new(),
            }
        }

        fn select(&mut self, host: Vec<HostAddress>) -> Selection {
            let vips = [IpAddr::from([10, 0, 0, 100])].into();
            let selection = select(&self.configured, &self.saved, host, &vips).unwrap();

            let file = serde_json::to_vec(&selection.bindings).unwrap();
            self.saved = serde_json::from_slice(&file).unwrap();
            selection
        }

        #[track_caller]
        fn expect(&mut self, host: Vec<HostAddress>, ips: &[&str]) {
            let selection = self.select(host);
            assert_eq!(selection.address, mesh_address(ips));
            assert!(!selection.is_pending);
        }
    }

    #[test]
    fn replacement_is_kept_until_the_configured_address_returns() {
        let mut node = Node::new();
        node.expect(on_eth0(&["10.9.0.1/24", "10.0.0.31/24"]), &["10.0.0.31"]);
        node.expect(on_eth0(&["10.0.0.5/24", "10.0.0.31/24"]), &["10.0.0.31"]);
        node.expect(on_eth0(&["10.9.0.1/24"]), &["10.9.0.1"]);
        node.expect(on_eth0(&["10.9.0.1/24", "10.0.0.11/24"]), &["10.0.0.11"]);
    }

    #[test]
    fn new_address_is_preferred_to_the_vip_of_another_program() {
        let [old, foreign, new] = ["10.0.0.11/24", "10.0.0.150/24", "10.0.0.31/24"];
        for steps in [
            vec![vec![old, foreign]],
            vec![vec![old, foreign], vec![old, new, foreign]],
        ] {
            let mut node = Node::new();
            for addresses in steps {
                node.expect(on_eth0(&addresses), &["10.0.0.11"]);
            }
            node.expect(on_eth0(&[new, foreign]), &["10.0.0.31"]);
        }

        let from_dhcp = |address| HostAddress {
            is_dynamic: true,
            ..assigned("eth0", address)
        };
        let renumbered = vec![from_dhcp(new), assigned("eth0", foreign)];

        let mut node = Node::new();
        node.expect(on_eth0(&[old, foreign]), &["10.0.0.11"]);
        node.expect(renumbered.clone(), &["10.0.0.31"]);

        // After a boot, both are new.
        let mut node = Node::new();
        node.expect(vec![from_dhcp(old)], &["10.0.0.11"]);
        node.expect(renumbered, &["10.0.0.31"]);
    }

    #[test]
    fn unsuitable_address_is_not_followed() {
        let other = assigned("eth0", "10.0.0.31/24");
        for found in [
            assigned("eth0", "10.0.0.100/24"),
            assigned("eth0", "10.0.0.200/32"),
            assigned("eth0", "fd00::31/64"),
            assigned("eth1", "10.0.0.31/24"),
            HostAddress {
                usable: false,
                ..other.clone()
            },
            HostAddress {
                is_lasting: false,
                ..other
            },
        ] {
            let selection = Node::new().select(vec![found.clone()]);
            assert_eq!(selection.address, mesh_address(&["10.0.0.11"]), "{found:?}");
            assert!(selection.is_pending, "{found:?}");
        }
    }

    #[test]
    fn address_that_was_never_assigned_is_neither_replaced_nor_awaited() {
        Node::configure(&["10.0.0.11"]).expect(on_eth0(&["10.0.0.31/24"]), &["10.0.0.11"]);
    }

    #[test]
    fn address_that_moves_to_a_bridge_is_followed_there() {
        let mut node = Node::new();
        node.expect(vec![assigned("br0", "10.0.0.11/24")], &["10.0.0.11"]);
        node.expect(vec![assigned("br0", "10.0.0.31/24")], &["10.0.0.31"]);
    }

    #[test]
    fn ipv6_address_is_kept_during_duplicate_address_detection() {
        let mut node = Node::configure(&["fd00::11"]);
        let mut host = on_eth0(&["fd00::11/64", "fd00::31/64"]);
        node.expect(host.clone(), &["fd00::11"]);

        host[0].usable = false;
        assert_eq!(node.select(host).address, mesh_address(&["fd00::11"]));
        node.expect(on_eth0(&["fd00::31/64"]), &["fd00::31"]);
    }

    #[test]
    fn two_links_never_share_an_address() {
        let both = ["10.0.0.11", "10.1.0.11"];
        let mut node = Node::configure(&both);
        node.expect(on_eth0(&["10.0.0.11/24", "10.1.0.11/24"]), &both);
        node.expect(on_eth0(&["10.1.0.11/24"]), &both);
        node.expect(on_eth0(&["10.0.0.31/24"]), &["10.0.0.31", "10.1.0.11"]);
    }

    #[test]
    fn explicit_advertised_address_stays() {
        let advertise = DialAddress::Name("lb1.example.com".to_owned(), 7112);
        let mut node = Node::new();
        let link = LinkAddress {
            listen: node.configured.first().listen,
            advertise: advertise.clone(),
        };
        node.configured = vec![link].try_into().unwrap();

        let address = node.select(on_eth0(&["10.0.0.31/24"])).address;
        let listen = ([10, 0, 0, 31], 7112).into();
        assert_eq!(address.links(), [LinkAddress { listen, advertise }]);
    }
}
