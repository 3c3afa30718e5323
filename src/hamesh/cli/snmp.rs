//! `hamesh snmp`: a part of KEEPALIVED-MIB, for the `pass_persist` directive of snmpd.conf(5).

use super::client::Client;
use super::exit::Failure;
use super::options::DaemonOptions;
use hamesh_admin::api::routes::{RouterAddress, RouterEntry, RouterGroup, RouterList, RouterState};
use std::collections::BTreeMap;
use std::io::{self, BufRead, Write};
use std::net::IpAddr;
use std::ops::Bound;
use std::time::{Duration, Instant};

/// `KEEPALIVED-MIB::keepalived`. The other identifiers are relative to it.
const KEEPALIVED: [u32; 9] = [1, 3, 6, 1, 4, 1, 9586, 100, 5];
const VERSION: [u32; 3] = [1, 1, 0];
const ROUTER_ID: [u32; 3] = [1, 2, 0];
const SYNC_GROUP_ENTRY: [u32; 3] = [2, 1, 1];
const INSTANCE_ENTRY: [u32; 3] = [2, 3, 1];
const ADDRESS_ENTRY: [u32; 3] = [2, 6, 1];

/// A walk reads one snapshot for up to this long.
const CACHE_TIME: Duration = Duration::from_millis(500);
/// snmpd answers no other request while it waits.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(2);

type Oid = Vec<u32>;
type Objects = BTreeMap<Oid, Value>;
/// The values of a table's row, each with the number of its column.
type Row = Vec<(u32, Value)>;

/// The value of an object. It is displayed as two lines: the type and the value.
#[derive(Debug, derive_more::Display)]
enum Value {
    #[display("integer\n{_0}")]
    Integer(u8),
    #[display("gauge\n{_0}")]
    Gauge(u8),
    #[display("string\n{_0}")]
    Text(String),
    /// Hexadecimal bytes, separated by spaces.
    #[display("octet\n{_0}")]
    Octets(String),
}

impl Value {
    /// A line break would end the value, and shift all later replies.
    fn text(text: &str) -> Self {
        Self::Text(text.replace(char::is_control, " "))
    }

    /// Encodes a `KEEPALIVED-MIB::VrrpState`.
    fn state(state: RouterState) -> Self {
        Self::Integer(state.number())
    }

    /// Encodes a `TruthValue` (RFC 2579), or an enumeration with the same numbers.
    fn truth(is_true: bool) -> Self {
        Self::Integer(if is_true { 1 } else { 2 })
    }

    fn octets(bytes: &[u8]) -> Self {
        let bytes: Vec<_> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        Self::Octets(bytes.join(" "))
    }
}

/// Answers requests on standard input until snmpd closes it.
pub fn run(daemon: &DaemonOptions) -> Result<(), Failure> {
    let client = daemon.client()?.with_timeout(DAEMON_TIMEOUT);
    let mut objects = Objects::new();
    let mut expiry = Instant::now();

    let mut lines = io::stdin().lock().lines().map_while(Result::ok);
    while let Some(command) = lines.next() {
        if Instant::now() >= expiry {
            objects = fetch_objects(&client);
            expiry = Instant::now() + CACHE_TIME;
        }

        let Some(reply) = answer(&command, &mut lines, &objects) else {
            break;
        };
        writeln!(io::stdout(), "{reply}")?;
    }
    Ok(())
}

/// Reads the arguments of `command` from `lines`, and returns the reply. `None` ends the session.
fn answer(
    command: &str,
    lines: &mut impl Iterator<Item = String>,
    objects: &Objects,
) -> Option<String> {
    let found = match command {
        "PING" => return Some("PONG".to_owned()),
        "get" => objects.get_key_value(&parse_oid(&lines.next()?)),
        "getnext" => {
            let after = Bound::Excluded(parse_oid(&lines.next()?));
            objects.range((after, Bound::Unbounded)).next()
        }
        "set" => {
            // The object and its new value follow.
            lines.nth(1)?;
            return Some("not-writable".to_owned());
        }
        _ => return None,
    };

    let Some((oid, value)) = found else {
        return Some("NONE".to_owned());
    };
    let oid: String = oid.iter().map(|part| format!(".{part}")).collect();
    Some(format!("{oid}\n{value}"))
}

fn parse_oid(text: &str) -> Oid {
    let parts = text.trim_start_matches('.').split('.');
    parts.map_while(|part| part.parse().ok()).collect()
}

/// Without a daemon, there are no objects, as without keepalived.
fn fetch_objects(client: &Client) -> Objects {
    let routers = client.get("/v1/routers").unwrap_or_default();
    list_objects(&routers)
}

fn list_objects(routers: &RouterList) -> Objects {
    let mut objects = Objects::new();
    let Some(router_id) = &routers.router_id else {
        return objects;
    };

    let version = format!("hamesh v{}", routers.version);
    objects.insert([&KEEPALIVED[..], &VERSION].concat(), Value::text(&version));
    objects.insert(
        [&KEEPALIVED[..], &ROUTER_ID].concat(),
        Value::text(router_id),
    );

    let mut add_row = |entry: [u32; 3], index: &[u32], row: Row| {
        for (column, value) in row {
            objects.insert([&KEEPALIVED[..], &entry, &[column], index].concat(), value);
        }
    };
    for (index, group) in (1..).zip(&routers.sync_groups) {
        add_row(SYNC_GROUP_ENTRY, &[index], sync_group_row(group));
    }
    for (index, instance) in (1..).zip(&routers.instances) {
        add_row(INSTANCE_ENTRY, &[index], instance_row(instance));

        for (position, address) in (1..).zip(&instance.addresses) {
            add_row(
                ADDRESS_ENTRY,
                &[index, position],
                address_row(address, instance.state),
            );
        }
    }

    objects
}

/// A row of `vrrpSyncGroupTable`.
fn sync_group_row(group: &RouterGroup) -> Row {
    vec![
        (2, Value::text(&group.name)),
        (3, Value::state(group.state)),
    ]
}

/// A row of `vrrpInstanceTable`.
fn instance_row(instance: &RouterEntry) -> Row {
    let has_vips = instance.state == RouterState::Master;
    vec![
        (2, Value::text(&instance.name)),
        (3, Value::Gauge(instance.vrid)),
        (4, Value::state(instance.state)),
        (5, Value::state(instance.initial_state)),
        (6, Value::state(instance.wanted_state)),
        (7, Value::Integer(instance.base_priority)),
        (8, Value::Integer(instance.effective_priority)),
        (9, Value::truth(has_vips)),
        (10, Value::text(&instance.interface)),
    ]
}

/// A row of keepalived's `vrrpAddressTable`. The address counts as set on its interface while the
/// `state` of its instance is MASTER.
fn address_row(address: &RouterAddress, state: RouterState) -> Row {
    // `InetAddressType` and `InetAddress` (RFC 4001).
    let (address_type, octets) = match address.address {
        IpAddr::V4(address) => (1, Value::octets(&address.octets())),
        IpAddr::V6(address) => (2, Value::octets(&address.octets())),
    };
    let is_set = state == RouterState::Master;

    let mut row = vec![
        (2, Value::Integer(address_type)),
        (3, octets),
        (5, Value::Gauge(address.prefix_length)),
        (8, Value::text(&address.interface)),
        (10, Value::truth(is_set)),
        (11, Value::truth(address.advertised)),
    ];
    if let Some(label) = &address.label {
        row.push((9, Value::text(label)));
    }
    row
}
