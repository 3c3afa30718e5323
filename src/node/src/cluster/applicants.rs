//! Issues a join token to a host that has proved the cluster's secret.

use super::admission::{Admission, QUORUM_TIMEOUT};
use futures_util::future::BoxFuture;
use hamesh_mesh::join::secret::{
    ClusterSecret, Refusal, Request, Responder, Response, Standing, check_applicant,
};
use hamesh_mesh::join::{JoinToken, Registrar};
use hamesh_mesh::transport::HandlerError;
use hamesh_state::command::Role;
use hamesh_state::state::State;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// The lifetime of the token. It limits how long a join can outlast the revocation of its secret.
const TOKEN_TTL: Duration = Duration::from_mins(2);

impl Admission {
    /// Reads the secret that `hamesh join` has stored on this director, even if it is revoked.
    pub async fn load_secret(&self) -> Option<ClusterSecret> {
        let data_dir = self.config.borrow().node.data_dir.clone();
        spawn_blocking(move || ClusterSecret::load(&data_dir))
            .await
            .ok()?
    }

    async fn invite_applicant(
        &self,
        secret: &ClusterSecret,
        proven: Role,
        name: &str,
        role: Role,
    ) -> Result<Response, Refusal> {
        // Without a quorum, the state may lack the format level, or list a session that has ended.
        if let Some(reason) = self.explain_lost_quorum() {
            return Err(Refusal::NotReady(reason));
        }

        let is_running = |node| self.proposer.is_running(node);
        let check = |state: &State| check_applicant(state, secret, proven, name, role, is_running);
        check(&self.cluster.state())?;

        let token = self
            .commit_invitation(role)
            .await
            .map_err(|error| Refusal::NotReady(error.to_string()))?;

        // Only now is the state known to be current.
        check(&self.cluster.state())?;

        tracing::info!(node = ?name, %role, token = %token.invitation, "host proved the secret");
        Ok(Response::Invited(token.encode()))
    }

    /// Returns a token for one node, once this node has applied its invitation.
    async fn commit_invitation(&self, role: Role) -> Result<JoinToken, HandlerError> {
        let (token, command) = self.prepare_invitation(role, TOKEN_TTL, 1)?;
        self.proposer.propose(command, QUORUM_TIMEOUT).await?;

        let mut view = self.cluster.raft.view();
        let applied = view.wait_for(|view| view.state.invitations.contains_key(&token.invitation));
        timeout(QUORUM_TIMEOUT, applied).await??;
        Ok(token)
    }
}

impl Responder for Admission {
    fn secret(&self) -> BoxFuture<'_, Option<ClusterSecret>> {
        Box::pin(self.load_secret())
    }

    fn respond<'a>(
        &'a self,
        secret: &'a ClusterSecret,
        proven: Role,
        request: Request,
    ) -> BoxFuture<'a, Response> {
        Box::pin(async move {
            match request {
                Request::Survey => {
                    Response::Standing(Standing::Member(self.identity.record.cluster))
                }
                Request::Invite { name, role } => self
                    .invite_applicant(secret, proven, &name, role)
                    .await
                    .unwrap_or_else(Response::Refused),
                Request::Promise { .. } => Response::Refused(Refusal::Outdated),
            }
        })
    }
}
