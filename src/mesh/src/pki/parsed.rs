//! A node's credentials in the form that rustls uses, so that a handshake parses none of them.

use super::credentials::Credentials;
use rustls::crypto::CryptoProvider;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::CertifiedKey;
use rustls::{Error, RootCertStore};
use std::sync::{Arc, LazyLock};

/// The parts of [`Credentials`] that a TLS handshake needs.
#[derive(Clone, Debug)]
pub(super) struct ParsedCredentials {
    /// The node's key and certificate, followed by the endorsements of the key.
    pub chain: Arc<CertifiedKey>,
    /// The trusted CAs.
    pub roots: Arc<RootCertStore>,
    /// Accepts a certificate from one of `roots`.
    pub client_verifier: Arc<dyn ClientCertVerifier>,
}

impl ParsedCredentials {
    pub fn new(credentials: &Credentials) -> Result<Self, Error> {
        let key = provider()
            .key_provider
            .load_private_key(credentials.key.der())?;
        let chain = [&credentials.certificate]
            .into_iter()
            .chain(&credentials.endorsements);

        let mut roots = RootCertStore::empty();
        for ca in &credentials.trusted {
            roots.add(ca.clone())?;
        }
        let roots = Arc::new(roots);
        let verifier =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), provider()).build();

        Ok(Self {
            chain: Arc::new(CertifiedKey::new(chain.cloned().collect(), key)),
            roots,
            client_verifier: verifier.map_err(|error| Error::General(error.to_string()))?,
        })
    }
}

/// Returns the cryptography provider that all TLS configurations share.
pub(super) fn provider() -> Arc<CryptoProvider> {
    #[expect(
        deprecated,
        reason = "ring lacks post-quantum algorithms, but is small and builds quickly"
    )]
    static PROVIDER: LazyLock<Arc<CryptoProvider>> =
        LazyLock::new(|| rustls::crypto::ring::default_provider().into());
    PROVIDER.clone()
}
