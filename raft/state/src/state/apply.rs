//! Dispatches each command to the method that applies it.

use super::types::{Invitation, Session, State};
use crate::command::{Command, Leadership, Outcome, SessionId};

impl State {
    /// Applies the command that `leadership` appended at log index `index`.
    pub fn apply(&mut self, index: u64, leadership: Leadership, command: &Command) -> Outcome {
        let result = match command {
            Command::Bootstrap {
                cluster,
                name,
                epoch,
                first_member,
                tie_breaker,
            } => self.bootstrap(*cluster, name, *epoch, first_member, *tie_breaker),
            &Command::Invite {
                id,
                secret_hash,
                role,
                expires_at,
                count,
                ref pins,
            } => {
                let invitation = Invitation {
                    secret_hash,
                    role,
                    expires_at,
                    count,
                    used_by: Vec::new(),
                    pins: pins.clone(),
                };
                self.invite(id, invitation)
            }
            Command::RevokeInvitation { id } => self.revoke_invitation(*id),
            Command::Join {
                invitation,
                member,
                at,
            } => self.join(*invitation, member, *at),
            Command::Register {
                node,
                incarnation,
                rack,
                address,
            } => self.register(*node, *incarnation, rack, address),
            Command::Rejoin {
                node,
                incarnation,
                address,
            } => self.rejoin(*node, *incarnation, address, index, leadership),
            Command::AnnounceStop { node, incarnation } => self.announce_stop(*node, *incarnation),
            Command::AdvanceEpoch {
                epoch,
                foreign_token,
            } => self.advance_epoch(*epoch, *foreign_token, index),
            Command::ReplaceKey { node, key } => self.replace_key(*node, *key),
            &Command::OpenSession {
                node,
                incarnation,
                attempt,
                ttl,
                promise,
                gate,
                closed_gate,
            } => {
                let session = Session {
                    node,
                    incarnation,
                    attempt,
                    ttl,
                    promise,
                    gate,
                    fenced: None,
                };
                self.open_session(SessionId(index), session, closed_gate)
            }
            Command::CloseSession { sid, grants } => self.close_session(*sid, grants, index),
            Command::DeclareCandidacy { sid, declarations } => {
                self.declare_candidacies(*sid, declarations)
            }
            Command::WithdrawCandidacy { sid, groups } => self.withdraw_candidacies(*sid, groups),
            Command::Release(releases) => self.release(releases, index),
            Command::PrepareTransfer { sid, successors } => {
                self.prepare_transfer(*sid, successors, index)
            }
            Command::ChooseHeirs(choices) => self.choose_heirs(choices, index),
            Command::Amend {
                group,
                since,
                definition,
            } => self.amend(group, *since, definition, index),
            Command::Fence { sid, cause } => self.fence(*sid, *cause, index),
            Command::Expire {
                sid,
                measured_by,
                grants,
            } => self.expire(*sid, *measured_by, leadership, grants, index),
            Command::Grant { grants } => self.grant(grants, index),
            Command::Pin { group, node } => self.pin(group, *node),
            Command::Drain { node, drained } => self.drain(*node, *drained),
            Command::Remove { node } => self.remove(*node),
            Command::OverrideRealServer {
                service,
                server,
                setting,
            } => self.override_real_server(service, *server, *setting),
            Command::StartTrial(new) => self.revisions.start_trial(new).map(|()| Outcome::Done),
            Command::EndTrial { revision, failure } => self
                .revisions
                .end_trial(*revision, failure.as_deref())
                .map(|()| Outcome::Done),
            Command::SetTieBreaker { address } => {
                self.set_tie_breaker(*address);
                Ok(Outcome::Done)
            }
            Command::RaiseFormatLevel(level) => {
                self.raised_level = self.raised_level.max(*level);
                Ok(Outcome::Done)
            }
            Command::ChangePool { service, change } => self.change_pool(service, change, index),
            Command::AddSealedKey(key) => {
                self.add_sealed_key(key);
                Ok(Outcome::Done)
            }
            Command::Merge(merge) => self.merge(merge, index),
            Command::Revoke(digest) => {
                self.revoke(*digest);
                Ok(Outcome::Done)
            }
        };

        if result.is_ok() {
            self.record_change(command, index, leadership);
            self.complete_removals();
        }
        result.unwrap_or_else(|error| Outcome::Refused(error.to_string()))
    }

    /// Returns the state after `commands`, each with the index and the leadership of its log entry.
    pub fn replayed<'a>(
        &self,
        commands: impl IntoIterator<Item = (u64, Leadership, &'a Command)>,
    ) -> Self {
        let mut state = self.clone();
        for (index, leadership, command) in commands {
            state.apply(index, leadership, command);
        }
        state
    }
}
