//! Stores the [`Record`] in the data directory, with the boot that it belongs to.

use anyhow::{Context, Result};
use hamesh_fencing::power::Record;
use hamesh_kernel::files::{boot_id, write_atomically};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;

const FILE: &str = "power-fencing.json";

#[derive(Serialize, Deserialize)]
pub struct StoredRecord {
    boot_id: String,
    /// As it was written, possibly in an earlier boot.
    pub record: Record,
}

impl StoredRecord {
    /// The record as it applies to the running kernel.
    pub fn current(&self) -> Result<Record> {
        Ok(if self.boot_id == boot_id()? {
            self.record
        } else {
            self.record.after_boot()
        })
    }
}

/// Returns `None` if power fencing was not active.
pub fn load(data_dir: &Path) -> Result<Option<StoredRecord>> {
    let path = data_dir.join(FILE);
    let stored: Result<_> = match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => Err(error.into()),
        Ok(bytes) => serde_json::from_slice(&bytes).map_err(Into::into),
    };

    stored.with_context(|| {
        format!(
            "cannot read {}. Delete it only while the peer is off or connected",
            path.display()
        )
    })
}

/// Replaces or removes the record, and blocks until that is durable.
pub fn store(data_dir: &Path, record: Option<Record>) -> Result<()> {
    let path = data_dir.join(FILE);
    let Some(record) = record else {
        let removed = fs::remove_file(&path).and_then(|()| File::open(data_dir)?.sync_all());
        return removed.with_context(|| format!("cannot remove {}", path.display()));
    };

    let stored = StoredRecord {
        boot_id: boot_id()?,
        record,
    };
    let json = serde_json::to_vec(&stored)?;
    Ok(write_atomically(&path, &json, 0o600)?)
}
