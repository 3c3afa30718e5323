//! `hamesh log`: the committed history on a stopped node's disk, and every grant in it.

use super::{Exit, Failure};
use crate::config;
use crate::node::number;
use hamesh_raft::command::{GroupName, NodeId, FencingToken};
use hamesh_raft::state::State;
use hamesh_raft::{Store, EntryPayload};
use serde::Serialize;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

/// A grant, as one line.
#[derive(Serialize)]
struct Grant {
    index: u64,
    group: GroupName,
    token: u64,
    session: u64,
    node: Option<NodeId>,
}

/// An entry, as one line.
#[derive(Serialize)]
struct Line {
    index: u64,
    term: u64,
    leader: NodeId,
    entry: String,
    outcome: String,
}

/// Prints the history. The daemon must be stopped: the disk is its own while it runs.
pub(super) fn show(file: &Path, json: bool) -> Result<Exit, Failure> {
    let (own, _) = config::load_node_settings(file)?;
    // To open it would make one.
    let there = own.data_dir.join(hamesh_raft::store::FILE).try_exists().map_err(|error| {
        let denied = error.kind() == ErrorKind::PermissionDenied;
        let exit = if denied { Exit::NotPermitted } else { Exit::Failed };
        Failure { message: format!("the log in {} cannot be read: {error}", own.data_dir.display()), exit }
    })?;
    if !there {
        return Err(anyhow::anyhow!("there is no log in {}", own.data_dir.display()).into());
    }
    let store = Store::open(&own.data_dir)?;
    let (state, entries) = store.history();
    let mut state = State::clone(&state);
    let mut held = BTreeMap::new();
    print_grants(0, &state, &mut held, json)?;
    for entry in entries {
        let (said, outcome) = match &entry.payload {
            EntryPayload::Command(command) => {
                let outcome = state.apply(entry.index, entry.leadership, command);
                (format!("{command:?}"), format!("{outcome:?}"))
            }
            EntryPayload::Membership(membership) => (format!("voters {:?}", membership.voter_sets), String::new()),
            EntryPayload::Blank => ("a leader begins".to_owned(), String::new()),
        };
        let line = Line { index: entry.index, term: entry.leadership.term, leader: entry.leadership.node, entry: said, outcome };
        if json {
            println!("{}", serde_json::to_string(&line)?);
        } else {
            println!(
                "{:>6} {:>4} {:<4} {} {}",
                line.index,
                line.term,
                line.leader.to_string(),
                line.entry,
                line.outcome
            );
        }
        print_grants(entry.index, &state, &mut held, json)?;
    }
    Ok(Exit::Ok)
}

fn print_grants(
    index: u64,
    state: &State,
    held: &mut BTreeMap<GroupName, FencingToken>,
    json: bool,
) -> Result<(), serde_json::Error> {
    for (group, known) in &state.groups {
        let Some(holder) = known.holder.as_ref().filter(|holder| held.get(group) != Some(&holder.token)) else {
            continue;
        };
        held.insert(group.clone(), holder.token);
        let node = state.holder_node(group);
        let (token, session) = (number(holder.token), holder.sid.0);
        if json {
            println!("{}", serde_json::to_string(&Grant { index, group: group.clone(), token, session, node })?);
        } else {
            println!("       granted {group} to {} with token {token}", holder.sid);
        }
    }
    Ok(())
}
