//! Prepares the host for a director, and deals with the state that a previous process has left.
//!
//! If the lease record matches the existing gate and the configuration, the new process adopts the
//! gate and resumes the session, and traffic is not interrupted. Otherwise it closes the gate and
//! removes the old addresses and services. It keeps the gate's identifier, which lets its first
//! session supersede the old one without waiting for it to expire.

use super::error::FailoverError;
use super::foreign::left_by_keepalived;
use super::gate_config::gate_config;
use super::ruleset::lock_ruleset;
use super::sockets::LinkSockets;
use super::{fault_injection, static_network};
use crate::host::privsep;
use hamesh_balancer::lvs::Lvs;
use hamesh_config::Config;
use hamesh_director::{HostError, LinkSpec, link_specs, localnode_addresses};
use hamesh_fencing::record::LeaseRecord;
use hamesh_gate::Gate;
use hamesh_kernel::address::Addresses;
use hamesh_kernel::link::{self, Links};
use hamesh_kernel::ownership::Origin;
use hamesh_kernel::record_file::RecordFile;
use hamesh_kernel::routing::Routes;
use hamesh_kernel::tcp::TcpSockets;
use hamesh_model::InstanceName;
use hamesh_model::address::{Interface, format_addresses};
use hamesh_model::link::Link;
use hamesh_model::route::Routing;
use hamesh_state::codec::{FormatLevel, RECORD};
use hamesh_state::command::{GateId, Role};
use hamesh_vrrp::address_lists::AddressLists;
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::path::PathBuf;

const MAX_ADDRESS_LIST_FILE_LEN: usize = 64 << 20;

/// A host on which a director can start.
pub(super) struct PreparedHost {
    /// `None` if fault injection has disabled the gate.
    pub(super) gate: Option<Gate>,
    /// The record of the previous process's session, if this process resumes it.
    pub(super) resumed: Option<LeaseRecord>,
    pub(super) record_file: RecordFile,
    pub(super) address_list_file: AddressListFile,
    pub(super) links: Vec<OpenLink>,
    /// The interfaces whose sockets could not be opened.
    pub(super) failed_links: Vec<(Link, HostError)>,
    pub(super) can_reset_connections: bool,
}

/// A configured interface that exists, and its sockets.
pub(super) struct OpenLink {
    pub(super) link: Link,
    pub(super) sockets: LinkSockets,
}

/// Shows that [`check_no_other_master`] has passed. The lease thread cannot start without it,
/// because that thread changes the host and opens VRRP sockets, which would mislead the check.
pub struct NoOtherMaster(());

/// Refuses to start a director that would take VIPs away from a keepalived on the same host.
pub async fn check_no_other_master(config: &Config) -> Result<NoOtherMaster, FailoverError> {
    if config.node.role != Role::Director || !has_vrrp_socket() {
        return Ok(NoOtherMaster(()));
    }

    let (_, addresses) = link::connect().map_err(FailoverError::netlink)?;
    let vips: Vec<_> = config.vips().into_iter().collect();
    for (_, address) in addresses.find_everywhere(&vips).await? {
        if address.origin != Origin::Vip && address.lifetime.is_none() {
            return Err(FailoverError::OtherMaster(address.vip));
        }
    }
    Ok(NoOtherMaster(()))
}

/// True if any process in this network namespace has a raw VRRP socket.
fn has_vrrp_socket() -> bool {
    // For raw sockets the port column holds the IP protocol. VRRP is 112, or 0x70.
    let is_vrrp = |line: &str| {
        line.split_whitespace()
            .nth(1)
            .is_some_and(|local| local.ends_with(":0070"))
    };

    let files = ["/proc/thread-self/net/raw", "/proc/thread-self/net/raw6"];
    files
        .iter()
        .filter_map(|file| fs::read_to_string(file).ok())
        .any(|text| text.lines().any(is_vrrp))
}

/// Whether a previous daemon has left a session that this one may be able to resume.
pub fn has_lease_record(config: &Config) -> bool {
    matches!(lease_record_file(config).read(), Ok(Some(_)))
}

