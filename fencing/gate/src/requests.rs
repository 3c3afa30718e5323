//! The requests that create, arm and disarm the gate's tables.

use super::chains::{self, Chain, ChainHook, LEASE, RENEW, Rule};
use super::datatype::record;
use super::devices::Devices;
use super::expression::{drop_packet, millis};
use super::netlink::{NFTA_DEVICE_NAME, NFTA_DEVICE_PREFIX, Request};
use super::sets::{self, Set, element_message};
use super::table::{KernelFeatures, TABLE_NAME, Table};
use super::usage::{Tagging, Usage};
use hamesh_fencing::arming::{Layout, Plan, Slot};
use hamesh_state::command::GateId;
use netlink_packet_core::{DefaultNla, NLM_F_APPEND, NLM_F_CREATE};
use netlink_packet_netfilter::nftables::*;
use std::time::Duration;

/// The comment of each table. A gate with another layout number is replaced instead of adopted.
const COMMENT: &str = "hamesh gate, layout 15. Do not edit or save this table.\0";

/// Creates a closed gate with empty sets and [`Tagging::On`]. The tables must not exist.
pub(super) fn create_gate(
    id: GateId,
    features: KernelFeatures,
    devices: &Devices,
    usage: &Usage,
) -> Vec<Request> {
    let mut requests = Vec::new();
    for table in Table::ALL {
        requests.push(create_table(table, id, features));
        for (set_id, set) in (1..).zip(Set::all(table)) {
            let capacity = usage.capacity(table, set);
            requests.push(sets::declare(table, set, set_id, capacity));
        }

        let mut chains = chains::chains(table, features, usage, Tagging::On);
        chains.push(chains::regular(LEASE, vec![drop_packet()]));
        chains.push(chains::regular(RENEW, Vec::new()));

        // All chains must exist before a rule can jump to one.
        requests.extend(chains.iter().map(|chain| create_chain(table, chain, &[])));
        requests.extend(chains.iter().flat_map(|chain| append_rules(table, chain)));
    }

    requests.extend(create_device_chains(features, devices));
    requests
}

/// The number of rules in an intact gate, without those of the [`LEASE`] and [`RENEW`] chains.
pub(super) fn count_rules(
    features: KernelFeatures,
    devices: &Devices,
    usage: &Usage,
    tagging: Tagging,
) -> usize {
    let attached = device_chains(features, devices).map(|(chain, _)| chain);
    Table::ALL
        .into_iter()
        .flat_map(|table| chains::chains(table, features, usage, tagging))
        .chain(attached)
        .map(|chain| chain.rules.len())
        .sum()
}

/// Recreates the sets of `table` that have a fixed capacity. They are empty afterwards.
pub(super) fn resize_sets(table: Table, usage: &Usage) -> Vec<Request> {
    let mut requests = Vec::new();
    for (id, set) in (1..).zip(Set::all(table)) {
        if let Some(capacity) = usage.capacity(table, set) {
            requests.push(sets::delete(table, set));
            requests.push(sets::declare(table, set, id, Some(capacity)));
        }
    }

    requests
}

/// Gives `chains` their rules, and applies `set_changes` while no rule refers to a set.
///
/// Missing base chains are created. Those of `old_hooks` that are not among `chains` are deleted.
pub(super) fn replace_chains(
    table: Table,
    chains: &[Chain],
    old_hooks: &[String],
    set_changes: Vec<Request>,
) -> Vec<Request> {
    let mut requests = Vec::new();
    for name in old_hooks {
        if chains.iter().all(|chain| chain.name != name) {
            requests.extend([flush_chain(table, name), delete_chain(table, name)]);
        }
    }

    for chain in chains {
        // This has no effect on a chain that exists.
        if chain.hook.is_some() {
            requests.push(create_chain(table, chain, &[]));
        }
        requests.push(flush_chain(table, chain.name));
    }

    requests.extend(set_changes);
    requests.extend(chains.iter().flat_map(|chain| append_rules(table, chain)));
    requests
}

/// Rewrites the base chains of the `inet` table, and deletes those `old_hooks` that are no longer
/// needed.
pub(super) fn rewrite_hooks(
    features: KernelFeatures,
    usage: &Usage,
    tagging: Tagging,
    old_hooks: &[String],
) -> Vec<Request> {
    let chains = chains::inet_base_chains(features, usage, tagging);
    replace_chains(Table::Inet, &chains, old_hooks, Vec::new())
}

