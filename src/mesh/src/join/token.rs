//! The join token, `hm1.<role>.<base64url>`, which needs no quoting in a shell or URL.
//!
//! The last part contains a length, the payload and a checksum, so copying mistakes are detected
//! before connecting.

use crate::pki::authority::{AuthorityError, JoinSecret, KeyHash};
use base64::Engine;
use base64::alphabet::URL_SAFE;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use hamesh_kernel::random;
use hamesh_model::digest::sha256;
use hamesh_model::text::name_misleading;
use hamesh_state::codec::{DecodeError, FIRST_LEVEL, HANDSHAKE};
use hamesh_state::command::{ClusterId, InvitationId, Role};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// A decoded join token. It is a secret: it lets any one machine join until the invitation expires.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// The role of the invited node.
    pub role: Role,
    /// The addresses of the directors on all their links, in the order in which to try them.
    pub addresses: Vec<SocketAddr>,
    /// SHA-256 of the public key of each of these directors. The joining node trusts these keys
    /// rather than the CA, because a removed director still has the CA's key.
    pub director_keys: Vec<KeyHash>,
    /// The cluster that the token is for.
    pub cluster: ClusterId,
    /// The invitation ID.
    pub invitation: InvitationId,
    /// The invitation's secret. The cluster stores only its hash.
    pub secret: JoinSecret,
    /// SHA-256 of the issuing director's cluster.toml. Without it, `join` copies no configuration.
    pub config_hash: Option<[u8; 32]>,
    /// The lease duration of the issuing director, which the joining node adopts.
    pub lease_ttl: Option<Duration>,
}

/// An error from [`JoinToken::parse`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum JoinTokenError {
    #[error("not a join token: expected the output of `hamesh token`, which begins with `hm1.`")]
    WrongPrefix,
    #[error(
        "the join token has format `{0}` and requires a newer hamesh; this version supports `hm1`"
    )]
    UnsupportedVersion(String),
    #[error(
        "the join token has format version {0}, but this binary supports version {FIRST_LEVEL}; \
         install the version of hamesh that the members run"
    )]
    UnsupportedPayload(u8),
    #[error(
        "invalid join token: the role `{0}` is neither `director` nor `witness`; copy it again"
    )]
    Role(String),
    #[error("invalid join token: unexpected {} at position {at}; copy it again", describe_character(*found))]
    Character { found: char, at: usize },
    #[error(
        "the join token is truncated: the last {missing} characters are missing; copy it again"
    )]
    Truncated { missing: usize },
    #[error("invalid join token: checksum mismatch; copy it again")]
    Checksum,
}

const PREFIX: &str = "hm1";
/// The number in [`PREFIX`].
const PREFIX_VERSION: u32 = 1;
const MAX_PAYLOAD_LEN: usize = 4096;
/// The size of the big-endian length that precedes the payload.
const LENGTH_LEN: usize = 2;
const CHECKSUM_LEN: usize = 4;

/// The base64url codec, without padding. It allows trailing bits, so that a truncated token can be
/// decoded and reported as truncated.
const ENGINE: GeneralPurpose = GeneralPurpose::new(
    &URL_SAFE,
    GeneralPurposeConfig::new()
        .with_encode_padding(false)
        .with_decode_padding_mode(DecodePaddingMode::RequireNone)
        .with_decode_allow_trailing_bits(true),
);

impl JoinToken {
    /// Creates a token with a random invitation ID and secret.
    ///
    /// For a director, the caller must pass the secret through
    /// [`crate::pki::authority::Authority::director_secret`].
    pub fn generate(
        role: Role,
        cluster: ClusterId,
        addresses: Vec<SocketAddr>,
        director_keys: Vec<KeyHash>,
    ) -> Result<Self, AuthorityError> {
        let invitation = random::bytes().map_err(AuthorityError::Random)?;
        let secret = random::bytes().map_err(AuthorityError::Random)?;

        Ok(Self {
            role,
            addresses,
            director_keys,
            cluster,
            invitation: InvitationId(u64::from_be_bytes(invitation)),
            secret,
            config_hash: None,
            lease_ttl: None,
        })
    }

    /// Returns the second address in the token, or `None` if each director has only one link.
    ///
    /// The address is the issuer's second link, or the first link of another director.
    pub fn second_link(&self) -> Option<IpAddr> {
        let has_second_link = self.addresses.len() > self.director_keys.len();
        if !has_second_link {
            return None;
        }

        self.addresses.get(1).map(SocketAddr::ip)
    }

    /// Returns the SHA-256 of the secret.
    pub fn secret_hash(&self) -> [u8; 32] {
        sha256(&self.secret)
    }

