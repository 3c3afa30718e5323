//! The node's identity, which `hamesh init` and `hamesh join` write to the data directory.
//!
//! | File | Contents |
//! |---|---|
//! | `node.key` | the node's private key, mode 0600 |
//! | `node.pem`, `ca.pem` | the certificates of the node and the CA |
//! | `ca.key` | the CA's private key, mode 0600, on voters only |
//! | `members.toml` | the members to contact until the state has been replicated |
//! | `node.toml` | node ID, name, role, cluster and epoch |
//!
//! Each file is replaced atomically. `node.toml` is written last, so its presence marks a completed join.

use super::authority::{
    Authority, AuthorityError, KeyHash, PrivateKey, certificate_from_pem, certificate_to_pem, key_hash, node_of, random,
};
use hamesh_raft::command::{ClusterEpoch, ClusterId, NodeId, Role, WallTime};
use hamesh_raft::state::{Member, State};
use rustls_pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};

/// The file that marks a complete identity.
pub const RECORD_FILE: &str = "node.toml";
/// The files of an identity, with their permission bits.
pub const FILES: [(&str, u32); 6] = [
    ("node.key", 0o600),
    ("ca.key", 0o600),
    ("node.pem", 0o644),
    ("ca.pem", 0o644),
    ("members.toml", 0o644),
    (RECORD_FILE, 0o644),
];

/// The name, address and credentials of a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// The node name, for messages.
    pub name: String,
    /// The address of the mesh endpoint. The lease endpoint uses the next port.
    pub address: std::net::SocketAddr,
    /// SHA-256 of the member's public key. A certificate with any other key is refused.
    pub key: KeyHash,
    /// The last registered incarnation.
    pub incarnation: u64,
}

/// Returns every member in `state`.
pub fn peers(state: &State) -> BTreeMap<NodeId, Peer> {
    let peer = |&Member { ref name, address, key, incarnation, .. }: &Member| Peer {
        name: name.clone(),
        address,
        key,
        incarnation,
    };
    state.members.iter().map(|(node, member)| (*node, peer(member))).collect()
}

/// The contents of `node.toml`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeRecord {
    /// The ID that the cluster assigned.
    pub id: NodeId,
    /// The node name.
    pub name: String,
    /// Director or witness.
    pub role: Role,
    /// The cluster ID.
    pub cluster: ClusterId,
    /// The display name of the cluster.
    pub cluster_name: String,
    /// The epoch that this node's data belongs to.
    pub epoch: ClusterEpoch,
}

/// The validated identity of this node.
#[derive(Debug)]
pub struct Identity {
    /// The contents of `node.toml`.
    pub record: NodeRecord,
    /// The node's private key.
    pub key: PrivateKey,
    /// The node's certificate.
    pub certificate: RenewableCertificate,
    /// The CA's certificate.
    pub ca: CertificateDer<'static>,
    /// The CA's key, on voters.
    pub authority: Option<Arc<Authority>>,
}

/// A certificate that can be replaced at run time. Existing connections are unaffected.
#[derive(Debug)]
pub struct RenewableCertificate(RwLock<CertificateDer<'static>>);

impl From<CertificateDer<'static>> for RenewableCertificate {
    fn from(certificate: CertificateDer<'static>) -> Self {
        Self(RwLock::new(certificate))
    }
}

impl RenewableCertificate {
    /// Returns the current certificate.
    pub fn get(&self) -> CertificateDer<'static> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// An error while loading or storing the identity.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum IdentityError {
    #[error(
        "this node has not joined a cluster ({} has no node.toml): run `hamesh init` to create one, or `hamesh join` \
         with the output of `hamesh token` from a member",
        .0.display()
)]
    NotAMember(PathBuf),
    #[error(
        "{} already belongs to node {node} of cluster {cluster}: move the directory away to create a new node",
        .path.display()
)]
    AlreadyAMember { path: PathBuf, node: String, cluster: String },
    #[error("cannot {action} {}: {source}", .path.display())]
    File { action: &'static str, path: PathBuf, source: io::Error },
    #[error(
        "{} is accessible to other users (mode {mode:04o}): run `chmod 600` on it, and join as a new node if the key \
         may have leaked",
        .path.display()
)]
    Exposed { path: PathBuf, mode: u32 },
    #[error("{}: {reason}; restore the file from a backup, or move the directory away and join again", .path.display())]
    Corrupt { path: PathBuf, reason: String },
    #[error(transparent)]
    Authority(#[from] AuthorityError),
}

