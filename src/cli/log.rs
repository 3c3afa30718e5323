//! `hamesh log`: replays the Raft log of a stopped node, and prints each entry with the grants that it causes.

use super::exit::{ErrorCode, Failure};
use super::options::ConfigOption;
use crate::config::load_node_settings;
use hamesh_raft::command::{FencingToken, GroupName, Leadership};
use hamesh_raft::entry::{EntryPayload, LogEntry};
use hamesh_raft::state::State;
use hamesh_raft::{Store, StoreError};
use serde_json::json;
use std::collections::BTreeMap;
use std::io::ErrorKind;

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
        // `Store::open` would create a missing log.
        if let Err(error) = node.data_dir.join(hamesh_raft::store::FILE).metadata() {
            let denied = error.kind() == ErrorKind::PermissionDenied;
            let code = if denied { ErrorCode::NotPermitted } else { ErrorCode::Failed };
            let message = format!("cannot read the Raft log in {}: {error}", node.data_dir.display());
            return Err(Failure::new(code, message));
        }
        let (snapshot, entries) = match Store::open(&node.data_dir) {
            Err(error @ StoreError::InUse { .. }) => {
                return Err(Failure::new(ErrorCode::Failed, format!("{error}; stop the daemon to read its Raft log")));
            }
            store => store?.history(),
        };
        let mut state = State::clone(&snapshot);
        let mut printed = BTreeMap::new();
        self.print_new_grants(0, &state, &mut printed);
        for LogEntry { index, leadership, payload } in entries {
            let (entry, outcome) = match &payload {
                EntryPayload::Command(command) => {
                    (format!("{command:?}"), format!("{:?}", state.apply(index, leadership, command)))
                }
                EntryPayload::Membership(membership) => (format!("voters {:?}", membership.voter_sets), String::new()),
                EntryPayload::Blank => ("leader elected".to_owned(), String::new()),
            };
            let Leadership { term, node: leader } = leadership;
            if self.json {
                let line = json!({"index": index, "term": term, "leader": leader, "entry": entry, "outcome": outcome});
                println!("{line}");
            } else {
                println!("{index:>6} {term:>4} {:<4} {entry} {outcome}", leader.to_string());
            }
            self.print_new_grants(index, &state, &mut printed);
        }
        Ok(())
    }

    fn print_new_grants(&self, index: u64, state: &State, printed: &mut BTreeMap<GroupName, FencingToken>) {
        for group in state.groups.keys() {
            let Some(grant) = state.holder(group).filter(|grant| printed.get(group) != Some(&grant.token)) else {
                continue;
            };
            printed.insert(group.clone(), grant.token);
            let (token, sid, node) = (grant.token.as_u64(), grant.sid, state.holder_node(group));
            if self.json {
                println!("{}", json!({"index": index, "group": group, "token": token, "session": sid.0, "node": node}));
            } else {
                println!("       granted {group} to {sid} with token {token}");
            }
        }
    }
}
