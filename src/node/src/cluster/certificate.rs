//! Rotates this node's key, and issues certificates to other members.
//!
//! A director signs its own certificate, and a witness sends a request to a director. A certificate
//! proves only an identity and a role: the replicated state decides whether that identity is a
//! member, and with which key.

use super::handle::ClusterHandle;
use super::proposer::{ProposalError, Proposer};
use super::rpc::{self, RpcError, SignCertificate};
use hamesh_mesh::pki::authority::{Authority, AuthorityError, PrivateKey};
use hamesh_mesh::pki::ca_rotation::RotationError;
use hamesh_mesh::pki::credentials::Credentials;
use hamesh_mesh::pki::identity::{Identity, IdentityError};
use hamesh_state::command::{Command, NodeId, Role};
use rustls_pki_types::CertificateDer;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::task::{JoinError, spawn_blocking};

/// The time limit for a signing request to one director.
const SIGNING_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for which the registration of a key is retried.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(10);

/// A failure to issue, obtain or store a certificate.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("{0} is a witness and has no CA key. Run the command on a director")]
    Witness(String),
    #[error("{0} has lost its CA key. Run `hamesh ca rotate` on a director")]
    NoCaKey(String),
    #[error("no director is reachable")]
    NoDirector,
    #[error("{0} is not connected")]
    NotConnected(String),
    #[error("a CA rotation is incomplete. Run `hamesh ca rotate` on a director")]
    RotatingCa,
    #[error("{0} is a member, but is not part of the rotation")]
    MemberOmitted(String),
    #[error(transparent)]
    Rotation(#[from] RotationError),
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Rpc(#[from] RpcError),
    #[error(transparent)]
    Task(#[from] JoinError),
}

/// A failure of [`Certificates::rotate_key`].
#[derive(Debug, thiserror::Error)]
pub enum KeyRotationError {
    #[error("cannot rotate the key: {0}. Nothing was changed")]
    NoQuorum(ProposalError),
    #[error("cannot rotate the key: {0}")]
    Certificate(#[from] CertificateError),
    #[error(
        "this node uses a new key, but the old one may still be accepted: {0}. Run the \
         command again"
    )]
    NotRegistered(ProposalError),
}

/// Manages this node's key and certificate. On a director, it also signs for other members.
#[derive(Clone)]
pub struct Certificates {
    pub(super) identity: Arc<Identity>,
    pub(super) cluster: ClusterHandle,
    data_dir: PathBuf,
    /// Held during a key rotation, so that keys are registered in the order of their creation.
    rotating_key: Arc<Mutex<()>>,
}

impl Certificates {
    pub fn new(identity: Arc<Identity>, data_dir: PathBuf, cluster: ClusterHandle) -> Self {
        Self {
            identity,
            cluster,
            data_dir,
            rotating_key: Arc::default(),
        }
    }

    /// Returns the CA with its key.
    ///
    /// Fails during a CA rotation, because the rotation could miss a certificate that
    /// is issued meanwhile.
    pub fn authority(&self) -> Result<Arc<Authority>, CertificateError> {
        self.ensure_director()?;
        let credentials = self.identity.credentials();
        if credentials.is_rotating_ca() {
            return Err(CertificateError::RotatingCa);
        }

        credentials
            .authority
            .clone()
            .ok_or_else(|| CertificateError::NoCaKey(self.identity.record.name.clone()))
    }

    pub(super) fn ensure_director(&self) -> Result<(), CertificateError> {
        match self.identity.record.role {
            Role::Director => Ok(()),
            Role::Witness => Err(CertificateError::Witness(self.identity.record.name.clone())),
        }
    }

    /// Returns the role in the current certificate of `node`. The role in the replicated state
    /// could be forged.
    pub(super) fn certified_role(&self, node: NodeId) -> Result<Role, CertificateError> {
        if node == self.identity.record.id {
            return Ok(self.identity.record.role);
        }

        let role = self.cluster.mesh.certified(node).map(|peer| peer.role);
        role.ok_or_else(|| CertificateError::NotConnected(self.cluster.state().node_name(node)))
    }

    /// Issues a certificate for the key in `request`, which must come from `node`.
    pub fn sign(
        &self,
        node: NodeId,
        request: &[u8],
    ) -> Result<CertificateDer<'static>, CertificateError> {
        let certificate = self
            .authority()?
            .sign(request, node, self.certified_role(node)?)?;
        tracing::info!(node = %self.cluster.state().node_name(node), "certificate issued");
        Ok(certificate)
    }

    /// Replaces this node's key and certificate.
    ///
    /// The peers accept the new key before it is registered, because the old key endorses it. An
    /// interruption at any point therefore leaves the node connected.
    pub async fn rotate_key(&self, proposer: &Proposer) -> Result<(), KeyRotationError> {
        let _rotating = self.rotating_key.lock().await;
        let register = || {
            let node = self.identity.record.id;
            let key = self.identity.credentials().key.hash();
            proposer.propose(Command::ReplaceKey { node, key }, QUORUM_TIMEOUT)
        };

        // Register the current key first, which completes an interrupted rotation. After repeated
        // failures, the node would otherwise lose the endorsement by its registered key.
        register().await.map_err(KeyRotationError::NoQuorum)?;
        self.switch_to_new_key().await?;
        register().await.map_err(KeyRotationError::NotRegistered)?;
        Ok(())
    }

    async fn switch_to_new_key(&self) -> Result<(), CertificateError> {
        let key = Arc::new(PrivateKey::generate()?);
        let certificate = self.obtain_certificate(&key).await?;

        self.update(move |credentials| Ok(credentials.replace_key(key, certificate)?))
            .await
    }

    /// Obtains a certificate for `key`. A node without the CA key tries each director in turn.
    async fn obtain_certificate(
        &self,
        key: &PrivateKey,
    ) -> Result<CertificateDer<'static>, CertificateError> {
        let request = key.signing_request()?;
        if self.identity.credentials().authority.is_some() {
            return self.sign(self.identity.record.id, &request);
        }

        let request = SignCertificate(request);
        let mesh = &self.cluster.mesh;
        let state = self.cluster.state();
        let mut last_error = CertificateError::NoDirector;
        for &director in state.members.keys() {
            if !mesh.is_director(director) {
                continue;
            }

            match rpc::call(mesh, director, request.clone(), SIGNING_TIMEOUT).await {
                Ok(certificate) => return Ok(certificate.into()),
                Err(error) => last_error = error.into(),
            }
        }

        Err(last_error)
    }

    /// Runs [`Identity::update`] on another thread, so that a slow disk cannot delay Raft.
    pub(super) async fn update(
        &self,
        change: impl FnOnce(&mut Credentials) -> Result<(), CertificateError> + Send + 'static,
    ) -> Result<(), CertificateError> {
        let identity = self.identity.clone();
        let data_dir = self.data_dir.clone();
        spawn_blocking(move || identity.update(&data_dir, change)).await?
    }
}
