//! The sets of the gate, and the requests that change them.
//!
//! The rules in `chains.rs` contain no VIP. They look up packets in the sets that [`Set`] lists, so
//! holding or releasing a group only changes set elements. [`Resources`] derives the elements from
//! group definitions, and [`add`], [`remove`] and [`replace`] turn them into requests.

use super::config::{GateConfig, ServiceEndpoint};
use super::datatype::{Datatype, key_layout, set_user_data};
use super::netlink::Request;
use super::table::{TABLE_NAME, Table};
use hamesh_state::address::Family;
use hamesh_state::command::{GroupDefinition, Zone};
use netlink_packet_core::NLM_F_CREATE;
use netlink_packet_netfilter::nftables::*;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The upper bits of the values in [`Set::TagMap`].
pub(super) const DESTINATION_TAG: u32 = 0x7112_0000;
/// The lower bits of a tag, which number the VIP.
pub(super) const TAG_NUMBER: u32 = 0x0000_ffff;

// Byte offsets in a VRRP advertisement (RFC 9568 section 5.1). Each field has one byte.
pub(super) const VRID_OFFSET: u32 = 1;
pub(super) const PRIORITY_OFFSET: u32 = 2;

// The target address in a neighbour solicitation or advertisement (RFC 4861 section 4.4).
pub(super) const ND_TARGET_OFFSET: u32 = 8;
pub(super) const ND_TARGET_LENGTH: u32 = 16;

/// Selects one of two related sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    /// The elements of all configured groups.
    Guarded,
    /// The elements of the groups that this node holds.
    Held,
}

/// A named nftables set or map of the gate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Set {
    /// The VIPs.
    Addresses(Scope, Family),
    /// The IPv6 addresses again, as raw bytes, because nft 1.0.6 has no name for the target of
    /// neighbour discovery.
    NdTargets(Scope),
    /// The VRIDs of the VRRP instances.
    Vrids(Scope, Family),
    /// Devices with a virtual MAC.
    Devices(Scope),
    /// The link-local VIPs that several groups have, each with the name of its interface.
    Zones(Scope),
    /// The slots of the wall clock in which the lease is valid. Each has a timeout.
    Slots,
    /// Maps each guarded address to the tag that the chains use to detect address translation.
    TagMap(Family),
    /// The same pairs as a set, because a rule cannot compare a map's value with a packet.
    Tags(Family),
    /// The VIPs for which this host is a real server of other directors.
    Localnode(Family),
    /// The address, protocol and port of the services on those VIPs that have a server here.
    LocalServices(Family),
    /// The address and protocol of such services that match all ports.
    WildcardLocalServices(Family),
    /// The MAC addresses of the directors that may forward packets for [`Self::Localnode`].
    DirectorMacs,
    /// The VIPs with `accept = false`.
    NoAccept(Family),
    /// The firewall marks of IPVS services.
    ServiceMarks,
    /// The address, protocol and port of IPVS services that belong to no VIP group.
    Services(Family),
    /// The address and protocol of such services that match all ports.
    WildcardServices(Family),
    /// The address and ports of this node's mesh sockets.
    Mesh(Family),
    /// The kernel adds an element when source NAT has matched a mesh packet.
    MeshUntracked,
}

impl Set {
    /// The sets that `table` has.
    pub(super) fn all(table: Table) -> Vec<Self> {
        use Family::{V4, V6};

        let mut sets = vec![Self::Slots];

        for scope in [Scope::Guarded, Scope::Held] {
            sets.extend([Self::Devices(scope), Self::Addresses(scope, V4)]);
            if table != Table::Arp {
                sets.extend([Self::Addresses(scope, V6), Self::NdTargets(scope)]);
                sets.extend([Self::Vrids(scope, V4), Self::Vrids(scope, V6)]);
                sets.push(Self::Zones(scope));
            }
        }

        if table != Table::Arp {
            sets.extend(Family::ALL.map(Self::Localnode));
            sets.extend(Family::ALL.map(Self::LocalServices));
            sets.extend(Family::ALL.map(Self::WildcardLocalServices));
            sets.push(Self::DirectorMacs);
            sets.extend(Family::ALL.map(Self::TagMap));
            sets.extend(Family::ALL.map(Self::Tags));
        }

        if table == Table::Inet {
            let kinds = [Self::NoAccept, Self::Mesh];
            sets.extend(kinds.into_iter().flat_map(|set| Family::ALL.map(set)));
            sets.extend(Family::ALL.map(Self::Services));
            sets.extend(Family::ALL.map(Self::WildcardServices));
            sets.extend([Self::ServiceMarks, Self::MeshUntracked]);
        }

        sets
    }

