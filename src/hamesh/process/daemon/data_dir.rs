//! Checks the data directory at startup, and maintains its marker files.

use super::error::DaemonError;
use crate::cluster::certificate;
use anyhow::{Context, Result, anyhow, ensure};
use hamesh_config::NodeConfig;
use hamesh_kernel::files::{create_private_directory, write_atomically};
use hamesh_mesh::pki::identity::{Identity, NodeRecord, RECORD_FILE, read_members};
use hamesh_raft::{Store, StoreError, store};
use hamesh_state::command::NodeId;
use hamesh_state::{LogFault, LogStatus};
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// Exists from `hamesh init` until the first log entries are written.
const BOOTSTRAP_MARKER: &str = "bootstrap";
/// Contains the reason why the cluster refused this directory for good, for example as a clone.
const REFUSED_MARKER: &str = "refused";
/// Makes a stopping daemon remove its node from the cluster. The daemon deletes it if that
/// succeeds.
const LEAVE_MARKER: &str = "leave";
/// A corrupt Raft log is kept under this name.
const DAMAGED_LOG: &str = "raft.redb.damaged";
const FIRST_MEMBER: NodeId = NodeId(1);

/// Makes the next start create a new cluster.
pub fn request_bootstrap(data_dir: &Path) -> Result<()> {
    create_private_directory(data_dir)
        .with_context(|| format!("cannot create {}", data_dir.display()))?;

    let marker = data_dir.join(BOOTSTRAP_MARKER);
    Ok(write_atomically(&marker, b"", 0o600)?)
}

/// A node that has joined ignores the marker of an interrupted `hamesh init`.
pub(super) fn needs_bootstrap(data_dir: &Path, node: NodeId) -> bool {
    node == FIRST_MEMBER && data_dir.join(BOOTSTRAP_MARKER).exists()
}

pub(super) fn finish_bootstrap(data_dir: &Path) -> Result<()> {
    let marker = data_dir.join(BOOTSTRAP_MARKER);
    fs::remove_file(&marker).with_context(|| format!("cannot remove {}", marker.display()))
}

/// Calls `stop_daemon`, and makes that stop remove the node from its cluster. Returns whether it
/// was removed.
pub fn leave_during(data_dir: &Path, stop_daemon: impl FnOnce() -> Result<()>) -> Result<bool> {
    write_atomically(&data_dir.join(LEAVE_MARKER), b"", 0o600)?;
    let stopped = stop_daemon();
    let was_removed = !is_leaving(data_dir);
    clear_leave_marker(data_dir);
    stopped.map(|()| was_removed)
}

pub(super) fn is_leaving(data_dir: &Path) -> bool {
    data_dir.join(LEAVE_MARKER).exists()
}

pub(super) fn clear_leave_marker(data_dir: &Path) {
    fs::remove_file(data_dir.join(LEAVE_MARKER)).ok();
}

/// Moves all files except `kept` into the subdirectory `name`, so that the host can become a new
/// node. Returns its path.
pub fn archive(data_dir: &Path, name: &str, kept: &str) -> Result<PathBuf> {
    let archive = data_dir.join(name);
    let move_files = || -> io::Result<()> {
        fs::create_dir_all(&archive)?;
        let mut entries = fs::read_dir(data_dir)?.collect::<io::Result<Vec<_>>>()?;
        entries.retain(|entry| entry.file_name() != kept && entry.path().is_file());

        for entry in entries {
            fs::rename(entry.path(), archive.join(entry.file_name()))?;
        }
        Ok(())
    };

    move_files()
        .with_context(|| format!("cannot move the node's files to {}", archive.display()))?;
    Ok(archive)
}

