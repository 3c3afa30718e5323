//! The files that a rollout writes: the node's record of the revisions, and `cluster.toml`.

use crate::host::privsep::{self, Request};
use hamesh_config::{ClusterFile, Config, SourceFile, witness_copy};
use hamesh_director::rollout::progress::Progress;
use hamesh_kernel::files::write_atomically;
use hamesh_mesh::pki::identity::REVISIONS_FILE;
use hamesh_model::digest::digest_of;
use hamesh_state::command::{ConfigDigest, Role};
use hamesh_state::state::Revisions;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::{fs, io};

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("hamesh.toml names no cluster.toml; set node.cluster")]
    NoClusterFile,
    #[error("cannot replace {0}: {1}")]
    Replace(PathBuf, io::Error),
    #[error(transparent)]
    Write(#[from] io::Error),
    #[error(transparent)]
    Encode(#[from] serde_json::Error),
}

/// The contents of `revisions.json` in the data directory.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Store {
    pub progress: Progress,
    /// By digest, in hexadecimal.
    texts: BTreeMap<String, String>,
}

impl Store {
    /// A node without a readable file starts again with the current revision.
    pub fn load(data_dir: &Path) -> Self {
        let path = data_dir.join(REVISIONS_FILE);
        let read = || -> io::Result<Self> { Ok(serde_json::from_slice(&fs::read(&path)?)?) };
        let mut store = read().unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(path = %path.display(), %error, "cannot read the stored revisions");
            }
            Self::default()
        });

        // A damaged text can still be a valid configuration.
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

    pub fn save(&self, data_dir: &Path) -> Result<(), StoreError> {
        let path = data_dir.join(REVISIONS_FILE);
        let json = serde_json::to_vec(self)?;
        Ok(write_atomically(&path, &json, 0o600)?)
    }

    pub fn text(&self, digest: ConfigDigest) -> Option<&String> {
        self.texts.get(&digest.to_string())
    }

    pub fn insert(&mut self, text: &str) {
        self.texts
            .insert(digest_of(text).to_string(), text.to_owned());
    }

    /// Keeps only the texts of `revisions`, and the text for a rollback.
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

    privsep::call(&Request::CheckClusterFile)
        .await
        .map_err(|error| StoreError::Replace(file.path.clone(), error))
}

/// Reads the text that is in `cluster.toml` now, and decodes it as a load does. Blocks.
fn read_cluster_file(file: &ClusterFile) -> io::Result<String> {
    let mut bytes = Vec::new();
    privsep::open_file(&file.path)?.read_to_end(&mut bytes)?;
    Ok(SourceFile::decode(&file.path, &bytes).text)
}

/// Makes `text` the node's `cluster.toml`. A previous file that is not among `revisions` is kept
/// beside it. Blocks.
pub fn write_cluster_file(
    config: &Config,
    text: &str,
    revisions: &Revisions,
) -> Result<(), StoreError> {
    let Some(file) = &config.cluster_file else {
        return if config.node.role == Role::Witness {
            Ok(())
        } else {
            Err(StoreError::NoClusterFile)
        };
    };

    let failed = |error| StoreError::Replace(file.path.clone(), error);
    let previous = read_cluster_file(file).map_err(failed)?;

    if config.node.role == Role::Witness {
        let path = witness_copy(&config.node, &previous);
        return Ok(write_atomically(&path, text.as_bytes(), 0o600)?);
    }
    if previous == text {
        return Ok(());
    }

    let digest = digest_of(&previous);
    let keeps_copy = revisions.iter().all(|revision| revision.digest != digest);
    let request = Request::WriteClusterFile {
        text: text.to_owned(),
        keeps_copy,
    };
    privsep::call_blocking::<()>(&request)
        .map(drop)
        .map_err(failed)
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
