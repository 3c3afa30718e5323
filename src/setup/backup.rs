//! The backup of a director: one JSON file with its keys, its configuration and the replicated
//! state.

use crate::api::recovery::import_state;
use crate::config::Config;
use crate::daemon::recovery::{LastState, begin_epoch};
use crate::kernel::files::write_atomically;
use crate::mesh::pki::identity::{self, FILES, Identity, RECORD_FILE};
use anyhow::{Context, Result, ensure};
use chrono::{DateTime, SubsecRound, Utc};
use hamesh_raft::Store;
use hamesh_raft::command::ClusterEpoch;
use hamesh_raft::state::State;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

const FORMAT: u32 = 1;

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
    /// See [`crate::api::recovery::export_state`].
    state: String,
}

impl Backup {
    /// Reads the node's files. `config` was loaded from `config_file`.
    pub fn collect(config_file: &Path, config: &Config, state: String) -> Result<Self> {
        let read = |path: &Path| {
            fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
        };
        let record = Identity::load(&config.node.data_dir)?.record;
        ensure!(
            import_state(&state)?.1.members.contains_key(&record.id),
            "{} has not received the cluster's state yet. Wait until it has a quorum",
            record.name
        );
        let paths = FILES
            .into_iter()
            .map(|(name, _)| (name, config.node.data_dir.join(name)));
        let identity = paths
            .filter(|(_, path)| path.exists())
            .map(|(name, path)| Ok((name.to_owned(), read(&path)?)));
        Ok(Self {
            format: FORMAT,
            created: Utc::now().trunc_subsecs(0),
            node: record.name,
            node_config: read(config_file)?,
            cluster_config: config
                .cluster_file
                .as_ref()
                .and_then(|file| file.text.clone()),
            identity: identity.collect::<Result<_>>()?,
            state,
        })
    }

    /// Replaces `path` atomically with a file that only its owner can read.
    pub fn write(&self, path: &Path) -> Result<()> {
        // The rename would replace a device or a link such as /dev/stdout.
        ensure!(
            !path
                .symlink_metadata()
                .is_ok_and(|existing| !existing.is_file()),
            "cannot write the backup to {}, which is not a regular file. Give the name of a file",
            path.display()
        );
        Ok(write_atomically(
            path,
            &serde_json::to_vec_pretty(self)?,
            0o600,
        )?)
    }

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

    /// The names of the members at the time of the backup.
    pub fn members(&self) -> Result<BTreeSet<String>> {
        Ok(self
            .cluster_state()?
            .members
            .into_values()
            .map(|member| member.name)
            .collect())
    }

    /// Creates the node in `data_dir` as the only voter of a new epoch. An interrupted call can be
    /// repeated.
    pub fn restore(&self, data_dir: &Path, excluded: &BTreeSet<String>) -> Result<ClusterEpoch> {
        identity::ensure_not_member(data_dir)?;
        ensure!(
            Utc::now() >= self.created,
            "the backup is from {}, which is in the future. Set this host's clock, because fencing tokens depend on it",
            self.created
        );
        // The identity is validated in a subdirectory, so that `node.toml` never appears here with
        // the old epoch.
        let staging = data_dir.join("restoring");
        let created = DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&staging);
        created.with_context(|| format!("cannot create {}", staging.display()))?;
        let record = self
            .write_identity(&staging, None)
            .and_then(|()| Ok(Identity::load(&staging)?.record));
        fs::remove_dir_all(&staging)
            .with_context(|| format!("cannot remove {}", staging.display()))?;
        let record = record.context("the backup is damaged")?;

        self.write_identity(data_dir, Some(RECORD_FILE))?;
        let (index, state) = import_state(&self.state)?;
        begin_epoch(
            data_dir,
            &Store::open(data_dir)?,
            &record,
            &LastState { index, state },
            excluded,
        )
    }

    /// The replicated state at the time of the backup.
    pub fn cluster_state(&self) -> Result<State> {
        Ok(import_state(&self.state)?.1)
    }

    fn write_identity(&self, directory: &Path, except: Option<&str>) -> Result<()> {
        for (name, mode) in FILES.into_iter().filter(|(name, _)| Some(*name) != except) {
            if let Some(text) = self.identity.get(name) {
                write_atomically(&directory.join(name), text.as_bytes(), mode)?;
            }
        }
        Ok(())
    }
}
