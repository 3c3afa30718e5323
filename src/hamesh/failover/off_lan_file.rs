//! Remembers which VIPs belong to another LAN. A restarted director cannot find that out while
//! their directors are down.

use hamesh_director::OffLanVerdicts;
use hamesh_kernel::files::write_atomically;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use tokio::sync::watch;
use tokio::task::spawn_blocking;

/// Reads the verdicts in `data_dir`, and starts a task that saves each new value off the lease
/// thread. Blocks.
///
/// A missing or damaged file counts as empty.
pub(super) fn open(data_dir: &Path) -> watch::Sender<OffLanVerdicts> {
    let path = data_dir.join("off-lan.json");
    let (sender, receiver) = watch::channel(read(&path));
    tokio::spawn(save_changes(path, receiver));
    sender
}

fn read(path: &Path) -> OffLanVerdicts {
    let verdicts = std::fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    verdicts.unwrap_or_else(|error: io::Error| {
        if error.kind() != ErrorKind::NotFound {
            let path = path.display();
            tracing::warn!(%path, %error, "cannot read which VIPs are on another LAN");
        }
        OffLanVerdicts::new()
    })
}

async fn save_changes(path: PathBuf, mut receiver: watch::Receiver<OffLanVerdicts>) {
    while receiver.changed().await.is_ok() {
        let verdicts = receiver.borrow_and_update().clone();
        let path = path.clone();

        let write = move || write_atomically(&path, &serde_json::to_vec(&verdicts)?, 0o600);
        if let Ok(Err(error)) = spawn_blocking(write).await {
            tracing::warn!(%error, "cannot save which VIPs are on another LAN");
        }
    }
}
