//! Reads tracked files whenever they change.
//!
//! Changes are detected with inotify. A file is polled instead where inotify would miss them: on
//! network and pseudo file systems, behind a symbolic link, while its directory does not exist, and
//! if only the supervisor may read it.

use crate::host::privsep;
use hamesh_balancer::health::check::local::parse_number;
use hamesh_kernel::socket::register_descriptor;
use nix::sys::statfs::{
    self, BTRFS_SUPER_MAGIC, EXT4_SUPER_MAGIC, FsType, OVERLAYFS_SUPER_MAGIC, TMPFS_MAGIC,
};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use std::io::{self, ErrorKind, Read};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::unix::AsyncFd;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;

/// The time between two reads of a file that is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum time between two reads of a watched file. inotify does not report a mount or a
/// renamed ancestor directory.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The delay before inotify events are read. It merges the events of one update, and limits the
/// read rate for a file that changes constantly.
const EVENT_BATCH_WINDOW: Duration = Duration::from_millis(20);
/// The number of bytes of inotify events that are read at a time.
const EVENT_BUFFER_SIZE: usize = 4096;
/// The number of bytes to read from the start of a file.
const MAX_READ_BYTES: u64 = 64;
/// The type of XFS, which nix does not define for musl.
const XFS_SUPER_MAGIC: FsType = FsType(0x5846_5342);
/// The file systems on which inotify is known to report every change.
const LOCAL_FILE_SYSTEMS: [FsType; 5] = [
    TMPFS_MAGIC,
    EXT4_SUPER_MAGIC,
    XFS_SUPER_MAGIC,
    BTRFS_SUPER_MAGIC,
    OVERLAYFS_SUPER_MAGIC,
];

/// The reason why a tracked file has no usable value.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("cannot read the file, using 0: {0}")]
    Read(#[from] io::Error),
    /// The text is not quoted, because the status has more readers than the file.
    #[error("the file does not start with a number, using 0")]
    NotANumber,
}

/// The result of reading one file.
pub(super) struct Reading {
    pub path: PathBuf,
    /// The number in the file, or `None` if the file is empty.
    pub value: Result<Option<i64>, FileError>,
}

/// Watches a set of files until it is dropped.
pub(super) struct FileWatcher {
    readings: mpsc::Receiver<Reading>,
    _tasks: JoinSet<()>,
}

impl FileWatcher {
    /// Starts watching `paths`.
    ///
    /// Each file has its own task, so that a hung file system does not delay the others.
    pub fn start(paths: Vec<PathBuf>) -> Self {
        let (sender, readings) = mpsc::channel(1);
        let mut tasks = JoinSet::new();
        if paths.is_empty() {
            return Self {
                readings,
                _tasks: tasks,
            };
        }

        let inotify = match open_inotify() {
            Ok(inotify) => Some(inotify),
            Err(error) => {
                tracing::warn!(%error, "inotify unavailable; polling tracked files");
                None
            }
        };

        let changed = watch::Sender::new(());
        for path in &paths {
            tasks.spawn(follow_file(
                path.clone(),
                inotify.clone(),
                changed.subscribe(),
                sender.clone(),
            ));
        }
        if let Some(inotify) = inotify {
            tasks.spawn(forward_events(inotify, paths, changed));
        }

        Self {
            readings,
            _tasks: tasks,
        }
    }

    /// Waits for the next reading, which may repeat an earlier value. Returns `None` if there are
    /// no files.
    pub async fn next(&mut self) -> Option<Reading> {
        self.readings.recv().await
    }
}

fn open_inotify() -> io::Result<Arc<AsyncFd<OwnedFd>>> {
    let descriptor = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC)?;
    register_descriptor(descriptor).map(Arc::new)
}

/// Signals `changed` for every inotify event, except those for other files in a watched directory.
async fn forward_events(
    inotify: Arc<AsyncFd<OwnedFd>>,
    paths: Vec<PathBuf>,
    changed: watch::Sender<()>,
) {
    let names: Vec<&[u8]> = paths
        .iter()
        .filter_map(|path| Some(path.file_name()?.as_bytes()))
        .collect();

    let mut buffer = [MaybeUninit::uninit(); EVENT_BUFFER_SIZE];
    while let Ok(mut ready) = inotify.readable().await {
        sleep(EVENT_BATCH_WINDOW).await;

        let mut events = inotify::Reader::new(inotify.get_ref(), &mut buffer);
        while let Ok(event) = events.next() {
            // An event without a name is about a watched file or directory itself.
            let is_relevant = event
                .file_name()
                .is_none_or(|name| names.contains(&name.to_bytes()));
            if is_relevant {
                changed.send_replace(());
            }
        }

        ready.clear_ready();
    }
}

