//! The may-act record: what a killed holder's successor on the same machine may go on acting for.
//!
//! It lies on a file system that does not outlive the kernel (`/run`) and is replaced by rename. A pair is written before
//! its claim and removed before its Release is sent; the whole record is removed before `Open` and `Close` (H1).

use hamesh_raft::codec;
use hamesh_raft::command::{GateId, GroupName, SessionId, FencingToken};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The largest record that is read.
const LIMIT: usize = 1 << 20;

/// What a holder may act for.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LeaseRecord {
    /// The session.
    pub sid: SessionId,
    /// Its L.
    pub ttl: Duration,
    /// Its Lg.
    pub promise: Duration,
    /// The gate it acts behind; only in the same network namespace is it the same gate.
    pub gate: GateId,
    /// The grants it may act for.
    pub grants: BTreeSet<(GroupName, FencingToken)>,
    /// The entry whose state gave them. By an older one they may have addresses that are another's now.
    pub applied: u64,
}

/// Where the record lies.
#[derive(Clone, Debug, Hash)]
pub struct RecordFile {
    path: PathBuf,
}

impl RecordFile {
    /// The record in `directory`.
    pub fn in_directory(directory: &Path) -> Self {
        Self { path: directory.join("may-act") }
    }

    /// The record, if there is a whole one. A damaged one counts as none: the session then ends by its promises.
    pub fn read(&self) -> io::Result<Option<LeaseRecord>> {
        match fs::read(&self.path) {
            Ok(bytes) => Ok(codec::decode(&bytes, LIMIT).ok()),
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
            Err(e) => Err(e),
        }
    }

    /// Replaces the record; `None` removes it. One that cannot be written is none: that costs a resume, and no lease.
    ///
    /// # Errors
    /// The old one is still there.
    pub fn write(&self, record: Option<&LeaseRecord>) -> io::Result<()> {
        let Some(record) = record else {
            return match fs::remove_file(&self.path) {
                Err(e) if e.kind() != ErrorKind::NotFound => Err(e),
                Ok(()) | Err(_) => Ok(()),
            };
        };
        let fresh = self.path.with_extension("new");
        fs::write(&fresh, codec::encode(record)).and_then(|()| fs::rename(&fresh, &self.path)).or_else(|error| {
            tracing::warn!(path = %self.path.display(), %error, "no may-act record: a crash now would cost the leases");
            self.write(None)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn where_nothing_can_be_written_there_is_no_record() {
        let directory = tempfile::tempdir().unwrap();
        let file = RecordFile::in_directory(directory.path());
        let second = Duration::from_secs(1);
        let record =
            LeaseRecord { sid: SessionId(1), ttl: second, promise: second, gate: GateId(1), grants: BTreeSet::new(), applied: 1 };
        file.write(Some(&record)).unwrap();
        assert_eq!(file.read().unwrap(), Some(record.clone()));
        // As on a full disk.
        fs::create_dir(directory.path().join("may-act.new")).unwrap();
        file.write(Some(&record)).unwrap();
        assert_eq!(file.read().unwrap(), None);
        drop(directory);
        file.write(Some(&record)).unwrap();
    }
}
