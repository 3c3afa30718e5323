//! The node's identity, which `hamesh init` and `hamesh join` write to the data directory.
//!
//! | File | Contents |
//! |---|---|
//! | `node.key` | the node's private key, mode 0600 |
//! | `node.pem` | the node's certificate, and the endorsements of its key by its earlier keys |
//! | `ca.pem` | the certificates of the trusted CAs |
//! | `ca.key` | the CA's private key, mode 0600, on directors only |
//! | `members.toml` | the members to contact while the node has no usable state |
//! | `node.toml` | node ID, name, role, cluster, log and epoch, with a checksum |
//!
//! Each file is replaced atomically. `node.toml` is written last, so its presence marks a completed
//! join.
//!
//! A change of the credentials takes effect when `node.pem` is replaced. Around that moment, a key
//! file contains both the old and the new key, and the certificate determines which one is used.

use super::authority::{
    Authority, AuthorityError, KeyHash, PrivateKey, certificate_to_pem, certificates_from_pem,
    key_hash,
};
use super::credentials::Credentials;
use super::parsed::ParsedCredentials;
use data_encoding::HEXLOWER_PERMISSIVE;
use hamesh_kernel::files::{create_private_directory, read_limited, write_atomically};
use hamesh_kernel::random;
use hamesh_kernel::thread::lock;
use hamesh_model::digest::sha256;
use hamesh_state::address::MeshAddress;
use hamesh_state::command::{ClusterEpoch, ClusterId, LogOrigin, NodeId, Role, to_hex};
use hamesh_state::log_choice::FollowedLog;
use hamesh_state::state::{Member, State};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

const NODE_KEY_FILE: &str = "node.key";
const CA_KEY_FILE: &str = "ca.key";
const NODE_CERTIFICATE_FILE: &str = "node.pem";
const CA_CERTIFICATE_FILE: &str = "ca.pem";
const MEMBERS_FILE: &str = "members.toml";
/// The file that marks a complete identity.
pub const RECORD_FILE: &str = "node.toml";
/// The node's record of the replicated configuration.
pub const REVISIONS_FILE: &str = "revisions.json";
/// The names of the files that make up an identity.
pub const FILES: [&str; 7] = [
    NODE_KEY_FILE,
    CA_KEY_FILE,
    NODE_CERTIFICATE_FILE,
    CA_CERTIFICATE_FILE,
    MEMBERS_FILE,
    REVISIONS_FILE,
    RECORD_FILE,
];
/// The permission bits of all [`FILES`].
pub const FILE_MODE: u32 = 0o600;
/// The bits of a mode that chmod(2) sets, which excludes the file type.
const PERMISSION_BITS: u32 = 0o7777;
/// The permission bits for the group and for other users, which a key file must not have.
const SHARED_MODE_BITS: u32 = 0o077;

/// The name, address and credentials of a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// The node name, for messages.
    pub name: String,
    /// The member's role. A certificate with any other role is refused.
    pub role: Role,
    /// The addresses of the mesh endpoint.
    pub address: MeshAddress,
    /// SHA-256 of the member's public key. A newer key is accepted only if this one
    /// has endorsed it.
    pub key: KeyHash,
    /// The last registered incarnation.
    pub incarnation: u64,
}

/// Returns every member in `state` that may connect.
pub fn peers(state: &State) -> BTreeMap<NodeId, Peer> {
    let peer = |member: &Member| Peer {
        name: member.name.clone(),
        role: member.role,
        address: member.address.clone(),
        key: member.key,
        incarnation: member.incarnation,
    };

    state
        .members
        .iter()
        .filter(|(node, _)| !state.is_being_removed(**node))
        .map(|(node, member)| (*node, peer(member)))
        .collect()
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
    /// The Raft log that this node follows.
    pub log_origin: LogOrigin,
    /// The epoch of that log when the node began to follow it. For the latest
    /// epoch, see [`Self::current_epoch`].
    pub epoch: ClusterEpoch,
}

impl NodeRecord {
    /// The record of this node in the log that begins with `epoch`.
    #[must_use]
    pub fn in_new_log(&self, epoch: ClusterEpoch) -> Self {
        self.following(FollowedLog {
            origin: epoch.log_origin(),
            epoch,
        })
    }

    /// The record of this node once it follows `log`.
    #[must_use]
    pub fn following(&self, log: FollowedLog) -> Self {
        Self {
            log_origin: log.origin,
            epoch: log.epoch,
            ..self.clone()
        }
    }