    /// Returns the token as text.
    pub fn encode(&self) -> String {
        let payload = HANDSHAKE.encode(
            FIRST_LEVEL,
            &(
                &self.addresses,
                &self.director_keys,
                self.cluster,
                self.invitation,
                self.secret,
                self.config_hash,
                self.lease_ttl,
            ),
        );

        let length = u16::try_from(payload.len()).unwrap_or(u16::MAX);
        let mut bytes = length.to_be_bytes().to_vec();
        bytes.extend(payload);
        let check = checksum(self.role, &bytes);
        bytes.extend(check);

        format!("{PREFIX}.{}.{}", self.role, ENGINE.encode(bytes))
    }

    /// Parses the last token in `text`, which may be the whole output of `hamesh init`. A terminal or
    /// a mail program may have broken it into several lines.
    pub fn extract(text: &str) -> Result<Self, JoinTokenError> {
        let Some(start) = text.rfind(&format!("{PREFIX}.")) else {
            let last_word = text.split_whitespace().last().unwrap_or_default();
            return Self::parse(last_word);
        };

        let mut joined = String::new();
        let mut result = Err(JoinTokenError::WrongPrefix);
        for word in text[start..].split_whitespace().take(MAX_PAYLOAD_LEN) {
            joined += word;
            result = Self::parse(&joined);

            let lacks_role = joined.matches('.').count() < 2;
            if !lacks_role && !matches!(result, Err(JoinTokenError::Truncated { .. })) {
                break;
            }
        }
        result
    }

    /// Parses a token, ignoring surrounding whitespace.
    pub fn parse(text: &str) -> Result<Self, JoinTokenError> {
        let text = text.trim();
        let mut characters = text.chars().zip(1..);
        if let Some((found, at)) = characters.find(|(it, _)| name_misleading(*it).is_some()) {
            return Err(JoinTokenError::Character { found, at });
        }

        let mut parts = text.splitn(3, '.');
        check_prefix(parts.next().unwrap_or_default())?;
        let role = match parts.next().unwrap_or_default() {
            "director" => Role::Director,
            "witness" => Role::Witness,
            other => return Err(JoinTokenError::Role(other.into())),
        };

        let body = parts.next().unwrap_or_default();
        check_characters(text, body)?;

        let payload = decode_body(role, body)?;
        let (addresses, director_keys, cluster, invitation, secret, config_hash, lease_ttl) =
            HANDSHAKE
                .decode(&payload, MAX_PAYLOAD_LEN)
                .map_err(|error| match error {
                    DecodeError::Version { found, .. } => JoinTokenError::UnsupportedPayload(found),
                    DecodeError::Empty
                    | DecodeError::TooLong { .. }
                    | DecodeError::Malformed(_) => JoinTokenError::Checksum,
                })?;

        Ok(Self {
            role,
            addresses,
            director_keys,
            cluster,
            invitation,
            secret,
            config_hash,
            lease_ttl,
        })
    }
}

fn describe_character(character: char) -> String {
    match name_misleading(character) {
        Some(name) => format!("character, {name},"),
        None => format!("character {character:?}"),
    }
}

/// Checks the first part of a token, and distinguishes a newer format from other text.
fn check_prefix(prefix: &str) -> Result<(), JoinTokenError> {
    if prefix == PREFIX {
        return Ok(());
    }

    let is_newer = prefix.strip_prefix("hm").is_some_and(|rest| {
        rest.parse::<u32>()
            .is_ok_and(|version| version > PREFIX_VERSION)
    });
    if is_newer {
        Err(JoinTokenError::UnsupportedVersion(prefix.into()))
    } else {
        Err(JoinTokenError::WrongPrefix)
    }
}

/// Checks that `body`, the last part of `text`, is base64url. An error has the position in `text`.
fn check_characters(text: &str, body: &str) -> Result<(), JoinTokenError> {
    // The prefix and the role have been checked, so each byte before `body` is one character.
    for (index, found) in text.char_indices().skip(text.len() - body.len()) {
        if !found.is_ascii_alphanumeric() && found != '-' && found != '_' {
            return Err(JoinTokenError::Character {
                found,
                at: index + 1,
            });
        }
    }

    Ok(())
}

/// Decodes the last part of a token, checks its length and checksum, and returns the payload.
fn decode_body(role: Role, body: &str) -> Result<Vec<u8>, JoinTokenError> {
    // Truncation can leave one character in the last base64 group, which cannot be decoded.
    let decodable = if body.len() % 4 == 1 {
        body.get(..body.len() - 1).unwrap_or_default()
    } else {
        body
    };
    let bytes = ENGINE
        .decode(decodable)
        .map_err(|_| JoinTokenError::Checksum)?;

    let Some((length, rest)) = bytes.split_first_chunk::<LENGTH_LEN>() else {
        // Without the length, the number of missing characters is unknown.
        return Err(JoinTokenError::Truncated { missing: 1 });
    };
    let expected_len = usize::from(u16::from_be_bytes(*length)) + CHECKSUM_LEN;
    if expected_len <= MAX_PAYLOAD_LEN && rest.len() < expected_len {
        // Base64 needs four characters for three bytes.
        let full_len = ((LENGTH_LEN + expected_len) * 4).div_ceil(3);
        return Err(JoinTokenError::Truncated {
            missing: full_len.saturating_sub(body.len()),
        });
    }

    let (covered, check) = bytes
        .split_last_chunk::<CHECKSUM_LEN>()
        .ok_or(JoinTokenError::Checksum)?;
    // Re-encoding detects changed trailing bits, which the decoder ignores.
    if rest.len() != expected_len
        || checksum(role, covered) != *check
        || ENGINE.encode(&bytes) != body
    {
        return Err(JoinTokenError::Checksum);
    }

    Ok(covered.get(LENGTH_LEN..).unwrap_or_default().to_vec())
}