/// The file with the record of the session that a restarted daemon may resume.
pub fn lease_record_file(config: &Config) -> RecordFile {
    RecordFile::in_directory(&runtime_directory(config))
}

fn runtime_directory(config: &Config) -> PathBuf {
    privsep::reachable_path(&config.admin.runtime_dir())
}

/// Warns unless the lease record is on tmpfs. The lease thread writes that file itself, so a
/// stalled disk would block the renewals.
fn warn_if_record_is_on_disk(config: &Config) {
    let file_system = statfs(&runtime_directory(config));
    if file_system.is_ok_and(|it| it.filesystem_type() != TMPFS_MAGIC) {
        tracing::warn!(
            directory = %config.admin.runtime_dir().display(),
            "the directory of admin.socket is not on tmpfs; a stalled disk can block a failover"
        );
    }
}

/// Takes over the gate, removes the previous run's state unless its session is resumed, and opens
/// the sockets of the existing interfaces.
pub(super) async fn prepare_host(
    config: &Config,
    lvs: &Lvs,
) -> Result<PreparedHost, FailoverError> {
    warn_if_record_is_on_disk(config);
    let record_file = lease_record_file(config);
    let record = record_file
        .read()
        .map_err(FailoverError::io("read the lease record"))?;
    let (links, addresses) = link::connect().map_err(FailoverError::netlink)?;

    // A static address may be the primary address of an interface. `StaticNetwork` logs and retries
    // the failures.
    static_network::add_missing(&config.statics, &links, &addresses).await;

    let specs = link_specs(config);
    let existing_links = find_links(config, &specs, &links).await?;

    let PreparedGate { gate, resumed } = prepare_gate(config, record, &links, &addresses).await?;
    match &resumed {
        Some(record) => tracing::info!(groups = record.grants.len(), "resuming the session"),
        None => record_file
            .write(None)
            .map_err(FailoverError::io("delete the lease record"))?,
    }

    let routes = Routes::new(links.clone());
    routes.set_local(&localnode_addresses(config)).await?;
    let resumed_services = resumed
        .iter()
        .flat_map(|record| hamesh_director::resumed_services(config, record));
    lvs.start(config, resumed_services.collect())?;

    let leftovers = Leftovers::new(config, resumed.as_ref());
    let mut open_links = Vec::new();
    let mut failed_links = Vec::new();
    for (name, link) in existing_links {
        leftovers
            .remove_stale_addresses(&addresses, name, &link.interface)
            .await?;

        // A virtual MAC device must not send anything before the gate is in place.
        if specs[name].vmac.is_some() {
            links.set_up(&link.interface).await?;
        }
        match LinkSockets::open(&link.interface, &specs[name]) {
            Ok(sockets) => open_links.push(OpenLink { link, sockets }),
            Err(error) if error.is_socket_failure() => {
                failed_links.push((link, HostError::new(error)));
            }
            Err(error) => return Err(error),
        }
    }
    routes.remove_all_except(&leftovers.kept_routing).await?;

    Ok(PreparedHost {
        gate,
        resumed,
        record_file,
        address_list_file: AddressListFile(runtime_directory(config).join("address-lists")),
        links: open_links,
        failed_links,
        can_reset_connections: TcpSockets::can_destroy(),
    })
}

/// Returns the interfaces of `specs` that exist. Creates each virtual MAC device whose parent has a
/// MAC address. The director attempts the others, and reports the failure.
async fn find_links<'a>(
    config: &Config,
    specs: &'a BTreeMap<String, LinkSpec>,
    links: &Links,
) -> Result<BTreeMap<&'a str, Link>, FailoverError> {
    let vips: Vec<_> = config.vips().into_iter().collect();
    let mut existing = BTreeMap::new();
    for (name, spec) in specs {
        if spec.vmac.is_none()
            && let Some(link) = links.get(name, &vips).await?
        {
            existing.insert(name.as_str(), link);
        }
    }

    for (name, spec) in specs {
        if let Some(hamesh_director::VmacSpec { parent, mac }) = &spec.vmac
            && let Some(parent) = existing.get(parent.as_str())
            && parent.mac.is_some()
        {
            let link = Link {
                interface: links.ensure_macvlan(name, &parent.interface, *mac).await?,
                mac: Some(*mac),
                up: true,
                forwards_ipv6: parent.forwards_ipv6,
                ..Link::absent(name)
            };
            existing.insert(name, link);
        }
    }
    Ok(existing)
}

