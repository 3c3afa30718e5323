//! Stores the state of power fencing, a [`Record`], in the data directory.
//!
//! The file includes the kernel's boot ID, so that a reboot of the machine can be distinguished
//! from a restart of the daemon.

use anyhow::{Context, Result};
use hamesh_fencing::power::Record;
use hamesh_kernel::files::{boot_id, write_atomically};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;

const FILE: &str = "power-fencing.json";

/// The contents of the file.
#[derive(Serialize, Deserialize)]
pub struct StoredRecord {
    /// The ID of the boot during which the file was written.
    boot_id: String,
    /// The record as it was written, possibly in an earlier boot.
    pub record: Record,
}

impl StoredRecord {
    /// Returns the record, adjusted by [`Record::after_boot`] if the machine has rebooted since.
    pub fn current(&self) -> Result<Record> {
        Ok(if self.boot_id == boot_id()? {
            self.record
        } else {
            self.record.after_boot()
        })
    }
}

/// Reads the stored record. Returns `None` if there is none, because power fencing was inactive.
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

/// Replaces the stored record, or removes it if `record` is `None`. Blocks until that is durable.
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
