//! Reads the gate's current state from the kernel.

use super::chains::{self, FLOW_EGRESS, LEASE, RENEW};
use super::expression::drop_packet;
use super::flowtable;
use super::netlink::{self, NFNL_SUBSYS_NFTABLES, NftSocket, Request};
use super::requests;
use super::sets::{self, Elements, Resources, RouterId, Scope, Set, device_name};
use super::table::{TABLE_NAME, Table};
use hamesh_fencing::arming::Slot;
use hamesh_state::address::Family;
use hamesh_state::command::{GateId, Zone};
use netlink_packet_core::{DecodeError, NetlinkBuffer, NlasIterator, Parseable};
use netlink_packet_netfilter::nftables::*;
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

/// The number of rules in an armed [`LEASE`] chain. Arming adds one before the final drop.
const ARMED_LEASE_RULES: usize = 2;

/// An existing table of the gate.
#[derive(Clone, Copy, Debug)]
pub(super) struct TableInfo {
    /// The id of the gate. `None` if the table has another layout or is a restored copy.
    pub(super) id: Option<GateId>,
    /// Whether the table is protected from other processes and outlives its owner.
    pub(super) persistent: bool,
    /// The netlink port of the socket that owns the table.
    pub(super) owner: Option<u32>,
}

/// Looks up the gate's table of one family. Returns `None` if it does not exist.
pub(super) fn table_info(socket: &mut NftSocket, table: Table) -> io::Result<Option<TableInfo>> {
    let query = NfTablesMessage::GetTable(TableMessage {
        attributes: Vec::new(),
    });

    for reply in socket.dump(table.family(), &query)? {
        let NfTablesMessage::NewTable(TableMessage { attributes }) = reply else {
            continue;
        };
        if !attributes.contains(&TableAttribute::Name(TABLE_NAME.into())) {
            continue;
        }

        return Ok(Some(parse_table(attributes)));
    }

    Ok(None)
}

fn parse_table(attributes: Vec<TableAttribute>) -> TableInfo {
    let mut info = TableInfo {
        id: None,
        persistent: false,
        owner: None,
    };
    for attribute in attributes {
        if let TableAttribute::UserData(bytes) = &attribute {
            info.id = requests::gate_id(bytes);
        } else if let TableAttribute::Flags(flags) = attribute {
            info.persistent = flags.contains(TableFlags::Persisent);
        } else if let TableAttribute::Owner(port) = attribute {
            info.owner = Some(port);
        }
    }

    info
}

/// The requests that delete all existing tables of the gate.
pub(super) fn table_deletions(socket: &mut NftSocket) -> io::Result<Vec<Request>> {
    let mut requests = Vec::new();
    for table in Table::ALL {
        if table_info(socket, table)?.is_some() {
            requests.push(requests::delete_table(table));
        }
    }

    Ok(requests)
}

/// The names of the base chains that `table` has now.
pub(super) fn base_chains(socket: &mut NftSocket, table: Table) -> io::Result<Vec<String>> {
    let query = NfTablesMessage::GetChain(ChainMessage {
        attributes: Vec::new(),
    });
    let in_gate = ChainAttribute::Table(TABLE_NAME.into());
    let is_hook = |attribute: &ChainAttribute| matches!(attribute, ChainAttribute::Hook(_));

    let mut names = Vec::new();
    for reply in socket.dump(table.family(), &query)? {
        let NfTablesMessage::NewChain(ChainMessage { attributes }) = reply else {
            continue;
        };
        if !attributes.contains(&in_gate) || !attributes.iter().any(is_hook) {
            continue;
        }

        for attribute in attributes {
            if let ChainAttribute::Name(name) = attribute {
                names.push(name);
            }
        }
    }

    Ok(names)
}

/// The requests that delete the base chains of the `netdev` table. The kernel may have removed one
/// with its last interface.
pub(super) fn device_chain_deletions(socket: &mut NftSocket) -> io::Result<Vec<Request>> {
    let names = base_chains(socket, Table::Netdev)?;
    let delete = |name: &String| requests::delete_chain(Table::Netdev, name);
    Ok(names.iter().map(delete).collect())
}

/// Whether the `lease` chain has the rules of an armed or a disarmed gate. An empty chain would
/// never close.
pub(super) fn is_lease_chain_intact(socket: &mut NftSocket, table: Table) -> io::Result<bool> {
    let rules = rules(socket, table, Some(LEASE))?;
    let drop_all = RuleAttribute::Expressions(drop_packet().into_iter().map(Into::into).collect());
    let ends_with_drop = rules
        .last()
        .is_some_and(|rule| rule.attributes.contains(&drop_all));

    Ok(rules.len() <= ARMED_LEASE_RULES && ends_with_drop)
}

