//! Runs a CA rotation over the mesh. [`hamesh_mesh::pki::ca_rotation`] describes the steps.
//!
//! The steps bypass the Raft log, which a witness can write and read. A member accepts them only
//! from a director.

use super::certificate::{CertificateError, Certificates};
use super::proposer::{ProposalError, Proposer};
use super::rpc::{self, RotateCa};
use futures_util::future::join_all;
use hamesh_balancer::pools::ApprovalKey;
use hamesh_mesh::pki::authority::Authority;
use hamesh_mesh::pki::ca_rotation::RotationStep;
use hamesh_state::command::{Command, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The time limit of one request, which includes disk writes. A failed step is also retried for
/// this long.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A failed CA rotation. The strings list the members that failed, with the causes.
#[derive(Debug, thiserror::Error)]
pub enum CaRotationError {
    #[error("cannot rotate the CA: {0}")]
    Certificate(#[from] CertificateError),
    #[error(
        "cannot rotate the CA without {0}. Nothing was changed. Start or remove each such \
         node, and run the command again"
    )]
    NotStarted(String),
    #[error(
        "the CA rotation is incomplete, and waits for {0}. All nodes keep working. Start or \
         remove each such node, and run the command again"
    )]
    Incomplete(String),
    #[error("cannot rotate the CA, because the added real servers would be lost: {0}")]
    PoolsAtRisk(ProposalError),
}

/// Replaces the CA and the certificates of all members.
pub async fn rotate(
    certificates: &Certificates,
    proposer: &Proposer,
) -> Result<(), CaRotationError> {
    use CaRotationError::{Incomplete, NotStarted};

    certificates.ensure_director()?;

    let authority =
        Authority::create(certificates.identity.record.cluster).map_err(CertificateError::from)?;
    let mut members: BTreeSet<_> = certificates
        .cluster
        .state()
        .members
        .keys()
        .copied()
        .collect();
    members.insert(certificates.identity.record.id);

    let rotation = Rotation {
        certificates,
        ca: authority.certificate().to_vec(),
        members,
    };

    // Change nothing unless every member can take part.
    rotation
        .broadcast(|_| Ok(RotationStep::Ping))
        .await
        .map_err(NotStarted)?;
    pass_on_approval_key(certificates, proposer, &authority).await?;

    // Every member must trust the new CA before any member uses a certificate from it.
    rotation
        .broadcast(|_| Ok(RotationStep::Trust))
        .await
        .map_err(Incomplete)?;
    let signing_requests = rotation
        .broadcast(|_| Ok(RotationStep::Confirm))
        .await
        .map_err(Incomplete)?;

    let install = |node| {
        let role = certificates.certified_role(node)?;
        let certificate = authority
            .sign(&signing_requests[&node], node, role)?
            .to_vec();
        Ok(RotationStep::Install {
            certificate,
            ca_key: authority.export_key(role),
        })
    };
    rotation.broadcast(install).await.map_err(Incomplete)?;

    // All members have their new certificates, so the old CA is no longer needed.
    rotation
        .broadcast(|_| Ok(RotationStep::Retire))
        .await
        .map_err(Incomplete)?;

    Ok(())
}

/// Encrypts the [`ApprovalKey`] with a secret of the `next` CA, and stores it in the replicated
/// state. The directors can then still verify the added real servers after the rotation.
///
/// A cluster without pools has no approvals to keep, and so can rotate its CA without a quorum.
async fn pass_on_approval_key(
    certificates: &Certificates,
    proposer: &Proposer,
    next: &Authority,
) -> Result<(), CaRotationError> {
    let state = certificates.cluster.state();
    let key = ApprovalKey::of(&certificates.identity, &state);
    let Some(sealed) = key.and_then(|key| key.seal(next)) else {
        return Ok(());
    };

    match proposer
        .propose(Command::AddSealedKey(sealed), STEP_TIMEOUT)
        .await
    {
        Err(error) if !state.pools.is_empty() => Err(CaRotationError::PoolsAtRisk(error)),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Applies and stores a step from a director, and returns a signing request for this node's key.
pub(super) async fn handle_step(
    certificates: &Certificates,
    RotateCa { ca, members, step }: RotateCa,
) -> Result<Vec<u8>, CertificateError> {
    let state = certificates.cluster.state();
    let cluster = certificates.identity.record.cluster;

    for (node, member) in &state.members {
        if !members.contains(node) {
            return Err(CertificateError::MemberOmitted(member.name.clone()));
        }
    }

    certificates
        .update(move |credentials| Ok(step.apply(cluster, &ca.into(), credentials)?))
        .await?;
    Ok(certificates.identity.credentials().key.signing_request()?)
}

/// A rotation in progress, on the director that coordinates it.
struct Rotation<'a> {
    certificates: &'a Certificates,
    /// The certificate of the new CA, in DER format.
    ca: Vec<u8>,
    /// The members that must apply every step, including this node.
    members: BTreeSet<NodeId>,
}

impl Rotation<'_> {
    /// Sends a step to every member. Returns their signing requests, or a list of the members that
    /// failed, with causes.
    async fn broadcast(
        &self,
        step_for: impl Fn(NodeId) -> Result<RotationStep, CertificateError>,
    ) -> Result<BTreeMap<NodeId, Vec<u8>>, String> {
        let requests = self
            .members
            .iter()
            .map(|node| self.send_with_retries(*node, step_for(*node)));
        let results = join_all(requests).await;

        let mut replies = BTreeMap::new();
        let mut failures = Vec::new();
        for (&node, result) in self.members.iter().zip(results) {
            match result {
                Ok(reply) => {
                    replies.insert(node, reply);
                }
                Err(error) => {
                    let name = self.certificates.cluster.state().node_name(node);
                    failures.push(format!("{name} ({error})"));
                }
            }
        }

        if failures.is_empty() {
            Ok(replies)
        } else {
            Err(failures.join(", "))
        }
    }

    async fn send_with_retries(
        &self,
        node: NodeId,
        step: Result<RotationStep, CertificateError>,
    ) -> Result<Vec<u8>, CertificateError> {
        let request = RotateCa {
            ca: self.ca.clone(),
            members: self.members.clone(),
            step: step?,
        };

        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            match self.send(node, request.clone()).await {
                Err(_) if Instant::now() < deadline => sleep(RETRY_INTERVAL).await,
                result => return result,
            }
        }
    }

    /// Performs a step on `node`, which may be this node, and returns its signing request.
    async fn send(&self, node: NodeId, request: RotateCa) -> Result<Vec<u8>, CertificateError> {
        if node == self.certificates.identity.record.id {
            return handle_step(self.certificates, request).await;
        }

        let mesh = &self.certificates.cluster.mesh;
        Ok(rpc::call(mesh, node, request, STEP_TIMEOUT).await?)
    }
}
