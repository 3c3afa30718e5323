//! The keys and certificates of a node, and the rules for replacing them. Performs no I/O.

use super::authority::{
    Authority, AuthorityError, ExportedKey, KeyHash, PrivateKey, is_signed_by, key_hash, node_of,
    role_of,
};
use super::succession::{KeyHistory, MAX_ENDORSEMENTS, endorse};
use hamesh_state::command::{ClusterId, NodeId, Role};
use rustls_pki_types::CertificateDer;
use std::sync::Arc;

/// The keys and certificates that a node uses at one time.
#[derive(Clone, Debug)]
pub struct Credentials {
    /// The node's private key.
    pub key: Arc<PrivateKey>,
    /// The node's certificate.
    pub certificate: CertificateDer<'static>,
    /// The proof that `key` replaces the node's earlier keys, newest first.
    pub endorsements: Vec<CertificateDer<'static>>,
    /// The certificates of the trusted CAs, oldest first. There are several only during a CA
    /// rotation.
    pub trusted: Vec<CertificateDer<'static>>,
    /// The CA that issued `certificate`, with its key. Always `None` on a witness.
    pub authority: Option<Arc<Authority>>,
}

impl Credentials {
    /// The credentials of a new member. Fails if `ca_key` does not match `ca`.
    pub fn new(
        cluster: ClusterId,
        key: PrivateKey,
        certificate: CertificateDer<'static>,
        ca: CertificateDer<'static>,
        ca_key: Option<&ExportedKey>,
    ) -> Result<Self, AuthorityError> {
        let authority = import_authority(cluster, &ca, ca_key)?;
        Ok(Self {
            key: Arc::new(key),
            certificate,
            endorsements: Vec::new(),
            trusted: vec![ca],
            authority,
        })
    }

    /// Returns the certificate of the trusted CA that issued the node's certificate.
    pub fn issuer(&self) -> Option<&CertificateDer<'static>> {
        self.trusted
            .iter()
            .find(|ca| is_signed_by(&self.certificate, ca))
    }

    /// Whether `key` is the node's current key, or an earlier one that has endorsed its successor.
    pub fn has_had_key(&self, key: KeyHash) -> bool {
        KeyHistory::verify(self.key.hash(), &self.endorsements).contains(key)
    }

    /// Whether a CA rotation has started on this node and is not complete.
    pub fn is_rotating_ca(&self) -> bool {
        self.trusted.len() > 1
    }

    /// Replaces the key and its certificate. The old key endorses the new one.
    ///
    /// A certificate from another CA is refused, because the peers may no longer trust that CA.
    pub fn replace_key(
        &mut self,
        key: Arc<PrivateKey>,
        certificate: CertificateDer<'static>,
    ) -> Result<(), AuthorityError> {
        let has_same_issuer = self
            .issuer()
            .is_some_and(|issuer| is_signed_by(&certificate, issuer));
        if !has_same_issuer {
            return Err(AuthorityError::Certificate(
                "it is from another CA; complete `hamesh ca rotate` first".into(),
            ));
        }

        let endorsement = endorse(&self.key, &key.hash())?;
        self.endorsements.insert(0, endorsement);
        self.endorsements.truncate(MAX_ENDORSEMENTS);
        self.key = key;
        self.certificate = certificate;
        Ok(())
    }

    /// Checks that the certificate is for this node, role and key, and that a trusted CA issued it.
    pub fn verify(
        &self,
        cluster: ClusterId,
        node: NodeId,
        role: Role,
    ) -> Result<(), AuthorityError> {
        let reason = if node_of(&self.certificate, cluster)? != node {
            "it is for another node"
        } else if role_of(&self.certificate)? != role {
            "it is for another role"
        } else if key_hash(&self.certificate)? != self.key.hash() {
            "it is for another key"
        } else if self.issuer().is_none() {
            "it is not from a trusted CA"
        } else {
            return Ok(());
        };

        Err(AuthorityError::Certificate(reason.into()))
    }
}

/// Combines the certificate `ca` with its private `key`. Returns `None` without a key, as on a
/// witness, and fails if the two do not match.
pub(super) fn import_authority(
    cluster: ClusterId,
    ca: &CertificateDer<'static>,
    key: Option<&ExportedKey>,
) -> Result<Option<Arc<Authority>>, AuthorityError> {
    let Some(key) = key else {
        return Ok(None);
    };

    let authority = Authority::restore(cluster, ca.clone(), key.import()?)?;
    Ok(Some(Arc::new(authority)))
}
