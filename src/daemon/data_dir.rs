//! Checks the data directory at startup, and maintains its marker files.

use super::error::DaemonError;
use crate::cluster::certificate;
use crate::config::NodeConfig;
use crate::kernel::files::{create_private_directory, write_atomically};
use crate::mesh::pki::identity::Identity;
use anyhow::{Context, Result, anyhow, ensure};
use hamesh_raft::Store;
use hamesh_raft::command::NodeId;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// Exists from `hamesh init` until the first log entries are written.
const BOOTSTRAP_MARKER: &str = "bootstrap";
/// Contains the reason why the cluster refused this directory as a clone or an old copy.
const REFUSED_MARKER: &str = "refused";
/// Makes a stopping daemon remove its node from the cluster. The daemon deletes it if that succeeds.
const LEAVE_MARKER: &str = "leave";
const ARCHIVE_DIRECTORY: &str = "rolled-back";
const FIRST_MEMBER: NodeId = NodeId(1);

/// Makes the next start create a new cluster.
pub fn request_bootstrap(data_dir: &Path) -> Result<()> {
    create_private_directory(data_dir).with_context(|| format!("cannot create {}", data_dir.display()))?;
    Ok(write_atomically(&data_dir.join(BOOTSTRAP_MARKER), b"", 0o600)?)
}

/// A node that has joined ignores the marker of an interrupted `hamesh init`.
pub(super) fn needs_bootstrap(data_dir: &Path, node: NodeId) -> bool {
    node == FIRST_MEMBER && data_dir.join(BOOTSTRAP_MARKER).exists()
}

pub(super) fn finish_bootstrap(data_dir: &Path) -> Result<()> {
    let marker = data_dir.join(BOOTSTRAP_MARKER);
    fs::remove_file(&marker).with_context(|| format!("cannot remove {}", marker.display()))
}

/// Calls `stop_daemon`, and makes that stop remove the node from its cluster. Returns whether it was removed.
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

/// Moves all files except `kept` into a subdirectory, so that the host can become a new node. Returns that directory.
pub fn archive(data_dir: &Path, kept: &str) -> Result<PathBuf> {
    let archive = data_dir.join(ARCHIVE_DIRECTORY);
    let move_files = || -> io::Result<()> {
        fs::create_dir_all(&archive)?;
        let mut entries = fs::read_dir(data_dir)?.collect::<io::Result<Vec<_>>>()?;
        entries.retain(|entry| entry.file_name() != kept && entry.path().is_file());
        entries.iter().try_for_each(|entry| fs::rename(entry.path(), archive.join(entry.file_name())))
    };
    move_files().with_context(|| format!("cannot move the node's files to {}", archive.display()))?;
    Ok(archive)
}

pub(super) fn load_identity(node: &NodeConfig) -> Result<Identity> {
    let identity = Identity::load(&node.data_dir)?;
    ensure!(
        identity.record.name == node.name,
        DaemonError::Unusable(anyhow!(
            "node.name is {}, but {} belongs to {}. Restore the name, or remove the node and join it under the new name",
            node.name,
            node.data_dir.display(),
            identity.record.name
        ))
    );
    certificate::renew_at_start(&identity, &node.data_dir);
    Ok(identity)
}

pub(super) fn open_store(data_dir: &Path, node: NodeId) -> Result<Store> {
    if let Ok(reason) = fs::read_to_string(data_dir.join(REFUSED_MARKER)) {
        return Err(refusal_error(data_dir, reason));
    }
    let store = Store::open(data_dir)?;
    // A node that has just joined also has an empty store, so only the first member can detect the loss locally.
    ensure!(
        store.incarnation() > 0 || node != FIRST_MEMBER || needs_bootstrap(data_dir, node),
        DaemonError::Unusable(anyhow!(
            "the Raft log is missing from {}. Erase the directory and run `hamesh join` again",
            data_dir.display()
        ))
    );
    Ok(store)
}

/// Disables this data directory and returns the error to exit with.
///
/// Otherwise a later start could reach an unused incarnation, or replace the original while that restarts.
pub(super) fn record_refusal(data_dir: &Path, reason: impl Display) -> anyhow::Error {
    if let Err(error) = write_atomically(&data_dir.join(REFUSED_MARKER), reason.to_string().as_bytes(), 0o600) {
        tracing::error!(%error, "cannot record the refusal; do not start this node again");
    }
    refusal_error(data_dir, reason)
}

fn refusal_error(data_dir: &Path, reason: impl Display) -> anyhow::Error {
    DaemonError::Refused(format!("{reason}. Move {} away and run `hamesh join` again", data_dir.display())).into()
}