/// The rules of one `chain`, or of the whole table if it is `None`.
fn rules(
    socket: &mut NftSocket,
    table: Table,
    chain: Option<&str>,
) -> io::Result<Vec<RuleMessage>> {
    let mut attributes = vec![RuleAttribute::Table(TABLE_NAME.into())];
    if let Some(chain) = chain {
        attributes.push(RuleAttribute::Chain(chain.into()));
    }
    let query = NfTablesMessage::GetRule(RuleMessage { attributes });

    let mut rules = Vec::new();
    for reply in socket.dump(table.family(), &query)? {
        if let NfTablesMessage::NewRule(rule) = reply {
            rules.push(rule);
        }
    }

    Ok(rules)
}

/// Whether the tables contain exactly `elements`, and the expected number of rules.
///
/// `expected_rules` excludes the rules of the [`LEASE`] and [`RENEW`] chains. They are only counted
/// while the gate `accepts_frames`, because the next arming rewrites them otherwise.
pub(super) fn is_intact(
    socket: &mut NftSocket,
    expected_rules: usize,
    elements: &Elements,
    accepts_frames: bool,
) -> io::Result<bool> {
    let arming_chains = [LEASE, RENEW].map(|name| RuleAttribute::Chain(name.into()));
    let is_arming_rule = |rule: &&RuleMessage| {
        arming_chains
            .iter()
            .any(|chain| rule.attributes.contains(chain))
    };

    let mut rule_count = 0;
    for table in Table::ALL {
        let has_id = table_info(socket, table)?.is_some_and(|info| info.id.is_some());
        if !has_id || !is_lease_chain_intact(socket, table)? {
            return Ok(false);
        }

        let rules = rules(socket, table, None)?;
        let arming_rules = rules.iter().filter(is_arming_rule).count();
        if accepts_frames && arming_rules != ARMED_LEASE_RULES + chains::count_renew_rules(table) {
            return Ok(false);
        }
        rule_count += rules.len() - arming_rules;
    }
    if rule_count != expected_rules {
        return Ok(false);
    }

    for expected in sets::in_tables(elements) {
        match members(socket, expected.table, expected.set) {
            Ok(members) if members == *expected.members => {}
            Ok(_) => return Ok(false),
            // Another process can delete a set that no rule refers to.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(error) => return Err(error),
        }
    }

    Ok(true)
}