    pub(super) fn name(self) -> &'static str {
        use {Family::*, Scope::*};
        match self {
            Self::Addresses(Guarded, V4) => "vip4",
            Self::Addresses(Guarded, V6) => "vip6",
            Self::Addresses(Held, V4) => "held4",
            Self::Addresses(Held, V6) => "held6",
            Self::NdTargets(Guarded) => "nd_target",
            Self::NdTargets(Held) => "nd_target_held",
            Self::Vrids(Guarded, V4) => "vrid4",
            Self::Vrids(Guarded, V6) => "vrid6",
            Self::Vrids(Held, V4) => "vrid4_held",
            Self::Vrids(Held, V6) => "vrid6_held",
            Self::Devices(Guarded) => "vmac",
            Self::Devices(Held) => "vmac_held",
            Self::Zones(Guarded) => "zone",
            Self::Zones(Held) => "zone_held",
            Self::Slots => "slots",
            Self::TagMap(V4) => "tag_of4",
            Self::TagMap(V6) => "tag_of6",
            Self::Tags(V4) => "tags4",
            Self::Tags(V6) => "tags6",
            Self::Localnode(V4) => "localnode4",
            Self::Localnode(V6) => "localnode6",
            Self::LocalServices(V4) => "local_services4",
            Self::LocalServices(V6) => "local_services6",
            Self::WildcardLocalServices(V4) => "wildcard_local_services4",
            Self::WildcardLocalServices(V6) => "wildcard_local_services6",
            Self::DirectorMacs => "director_macs",
            Self::NoAccept(V4) => "no_accept4",
            Self::NoAccept(V6) => "no_accept6",
            Self::ServiceMarks => "service_marks",
            Self::Services(V4) => "services4",
            Self::Services(V6) => "services6",
            Self::WildcardServices(V4) => "wildcard_services4",
            Self::WildcardServices(V6) => "wildcard_services6",
            Self::Mesh(V4) => "mesh4",
            Self::Mesh(V6) => "mesh6",
            Self::MeshUntracked => "mesh_untracked",
        }
    }

    /// The types of the parts of the set's key.
    fn key(self) -> Vec<Datatype> {
        use Datatype::*;
        match self {
            Self::Addresses(_, family)
            | Self::TagMap(family)
            | Self::Localnode(family)
            | Self::NoAccept(family) => {
                vec![Address(family)]
            }
            Self::NdTargets(_) => vec![Raw {
                offset: ND_TARGET_OFFSET,
                length: ND_TARGET_LENGTH,
            }],
            Self::Vrids(..) => vec![Raw {
                offset: VRID_OFFSET,
                length: 1,
            }],
            Self::Devices(_) => vec![InterfaceName],
            Self::Zones(_) => vec![Address(Family::V6), InterfaceName],
            Self::Slots => vec![Time],
            Self::ServiceMarks => vec![Mark],
            Self::Tags(family) => vec![Address(family), Priority],
            Self::DirectorMacs => vec![Mac],
            Self::Services(family) | Self::LocalServices(family) => {
                vec![Address(family), Protocol, Port]
            }
            Self::WildcardServices(family) | Self::WildcardLocalServices(family) => {
                vec![Address(family), Protocol]
            }
            Self::Mesh(family) => vec![Address(family), Port],
            Self::MeshUntracked => vec![Protocol],
        }
    }

    /// The scope of a set that exists once for guarded and once for held groups.
    pub(super) fn scope(self) -> Option<Scope> {
        let (Self::Addresses(scope, _)
        | Self::NdTargets(scope)
        | Self::Vrids(scope, _)
        | Self::Zones(scope)
        | Self::Devices(scope)) = self
        else {
            return None;
        };

        Some(scope)
    }

    fn is_map(self) -> bool {
        matches!(self, Self::TagMap(_))
    }
}

