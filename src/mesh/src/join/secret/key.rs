//! The operator's secret, the keys that derive from it, and the proof of their possession.

use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine, alphabet};
use hamesh_kernel::files::{PRIVATE_MODE, write_atomically};
use hamesh_model::text::name_misleading;
use hamesh_state::command::{Role, to_hex};
use ring::hmac;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::{fs, io};

/// The least number of characters. A client sends its proof to any server, which can then try
/// secrets offline.
const MIN_LENGTH: usize = 32;
const WITNESS_PREFIX: &str = "witness.";
/// The file in the data directory that has a director's key.
const FILE_NAME: &str = "join.secret";
/// The number of bytes of the digest that form the ID.
const ID_LEN: usize = 8;

type KeyBytes = [u8; 32];
/// The `tls-exporter` channel binding of a connection (RFC 9266).
pub(super) type ChannelBinding = [u8; 32];

/// The keys of one secret. The witnesses' key derives from the directors', but not the reverse.
#[derive(Clone)]
pub struct ClusterSecret {
    /// `None` on a witness.
    director: Option<KeyBytes>,
    witness: KeyBytes,
}

/// An error from [`ClusterSecret::parse`]. No message quotes the secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum SecretError {
    #[error(
        "the secret has {0} characters, and needs at least {MIN_LENGTH}. Create one with \
         `openssl rand -hex 32`"
    )]
    TooShort(usize),
    #[error("the secret contains {0}. Copy it again; it may have only printable ASCII characters")]
    Character(String),
    #[error(
        "the witness's secret is damaged. Print it again with `hamesh token --role witness \
         --secret-file FILE`"
    )]
    DamagedWitnessSecret,
}

/// The sender of a [`Proof`]. It keeps a server from returning the client's proof as its own.
#[derive(Clone, Copy)]
pub(super) enum Side {
    Client,
    Server,
}

/// An HMAC-SHA256 of the side and the channel binding, under each key that the sender has.
#[derive(Serialize, Deserialize)]
pub(super) struct Proof {
    director: Option<[u8; 32]>,
    witness: [u8; 32],
}

impl ClusterSecret {
    /// Parses the contents of a secret file. White space is ignored, because tools wrap long lines.
    pub fn parse(text: &str) -> Result<Self, SecretError> {
        let text: String = text.split_ascii_whitespace().collect();
        if let Some(found) = text.chars().find(|it| !it.is_ascii_graphic()) {
            let name = name_misleading(found).unwrap_or_else(|| "another character".to_owned());
            return Err(SecretError::Character(name));
        }

        if let Some(encoded) = text.strip_prefix(WITNESS_PREFIX) {
            let bytes = URL_SAFE_NO_PAD.decode(encoded).unwrap_or_default();
            let witness = bytes
                .try_into()
                .map_err(|_| SecretError::DamagedWitnessSecret)?;
            return Ok(Self {
                director: None,
                witness,
            });
        }

        if text.len() < MIN_LENGTH {
            return Err(SecretError::TooShort(text.len()));
        }
        Ok(Self::of_director(sign(text.as_bytes(), b"hamesh director")))
    }

    /// Whether `text`, which [`Self::parse`] accepts, has the form of a generated secret: hexadecimal,
    /// or base64 with either alphabet of RFC 4648. An error page or an unrendered template has not.
    pub fn is_well_formed(text: &str) -> bool {
        let text: String = text.split(['\r', '\n']).map(str::trim_ascii).collect();
        if text.starts_with(WITNESS_PREFIX) || text.bytes().all(|it| it.is_ascii_hexdigit()) {
            return true;
        }

        // A placeholder such as `REPLACE_WITH_A_SECRET` is valid base64.
        let has_both_cases = text.contains(char::is_lowercase) && text.contains(char::is_uppercase);
        if text.contains('_') && !has_both_cases {
            return false;
        }

        // Generators omit the padding, or cut their output to a given length.
        let config = GeneralPurposeConfig::new()
            .with_decode_padding_mode(DecodePaddingMode::Indifferent)
            .with_decode_allow_trailing_bits(true);
        [alphabet::STANDARD, alphabet::URL_SAFE]
            .iter()
            .any(|alphabet| GeneralPurpose::new(alphabet, config).decode(&text).is_ok())
    }

    fn of_director(key: KeyBytes) -> Self {
        Self {
            director: Some(key),
            witness: sign(&key, b"hamesh witness"),
        }
    }

    /// The role of the host that has this secret.
    pub fn role(&self) -> Role {
        match self.director {
            Some(_) => Role::Director,
            None => Role::Witness,
        }
    }

    /// The contents of a witness's secret file.
    pub fn witness_text(&self) -> String {
        format!("{WITNESS_PREFIX}{}", URL_SAFE_NO_PAD.encode(self.witness))
    }

    /// The value under which the cluster revokes this secret, for both roles. It is public.
    pub fn digest(&self) -> [u8; 32] {
        sign(&self.witness, b"hamesh digest")
    }

    /// The name of this secret in `hamesh token list`.
    pub fn id(&self) -> String {
        to_hex(&self.digest()[..ID_LEN])
    }

    /// Stores a director's key, so that its daemon admits hosts. A witness stores nothing.
    pub fn store(&self, data_dir: &Path) -> io::Result<()> {
        match &self.director {
            Some(key) => write_atomically(&data_dir.join(FILE_NAME), key, PRIVATE_MODE),
            None => Ok(()),
        }
    }

    /// Returns the secret that [`Self::store`] has written, if it is readable.
    pub fn load(data_dir: &Path) -> Option<Self> {
        let bytes = fs::read(data_dir.join(FILE_NAME)).ok()?;
        Some(Self::of_director(bytes.try_into().ok()?))
    }