/// The base chains of the `netdev` table that have a device, each with its devices.
fn device_chains(
    features: KernelFeatures,
    devices: &Devices,
) -> impl Iterator<Item = (Chain, &Vec<String>)> {
    let [loopback_egress, loopback_ingress] = chains::loopback_chains();
    let chains = [
        (chains::egress_chain(features), &devices.egress),
        (loopback_egress, &devices.loopback),
        (loopback_ingress, &devices.loopback),
        (chains::flow_ingress_chain(), &devices.flow_ingress),
        (chains::flow_egress_chain(), &devices.flow_egress),
    ];
    chains.into_iter().filter(|(_, names)| !names.is_empty())
}

/// Creates the base chains of the `netdev` table, which must not exist.
pub(super) fn create_device_chains(features: KernelFeatures, devices: &Devices) -> Vec<Request> {
    let mut requests = Vec::new();
    for (chain, names) in device_chains(features, devices) {
        requests.push(create_chain(Table::Netdev, &chain, names));
        requests.extend(append_rules(Table::Netdev, &chain));
    }

    requests
}

/// Requests without effect, which fail unless the kernel has the egress hook and can attach a chain
/// to a missing interface. Later changes of the devices can then rely on `features`.
pub(super) fn test_device_features(features: KernelFeatures) -> Vec<Request> {
    const MISSING_INTERFACE: &str = "hamesh-missing";

    if !features.egress || !features.missing_interfaces {
        return Vec::new();
    }

    let chain = chains::feature_test_chain();
    vec![
        create_chain(Table::Netdev, &chain, &[MISSING_INTERFACE.to_owned()]),
        delete_chain(Table::Netdev, chain.name),
    ]
}

/// Creates a table, or takes ownership of one that an earlier process left.
pub(super) fn create_table(table: Table, id: GateId, features: KernelFeatures) -> Request {
    let flags = if features.persistent {
        TableFlags::Owner | TableFlags::Persisent
    } else {
        TableFlags::empty()
    };
    let attributes = vec![
        TableAttribute::Name(TABLE_NAME.into()),
        TableAttribute::Flags(flags),
        TableAttribute::UserData(user_data(id)),
    ];

    Request::new(
        table,
        NfTablesMessage::NewTable(TableMessage { attributes }),
        NLM_F_CREATE,
    )
}

pub(super) fn delete_table(table: Table) -> Request {
    let attributes = vec![TableAttribute::Name(TABLE_NAME.into())];
    Request::new(
        table,
        NfTablesMessage::DeleteTable(TableMessage { attributes }),
        0,
    )
}

/// Encodes the user data of a table: its comment and the gate's id.
///
/// nft does not print the id. A saved and restored copy therefore lacks it, and is never adopted.
fn user_data(id: GateId) -> Vec<u8> {
    const COMMENT_RECORD: u8 = 0;
    const ID_RECORD: u8 = 112;

    [
        record(COMMENT_RECORD, COMMENT.as_bytes()),
        record(ID_RECORD, &id.0.to_be_bytes()),
    ]
    .concat()
}

/// Extracts the id from a table's [`user_data`]. `None` unless the table has the current layout.
pub(super) fn gate_id(data: &[u8]) -> Option<GateId> {
    let id = GateId(u128::from_be_bytes(*data.last_chunk()?));
    (user_data(id) == data).then_some(id)
}

/// Creates `chain` without its rules. A base chain of the `netdev` table is attached to
/// `interfaces`, which all other chains ignore.
fn create_chain(table: Table, chain: &Chain, interfaces: &[String]) -> Request {
    const ACCEPT: u32 = 1;

    let mut attributes = vec![
        ChainAttribute::Table(TABLE_NAME.into()),
        ChainAttribute::Name(chain.name.into()),
    ];

    if let Some(ChainHook { number, priority }) = chain.hook {
        let mut hook = vec![
            Hook::Number(HookNumber::Other(number)),
            Hook::Priority(priority.cast_unsigned()),
        ];
        if table == Table::Netdev {
            let devices = interfaces.iter().map(|name| device_attribute(name));
            hook.push(Hook::NetDevices(devices.collect()));
        }

        attributes.extend([
            ChainAttribute::Type("filter".into()),
            ChainAttribute::Policy(ACCEPT),
            ChainAttribute::Hook(hook),
        ]);
    }

    Request::new(
        table,
        NfTablesMessage::NewChain(ChainMessage { attributes }),
        NLM_F_CREATE,
    )
}