/// Returns the start of a SHA-256 that covers the prefix, the role and `bytes`.
fn checksum(role: Role, bytes: &[u8]) -> [u8; CHECKSUM_LEN] {
    let mut all = format!("{PREFIX}.{role}.").into_bytes();
    all.extend(bytes);
    let [a, b, c, d, ..] = sha256(&all);
    [a, b, c, d]
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinToken")
            .field("role", &self.role)
            .field("addresses", &self.addresses)
            .field("invitation", &self.invitation)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> JoinToken {
        let addresses = vec![
            "10.0.0.11:7112".parse().unwrap(),
            "[2001:db8::11]:7112".parse().unwrap(),
        ];
        JoinToken {
            role: Role::Director,
            addresses,
            director_keys: vec![[7; 32], [8; 32]],
            cluster: ClusterId(3),
            invitation: InvitationId(u64::MAX - 3),
            secret: [9; 32],
            config_hash: Some([5; 32]),
            lease_ttl: Some(Duration::from_millis(1400)),
        }
    }

    #[test]
    fn token_round_trips_and_is_url_safe() {
        let token = sample().encode();
        println!("{} characters: {token}", token.len());
        assert!(token.starts_with("hm1.director."));
        assert!(
            token
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
        );
        assert_eq!(JoinToken::parse(&format!(" {token}\n")).unwrap(), sample());
    }

    #[test]
    fn any_changed_character_is_detected() {
        let token = sample().encode();
        for at in 0..token.len() {
            for other in ('0'..='9')
                .chain('a'..='z')
                .chain('A'..='Z')
                .chain(['-', '_', '.', '?'])
            {
                let mut copy: Vec<char> = token.chars().collect();
                if copy[at] != other {
                    copy[at] = other;
                    let copy: String = copy.into_iter().collect();
                    assert!(JoinToken::parse(&copy).is_err(), "{copy}");
                }
            }
        }
    }

    #[test]
    fn truncation_reports_missing_length() {
        let token = sample().encode();
        for kept in "hm1.director.".len() + 3..token.len() {
            match JoinToken::parse(&token[..kept]) {
                Err(JoinTokenError::Truncated { missing }) => {
                    assert_eq!(missing, token.len() - kept);
                }
                other => panic!("{kept}: {other:?}"),
            }
        }
    }

    #[test]
    fn payload_of_unknown_version_is_not_reported_as_a_copying_mistake() {
        let version = FIRST_LEVEL + 1;
        let mut bytes = vec![0, 1, version];
        bytes.extend(checksum(Role::Director, &bytes));
        let token = format!("hm1.director.{}", ENGINE.encode(bytes));

        assert_eq!(
            JoinToken::parse(&token),
            Err(JoinTokenError::UnsupportedPayload(version))
        );
    }

    #[test]
    fn errors_name_the_defect() {
        let error_of = |text: &str| JoinToken::parse(text).unwrap_err().to_string();
        assert!(error_of("K10abc::server:def").contains("begins with `hm1.`"));
        assert!(error_of("hm2.director.AAAA").contains("newer hamesh"));
        assert!(error_of("hm1.observer.AAAA").contains("neither `director` nor `witness`"));
        assert!(error_of("hm1.witness.AA?A").contains("'?' at position 15"));
        let swapped = sample().encode().replace("director", "witness");
        assert!(
            error_of(&swapped).contains("checksum"),
            "the checksum covers the role"
        );
        assert!(
            !format!("{:?}", sample()).contains("9, 9"),
            "the secret is not printed"
        );
    }

    #[test]
    fn pasted_token_is_extracted_or_its_damage_is_named() {
        let token = JoinToken::generate(Role::Witness, ClusterId(1), Vec::new(), Vec::new());
        let text = token.unwrap().encode();
        let extract = |pasted: String| match JoinToken::extract(&pasted) {
            Ok(token) => token.encode(),
            Err(error) => error.to_string(),
        };

        for position in [6, 12, 40] {
            let (start, end) = text.split_at(position);
            assert_eq!(
                extract(format!("hamesh join {start}\r\n  {end}\nRegards")),
                text
            );
            assert!(extract(format!("{start}\u{200b}{end}")).contains("(U+200B)"));
        }

        let (start, end) = text.split_at(40);
        assert!(extract(format!("{start}=\n{end}")).contains("'='"));
        assert!(extract(start.to_owned()).contains("truncated"));
    }
}
