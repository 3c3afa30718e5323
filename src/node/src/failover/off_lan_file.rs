//! Stores which VIPs this director has found to be on another LAN than its own.
//!
//! A restarted director could not find that out again while the directors of those VIPs are down.

use hamesh_director::OffLanVips;
use hamesh_kernel::files::write_atomically;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use tokio::sync::watch;
use tokio::task::spawn_blocking;

/// Returns a channel that holds the entries stored in `data_dir`. Blocks while it reads them.
///
/// A task saves each value sent on the channel, without blocking the lease thread. A missing or
/// damaged file counts as empty.
pub(super) fn open(data_dir: &Path) -> watch::Sender<OffLanVips> {
    let path = data_dir.join("off-lan.json");
    let (sender, receiver) = watch::channel(read(&path));
    tokio::spawn(save_changes(path, receiver));
    sender
}

fn read(path: &Path) -> OffLanVips {
    try_read(path).unwrap_or_else(|error| {
        if error.kind() != ErrorKind::NotFound {
            let path = path.display();
            tracing::warn!(%path, %error, "cannot read which VIPs are on another LAN");
        }
        OffLanVips::new()
    })
}

fn try_read(path: &Path) -> io::Result<OffLanVips> {
    let bytes = std::fs::read(path)?;
    Ok(serde_json::from_slice(&bytes)?)
}

/// Writes each new value to `path`, until the sender is dropped.
async fn save_changes(path: PathBuf, mut receiver: watch::Receiver<OffLanVips>) {
    while receiver.changed().await.is_ok() {
        let vips = receiver.borrow_and_update().clone();
        let path = path.clone();

        let write = move || write_atomically(&path, &serde_json::to_vec(&vips)?, 0o600);
        if let Ok(Err(error)) = spawn_blocking(write).await {
            tracing::warn!(%error, "cannot save which VIPs are on another LAN");
        }
    }
}
