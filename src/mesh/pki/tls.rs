//! TLS configurations for members and joining nodes. All require TLS 1.3.
//!
//! Session resumption is disabled because it skips certificate checks, and early data because it can be replayed.

use super::authority::{AuthorityError, KeyHash, PrivateKey, key_hash};
use super::identity::Identity;
use quinn::TransportConfig;
use quinn::crypto::rustls::{NoInitialCipherSuite, QuicClientConfig, QuicServerConfig};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::server::{
    ClientHello, NoServerSessionStorage, ParsedCertificate, ResolvesServerCert, WebPkiClientVerifier,
};
use rustls::sign::{CertifiedKey, SigningKey};
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use std::sync::Arc;

/// Connections between members on the mesh port.
pub(crate) const ALPN_MEMBER: &[u8] = b"hamesh/1";
/// Connections between members on the lease port.
pub(crate) const ALPN_LEASE: &[u8] = b"hamesh-lease/1";
/// A single join request from a client without a certificate.
pub(crate) const ALPN_JOIN: &[u8] = b"hamesh-join/1";
/// The leader's check that a joining node is reachable.
pub(crate) const ALPN_PROBE: &[u8] = b"hamesh-back/1";

/// An invalid TLS or QUIC configuration.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error(transparent)]
    Rustls(#[from] Error),
    #[error(transparent)]
    Verifier(#[from] rustls::server::VerifierBuilderError),
    #[error(transparent)]
    Cipher(#[from] NoInitialCipherSuite),
    #[error("idle timeout out of range: {0}")]
    Idle(#[from] quinn::VarIntBoundsExceeded),
}

/// The server configuration of a member.
///
/// If `alpn` includes [`ALPN_JOIN`], clients need no certificate. The caller must restrict those without one to
/// join requests.
pub(crate) fn server(
    identity: &Arc<Identity>,
    alpn: &[&[u8]],
    transport: TransportConfig,
) -> Result<quinn::ServerConfig, TlsError> {
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots(&identity.ca)?), provider());
    let verifier = if alpn.contains(&ALPN_JOIN) { verifier.allow_unauthenticated() } else { verifier };
    let config = rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(verifier.build()?)
        .with_cert_resolver(ChainResolver::new(identity)?);
    quic_server(config, alpn, transport)
}

/// The client configuration of a member. It verifies the server's node name.
pub(crate) fn client(
    identity: &Arc<Identity>,
    alpn: &[u8],
    transport: Arc<TransportConfig>,
) -> Result<quinn::ClientConfig, TlsError> {
    let config = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(roots(&identity.ca)?)
        .with_client_cert_resolver(ChainResolver::new(identity)?);
    quic_client(config, alpn, transport)
}

/// The server configuration of a joining node, with a self-signed certificate.
pub(crate) fn joiner_server(key: &PrivateKey, transport: TransportConfig) -> Result<quinn::ServerConfig, TlsError> {
    let config = rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_no_client_auth()
        .with_single_cert(vec![key.self_signed()?], key.der())?;
    quic_server(config, &[ALPN_PROBE], transport)
}

/// A client configuration that verifies the server against `pin` and presents no certificate.
pub(crate) fn pinned_client(
    pin: Pin,
    alpn: &[u8],
    transport: Arc<TransportConfig>,
) -> Result<quinn::ClientConfig, TlsError> {
    let config = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(pin))
        .with_no_client_auth();
    quic_client(config, alpn, transport)
}

/// A public key hash that takes the place of a trusted CA certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pin {
    /// Accepts any certificate issued by the CA with this key.
    Authority(KeyHash),
    /// Accepts only a certificate for this key.
    Key(KeyHash),
}

impl ServerCertVerifier for Pin {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let pin_mismatch = || Error::InvalidCertificate(CertificateError::UnknownIssuer);
        match *self {
            Self::Key(hash) if key_hash(end_entity).is_ok_and(|found| found == hash) => {}
            Self::Key(_) => return Err(pin_mismatch()),
            Self::Authority(hash) => {
                let ca = intermediates
                    .iter()
                    .find(|certificate| key_hash(certificate).is_ok_and(|found| found == hash))
                    .ok_or_else(pin_mismatch)?;
                verify_server_cert_signed_by_trust_anchor(
                    &ParsedCertificate::try_from(end_entity)?,
                    &roots(ca)?,
                    intermediates,
                    now,
                    provider().signature_verification_algorithms.all,
                )?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("TLS 1.2 is not supported".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &provider().signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn roots(ca: &CertificateDer<'_>) -> Result<RootCertStore, Error> {
    let mut roots = RootCertStore::empty();
    roots.add(ca.clone())?;
    Ok(roots)
}

/// Presents the node's current certificate and the CA certificate, which a joining node checks against its pin.
#[derive(Debug)]
struct ChainResolver {
    identity: Arc<Identity>,
    key: Arc<dyn SigningKey>,
}

impl ChainResolver {
    fn new(identity: &Arc<Identity>) -> Result<Arc<Self>, Error> {
        let key = provider().key_provider.load_private_key(identity.key.der())?;
        Ok(Arc::new(Self { identity: identity.clone(), key }))
    }

    fn current(&self) -> Arc<CertifiedKey> {
        let chain = vec![self.identity.certificate.get(), self.identity.ca.clone()];
        Arc::new(CertifiedKey::new(chain, self.key.clone()))
    }
}

impl ResolvesServerCert for ChainResolver {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

impl ResolvesClientCert for ChainResolver {
    fn resolve(&self, _hints: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

fn quic_server(
    mut config: rustls::ServerConfig,
    alpn: &[&[u8]],
    mut transport: TransportConfig,
) -> Result<quinn::ServerConfig, TlsError> {
    // Only the client sends keep-alives.
    transport.keep_alive_interval(None);
    config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;
    let mut quic = quinn::ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(config)?));
    quic.transport_config(Arc::new(transport)).migration(false).max_incoming(64);
    Ok(quic)
}

fn quic_client(
    mut config: rustls::ClientConfig,
    alpn: &[u8],
    transport: Arc<TransportConfig>,
) -> Result<quinn::ClientConfig, TlsError> {
    config.alpn_protocols = vec![alpn.to_vec()];
    config.resumption = Resumption::disabled();
    config.enable_early_data = false;
    let mut quic = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(config)?));
    quic.transport_config(transport);
    Ok(quic)
}
