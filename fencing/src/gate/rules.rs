//! The requests that create the three tables of the gate, and that arm and close them. The rules are in [`super::chains`].

use super::batch::Request;
use super::chains::{self, ACCEPT_IF_LEASED, Chain, LEASE, Rule};
use super::datatype::record;
use super::expression::*;
use super::sets::{self, Contents, Set, elements, fill, flush};
use hamesh_raft::command::GateId;
use netlink_packet_core::{DefaultNla, NLM_F_APPEND, NLM_F_CREATE};
use netlink_packet_netfilter::NetfilterProtoFamily;
use netlink_packet_netfilter::nftables::*;
use std::ops::Range;
use std::time::Duration;

/// The name of the gate's table in each family.
pub const NAME: &str = "hamesh";
/// The comment of each table. A gate with another layout number is replaced instead of adopted.
const COMMENT: &str = "hamesh gate, layout 10. Do not edit or save this table.\0";

/// A table, which is a family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Table {
    Arp,
    Inet,
    Netdev,
}

impl Table {
    pub(super) const ALL: [Self; 3] = [Self::Arp, Self::Inet, Self::Netdev];

    pub(super) fn family(self) -> NetfilterProtoFamily {
        match self {
            Self::Arp => NetfilterProtoFamily::ARP,
            Self::Inet => NetfilterProtoFamily::Inet,
            Self::Netdev => NetfilterProtoFamily::NetDev,
        }
    }

    /// The chains that [`arm`] rewrites.
    fn lease_chains(self) -> &'static [&'static str] {
        if self == Self::Inet { &[LEASE, ACCEPT_IF_LEASED] } else { &[LEASE] }
    }
}

/// What of the newer kernels' abilities a gate uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Abilities {
    /// Linux 6.9: nobody else can change the tables, and they outlive us.
    pub(super) persistent: bool,
    /// Linux 5.16: what packet sockets send is seen.
    pub(super) egress: bool,
    /// Linux 6.16: an interface need not be there yet, and is gated from the moment on in which it comes.
    pub(super) absent: bool,
    /// `CONFIG_NFT_CT`: mesh packets can be exempted from source NAT.
    pub(super) notrack: bool,
    /// A kernel that says whether a packet has a route: what has one need not be judged twice.
    pub(super) routes: bool,
}

impl Abilities {
    /// All of them; a gate that was found says whether it is persistent.
    pub(super) fn best(persistent: bool) -> Self {
        Self { persistent, egress: true, absent: true, notrack: true, routes: true }
    }
}

/// A whole gate with a dead session, where nothing is.
pub(super) fn whole(
    id: GateId,
    abilities: Abilities,
    interfaces: &[String],
    guarded: &Contents,
    held: &Contents,
) -> Vec<Request> {
    [frame(id, abilities, interfaces), fill(guarded, held)].concat()
}

/// Creates a closed gate with empty sets.
pub(super) fn frame(id: GateId, abilities: Abilities, interfaces: &[String]) -> Vec<Request> {
    let mut requests = Vec::new();
    for table in Table::ALL {
        requests.push(self::table(table, id, abilities));
        requests.extend(sets::declare(table));
        let mut chains = chains::chains(table, abilities);
        chains.extend(table.lease_chains().iter().map(|name| Chain { name, hook: None, rules: Vec::new() }));
        requests.extend(chains.iter().map(|chain| create_chain(table, chain, &[])));
        requests.extend(chains.iter().flat_map(|chain| append_rules(table, chain)));
        requests.push(rule(table, LEASE, drop_packet()));
    }
    requests.extend(egress(abilities, interfaces));
    requests
}

/// Rewrites an existing gate, except for its lease. The egress chain must have been deleted.
pub(super) fn taken_over(
    abilities: Abilities,
    interfaces: &[String],
    guarded: &Contents,
    held: &Contents,
) -> Vec<Request> {
    let mut requests = fill(guarded, held);
    for table in Table::ALL {
        for chain in chains::chains(table, abilities) {
            requests.push(empty_chain(table, chain.name));
            requests.extend(append_rules(table, &chain));
        }
    }
    requests.extend(egress(abilities, interfaces));
    requests
}

/// Creates the egress chain, which can only exist with at least one interface.
pub(super) fn egress(abilities: Abilities, interfaces: &[String]) -> Vec<Request> {
    if interfaces.is_empty() || !abilities.egress {
        return Vec::new();
    }
    let chain = chains::egress_chain(abilities);
    [create_chain(Table::Netdev, &chain, interfaces)].into_iter().chain(append_rules(Table::Netdev, &chain)).collect()
}

/// Makes a table, or takes over the ownership of one that a process before us left.
pub(super) fn table(table: Table, id: GateId, abilities: Abilities) -> Request {
    let flags = if abilities.persistent { TableFlags::Owner | TableFlags::Persisent } else { TableFlags::empty() };
    let attributes =
        vec![TableAttribute::Name(NAME.into()), TableAttribute::Flags(flags), TableAttribute::UserData(user_data(id))];
    Request::new(table, NfTablesMessage::NewTable(TableMessage { attributes }), NLM_F_CREATE)
}

