//! The listeners and credentials of the API.

use hamesh_model::digest::sha256;
use rustls::sign::CertifiedKey;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use subtle::ConstantTimeEq;

/// The default of `admin.listen`.
pub const DEFAULT_API_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9746);

/// The `[admin]` section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdminConfig {
    /// The Unix socket of the API.
    pub socket: PathBuf,
    /// The address of the TCP listener, unless it is disabled.
    pub listen: Option<SocketAddr>,
    /// The token that a client must present to run commands over TCP.
    pub token: Option<ApiToken>,
    /// The certificate of the TCP listener. If set, the listener serves only HTTPS.
    pub certificate: Option<ServerCertificate>,
}

impl AdminConfig {
    /// The directory, next to the socket, for state that a reboot must clear, such as the record
    /// of the current lease.
    pub fn runtime_dir(&self) -> PathBuf {
        self.socket.with_file_name("hamesh.state")
    }
}

impl Default for AdminConfig {
    fn default() -> Self {
        Self {
            socket: "/run/hamesh/hamesh.sock".into(),
            listen: Some(DEFAULT_API_ADDRESS),
            token: None,
            certificate: None,
        }
    }
}

/// A bearer token (RFC 6750). Only its SHA-256 hash is kept.
#[derive(Clone, derive_more::Debug, PartialEq, Eq)]
#[debug("ApiToken(..)")]
pub struct ApiToken([u8; 32]);

impl ApiToken {
    /// The minimum length of a token. The API does not limit the number of attempts, so a token
    /// must be too long to guess.
    pub const MIN_LEN: usize = 16;

    /// Hashes `text`. Returns `None` unless it consists of at least [`Self::MIN_LEN`]
    /// visible ASCII characters.
    pub fn new(text: &str) -> Option<Self> {
        let is_valid =
            text.len() >= Self::MIN_LEN && text.bytes().all(|byte| byte.is_ascii_graphic());
        is_valid.then(|| Self(sha256(text.as_bytes())))
    }

    /// Whether `presented` is this token. The comparison takes constant time.
    pub fn matches(&self, presented: &str) -> bool {
        self.0.ct_eq(&sha256(presented.as_bytes())).into()
    }
}

/// A certificate chain with the matching private key.
#[derive(Clone, Debug)]
pub struct ServerCertificate(pub Arc<CertifiedKey>);

impl PartialEq for ServerCertificate {
    fn eq(&self, other: &Self) -> bool {
        self.0.cert == other.0.cert
    }
}

impl Eq for ServerCertificate {}
