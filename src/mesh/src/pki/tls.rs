//! TLS configurations for members and joining nodes. All require TLS 1.3.
//!
//! Session resumption is disabled because it skips certificate checks, and early data because it
//! can be replayed.

use super::authority::{AuthorityError, KeyHash, PrivateKey, key_hash, node_of};
use super::identity::Identity;
use super::parsed::provider;
use super::succession::KeyHistory;
use hamesh_state::command::ClusterId;
use quinn::TransportConfig;
use quinn::crypto::rustls::{NoInitialCipherSuite, QuicClientConfig, QuicServerConfig};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{
    ResolvesClientCert, Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name,
};
use rustls::crypto::verify_tls13_signature;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, NoServerSessionStorage, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use std::sync::Arc;
use std::time::Duration;

/// Connections between members on the mesh port.
pub(crate) const ALPN_MEMBER: &[u8] = b"hamesh/1";
/// Connections between members on the lease port.
pub(crate) const ALPN_LEASE: &[u8] = b"hamesh-lease/1";
/// A single join request from a client without a certificate.
pub(crate) const ALPN_JOIN: &[u8] = b"hamesh-join/1";
/// A single request between two hosts that prove a shared secret to each other.
pub(crate) const ALPN_SECRET: &[u8] = b"hamesh-secret/1";
/// A director's check that a joining node is reachable.
pub(crate) const ALPN_DIAL_BACK: &[u8] = b"hamesh-back/1";

/// The number of incoming connection attempts that quinn queues.
const MAX_INCOMING: usize = 64;

/// Replaces the clock in the verification of a certificate. Every validity period begins at this
/// time, so no certificate is refused for its dates.
const VERIFICATION_TIME: UnixTime = UnixTime::since_unix_epoch(Duration::ZERO);

/// An invalid TLS or QUIC configuration.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error(transparent)]
    Rustls(#[from] Error),
    #[error(transparent)]
    Cipher(#[from] NoInitialCipherSuite),
    #[error("idle timeout out of range: {0}")]
    Idle(#[from] quinn::VarIntBoundsExceeded),
}

/// The server configuration of a member.
///
/// If `alpn` includes [`ALPN_JOIN`], clients need no certificate. The caller must restrict those
/// without one to join requests.
pub(crate) fn server(
    identity: &Arc<Identity>,
    alpn: &[&[u8]],
    transport: TransportConfig,
) -> Result<quinn::ServerConfig, TlsError> {
    let verifier = ClientVerifier {
        identity: identity.clone(),
        mandatory: !alpn.contains(&ALPN_JOIN),
    };
    let config = rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_cert_resolver(Arc::new(ChainResolver(identity.clone())));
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
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(ServerVerifier::Member(identity.clone())))
        .with_client_cert_resolver(Arc::new(ChainResolver(identity.clone())));
    quic_client(config, alpn, transport)
}

/// The server configuration of a joining node, with a self-signed certificate.
pub(crate) fn joiner_server(
    key: &PrivateKey,
    alpn: &[u8],
    transport: TransportConfig,
) -> Result<quinn::ServerConfig, TlsError> {
    let config = rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_no_client_auth()
        .with_single_cert(vec![key.self_signed("hamesh joiner")?], key.der())?;
    quic_server(config, &[alpn], transport)
}

/// The configuration of an anonymous client that accepts only a server with one of `keys`.
pub(crate) fn pinned_client(
    keys: Vec<KeyHash>,
    alpn: &[u8],
    transport: Arc<TransportConfig>,
) -> Result<quinn::ClientConfig, TlsError> {
    anonymous_client(ServerVerifier::Pinned(keys), alpn, transport)
}

/// The configuration of a joining node, which accepts only a director with one of `keys`.
///
/// Any other server is rejected with the alert `bad_certificate` if its certificate names a node of
/// `cluster`, and otherwise with `unknown_ca`.
pub(crate) fn join_client(
    cluster: ClusterId,
    keys: Vec<KeyHash>,
    transport: Arc<TransportConfig>,
) -> Result<quinn::ClientConfig, TlsError> {
    let verifier = ServerVerifier::Director { cluster, keys };
    anonymous_client(verifier, ALPN_JOIN, transport)
}

/// The configuration of a client that accepts any server. The caller must send nothing but its proof
/// of the secret until it has verified that of the server.
pub(crate) fn secret_client(
    transport: Arc<TransportConfig>,
) -> Result<quinn::ClientConfig, TlsError> {
    anonymous_client(ServerVerifier::Deferred, ALPN_SECRET, transport)
}

fn anonymous_client(
    verifier: ServerVerifier,
    alpn: &[u8],
    transport: Arc<TransportConfig>,
) -> Result<quinn::ClientConfig, TlsError> {
    let config = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    quic_client(config, alpn, transport)
}

/// Implements the methods that rustls declares in both [`ServerCertVerifier`] and
/// [`ClientCertVerifier`].
macro_rules! signature_methods {
    () => {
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
            verify_tls13_signature(
                message,
                certificate,
                signature,
                &provider().signature_verification_algorithms,
            )
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            provider()
                .signature_verification_algorithms
                .supported_schemes()
        }
    };
}

