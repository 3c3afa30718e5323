//! What of ours is in the kernel.

use super::GateConfig;
use super::batch::{self, Kernel, Request};
use super::chains::{ACCEPT_IF_LEASED, EGRESS, LEASE};
use super::expression::drop_packet;
use super::rules::{self, Abilities, NAME, Table};
use super::sets::{self, Contents, Elements, Pair, Set, device_name};
use hamesh_raft::command::{Family, GateId};
use netlink_packet_core::{DecodeError, NetlinkBuffer, Nla, NlasIterator, Parseable};
use netlink_packet_netfilter::NetfilterProtoFamily;
use netlink_packet_netfilter::nftables::*;
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

/// A table of ours.
#[derive(Clone, Copy, Debug)]
pub(super) struct Found {
    /// The gate that it belongs to, if it is laid out as we would.
    pub(super) id: Option<GateId>,
    pub(super) persistent: bool,
    /// The netlink port of a living owner.
    pub(super) owner: Option<u32>,
}

impl Kernel {
    /// Looks for a table of ours.
    pub(super) fn table(&mut self, table: Table) -> io::Result<Option<Found>> {
        let question = NfTablesMessage::GetTable(TableMessage { attributes: Vec::new() });
        for answer in self.dump(table.family(), &question)? {
            let NfTablesMessage::NewTable(TableMessage { attributes }) = answer else { continue };
            if !attributes.contains(&TableAttribute::Name(NAME.into())) {
                continue;
            }
            let mut found = Found { id: None, persistent: false, owner: None };
            for attribute in attributes {
                if let TableAttribute::UserData(bytes) = &attribute {
                    found.id = rules::gate_id(bytes);
                } else if let TableAttribute::Flags(flags) = attribute {
                    found.persistent = flags.contains(TableFlags::Persisent);
                } else if let TableAttribute::Owner(port) = attribute {
                    found.owner = Some(port);
                }
            }
            return Ok(Some(found));
        }
        Ok(None)
    }

    /// The requests that take away all of ours that is there.
    pub(super) fn clearing(&mut self) -> io::Result<Vec<Request>> {
        let mut requests = Vec::new();
        for table in Table::ALL {
            if self.table(table)?.is_some() {
                requests.push(rules::delete_table(table));
            }
        }
        Ok(requests)
    }

    /// The request that takes away the egress chain, if it is there: the kernel removes it with its last interface.
    pub(super) fn clearing_egress(&mut self) -> io::Result<Vec<Request>> {
        let question = NfTablesMessage::GetChain(ChainMessage { attributes: Vec::new() });
        let ours = [ChainAttribute::Table(NAME.into()), ChainAttribute::Name(EGRESS.into())];
        let is_ours = |answer: &NfTablesMessage| matches!(answer, NfTablesMessage::NewChain(chain) if ours.iter().all(|a| chain.attributes.contains(a)));
        let there = self.dump(Table::Netdev.family(), &question)?.iter().any(is_ours);
        Ok(there.then(|| rules::delete_chain(Table::Netdev, EGRESS)).into_iter().collect())
    }

    /// The devices that egress is to look at, as far as this kernel takes them.
    pub(super) fn egress(&self, devices: &GateConfig, abilities: Abilities) -> Vec<String> {
        let mut names = devices.names();
        names.retain(|name| abilities.absent || self.has_interface(name));
        names
    }

    /// Whether the `lease` chain of a table has the rules of an armed or of a shut gate: an empty one would let all
    /// that is held pass without end.
    pub(super) fn lease_is_whole(&mut self, table: Table) -> io::Result<bool> {
        let attributes = vec![RuleAttribute::Table(NAME.into()), RuleAttribute::Chain(LEASE.into())];
        let answers = self.dump(table.family(), &NfTablesMessage::GetRule(RuleMessage { attributes }))?;
        let drops = RuleAttribute::Expressions(drop_packet().into_iter().map(Into::into).collect());
        let ends_so = |answer: &NfTablesMessage| matches!(answer, NfTablesMessage::NewRule(rule) if rule.attributes.contains(&drops));
        Ok(answers.len() <= 2 && answers.last().is_some_and(ends_so))
    }

