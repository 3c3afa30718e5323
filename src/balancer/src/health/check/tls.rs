//! The TLS client of HTTPS checks.

use super::error::CheckError;
use hamesh_config::{TlsConfig, TlsMaterial};
use hamesh_kernel::thread::lock;
use jiff::Timestamp;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    AlertDescription, CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore,
    SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use x509_parser::parse_x509_certificate;

/// The signature schemes that ring lacks (RFC 8446 section 4.2.3). A server aborts the handshake
/// unless the client offers a scheme for its key.
const UNVERIFIABLE_SCHEMES: [SignatureScheme; 8] = [
    SignatureScheme::ECDSA_NISTP521_SHA512,
    SignatureScheme::ED448,
    // RSASSA-PSS keys.
    SignatureScheme::Unknown(0x0809),
    SignatureScheme::Unknown(0x080a),
    SignatureScheme::Unknown(0x080b),
    // Brainpool curves (RFC 8734).
    SignatureScheme::Unknown(0x081a),
    SignatureScheme::Unknown(0x081b),
    SignatureScheme::Unknown(0x081c),
];

/// The clients built so far, so that certificates and keys are not parsed again for every attempt.
static CLIENT_CACHE: Mutex<Vec<CachedClient>> = Mutex::new(Vec::new());

/// A client, with the certificates and keys that it was built from.
struct CachedClient {
    material: Arc<TlsMaterial>,
    client: Arc<ClientConfig>,
}

/// Performs the handshake with the server at `address`.
pub(super) async fn connect(
    stream: TcpStream,
    address: IpAddr,
    tls: &TlsConfig,
) -> Result<TlsStream<TcpStream>, CheckError> {
    // rustls sends no SNI for an IP address.
    let name = match &tls.server_name {
        Some(name) => ServerName::try_from(name.clone()).map_err(CheckError::skipped)?,
        None => ServerName::from(address),
    };

    let client = client_config(tls).map_err(CheckError::skipped)?;
    let handshake = TlsConnector::from(client).connect(name, stream);
    let stream = handshake.await.map_err(handshake_error)?;

    let (_, connection) = stream.get_ref();
    if tls.checks_dates
        && let Some([leaf, ..]) = connection.peer_certificates()
    {
        check_dates(leaf, Timestamp::now())?;
    }
    Ok(stream)
}

/// Fails if `now` is outside the validity of `certificate` (RFC 5280 section 4.1.2.5).
///
/// A certificate that cannot be parsed passes, because a browser may be more tolerant.
fn check_dates(certificate: &CertificateDer<'_>, now: Timestamp) -> Result<(), CheckError> {
    let Ok((_, certificate)) = parse_x509_certificate(certificate) else {
        return Ok(());
    };

    let validity = certificate.validity();
    if now.as_second() > validity.not_after.timestamp() {
        let reason = format!("TLS: the certificate expired on {}", validity.not_after);
        return Err(CheckError::Failed(reason));
    }
    if now.as_second() < validity.not_before.timestamp() {
        let reason = format!(
            "TLS: the certificate is not valid until {}",
            validity.not_before
        );
        return Err(CheckError::Failed(reason));
    }
    Ok(())
}

/// Explains a failed handshake, with a way out if rustls may lack the server's algorithms.
fn handshake_error(error: io::Error) -> CheckError {
    use AlertDescription::{HandshakeFailure, InsufficientSecurity, ProtocolVersion};
    use rustls::Error::{AlertReceived, PeerIncompatible, PeerMisbehaved};

    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    if cause.is_some_and(is_ca_used_as_server) {
        return CheckError::failed(
            "TLS: a certificate with CA:TRUE cannot be its own `ca`; issue it with CA:FALSE",
        );
    }

    let is_incompatible = matches!(
        cause,
        Some(
            AlertReceived(HandshakeFailure | InsufficientSecurity | ProtocolVersion)
                | PeerIncompatible(_)
                | PeerMisbehaved(rustls::PeerMisbehaved::SignedKxWithWrongAlgorithm)
        )
    );
    // IIS sends a reset instead of an alert.
    let is_reset = error.kind() == io::ErrorKind::ConnectionReset;

    let mut reason = format!("TLS: {}", CheckError::from(error));
    if is_incompatible || is_reset {
        reason += "; hamesh may lack the server's cipher suites or key type. Enable TLS 1.3 with \
                   X25519 or P-256 there, or check with a script that runs curl";
    }
    CheckError::Failed(reason)
}

/// Whether the server has presented a CA certificate, as `openssl req -x509` creates by default.
fn is_ca_used_as_server(error: &rustls::Error) -> bool {
    let rustls::Error::InvalidCertificate(CertificateError::Other(other)) = error else {
        return false;
    };

    other.0.downcast_ref() == Some(&webpki::Error::CaUsedAsEndEntity)
}

/// Returns a TLS 1.2 and 1.3 client. It verifies the server only if a CA is configured.
fn client_config(tls: &TlsConfig) -> Result<Arc<ClientConfig>, rustls::Error> {
    let mut cache = lock(&CLIENT_CACHE);
    if let Some(cached) = cache.iter().find(|cached| cached.material == tls.material) {
        return Ok(cached.client.clone());
    }

    // Evict the entries of configurations that a reload has dropped.
    cache.retain(|cached| Arc::strong_count(&cached.material) > 1);

    let client = Arc::new(build_client(&tls.material)?);
    cache.push(CachedClient {
        material: tls.material.clone(),
        client: client.clone(),
    });
    Ok(client)
}

fn build_client(material: &TlsMaterial) -> Result<ClientConfig, rustls::Error> {
    let provider = hamesh_config::crypto_provider();
    let builder = ClientConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()?;

    let builder = match &material.roots {
        Some(certificates) => {
            let mut roots = RootCertStore::empty();
            for certificate in certificates {
                roots.add(certificate.clone())?;
            }
            builder.with_root_certificates(roots)
        }
        None => builder
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(NoVerification(provider.clone()))),
    };

    let mut client = match &material.client {
        Some((chain, key)) => {
            // `with_client_auth_cert` would reject a version 1 certificate.
            let signer = provider.key_provider.load_private_key(key.clone_key())?;
            let certified = CertifiedKey::new(chain.clone(), signer);
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certified)))
        }
        None => builder.with_no_client_auth(),
    };

    // Every attempt must exercise the full handshake.
    client.resumption = Resumption::disabled();
    Ok(client)
}

/// Accepts any certificate, even a malformed one.
#[derive(Debug)]
struct NoVerification(Arc<CryptoProvider>);

impl ServerCertVerifier for NoVerification {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let mut schemes = self.0.signature_verification_algorithms.supported_schemes();
        schemes.extend(UNVERIFIABLE_SCHEMES);
        schemes
    }
}
