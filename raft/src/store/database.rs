//! The layout of the redb file, and the functions that open, load and modify it.
//!
//! The file has the highest format level that any of its entries or snapshots has named. The
//! transaction that raises it converts all records, so a later build need not read older versions.

use super::error::StoreError;
use hamesh_state::codec::{self, DecodeError, FIRST_LEVEL, FormatLevel, STORED_LEVELS};
use hamesh_state::entry::{LogEntry, LogId, Snapshot, Vote};
use hamesh_state::log_status::LogFault;
use redb::backends::FileBackend;
use redb::{
    Database, DatabaseError, Durability, ReadableDatabase, ReadableTable, StorageBackend,
    StorageError, Table, TableDefinition, WriteTransaction,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

/// The log entries by index.
const LOG_TABLE: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
/// All other records, by name.
const META_TABLE: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");

// The keys of `META_TABLE`.

/// The format level, as one byte. A file without it has [`FIRST_LEVEL`].
const LEVEL: &str = "level";
const VOTE: &str = "vote";
const PURGED: &str = "purged";
const COMMITTED: &str = "committed";
const SNAPSHOT: &str = "snapshot";
const INCARNATION: &str = "incarnation";
const FAULT: &str = "fault";

/// The key in a [`StoreError::Corrupt`] that concerns the database structure and not a record.
pub(super) const WHOLE_FILE: &str = "file";

/// The size limit of a record in bytes, far above the size of any real snapshot.
const MAX_RECORD_SIZE: usize = 256 << 20;
/// The size of redb's cache. It is small, because [`Contents`] serves the reads.
const CACHE_BYTES: usize = 1 << 20;

// The tables in a read transaction and in a write transaction.
type LogReader = redb::ReadOnlyTable<u64, &'static [u8]>;
type MetaReader = redb::ReadOnlyTable<&'static str, &'static [u8]>;
type LogWriter<'a> = Table<'a, u64, &'static [u8]>;
type MetaWriter<'a> = Table<'a, &'static str, &'static [u8]>;

/// The in-memory copy of the file.
#[derive(Debug, Default)]
pub(super) struct Contents {
    pub log: BTreeMap<u64, LogEntry>,
    /// The last entry that was removed in favour of a snapshot.
    pub purged: Option<LogId>,
    pub vote: Option<Vote>,
    pub committed: Option<LogId>,
    pub snapshot: Option<Arc<Snapshot>>,
    pub incarnation: u64,
    /// Why the log is unusable, if it is.
    pub fault: Option<LogFault>,
    pub level: FormatLevel,
}

/// Called when a write is durable or has failed.
pub(crate) type FlushCallback = Box<dyn FnOnce(Result<(), StoreError>) + Send>;

/// A new value of the commit index, which is `None` if no entry is committed.
#[derive(Clone, Copy)]
pub(super) struct CommitUpdate(pub Option<LogId>);

/// A change that is queued for the writer thread.
pub(super) enum Write {
    Append(Vec<LogEntry>, FlushCallback),
    /// Removes the entries at this index and above.
    Truncate(u64, FlushCallback),
    /// Removes the entries up to and including this one.
    Purge(LogId, FlushCallback),
    Vote(Vote, FlushCallback),
    /// Stores the vote on the disk again, now that it has won its election.
    Elected(Vote),
    Committed(Option<LogId>),
    Snapshot(Arc<Snapshot>, FlushCallback),
    Incarnation(u64, FlushCallback),
    Fault(Option<LogFault>, FlushCallback),
    /// Removes the entries, the snapshot and the fault, and sets the vote.
    Clear(Vote),
    /// Flushes the earlier writes.
    Flush(FlushCallback),
    /// Flushes the earlier writes and closes the file.
    Close(FlushCallback),
}

impl Write {
    /// The format level that the file needs for this write.
    pub(super) fn required_level(&self) -> Option<FormatLevel> {
        match self {
            Self::Append(entries, _) => entries.iter().filter_map(LogEntry::raised_level).max(),
            Self::Snapshot(snapshot, _) => Some(snapshot.state.format_level()),
            Self::Truncate(..)
            | Self::Purge(..)
            | Self::Vote(..)
            | Self::Elected(_)
            | Self::Committed(_)
            | Self::Incarnation(..)
            | Self::Fault(..)
            | Self::Clear(_)
            | Self::Flush(_)
            | Self::Close(_) => None,
        }
    }

    /// Whether this write starts a transaction. Raft does not need the others to be durable, so
    /// they wait for the next one.
    pub(super) fn needs_flush(&self) -> bool {
        !matches!(self, Self::Elected(_) | Self::Committed(_))
    }

    /// The index of the first entry that this write appends.
    pub(super) fn first_index(&self) -> Option<u64> {
        let Self::Append(entries, _) = self else {
            return None;
        };

        Some(entries.first()?.index)
    }

    /// Passes `result` to the write's callback, if it has one.
    pub(super) fn report(self, result: Result<(), StoreError>) {
        match self {
            Self::Append(_, done)
            | Self::Truncate(_, done)
            | Self::Purge(_, done)
            | Self::Vote(_, done)
            | Self::Snapshot(_, done)
            | Self::Incarnation(_, done)
            | Self::Fault(_, done)
            | Self::Flush(done)
            | Self::Close(done) => done(result),
            Self::Elected(_) | Self::Committed(_) | Self::Clear(_) => {}
        }
    }
}

/// Writes `batch` and the pending commit index, if any, in one durable transaction.
pub(super) fn commit(
    database: &Database,
    batch: &[Write],
    committed: Option<CommitUpdate>,
) -> Result<(), redb::Error> {
    let mut transaction = database.begin_write()?;
    transaction
        .set_durability(Durability::Immediate)
        .map_err(|error| redb::Error::Corrupted(error.to_string()))?;

    // With a one-phase commit, redb treats a corrupt last transaction as a torn write and rolls it
    // back. That would silently lose an acknowledged vote or entry. With two phases, it reports the
    // corruption.
    transaction.set_two_phase_commit(true);

    write_batch(&transaction, batch, committed)?;
    transaction.commit()?;
    Ok(())
}

fn write_batch(
    transaction: &WriteTransaction,
    batch: &[Write],
    committed: Option<CommitUpdate>,
) -> Result<(), redb::Error> {
    let mut log = transaction.open_table(LOG_TABLE)?;
    let mut meta = transaction.open_table(META_TABLE)?;

    let level = raise_level(&mut log, &mut meta, batch)?;

    // Only the last snapshot of the batch is written.
    let mut snapshot = None;
    for write in batch {
        match write {
            Write::Append(entries, _) => {
                for entry in entries {
                    log.insert(entry.index, encode(level, entry).as_slice())?;
                }
            }
            Write::Truncate(from, _) => log.retain_in(*from.., |_, _| false)?,
            Write::Purge(last, _) => {
                log.retain_in(..=last.index, |_, _| false)?;
                write_meta(&mut meta, PURGED, level, last)?;
            }
            Write::Vote(vote, _) | Write::Elected(vote) => {
                write_meta(&mut meta, VOTE, level, vote)?;
            }
            Write::Snapshot(newest, _) => snapshot = Some(newest),
            Write::Incarnation(count, _) => write_meta(&mut meta, INCARNATION, level, count)?,
            Write::Fault(fault, _) => write_meta(&mut meta, FAULT, level, fault)?,
            Write::Clear(vote) => {
                log.retain(|_, _| false)?;
                for key in [PURGED, COMMITTED, SNAPSHOT, FAULT] {
                    meta.remove(key)?;
                }
                write_meta(&mut meta, VOTE, level, vote)?;
            }
            Write::Committed(_) | Write::Flush(_) | Write::Close(_) => {}
        }
    }

    if let Some(snapshot) = snapshot {
        write_meta(&mut meta, SNAPSHOT, level, snapshot.as_ref())?;
    }
    if let Some(CommitUpdate(log_id)) = committed {
        write_meta(&mut meta, COMMITTED, level, &log_id)?;
    }

    Ok(())
}

fn write_meta<T: Serialize>(
    meta: &mut MetaWriter<'_>,
    key: &str,
    level: FormatLevel,
    value: &T,
) -> Result<(), StorageError> {
    meta.insert(key, encode(level, value).as_slice())?;
    Ok(())
}

fn encode<T: Serialize>(level: FormatLevel, value: &T) -> Vec<u8> {
    codec::LOG.encode(level, value)
}

/// Converts the file if `batch` needs a higher format level. Returns the level to write at.
fn raise_level(
    log: &mut LogWriter<'_>,
    meta: &mut MetaWriter<'_>,
    batch: &[Write],
) -> Result<FormatLevel, redb::Error> {
    let stored = read_level(&*meta)?;
    let level = batch
        .iter()
        .filter_map(Write::required_level)
        .chain(stored)
        .fold(FIRST_LEVEL, Ord::max);

    if stored != Some(level) {
        convert(log, meta, level)?;
    }

    Ok(level)
}

/// Rewrites all records at `level`.
fn convert(
    log: &mut LogWriter<'_>,
    meta: &mut MetaWriter<'_>,
    level: FormatLevel,
) -> Result<(), redb::Error> {
    type Conversion = fn(&[u8], FormatLevel) -> Result<Vec<u8>, redb::Error>;

    let mut entries = Vec::new();
    for item in log.iter()? {
        let (index, record) = item?;
        let converted = convert_record::<LogEntry>(record.value(), level)?;
        entries.push((index.value(), converted));
    }
    for (index, record) in entries {
        log.insert(index, record.as_slice())?;
    }

    let conversions: [(&str, Conversion); 6] = [
        (VOTE, convert_record::<Vote>),
        (PURGED, convert_record::<LogId>),
        (COMMITTED, convert_record::<Option<LogId>>),
        (SNAPSHOT, convert_record::<Snapshot>),
        (INCARNATION, convert_record::<u64>),
        (FAULT, convert_record::<Option<LogFault>>),
    ];
    for (key, conversion) in conversions {
        let converted = match meta.get(key)? {
            Some(record) => conversion(record.value(), level)?,
            None => continue,
        };
        meta.insert(key, converted.as_slice())?;
    }

    meta.insert(LEVEL, [level].as_slice())?;
    Ok(())
}

fn convert_record<T: Serialize + DeserializeOwned>(
    bytes: &[u8],
    level: FormatLevel,
) -> Result<Vec<u8>, redb::Error> {
    let value = codec::LOG
        .decode::<T>(bytes, MAX_RECORD_SIZE)
        .map_err(|error| redb::Error::Corrupted(error.to_string()))?;
    Ok(encode(level, &value))
}

fn read_level(
    meta: &impl ReadableTable<&'static str, &'static [u8]>,
) -> Result<Option<FormatLevel>, StorageError> {
    let record = meta.get(LEVEL)?;
    Ok(record.and_then(|record| record.value().first().copied()))
}

/// Writes an empty database to the new `file`.
pub(super) fn initialize(file: File, path: &Path) -> Result<(), StoreError> {
    let backend = FileBackend::new(file);
    let database = Database::builder()
        .create_with_backend(backend)
        .map_err(|error| open_error(path, error))?;

    commit(&database, &[], None).map_err(|error| StoreError::WriteFailed {
        path: path.to_owned(),
        reason: error.to_string(),
    })?;

    database.close().map_err(|error| open_error(path, error))
}

/// Opens the database and verifies all its checksums.
pub(super) fn open(backend: impl StorageBackend, path: &Path) -> Result<Database, StoreError> {
    let mut builder = Database::builder();
    builder
        .set_check_integrity_on_open(true)
        .set_cache_size(CACHE_BYTES);
    builder
        .create_with_backend(backend)
        .map_err(|error| open_error(path, error))
}

/// Classifies an error from opening or closing the database.
fn open_error(path: &Path, error: DatabaseError) -> StoreError {
    if matches!(
        error,
        DatabaseError::DatabaseAlreadyOpen | DatabaseError::LockProtocolMismatch
    ) {
        return StoreError::InUse {
            path: path.to_owned(),
        };
    }

    // Invalid or missing data shows corruption. Other I/O errors do not.
    if let DatabaseError::Storage(StorageError::Io(io)) = &error
        && !matches!(io.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof)
    {
        return StoreError::io(path, std::io::Error::new(io.kind(), error));
    }

    StoreError::corrupt(path, WHOLE_FILE, error)
}

/// Reads the whole file and checks that the log and the snapshot are consistent.
pub(super) fn load(database: &Database, path: &Path) -> Result<Contents, StoreError> {
    let corrupt_file = |error: &dyn std::fmt::Display| StoreError::corrupt(path, WHOLE_FILE, error);
    let transaction = database
        .begin_read()
        .map_err(|error| corrupt_file(&error))?;
    let meta = transaction
        .open_table(META_TABLE)
        .map_err(|error| corrupt_file(&error))?;

    let level = read_level(&meta)
        .map_err(|error| corrupt_file(&error))?
        .unwrap_or(FIRST_LEVEL);
    if !STORED_LEVELS.contains(level) {
        return Err(StoreError::UnsupportedVersion {
            path: path.to_owned(),
            found: level,
        });
    }

    let mut contents = Contents {
        level,
        vote: read_meta(&meta, path, VOTE)?,
        purged: read_meta(&meta, path, PURGED)?,
        committed: read_meta::<Option<LogId>>(&meta, path, COMMITTED)?.flatten(),
        incarnation: read_meta(&meta, path, INCARNATION)?.unwrap_or(0),
        fault: read_meta::<Option<LogFault>>(&meta, path, FAULT)?.flatten(),
        snapshot: read_meta::<Snapshot>(&meta, path, SNAPSHOT)?.map(Arc::new),
        ..Contents::default()
    };

    let log = transaction
        .open_table(LOG_TABLE)
        .map_err(|error| corrupt_file(&error))?;
    contents.log = read_entries(&log, path)?;

    check_purged(&contents, path)?;
    Ok(contents)
}

/// Reads all entries, and checks that they are consecutive.
fn read_entries(log: &LogReader, path: &Path) -> Result<BTreeMap<u64, LogEntry>, StoreError> {
    let corrupt_file = |error: StorageError| StoreError::corrupt(path, WHOLE_FILE, error);

    let mut entries = BTreeMap::<u64, LogEntry>::new();
    for item in log.iter().map_err(corrupt_file)? {
        let (index, value) = item.map_err(corrupt_file)?;
        let key = format!("log/{}", index.value());
        let entry: LogEntry = decode_record(path, &key, value.value())?;

        if entry.index != index.value() {
            let reason = format!("the record contains entry {}", entry.index);
            return Err(StoreError::corrupt(path, key, reason));
        }
        if let Some((last, _)) = entries.last_key_value()
            && last + 1 != entry.index
        {
            let reason = "entries are missing before it";
            return Err(StoreError::corrupt(path, key, reason));
        }

        entries.insert(entry.index, entry);
    }

    Ok(entries)
}

/// Checks that the snapshot covers the purged entries, and that the log continues after them.
fn check_purged(contents: &Contents, path: &Path) -> Result<(), StoreError> {
    let Some(purged) = contents.purged else {
        return Ok(());
    };

    let covered = contents
        .snapshot
        .as_ref()
        .and_then(|snapshot| snapshot.last);
    if covered.is_none_or(|covered| covered.index < purged.index) {
        let reason = "the snapshot does not cover the purged entries";
        return Err(StoreError::corrupt(path, SNAPSHOT, reason));
    }

    if let Some((first, _)) = contents.log.first_key_value()
        && *first != purged.index + 1
    {
        let reason = format!(
            "the log starts at {first}, but the last purged entry is {}",
            purged.index
        );
        return Err(StoreError::corrupt(path, PURGED, reason));
    }

    Ok(())
}

fn read_meta<T: DeserializeOwned>(
    meta: &MetaReader,
    path: &Path,
    key: &str,
) -> Result<Option<T>, StoreError> {
    let record = meta
        .get(key)
        .map_err(|error| StoreError::corrupt(path, key, error))?;
    record
        .map(|record| decode_record(path, key, record.value()))
        .transpose()
}

fn decode_record<T: DeserializeOwned>(
    path: &Path,
    key: &str,
    bytes: &[u8],
) -> Result<T, StoreError> {
    match codec::LOG.decode(bytes, MAX_RECORD_SIZE) {
        Err(DecodeError::Version { found, .. }) => Err(StoreError::UnsupportedVersion {
            path: path.to_owned(),
            found,
        }),
        result => result.map_err(|error| StoreError::corrupt(path, key, error)),
    }
}