pub(super) fn load_identity(node: &NodeConfig) -> Result<Identity> {
    let identity = Identity::load(&node.data_dir)?;
    ensure!(
        identity.record.name == node.name,
        DaemonError::Unusable(anyhow!(
            "node.name is {}, but {} belongs to {}. Restore the name, or remove the node and \
             join it under the new name",
            node.name,
            node.data_dir.display(),
            identity.record.name
        ))
    );

    certificate::renew_at_start(&identity, &node.data_dir);
    Ok(identity)
}

/// Opens the Raft store. Sets a corrupt file aside, and discards a log that the node has finished
/// with.
pub(super) fn open_store(data_dir: &Path, record: &NodeRecord) -> Result<Store> {
    if let Some(refusal) = read_refusal(data_dir) {
        return Err(refusal.into());
    }

    let damaged = data_dir.join(DAMAGED_LOG);
    let store = match Store::open(data_dir) {
        Err(error @ StoreError::Corrupt { .. }) => {
            tracing::error!(%error, "the Raft log is damaged; setting it aside");
            Store::set_aside(data_dir, &damaged)?;
            Store::open(data_dir)?
        }
        opened => opened?,
    };

    // The store of a node that has just been created is empty too.
    if store.incarnation() == 0 {
        let last_start = read_members(data_dir)?
            .get(&record.id)
            .map_or(0, |own| own.incarnation);
        let is_former_founder = record.id == FIRST_MEMBER && !needs_bootstrap(data_dir, record.id);
        if last_start > 0 || is_former_founder || damaged.exists() {
            store.save_status(LogStatus::Unusable(LogFault::Lost))?;
            store.save_incarnation(last_start)?;
        }
    }

    let is_finished = match store.status() {
        LogStatus::Demoted { .. } => true,
        LogStatus::Unusable(LogFault::Superseded) => has_other_log(&store, record),
        LogStatus::Unusable(_) | LogStatus::Usable { .. } => false,
    };
    if is_finished {
        store.clear()?;
    }

    Ok(store)
}

/// Fails if the Raft log and `node.toml` come from different copies of the directory.
pub(super) fn check_log_origin(data_dir: &Path, store: &Store, record: &NodeRecord) -> Result<()> {
    ensure!(
        !has_other_log(store, record),
        DaemonError::Unusable(anyhow!(
            "{} and {RECORD_FILE} in {} belong to different cluster epochs. Move {0} away, \
             and the node rejoins",
            store::FILE,
            data_dir.display()
        ))
    );
    Ok(())
}

fn has_other_log(store: &Store, record: &NodeRecord) -> bool {
    store
        .log_origin()
        .is_some_and(|origin| origin != record.log_origin)
}

/// Disables this data directory and returns the error to exit with.
///
/// Otherwise a clone could replace the original while that restarts, and an excluded node could
/// serve while it is cut off.
pub(super) fn record_refusal(data_dir: &Path, reason: impl Display) -> anyhow::Error {
    let marker = data_dir.join(REFUSED_MARKER);
    if let Err(error) = write_atomically(&marker, reason.to_string().as_bytes(), 0o600) {
        tracing::error!(%error, "cannot record the refusal; do not start this node again");
    }

    refusal_error(reason).into()
}

/// Returns the error with which the daemon exits, if the cluster has refused this directory for
/// good.
pub fn read_refusal(data_dir: &Path) -> Option<DaemonError> {
    fs::read_to_string(data_dir.join(REFUSED_MARKER))
        .ok()
        .map(refusal_error)
}

/// Lets the daemon start again after a refusal.
pub(super) fn clear_refusal(data_dir: &Path) -> Result<()> {
    let marker = data_dir.join(REFUSED_MARKER);
    if marker.exists() {
        fs::remove_file(&marker).with_context(|| format!("cannot remove {}", marker.display()))?;
    }
    Ok(())
}

fn refusal_error(reason: impl Display) -> DaemonError {
    DaemonError::Refused(format!(
        "{reason}. To return as a new node, run `hamesh join` with a token from a member. If the \
         cluster has lost its quorum for good, run `hamesh recover` on a director"
    ))
}