    pub(super) fn prove(&self, side: Side, binding: &ChannelBinding) -> Proof {
        let message = proof_message(side, binding);
        Proof {
            director: self.director.map(|key| sign(&key, &message)),
            witness: sign(&self.witness, &message),
        }
    }

    /// Returns the highest role whose key both hosts have, or `None` if `proof` is wrong.
    pub(super) fn verify(
        &self,
        proof: &Proof,
        side: Side,
        binding: &ChannelBinding,
    ) -> Option<Role> {
        let (role, key, tag) = match (&self.director, &proof.director) {
            (Some(key), Some(tag)) => (Role::Director, key, tag),
            (None, _) | (_, None) => (Role::Witness, &self.witness, &proof.witness),
        };

        let key = hmac::Key::new(hmac::HMAC_SHA256, key);
        hmac::verify(&key, &proof_message(side, binding), tag).ok()?;
        Some(role)
    }
}

fn proof_message(side: Side, binding: &ChannelBinding) -> Vec<u8> {
    let label: &[u8] = match side {
        Side::Client => b"hamesh client",
        Side::Server => b"hamesh server",
    };
    [label, binding].concat()
}

fn sign(key: &[u8], message: &[u8]) -> [u8; 32] {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), message);

    let mut bytes = [0; 32];
    bytes.copy_from_slice(tag.as_ref());
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "0123456789abcdef0123456789abcdef";
    const BINDING: ChannelBinding = [1; 32];

    fn director() -> ClusterSecret {
        ClusterSecret::parse(TEXT).unwrap()
    }

    fn witness() -> ClusterSecret {
        ClusterSecret::parse(&director().witness_text()).unwrap()
    }

    fn verify(verifier: &ClusterSecret, proof: &Proof) -> Option<Role> {
        verifier.verify(proof, Side::Client, &BINDING)
    }

    #[test]
    fn derivation_is_stable_across_releases() {
        assert_eq!(director().id(), "079ae49998145ae5");
        assert_eq!(witness().id(), director().id());
        assert_eq!(
            director().witness_text(),
            "witness.d7z5WKi-0OPWp3dFNfbwHs4j6n2LlSRiFSR7ikYugF8"
        );
    }

    #[test]
    fn line_breaks_do_not_change_the_secret() {
        let wrapped = format!(" {}\r\n{}\r\n", &TEXT[..20], &TEXT[20..]);
        assert_eq!(
            ClusterSecret::parse(&wrapped).unwrap().id(),
            director().id()
        );
    }

    #[test]
    fn output_of_generators_is_well_formed() {
        let wrapped = format!("{}\r{}==\r\n", "a+/9".repeat(16), "Zz".repeat(11));
        let texts = [
            format!("{TEXT}\n"),
            format!(" {}A \n\n", TEXT.to_uppercase()),
            "a-_9".repeat(10) + "xYz",
            "f81d4fae-7dec-11d0-a765-00a0c91e6bf6".to_owned(),
            director().witness_text(),
            wrapped,
        ];
        for text in texts {
            assert!(ClusterSecret::is_well_formed(&text), "{text}");
        }
    }

    #[test]
    fn error_page_or_template_is_usable_but_not_well_formed() {
        let texts = [
            "<html>\n<title>404 Not Found</title>\n</html>\n",
            r#"{"errors":["missing client token"]}"#,
            "${random_password.hamesh_secret.result}",
            "{{ hamesh_cluster_secret_from_the_vault }}",
            "REPLACE_WITH_THE_OUTPUT_OF_OPENSSL_RAND",
            "VALUE_SPECIFIED_IN_NO_LOG_PARAMETER",
            "replace_with_the_output_of_openssl_rand",
            "Access denied for this role on that resource",
            "/run/secrets/hamesh-cluster-secret-file",
            &format!("SECRET={TEXT}"),
            &format!("{TEXT}  -"),
        ];
        for text in texts {
            assert!(ClusterSecret::parse(text).is_ok(), "{text}");
            assert!(!ClusterSecret::is_well_formed(text), "{text}");
        }
    }

    #[test]
    fn short_or_damaged_secret_is_refused() {
        let error = |text: &str| ClusterSecret::parse(text).err().unwrap();

        assert_eq!(error(&TEXT[1..]), SecretError::TooShort(31));
        assert!(
            error(&format!("{TEXT}\u{a0}"))
                .to_string()
                .contains("U+00A0")
        );
        assert_eq!(
            error(&director().witness_text()[..40]),
            SecretError::DamagedWitnessSecret
        );
    }

    #[test]
    fn proof_is_valid_only_for_its_secret_side_and_connection() {
        let proof = director().prove(Side::Client, &BINDING);
        assert_eq!(verify(&director(), &proof), Some(Role::Director));

        let other = ClusterSecret::parse(&TEXT.to_uppercase()).unwrap();
        assert_eq!(verify(&other, &proof), None);
        assert_eq!(director().verify(&proof, Side::Server, &BINDING), None);
        assert_eq!(director().verify(&proof, Side::Client, &[2; 32]), None);
    }

    #[test]
    fn witness_secret_proves_only_a_witness() {
        let mut proof = witness().prove(Side::Client, &BINDING);
        assert_eq!(verify(&director(), &proof), Some(Role::Witness));

        proof.director = Some(proof.witness);
        assert_eq!(verify(&director(), &proof), None);
    }

    #[test]
    fn only_a_director_stores_its_secret() {
        let directory = tempfile::tempdir().unwrap();
        witness().store(directory.path()).unwrap();
        assert!(ClusterSecret::load(directory.path()).is_none());

        director().store(directory.path()).unwrap();
        let stored = ClusterSecret::load(directory.path()).unwrap();
        assert_eq!(stored.director, director().director);
    }
}