/// The ways in which a client verifies the certificate of a server.
#[derive(Debug)]
enum ServerVerifier {
    /// Accepts a certificate for the requested name, from a CA that this node currently trusts.
    Member(Arc<Identity>),
    /// Accepts any certificate for one of these keys, or for a key that replaces one of them.
    Pinned(Vec<KeyHash>),
    /// Accepts the same as [`Self::Pinned`]. `cluster` only selects the error.
    Director {
        cluster: ClusterId,
        keys: Vec<KeyHash>,
    },
    /// Accepts any certificate, and leaves the authentication to the application protocol.
    Deferred,
}

/// Whether `certificate` is for one of `keys`, or for a key that replaces one of them.
fn is_pinned(
    keys: &[KeyHash],
    certificate: &CertificateDer<'_>,
    endorsements: &[CertificateDer<'_>],
) -> bool {
    let Ok(key) = key_hash(certificate) else {
        return false;
    };

    let history = KeyHistory::verify(key, endorsements);
    keys.iter().any(|pinned| history.contains(*pinned))
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        endorsements: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match self {
            Self::Member(identity) => {
                let certificate = ParsedCertificate::try_from(end_entity)?;
                let algorithms = provider().signature_verification_algorithms.all;
                let roots = identity.parsed_credentials()?.roots;
                verify_server_cert_signed_by_trust_anchor(
                    &certificate,
                    &roots,
                    &[],
                    VERIFICATION_TIME,
                    algorithms,
                )?;
                verify_server_name(&certificate, name)?;
            }
            Self::Deferred => {}
            Self::Pinned(keys) | Self::Director { keys, .. }
                if is_pinned(keys, end_entity, endorsements) => {}
            Self::Director { cluster, .. } if node_of(end_entity, *cluster).is_ok() => {
                return Err(CertificateError::NotValidForName.into());
            }
            Self::Pinned(_) | Self::Director { .. } => {
                return Err(CertificateError::UnknownIssuer.into());
            }
        }

        Ok(ServerCertVerified::assertion())
    }

    signature_methods!();
}

/// Accepts a certificate from a CA that this node trusts at the time of the handshake.
#[derive(Debug)]
struct ClientVerifier {
    identity: Arc<Identity>,
    /// Whether a client without a certificate is refused.
    mandatory: bool,
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _endorsements: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.identity
            .parsed_credentials()?
            .client_verifier
            .verify_client_cert(end_entity, &[], VERIFICATION_TIME)
    }

    signature_methods!();
}

/// Presents the node's current certificate, followed by the endorsements of its key.
#[derive(Debug)]
struct ChainResolver(Arc<Identity>);

impl ChainResolver {
    fn current(&self) -> Option<Arc<CertifiedKey>> {
        Some(self.0.parsed_credentials().ok()?.chain)
    }
}

impl ResolvesServerCert for ChainResolver {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.current()
    }
}

impl ResolvesClientCert for ChainResolver {
    fn resolve(&self, _hints: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.current()
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Wraps a TLS server configuration for QUIC, without resumption, early data or migration.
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
    quic.transport_config(Arc::new(transport))
        .migration(false)
        .max_incoming(MAX_INCOMING);
    Ok(quic)
}

/// Wraps a TLS client configuration for QUIC, without resumption or early data.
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::authority::node_name;

    fn founder() -> Arc<Identity> {
        let dir = tempfile::tempdir().unwrap();
        Arc::new(Identity::bootstrap(dir.path(), "lb1", "edge").unwrap())
    }

    /// Whether `verifier` accepts `peer` as a server and as a client, if its clock shows `year`.
    fn accepts(verifier: &Arc<Identity>, peer: &Identity, year: u64) -> [bool; 2] {
        let now = UnixTime::since_unix_epoch(Duration::from_hours((year - 1970) * 365 * 24));
        let certificate = peer.credentials().certificate.clone();
        let name = ServerName::try_from(node_name(peer.record.id, peer.record.cluster)).unwrap();

        let of_servers = ServerVerifier::Member(verifier.clone());
        let of_clients = ClientVerifier {
            identity: verifier.clone(),
            mandatory: true,
        };
        [
            of_servers
                .verify_server_cert(&certificate, &[], &name, &[], now)
                .is_ok(),
            of_clients
                .verify_client_cert(&certificate, &[], now)
                .is_ok(),
        ]
    }

    #[test]
    fn verification_depends_on_the_ca_and_not_on_the_clock() {
        let member = founder();
        let stranger = founder();

        for year in [1970, 2030, 2100, 20_000] {
            assert_eq!(accepts(&member, &member, year), [true; 2], "{year}");
            assert_eq!(accepts(&member, &stranger, year), [false; 2], "{year}");
        }
    }
}