pub(super) fn delete_table(table: Table) -> Request {
    let attributes = vec![TableAttribute::Name(NAME.into())];
    Request::new(table, NfTablesMessage::DeleteTable(TableMessage { attributes }), 0)
}

/// The id is a record that nft does not print. A saved and restored copy therefore lacks it, and is never adopted.
fn user_data(id: GateId) -> Vec<u8> {
    const COMMENT_RECORD: u8 = 0;
    const ID_RECORD: u8 = 112;
    [record(COMMENT_RECORD, COMMENT.as_bytes()), record(ID_RECORD, &id.0.to_be_bytes())].concat()
}

/// The id in the user data of a table with the current layout.
pub(super) fn gate_id(data: &[u8]) -> Option<GateId> {
    Some(GateId(u128::from_be_bytes(*data.last_chunk()?))).filter(|id| user_data(*id) == data)
}

/// `interfaces` only applies to a base chain of the `netdev` table.
fn create_chain(table: Table, chain: &Chain, interfaces: &[String]) -> Request {
    const DEVICE_NAME: u16 = 1;
    const ACCEPT: u32 = 1;
    let mut attributes = vec![ChainAttribute::Table(NAME.into()), ChainAttribute::Name(chain.name.into())];
    if let Some((number, priority)) = chain.hook {
        let mut hook = vec![Hook::Number(HookNumber::Other(number)), Hook::Priority(priority.cast_unsigned())];
        if table == Table::Netdev {
            let device = |name: &String| DefaultNla::new(DEVICE_NAME, format!("{name}\0").into_bytes());
            hook.push(Hook::NetDevices(interfaces.iter().map(device).collect()));
        }
        attributes.extend([
            ChainAttribute::Type("filter".into()),
            ChainAttribute::Policy(ACCEPT),
            ChainAttribute::Hook(hook),
        ]);
    }
    Request::new(table, NfTablesMessage::NewChain(ChainMessage { attributes }), NLM_F_CREATE)
}

fn append_rules(table: Table, chain: &Chain) -> impl Iterator<Item = Request> {
    chain.rules.iter().map(move |expressions| rule(table, chain.name, expressions.clone()))
}

pub(super) fn delete_chain(table: Table, name: &str) -> Request {
    let attributes = vec![ChainAttribute::Table(NAME.into()), ChainAttribute::Name(name.into())];
    Request::new(table, NfTablesMessage::DeleteChain(ChainMessage { attributes }), 0)
}

/// Takes all the rules out of a chain.
pub(super) fn empty_chain(table: Table, chain: &str) -> Request {
    let attributes = vec![RuleAttribute::Table(NAME.into()), RuleAttribute::Chain(chain.into())];
    Request::new(table, NfTablesMessage::DeleteRule(RuleMessage { attributes }), 0)
}

/// Makes the lease valid for `timeout` from now, but only while the wall clock is within `valid`.
///
/// The session set is flushed first, because adding an existing element does not restart its timeout, and deleting an
/// expired one fails.
pub(super) fn arm(table: Table, timeout: Duration, valid: Range<Duration>) -> Vec<Request> {
    let [start, end] = [valid.start, valid.end].map(|time| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX));
    // The key is always zero. nft has no syntax for looking up a constant.
    let has_session = [meta(MetaKey::Mark), and_xor(0, 0), is_in(Set::Session.name())].concat();
    let is_valid = [wall_time(), at_least(&start.to_be_bytes()), less(&end.to_be_bytes()), has_session].concat();
    let element = vec![
        SetElementAttribute::Key(DataAttribute::Value(vec![0; 4])),
        SetElementAttribute::Timeout(u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX)),
    ];
    let mut requests = clear_lease(table);
    requests.extend([
        Request::new(table, NfTablesMessage::NewSetElement(elements(Set::Session, vec![element])), NLM_F_CREATE),
        rule(table, LEASE, [is_valid.clone(), leave_chain()].concat()),
        rule(table, LEASE, drop_packet()),
    ]);
    if table == Table::Inet {
        requests.push(rule(table, ACCEPT_IF_LEASED, [is_valid, accept()].concat()));
    }
    requests
}

/// Ends the lease at once.
pub(super) fn shut(table: Table) -> Vec<Request> {
    [clear_lease(table), vec![rule(table, LEASE, drop_packet())]].concat()
}

fn clear_lease(table: Table) -> Vec<Request> {
    table.lease_chains().iter().map(|chain| empty_chain(table, chain)).chain([flush(table, Set::Session)]).collect()
}

pub(super) fn rule(table: Table, chain: &str, expressions: Rule) -> Request {
    let attributes = vec![
        RuleAttribute::Table(NAME.into()),
        RuleAttribute::Chain(chain.into()),
        RuleAttribute::Expressions(expressions.into_iter().map(Into::into).collect()),
    ];
    Request::new(table, NfTablesMessage::NewRule(RuleMessage { attributes }), NLM_F_CREATE | NLM_F_APPEND)
}
