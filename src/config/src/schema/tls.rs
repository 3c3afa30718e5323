//! The TLS settings, certificates and keys of HTTPS checks and the API.

use super::order::order_by_sort_key;
use crate::source::FileSource;
use rustls::crypto::{CryptoProvider, ring};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, RootCertStore};
use rustls_pki_types::pem::{self, PemObject};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The algorithms for the TLS of health checks and of the API.
#[expect(
    deprecated,
    reason = "ring lacks post-quantum algorithms, but is small and builds quickly"
)]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// The TLS settings of a check.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TlsConfig {
    /// The name for SNI and certificate verification. With `None`, no SNI is sent, and the
    /// certificate is verified against the IP address.
    pub server_name: Option<String>,
    /// The configured paths.
    pub files: TlsFiles,
    /// The contents of `files`.
    pub material: Arc<TlsMaterial>,
    /// Whether the server's own certificate must be within its dates even without `files.ca`.
    pub checks_dates: bool,
}

/// Paths of PEM files.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TlsFiles {
    /// The trusted CA certificates. With `None`, the server's certificate is not verified.
    pub ca: Option<PathBuf>,
    /// The client certificate chain and its private key.
    pub client: Option<(PathBuf, PathBuf)>,
}

/// Certificates and keys in DER encoding.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct TlsMaterial {
    /// The trusted CA certificates.
    pub roots: Option<Vec<CertificateDer<'static>>>,
    /// The client certificate chain and its private key.
    pub client: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
}

impl TlsMaterial {
    fn sort_key(&self) -> impl Ord {
        let roots = self.roots.as_deref().map(der_bytes);
        let client = self
            .client
            .as_ref()
            .map(|(chain, key)| (der_bytes(chain), key.secret_der()));
        (roots, client)
    }
}

order_by_sort_key!(TlsMaterial);

fn der_bytes<'a>(certificates: &'a [CertificateDer<'static>]) -> Vec<&'a [u8]> {
    certificates.iter().map(AsRef::as_ref).collect()
}

/// An error from [`TlsConfig::load`].
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum TlsError {
    #[error("invalid TLS server name `{0}`")]
    ServerName(String),
    #[error("cannot read certificates from {0}: {1}")]
    Certificates(PathBuf, pem::Error),
    #[error("cannot read a private key from {0}: {1}")]
    PrivateKey(PathBuf, pem::Error),
    #[error("invalid CA certificate in {0}: {1}")]
    InvalidCa(PathBuf, rustls::Error),
    #[error("cannot use certificate {0} with key {1}: {2}")]
    InvalidKeyPair(PathBuf, PathBuf, rustls::Error),
}

impl TlsConfig {
    /// Reads `files` from `source` and checks that a TLS client can use them.
    pub fn load(
        server_name: Option<String>,
        files: TlsFiles,
        source: &dyn FileSource,
    ) -> Result<Self, TlsError> {
        if let Some(name) = &server_name {
            ServerName::try_from(name.as_str()).map_err(|_| TlsError::ServerName(name.clone()))?;
        }

        let mut material = TlsMaterial::default();
        if let Some(path) = &files.ca {
            let roots = read_certificates(path, source)?;
            for root in &roots {
                RootCertStore::empty()
                    .add(root.clone())
                    .map_err(|error| TlsError::InvalidCa(path.clone(), error))?;
            }
            material.roots = Some(roots);
        }

        if let Some((chain_path, key_path)) = &files.client {
            let (certified, key) = read_key_pair(chain_path, key_path, source)?;
            material.client = Some((certified.cert, key));
        }

        Ok(Self {
            server_name,
            files,
            material: Arc::new(material),
            checks_dates: false,
        })
    }
}

/// Reads a certificate chain and its private key from PEM files, and checks that they match.
pub(crate) fn read_key_pair(
    chain_path: &Path,
    key_path: &Path,
    source: &dyn FileSource,
) -> Result<(CertifiedKey, PrivateKeyDer<'static>), TlsError> {
    let chain = read_certificates(chain_path, source)?;

    let key = source
        .read_to_string(key_path)
        .map_err(pem::Error::Io)
        .and_then(|pem| PrivateKeyDer::from_pem_slice(pem.as_bytes()));
    let key = key.map_err(|error| TlsError::PrivateKey(key_path.to_owned(), error))?;

    let with_paths =
        |error| TlsError::InvalidKeyPair(chain_path.to_owned(), key_path.to_owned(), error);
    let signer = crypto_provider()
        .key_provider
        .load_private_key(key.clone_key());
    let certified = CertifiedKey::new(chain, signer.map_err(with_paths)?);

    match certified.keys_match() {
        // rustls cannot parse a version 1 certificate, but can send it.
        Ok(()) | Err(rustls::Error::InvalidCertificate(CertificateError::Other(_))) => {
            Ok((certified, key))
        }
        Err(error) => Err(with_paths(error)),
    }
}

fn read_certificates(
    path: &Path,
    source: &dyn FileSource,
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let with_path = |error| TlsError::Certificates(path.to_owned(), error);
    let pem = source
        .read_to_string(path)
        .map_err(pem::Error::Io)
        .map_err(with_path)?;

    let certificates: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(with_path)?;
    if certificates.is_empty() {
        return Err(with_path(pem::Error::NoItemsFound));
    }

    Ok(certificates)
}
