//! A member's side of a CA rotation. Performs no I/O.
//!
//! One director creates a CA and sends each [`RotationStep`] to all members. It starts a step only
//! after every member has stored the previous one, so any two members accept each other's
//! certificates at all times. An interrupted rotation is not resumed: the next one introduces
//! another CA, and its last step drops all earlier ones.
//!
//! A member accepts the later steps only for the CA that it trusted last. If two concurrent
//! rotations both pass [`RotationStep::Confirm`], all members therefore agree on which of them is
//! the later one, and that rotation cancels the earlier one.

use super::authority::{AuthorityError, ExportedKey};
use super::credentials::{Credentials, import_authority};
use hamesh_state::command::ClusterId;
use rustls_pki_types::CertificateDer;
use serde::{Deserialize, Serialize};

/// The steps of a CA rotation, in order. Each can be repeated.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum RotationStep {
    /// Changes nothing. Keeps a rotation from starting while a member is unreachable.
    Ping,
    /// Adds the new CA to the trusted ones.
    Trust,
    /// Checks that no other rotation has started since.
    Confirm,
    /// Replaces the member's certificate.
    Install {
        /// The certificate from the new CA, in DER format.
        certificate: Vec<u8>,
        /// The key of the new CA, for a director.
        ca_key: Option<ExportedKey>,
    },
    /// Drops all other CAs.
    Retire,
}

impl RotationStep {
    /// Applies this step of the rotation to `ca`. Fails if a later rotation has started, or if a
    /// step was skipped.
    pub fn apply(
        &self,
        cluster: ClusterId,
        ca: &CertificateDer<'static>,
        credentials: &mut Credentials,
    ) -> Result<(), RotationError> {
        match self {
            Self::Trust if !credentials.trusted.contains(ca) => {
                credentials.trusted.push(ca.clone());
            }
            Self::Ping | Self::Trust => {}
            // All further steps require that `ca` is the most recently trusted CA.
            _ if credentials.trusted.last() != Some(ca) => return Err(RotationError::Superseded),
            Self::Confirm => {}
            Self::Install {
                certificate,
                ca_key,
            } => {
                credentials.authority = import_authority(cluster, ca, ca_key.as_ref())?;
                credentials.certificate = certificate.clone().into();
            }
            Self::Retire if credentials.issuer() != Some(ca) => {
                return Err(RotationError::NotInstalled);
            }
            Self::Retire => credentials.trusted = vec![ca.clone()],
        }

        Ok(())
    }
}

/// The reason why a member refuses a [`RotationStep`].
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum RotationError {
    #[error("another CA rotation has started")]
    Superseded,
    #[error("the node has no certificate from the new CA")]
    NotInstalled,
    #[error(transparent)]
    Authority(#[from] AuthorityError),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::authority::{Authority, PrivateKey, is_signed_by};
    use hamesh_state::command::{NodeId, Role};

    const CLUSTER: ClusterId = ClusterId(7);

    /// The remaining steps of one rotation, as (member, step). The last one is next.
    type Plan = Vec<(usize, RotationStep)>;

    fn plan(authority: &Authority, members: &[Credentials]) -> Plan {
        let install = |member: &Credentials| RotationStep::Install {
            certificate: authority
                .sign_own(&member.key, NodeId(1), Role::Director)
                .unwrap()
                .to_vec(),
            ca_key: authority.export_key(Role::Director),
        };
        let rounds = [
            [RotationStep::Retire, RotationStep::Retire],
            [install(&members[0]), install(&members[1])],
            [RotationStep::Confirm, RotationStep::Confirm],
            [RotationStep::Trust, RotationStep::Trust],
        ];
        rounds
            .into_iter()
            .flat_map(|round| round.into_iter().enumerate())
            .collect()
    }

    fn apply(
        authority: &Authority,
        (member, step): &(usize, RotationStep),
        members: &mut [Credentials],
    ) -> bool {
        let accepted = step
            .apply(CLUSTER, authority.certificate(), &mut members[*member])
            .is_ok();
        for (verifier, peer) in [(&members[0], &members[1]), (&members[1], &members[0])] {
            assert!(
                verifier
                    .trusted
                    .iter()
                    .any(|ca| is_signed_by(&peer.certificate, ca)),
                "after {step:?}"
            );
        }
        accepted
    }

    #[test]
    fn members_accept_each_other_during_concurrent_and_interrupted_rotations() {
        let [old, first, second, last] = [(); 4].map(|()| Authority::create(CLUSTER).unwrap());
        let initial = [(); 2].map(|()| {
            let key = PrivateKey::generate().unwrap();
            let certificate = old.sign_own(&key, NodeId(1), Role::Director).unwrap();
            Credentials::new(CLUSTER, key, certificate, old.certificate().clone(), None).unwrap()
        });
        let plans = [&first, &second, &last].map(|authority| plan(authority, &initial));
        for seed in 0..200 {
            let (mut random, mut members, mut plans) = (
                fastrand::Rng::with_seed(seed),
                initial.clone(),
                plans.clone(),
            );
            for round in plans.iter_mut().flat_map(|plan| plan.chunks_mut(2)) {
                random.shuffle(round);
            }
            let mut running = 0;
            for _ in 0..random.usize(..24) {
                // Long runs of one rotation reach the later steps more often.
                running ^= usize::from(random.u8(..4) == 0);
                if plans[running]
                    .pop()
                    .is_some_and(|step| !apply([&first, &second][running], &step, &mut members))
                {
                    plans[running].clear();
                }
            }
            assert!(
                plans[2]
                    .iter()
                    .rev()
                    .all(|step| apply(&last, step, &mut members)),
                "seed {seed}"
            );
            for member in members {
                assert_eq!(member.trusted, [last.certificate().clone()]);
                assert_eq!(member.authority.unwrap().certificate(), last.certificate());
            }
        }
    }
}