impl Identity {
    /// Creates and stores the CA of a new cluster and the identity of its first node, which gets ID 1.
    pub fn bootstrap(
        data_dir: &Path,
        name: &str,
        cluster_name: &str,
        role: Role,
        now: WallTime,
    ) -> Result<Self, IdentityError> {
        ensure_not_member(data_dir)?;
        let cluster = ClusterId(u128::from_be_bytes(random()?));
        let (id, epoch) = (NodeId(1), ClusterEpoch::FIRST);
        let record = NodeRecord { id, name: name.into(), role, cluster, cluster_name: cluster_name.into(), epoch };
        let authority = Authority::create(cluster, now)?;
        let key = load_or_create_key(data_dir)?;
        let certificate = authority.sign_own(&key, id, now)?;
        write_atomically(&data_dir.join("ca.key"), authority.key_pem().as_bytes(), 0o600)?;
        install(data_dir, &record, &certificate, authority.certificate(), &BTreeMap::new())?;
        let ca = authority.certificate().clone();
        Ok(Self { record, key, certificate: certificate.into(), ca, authority: Some(Arc::new(authority)) })
    }

    /// Loads and validates the identity in `data_dir`.
    pub fn load(data_dir: &Path) -> Result<Self, IdentityError> {
        let record = read_record(data_dir)?.ok_or_else(|| IdentityError::NotAMember(data_dir.into()))?;
        let key = read_key(data_dir)?;
        let (pem_path, ca_path) = (data_dir.join("node.pem"), data_dir.join("ca.pem"));
        let certificate = certificate_from_pem(&read(&pem_path)?).map_err(corrupt(&pem_path))?;
        let ca = certificate_from_pem(&read(&ca_path)?).map_err(corrupt(&ca_path))?;
        verify_own_certificate(&certificate, &record, &key, &pem_path)?;
        let ca_key = data_dir.join("ca.key");
        let pem = if_exists(read_secret(&ca_key))?;
        let authority = pem.map(|pem| Authority::restore(record.cluster, ca.clone(), &pem).map(Arc::new));
        let authority = authority.transpose().map_err(corrupt(&ca_key))?;
        Ok(Self { record, key, certificate: certificate.into(), ca, authority })
    }

    /// Stores `certificate` and uses it for future handshakes. It must match this node's ID and key.
    pub fn renew(&self, data_dir: &Path, certificate: CertificateDer<'static>) -> Result<(), IdentityError> {
        let path = data_dir.join("node.pem");
        verify_own_certificate(&certificate, &self.record, &self.key, &path)?;
        write_atomically(&path, certificate_to_pem(&certificate).as_bytes(), 0o644)?;
        *self.certificate.0.write().unwrap_or_else(PoisonError::into_inner) = certificate;
        Ok(())
    }

    /// Returns the SHA-256 of the CA's public key, for join tokens.
    pub fn pin(&self) -> Result<KeyHash, AuthorityError> {
        key_hash(&self.ca)
    }
}

fn verify_own_certificate(
    certificate: &CertificateDer<'_>,
    record: &NodeRecord,
    key: &PrivateKey,
    path: &Path,
) -> Result<(), IdentityError> {
    let named = node_of(certificate, record.cluster).map_err(corrupt(path))?;
    if named == record.id && key_hash(certificate)? == key.hash() {
        return Ok(());
    }
    let reason = format!("not the certificate of {} with the key in node.key", record.name);
    Err(IdentityError::Corrupt { path: path.to_owned(), reason })
}

/// Writes the certificates, the member list and finally `node.toml`.
pub fn install(
    data_dir: &Path,
    record: &NodeRecord,
    certificate: &CertificateDer<'_>,
    ca: &CertificateDer<'_>,
    members: &BTreeMap<NodeId, Peer>,
) -> Result<(), IdentityError> {
    write_atomically(&data_dir.join("ca.pem"), certificate_to_pem(ca).as_bytes(), 0o644)?;
    write_atomically(&data_dir.join("node.pem"), certificate_to_pem(certificate).as_bytes(), 0o644)?;
    let list = MembersFile { member: members.iter().map(|(id, peer)| MemberEntry::new(*id, peer)).collect() };
    write_toml(&data_dir.join("members.toml"), &list)?;
    write_record(data_dir, record)
}

/// Creates or replaces `node.toml`.
pub fn write_record(data_dir: &Path, record: &NodeRecord) -> Result<(), IdentityError> {
    write_toml(&data_dir.join(RECORD_FILE), &RecordFile::new(record))
}

/// Stores the CA's key on a new voter, after checking it against the CA certificate.
pub fn install_authority(data_dir: &Path, identity: &Identity, key_pem: &str) -> Result<Authority, IdentityError> {
    let authority = Authority::restore(identity.record.cluster, identity.ca.clone(), key_pem)?;
    write_atomically(&data_dir.join("ca.key"), key_pem.as_bytes(), 0o600)?;
    Ok(authority)
}

