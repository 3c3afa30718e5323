//! The backup of a director: one JSON file with its keys, its configuration and the replicated
//! state.

use crate::daemon::data_dir::DataDir;
use crate::daemon::recovery::{LastState, store_new_log};
use anyhow::{Context, Result, bail, ensure};
use hamesh_admin::status::recovery::import_state;
use hamesh_config::{Config, Disk, FileSource};
use hamesh_kernel::files::{PRIVATE_MODE, mode_of_copy, read_limited, write_atomically};
use hamesh_mesh::pki::identity::{self, FILE_MODE, FILES, Identity, RECORD_FILE};
use hamesh_node::cluster::timestamp;
use hamesh_raft::Store;
use hamesh_state::command::ClusterEpoch;
use hamesh_state::state::State;
use hamesh_trust::trusted_path;
use jiff::{Timestamp, Unit};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

/// The version of the file format. A file with any other version is refused.
const FORMAT: u32 = 1;
/// The permissions of a backup file, which contains private keys.
const BACKUP_MODE: u32 = 0o600;
/// The permissions of the directory in which a restored identity is validated.
const STAGING_MODE: u32 = 0o700;

/// The contents of a backup file.
#[derive(Serialize, Deserialize)]
pub struct Backup {
    format: u32,
    created: Timestamp,
    /// The name of the node.
    pub node: String,
    /// `hamesh.toml`.
    pub node_config: SavedFile,
    /// `cluster.toml`, if the node has one.
    pub cluster_config: Option<SavedFile>,
    /// The texts of the [`FILES`] that exist, by name.
    identity: BTreeMap<String, String>,
    /// The replicated state, as written by [`hamesh_admin::status::recovery::export_state`].
    state: String,
}

/// A configuration file in a backup.
#[derive(Serialize, Deserialize)]
pub struct SavedFile {
    pub text: String,
    /// The permission bits with which it is restored.
    pub mode: u32,
}

impl SavedFile {
    fn read(path: &Path) -> Result<Self> {
        Ok(Self {
            text: read_file(path)?,
            mode: mode_of_copy(path),
        })
    }
}