    /// The log that the node followed when the record was written.
    pub fn followed_log(&self) -> FollowedLog {
        FollowedLog {
            origin: self.log_origin,
            epoch: self.epoch,
        }
    }

    /// The latest epoch that the node knows, given its replicated `state`.
    pub fn current_epoch(&self, state: &State) -> ClusterEpoch {
        self.followed_log().updated(state).epoch
    }
}

/// The validated identity of this node.
#[derive(Debug)]
pub struct Identity {
    /// The contents of `node.toml`.
    pub record: NodeRecord,
    credentials: Mutex<ActiveCredentials>,
    /// Serialises updates. A handshake never waits for this lock, which is held during disk writes.
    updating: Mutex<()>,
}

/// Both forms of the credentials, which are replaced together.
#[derive(Debug)]
struct ActiveCredentials {
    credentials: Arc<Credentials>,
    parsed: Result<ParsedCredentials, rustls::Error>,
}

/// An error while loading or storing the identity.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum IdentityError {
    #[error(
        "this node has not joined a cluster ({} has no node.toml): run `hamesh init` to create \
         one, or `hamesh join` with the output of `hamesh token` from a member",
        .0.display()
    )]
    NotAMember(PathBuf),
    #[error(
        "{} already belongs to node {node} of cluster {cluster}: move the directory away to \
         create a new node",
        .path.display()
    )]
    AlreadyAMember {
        path: PathBuf,
        node: String,
        cluster: String,
    },
    #[error("cannot {action} {}: {cause}", .path.display())]
    File {
        action: &'static str,
        path: PathBuf,
        cause: io::Error,
    },
    #[error(
        "{} is accessible to other users (mode {mode:04o}): run `chmod 600` on it, and join as a \
         new node if the key may have leaked",
        .path.display()
    )]
    Exposed { path: PathBuf, mode: u32 },
    #[error(
        "{}: {reason}; restore the file from a backup, or move the directory away and join again",
        .path.display()
    )]
    Corrupt { path: PathBuf, reason: String },
    #[error(transparent)]
    Write(#[from] io::Error),
    #[error(transparent)]
    Authority(#[from] AuthorityError),
}

impl Identity {
    /// Creates and stores the CA of a new cluster and the identity of its first director, which
    /// gets ID 1.
    pub fn bootstrap(
        data_dir: &Path,
        name: &str,
        cluster_name: &str,
    ) -> Result<Self, IdentityError> {
        Self::bootstrap_with_id(data_dir, name, generate_cluster_id()?, cluster_name)
    }

    /// As [`Self::bootstrap`], with an ID from [`generate_cluster_id`].
    pub fn bootstrap_with_id(
        data_dir: &Path,
        name: &str,
        cluster: ClusterId,
        cluster_name: &str,
    ) -> Result<Self, IdentityError> {
        ensure_not_member(data_dir)?;

        let id = NodeId(1);
        let role = Role::Director;
        let epoch = ClusterEpoch::FIRST;
        let record = NodeRecord {
            id,
            name: name.into(),
            role,
            cluster,
            cluster_name: cluster_name.into(),
            log_origin: epoch.log_origin(),
            epoch,
        };

        let authority = Authority::create(cluster)?;
        let key = load_or_create_key(data_dir)?;
        let certificate = authority.sign_own(&key, id, role)?;
        let ca = authority.certificate().clone();
        let ca_key = authority.export_key(role);
        let credentials = Credentials::new(cluster, key, certificate, ca, ca_key.as_ref())?;

        install(data_dir, &record, &credentials, &BTreeMap::new())?;
        Ok(Self::new(record, credentials))
    }

    /// Combines a record with credentials, without validating them.
    pub fn new(record: NodeRecord, credentials: Credentials) -> Self {
        let parsed = ParsedCredentials::new(&credentials);
        Self {
            record,
            credentials: Mutex::new(ActiveCredentials {
                credentials: Arc::new(credentials),
                parsed,
            }),
            updating: Mutex::default(),
        }
    }

    /// Loads and validates the identity in `data_dir`.
    pub fn load(data_dir: &Path) -> Result<Self, IdentityError> {
        let record =
            read_record(data_dir)?.ok_or_else(|| IdentityError::NotAMember(data_dir.into()))?;
        let credentials = read_credentials(data_dir, &record)?;
        Ok(Self::new(record, credentials))
    }

    /// Returns the current keys and certificates.
    pub fn credentials(&self) -> Arc<Credentials> {
        lock(&self.credentials).credentials.clone()
    }

    /// Returns the current credentials for a handshake.
    pub(super) fn parsed_credentials(&self) -> Result<ParsedCredentials, rustls::Error> {
        lock(&self.credentials).parsed.clone()
    }

    /// Changes, validates and stores the credentials, and uses them for future handshakes. Blocks
    /// on the disk.
    ///
    /// Existing connections are unaffected. After an error, the previous credentials stay in use.
    pub fn update<E: From<IdentityError>>(
        &self,
        data_dir: &Path,
        change: impl FnOnce(&mut Credentials) -> Result<(), E>,
    ) -> Result<(), E> {
        let _updating = lock(&self.updating);

        let old = self.credentials();
        let mut new = Credentials::clone(&old);
        change(&mut new)?;

        new.verify(self.record.cluster, self.record.id, self.record.role)
            .map_err(IdentityError::from)?;
        let unusable = |error: rustls::Error| {
            IdentityError::from(AuthorityError::Certificate(error.to_string()))
        };
        let parsed = ParsedCredentials::new(&new).map_err(unusable)?;

        write_credentials(data_dir, Some(&old), &new)?;
        *lock(&self.credentials) = ActiveCredentials {
            credentials: Arc::new(new),
            parsed: Ok(parsed),
        };
        Ok(())
    }
}

/// Reads the key and certificate files, and checks that they belong to the node in `record`.
fn read_credentials(data_dir: &Path, record: &NodeRecord) -> Result<Credentials, IdentityError> {
    let key_path = data_dir.join(NODE_KEY_FILE);
    let pem_path = data_dir.join(NODE_CERTIFICATE_FILE);
    let ca_path = data_dir.join(CA_CERTIFICATE_FILE);
    let ca_key_path = data_dir.join(CA_KEY_FILE);

    let mut chain = certificates_from_pem(&read(&pem_path)?)
        .map_err(corrupt(&pem_path))?
        .into_iter();
    let certificate = chain
        .next()
        .ok_or("no certificate found")
        .map_err(corrupt(&pem_path))?;
    let mut credentials = Credentials {
        key: Arc::new(read_key_for(
            &key_path,
            &certificate,
            NODE_CERTIFICATE_FILE,
        )?),
        certificate,
        endorsements: chain.collect(),
        trusted: certificates_from_pem(&read(&ca_path)?).map_err(corrupt(&ca_path))?,
        authority: None,
    };
    credentials
        .verify(record.cluster, record.id, record.role)
        .map_err(corrupt(&pem_path))?;

    if let Some(issuer) = credentials.issuer().cloned()
        && let Some(key) = if_exists(read_key_for(&ca_key_path, &issuer, CA_CERTIFICATE_FILE))?
    {
        credentials.authority = Some(Arc::new(Authority::restore(record.cluster, issuer, key)?));
    }

    Ok(credentials)
}

/// Replaces the stored credentials `old` with `new`. Unchanged files are not rewritten.
fn write_credentials(
    data_dir: &Path,
    old: Option<&Credentials>,
    new: &Credentials,
) -> Result<(), IdentityError> {
    for FileWrite { name, text } in credential_writes(old, new) {
        let path = data_dir.join(name);
        // Without `old` credentials, the caller may be a command that root runs. It must not read
        // an existing file, which the daemon could have replaced with a FIFO or a link.
        let is_stored =
            old.is_some() && fs::read_to_string(&path).is_ok_and(|stored| stored == text);
        if !is_stored {
            write_atomically(&path, text.as_bytes(), FILE_MODE)?;
        }
    }
    Ok(())
}

/// The new contents of a file in the data directory.
struct FileWrite {
    name: &'static str,
    text: String,
}

impl FileWrite {
    fn new(name: &'static str, text: String) -> Self {
        Self { name, text }
    }
}

/// Returns the writes that replace `old` with `new`, in order.
///
/// The credentials can be loaded after a crash at any point, because a key file keeps its old key
/// until the certificates have been replaced.
fn credential_writes(old: Option<&Credentials>, new: &Credentials) -> Vec<FileWrite> {
    fn ca_key(credentials: &Credentials) -> Option<&PrivateKey> {
        credentials.authority.as_deref().map(Authority::key)
    }

    let mut writes = Vec::new();
    let node_keys = both_keys_pem(&new.key, old.map(|old| &*old.key));
    writes.push(FileWrite::new(NODE_KEY_FILE, node_keys));
    if let Some(key) = ca_key(new) {
        let ca_keys = both_keys_pem(key, old.and_then(ca_key));
        writes.push(FileWrite::new(CA_KEY_FILE, ca_keys));
    }

    let trusted = new.trusted.iter().map(certificate_to_pem).collect();
    writes.push(FileWrite::new(CA_CERTIFICATE_FILE, trusted));

    let chain = [&new.certificate].into_iter().chain(&new.endorsements);
    let chain = chain.map(certificate_to_pem).collect();
    writes.push(FileWrite::new(NODE_CERTIFICATE_FILE, chain));

    // The old keys are no longer needed.
    writes.push(FileWrite::new(NODE_KEY_FILE, new.key.to_pem()));
    if let Some(key) = ca_key(new) {
        writes.push(FileWrite::new(CA_KEY_FILE, key.to_pem()));
    }

    writes
}

/// Encodes `new` in PEM format, followed by `old` if that is a different key.
fn both_keys_pem(new: &PrivateKey, old: Option<&PrivateKey>) -> String {
    let mut text = new.to_pem();
    if let Some(old) = old
        && old.hash() != new.hash()
    {
        text.push_str(&old.to_pem());
    }
    text
}

/// Writes the credentials, the member list and finally `node.toml`.
pub fn install(
    data_dir: &Path,
    record: &NodeRecord,
    credentials: &Credentials,
    members: &BTreeMap<NodeId, Peer>,
) -> Result<(), IdentityError> {
    // An interrupted `hamesh init` may have left the key of another CA.
    let ca_key = data_dir.join(CA_KEY_FILE);
    if_exists(fs::remove_file(&ca_key).map_err(file_error("remove", &ca_key)))?;

    write_credentials(data_dir, None, credentials)?;
    write_members(data_dir, members)?;
    write_record(data_dir, record)
}

/// Creates or replaces `node.toml`.
pub fn write_record(data_dir: &Path, record: &NodeRecord) -> Result<(), IdentityError> {
    write_toml(&data_dir.join(RECORD_FILE), &RecordFile::new(record))
}

/// Creates or replaces `members.toml`.
pub fn write_members(
    data_dir: &Path,
    members: &BTreeMap<NodeId, Peer>,
) -> Result<(), IdentityError> {
    let list = MembersFile {
        member: members
            .iter()
            .map(|(id, peer)| MemberEntry::new(*id, peer))
            .collect(),
    };
    write_toml(&data_dir.join(MEMBERS_FILE), &list)
}

/// Reads `members.toml`. The list is empty until the node that creates a cluster has started.
pub fn read_members(data_dir: &Path) -> Result<BTreeMap<NodeId, Peer>, IdentityError> {
    let path = data_dir.join(MEMBERS_FILE);
    let file: MembersFile = toml::from_str(&read(&path)?).map_err(corrupt(&path))?;

    let invalid = |id| {
        corrupt(&path)(format!(
            "the key of member {id} is not 64 hexadecimal digits"
        ))
    };
    file.member
        .iter()
        .map(|entry| entry.parse().ok_or_else(|| invalid(entry.id)))
        .collect()
}

/// Loads `node.key`, or creates it. Reusing the key lets the cluster recognise a retried join.
pub fn load_or_create_key(data_dir: &Path) -> Result<PrivateKey, IdentityError> {
    let path = data_dir.join(NODE_KEY_FILE);
    let stored = if_exists(read_keys(&path))?.unwrap_or_default();
    if let Some(key) = stored.into_iter().next() {
        return Ok(key);
    }

    let key = PrivateKey::generate()?;
    create_private_directory(data_dir).map_err(file_error("create", data_dir))?;
    write_atomically(&path, key.to_pem().as_bytes(), FILE_MODE)?;
    Ok(key)
}

/// Gives a node that is not a member a new key. The cluster revokes the old one if this node replaces
/// the member that its own interrupted join has added.
pub fn renew_key(data_dir: &Path) -> Result<(), IdentityError> {
    ensure_not_member(data_dir)?;

    let pem = PrivateKey::generate()?.to_pem();
    Ok(write_atomically(
        &data_dir.join(NODE_KEY_FILE),
        pem.as_bytes(),
        FILE_MODE,
    )?)
}

/// Returns the random ID for a new cluster.
pub fn generate_cluster_id() -> Result<ClusterId, AuthorityError> {
    let bytes = random::bytes().map_err(AuthorityError::Random)?;
    Ok(ClusterId(u128::from_be_bytes(bytes)))
}

/// Fails if `data_dir` already contains an identity.
pub fn ensure_not_member(data_dir: &Path) -> Result<(), IdentityError> {
    let Some(record) = read_record(data_dir)? else {
        return Ok(());
    };

    Err(IdentityError::AlreadyAMember {
        path: data_dir.into(),
        node: record.name,
        cluster: record.cluster_name,
    })
}

/// Reads all keys in a key file, which has two while its key is being replaced.
fn read_keys(path: &Path) -> Result<Vec<PrivateKey>, IdentityError> {
    let text = read_secret(path)?;
    let blocks = text.trim_end().split_inclusive("-----END PRIVATE KEY-----");
    blocks
        .map(|pem| PrivateKey::from_pem(pem).map_err(corrupt(path)))
        .collect()
}

/// Reads the key that matches `certificate` from `path`. `source` names the file of the
/// certificate in errors.
fn read_key_for(
    path: &Path,
    certificate: &[u8],
    source: &str,
) -> Result<PrivateKey, IdentityError> {
    let hash = key_hash(certificate).ok();
    let key = read_keys(path)?
        .into_iter()
        .find(|key| Some(key.hash()) == hash);
    key.ok_or_else(|| corrupt(path)(format!("no key matches the certificate in {source}")))
}

fn read_record(data_dir: &Path) -> Result<Option<NodeRecord>, IdentityError> {
    let path = data_dir.join(RECORD_FILE);
    let Some(text) = if_exists(read(&path))? else {
        return Ok(None);
    };

    let file: RecordFile = toml::from_str(&text).map_err(corrupt(&path))?;
    file.parse().map(Some).map_err(corrupt(&path))
}

/// Turns the error for a missing file into `None`.
fn if_exists<T>(result: Result<T, IdentityError>) -> Result<Option<T>, IdentityError> {
    match result {
        Err(IdentityError::File { cause, .. }) if cause.kind() == io::ErrorKind::NotFound => {
            Ok(None)
        }
        other => other.map(Some),
    }
}

/// Reads a file, and fails if other users have access to it.
fn read_secret(path: &Path) -> Result<String, IdentityError> {
    let metadata = fs::metadata(path).map_err(file_error("read", path))?;
    let mode = metadata.permissions().mode() & PERMISSION_BITS;
    if mode & SHARED_MODE_BITS != 0 {
        return Err(IdentityError::Exposed {
            path: path.into(),
            mode,
        });
    }

    read(path)
}

fn read(path: &Path) -> Result<String, IdentityError> {
    read_limited(path).map_err(file_error("read", path))
}

fn write_toml<T: Serialize>(path: &Path, value: &T) -> Result<(), IdentityError> {
    let text = toml::to_string(value).map_err(corrupt(path))?;
    Ok(write_atomically(path, text.as_bytes(), FILE_MODE)?)
}

fn file_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> IdentityError {
    move |cause| IdentityError::File {
        action,
        path: path.to_owned(),
        cause,
    }
}

/// Returns a function that reports its argument as damage to the file at `path`.
fn corrupt<E: ToString>(path: &Path) -> impl Fn(E) -> IdentityError {
    move |reason| IdentityError::Corrupt {
        path: path.to_owned(),
        reason: reason.to_string(),
    }
}

/// The format of `node.toml`. The cluster ID is a hexadecimal string because TOML integers have
/// only 63 bits.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RecordFile {
    id: u64,
    name: String,
    role: Role,
    cluster: String,
    cluster_name: String,
    log_origin: u64,
    epoch: u32,
    epoch_first_token: u64,
    /// SHA-256 of the other values. Without it, the peers would take a damaged epoch
    /// for a forced recovery.
    checksum: String,
}

