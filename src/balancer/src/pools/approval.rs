//! The key with which directors approve the servers that they add to a pool.
//!
//! Any voter can become the leader and write the log, including a witness. Each server in the log
//! therefore has an HMAC, whose key comes from the CA key that only directors have.
//!
//! The approvals must outlive a CA rotation. The key thus stays the same, and each rotation first
//! stores it in the replicated state, encrypted for the holders of the new CA key.

use hamesh_mesh::pki::authority::Authority;
use hamesh_mesh::pki::identity::Identity;
use hamesh_state::pool::Approval;
use hamesh_state::state::State;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use std::net::SocketAddr;

/// Computes and verifies [`Approval`]s.
pub struct ApprovalKey {
    secret: [u8; 32],
    /// Derived from `secret` once, because a list can have a thousand servers.
    signing_key: hmac::Key,
}

impl PartialEq for ApprovalKey {
    fn eq(&self, other: &Self) -> bool {
        self.secret == other.secret
    }
}

impl ApprovalKey {
    fn new(secret: [u8; 32]) -> Self {
        Self {
            secret,
            signing_key: hmac::Key::new(hmac::HMAC_SHA256, &secret),
        }
    }

    /// Returns the cluster's key, or `None` if `identity` lacks the CA key, as on a witness.
    pub fn of(identity: &Identity, state: &State) -> Option<Self> {
        let credentials = identity.credentials();
        let authority = credentials.authority.as_ref()?;
        Some(Self::find(authority, state))
    }

    /// Returns the key that is sealed for `authority`, or else derives one from it.
    pub fn find(authority: &Authority, state: &State) -> Self {
        let mut sealed_keys = state.sealed_keys.iter();
        sealed_keys
            .find_map(|sealed| Self::open(authority, sealed))
            .unwrap_or_else(|| Self::new(authority.derive_secret("server approval")))
    }

    /// Approves `server` for the service with this name.
    pub fn approve(&self, service: &str, server: SocketAddr) -> Approval {
        let tag = hmac::sign(&self.signing_key, format!("{server} {service}").as_bytes());
        Approval(tag.as_ref().first_chunk().copied().unwrap_or_default())
    }

    /// Encrypts this key for the holders of the key of `authority`.
    pub fn seal(&self, authority: &Authority) -> Option<Vec<u8>> {
        let mut sealed = self.secret.to_vec();
        cipher(authority)?
            .seal_in_place_append_tag(fixed_nonce(), Aad::empty(), &mut sealed)
            .ok()?;
        Some(sealed)
    }

    fn open(authority: &Authority, sealed: &[u8]) -> Option<Self> {
        let mut buffer = sealed.to_vec();
        let plain = cipher(authority)?
            .open_in_place(fixed_nonce(), Aad::empty(), &mut buffer)
            .ok()?;
        Some(Self::new(plain.try_into().ok()?))
    }
}

fn cipher(authority: &Authority) -> Option<LessSafeKey> {
    let secret = authority.derive_secret("sealed server approval");
    let key = UnboundKey::new(&CHACHA20_POLY1305, &secret).ok()?;
    Some(LessSafeKey::new(key))
}

/// Each CA's cipher encrypts only one message, so the nonce need not vary.
fn fixed_nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_state::command::ClusterId;

    #[test]
    fn approval_outlives_rotations_and_is_bound_to_its_service_and_server() {
        let authorities = [(); 3].map(|()| Authority::create(ClusterId(7)).unwrap());
        let server = "10.0.5.11:80".parse().unwrap();
        let mut state = State::default();
        let key = ApprovalKey::find(&authorities[0], &state);
        let approval = key.approve("web", server);

        assert_ne!(key.approve("mail", server), approval);
        assert_ne!(
            key.approve("web", "10.0.5.11:81".parse().unwrap()),
            approval
        );
        assert!(ApprovalKey::find(&authorities[1], &state) != key);

        state.sealed_keys.push(b"forged by a witness".to_vec());
        for pair in authorities.windows(2) {
            let sealed = ApprovalKey::find(&pair[0], &state).seal(&pair[1]);
            state.sealed_keys.extend(sealed);
        }
        for authority in &authorities {
            let key = ApprovalKey::find(authority, &state);
            assert_eq!(key.approve("web", server), approval);
        }
    }
}
