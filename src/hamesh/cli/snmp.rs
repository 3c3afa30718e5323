//! `hamesh snmp`: a part of KEEPALIVED-MIB, for the `pass_persist` directive of snmpd.conf(5).

use super::client::Client;
use super::exit::Failure;
use super::options::DaemonOptions;
use hamesh_node::admin::api::routes::{RouterList, RouterState};
use std::collections::BTreeMap;
use std::io::{self, BufRead, Write};
use std::ops::Bound;
use std::time::{Duration, Instant};

/// `KEEPALIVED-MIB::vrrp`.
const VRRP: [u32; 10] = [1, 3, 6, 1, 4, 1, 9586, 100, 5, 2];
/// The entries of `vrrpSyncGroupTable` and `vrrpInstanceTable`, below [`VRRP`].
const SYNC_GROUP_ENTRY: [u32; 2] = [1, 1];
const INSTANCE_ENTRY: [u32; 2] = [3, 1];
/// The columns of these tables.
const NAME: u32 = 2;
const SYNC_GROUP_STATE: u32 = 3;
const INSTANCE_VRID: u32 = 3;
const INSTANCE_STATE: u32 = 4;
/// A walk reads one snapshot for up to this long.
const CACHE_TIME: Duration = Duration::from_millis(500);
/// snmpd answers no other request while it waits.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(2);

type Oid = Vec<u32>;
/// The type and the value of each object, on one line each.
type Objects = BTreeMap<Oid, String>;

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

/// Without a daemon, the tables are empty, as they are without keepalived.
fn fetch_objects(client: &Client) -> Objects {
    let routers = client.get("/v1/routers").unwrap_or_default();
    list_objects(&routers)
}

fn list_objects(routers: &RouterList) -> Objects {
    let mut objects = Objects::new();
    let mut add = |entry: [u32; 2], column, row, value| {
        objects.insert([&VRRP[..], &entry, &[column, row]].concat(), value);
    };
    let name = |name: &str| format!("string\n{name}");

    for (row, group) in (1..).zip(&routers.sync_groups) {
        add(SYNC_GROUP_ENTRY, NAME, row, name(&group.name));
        add(SYNC_GROUP_ENTRY, SYNC_GROUP_STATE, row, state(group.state));
    }
    for (row, instance) in (1..).zip(&routers.instances) {
        let vrid = format!("gauge\n{}", instance.vrid);
        add(INSTANCE_ENTRY, NAME, row, name(&instance.name));
        add(INSTANCE_ENTRY, INSTANCE_VRID, row, vrid);
        add(INSTANCE_ENTRY, INSTANCE_STATE, row, state(instance.state));
    }

    objects
}

/// Encodes a `KEEPALIVED-MIB::VrrpState`.
fn state(state: RouterState) -> String {
    let number = match state {
        RouterState::Init => 0,
        RouterState::Backup => 1,
        RouterState::Master => 2,
        RouterState::Fault => 3,
    };
    format!("integer\n{number}")
}