    /// Whether our tables have so many rules, with those of a shut gate, and their sets these elements.
    pub(super) fn is_whole(&mut self, rules: usize, elements: &Elements) -> io::Result<bool> {
        let lease_chains = [LEASE, ACCEPT_IF_LEASED].map(|chain| RuleAttribute::Chain(chain.into()));
        let mut there = 0;
        for table in Table::ALL {
            if self.table(table)?.is_none_or(|found| found.id.is_none()) || !self.lease_is_whole(table)? {
                return Ok(false);
            }
            let attributes = vec![RuleAttribute::Table(NAME.into())];
            let answers = self.dump(table.family(), &NfTablesMessage::GetRule(RuleMessage { attributes }))?;
            let is_other = |answer: &&NfTablesMessage| matches!(answer, NfTablesMessage::NewRule(rule) if !lease_chains.iter().any(|chain| rule.attributes.contains(chain)));
            there += 1 + answers.iter().filter(is_other).count();
        }
        if there != rules {
            return Ok(false);
        }
        // They are there as long as rules look them up.
        for (table, set, expected) in sets::in_tables(elements) {
            if self.members(table, set)? != *expected {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// What is held, or guarded.
    pub(super) fn contents(&mut self, pair: Pair) -> io::Result<Contents> {
        let mut contents = Contents::default();
        for family in Family::ALL {
            let vrids = self.members(Table::Inet, Set::Vrids(pair, family))?;
            contents.vrids.extend(vrids.iter().filter_map(|key| Some((family, *key.first()?))));
            let address = |key: &Vec<u8>| match family {
                Family::V4 => <[u8; 4]>::try_from(&key[..]).ok().map(IpAddr::from),
                Family::V6 => <[u8; 16]>::try_from(&key[..]).ok().map(IpAddr::from),
            };
            contents
                .addresses
                .extend(self.members(Table::Inet, Set::Addresses(pair, family))?.iter().filter_map(address));
        }
        contents.devices =
            self.members(Table::Inet, Set::Devices(pair))?.iter().filter_map(|key| device_name(key)).collect();
        Ok(contents)
    }

    /// The contents of a set, encoded as in [`Elements`].
    fn members(&mut self, table: Table, set: Set) -> io::Result<BTreeSet<Vec<u8>>> {
        use {DataAttribute::Value, SetElementAttribute::*};
        let bytes = |attribute| if let Key(Value(bytes)) | Data(Value(bytes)) = attribute { bytes } else { Vec::new() };
        Ok(self
            .elements(table, set)?
            .into_iter()
            .map(|element| element.into_iter().flat_map(bytes).collect())
            .collect())
    }

    /// The elements of a set.
    pub(super) fn elements(&mut self, table: Table, set: Set) -> io::Result<Vec<Vec<SetElementAttribute>>> {
        let attributes = vec![SetElementList::Table(NAME.into()), SetElementList::Set(set.name().into())];
        let question = NfTablesMessage::GetSetElement(SetElementMessage { attributes });
        Ok(self.dump_as(table.family(), &question, read_elements)?.concat())
    }
}

/// The names of all flowtables in this network namespace. The flows in a flowtable bypass the gate.
///
/// # Errors
/// The rule set cannot be read.
pub fn flowtables() -> io::Result<Vec<String>> {
    const NFTA_FLOWTABLE_NAME: u16 = 2;
    let Some(mut kernel) = Kernel::find()? else { return Ok(Vec::new()) };
    let name = |message| {
        let NfTablesMessage::NewFlowTable(attributes) = message else { return None };
        let name = attributes.iter().find(|attribute| attribute.kind() == NFTA_FLOWTABLE_NAME)?;
        let mut bytes = vec![0; name.value_len()];
        name.emit_value(&mut bytes);
        Some(String::from_utf8_lossy(&bytes).trim_end_matches('\0').to_owned())
    };
    let messages = kernel.dump(NetfilterProtoFamily::Unspec, &NfTablesMessage::GetFlowTable(Vec::new()))?;
    Ok(messages.into_iter().filter_map(name).collect())
}

/// Whether source NAT to a VIP has matched a mesh packet, so that the gate exempts the mesh from connection tracking.
///
/// # Errors
/// The rule set cannot be read.
pub fn is_mesh_untracked() -> io::Result<bool> {
    let Some(mut kernel) = Kernel::find()? else { return Ok(false) };
    match kernel.elements(Table::Inet, Set::MeshUntracked) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        elements => Ok(!elements?.is_empty()),
    }
}

/// The elements in one message of a list, each read by itself: netlink-packet-netfilter 0.4.0 writes the whole list out for an
/// error message at each, and a restart beside 4,000 VIPs took four seconds for it.
fn read_elements(message: &[u8]) -> Option<io::Result<Vec<Vec<SetElementAttribute>>>> {
    /// `NFNL_SUBSYS_NFTABLES` and `NFT_MSG_NEWSETELEM`.
    const NEW_ELEMENTS: u16 = 10 << 8 | 12;
    /// `nfgenmsg`.
    const HEADER: usize = 4;
    const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
    let elements = |message: &NetlinkBuffer<&[u8]>| {
        let mut elements = Vec::new();
        for attribute in NlasIterator::new(message.payload().get(HEADER..).unwrap_or_default()) {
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
    };
    match NetlinkBuffer::new_checked(message) {
        Ok(message) if message.message_type() == NEW_ELEMENTS => {
            Some(elements(&message).map_err(|error: DecodeError| io::Error::other(error)))
        }
        Ok(_) | Err(_) => batch::read(message).map(|read| read.map(|_| Vec::new())),
    }
}

/// An element's key.
pub(super) fn key(element: &[SetElementAttribute]) -> Option<&Vec<u8>> {
    element.iter().find_map(|attribute| {
        if let SetElementAttribute::Key(DataAttribute::Value(key)) = attribute { Some(key) } else { None }
    })
}