/// Divides the addresses and routes of the previous run into those to keep and those to remove.
struct Leftovers<'a> {
    config: &'a Config,
    vips: BTreeSet<IpAddr>,
    /// The addresses of the resumed session, each with its interface.
    kept_addresses: BTreeSet<(&'a str, IpAddr)>,
    /// The routes and rules of `[static]` and of the resumed session.
    kept_routing: Routing,
    /// By interface: the VIPs that a keepalived may have left there.
    inherited: BTreeMap<&'a str, BTreeSet<IpAddr>>,
}

impl<'a> Leftovers<'a> {
    fn new(config: &'a Config, resumed: Option<&'a LeaseRecord>) -> Self {
        let grants = resumed.iter().flat_map(|record| &record.grants);
        let kept_instances: BTreeSet<_> = grants
            .flat_map(|(group, _)| config.instances_of(group))
            .collect();

        let mut kept_routing = config.statics.routing.clone();
        let mut inherited: BTreeMap<&str, BTreeSet<IpAddr>> = BTreeMap::new();
        for (name, instance) in &config.instances {
            if kept_instances.contains(name) {
                kept_routing
                    .routes
                    .extend(instance.routing.routes.iter().cloned());
                kept_routing
                    .rules
                    .extend(instance.routing.rules.iter().cloned());
            } else if config.uses_keepalived_conf {
                let devices = instance.macvlans().into_iter().map(|device| device.name);
                for interface in devices.chain(instance.required_interfaces()) {
                    let vips = inherited.entry(interface).or_default();
                    vips.extend(instance.definition().addresses);
                }
            }
        }

        Self {
            config,
            vips: config.vips(),
            kept_addresses: resumed
                .map(|record| hamesh_director::resumed_addresses(config, record))
                .unwrap_or_default(),
            kept_routing,
            inherited,
        }
    }

    /// Removes the VIPs that hamesh or keepalived has left on `interface`, except resumed ones.
    ///
    /// `name` is the name of `interface` in the configuration.
    async fn remove_stale_addresses(
        &self,
        addresses: &Addresses,
        name: &str,
        interface: &Interface,
    ) -> Result<(), FailoverError> {
        let assigned = addresses.list(interface).await?;
        let sends_adverts = self
            .config
            .instances
            .values()
            .any(|instance| instance.interface == name);
        let mut stale = match self.inherited.get(name) {
            Some(vips) => left_by_keepalived(&assigned, vips, sends_adverts),
            None => Vec::new(),
        };
        addresses.adopt(interface, stale.iter().copied());

        // An earlier configuration may have put any VIP on this interface.
        let own = assigned.iter().filter(|found| found.origin.is_own_vip());
        stale.extend(own.map(|found| found.vip));
        stale.retain(|vip| {
            self.vips.contains(&vip.address) && !self.kept_addresses.contains(&(name, vip.address))
        });

        if let Some(first) = stale.first() {
            tracing::info!(
                interface = interface.name,
                count = stale.len(),
                %first,
                "removing addresses of the previous run"
            );
            addresses.remove(interface, &stale).await?;
        }
        Ok(())
    }
}

/// The gate of this process; see the fields of the same name in [`PreparedHost`].
struct PreparedGate {
    gate: Option<Gate>,
    resumed: Option<LeaseRecord>,
}

