//! `hamesh log`: prints the Raft log of a stopped node.
//!
//! The entries are applied to a copy of the state, so that the output can show refusals, and the
//! grants that each entry causes.

use super::exit::{ErrorCode, Failure};
use super::options::ConfigOption;
use super::output::{PLAIN, paint};
use hamesh_config::load_node_settings;
use hamesh_process::daemon::data_dir::DataDir;
use hamesh_raft::{Store, StoreError};
use hamesh_state::command::{FencingToken, GroupName, NodeId, Outcome};
use hamesh_state::entry::{EntryPayload, LogEntry};
use hamesh_state::pool::Approval;
use hamesh_state::state::State;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::Path;

/// The index that is printed for the grants in the snapshot, which precede all listed entries.
const SNAPSHOT_INDEX: u64 = 0;
/// The length of the shortest key, hash or authentication code in a command, in bytes.
const MIN_SECRET_LEN: usize = size_of::<Approval>();
/// A longer list, such as the servers of a large pool, is printed as its length.
const MAX_PRINTED_ITEMS: usize = 100;
/// A larger file is not a log that the daemon has written, and is not read into memory.
const MAX_LOG_BYTES: u64 = 1 << 30;

#[derive(clap::Args)]
pub struct LogArgs {
    #[command(flatten)]
    config: ConfigOption,
    /// Print one JSON object per line.
    #[arg(long)]
    json: bool,
}

impl LogArgs {
    pub fn run(self) -> Result<(), Failure> {
        let (node, _) = load_node_settings(&self.config.path)?;
        let (snapshot, entries) = read_store(&node.data_dir, Store::history)?;

        let mut state = State::clone(&snapshot);
        let mut printed = BTreeMap::new();
        self.print_new_grants(SNAPSHOT_INDEX, &state, &mut printed);

        for entry in entries {
            self.apply_and_print(&entry, &mut state)?;
            self.print_new_grants(entry.index, &state, &mut printed);
        }

        Ok(())
    }

    /// Applies `entry` to `state`, and prints it with its outcome.
    fn apply_and_print(&self, entry: &LogEntry, state: &mut State) -> serde_json::Result<()> {
        let index = entry.index;
        let payload = serialize_payload(&entry.payload)?;
        let outcome = match entry.command() {
            Some((index, leadership, command)) => state.apply(index, leadership, command),
            None => Outcome::Done,
        };

        let term = entry.leadership.term;
        let leader = member_name(state, entry.leadership.node);
        if self.json {
            let line = json!({
                "index": index,
                "term": term,
                "leader": leader,
                "payload": payload,
                "outcome": outcome,
            });
            println!("{line}");
        } else {
            let suffix = if outcome == Outcome::Done {
                String::new()
            } else {
                format!(" -> {}", json!(outcome))
            };
            let line = format!("{index:>6} {term:>4} {leader:<8} {payload}{suffix}");
            println!("{}", paint(PLAIN, line));
        }

        Ok(())
    }

    /// Prints the grants in `state` that are new since the last call.
    ///
    /// `printed` has the last printed token of each group, and `index` is the entry just applied.
    fn print_new_grants(
        &self,
        index: u64,
        state: &State,
        printed: &mut BTreeMap<GroupName, FencingToken>,
    ) {
        for group in state.groups.keys() {
            let Some(grant) = state.holder(group) else {
                continue;
            };
            if printed.get(group) == Some(&grant.token) {
                continue;
            }
            printed.insert(group.clone(), grant.token);

            let token = grant.token.0;
            let node = state.session_owner(grant.sid);
            if self.json {
                let line = json!({
                    "index": index,
                    "group": group,
                    "token": token,
                    "session": grant.sid.0,
                    "node": node,
                });
                println!("{line}");
            } else {
                let line = format!("       granted {group} to {node} with token {token}");
                println!("{}", paint(PLAIN, line));
            }
        }
    }
}

/// Passes the existing Raft log in `data_dir` to `read`. Fails while the daemon has it open.
pub(super) fn read_store<T: Send>(
    data_dir: &Path,
    read: impl FnOnce(&Store) -> T + Send,
) -> Result<T, Failure> {
    DataDir::enter(data_dir, |entered| {
        check_log_file(entered).map_err(|error| {
            let code = if error.kind() == ErrorKind::PermissionDenied {
                ErrorCode::NotPermitted
            } else {
                ErrorCode::Failed
            };
            let directory = data_dir.display();
            Failure::new(
                code,
                format!("cannot read the Raft log in {directory}: {error}"),
            )
        })?;

        Ok(read(&open_store(entered.path())?))
    })
}

/// Fails if the log is too large, or is missing, in which case `Store::open` would create it.
fn check_log_file(data_dir: &DataDir) -> io::Result<()> {
    let metadata = data_dir.path().join(hamesh_raft::store::FILE).metadata()?;
    if metadata.len() > MAX_LOG_BYTES {
        return Err(ErrorKind::FileTooLarge.into());
    }
    Ok(())
}

