//! Creates and revokes join tokens, and rotates keys and certificates.

use super::error::MAX_TOKEN_TTL_HOURS;
use super::{AdminError, CommandHandler};
use crate::api::error::NotFound;
use hamesh_mesh::wall_now;
use hamesh_model::text::summarize_names;
use hamesh_node::cluster::ca_rotation;
use hamesh_node::cluster::proposer::ProposalError;
use hamesh_state::command::{Command, InvitationId, Role};
use std::time::Duration;

impl CommandHandler {
    /// Creates a join token that admits `count` nodes, and returns its encoded form.
    pub(super) async fn create_token(
        &self,
        role: Role,
        ttl: Duration,
        count: u32,
    ) -> Result<String, AdminError> {
        if ttl.is_zero() || ttl > Duration::from_hours(MAX_TOKEN_TTL_HOURS) {
            return Err(AdminError::TtlOutOfRange(ttl));
        }

        let (token, command) = self
            .admission
            .prepare_invitation(role, ttl, count)
            .map_err(AdminError::Token)?;
        let id = token.invitation;
        self.propose(command).await?;

        // A joining node contacts this node first, so the invitation must have been applied here.
        self.wait_until(|view, _| view.state.invitations.contains_key(&id))
            .await;

        Ok(token.encode())
    }

    /// Revokes the secret or the join token whose ID is `text`, unless that has been used up.
    pub(super) async fn revoke_token(&self, text: &str) -> Result<String, AdminError> {
        if let Some(secret) = self.admission.load_secret().await
            && secret.id() == text
        {
            self.revoke(secret.digest()).await?;
            return Ok(format!("the secret {text} was revoked on all directors"));
        }

        let state = self.cluster.state();
        let Some((&id, invitation)) = state
            .invitations
            .iter()
            .find(|(id, _)| id.to_string() == text)
        else {
            let open = state.open_invitations(wall_now()).map(|(id, _)| id);
            return Err(NotFound::new("join token", text, open).into());
        };

        if invitation.remaining() == 0
            && let Some(&node) = invitation.used_by.last()
        {
            return Err(AdminError::TokenUsed {
                id,
                node: state.node_name(node),
            });
        }

        self.revoke_invitation(id).await?;
        Ok(format!("join token {id} was revoked"))
    }

    /// Excludes a secret or a name from joins by secret.
    pub(super) async fn revoke(&self, digest: [u8; 32]) -> Result<(), ProposalError> {
        self.propose(Command::Revoke(digest)).await?;
        self.wait_until(|view, _| view.state.is_revoked(&digest))
            .await;
        Ok(())
    }

    async fn revoke_invitation(&self, id: InvitationId) -> Result<(), ProposalError> {
        self.propose(Command::RevokeInvitation { id }).await?;
        self.wait_until(|view, _| !view.state.invitations.contains_key(&id))
            .await;
        Ok(())
    }

    pub(super) async fn rotate_certificate(&self) -> Result<String, AdminError> {
        // The rotation itself interrupts all connections for a moment.
        let mut absent = Vec::new();
        for (node, member) in &self.cluster.state().members {
            if !self.proposer.is_running(*node) {
                absent.push(member.name.clone());
            }
        }

        self.admission
            .certificates
            .rotate_key(&self.proposer)
            .await?;

        let name = &self.admission.identity.record.name;
        let output = format!("{name} has a new key and a new certificate");

        if absent.is_empty() {
            return Ok(output);
        }

        let absent = summarize_names(&absent);
        Ok(format!(
            "{output}. These nodes accept the old key until they have reconnected: {absent}"
        ))
    }

    pub(super) async fn rotate_ca(&self) -> Result<String, AdminError> {
        ca_rotation::rotate(&self.admission.certificates, &self.proposer).await?;

        // The secrets of director tokens have a MAC from the old CA key.
        let open: Vec<_> = self
            .cluster
            .state()
            .open_invitations(wall_now())
            .map(|(id, _)| *id)
            .collect();
        for id in &open {
            self.revoke_invitation(*id).await?;
        }

        Ok(format!(
            "all nodes have certificates from a new CA and refuse the old one; \
             join tokens revoked: {}",
            open.len()
        ))
    }
}
