//! Renews this node's certificate, and replicates the CA key to the voters.
//!
//! Renewal starts when a third of the lifetime remains, and keeps the node's key. A node with the CA key signs its own
//! certificate; other nodes send a request to a voter. A certificate proves only an identity: the replicated state
//! decides whether that identity is a member.

use super::rpc::{Reply, Request, RpcClient, RpcError};
use crate::mesh::pki::authority::{Authority, AuthorityError, LIFETIME, expires_at, request_key_hash};
use crate::mesh::pki::identity::{Identity, IdentityError, install_authority};
use crate::mesh::wall_now;
use hamesh_raft::Raft;
use hamesh_raft::command::NodeId;
use rustls_pki_types::CertificateDer;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::sleep;

/// The renewal time is recomputed this often, because the wall clock can be stepped.
const CHECK_INTERVAL: Duration = Duration::from_hours(1);
const RENEWAL_RETRY_INTERVAL: Duration = Duration::from_secs(5);
const SIGNING_TIMEOUT: Duration = Duration::from_secs(2);
const CA_KEY_TIMEOUT: Duration = Duration::from_millis(500);
const CA_KEY_RETRY_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("the node does not have the CA key")]
    NoCaKey,
    #[error("no voter is known")]
    NoVoter,
    #[error("the key in the signing request is not registered for {0}")]
    UnregisteredKey(String),
    #[error("the certificate from {0} expires no later than the current one; check that node's clock")]
    NotExtended(String),
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Rpc(#[from] RpcError),
}

#[derive(Clone)]
pub struct Certificates {
    identity: Arc<Identity>,
    data_dir: PathBuf,
    raft: Raft,
    rpc: RpcClient,
    /// Set if the CA key was received after the identity had been loaded.
    fetched_authority: Arc<OnceLock<Arc<Authority>>>,
}

impl Certificates {
    pub fn new(identity: Arc<Identity>, data_dir: PathBuf, raft: Raft, rpc: RpcClient) -> Self {
        Self { identity, data_dir, raft, rpc, fetched_authority: Arc::default() }
    }

    pub fn authority(&self) -> Result<Arc<Authority>, CertificateError> {
        self.identity.authority.as_ref().or(self.fetched_authority.get()).cloned().ok_or(CertificateError::NoCaKey)
    }

    /// Issues a certificate if `request` contains the registered key of `node`.
    pub fn sign(&self, node: NodeId, request: &[u8]) -> Result<CertificateDer<'static>, CertificateError> {
        let authority = self.authority()?;
        let registered_key = self.raft.view().borrow().state.members.get(&node).map(|member| member.key);
        if registered_key != Some(request_key_hash(request)?) {
            return Err(CertificateError::UnregisteredKey(self.node_name(node)));
        }
        tracing::info!(node = %self.node_name(node), "issuing certificate");
        Ok(authority.sign(request, node, wall_now())?)
    }

    pub async fn renew_when_due(self) {
        loop {
            if time_until_renewal(&self.identity).is_zero()
                && let Err(error) = self.renew().await
            {
                tracing::warn!(%error, "cannot renew the node certificate; retrying");
            }
            sleep(time_until_renewal(&self.identity).clamp(RENEWAL_RETRY_INTERVAL, CHECK_INTERVAL)).await;
        }
    }

    async fn renew(&self) -> Result<(), CertificateError> {
        if let Ok(authority) = self.authority() {
            return renew_locally(&self.identity, &authority, &self.data_dir);
        }
        let mut last_error = CertificateError::NoVoter;
        let voters = self.raft.view().borrow().membership.voters();
        for voter in voters {
            match self.renew_through(voter).await {
                Ok(()) => return Ok(()),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    async fn renew_through(&self, voter: NodeId) -> Result<(), CertificateError> {
        let request = Request::Certificate(self.identity.key.signing_request()?);
        let Reply::Certificate(certificate) = self.rpc.request(voter, &request, SIGNING_TIMEOUT).await? else {
            return Err(RpcError::UnexpectedMessage.into());
        };
        if expires_at(&certificate)? <= expires_at(&self.identity.certificate.get())? {
            return Err(CertificateError::NotExtended(self.node_name(voter)));
        }
        self.identity.renew(&self.data_dir, certificate.into())?;
        tracing::info!(signer = %self.node_name(voter), "node certificate renewed");
        Ok(())
    }

    /// Copies the CA key once this node is a voter, so that nodes can still join after the first member is lost.
    pub async fn fetch_ca_key_when_voter(self) {
        let (local, mut view) = (self.identity.record.id, self.raft.view());
        while self.authority().is_err() && view.wait_for(|view| view.membership.is_voter(local)).await.is_ok() {
            let state = view.borrow().state.clone();
            // Learners are included, because a former voter may have the only copy.
            for &source in state.members.keys().filter(|node| **node != local) {
                let Some(pem) = self.request_ca_key(source).await else { continue };
                match install_authority(&self.data_dir, &self.identity, &pem) {
                    Ok(authority) => {
                        self.fetched_authority.get_or_init(|| Arc::new(authority));
                        tracing::info!(source = %state.node_name(source), "CA key installed");
                        return;
                    }
                    Err(error) => tracing::error!(%error, "cannot install the CA key"),
                }
            }
            sleep(CA_KEY_RETRY_INTERVAL).await;
        }
    }

    fn node_name(&self, node: NodeId) -> String {
        self.raft.view().borrow().state.node_name(node)
    }

    /// Returns the key in PEM format, if `node` is reachable and has it.
    pub(super) async fn request_ca_key(&self, node: NodeId) -> Option<String> {
        let reply = self.rpc.request(node, &Request::CaKey, CA_KEY_TIMEOUT).await;
        if let Ok(Reply::CaKey(pem)) = reply { Some(pem) } else { None }
    }
}

/// Lets a node with the CA key reconnect even if its certificate expired while it was stopped.
pub fn renew_at_start(identity: &Identity, data_dir: &Path) {
    if let Some(authority) = &identity.authority
        && time_until_renewal(identity).is_zero()
        && let Err(error) = renew_locally(identity, authority, data_dir)
    {
        tracing::error!(%error, "cannot renew the node certificate");
    }
}

fn renew_locally(identity: &Identity, authority: &Authority, data_dir: &Path) -> Result<(), CertificateError> {
    identity.renew(data_dir, authority.sign_own(&identity.key, identity.record.id, wall_now())?)?;
    tracing::info!(signer = %identity.record.name, "node certificate renewed");
    Ok(())
}

fn time_until_renewal(identity: &Identity) -> Duration {
    let expiry = expires_at(&identity.certificate.get()).unwrap_or(Duration::MAX);
    expiry.saturating_sub(wall_now() + LIFETIME / 3)
}
