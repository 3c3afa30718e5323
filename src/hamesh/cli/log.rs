//! `hamesh log`: prints the Raft log of a stopped node.
//!
//! The entries are applied to a copy of the state, so that the output can show refusals, and the
//! grants that each entry causes.

use super::exit::{ErrorCode, Failure};
use super::options::ConfigOption;
use hamesh_config::load_node_settings;
use hamesh_model::address::format_addresses;
use hamesh_raft::{Store, StoreError};
use hamesh_state::command::{
    Command, Declaration, FencingToken, GroupName, Handover, NodeId, Outcome, RealServerOverride,
    Release, SessionId,
};
use hamesh_state::entry::{EntryPayload, LogEntry};
use hamesh_state::pool::PoolChange;
use hamesh_state::state::State;
use serde_json::json;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

/// The index that is printed for the grants in the snapshot, which precede all listed entries.
const SNAPSHOT_INDEX: u64 = 0;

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
        let (snapshot, entries) = open_store(&node.data_dir)?.history();

        let mut state = State::clone(&snapshot);
        let mut printed = BTreeMap::new();
        self.print_new_grants(SNAPSHOT_INDEX, &state, &mut printed);

        for entry in entries {
            self.apply_and_print(&entry, &mut state);
            self.print_new_grants(entry.index, &state, &mut printed);
        }

        Ok(())
    }

    /// Applies `entry` to `state`, and prints it with the reason if it was refused.
    fn apply_and_print(&self, entry: &LogEntry, state: &mut State) {
        let index = entry.index;
        let (action, description) = describe_payload(state, &entry.payload);

        let mut refusal = None;
        if let EntryPayload::Command(command) = &entry.payload {
            let outcome = state.apply(index, entry.leadership, command);
            if let Outcome::Refused(reason) = outcome {
                refusal = Some(reason);
            }
        }

        let term = entry.leadership.term;
        let leader = member_name(state, entry.leadership.node);
        if self.json {
            let line = json!({
                "index": index,
                "term": term,
                "leader": leader,
                "action": action,
                "description": description,
                "refusal": refusal,
            });
            println!("{line}");
        } else {
            let refusal = refusal
                .map(|reason| format!(" (refused: {reason})"))
                .unwrap_or_default();
            println!("{index:>6} {term:>4} {leader:<8} {action:<13} {description}{refusal}");
        }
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
                println!("       granted {group} to {node} with token {token}");
            }
        }
    }
}