impl RecordFile {
    fn new(record: &NodeRecord) -> Self {
        let mut file = Self {
            id: record.id.0,
            name: record.name.clone(),
            role: record.role,
            cluster: record.cluster.to_string(),
            cluster_name: record.cluster_name.clone(),
            log_origin: record.log_origin.0,
            epoch: record.epoch.counter,
            epoch_first_token: record.epoch.first_token,
            checksum: String::new(),
        };
        file.checksum = file.expected_checksum();
        file
    }

    fn expected_checksum(&self) -> String {
        let Self {
            id,
            name,
            role,
            cluster,
            cluster_name,
            log_origin,
            epoch,
            epoch_first_token,
            checksum: _,
        } = self;
        let values = format!(
            "{id}\n{name}\n{role}\n{cluster}\n{cluster_name}\n\
             {log_origin}\n{epoch}\n{epoch_first_token}"
        );
        to_hex(&sha256(values.as_bytes()))
    }

    fn parse(self) -> Result<NodeRecord, &'static str> {
        if self.checksum != self.expected_checksum() {
            return Err("the checksum does not match the contents");
        }

        let cluster = u128::from_str_radix(&self.cluster, 16)
            .map_err(|_| "the cluster ID is not hexadecimal")?;
        Ok(NodeRecord {
            id: NodeId(self.id),
            name: self.name,
            role: self.role,
            cluster: ClusterId(cluster),
            cluster_name: self.cluster_name,
            log_origin: LogOrigin(self.log_origin),
            epoch: ClusterEpoch {
                counter: self.epoch,
                first_token: self.epoch_first_token,
            },
        })
    }
}

