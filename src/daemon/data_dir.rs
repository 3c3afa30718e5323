//! Checks the data directory at startup, and maintains its marker files.

use super::error::DaemonError;
use crate::cluster::certificate;
use crate::config::NodeConfig;
use crate::mesh::pki::identity::{Identity, IdentityError, write_atomically};
use anyhow::{Context, Result, anyhow, ensure};
use hamesh_raft::Store;
use hamesh_raft::command::NodeId;
use std::fmt::Display;
use std::fs;
use std::path::Path;

/// Exists from `hamesh init` until the first log entries are written.
const BOOTSTRAP_MARKER: &str = "bootstrap";
/// Contains the reason why the cluster refused this directory as a clone or an old copy.
const REFUSED_MARKER: &str = "refused";
const FIRST_MEMBER: NodeId = NodeId(1);

/// Makes the next start create a new cluster.
pub fn request_bootstrap(data_dir: &Path) -> Result<(), IdentityError> {
    write_atomically(&data_dir.join(BOOTSTRAP_MARKER), b"", 0o600)
}

pub(super) fn needs_bootstrap(data_dir: &Path) -> bool {
    data_dir.join(BOOTSTRAP_MARKER).exists()
}

pub(super) fn finish_bootstrap(data_dir: &Path) -> Result<()> {
    let marker = data_dir.join(BOOTSTRAP_MARKER);
    fs::remove_file(&marker).with_context(|| format!("cannot remove {}", marker.display()))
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
        store.incarnation() > 0 || node != FIRST_MEMBER || needs_bootstrap(data_dir),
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
    if let Err(error) = write_atomically(&data_dir.join(REFUSED_MARKER), reason.to_string().as_bytes(), 0o644) {
        tracing::error!(%error, "cannot record the refusal; do not start this node again");
    }
    refusal_error(data_dir, reason)
}

fn refusal_error(data_dir: &Path, reason: impl Display) -> anyhow::Error {
    DaemonError::Refused(format!("{reason}. Erase {} and run `hamesh join` again", data_dir.display())).into()
}