/// The elements of several sets, in the kernel's encoding. The element of a map is its key followed
/// by its value.
pub(super) type Elements = BTreeMap<Set, BTreeSet<Vec<u8>>>;

/// Builds one set per family from addresses, each followed by further bytes.
pub(super) fn per_family<const N: usize>(
    set: impl Fn(Family) -> Set,
    entries: impl IntoIterator<Item = (IpAddr, [u8; N])>,
) -> Elements {
    let mut elements = Elements::from(Family::ALL.map(|family| (set(family), BTreeSet::new())));
    for (address, suffix) in entries {
        let element = [octets(address), suffix.into()].concat();
        let members = elements.entry(set(Family::of(address))).or_default();
        members.insert(element);
    }

    elements
}

/// Builds one set per family from plain addresses.
pub(super) fn addresses<'a>(
    set: impl Fn(Family) -> Set,
    addresses: impl IntoIterator<Item = &'a IpAddr>,
) -> Elements {
    per_family(set, addresses.into_iter().map(|address| (*address, [])))
}

/// The sets that [`Gate::set_director_macs`](super::Gate::set_director_macs) and
/// [`Gate::set_no_accept`](super::Gate::set_no_accept) write.
pub(super) fn option_sets() -> impl Iterator<Item = Set> {
    Family::ALL
        .into_iter()
        .map(Set::NoAccept)
        .chain([Set::DirectorMacs])
}

/// The sets that depend only on the groups and on `config`.
pub(super) fn group_elements(
    guarded: &[GroupDefinition],
    held: &[GroupDefinition],
    config: &GateConfig,
) -> Elements {
    let mut elements = config_elements(config);
    elements.extend(Resources::of(guarded, config).elements(Scope::Guarded));
    elements.extend(Resources::of(held, config).elements(Scope::Held));
    elements
}

/// The sets that depend only on `config`: the mesh endpoints and the IPVS services.
fn config_elements(config: &GateConfig) -> Elements {
    // Each part of a key is padded to four bytes.
    let padded = |[high, low]: [u8; 2]| [high, low, 0, 0];
    let mesh = config
        .mesh_endpoints
        .iter()
        .map(|endpoint| (endpoint.ip(), padded(endpoint.port().to_be_bytes())));
    let mut elements = per_family(Set::Mesh, mesh);

    let marks = config
        .service_marks
        .iter()
        .map(|mark| mark.to_ne_bytes().into());
    elements.insert(Set::ServiceMarks, marks.collect());

    elements.extend(endpoint_elements(
        &config.service_endpoints,
        Set::Services,
        Set::WildcardServices,
    ));

    elements.extend(addresses(Set::Localnode, &config.localnode_addresses()));
    elements.extend(endpoint_elements(
        &config.local_services,
        Set::LocalServices,
        Set::WildcardLocalServices,
    ));

    elements
}

/// Divides `endpoints` between the sets for one port and those for all ports.
fn endpoint_elements(
    endpoints: &BTreeSet<ServiceEndpoint>,
    one_port: fn(Family) -> Set,
    all_ports: fn(Family) -> Set,
) -> Elements {
    let mut services = Vec::new();
    let mut wildcards = Vec::new();
    for &ServiceEndpoint { protocol, address } in endpoints {
        if address.port() == 0 {
            wildcards.push((address.ip(), [protocol, 0, 0, 0]));
        } else {
            let [high, low] = address.port().to_be_bytes();
            services.push((address.ip(), [protocol, 0, 0, 0, high, low, 0, 0]));
        }
    }

    let mut elements = per_family(one_port, services);
    elements.extend(per_family(all_ports, wildcards));
    elements
}

/// The 4 or 16 bytes of `address`, in network byte order.
pub(super) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().into(),
        IpAddr::V6(address) => address.octets().into(),
    }
}

/// Identifies a virtual router in advertisements. IPv4 and IPv6 have separate VRIDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RouterId {
    pub(super) family: Family,
    pub(super) vrid: u8,
}

/// The addresses, zones, VRIDs and virtual MAC devices of some groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Resources {
    pub(super) addresses: BTreeSet<IpAddr>,
    pub(super) zones: BTreeSet<Zone>,
    pub(super) vrids: BTreeSet<RouterId>,
    pub(super) devices: BTreeSet<String>,
}