fn read_file(path: &Path) -> Result<String> {
    read_limited(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Reads the node's identity [`FILES`] from `data_dir`, and maps each file name to its contents.
/// Missing files are left out.
fn read_identity_files(data_dir: &DataDir) -> Result<BTreeMap<String, String>> {
    let mut texts = BTreeMap::new();
    for name in FILES {
        let path = data_dir.path().join(name);
        if path.exists() {
            texts.insert(name.to_owned(), read_file(&path)?);
        }
    }
    Ok(texts)
}

impl Backup {
    /// When the backup was made, as in `2026-03-01 14:30:05 UTC`.
    pub fn creation_time(&self) -> String {
        self.created.strftime("%F %T UTC").to_string()
    }

    /// Reads the node's files. `config` was loaded from `config_file`.
    pub fn collect(config_file: &Path, config: &Config, state: String) -> Result<Self> {
        let (record, identity) = DataDir::enter(&config.node.data_dir, |data_dir| {
            let record = Identity::load(data_dir.path())?.record;
            anyhow::Ok((record, read_identity_files(data_dir)?))
        })?;

        let (_, cluster_state) = import_state(&state)?;
        ensure!(
            cluster_state.members.contains_key(&record.id),
            "{} has not received the cluster's state yet. Wait until it has a quorum",
            record.name
        );

        let cluster_config = config.cluster_file.as_ref().map(|file| SavedFile {
            text: file.text.clone().unwrap_or_default(),
            mode: PRIVATE_MODE,
        });
        Ok(Self {
            format: FORMAT,
            created: timestamp::truncate(Timestamp::now(), Unit::Second),
            node: record.name,
            node_config: SavedFile::read(config_file)?,
            cluster_config,
            identity,
            state,
        })
    }

    /// Replaces `path` atomically with a file that only its owner can read.
    pub fn write(&self, path: &Path) -> Result<()> {
        // The rename would replace a device or a link such as /dev/stdout.
        let is_special = path
            .symlink_metadata()
            .is_ok_and(|existing| !existing.is_file());
        ensure!(
            !is_special,
            "cannot write the backup to {}, which is not a regular file. Give the name of a file",
            path.display()
        );

        let path = trusted_path::resolve_new(path)
            .with_context(|| format!("cannot write {}", path.display()))?;
        let json = serde_json::to_vec_pretty(self)?;
        write_atomically(&path, &json, BACKUP_MODE)?;

        // `read` would refuse the file, but only when it is needed.
        if let Err(error) = trusted_path::resolve_unwritable(&path) {
            fs::remove_file(&path).ok();
            bail!("cannot keep a backup in {}: {error}", path.display());
        }
        Ok(())
    }

    /// Reads a backup, and checks its format and its replicated state.
    pub fn read(path: &Path) -> Result<Self> {
        let text = Disk
            .read_to_string(path)
            .with_context(|| format!("cannot read {}", path.display()))?;

        let parse = || -> Result<Self> {
            let backup: Self = serde_json::from_str(&text)?;
            ensure!(
                backup.format == FORMAT,
                "it has format {}, and this version reads {FORMAT}",
                backup.format
            );
            import_state(&backup.state)?;
            Ok(backup)
        };

        parse().with_context(|| {
            format!(
                "{} is not a usable file from `hamesh backup`",
                path.display()
            )
        })
    }

    /// The replicated state at the time of the backup.
    pub fn cluster_state(&self) -> Result<State> {
        let (_, state) = import_state(&self.state)?;
        Ok(state)
    }

    /// The names of the members at the time of the backup.
    pub fn members(&self) -> Result<BTreeSet<String>> {
        let members = self.cluster_state()?.members;
        Ok(members.into_values().map(|member| member.name).collect())
    }

    /// Creates the node in `data_dir` as the only voter of a new epoch, without the `excluded`
    /// members. An interrupted call can be repeated.
    pub fn restore(&self, data_dir: &DataDir, excluded: &BTreeSet<String>) -> Result<ClusterEpoch> {
        let data_dir = data_dir.path();
        identity::ensure_not_member(data_dir)?;
        ensure!(
            Timestamp::now() >= self.created,
            "the backup is from {}, which is in the future. Set this host's clock, because \
             fencing tokens depend on it",
            self.creation_time()
        );

        let record = self.validate_identity(data_dir)?;

        let (index, state) = import_state(&self.state)?;
        let (epoch, mut state) = LastState { index, state }.continued(&record, excluded)?;
        state.mark_as_restored();

        // `store_new_log` writes the record, with the new epoch.
        self.write_identity(data_dir, Some(RECORD_FILE))?;
        store_new_log(data_dir, &Store::open(data_dir)?, &record, epoch, state)?;
        Ok(epoch)
    }

    /// Loads the identity from a temporary subdirectory of `data_dir`, and returns its record. The
    /// record file therefore never appears in `data_dir` itself with the old epoch.
    fn validate_identity(&self, data_dir: &Path) -> Result<identity::NodeRecord> {
        let staging = data_dir.join("restoring");
        let created = DirBuilder::new()
            .recursive(true)
            .mode(STAGING_MODE)
            .create(&staging);
        created.with_context(|| format!("cannot create {}", staging.display()))?;

        let record = self
            .write_identity(&staging, None)
            .and_then(|()| Ok(Identity::load(&staging)?.record));
        fs::remove_dir_all(&staging)
            .with_context(|| format!("cannot remove {}", staging.display()))?;
        record.context("the backup is damaged")
    }

    /// Writes the identity's files to `directory`, other than the one named `except`.
    fn write_identity(&self, directory: &Path, except: Option<&str>) -> Result<()> {
        for name in FILES {
            if Some(name) != except
                && let Some(text) = self.identity.get(name)
            {
                write_atomically(&directory.join(name), text.as_bytes(), FILE_MODE)?;
            }
        }
        Ok(())
    }
}