/// Encodes a device name, or a wildcard that ends with `*`.
fn device_attribute(name: &str) -> DefaultNla {
    let (kind, text) = match name.strip_suffix('*') {
        Some(prefix) => (NFTA_DEVICE_PREFIX, prefix),
        None => (NFTA_DEVICE_NAME, name),
    };
    DefaultNla::new(kind, format!("{text}\0").into_bytes())
}

pub(super) fn delete_chain(table: Table, name: &str) -> Request {
    let attributes = vec![
        ChainAttribute::Table(TABLE_NAME.into()),
        ChainAttribute::Name(name.into()),
    ];
    Request::new(
        table,
        NfTablesMessage::DeleteChain(ChainMessage { attributes }),
        0,
    )
}

/// Deletes all rules of `chain`.
pub(super) fn flush_chain(table: Table, chain: &str) -> Request {
    let attributes = vec![
        RuleAttribute::Table(TABLE_NAME.into()),
        RuleAttribute::Chain(chain.into()),
    ];
    Request::new(
        table,
        NfTablesMessage::DeleteRule(RuleMessage { attributes }),
        0,
    )
}

fn append_rules(table: Table, chain: &Chain) -> impl Iterator<Item = Request> {
    chain
        .rules
        .iter()
        .map(move |expressions| rule(table, chain.name, expressions.clone()))
}

/// Appends a rule to `chain`.
pub(super) fn rule(table: Table, chain: &str, expressions: Rule) -> Request {
    let attributes = vec![
        RuleAttribute::Table(TABLE_NAME.into()),
        RuleAttribute::Chain(chain.into()),
        RuleAttribute::Expressions(expressions.into_iter().map(Into::into).collect()),
    ];
    Request::new(
        table,
        NfTablesMessage::NewRule(RuleMessage { attributes }),
        NLM_F_CREATE | NLM_F_APPEND,
    )
}

/// Lets frames with `mark` from a socket of `user` add slots.
pub(super) fn accept_frames(table: Table, layout: Layout, mark: u32, user: u32) -> Vec<Request> {
    let chains = [
        chains::lease_chain(layout),
        chains::renew_chain(table, layout, mark, user),
    ];
    replace_chains(table, &chains, &[], Vec::new())
}

/// Makes the slots of `plan` the only ones, and ignores all frames.
pub(super) fn replace_slots(table: Table, plan: &Plan) -> Vec<Request> {
    let slots = add_slots(table, plan.slots(), plan.timeout());
    recreate_slots(table, chains::lease_chain(plan.layout), Some(slots))
}

/// Ends the lease at once, and ignores all frames.
pub(super) fn disarm(table: Table) -> Vec<Request> {
    recreate_slots(table, chains::regular(LEASE, vec![drop_packet()]), None)
}

/// Deletes [`Set::Slots`] and creates it again. A flush would miss the elements that frames add
/// until the commit.
fn recreate_slots(table: Table, lease: Chain, elements: Option<Request>) -> Vec<Request> {
    const SET_ID: u32 = 1;

    let mut set_changes = vec![
        sets::delete(table, Set::Slots),
        sets::declare(table, Set::Slots, SET_ID, None),
    ];
    set_changes.extend(elements);

    let chains = [lease, chains::regular(RENEW, Vec::new())];
    replace_chains(table, &chains, &[], set_changes)
}

pub(super) fn add_slots(
    table: Table,
    slots: impl IntoIterator<Item = Slot>,
    timeout: Duration,
) -> Request {
    let to_element = |slot| {
        vec![
            slot_key(slot),
            SetElementAttribute::Timeout(millis(timeout)),
        ]
    };
    let message = element_message(Set::Slots, slots.into_iter().map(to_element).collect());
    Request::new(table, NfTablesMessage::NewSetElement(message), NLM_F_CREATE)
}

pub(super) fn slot_key(slot: Slot) -> SetElementAttribute {
    SetElementAttribute::Key(DataAttribute::Value(slot.to_ne_bytes().into()))
}