/// The format of `members.toml`.
#[derive(Serialize, Deserialize)]
struct MembersFile {
    member: Vec<MemberEntry>,
}

/// A [`Peer`] in `members.toml`, with its key in hexadecimal.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct MemberEntry {
    id: u64,
    name: String,
    role: Role,
    address: MeshAddress,
    key: String,
    incarnation: u64,
}

impl MemberEntry {
    fn new(id: NodeId, peer: &Peer) -> Self {
        let key = to_hex(&peer.key);
        Self {
            id: id.0,
            name: peer.name.clone(),
            role: peer.role,
            address: peer.address.clone(),
            key,
            incarnation: peer.incarnation,
        }
    }

    /// Returns the member, or `None` if its key is not 64 hexadecimal digits.
    fn parse(&self) -> Option<(NodeId, Peer)> {
        let key = HEXLOWER_PERMISSIVE.decode(self.key.as_bytes()).ok()?;
        let peer = Peer {
            name: self.name.clone(),
            role: self.role,
            address: self.address.clone(),
            key: KeyHash::try_from(key).ok()?,
            incarnation: self.incarnation,
        };
        Some((NodeId(self.id), peer))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::authority::{node_of, role_of};
    use std::assert_matches;

    #[test]
    fn bootstrapped_identity_loads_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let created = Identity::bootstrap(dir.path(), "lb1", "edge").unwrap();
        let read = Identity::load(dir.path()).unwrap();
        assert_eq!(read.record, created.record);
        assert_eq!(
            read.credentials().key.hash(),
            created.credentials().key.hash()
        );
        assert_eq!(read.credentials().trusted, created.credentials().trusted);
        assert!(read.credentials().authority.is_some());
        assert!(read_members(dir.path()).unwrap().is_empty());
        for (name, mode) in [("node.key", 0o600), ("ca.key", 0o600), ("node.toml", 0o600)] {
            assert_eq!(
                fs::metadata(dir.path().join(name))
                    .unwrap()
                    .permissions()
                    .mode()
                    & 0o777,
                mode,
                "{name}"
            );
        }
    }

