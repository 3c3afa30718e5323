//! Stores the lease record.
//!
//! The file consists of the encoded record and its deadline. The deadline has a fixed size, so that
//! a renewal can overwrite it at a cost that does not depend on the number of groups.

use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::record::LeaseRecord;
use hamesh_state::codec::{FormatLevel, LEVELS, RECORD};
use rustix::fs::{Mode, OFlags};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

const MAX_RECORD_BYTES: usize = 1 << 20;

/// Both clocks of a [`LeaseInstant`], in nanoseconds and big-endian.
type EncodedDeadline = [u8; 16];

/// The file of the lease record. It must be on a file system that a reboot clears, such as `/run`.
#[derive(Debug)]
pub struct RecordFile {
    path: PathBuf,
    level: FormatLevel,
    /// The file that received the last deadline.
    writer: Option<File>,
}

impl RecordFile {
    /// The record file in `directory`. It is written at the oldest supported format level until
    /// [`Self::set_level`].
    pub fn in_directory(directory: &Path) -> Self {
        Self {
            path: directory.join("lease-record"),
            level: LEVELS.oldest,
            writer: None,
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
            Ok(bytes) => Ok(decode(&bytes)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Neither blocks nor follows a link, whatever the daemon has left for its supervisor.
    fn open(&self, access: OFlags) -> io::Result<File> {
        let flags = access | OFlags::NONBLOCK | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(rustix::fs::open(&self.path, flags, Mode::empty())?.into())
    }

    fn read_bytes(&self) -> io::Result<Vec<u8>> {
        let file = self.open(OFlags::RDONLY)?;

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

        let mut bytes = RECORD.encode(self.level, record);
        bytes.extend(encode_deadline(record.deadline));

        let temporary = self.path.with_extension("new");
        let result = fs::write(&temporary, bytes).and_then(|()| fs::rename(&temporary, &self.path));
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

    /// Replaces [`LeaseRecord::deadline`].
    ///
    /// # Errors
    /// There is no record, or it could not be changed. Its old deadline then only prevents a
    /// resume.
    pub fn write_deadline(&mut self, deadline: LeaseInstant) -> io::Result<()> {
        let bytes = encode_deadline(deadline);
        let (file, length) = self.take_writer()?;
        let offset = length.checked_sub(bytes.len() as u64);
        file.write_all_at(&bytes, offset.ok_or(ErrorKind::UnexpectedEof)?)?;

        self.writer = Some(file);
        Ok(())
    }

    /// Returns the open file with its length. Opens it again if it has been removed or replaced.
    fn take_writer(&mut self) -> io::Result<(File, u64)> {
        if let Some(file) = self.writer.take() {
            let metadata = file.metadata()?;
            if metadata.nlink() > 0 {
                return Ok((file, metadata.len()));
            }
        }

        let file = self.open(OFlags::WRONLY)?;
        let length = file.metadata()?.len();
        Ok((file, length))
    }

    fn remove(&self) -> io::Result<()> {
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

fn decode(bytes: &[u8]) -> Option<LeaseRecord> {
    let (fields, deadline) = bytes.split_last_chunk()?;
    Some(LeaseRecord {
        deadline: decode_deadline(*deadline),
        ..RECORD.decode(fields, MAX_RECORD_BYTES).ok()?
    })
}

fn encode_deadline(deadline: LeaseInstant) -> EncodedDeadline {
    // 64 bits hold 584 years of uptime.
    let (with_suspend, raw) = deadline.to_parts();
    (with_suspend.as_nanos() << 64 | raw.as_nanos()).to_be_bytes()
}

fn decode_deadline(bytes: EncodedDeadline) -> LeaseInstant {
    let clocks = u128::from_be_bytes(bytes);
    let with_suspend = Duration::from_nanos_u128(clocks >> 64);
    let raw = Duration::from_nanos_u128(clocks & u128::from(u64::MAX));
    LeaseInstant::from_parts(with_suspend, raw)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_state::command::{GateId, SessionId};
    use std::collections::BTreeSet;

    fn record() -> LeaseRecord {
        let second = Duration::from_secs(1);
        LeaseRecord {
            sid: SessionId(1),
            ttl: second,
            promise: second,
            gate: GateId(1),
            grants: BTreeSet::new(),
            applied: 1,
            deadline: LeaseInstant::from_parts(second * 9, second * 7),
        }
    }

    #[test]
    fn deadline_changes_alone_and_creates_no_record() {
        let directory = tempfile::tempdir().unwrap();
        let mut file = RecordFile::in_directory(directory.path());
        let mut record = record();
        file.write_deadline(record.deadline).unwrap_err();
        assert_eq!(file.read().unwrap(), None);

        file.write(Some(&record)).unwrap();
        record.deadline = record.deadline + Duration::from_nanos(200_000_001);
        file.write_deadline(record.deadline).unwrap();
        assert_eq!(file.read().unwrap(), Some(record));
    }

    #[test]
    fn deadline_reaches_a_replaced_record_and_not_a_removed_one() {
        let directory = tempfile::tempdir().unwrap();
        let mut file = RecordFile::in_directory(directory.path());
        let other_process = RecordFile::in_directory(directory.path());
        let mut record = record();

        for _ in 0..2 {
            other_process.write(Some(&record)).unwrap();
            record.deadline = record.deadline + Duration::from_secs(1);
            file.write_deadline(record.deadline).unwrap();
            assert_eq!(other_process.read().unwrap().as_ref(), Some(&record));
        }

        other_process.write(None).unwrap();
        file.write_deadline(record.deadline).unwrap_err();
    }

    #[test]
    fn failed_write_removes_old_record() {
        let directory = tempfile::tempdir().unwrap();
        let file = RecordFile::in_directory(directory.path());
        let record = record();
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
