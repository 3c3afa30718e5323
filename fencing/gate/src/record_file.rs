//! Stores the lease record.

use hamesh_fencing::record::LeaseRecord;
use hamesh_state::codec::{FormatLevel, LEVELS, RECORD};
use rustix::fs::{Mode, OFlags};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

const MAX_RECORD_BYTES: usize = 1 << 20;

/// The file of the lease record. It must be on a file system that a reboot clears, such as `/run`.
#[derive(Clone, Debug, Hash)]
pub struct RecordFile {
    path: PathBuf,
    level: FormatLevel,
}

impl RecordFile {
    /// The record file in `directory`. It is written at the oldest supported format level until
    /// [`Self::set_level`].
    pub fn in_directory(directory: &Path) -> Self {
        Self {
            path: directory.join("lease-record"),
            level: LEVELS.oldest,
        }
    }

    /// The format level at which the record is written.
    pub fn level(&self) -> FormatLevel {
        self.level
    }

    /// Sets the format level, which must follow the cluster's.
    ///
    /// An existing record is converted, because the next build may not read its version.
    pub fn set_level(&mut self, level: FormatLevel) -> io::Result<()> {
        let previous = std::mem::replace(&mut self.level, level);
        if RECORD.version_at(previous) == RECORD.version_at(level) {
            return Ok(());
        }

        self.write(self.read()?.as_ref())
    }

    /// Reads the record. A corrupt file counts as missing, so its session is not resumed.
    pub fn read(&self) -> io::Result<Option<LeaseRecord>> {
        match self.read_bytes() {
            Ok(bytes) => Ok(RECORD.decode(&bytes, MAX_RECORD_BYTES).ok()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Neither blocks nor reads without end, whatever the daemon has left for its supervisor.
    fn read_bytes(&self) -> io::Result<Vec<u8>> {
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open(&self.path, flags, Mode::empty())?);

        let mut bytes = Vec::new();
        file.take(MAX_RECORD_BYTES as u64).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Replaces the record atomically, or removes it if `record` is `None`.
    ///
    /// If writing fails, the old record is removed instead. That is safe, because it only prevents
    /// a resume.
    ///
    /// # Errors
    /// The old record could not be removed.
    pub fn write(&self, record: Option<&LeaseRecord>) -> io::Result<()> {
        let Some(record) = record else {
            return self.remove();
        };

        let temporary = self.path.with_extension("new");
        let result = fs::write(&temporary, RECORD.encode(self.level, record))
            .and_then(|()| fs::rename(&temporary, &self.path));
        if let Err(error) = result {
            let path = self.path.display();
            tracing::warn!(
                %path,
                %error,
                "cannot write the lease record: a restart will cause a failover"
            );
            return self.remove();
        }

        Ok(())
    }

    fn remove(&self) -> io::Result<()> {
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_state::command::{GateId, SessionId};
    use std::collections::BTreeSet;
    use std::time::Duration;

    #[test]
    fn failed_write_removes_old_record() {
        let directory = tempfile::tempdir().unwrap();
        let file = RecordFile::in_directory(directory.path());
        let second = Duration::from_secs(1);
        let record = LeaseRecord {
            sid: SessionId(1),
            ttl: second,
            promise: second,
            gate: GateId(1),
            grants: BTreeSet::new(),
            applied: 1,
        };
        file.write(Some(&record)).unwrap();
        assert_eq!(file.read().unwrap(), Some(record.clone()));
        // Makes the write fail, as a full disk would.
        fs::create_dir(directory.path().join("lease-record.new")).unwrap();
        file.write(Some(&record)).unwrap();
        assert_eq!(file.read().unwrap(), None);
        drop(directory);
        file.write(Some(&record)).unwrap();
    }
}
