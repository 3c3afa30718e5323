//! The backup of a director: one JSON file with its keys, its configuration and the replicated
//! state.

use crate::admin::status::recovery::import_state;
use crate::process::daemon::recovery::{LastState, store_new_log};
use anyhow::{Context, Result, ensure};
use chrono::{DateTime, SubsecRound, Utc};
use hamesh_config::Config;
use hamesh_kernel::files::write_atomically;
use hamesh_mesh::pki::identity::{self, FILE_MODE, FILES, Identity, RECORD_FILE};
use hamesh_raft::Store;
use hamesh_state::command::ClusterEpoch;
use hamesh_state::state::State;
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
    pub created: DateTime<Utc>,
    /// The name of the node.
    pub node: String,
    /// The text of `hamesh.toml`.
    pub node_config: String,
    /// The text of `cluster.toml`, if the node has one.
    pub cluster_config: Option<String>,
    /// The texts of the [`FILES`] that exist, by name.
    identity: BTreeMap<String, String>,
    /// The replicated state, as written by [`crate::admin::status::recovery::export_state`].
    state: String,
}

impl Backup {
    /// Reads the node's files. `config` was loaded from `config_file`.
    pub fn collect(config_file: &Path, config: &Config, state: String) -> Result<Self> {
        let read = |path: &Path| {
            fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
        };

        let record = Identity::load(&config.node.data_dir)?.record;
        let (_, cluster_state) = import_state(&state)?;
        ensure!(
            cluster_state.members.contains_key(&record.id),
            "{} has not received the cluster's state yet. Wait until it has a quorum",
            record.name
        );

        let created = Utc::now().trunc_subsecs(0);
        let node_config = read(config_file)?;

        let mut identity = BTreeMap::new();
        for name in FILES {
            let path = config.node.data_dir.join(name);
            if path.exists() {
                identity.insert(name.to_owned(), read(&path)?);
            }
        }

        Ok(Self {
            format: FORMAT,
            created,
            node: record.name,
            node_config,
            cluster_config: config
                .cluster_file
                .as_ref()
                .and_then(|file| file.text.clone()),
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

        let json = serde_json::to_vec_pretty(self)?;
        Ok(write_atomically(path, &json, BACKUP_MODE)?)
    }

    /// Reads a backup, and checks its format and its replicated state.
    pub fn read(path: &Path) -> Result<Self> {
        let bytes = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;

        let parse = || -> Result<Self> {
            let backup: Self = serde_json::from_slice(&bytes)?;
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
    pub fn restore(&self, data_dir: &Path, excluded: &BTreeSet<String>) -> Result<ClusterEpoch> {
        identity::ensure_not_member(data_dir)?;
        ensure!(
            Utc::now() >= self.created,
            "the backup is from {}, which is in the future. Set this host's clock, because \
             fencing tokens depend on it",
            self.created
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
