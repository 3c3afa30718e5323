//! The TLS client of HTTPS checks.

use hamesh_config::{TlsConfig, TlsMaterial};
use hamesh_kernel::thread::lock;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use std::sync::{Arc, Mutex};

/// The clients built so far, so that certificates and keys are not parsed again for every attempt.
static CLIENT_CACHE: Mutex<Vec<CachedClient>> = Mutex::new(Vec::new());

/// A client, with the certificates and keys that it was built from.
struct CachedClient {
    material: Arc<TlsMaterial>,
    client: Arc<ClientConfig>,
}

/// Returns a TLS 1.2 and 1.3 client. It verifies the server only if a CA is configured.
pub(super) fn client_config(tls: &TlsConfig) -> Result<Arc<ClientConfig>, rustls::Error> {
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
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