/// Reads the members at the time of the join. The list is empty on the node that created the cluster.
pub fn initial_members(data_dir: &Path) -> Result<BTreeMap<NodeId, Peer>, IdentityError> {
    let path = data_dir.join("members.toml");
    let file: MembersFile = toml::from_str(&read(&path)?).map_err(corrupt(&path))?;
    let invalid = |id| corrupt(&path)(format!("the key of member {id} is not 64 hexadecimal digits"));
    file.member.iter().map(|entry| entry.parse().ok_or_else(|| invalid(entry.id))).collect()
}

/// Loads `node.key`, or creates it. Reusing the key lets the cluster recognise a retried join.
pub fn load_or_create_key(data_dir: &Path) -> Result<PrivateKey, IdentityError> {
    if let Some(key) = if_exists(read_key(data_dir))? {
        return Ok(key);
    }
    let key = PrivateKey::generate()?;
    fs::create_dir_all(data_dir).map_err(file_error("create", data_dir))?;
    write_atomically(&data_dir.join("node.key"), key.to_pem().as_bytes(), 0o600)?;
    Ok(key)
}

/// Fails if `data_dir` already contains an identity.
pub fn ensure_not_member(data_dir: &Path) -> Result<(), IdentityError> {
    let Some(record) = read_record(data_dir)? else { return Ok(()) };
    Err(IdentityError::AlreadyAMember { path: data_dir.into(), node: record.name, cluster: record.cluster_name })
}

/// Replaces a file atomically and durably. The new file has the permission bits `mode`.
pub fn write_atomically(path: &Path, bytes: &[u8], mode: u32) -> Result<(), IdentityError> {
    let temporary = path.with_extension("new");
    let write = || -> io::Result<()> {
        // A temporary file left by a crash would keep its old permissions.
        if let Err(error) = fs::remove_file(&temporary)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error);
        }
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&temporary, path)?;
        // The parent of a bare file name is "", which cannot be opened.
        File::open(Path::new(".").join(path.parent().unwrap_or(path)))?.sync_all()
    };
    write().map_err(file_error("write", path))
}

fn read_key(data_dir: &Path) -> Result<PrivateKey, IdentityError> {
    let path = data_dir.join("node.key");
    PrivateKey::from_pem(&read_secret(&path)?).map_err(corrupt(&path))
}

fn read_record(data_dir: &Path) -> Result<Option<NodeRecord>, IdentityError> {
    let path = data_dir.join(RECORD_FILE);
    let Some(text) = if_exists(read(&path))? else { return Ok(None) };
    let file: RecordFile = toml::from_str(&text).map_err(corrupt(&path))?;
    file.parse().map(Some).map_err(corrupt(&path))
}

