//! The cluster's certificate authority, and helpers for keys and certificates.
//!
//! A node certificate has one DNS name, such as `n7.<cluster>.hamesh.internal`. A name constraint
//! and a path length of 0 limit the CA to such certificates. The organizational unit of the subject
//! is the node's role. Only directors have the CA key, so a witness cannot obtain a director's
//! certificate, whatever it writes to the Raft log.
//!
//! Certificates do not expire. Members accept a node only with its registered key, so an expiry
//! would revoke nothing, but it would exclude every node whose certificate was issued or verified
//! by a wrong clock.

use hamesh_model::digest::sha256;
use hamesh_state::command::{ClusterId, InvitationId, NodeId, Role, WallTime, to_hex};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    NameConstraints, PublicKeyData, date_time_ymd,
};
use ring::signature::{ED25519, UnparsedPublicKey};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{
    CertificateDer, CertificateSigningRequestDer, PrivateKeyDer, PrivatePkcs8KeyDer,
};
use serde::{Deserialize, Serialize};
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

/// SHA-256 of a public key (SubjectPublicKeyInfo, DER).
pub type KeyHash = [u8; 32];

/// The secret in a join token. See [`Authority::director_secret`] for that of a director.
pub type JoinSecret = [u8; 32];

/// The length of the random part of a director's [`JoinSecret`], in bytes.
const SECRET_RANDOM_LEN: usize = 16;
/// How many digits of the cluster ID its DNS domain contains.
const DOMAIN_ID_DIGITS: usize = 16;

/// The length of a base64 line in PEM format (RFC 7468 section 2).
const PEM_LINE_LEN: usize = 64;

/// An error while creating or parsing a key, signing request or certificate.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum AuthorityError {
    #[error(transparent)]
    Rcgen(#[from] rcgen::Error),
    #[error("{0}")]
    Pem(#[from] rustls_pki_types::pem::Error),
    #[error(transparent)]
    Random(std::io::Error),
    #[error("invalid certificate: {0}")]
    Certificate(String),
    #[error(
        "the certificate is for `{}`, expected one node name under {cluster}",
        found.join(", ")
    )]
    Name { found: Vec<String>, cluster: String },
}

/// The Ed25519 private key of a node or of the CA.
#[derive(derive_more::Debug)]
#[debug("PrivateKey(..)")]
pub struct PrivateKey(KeyPair);

impl PrivateKey {
    /// Generates a random key.
    pub fn generate() -> Result<Self, AuthorityError> {
        Ok(Self(KeyPair::generate_for(&rcgen::PKCS_ED25519)?))
    }

    /// Parses PKCS #8 in PEM format.
    pub fn from_pem(pem: &str) -> Result<Self, AuthorityError> {
        Ok(Self(KeyPair::from_pem(pem)?))
    }

    /// Encodes the key as PKCS #8 in PEM format.
    pub fn to_pem(&self) -> String {
        self.0.serialize_pem()
    }

    /// Encodes the key as PKCS #8 in DER format.
    pub fn der(&self) -> PrivateKeyDer<'static> {
        PrivatePkcs8KeyDer::from(self.0.serialize_der()).into()
    }

    /// Returns the SHA-256 of the public key.
    pub fn hash(&self) -> KeyHash {
        sha256(&self.0.subject_public_key_info())
    }

    /// Derives an HMAC key from this key and `label`, deterministically.
    pub fn derive(&self, label: &str) -> ring::hmac::Key {
        let base = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, self.0.serialized_der());
        let tag = ring::hmac::sign(&base, label.as_bytes());
        ring::hmac::Key::new(ring::hmac::HMAC_SHA256, tag.as_ref())
    }

    /// Creates a signing request (PKCS #10, DER). It contains no DNS name, because the cluster
    /// assigns the node ID.
    pub fn signing_request(&self) -> Result<Vec<u8>, AuthorityError> {
        let request = base_params("hamesh node")?.serialize_request(&self.0)?;
        Ok(request.der().to_vec())
    }

    /// Creates a self-signed certificate.
    pub fn self_signed(
        &self,
        common_name: &str,
    ) -> Result<CertificateDer<'static>, AuthorityError> {
        let certificate = base_params(common_name)?.self_signed(&self.0)?;
        Ok(certificate.der().clone())
    }
}

/// The CA's private key in PEM format, in a message to a director.
#[derive(Clone, derive_more::Debug, PartialEq, Eq, Serialize, Deserialize)]
#[debug("ExportedKey(..)")]
pub struct ExportedKey(String);