/// Opens the existing Raft log in `data_dir`. Fails while the daemon has it open.
fn open_store(data_dir: &Path) -> Result<Store, Failure> {
    // `Store::open` would create a missing log.
    if let Err(error) = data_dir.join(hamesh_raft::store::FILE).metadata() {
        let denied = error.kind() == ErrorKind::PermissionDenied;
        let code = if denied {
            ErrorCode::NotPermitted
        } else {
            ErrorCode::Failed
        };
        let message = format!(
            "cannot read the Raft log in {}: {error}",
            data_dir.display()
        );
        return Err(Failure::new(code, message));
    }

    match Store::open(data_dir) {
        Err(error @ StoreError::InUse { .. }) => Err(Failure::new(
            ErrorCode::Failed,
            format!("{error}; stop the daemon to read its Raft log"),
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

/// Like [`describe_command`], for any kind of log entry.
fn describe_payload(state: &State, payload: &EntryPayload) -> (&'static str, String) {
    match payload {
        EntryPayload::Command(command) => describe_command(state, command),
        EntryPayload::Membership(membership) => {
            let voters: Vec<_> = membership
                .voters()
                .into_iter()
                .map(|node| member_name(state, node))
                .collect();
            let voters = voters.join(", ");
            ("membership", format!("the voters are {voters}"))
        }
        EntryPayload::Blank => ("election", "a leader was elected".to_owned()),
    }
}

/// Lists `grants`, as in `web to lb1, dns to lb2`.
fn list_grants(state: &State, grants: &[(GroupName, SessionId)]) -> String {
    let grants: Vec<_> = grants
        .iter()
        .map(|(group, sid)| format!("{group} to {}", state.session_owner(*sid)))
        .collect();
    grants.join(", ")
}

/// Formats `grants` as a clause to append to a description. It is empty if there are none.
fn grants_suffix(state: &State, grants: &[(GroupName, SessionId)]) -> String {
    if grants.is_empty() {
        String::new()
    } else {
        format!("; {}", list_grants(state, grants))
    }
}

fn describe_declaration(declaration: &Declaration) -> String {
    format!(
        "{} with priority {}",
        declaration.group, declaration.priority
    )
}

/// Describes the release of one group.
fn describe_release(state: &State, release: &Release) -> String {
    let Release {
        group,
        token,
        to,
        cause,
    } = release;
    let successor = match to {
        Some(sid) => format!(" to {}", state.session_owner(*sid)),
        None => String::new(),
    };
    format!("{group} with token {token} was released{successor}: {cause}")
}

/// Returns a keyword for the action column, and a sentence that describes `command`.
///
/// `state` is the state before the command is applied.
fn describe_command(state: &State, command: &Command) -> (&'static str, String) {
    let node_name = |node: &NodeId| member_name(state, *node);
    let owner = |sid: &SessionId| state.session_owner(*sid);

    match command {
        Command::Bootstrap {
            name, first_member, ..
        } => (
            "bootstrap",
            format!("{} created the cluster {name}", first_member.name),
        ),
        Command::Invite { id, role, .. } => (
            "invite",
            format!("join token {id} for a {role} was created"),
        ),
        Command::RevokeInvitation { id } => ("revoke", format!("join token {id} was revoked")),
        Command::Join { member, .. } => (
            "join",
            format!(
                "{} joined as a {} at {}",
                member.name, member.role, member.address
            ),
        ),
        Command::Register { node, address, .. } => (
            "register",
            format!("{} started at {address}", node_name(node)),
        ),
        Command::Rejoin { node, .. } => (
            "rejoin",
            format!("{} reported an unusable log", node_name(node)),
        ),
        Command::AnnounceStop { node, .. } => {
            ("announce-stop", format!("{} is stopping", node_name(node)))
        }
        Command::AdvanceEpoch { epoch, .. } => (
            "advance-epoch",
            format!("tokens continue from {}", epoch.first_token),
        ),
        Command::ReplaceKey { node, .. } => (
            "replace-key",
            format!("{} registered its key", node_name(node)),
        ),
        Command::OpenSession { node, ttl, .. } => (
            "open-session",
            format!(
                "{} uses a lease of {}",
                node_name(node),
                humantime::format_duration(*ttl)
            ),
        ),
        Command::ShortenLease { sid, ttl, .. } => (
            "shorten-lease",
            format!(
                "{} returns to a lease of {}",
                owner(sid),
                humantime::format_duration(*ttl)
            ),
        ),
        Command::CloseSession { sid, grants } => (
            "close-session",
            format!(
                "{} ended its lease{}",
                owner(sid),
                grants_suffix(state, grants)
            ),
        ),
        Command::DeclareCandidacy { sid, declarations } => {
            let groups: Vec<_> = declarations.iter().map(describe_declaration).collect();
            (
                "candidate",
                format!("{} is a candidate for {}", owner(sid), groups.join(", ")),
            )
        }
        Command::WithdrawCandidacy { sid, groups } => (
            "withdraw",
            format!(
                "{} is no longer a candidate for {}",
                owner(sid),
                groups.join(", ")
            ),
        ),
        Command::Release(releases) => {
            let sentences: Vec<_> = releases
                .iter()
                .map(|release| describe_release(state, release))
                .collect();
            ("release", sentences.join("; "))
        }
        Command::PrepareTransfer { sid, successors } => {
            let mut text = format!("{} prepares a handover", owner(sid));
            for Handover { group, to, cause } in successors {
                text += &format!("; {group} goes to {}: {cause}", owner(to));
            }
            ("transfer", text)
        }
        Command::Amend {
            group, definition, ..
        } => (
            "amend",
            format!(
                "{group} has the addresses {}",
                format_addresses(&definition.addresses)
            ),
        ),
        Command::Fence { sid, cause } => (
            "fence",
            format!("{} may no longer renew its lease: {cause}", owner(sid)),
        ),
        Command::Expire { sid, grants, .. } => (
            "expire",
            format!(
                "the lease of {} expired{}",
                owner(sid),
                grants_suffix(state, grants)
            ),
        ),
        Command::Grant { grants } => ("grant", list_grants(state, grants)),
        Command::Pin {
            group,
            node: Some(node),
        } => ("pin", format!("{group} is pinned to {}", node_name(node))),
        Command::Pin { group, node: None } => ("unpin", format!("{group} is no longer pinned")),
        Command::Drain {
            node,
            drained: true,
        } => ("drain", format!("{} is drained", node_name(node))),
        Command::Drain {
            node,
            drained: false,
        } => ("undrain", format!("{} is in service", node_name(node))),
        Command::Remove { node } => ("remove", format!("{} was removed", node_name(node))),
        Command::StartTrial(new) => (
            "apply",
            format!(
                "{} applied the configuration {}",
                new.author,
                new.digest.abbreviated()
            ),
        ),
        Command::SetTieBreaker {
            address: Some(address),
        } => ("tie-breaker", format!("the tie-breaker is {address}")),
        Command::SetTieBreaker { address: None } => {
            ("tie-breaker", "the tie-breaker was removed".to_owned())
        }
        Command::RaiseFormatLevel(level) => (
            "finalize",
            format!("the format level was raised to {level}"),
        ),
        Command::EndTrial {
            revision,
            failure: None,
        } => ("confirm", format!("revision {revision} is confirmed")),
        Command::EndTrial {
            revision,
            failure: Some(reason),
        } => (
            "rollback",
            format!("revision {revision} was rolled back: {reason}"),
        ),
        Command::OverrideRealServer {
            service,
            server,
            setting,
        } => {
            let effect = match setting {
                Some(RealServerOverride::Weight(weight)) => format!("has the weight {weight}"),
                Some(RealServerOverride::Drain) => "is drained".to_owned(),
                Some(RealServerOverride::Disable) => "is disabled".to_owned(),
                None => "has no override".to_owned(),
            };
            ("override", format!("{server} of {service} {effect}"))
        }
        Command::ChangePool { service, change } => ("pool", describe_pool_change(service, change)),
        Command::AddSealedKey(_) => (
            "seal",
            "the key for added servers was passed on to a new CA".to_owned(),
        ),
    }
}

fn describe_pool_change(service: &str, change: &PoolChange) -> String {
    match change {
        PoolChange::Add(server, _) | PoolChange::Restore(server) => {
            format!("{server} was added to {service}")
        }
        PoolChange::Reset => format!("{service} returned to its configured servers"),
        PoolChange::Remove { server, .. } => format!("{server} was removed from {service}"),
        PoolChange::Replace { servers, .. } => {
            format!(
                "the servers of {service} were replaced by {}",
                servers.len()
            )
        }
        PoolChange::Resolve { name, servers } => {
            format!("{name} of {service} stands for {} servers", servers.len())
        }
        PoolChange::FinishDrains { .. } => format!("removed servers of {service} have drained"),
    }
}