/// Turns the error for a missing file into `None`.
fn if_exists<T>(result: Result<T, IdentityError>) -> Result<Option<T>, IdentityError> {
    match result {
        Err(IdentityError::File { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

fn read_secret(path: &Path) -> Result<String, IdentityError> {
    let mode = fs::metadata(path).map_err(file_error("read", path))?.permissions().mode() & 0o7777;
    if mode & 0o077 != 0 {
        return Err(IdentityError::Exposed { path: path.into(), mode });
    }
    read(path)
}

fn read(path: &Path) -> Result<String, IdentityError> {
    fs::read_to_string(path).map_err(file_error("read", path))
}

fn write_toml<T: Serialize>(path: &Path, value: &T) -> Result<(), IdentityError> {
    let text = toml::to_string(value).map_err(corrupt(path))?;
    write_atomically(path, text.as_bytes(), 0o644)
}

fn file_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> IdentityError {
    move |source| IdentityError::File { action, path: path.to_owned(), source }
}

fn corrupt<E: ToString>(path: &Path) -> impl Fn(E) -> IdentityError {
    move |reason| IdentityError::Corrupt { path: path.to_owned(), reason: reason.to_string() }
}

/// The format of `node.toml`. The cluster ID is a hexadecimal string because TOML integers have only 63 bits.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RecordFile {
    id: u64,
    name: String,
    role: Role,
    cluster: String,
    cluster_name: String,
    epoch: u32,
    epoch_first_index: u64,
}

impl RecordFile {
    fn new(record: &NodeRecord) -> Self {
        Self {
            id: record.id.0,
            name: record.name.clone(),
            role: record.role,
            cluster: record.cluster.to_string(),
            cluster_name: record.cluster_name.clone(),
            epoch: record.epoch.counter,
            epoch_first_index: record.epoch.first_index,
        }
    }

    fn parse(self) -> Result<NodeRecord, std::num::ParseIntError> {
        Ok(NodeRecord {
            id: NodeId(self.id),
            name: self.name,
            role: self.role,
            cluster: ClusterId(u128::from_str_radix(&self.cluster, 16)?),
            cluster_name: self.cluster_name,
            epoch: ClusterEpoch { counter: self.epoch, first_index: self.epoch_first_index },
        })
    }
}

#[derive(Serialize, Deserialize)]
struct MembersFile {
    #[serde(default)]
    member: Vec<MemberEntry>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct MemberEntry {
    id: u64,
    #[serde(default)]
    name: String,
    address: std::net::SocketAddr,
    key: String,
    incarnation: u64,
}

impl MemberEntry {
    fn new(id: NodeId, peer: &Peer) -> Self {
        let key = peer.key.iter().map(|byte| format!("{byte:02x}")).collect();
        Self { id: id.0, name: peer.name.clone(), address: peer.address, key, incarnation: peer.incarnation }
    }

    fn parse(&self) -> Option<(NodeId, Peer)> {
        let mut key = [0; 32];
        for (index, byte) in key.iter_mut().enumerate() {
            *byte = u8::from_str_radix(self.key.get(index * 2..index * 2 + 2)?, 16).ok()?;
        }
        let peer = Peer { name: self.name.clone(), address: self.address, key, incarnation: self.incarnation };
        (self.key.len() == 64).then_some((NodeId(self.id), peer))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const NOW: WallTime = Duration::from_secs(1_800_000_000);

    #[test]
    fn bootstrapped_identity_loads_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let created = Identity::bootstrap(dir.path(), "lb1", "edge", Role::Director, NOW).unwrap();
        let read = Identity::load(dir.path()).unwrap();
        assert_eq!(read.record, created.record);
        assert_eq!(read.key.hash(), created.key.hash());
        assert_eq!(read.pin().unwrap(), created.pin().unwrap());
        assert!(read.authority.is_some());
        assert!(initial_members(dir.path()).unwrap().is_empty());
        for (name, mode) in [("node.key", 0o600), ("ca.key", 0o600), ("node.toml", 0o644)] {
            assert_eq!(fs::metadata(dir.path().join(name)).unwrap().permissions().mode() & 0o777, mode, "{name}");
        }
    }

    #[test]
    fn second_bootstrap_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let created = Identity::bootstrap(dir.path(), "lb1", "edge", Role::Director, NOW).unwrap();
        let error = Identity::bootstrap(dir.path(), "lb1", "other", Role::Director, NOW).unwrap_err();
        assert!(error.to_string().contains("belongs to node lb1 of cluster edge"), "{error}");
        assert_eq!(Identity::load(dir.path()).unwrap().record, created.record);
    }

    #[test]
    fn group_readable_key_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        Identity::bootstrap(dir.path(), "lb1", "edge", Role::Director, NOW).unwrap();
        fs::set_permissions(dir.path().join("node.key"), fs::Permissions::from_mode(0o640)).unwrap();
        let error = Identity::load(dir.path()).unwrap_err().to_string();
        assert!(error.contains("node.key") && error.contains("0640") && error.contains("chmod 600"), "{error}");
    }

    #[test]
    fn certificate_for_other_key_is_refused() {
        let (one, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        Identity::bootstrap(one.path(), "lb1", "edge", Role::Director, NOW).unwrap();
        Identity::bootstrap(other.path(), "lb1", "edge", Role::Director, NOW).unwrap();
        fs::copy(other.path().join("node.key"), one.path().join("node.key")).unwrap();
        let error = Identity::load(one.path()).unwrap_err().to_string();
        assert!(error.contains("not the certificate of lb1"), "{error}");
    }

    #[test]
    fn unfinished_join_keeps_only_the_key() {
        let dir = tempfile::tempdir().unwrap();
        let key = load_or_create_key(dir.path()).unwrap();
        assert!(matches!(Identity::load(dir.path()), Err(IdentityError::NotAMember(_))));
        assert_eq!(load_or_create_key(dir.path()).unwrap().hash(), key.hash());
    }

    #[test]
    fn certificate_identifies_node_and_cluster() {
        let cluster = ClusterId(0xabcd << 100);
        let authority = Authority::create(cluster, NOW).unwrap();
        let key = PrivateKey::generate().unwrap();
        let certificate = authority.sign(&key.signing_request().unwrap(), NodeId(7), NOW).unwrap();
        assert_eq!(node_of(&certificate, cluster).unwrap(), NodeId(7));
        assert_eq!(key_hash(&certificate).unwrap(), key.hash());
        assert!(node_of(&certificate, ClusterId(1)).is_err());
        assert!(node_of(authority.certificate(), cluster).is_err(), "the CA certificate has no node name");
    }
}