/// Sends a reading of `path` at once, then whenever `changed` is signalled or an interval ends.
async fn follow_file(
    path: PathBuf,
    inotify: Option<Arc<AsyncFd<OwnedFd>>>,
    mut changed: watch::Receiver<()>,
    readings: mpsc::Sender<Reading>,
) {
    loop {
        let file = path.clone();
        let inotify = inotify.clone();
        // Renew the watches, because the file may have been replaced. This precedes the read, so
        // that no change is missed.
        let read = spawn_blocking(move || {
            let watched =
                inotify.is_some_and(|inotify| add_watches(inotify.get_ref(), &file).is_ok());
            (watched, read_value(&file))
        });
        let Ok((watched, value)) = read.await else {
            return;
        };

        // An empty file is polled, because the tracker needs further readings to time it out. So is
        // a file with an error, which may be transient.
        let interval = if watched && matches!(value, Ok(Some(_))) {
            RECHECK_INTERVAL
        } else {
            POLL_INTERVAL
        };

        let reading = Reading {
            path: path.clone(),
            value,
        };
        if readings.send(reading).await.is_err() {
            return;
        }

        tokio::select! {
            Ok(()) = changed.changed() => {}
            () = sleep(interval) => {}
        }
    }
}

/// Watches the directory for replacement of the file, and the file for writes. Fails if the file
/// must be polled.
fn add_watches(inotify: &OwnedFd, path: &Path) -> io::Result<()> {
    let directory = path.parent().ok_or(ErrorKind::NotFound)?;
    let replacements =
        WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE | WatchFlags::MOVE_SELF;
    add_watch(inotify, directory, replacements)?;

    let writes = WatchFlags::MODIFY | WatchFlags::CLOSE_WRITE | WatchFlags::ATTRIB;
    match add_watch(inotify, path, writes) {
        // The watch on the directory reports the creation of the file.
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Adds one watch. Fails with [`ErrorKind::Unsupported`] where inotify would miss changes.
fn add_watch(inotify: &OwnedFd, path: &Path, flags: WatchFlags) -> io::Result<()> {
    if path.ancestors().any(Path::is_symlink) {
        return Err(ErrorKind::Unsupported.into());
    }

    let file_system = statfs::statfs(path)?.filesystem_type();
    if !LOCAL_FILE_SYSTEMS.contains(&file_system) {
        return Err(ErrorKind::Unsupported.into());
    }

    inotify::add_watch(inotify, path, flags)?;
    Ok(())
}

/// Reads the integer at the start of the file. A missing file yields 0, and an empty one `None`.
pub fn read_value(path: &Path) -> Result<Option<i64>, FileError> {
    let file = match privsep::open_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Some(0)),
        result => result?,
    };

    let mut bytes = Vec::new();
    file.take(MAX_READ_BYTES).read_to_end(&mut bytes)?;

    // The number may be followed by a comment in any encoding.
    match hamesh_model::text::decode(&bytes).trim() {
        "" => Ok(None),
        text => parse_number(text).map(Some).ok_or(FileError::NotANumber),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use tokio::time::timeout;

    /// Fails if the value is found only by the periodic recheck.
    async fn expect_value(watcher: &mut FileWatcher, expected: i64) {
        let found =
            async { while watcher.next().await.unwrap().value.unwrap() != Some(expected) {} };
        assert!(
            timeout(RECHECK_INTERVAL * 3 / 4, found).await.is_ok(),
            "no reading of {expected}"
        );
    }

    #[tokio::test]
    async fn local_file_is_read_only_when_it_changes() {
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let (path, other) = (dir.path().join("value"), dir.path().join("other"));
        let mut watcher = FileWatcher::start(vec![path.clone()]);
        expect_value(&mut watcher, 0).await;
        fs::write(&other, "2").unwrap();
        assert!(
            timeout(POLL_INTERVAL * 2, watcher.next()).await.is_err(),
            "read without a change"
        );
        fs::write(&path, "1").unwrap();
        expect_value(&mut watcher, 1).await;
        fs::rename(&other, &path).unwrap();
        expect_value(&mut watcher, 2).await;
        fs::write(&path, "3").unwrap();
        expect_value(&mut watcher, 3).await;
        fs::remove_file(&path).unwrap();
        expect_value(&mut watcher, 0).await;
    }

    #[test]
    fn tracked_file_is_not_quoted() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "hunter2").unwrap();

        let error = read_value(file.path()).unwrap_err();
        assert!(!error.to_string().contains("hunter2"), "{error}");
    }

    #[tokio::test]
    async fn missing_directory_and_symbolic_link_are_polled() {
        for name in ["later/value", "link"] {
            let dir = tempfile::tempdir().unwrap();
            std::os::unix::fs::symlink("later/value", dir.path().join("link")).unwrap();
            let mut watcher = FileWatcher::start(vec![dir.path().join(name)]);
            expect_value(&mut watcher, 0).await;
            fs::create_dir(dir.path().join("later")).unwrap();
            fs::write(dir.path().join("later/value"), "1").unwrap();
            expect_value(&mut watcher, 1).await;
        }
    }
}