impl Resources {
    /// Collects the resources of `groups`, except those that `config` exempts.
    pub(super) fn of(groups: &[GroupDefinition], config: &GateConfig) -> Self {
        let addresses = groups
            .iter()
            .flat_map(|group| group.addresses.iter().copied())
            .filter(|address| !config.exempt_addresses.contains(address))
            .collect();
        let zones = groups
            .iter()
            .flat_map(|group| group.zones.iter().cloned())
            .collect();
        let vrids = groups
            .iter()
            .filter(|group| !config.is_exempt(group))
            .map(|group| RouterId {
                family: group.family,
                vrid: group.vrid,
            })
            .collect();
        let devices = config
            .virtual_macs
            .iter()
            .filter(|mac| groups.iter().any(|group| mac.instance.covers(group)))
            .map(|mac| mac.device.clone())
            .collect();

        Self {
            addresses,
            zones,
            vrids,
            devices,
        }
    }

    pub(super) fn without(&self, other: &Self) -> Self {
        Self {
            addresses: &self.addresses - &other.addresses,
            zones: &self.zones - &other.zones,
            vrids: &self.vrids - &other.vrids,
            devices: &self.devices - &other.devices,
        }
    }

    pub(super) fn contains(&self, other: &Self) -> bool {
        self.addresses.is_superset(&other.addresses)
            && self.zones.is_superset(&other.zones)
            && self.vrids.is_superset(&other.vrids)
            && self.devices.is_superset(&other.devices)
    }

    /// Every set of `scope`, including the empty ones.
    pub(super) fn elements(&self, scope: Scope) -> Elements {
        let mut elements = addresses(|family| Set::Addresses(scope, family), &self.addresses);

        let ipv6 = self.addresses.iter().copied().filter(IpAddr::is_ipv6);
        elements.insert(Set::NdTargets(scope), ipv6.map(octets).collect());

        let zone_key = |zone: &Zone| [octets(zone.address), device_key(&zone.interface)].concat();
        elements.insert(Set::Zones(scope), self.zones.iter().map(zone_key).collect());

        let devices = self.devices.iter().map(|name| device_key(name));
        elements.insert(Set::Devices(scope), devices.collect());

        for family in Family::ALL {
            let vrids = self
                .vrids
                .iter()
                .filter(|router| router.family == family)
                .map(|router| vec![router.vrid]);
            elements.insert(Set::Vrids(scope, family), vrids.collect());
        }

        if scope == Scope::Guarded {
            let tags = (1..=TAG_NUMBER)
                .cycle()
                .map(|number: u32| (DESTINATION_TAG | number).to_ne_bytes());
            let tagged = self.addresses.iter().copied().zip(tags);
            elements.extend(per_family(Set::TagMap, tagged.clone()));
            elements.extend(per_family(Set::Tags, tagged));
        }

        elements
    }
}

/// The length of an interface name in a set key, including the NUL padding.
const IFNAMSIZ: usize = 16;

fn device_key(name: &str) -> Vec<u8> {
    let mut key = name.as_bytes().to_vec();
    key.resize(IFNAMSIZ, 0);
    key
}

/// The inverse of [`device_key`].
pub(super) fn device_name(key: &[u8]) -> Option<String> {
    let name = key.split(|byte| *byte == 0).next()?;
    String::from_utf8(name.to_vec()).ok()
}

/// Creates a set. `capacity` limits the number of elements, unless it is zero.
pub(super) fn declare(table: Table, set: Set, id: u32, capacity: Option<u32>) -> Request {
    let mut flags = SetFlags::empty();
    flags.set(SetFlags::Map, set.is_map());
    flags.set(SetFlags::Timeout, set == Set::Slots);
    flags.set(
        SetFlags::Eval,
        matches!(set, Set::Slots | Set::MeshUntracked),
    );

    let key = set.key();
    let value = set.is_map().then_some(Datatype::Priority);
    let layout = key_layout(&key);
    let mut attributes = vec![
        SetAttribute::Table(TABLE_NAME.into()),
        SetAttribute::Name(set.name().into()),
        SetAttribute::Flags(flags),
        SetAttribute::KeyType(layout.type_id),
        SetAttribute::KeyLen(layout.length),
        SetAttribute::Id(id),
        SetAttribute::UserData(set_user_data(&key, value)),
    ];

    if let Some(value) = value {
        attributes.extend([
            SetAttribute::DataType(value.id()),
            SetAttribute::DataLen(value.length()),
        ]);
    }
    if let Some(size) = capacity {
        attributes.push(SetAttribute::Description(vec![SetDescription::Size(size)]));
    }

    Request::new(
        table,
        NfTablesMessage::NewSet(SetMessage { attributes }),
        NLM_F_CREATE,
    )
}

