//! Proof that a node's key replaces its earlier keys.
//!
//! Members accept a peer only with its registered key. A member that was offline during a key
//! rotation still has the old key in its state, and could not connect to learn the new one. The old
//! key therefore signs an endorsement: a self-signed certificate whose common name is the hash of
//! the new key. A node presents its endorsements after its certificate, newest first. The CA key
//! alone cannot create one.

use super::authority::{AuthorityError, KeyHash, PrivateKey, common_name, is_signed_by, key_hash};
use hamesh_state::command::to_hex;
use rustls_pki_types::CertificateDer;

/// The number of endorsements that a node keeps, and that a peer verifies.
pub const MAX_ENDORSEMENTS: usize = 8;

/// Signs the statement that `successor` replaces `key`.
pub fn endorse(
    key: &PrivateKey,
    successor: &KeyHash,
) -> Result<CertificateDer<'static>, AuthorityError> {
    key.self_signed(&to_hex(successor))
}

/// The key in a certificate, and the earlier keys that it provably replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyHistory {
    /// The key in the certificate.
    pub current: KeyHash,
    /// The keys that `current` replaces, newest first. Unused slots are `None`.
    previous: [Option<KeyHash>; MAX_ENDORSEMENTS],
}

impl KeyHistory {
    /// Follows `endorsements` back from `current`, up to the first invalid one.
    pub fn verify(current: KeyHash, endorsements: &[CertificateDer<'_>]) -> Self {
        let mut previous = [None; MAX_ENDORSEMENTS];
        let mut successor = current;
        for (slot, endorsement) in previous.iter_mut().zip(endorsements) {
            let is_valid = common_name(endorsement) == Some(to_hex(&successor))
                && is_signed_by(endorsement, endorsement);
            if !is_valid {
                break;
            }
            let Ok(key) = key_hash(endorsement) else {
                break;
            };

            *slot = Some(key);
            successor = key;
        }

        Self { current, previous }
    }

    /// Whether `key` is the current key or one that it replaces.
    pub fn contains(&self, key: KeyHash) -> bool {
        self.current == key || self.previous.contains(&Some(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unbroken_chain_proves_earlier_keys() {
        let [first, second, third, intruder] = [(); 4].map(|()| PrivateKey::generate().unwrap());
        let chain = [
            endorse(&second, &third.hash()).unwrap(),
            endorse(&first, &second.hash()).unwrap(),
        ];
        let proven = |key: &PrivateKey, chain: &[CertificateDer<'_>]| {
            [&first, &second, &third]
                .map(|earlier| KeyHistory::verify(key.hash(), chain).contains(earlier.hash()))
        };
        assert_eq!(proven(&third, &chain), [true, true, true]);
        assert_eq!(
            proven(&first, &[]),
            [true, false, false],
            "an old key does not pass for a newer one"
        );
        assert_eq!(proven(&third, &chain[1..]), [false, false, true], "a gap");
        assert_eq!(
            proven(&intruder, &chain),
            [false; 3],
            "another node's endorsements"
        );

        let mut forged = chain[0].to_vec();
        *forged.last_mut().unwrap() ^= 1;
        assert_eq!(
            proven(&third, &[forged.into(), chain[1].clone()]),
            [false, false, true]
        );
    }
}