/// Adopts or installs the gate, unless fault injection has disabled it.
async fn prepare_gate(
    config: &Config,
    record: Option<LeaseRecord>,
    links: &Links,
    addresses: &Addresses,
) -> Result<PreparedGate, FailoverError> {
    if fault_injection::gate_disabled() {
        tracing::error!("gate disabled by fault injection");
        return Ok(PreparedGate {
            gate: None,
            resumed: None,
        });
    }

    let (gate, resumed) = take_over_gate(config, record, links, addresses).await?;
    Ok(PreparedGate {
        gate: Some(gate),
        resumed,
    })
}

/// Adopts the existing gate and returns its record if the session can be resumed. Otherwise
/// installs a closed gate.
async fn take_over_gate(
    config: &Config,
    record: Option<LeaseRecord>,
    links: &Links,
    addresses: &Addresses,
) -> Result<(Gate, Option<LeaseRecord>), FailoverError> {
    let definitions = config.definitions();
    let gate_config = gate_config(&[config]);
    let owner = privsep::request_gate_socket().map_err(FailoverError::io(
        "obtain the gate's socket from the supervisor",
    ))?;
    let mut ruleset = lock_ruleset(owner.as_ref()).await?;

    // The new gate will not guard addresses and devices that are no longer configured, so they are
    // removed first.
    let stale = ruleset.stale_addresses(&definitions)?;
    if !stale.is_empty() {
        tracing::info!(
            addresses = %format_addresses(&stale),
            "removing addresses that are no longer configured"
        );
        addresses.remove_everywhere(&stale).await?;
    }

    let routes = Routes::new(links.clone());
    routes
        .remove_local_except(&localnode_addresses(config))
        .await?;

    for device in ruleset.stale_devices(&gate_config)? {
        tracing::info!(
            device,
            "removing a virtual MAC device that is no longer configured"
        );
        links.remove(&device).await?;
    }

    let id = gate_id(ruleset.existing_gate())?;
    if let Some(record) = record
        && let Some(recorded) = hamesh_director::resumable(config, &record, id)
        && ruleset.holds_only(&recorded, &gate_config)?
    {
        match ruleset.adopt(&definitions, &gate_config) {
            Ok(gate) => return Ok((gate, Some(record))),
            Err(error) => tracing::warn!(%error, "cannot adopt the existing gate; closing it"),
        }
        ruleset = lock_ruleset(owner.as_ref()).await?;
    }

    Ok((ruleset.install(id, &definitions, &gate_config)?, None))
}

/// Returns the existing identifier, or else a random one.
pub(super) fn gate_id(existing: Option<GateId>) -> Result<GateId, FailoverError> {
    Ok(existing.unwrap_or(GateId(u128::from_be_bytes(random_bytes()?))))
}

pub(super) fn random_bytes<const N: usize>() -> Result<[u8; N], FailoverError> {
    hamesh_kernel::random::bytes().map_err(FailoverError::io("generate an identifier"))
}

/// Preserves the address lists of legacy peers across a restart. Like the lease record, the file is
/// in `/run`.
pub(super) struct AddressListFile(PathBuf);

impl AddressListFile {
    /// Returns the stored lists. A missing or damaged file counts as empty, and the lists are then
    /// learned again from advertisements.
    pub(super) fn read(&self) -> BTreeMap<InstanceName, AddressLists> {
        fs::read(&self.0)
            .ok()
            .and_then(|bytes| RECORD.decode(&bytes, MAX_ADDRESS_LIST_FILE_LEN).ok())
            .unwrap_or_default()
    }

    /// Replaces the file atomically. A failure is logged.
    pub(super) fn write(&self, level: FormatLevel, lists: &BTreeMap<InstanceName, AddressLists>) {
        let temporary = self.0.with_extension("new");
        let written = fs::write(&temporary, RECORD.encode(level, lists))
            .and_then(|()| fs::rename(&temporary, &self.0));
        if let Err(error) = written {
            let path = self.0.display();
            tracing::warn!(%path, %error, "cannot save the peers' address lists");
        }
    }
}