/// Deletes a set. The kernel rejects this while a rule refers to the set.
pub(super) fn delete(table: Table, set: Set) -> Request {
    let attributes = vec![
        SetAttribute::Table(TABLE_NAME.into()),
        SetAttribute::Name(set.name().into()),
    ];
    Request::new(
        table,
        NfTablesMessage::DeleteSet(SetMessage { attributes }),
        0,
    )
}

/// The contents of one set in one table.
pub(super) struct TableSet<'a> {
    pub(super) table: Table,
    pub(super) set: Set,
    pub(super) members: &'a BTreeSet<Vec<u8>>,
}

/// Each set of `elements`, once for every table that has it.
pub(super) fn in_tables(elements: &Elements) -> impl Iterator<Item = TableSet<'_>> {
    Table::ALL.into_iter().flat_map(move |table| {
        Set::all(table).into_iter().filter_map(move |set| {
            let members = elements.get(&set)?;
            Some(TableSet {
                table,
                set,
                members,
            })
        })
    })
}

/// Replaces the contents of the sets in `elements`.
pub(super) fn replace(elements: &Elements) -> Vec<Request> {
    in_tables(elements)
        .map(|entry| flush(entry.table, entry.set))
        .chain(add(elements))
        .collect()
}

/// Removes all elements of a set.
fn flush(table: Table, set: Set) -> Request {
    let attributes = vec![
        SetElementList::Table(TABLE_NAME.into()),
        SetElementList::Set(set.name().into()),
    ];
    Request::new(
        table,
        NfTablesMessage::DeleteSetElement(SetElementMessage { attributes }),
        0,
    )
}

/// Adds `elements` to their sets. The kernel ignores those that already exist.
pub(super) fn add(elements: &Elements) -> Vec<Request> {
    element_requests(elements, NfTablesMessage::NewSetElement, NLM_F_CREATE)
}

/// Removes `elements` from their sets. The kernel rejects the transaction if one does not exist.
pub(super) fn remove(elements: &Elements) -> Vec<Request> {
    element_requests(elements, NfTablesMessage::DeleteSetElement, 0)
}

/// Applies `operation` to `elements` in every table, in as many messages as they need.
fn element_requests(
    elements: &Elements,
    operation: fn(SetElementMessage) -> NfTablesMessage,
    flags: u16,
) -> Vec<Request> {
    /// An attribute holds 64 KiB, and an element takes up to 40 bytes.
    const PER_MESSAGE: usize = 1024;

    let mut requests = Vec::new();
    for TableSet {
        table,
        set,
        members,
    } in in_tables(elements)
    {
        let members: Vec<_> = members.iter().collect();
        for chunk in members.chunks(PER_MESSAGE) {
            let encoded = chunk.iter().map(|element| encode_element(set, element));
            let message = element_message(set, encoded.collect());
            requests.push(Request::new(table, operation(message), flags));
        }
    }

    requests
}

/// Converts one of the [`Elements`] to attributes. The value of a map is a four-byte tag.
fn encode_element(set: Set, element: &[u8]) -> Vec<SetElementAttribute> {
    let data = |bytes: &[u8]| DataAttribute::Value(bytes.into());

    if set.is_map()
        && let Some((key, value)) = element.split_last_chunk::<4>()
    {
        vec![
            SetElementAttribute::Key(data(key)),
            SetElementAttribute::Data(data(value)),
        ]
    } else {
        vec![SetElementAttribute::Key(data(element))]
    }
}

pub(super) fn element_message(set: Set, keys: Vec<Vec<SetElementAttribute>>) -> SetElementMessage {
    SetElementMessage {
        attributes: vec![
            SetElementList::Table(TABLE_NAME.into()),
            SetElementList::Set(set.name().into()),
            SetElementList::Elements(keys.into_iter().map(ListAttribute::Element).collect()),
        ],
    }
}