/// Whether the set of each of `tables` has an unexpired element for each of `slots`.
pub(super) fn has_slots(
    socket: &mut NftSocket,
    tables: &[Table],
    slots: &[Slot],
) -> io::Result<bool> {
    let keys = slots.iter().map(|slot| vec![requests::slot_key(*slot)]);
    let query = NfTablesMessage::GetSetElement(sets::element_message(Set::Slots, keys.collect()));

    match socket.count_objects(tables, &query) {
        Ok(count) => Ok(count == tables.len() * slots.len()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Reads the addresses, zones, VRIDs and devices that the gate guards or holds.
pub(super) fn resources(socket: &mut NftSocket, scope: Scope) -> io::Result<Resources> {
    let mut resources = Resources::default();
    for family in Family::ALL {
        let vrids = members(socket, Table::Inet, Set::Vrids(scope, family))?;
        for key in vrids {
            if let Some(&vrid) = key.first() {
                resources.vrids.insert(RouterId { family, vrid });
            }
        }

        for key in members(socket, Table::Inet, Set::Addresses(scope, family))? {
            resources.addresses.extend(parse_address(family, &key));
        }
    }

    let devices = members(socket, Table::Inet, Set::Devices(scope))?;
    resources.devices = devices.iter().filter_map(|key| device_name(key)).collect();

    let zones = members(socket, Table::Inet, Set::Zones(scope))?;
    resources.zones = zones.iter().filter_map(|key| parse_zone(key)).collect();

    Ok(resources)
}

fn parse_zone(key: &[u8]) -> Option<Zone> {
    let (address, interface) = key.split_first_chunk::<16>()?;
    Some(Zone {
        address: IpAddr::from(*address),
        interface: device_name(interface)?,
    })
}

fn parse_address(family: Family, key: &[u8]) -> Option<IpAddr> {
    match family {
        Family::V4 => <[u8; 4]>::try_from(key).ok().map(IpAddr::from),
        Family::V6 => <[u8; 16]>::try_from(key).ok().map(IpAddr::from),
    }
}

/// The contents of the [`sets::option_sets`].
pub(super) fn options(socket: &mut NftSocket) -> io::Result<Elements> {
    sets::option_sets()
        .map(|set| Ok((set, members(socket, Table::Inet, set)?)))
        .collect()
}

/// The contents of a set, encoded as in [`Elements`].
pub(super) fn members(
    socket: &mut NftSocket,
    table: Table,
    set: Set,
) -> io::Result<BTreeSet<Vec<u8>>> {
    use {DataAttribute::Value, SetElementAttribute::*};

    let mut members = BTreeSet::new();
    for element in elements(socket, table, set)? {
        let mut encoded = Vec::new();
        for attribute in element {
            if let Key(Value(bytes)) | Data(Value(bytes)) = attribute {
                encoded.extend(bytes);
            }
        }
        members.insert(encoded);
    }

    Ok(members)
}

/// The attributes of each element of a set.
fn elements(
    socket: &mut NftSocket,
    table: Table,
    set: Set,
) -> io::Result<Vec<Vec<SetElementAttribute>>> {
    let attributes = vec![
        SetElementList::Table(TABLE_NAME.into()),
        SetElementList::Set(set.name().into()),
    ];
    let query = NfTablesMessage::GetSetElement(SetElementMessage { attributes });

    let per_message = socket.dump_with(table.family(), &query, parse_elements)?;
    Ok(per_message.concat())
}

/// Parses the set elements in one message. The parser of netlink-packet-netfilter 0.4.0 takes
/// quadratic time (seconds for 4,000 VIPs), because it formats the whole list as error context for
/// each element.
pub(super) fn parse_elements(message: &[u8]) -> io::Result<Option<Vec<Vec<SetElementAttribute>>>> {
    const NFT_MSG_NEWSETELEM: u16 = 12;
    // The high byte of a message type is the subsystem.
    const MESSAGE_TYPE: u16 = NFNL_SUBSYS_NFTABLES << 8 | NFT_MSG_NEWSETELEM;

    if let Ok(buffer) = NetlinkBuffer::new_checked(message)
        && buffer.message_type() == MESSAGE_TYPE
    {
        let elements = parse_element_list(buffer.payload()).map_err(io::Error::other)?;
        return Ok(Some(elements));
    }

    // Any other message has no elements, but may report an error.
    netlink::parse_message(message)?;
    Ok(None)
}

fn parse_element_list(payload: &[u8]) -> Result<Vec<Vec<SetElementAttribute>>, DecodeError> {
    const NFGENMSG_LENGTH: usize = 4;
    const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;

    let attributes = payload.get(NFGENMSG_LENGTH..).unwrap_or_default();
    let mut elements = Vec::new();
    for attribute in NlasIterator::new(attributes) {
        let attribute = attribute?;
        if attribute.kind() != NFTA_SET_ELEM_LIST_ELEMENTS {
            continue;
        }

        for element in NlasIterator::new(attribute.value()) {
            if let ListAttribute::Element(element) = ListAttribute::parse(&element?)? {
                elements.push(element);
            }
        }
    }

    Ok(elements)
}

/// The names of the flowtables in this network namespace whose flows bypass the gate.
///
/// These are the flowtables with hardware offload, and all others if an installed gate has no
/// chains for them, as before Linux 5.16.
///
/// # Errors
/// The ruleset cannot be read.
pub fn unfenced_flowtables() -> io::Result<Vec<String>> {
    let Some(mut socket) = NftSocket::open_if_supported()? else {
        return Ok(Vec::new());
    };

    let mut flowtables = flowtable::list(&mut socket)?;
    flowtables.retain(|flowtable| !flowtable.devices.is_empty());
    if !flowtables.is_empty() && !lacks_flow_chains(&mut socket)? {
        flowtables.retain(|flowtable| flowtable.is_offloaded);
    }

    Ok(flowtables
        .into_iter()
        .map(|flowtable| flowtable.name)
        .collect())
}

/// Whether a gate is installed, and has no chains for flowtables.
fn lacks_flow_chains(socket: &mut NftSocket) -> io::Result<bool> {
    let is_installed = table_info(socket, Table::Netdev)?.is_some();
    let chains = base_chains(socket, Table::Netdev)?;
    Ok(is_installed && chains.iter().all(|name| name != FLOW_EGRESS))
}

/// Whether source NAT to a VIP has matched a mesh packet, so that the gate exempts the mesh from
/// connection tracking.
///
/// # Errors
/// The ruleset cannot be read.
pub fn is_mesh_untracked() -> io::Result<bool> {
    let Some(mut socket) = NftSocket::open_if_supported()? else {
        return Ok(false);
    };

    match elements(&mut socket, Table::Inet, Set::MeshUntracked) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
        Ok(elements) => Ok(!elements.is_empty()),
    }
}
