//! The file that holds the database, and the space that is reserved for it.
//!
//! Blocks beyond the end of the file are allocated in advance, so that writes succeed on a full
//! file system. A copy-on-write file system needs new blocks for every write, and cannot guarantee
//! that.

use super::database;
use super::error::StoreError;
use hamesh_state::disk::DiskSpace;
use redb::{BackendError, Database, StorageBackend};
use rustix::fs::{FallocateFlags, fallocate, fstatvfs};
use std::fs::{DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The minimum number of bytes to reserve. This is several times the size of the longest log of a
/// cluster with a few hundred VIP groups.
const MIN_RESERVATION: u64 = 8 << 20;
/// The file that [`Medium::test_directory`] creates.
const TEST_FILE: &str = ".probe";

/// The storage below a [`Database`], on which it can be opened repeatedly.
pub(crate) trait Medium: Send + 'static {
    /// Opens the database and verifies its checksums. Any earlier instance must have been dropped.
    fn open(&self) -> Result<Database, StoreError>;

    /// Reserves space for future writes if possible, and returns the remaining capacity.
    fn reserve_space(&self) -> Option<DiskSpace>;

    /// Creates and removes an empty file beside the database, without a flush.
    fn test_directory(&self) -> io::Result<()>;
}

/// An open file with an exclusive lock.
///
/// The lock is kept while the database is reopened after an error.
pub(super) struct StoreFile {
    path: PathBuf,
    file: Arc<File>,
}

impl StoreFile {
    /// Locks the file at `path` in `dir`. Creates both if they are missing.
    pub(super) fn lock(dir: &Path, path: &Path) -> Result<Self, StoreError> {
        let io = |error| StoreError::io(path, error);
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir)
            .map_err(|error| StoreError::io(dir, error))?;
        if !path.try_exists().map_err(io)? {
            create(dir, path)?;
        }

        let file = File::options()
            .read(true)
            .write(true)
            .open(path)
            .map_err(io)?;
        match file.try_lock() {
            Ok(()) => Ok(Self {
                path: path.to_owned(),
                file: Arc::new(file),
            }),
            Err(TryLockError::WouldBlock) => Err(StoreError::InUse {
                path: path.to_owned(),
            }),
            Err(TryLockError::Error(error)) => Err(io(error)),
        }
    }
}

impl Drop for StoreFile {
    fn drop(&mut self) {
        // Closing is not enough while a forked child has a copy of the descriptor.
        self.file.unlock().ok();
    }
}

/// Renames the file at `path` to `new_path`, and frees its reserved space for the file that
/// replaces it.
pub(super) fn set_aside(path: &Path, new_path: &Path) -> Result<(), StoreError> {
    let io = |error| StoreError::io(new_path, error);
    std::fs::rename(path, new_path).map_err(io)?;

    // Truncation also frees the blocks beyond the end.
    let file = File::options().write(true).open(new_path).map_err(io)?;
    let length = file.metadata().map_err(io)?.len();
    file.set_len(length).map_err(io)
}

/// Creates an empty database at `path` in `dir`.
///
/// The file appears atomically, so an empty or partial one always indicates corruption.
fn create(dir: &Path, path: &Path) -> Result<(), StoreError> {
    let temporary = path.with_extension("new");
    drop(std::fs::remove_file(&temporary)); // An interrupted start may have left one.

    let file = File::options()
        .read(true)
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&temporary)
        .map_err(|error| StoreError::io(&temporary, error))?;
    database::initialize(file, &temporary)?;

    std::fs::rename(&temporary, path).map_err(|error| StoreError::io(path, error))?;
    File::open(dir)
        .and_then(|dir| dir.sync_all())
        .map_err(|error| StoreError::io(dir, error))
}

impl Medium for StoreFile {
    fn open(&self) -> Result<Database, StoreError> {
        let length = self
            .file
            .metadata()
            .map_err(|error| StoreError::io(&self.path, error))?
            .len();
        // redb would initialise an empty file.
        if length == 0 {
            return Err(StoreError::corrupt(
                &self.path,
                database::WHOLE_FILE,
                "the file is empty",
            ));
        }

        let backend = ReservingBackend {
            file: self.file.clone(),
            length: length.into(),
        };
        database::open(backend, &self.path)
    }

    fn reserve_space(&self) -> Option<DiskSpace> {
        reserve(&self.file);
        space(&self.file)
    }

    fn test_directory(&self) -> io::Result<()> {
        let path = self.path.with_file_name(TEST_FILE);
        // A crash may have left the file.
        std::fs::remove_file(&path).ok();

        File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)?;
        std::fs::remove_file(&path)
    }
}

/// Allocates blocks for the next growth of `file`, without changing its length.
///
/// A failure is only logged. It is harmless while space is available, and the next test of the
/// disk tries again.
fn reserve(file: &File) {
    let length = file.metadata().map_or(0, |metadata| metadata.len());
    // redb grows the file by doubling it.
    let reservation = MIN_RESERVATION.max(2 * length);

    if let Err(error) = fallocate(file, FallocateFlags::KEEP_SIZE, 0, reservation) {
        tracing::debug!(%error, "cannot reserve space for the Raft store");
    }
}

fn has_room(file: &File) -> bool {
    space(file).is_some_and(|space| !space.is_nearly_full())
}

/// The capacity of the file system that contains `file`.
fn space(file: &File) -> Option<DiskSpace> {
    let status = fstatvfs(file).ok()?;
    Some(DiskSpace {
        available: status.f_bavail.saturating_mul(status.f_frsize),
        size: status.f_blocks.saturating_mul(status.f_frsize),
    })
}

/// A file backend for redb that keeps the reserved space when redb shrinks the file.
#[derive(Debug)]
struct ReservingBackend {
    file: Arc<File>,
    /// The length that redb has set. The file may be longer, which redb accepts on opening it.
    length: AtomicU64,
}

impl StorageBackend for ReservingBackend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.length.load(Ordering::Relaxed))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.file.read_exact_at(out, offset)?)
    }

    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        let file_length = self.file.metadata()?.len();

        // redb requires that new space reads as zero.
        let reused = length.min(file_length).saturating_sub(self.len()?);
        let zeros = vec![0; usize::try_from(reused).map_err(io::Error::other)?];
        self.file.write_all_at(&zeros, self.len()?)?;

        // Do not shrink the file on a nearly full file system. Truncation frees the reserved
        // blocks, and another process could take them.
        if length > file_length || has_room(&self.file) {
            self.file.set_len(length)?;
            reserve(&self.file);
        }

        self.length.store(length, Ordering::Relaxed);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.file.sync_data()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.file.write_all_at(data, offset)?)
    }
}