impl ExportedKey {
    /// Parses the key.
    pub fn import(&self) -> Result<PrivateKey, AuthorityError> {
        PrivateKey::from_pem(&self.0)
    }
}

/// The CA certificate and its private key. Every director has a copy.
#[derive(Debug)]
pub struct Authority {
    cluster: ClusterId,
    certificate: CertificateDer<'static>,
    key: PrivateKey,
}

impl Authority {
    /// Creates a CA with a random key.
    pub fn create(cluster: ClusterId) -> Result<Self, AuthorityError> {
        let key = PrivateKey::generate()?;

        let mut params = base_params(&format!("hamesh CA {}", domain(cluster)))?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: vec![GeneralSubtree::DnsName(domain(cluster))],
            excluded_subtrees: Vec::new(),
        });

        Ok(Self {
            cluster,
            certificate: params.self_signed(&key.0)?.der().clone(),
            key,
        })
    }

    /// Loads an existing CA. Fails if the key does not match the certificate.
    pub fn restore(
        cluster: ClusterId,
        certificate: CertificateDer<'static>,
        key: PrivateKey,
    ) -> Result<Self, AuthorityError> {
        if key_hash(&certificate)? != key.hash() {
            return Err(AuthorityError::Certificate(
                "the CA key does not match the CA certificate".into(),
            ));
        }

        Ok(Self {
            cluster,
            certificate,
            key,
        })
    }

    /// The CA's certificate.
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    pub(super) fn key(&self) -> &PrivateKey {
        &self.key
    }

    /// Exports the CA's private key for a node with `role`. A witness does not receive it.
    pub fn export_key(&self, role: Role) -> Option<ExportedKey> {
        (role == Role::Director).then(|| ExportedKey(self.key.to_pem()))
    }

    /// Turns the random `secret` into that of a director's join token. A secret that is already
    /// valid stays the same.
    ///
    /// The first 128 bits are kept, so the CA key alone does not yield the result. The others
    /// become an HMAC-SHA256 of those bits, the invitation's ID and its expiry, which a witness
    /// cannot compute.
    pub fn director_secret(
        &self,
        invitation: InvitationId,
        expires_at: WallTime,
        mut secret: JoinSecret,
    ) -> JoinSecret {
        let (random, mac) = secret.split_at_mut(SECRET_RANDOM_LEN);
        let message = format!("{} {invitation} {}", to_hex(random), expires_at.as_nanos());
        let tag = ring::hmac::sign(&self.key.derive("director invitation"), message.as_bytes());

        let mac_len = mac.len();
        mac.copy_from_slice(&tag.as_ref()[..mac_len]);
        secret
    }

    /// Derives a secret for the purpose `label`, which all directors share until a CA rotation.
    pub fn derive_secret(&self, label: &str) -> [u8; 32] {
        let tag = ring::hmac::sign(&self.key.derive(label), &[]);

        let mut secret = [0; 32];
        secret.copy_from_slice(tag.as_ref());
        secret
    }

    /// Verifies a signing request (PKCS #10, DER) and issues a certificate for `node`.
    ///
    /// Only the public key is taken from the request.
    pub fn sign(
        &self,
        request: &[u8],
        node: NodeId,
        role: Role,
    ) -> Result<CertificateDer<'static>, AuthorityError> {
        let der = CertificateSigningRequestDer::from(request);
        let request = CertificateSigningRequestParams::from_der(&der)?;
        self.issue(&request.public_key, node, role)
    }

    /// Issues a certificate for a local key.
    pub fn sign_own(
        &self,
        key: &PrivateKey,
        node: NodeId,
        role: Role,
    ) -> Result<CertificateDer<'static>, AuthorityError> {
        self.issue(&key.0, node, role)
    }

    fn issue(
        &self,
        key: &impl PublicKeyData,
        node: NodeId,
        role: Role,
    ) -> Result<CertificateDer<'static>, AuthorityError> {
        let mut params = base_params(&node.to_string())?;
        params
            .distinguished_name
            .push(DnType::OrganizationalUnitName, role.to_string());
        let name = node_name(node, self.cluster).try_into()?;
        params.subject_alt_names = vec![rcgen::SanType::DnsName(name)];

        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        params.use_authority_key_identifier_extension = true;

        let issuer = Issuer::from_ca_cert_der(&self.certificate, &self.key.0)?;
        Ok(params.signed_by(key, &issuer)?.der().clone())
    }
}

/// Returns the parameters that all certificates and signing requests share.
fn base_params(common_name: &str) -> Result<CertificateParams, AuthorityError> {
    let mut params = CertificateParams::new(Vec::new())?;
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::CommonName, common_name);
    params.not_before = date_time_ymd(1970, 1, 1);
    params.not_after = date_time_ymd(9999, 12, 31);
    Ok(params)
}

