//! A copy of everything that a configuration was loaded from.
//!
//! The supervisor loads the configuration as root, and passes the snapshot to the daemon. Both then
//! have the same configuration, even if the daemon is not permitted to read the files, or if they
//! have changed in the meantime.
//!
//! [`ConfigSnapshot`] is a [`FileSource`] that forwards each query to [`Disk`] once and records the
//! result. A later load from the same snapshot receives the recorded results.

use super::diagnostic::ConfigErrors;
use super::interfaces::InterfaceAddress;
use super::load::{ClusterSource, Loader, locate_cluster_file};
use super::schema::Config;
use super::sections::leases_differ;
use super::source::{Disk, FileKind, FileSource, SourceFile};
use hamesh_model::serial_error::SerialError;
use hamesh_state::codec::{decode_unversioned, encode_unversioned};
use hamesh_state::mutex::lock;
use hamesh_trust::program::ProgramError;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// The files and host properties behind one configuration. Clones share them.
#[derive(Clone, Serialize, Deserialize)]
pub struct ConfigSnapshot {
    /// The path of `hamesh.toml`.
    node_file: OsString,
    /// The text to use instead of the contents of `cluster.toml`.
    cluster_text: Option<String>,
    /// The result of each query so far, encoded with [`encode_unversioned`].
    results: Arc<Mutex<BTreeMap<Query, Arc<ByteBuf>>>>,
    /// Maps the path of a file that the snapshot lacks to the path to read instead.
    #[serde(skip)]
    locate: Option<fn(&Path) -> PathBuf>,
}

/// A call of a [`FileSource`] method, with its arguments.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Query {
    Read(OsString),
    /// The path and the limit in bytes.
    ReadStart(OsString, usize),
    Kind(OsString),
    Exposed(OsString),
    List(OsString),
    Canonical(OsString),
    HostName,
    Variable(String),
    UserExists(String),
    /// The `name`, `user` and `protect_root` of [`FileSource::find_program`].
    Program(String, Option<String>, bool),
    Addresses,
}

impl ConfigSnapshot {
    /// Creates an empty snapshot for the `hamesh.toml` at `node_file`.
    ///
    /// `cluster_text`, if given, replaces the contents of `cluster.toml`.
    pub fn new(node_file: &Path, cluster_text: Option<String>) -> Self {
        Self {
            node_file: node_file.into(),
            cluster_text,
            results: Arc::default(),
            locate: None,
        }
    }

    /// Loads the configuration in the supervisor, which fills the snapshot.
    ///
    /// This reads every file that a replacement text names, so check its
    /// [privileged items](crate::PrivilegedItem) first. A witness uses only its own `cluster.toml`
    /// here, and never a revision of it.
    pub fn load_privileged(&self) -> Result<Config, ConfigErrors> {
        let source = match &self.cluster_text {
            Some(text) if matches!(self.locate_cluster_file(), Ok(Some(_))) => {
                ClusterSource::Text(text)
            }
            Some(_) | None => ClusterSource::File,
        };

        self.load(source)
    }

    /// Finds the `cluster.toml` that [`Self::load_privileged`] replaces with a text. Returns `None`
    /// if it would ignore the text.
    pub fn locate_cluster_file(&self) -> Result<Option<PathBuf>, ConfigErrors> {
        locate_cluster_file(self.clone(), Path::new(&self.node_file))
    }

    /// Loads the configuration in the daemon. A file that the snapshot lacks is read from the path
    /// that `locate` returns.
    pub fn load_unprivileged(&self, locate: fn(&Path) -> PathBuf) -> Result<Config, ConfigErrors> {
        let source = self
            .cluster_text
            .as_deref()
            .map_or(ClusterSource::FileOrCopy, ClusterSource::Text);
        let snapshot = Self {
            locate: Some(locate),
            ..self.clone()
        };

        snapshot.load(source)
    }

    fn load(&self, source: ClusterSource<'_>) -> Result<Config, ConfigErrors> {
        Loader::new(Path::new(&self.node_file))
            .files(self.clone())
            .cluster_source(source)
            .load()
    }

    /// Returns a file whose contents have changed since the load, if there is one.
    /// `cluster_file` is the path of `cluster.toml`.
    ///
    /// This reads the files again, so it can block.
    pub fn find_edited_file(&self, cluster_file: Option<&Path>) -> Option<FileEdit> {
        let reads = self.recorded_reads();

        if let Some(path) = cluster_file
            && let Some(text) = &self.cluster_text
            && let Some(edit) = find_edit(path, text.as_bytes())
        {
            return Some(edit);
        }

        for (path, encoded) in reads {
            // Skip the files that could not be read during the load.
            let Ok(Ok::<&[u8], SerialError>(loaded)) = decode_unversioned(&encoded) else {
                continue;
            };
            if let Some(edit) = find_edit(&path, loaded) {
                return Some(edit);
            }
        }

        None
    }

    /// Whether the user lacked the permission to read one of the files.
    pub fn has_denied_read(&self) -> bool {
        self.recorded_reads().iter().any(|(_, encoded)| {
            let Ok(Err::<&[u8], SerialError>(error)) = decode_unversioned(encoded) else {
                return false;
            };
            io::Error::from(error).kind() == io::ErrorKind::PermissionDenied
        })
    }

    /// Returns the encoded result of each [`FileSource::read`].
    fn recorded_reads(&self) -> Vec<(PathBuf, Arc<ByteBuf>)> {
        let results = lock(&self.results);

        let mut reads = Vec::new();
        for (query, result) in results.iter() {
            if let Query::Read(path) = query {
                reads.push((PathBuf::from(path), result.clone()));
            }
        }

        reads
    }

