//! SHA-256 digests.

use hamesh_state::command::ConfigDigest;
use ring::digest::{SHA256, digest};

/// Returns the SHA-256 of `bytes`.
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut output = [0; 32];
    output.copy_from_slice(digest(&SHA256, bytes).as_ref());
    output
}

/// Returns the digest that identifies a configuration text.
pub fn digest_of(text: &str) -> ConfigDigest {
    ConfigDigest(sha256(text.as_bytes()))
}