/// Returns the DNS name in the certificate of `node`.
pub fn node_name(node: NodeId, cluster: ClusterId) -> String {
    format!("{node}.{}", domain(cluster))
}

/// Returns the cluster's DNS domain, which begins with the first digits of its ID.
fn domain(cluster: ClusterId) -> String {
    let hex = cluster.to_string();
    format!(
        "{}.hamesh.internal",
        hex.get(..DOMAIN_ID_DIGITS).unwrap_or(&hex)
    )
}

/// Returns the node that a DER certificate identifies.
///
/// Fails unless the certificate has exactly one name, and that is a node name of `cluster`.
pub fn node_of(certificate: &[u8], cluster: ClusterId) -> Result<NodeId, AuthorityError> {
    let parsed = parse(certificate)?;
    let names: Vec<String> = match parsed.subject_alternative_name() {
        Ok(Some(extension)) => extension
            .value
            .general_names
            .iter()
            .map(name_text)
            .collect(),
        Ok(None) | Err(_) => Vec::new(),
    };

    if let [name] = names.as_slice()
        && let Some((id, _)) = name.trim_start_matches('n').split_once('.')
        && let Ok(node) = id.parse().map(NodeId)
        && node_name(node, cluster) == *name
    {
        return Ok(node);
    }

    Err(AuthorityError::Name {
        found: names,
        cluster: domain(cluster),
    })
}

fn name_text(name: &GeneralName<'_>) -> String {
    if let GeneralName::DNSName(dns) = name {
        (*dns).to_owned()
    } else {
        name.to_string()
    }
}

/// Returns the role in a node's DER certificate.
pub fn role_of(certificate: &[u8]) -> Result<Role, AuthorityError> {
    let parsed = parse(certificate)?;
    let unit = parsed.subject().iter_organizational_unit().next();
    match unit.and_then(|unit| unit.as_str().ok()) {
        Some("director") => Ok(Role::Director),
        Some("witness") => Ok(Role::Witness),
        _ => Err(AuthorityError::Certificate("it contains no role".into())),
    }
}

pub(super) fn common_name(certificate: &[u8]) -> Option<String> {
    let parsed = parse(certificate).ok()?;
    let name = parsed.subject().iter_common_name().next()?;
    Some(name.as_str().ok()?.to_owned())
}

/// Whether the Ed25519 key in `issuer` has signed `certificate`. Both are DER certificates.
pub(super) fn is_signed_by(certificate: &[u8], issuer: &[u8]) -> bool {
    let Ok(certificate) = parse(certificate) else {
        return false;
    };
    let Ok(issuer) = parse(issuer) else {
        return false;
    };

    let key = UnparsedPublicKey::new(&ED25519, &issuer.public_key().subject_public_key.data);
    key.verify(
        certificate.tbs_certificate.as_ref(),
        &certificate.signature_value.data,
    )
    .is_ok()
}

/// Returns the SHA-256 of the public key in a DER certificate.
pub fn key_hash(certificate: &[u8]) -> Result<KeyHash, AuthorityError> {
    Ok(sha256(parse(certificate)?.public_key().raw))
}

/// Verifies a signing request (PKCS #10, DER) and returns the SHA-256 of its public key.
pub fn request_key_hash(request: &[u8]) -> Result<KeyHash, AuthorityError> {
    let der = CertificateSigningRequestDer::from(request);
    let request = CertificateSigningRequestParams::from_der(&der)?;
    Ok(sha256(&request.public_key.subject_public_key_info()))
}

/// Parses all certificates in `pem`.
pub fn certificates_from_pem(pem: &str) -> Result<Vec<CertificateDer<'static>>, AuthorityError> {
    Ok(CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>()?)
}

/// Encodes a certificate in PEM format.
pub fn certificate_to_pem(certificate: &CertificateDer<'_>) -> String {
    use base64::Engine;

    let text = base64::engine::general_purpose::STANDARD.encode(certificate);
    let lines: Vec<&str> = (0..text.len())
        .step_by(PEM_LINE_LEN)
        .filter_map(|at| text.get(at..(at + PEM_LINE_LEN).min(text.len())))
        .collect();

    format!(
        "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
        lines.join("\n")
    )
}

fn parse(
    certificate: &[u8],
) -> Result<x509_parser::certificate::X509Certificate<'_>, AuthorityError> {
    let (_, parsed) = parse_x509_certificate(certificate)
        .map_err(|error| AuthorityError::Certificate(error.to_string()))?;
    Ok(parsed)
}