fn open_store(data_dir: &Path) -> Result<Store, Failure> {
    match Store::open(data_dir) {
        Err(error @ StoreError::InUse { .. }) => Err(Failure::new(
            ErrorCode::Failed,
            format!(
                "{error}. This command prints the Raft log of a stopped node. For a running one, \
                 see `hamesh events` or `journalctl -u hamesh`"
            ),
        )),
        store => Ok(store?),
    }
}

/// Returns the name of `node`, or `-` if it is not a member. That is the case for the leader of the
/// first entries, which precede the entry that adds the first member.
fn member_name(state: &State, node: NodeId) -> String {
    state
        .members
        .get(&node)
        .map_or_else(|| "-".to_owned(), |member| member.name.clone())
}

/// Returns the JSON of a command or another payload, without secrets and long lists.
fn serialize_payload(payload: &EntryPayload) -> serde_json::Result<Value> {
    // `serde_json::to_value` would reject the 128-bit IDs.
    let text = match payload {
        EntryPayload::Command(command) => serde_json::to_string(command)?,
        EntryPayload::Blank | EntryPayload::Membership(_) => serde_json::to_string(payload)?,
    };

    let mut value = serde_json::from_str(&text)?;
    abridge(&mut value);
    Ok(value)
}

/// Replaces the byte strings, the long lists and the 128-bit IDs in `value` with a note.
///
/// Secrets are recognised by their shape, so that those of a new command are omitted too.
fn abridge(value: &mut Value) {
    match value {
        Value::Array(items) if is_byte_string(items) || items.len() > MAX_PRINTED_ITEMS => {
            *value = format!("({} items)", items.len()).into();
        }
        Value::Object(entries) if entries.len() > MAX_PRINTED_ITEMS => {
            *value = format!("({} items)", entries.len()).into();
        }
        // No command has a fraction, so this is an ID that the parser has rounded.
        Value::Number(number) if number.is_f64() => *value = "(random ID)".into(),

        Value::Array(items) => {
            for item in items {
                abridge(item);
            }
        }
        Value::Object(entries) => {
            for entry in entries.values_mut() {
                abridge(entry);
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

fn is_byte_string(items: &[Value]) -> bool {
    items.len() >= MIN_SECRET_LEN && items.iter().all(Value::is_number)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_state::command::{Command, GateId, InvitationId, Role, SessionId};
    use hamesh_state::pool::{ListedServer, MAX_LISTED_SERVERS, PoolChange};
    use std::net::SocketAddr;
    use std::time::Duration;

    /// Fills each secret, and occurs in no other field.
    const SECRET_BYTE: u8 = 231;
    const SERVER: ListedServer = ListedServer {
        weight: None,
        priority: 0,
        approval: Approval([SECRET_BYTE; 16]),
    };

    fn print(command: Command) -> String {
        let payload = EntryPayload::Command(command.into());
        serialize_payload(&payload).unwrap().to_string()
    }

    fn change_pool(change: PoolChange) -> Command {
        let service = "web".to_owned();
        Command::ChangePool { service, change }
    }

    fn server_address(port: usize) -> SocketAddr {
        format!("192.0.2.1:{port}").parse().unwrap()
    }

    #[test]
    fn command_is_printed_with_its_fields() {
        let grants = vec![("web".to_owned(), SessionId(7))];
        assert_eq!(
            print(Command::Grant { grants }),
            r#"{"Grant":{"grants":[["web",7]]}}"#
        );
    }

    #[test]
    fn secrets_are_omitted() {
        let invite = Command::Invite {
            id: InvitationId(1),
            secret_hash: [SECRET_BYTE; 32],
            role: Role::Director,
            expires_at: Duration::ZERO,
            count: 1,
            pins: None,
        };
        let add_server = change_pool(PoolChange::Add(server_address(80), SERVER));
        let add_key = Command::AddSealedKey(vec![SECRET_BYTE; 60]);

        for command in [invite, add_server, add_key] {
            let text = print(command);
            assert!(!text.contains(&SECRET_BYTE.to_string()), "{text}");
        }
    }

    #[test]
    fn long_lists_are_printed_as_their_length() {
        let addresses = (1..=MAX_LISTED_SERVERS).map(server_address);
        let text = print(change_pool(PoolChange::Replace {
            servers: addresses.clone().map(|address| (address, SERVER)).collect(),
            configured: addresses.collect(),
        }));

        assert_eq!(text.matches("(1000 items)").count(), 2, "{text}");
    }

    #[test]
    fn id_of_128_bits_is_not_printed_rounded() {
        let text = print(Command::OpenSession {
            node: NodeId(1),
            incarnation: 1,
            attempt: 1,
            ttl: Duration::from_secs(1),
            promise: Duration::from_secs(1),
            gate: GateId(u128::MAX),
            closed_gate: None,
        });

        assert!(text.contains(r#""gate":"(random ID)""#), "{text}");
    }
}