    /// Returns the recorded result of `query`, or else calls `look_up` and records its result.
    fn cached<T: Serialize + DeserializeOwned>(
        &self,
        query: Query,
        look_up: impl FnOnce() -> T,
    ) -> T {
        let mut results = lock(&self.results);
        if let Some(bytes) = results.get(&query)
            && let Ok(result) = decode_unversioned(bytes)
        {
            return result;
        }

        let result = look_up();
        if let Ok(bytes) = encode_unversioned(&result) {
            results.insert(query, Arc::new(bytes.into()));
        }

        result
    }

    /// Like [`Self::cached`], but converts the [`io::Error`], which cannot be serialised.
    fn cached_read(
        &self,
        query: Query,
        read: impl FnOnce() -> io::Result<Vec<u8>>,
    ) -> io::Result<Vec<u8>> {
        let bytes = self.cached(query, || match read() {
            Ok(bytes) => Ok(ByteBuf::from(bytes)),
            Err(error) => Err(SerialError::from(&error)),
        })?;
        Ok(bytes.into_vec())
    }
}

/// A change of a file since the configuration was loaded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileEdit {
    /// The file, which has another text or has become unreadable.
    pub path: PathBuf,
    /// Whether its `[lease]` section has changed.
    pub changes_lease: bool,
}

/// Compares the file at `path` with its `loaded` contents.
fn find_edit(path: &Path, loaded: &[u8]) -> Option<FileEdit> {
    // A FIFO or a device cannot be read again.
    if Disk.kind(path) == Some(FileKind::Other) {
        return None;
    }

    let edit = |changes_lease| FileEdit {
        path: path.to_owned(),
        changes_lease,
    };
    let Ok(now) = Disk.read(path) else {
        return Some(edit(false));
    };
    if now == loaded {
        return None;
    }

    let old = SourceFile::decode(path, loaded);
    let new = SourceFile::decode(path, &now);
    (old != new).then(|| edit(leases_differ(&old.text, &new.text)))
}

impl FileSource for ConfigSnapshot {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let locate = self.locate.unwrap_or(Path::to_path_buf);
        self.cached_read(Query::Read(path.into()), || Disk.read(&locate(path)))
    }

    fn read_start(&self, path: &Path, limit: usize) -> io::Result<Vec<u8>> {
        self.cached_read(Query::ReadStart(path.into(), limit), || {
            Disk.read_start(path, limit)
        })
    }

    fn kind(&self, path: &Path) -> Option<FileKind> {
        self.cached(Query::Kind(path.into()), || Disk.kind(path))
    }

    fn is_exposed(&self, path: &Path) -> bool {
        self.cached(Query::Exposed(path.into()), || Disk.is_exposed(path))
    }

    fn list(&self, directory: &Path) -> Vec<OsString> {
        self.cached(Query::List(directory.into()), || Disk.list(directory))
    }

    fn canonical(&self, path: &Path) -> PathBuf {
        self.cached(Query::Canonical(path.into()), || {
            Disk.canonical(path).into_os_string()
        })
        .into()
    }

    fn short_host_name(&self) -> String {
        self.cached(Query::HostName, || Disk.short_host_name())
    }

    fn env_var(&self, name: &str) -> Option<String> {
        self.cached(Query::Variable(name.into()), || Disk.env_var(name))
    }

    fn user_exists(&self, name: &str) -> bool {
        self.cached(Query::UserExists(name.into()), || Disk.user_exists(name))
    }

    fn find_program(
        &self,
        name: &str,
        user: Option<&str>,
        protect_root: bool,
    ) -> Result<PathBuf, ProgramError> {
        let query = Query::Program(name.into(), user.map(Into::into), protect_root);
        self.cached(query, || Disk.find_program(name, user, protect_root))
    }

    fn interface_addresses(&self) -> Vec<InterfaceAddress> {
        self.cached(Query::Addresses, || Disk.interface_addresses())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn snapshot_detects_edits_and_outlasts_the_files() {
        let dir = tempfile::tempdir().unwrap();
        let node_file = dir.path().join("hamesh.toml");
        fs::write(
            &node_file,
            "[node]\nname = 'lb1'\nlisten = '192.0.2.1:7112'\nkeepalived_config = 'k.conf'",
        )
        .unwrap();
        fs::write(dir.path().join("k.conf"), "include *.vrrp\n").unwrap();
        let instance = "vrrp_instance web {\ninterface eth0\nvirtual_router_id 1\nnotify_master /bin/true\n\
                        notify_backup /no/such/script\nvirtual_ipaddress {\n203.0.113.10/24\n}\n}\n";
        fs::write(dir.path().join("web.vrrp"), instance).unwrap();

        let snapshot = ConfigSnapshot::new(&node_file, None);
        let original = snapshot.load_privileged().unwrap();
        assert!(original.instances.contains_key("web"));
        let copy: ConfigSnapshot =
            decode_unversioned(&encode_unversioned(&snapshot).unwrap()).unwrap();
        assert_eq!(snapshot.find_edited_file(None), None);
        fs::write(dir.path().join("web.vrrp"), "").unwrap();
        assert_eq!(
            snapshot.find_edited_file(None).map(|edit| edit.path),
            Some(dir.path().join("web.vrrp"))
        );
        drop(dir);
        assert_eq!(copy.load_unprivileged(Path::to_path_buf).unwrap(), original);
    }
}
