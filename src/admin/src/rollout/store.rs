//! Reads and writes the files that a rollout changes on this node.
//!
//! A *revision* is one version of `cluster.toml`. The replicated state holds only its digest, so
//! each node keeps the contents, or *text*, in its [`Store`]. [`write_cluster_file`] saves the text
//! of an installed revision where the next start will load it.

use hamesh_config::{ClusterFile, Config, SourceFile, witness_copy};
use hamesh_director::rollout::progress::Progress;
use hamesh_kernel::files::write_atomically;
use hamesh_mesh::pki::identity::REVISIONS_FILE;
use hamesh_model::digest::digest_of;
use hamesh_node::host::privsep::{self, Request};
use hamesh_state::command::{ConfigDigest, Role};
use hamesh_state::state::Revisions;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The permissions of the files that are written to the data directory: owner only.
const FILE_MODE: u32 = 0o600;
/// The longest text that fits into a request to the supervisor, with room for its other fields.
const MAX_RESTORABLE_BYTES: usize = privsep::MAX_REQUEST_BYTES as usize - 1024;

/// The reason why the [`Store`] or `cluster.toml` cannot be written.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("hamesh.toml names no cluster.toml; set node.cluster, or use `hamesh config merge`")]
    NoClusterFile,
    #[error("cannot replace {0}: {1}")]
    Replace(PathBuf, io::Error),
    #[error(
        "its cluster.toml is too large to be restored by a rollback. Copy the file to each node \
         and run `hamesh reload`"
    )]
    TooLarge,
    #[error(transparent)]
    Write(#[from] io::Error),
    #[error(transparent)]
    Encode(#[from] serde_json::Error),
}

/// This node's persistent record of the revisions: `revisions.json` in the data directory.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Store {
    /// Which revision this node has installed, and which text a rollback would restore.
    pub progress: Progress,
    /// The texts of `cluster.toml`, by their digest in hexadecimal.
    texts: BTreeMap<String, String>,
}

impl Store {
    /// Loads the store from `data_dir`, without the texts that do not match their digest.
    ///
    /// A missing or unreadable file yields an empty store. The node then installs the cluster's
    /// current revision again.
    pub fn load(data_dir: &Path) -> Self {
        let path = data_dir.join(REVISIONS_FILE);
        let mut store = Self::read(&path).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(path = %path.display(), %error, "cannot read the stored revisions");
            }
            Self::default()
        });

        // A damaged text might still parse, so only its digest reveals the damage.
        let damaged = store
            .texts
            .extract_if(.., |digest, text| digest_of(text).to_string() != *digest);
        for (digest, _) in damaged {
            tracing::warn!(
                path = %path.display(),
                digest,
                "discarding a damaged configuration text"
            );
        }

        store
    }

    fn read(path: &Path) -> io::Result<Self> {
        let json = fs::read(path)?;
        Ok(serde_json::from_slice(&json)?)
    }

    /// Replaces the file in `data_dir` atomically. Blocks.
    pub fn save(&self, data_dir: &Path) -> Result<(), StoreError> {
        let path = data_dir.join(REVISIONS_FILE);
        let json = serde_json::to_vec(self)?;
        Ok(write_atomically(&path, &json, FILE_MODE)?)
    }

    /// Returns the stored text that has this `digest`.
    pub fn text(&self, digest: ConfigDigest) -> Option<&String> {
        self.texts.get(&digest.to_string())
    }

    /// Adds `text` under its digest. The file is unchanged until [`Self::save`].
    pub fn insert(&mut self, text: &str) {
        self.texts
            .insert(digest_of(text).to_string(), text.to_owned());
    }

    /// Discards all texts except those of `revisions` and the one that a rollback would restore.
    pub fn prune(&mut self, revisions: &Revisions) {
        let needed = revisions
            .iter()
            .map(|revision| revision.digest)
            .chain(self.progress.undo.map(|undo| undo.replaced))
            .map(|digest| digest.to_string())
            .collect::<Vec<_>>();

        self.texts.retain(|digest, _| needed.contains(digest));
    }
}

/// Succeeds if the supervisor is permitted to replace this director's `cluster.toml`.
pub async fn check_writable(config: &Config) -> Result<(), StoreError> {
    let file = config
        .cluster_file
        .as_ref()
        .ok_or(StoreError::NoClusterFile)?;

    privsep::call(Request::CheckClusterFile)
        .await
        .map_err(|error| StoreError::Replace(file.path.clone(), error))
}

/// Succeeds if the supervisor would accept the running text again, as a rollback requires.
pub fn check_restorable(config: &Config) -> Result<(), StoreError> {
    let length = config.cluster_text().map_or(0, str::len);
    if length > MAX_RESTORABLE_BYTES {
        return Err(StoreError::TooLarge);
    }
    Ok(())
}

/// Saves `text` as this node's `cluster.toml`. Blocks.
///
/// On a director, the supervisor replaces the file. A witness may write only to its data directory,
/// so it saves a copy there; see [`witness_copy`].
pub fn write_cluster_file(
    config: &Config,
    text: &str,
    revisions: &Revisions,
) -> Result<(), StoreError> {
    match (&config.cluster_file, config.node.role) {
        (Some(file), Role::Director) => replace_cluster_file(file, text, revisions),
        (Some(file), Role::Witness) => {
            let path = witness_copy(&config.node, &read_cluster_file(file)?);
            Ok(write_atomically(&path, text.as_bytes(), FILE_MODE)?)
        }
        (None, Role::Director) => Err(StoreError::NoClusterFile),
        (None, Role::Witness) => Ok(()),
    }
}

/// Requests the supervisor to replace a director's `file`, unless it already contains `text`.
fn replace_cluster_file(
    file: &ClusterFile,
    text: &str,
    revisions: &Revisions,
) -> Result<(), StoreError> {
    let previous = read_cluster_file(file)?;
    if previous == text {
        return Ok(());
    }

    // A file that matches no revision was edited locally. Keep a copy, so the edit is not lost.
    let digest = digest_of(&previous);
    let keeps_copy = revisions.iter().all(|revision| revision.digest != digest);
    let request = |reply| Request::WriteClusterFile {
        text: text.to_owned(),
        keeps_copy,
        reply,
    };
    privsep::call_blocking(request).map_err(|error| StoreError::Replace(file.path.clone(), error))
}

/// Reads the `cluster.toml` that is about to be replaced, and decodes it as the configuration
/// loader does. Blocks.
fn read_cluster_file(file: &ClusterFile) -> Result<String, StoreError> {
    let mut bytes = Vec::new();
    privsep::open_file(&file.path)
        .and_then(|mut opened| opened.read_to_end(&mut bytes))
        .map_err(|error| StoreError::Replace(file.path.clone(), error))?;

    Ok(SourceFile::decode(&file.path, &bytes).text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_text_is_not_loaded() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = Store::default();
        store.insert("vrid = 51");
        store.insert("vrid = 7");
        store.save(dir.path()).unwrap();

        let path = dir.path().join(REVISIONS_FILE);
        fs::write(
            &path,
            fs::read_to_string(&path)
                .unwrap()
                .replace("vrid = 51", "vrid = 53"),
        )
        .unwrap();
        let loaded = Store::load(dir.path());
        assert_eq!(loaded.text(digest_of("vrid = 51")), None);
        assert!(loaded.text(digest_of("vrid = 7")).is_some());
    }
}
