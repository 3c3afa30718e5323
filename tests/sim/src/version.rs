//! Models a rolling upgrade between two builds at one format level (see [`hamesh_state::codec`]).
//!
//! The older build differs in two ways. As leader it prefers other grantees, which must be harmless
//! because each entry names its grantee. It also cannot decode one command, and drops any message
//! that contains it.

use crate::event::Message;
use crate::log::{Entry, Payload};
use crate::raft::Rpc;
use hamesh_state::command::{Command, SessionId};
use hamesh_state::state::State;
use std::net::Ipv4Addr;
use std::sync::Arc;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    Older,
    Newer,
}

impl Version {
    pub fn can_decode(self, message: &Message) -> bool {
        let Message::Raft(Rpc::Append { entries, .. }) = message else {
            return true;
        };
        self.can_decode_entries(entries)
    }

    pub fn can_decode_entries(self, entries: &[Arc<Entry>]) -> bool {
        let is_new = |entry: &Arc<Entry>| {
            matches!(
                entry.payload,
                Payload::Command(Command::OverrideRealServer { .. })
            )
        };
        self == Self::Newer || !entries.iter().any(is_new)
    }

    /// Replaces the grantees in a leader's command with those that this build prefers.
    pub fn choose_grantees(self, state: &State, mut command: Command) -> Command {
        if self == Self::Newer {
            return command;
        }
        if let Command::Release(releases) = &mut command {
            for release in releases {
                if let Some(to) = &mut release.to {
                    *to = newest_candidate(state, &release.group).unwrap_or(*to);
                }
            }
        } else if let Command::Grant { grants }
        | Command::CloseSession { grants, .. }
        | Command::Expire { grants, .. } = &mut command
        {
            for (group, to) in grants.iter_mut() {
                *to = newest_candidate(state, group).unwrap_or(*to);
            }
        } else if let Command::PrepareTransfer { successors, .. } = &mut command {
            for handover in successors {
                handover.to = newest_candidate(state, &handover.group).unwrap_or(handover.to);
            }
        }
        command
    }
}

/// Stands in for any command that only the newer build knows.
pub fn new_command() -> Command {
    Command::OverrideRealServer {
        service: "web".to_owned(),
        server: (Ipv4Addr::LOCALHOST, 80).into(),
        setting: None,
    }
}

fn newest_candidate(state: &State, group: &str) -> Option<SessionId> {
    state
        .groups
        .get(group)?
        .candidates
        .keys()
        .copied()
        .rfind(|sid| state.ineligible_reason(group, *sid).is_none())
}
