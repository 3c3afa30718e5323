//! The requests that create, arm and disarm the gate's tables.

use super::chains::{self, ACCEPT_IF_LEASED, Chain, ChainHook, LEASE, Rule};
use super::datatype::record;
use super::expression::*;
use super::netlink::Request;
use super::sets::{self, Set, element_message, flush};
use super::table::{KernelFeatures, TABLE_NAME, Table};
use super::usage::Usage;
use hamesh_state::command::GateId;
use netlink_packet_core::{DefaultNla, NLM_F_APPEND, NLM_F_CREATE};
use netlink_packet_netfilter::nftables::*;
use std::ops::Range;
use std::time::Duration;

/// The comment of each table. A gate with another layout number is replaced instead of adopted.
const COMMENT: &str = "hamesh gate, layout 11. Do not edit or save this table.\0";

/// The key of the only element in [`Set::Session`].
const SESSION_KEY: [u8; 4] = [0; 4];

/// The chains that [`arm`] rewrites.
fn lease_chains(table: Table) -> &'static [&'static str] {
    if table == Table::Inet {
        &[LEASE, ACCEPT_IF_LEASED]
    } else {
        &[LEASE]
    }
}

/// Creates a closed gate with empty sets. The tables must not exist.
pub(super) fn create_gate(
    id: GateId,
    features: KernelFeatures,
    interfaces: &[String],
    usage: &Usage,
) -> Vec<Request> {
    let mut requests = Vec::new();
    for table in Table::ALL {
        requests.push(create_table(table, id, features));
        for (set_id, set) in (1..).zip(Set::all(table)) {
            let capacity = usage.capacity(table, set);
            requests.push(sets::declare(table, set, set_id, capacity));
        }

        let mut chains = chains::chains(table, features, usage);
        chains.extend(lease_chains(table).iter().map(|name| Chain {
            name,
            hook: None,
            rules: Vec::new(),
        }));

        // All chains must exist before a rule can jump to one.
        requests.extend(chains.iter().map(|chain| create_chain(table, chain, &[])));
        requests.extend(chains.iter().flat_map(|chain| append_rules(table, chain)));
        requests.push(rule(table, LEASE, drop_packet()));
    }

    requests.extend(create_egress(features, interfaces));
    requests
}

/// Rewrites the rules of an existing table, except for its lease and the egress chain.
pub(super) fn rewrite_rules(table: Table, features: KernelFeatures, usage: &Usage) -> Vec<Request> {
    replace_rules(table, &chains::chains(table, features, usage), Vec::new())
}

/// As [`rewrite_rules`], but also recreates the sets that have a fixed capacity. They are empty
/// afterwards.
pub(super) fn rewrite_table(table: Table, features: KernelFeatures, usage: &Usage) -> Vec<Request> {
    let mut set_changes = Vec::new();
    for (id, set) in (1..).zip(Set::all(table)) {
        if let Some(capacity) = usage.capacity(table, set) {
            set_changes.push(sets::delete(table, set));
            set_changes.push(sets::declare(table, set, id, Some(capacity)));
        }
    }

    replace_rules(table, &chains::chains(table, features, usage), set_changes)
}

/// Flushes `chains`, applies `set_changes`, and appends the new rules.
///
/// The order matters, because the kernel does not delete a set that a rule refers to.
fn replace_rules(table: Table, chains: &[Chain], set_changes: Vec<Request>) -> Vec<Request> {
    let flushes = chains.iter().map(|chain| flush_chain(table, chain.name));
    let rules = chains.iter().flat_map(|chain| append_rules(table, chain));
    flushes.chain(set_changes).chain(rules).collect()
}

/// Creates the egress chain, which can only exist with at least one interface.
pub(super) fn create_egress(features: KernelFeatures, interfaces: &[String]) -> Vec<Request> {
    if interfaces.is_empty() || !features.egress {
        return Vec::new();
    }

    let chain = chains::egress_chain(features);
    let mut requests = vec![create_chain(Table::Netdev, &chain, interfaces)];
    requests.extend(append_rules(Table::Netdev, &chain));
    requests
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
    const DEVICE_NAME: u16 = 1;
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
            let device =
                |name: &String| DefaultNla::new(DEVICE_NAME, format!("{name}\0").into_bytes());
            hook.push(Hook::NetDevices(interfaces.iter().map(device).collect()));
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

/// Makes the lease valid for `timeout` from now, but only while the wall clock is within `valid`.
///
/// The session set is flushed first, because adding an existing element does not restart its
/// timeout, and deleting an expired one fails.
pub(super) fn arm(table: Table, timeout: Duration, valid: Range<Duration>) -> Vec<Request> {
    let element = vec![
        SetElementAttribute::Key(DataAttribute::Value(SESSION_KEY.to_vec())),
        SetElementAttribute::Timeout(u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX)),
    ];
    let add_session = NfTablesMessage::NewSetElement(element_message(Set::Session, vec![element]));
    let is_valid = is_lease_valid(valid);

    let mut requests = clear_lease(table);
    requests.extend([
        Request::new(table, add_session, NLM_F_CREATE),
        rule(table, LEASE, [is_valid.clone(), leave_chain()].concat()),
        rule(table, LEASE, drop_packet()),
    ]);
    if table == Table::Inet {
        requests.push(rule(table, ACCEPT_IF_LEASED, [is_valid, accept()].concat()));
    }

    requests
}

/// Matches while the wall clock is within `valid` and the session's element has not timed out.
fn is_lease_valid(valid: Range<Duration>) -> Rule {
    let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
    let start = nanos(valid.start);
    let end = nanos(valid.end);

    // nft has no syntax for looking up a constant, so the mark is masked to `SESSION_KEY`.
    let has_session = [
        meta(MetaKey::Mark),
        and_xor(0, 0),
        is_in(Set::Session.name()),
    ]
    .concat();

    [
        wall_time(),
        at_least(&start.to_be_bytes()),
        less(&end.to_be_bytes()),
        has_session,
    ]
    .concat()
}

/// Ends the lease at once.
pub(super) fn disarm(table: Table) -> Vec<Request> {
    [clear_lease(table), vec![rule(table, LEASE, drop_packet())]].concat()
}

/// Empties the lease chains and the session set. The same transaction must add rules again, because
/// an empty [`LEASE`] chain passes every packet.
fn clear_lease(table: Table) -> Vec<Request> {
    lease_chains(table)
        .iter()
        .map(|chain| flush_chain(table, chain))
        .chain([flush(table, Set::Session)])
        .collect()
}
