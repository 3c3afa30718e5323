//! Stores the state of power fencing, a [`Record`].
//!
//! The runtime directory has the current record, so that a takeover never waits for the disk. The
//! data directory has a copy for the next boot. Both files include the kernel's boot ID, so that a
//! reboot of the machine can be distinguished from a restart of the daemon.

use crate::host::privsep;
use anyhow::{Context, Result};
use hamesh_config::Config;
use hamesh_fencing::power::Record;
use hamesh_kernel::files::{boot_id, write_atomically};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

const FILE: &str = "power-fencing.json";

/// The two files of the record.
#[derive(Clone)]
pub struct RecordFiles {
    current: PathBuf,
    durable: PathBuf,
}

/// The contents of either file.
#[derive(Serialize, Deserialize)]
pub struct StoredRecord {
    /// The ID of the boot during which the file was written.
    boot_id: String,
    record: Record,
}

impl RecordFiles {
    pub fn new(config: &Config) -> Self {
        Self {
            current: privsep::reachable_path(&config.admin.runtime_dir()).join(FILE),
            durable: config.node.data_dir.join(FILE),
        }
    }

    /// Reads the record, adjusted by [`Record::after_boot`] if the machine has rebooted since.
    /// Returns `None` if there is none, because power fencing was inactive.
    pub fn load(&self) -> Result<Option<Record>> {
        let Some(durable) = read(&self.durable)? else {
            return Ok(None);
        };

        let boot_id = boot_id()?;
        let record = match read(&self.current)? {
            Some(current) if current.boot_id == boot_id => current.record,
            _ if durable.boot_id == boot_id => durable.record,
            _ => durable.record.after_boot(),
        };
        Ok(Some(record))
    }

    /// Replaces the record in the runtime directory, or removes it if `record` is `None`.
    pub fn store_current(&self, record: Option<Record>) -> Result<()> {
        let path = &self.current;
        let Some(record) = record else {
            return remove(path).with_context(|| format!("cannot remove {}", path.display()));
        };

        let temporary = path.with_extension("new");
        fs::write(&temporary, encode(record)?)
            .and_then(|()| fs::rename(&temporary, path))
            .with_context(|| format!("cannot write {}", path.display()))
    }

    /// Replaces the record in the data directory, or removes it if `record` is `None`. Blocks until
    /// that is durable.
    pub fn store_durable(&self, record: Option<Record>) -> Result<()> {
        let path = &self.durable;
        let Some(record) = record else {
            let directory = path.parent().unwrap_or(path);
            return remove(path)
                .and_then(|()| File::open(directory)?.sync_all())
                .with_context(|| format!("cannot remove {}", path.display()));
        };

        Ok(write_atomically(path, &encode(record)?, 0o600)?)
    }
}

fn read(path: &Path) -> Result<Option<StoredRecord>> {
    let stored: Result<_> = match fs::read(path) {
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

fn encode(record: Record) -> Result<Vec<u8>> {
    let stored = StoredRecord {
        boot_id: boot_id()?,
        record,
    };
    Ok(serde_json::to_vec(&stored)?)
}

/// Removes the file at `path`, if it exists.
fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