    /// The next and the previous release read these files. See tests/formats/README.md.
    #[test]
    fn golden_files_are_read_and_written_unchanged() {
        let golden = hamesh_testing::golden::directory();
        let record = read_record(&golden).unwrap().unwrap();
        let members = read_members(&golden).unwrap();

        let dir = tempfile::tempdir().unwrap();
        write_record(dir.path(), &record).unwrap();
        write_members(dir.path(), &members).unwrap();

        for name in [RECORD_FILE, MEMBERS_FILE] {
            let text = |directory: &Path| fs::read_to_string(directory.join(name)).unwrap();
            assert_eq!(text(dir.path()), text(&golden));
        }
    }

    #[test]
    fn flipped_bit_in_record_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let created = Identity::bootstrap(dir.path(), "lb1", "edge").unwrap();
        let path = dir.path().join(RECORD_FILE);
        let intact = fs::read(&path).unwrap();
        for position in 0..intact.len() {
            let mut damaged = intact.clone();
            damaged[position] ^= 1;
            fs::write(&path, damaged).unwrap();
            match read_record(dir.path()) {
                Ok(record) => assert_eq!(record.as_ref(), Some(&created.record), "byte {position}"),
                Err(error) => assert_matches!(
                    error,
                    IdentityError::Corrupt { .. },
                    "byte {position}: {error}"
                ),
            }
        }
    }

    #[test]
    fn second_bootstrap_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let created = Identity::bootstrap(dir.path(), "lb1", "edge").unwrap();
        let error = Identity::bootstrap(dir.path(), "lb1", "other").unwrap_err();
        assert!(
            error
                .to_string()
                .contains("belongs to node lb1 of cluster edge"),
            "{error}"
        );
        assert_eq!(Identity::load(dir.path()).unwrap().record, created.record);
    }

    #[test]
    fn group_readable_key_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        Identity::bootstrap(dir.path(), "lb1", "edge").unwrap();
        fs::set_permissions(
            dir.path().join("node.key"),
            fs::Permissions::from_mode(0o640),
        )
        .unwrap();
        let error = Identity::load(dir.path()).unwrap_err().to_string();
        assert!(
            error.contains("node.key") && error.contains("0640") && error.contains("chmod 600"),
            "{error}"
        );
    }

    #[test]
    fn certificate_for_other_key_is_refused() {
        let (one, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        Identity::bootstrap(one.path(), "lb1", "edge").unwrap();
        Identity::bootstrap(other.path(), "lb1", "edge").unwrap();
        fs::copy(other.path().join("node.key"), one.path().join("node.key")).unwrap();
        let error = Identity::load(one.path()).unwrap_err().to_string();
        assert!(
            error.contains("no key matches the certificate in node.pem"),
            "{error}"
        );
    }

    #[test]
    fn crash_during_update_leaves_old_or_new_credentials() {
        for completed in 0.. {
            let dir = tempfile::tempdir().unwrap();
            let identity = Identity::bootstrap(dir.path(), "lb1", "edge").unwrap();
            let old = identity.credentials();
            let authority = Arc::new(Authority::create(identity.record.cluster).unwrap());
            let key = Arc::new(PrivateKey::generate().unwrap());
            let new = Credentials {
                certificate: authority.sign_own(&key, NodeId(1), Role::Director).unwrap(),
                key,
                endorsements: Vec::new(),
                trusted: [old.trusted.clone(), vec![authority.certificate().clone()]].concat(),
                authority: Some(authority),
            };
            let writes = credential_writes(Some(&old), &new);
            for FileWrite { name, text } in &writes[..completed] {
                write_atomically(&dir.path().join(name), text.as_bytes(), FILE_MODE).unwrap();
            }
            let loaded = Identity::load(dir.path()).unwrap().credentials();
            assert_eq!(
                loaded
                    .authority
                    .as_ref()
                    .map(|authority| authority.certificate()),
                loaded.issuer()
            );
            if completed == writes.len() {
                assert_eq!(loaded.certificate, new.certificate);
                for name in ["node.key", "ca.key"] {
                    assert_eq!(
                        read_keys(&dir.path().join(name)).unwrap().len(),
                        1,
                        "the old key remains in {name}"
                    );
                }
                break;
            }
        }
    }

    #[test]
    fn unfinished_join_keeps_only_the_key() {
        let dir = tempfile::tempdir().unwrap();
        let key = load_or_create_key(dir.path()).unwrap();
        assert_matches!(
            Identity::load(dir.path()),
            Err(IdentityError::NotAMember(_))
        );
        assert_eq!(load_or_create_key(dir.path()).unwrap().hash(), key.hash());
    }

    #[test]
    fn certificate_identifies_node_and_cluster() {
        let cluster = ClusterId(0xabcd << 100);
        let authority = Authority::create(cluster).unwrap();
        let key = PrivateKey::generate().unwrap();
        let certificate = authority
            .sign(&key.signing_request().unwrap(), NodeId(7), Role::Witness)
            .unwrap();
        assert_eq!(node_of(&certificate, cluster).unwrap(), NodeId(7));
        assert_eq!(key_hash(&certificate).unwrap(), key.hash());
        assert_eq!(role_of(&certificate).unwrap(), Role::Witness);
        assert!(node_of(&certificate, ClusterId(1)).is_err());
        assert!(
            node_of(authority.certificate(), cluster).is_err(),
            "the CA certificate has no node name"
        );
    }
}
