mod power_loss;

use super::*;
use crate::codec::{FIRST_LEVEL, LEVELS, LOG};
use crate::command::{Command, Leadership, NodeId, SessionId};
use crate::entry::EntryPayload;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;

const LEADERSHIP: Leadership = Leadership { term: 3, node: NodeId(2) };

impl Store {
    /// Whether the store has no vote, entry or snapshot.
    pub(crate) fn is_blank(&self) -> bool {
        self.vote().is_none() && self.log_bounds() == (None, None) && self.snapshot().is_none()
    }
}

fn entry(index: u64) -> LogEntry {
    LogEntry {
        index,
        leadership: LEADERSHIP,
        payload: EntryPayload::Command(Arc::new(Command::Fence { sid: SessionId(index) })),
    }
}

fn log_id(index: u64) -> LogId {
    LogId { leadership: LEADERSHIP, index }
}

fn write_and_wait<T>(write: impl FnOnce(FlushCallback) -> T) -> Result<(), StoreError> {
    let (sender, receiver) = mpsc::channel();
    write(Box::new(move |result| sender.send(result).unwrap()));
    receiver.recv().unwrap()
}

fn populated_store(dir: &Path) -> Store {
    let store = Store::open(dir).unwrap();
    write_and_wait(|done| store.save_vote(Vote { leadership: LEADERSHIP, committed: true }, done)).unwrap();
    write_and_wait(|done| store.append((0..40).map(entry).collect(), done)).unwrap();
    store
}

#[test]
fn acknowledged_writes_survive_restart() {
    let dir = tempfile::tempdir().unwrap();
    let store = populated_store(dir.path());
    assert!(matches!(Store::open(dir.path()), Err(StoreError::InUse { .. })));
    assert_eq!(store.next_incarnation(0xabcd).unwrap(), 0x1_abcd);
    write_and_wait(|done| store.truncate(30, done)).unwrap();
    let snapshot = Snapshot { last: Some(log_id(10)), ..Snapshot::default() };
    write_and_wait(|done| store.save_snapshot(Arc::new(snapshot.clone()), done)).unwrap();
    write_and_wait(|done| store.purge(log_id(9), done)).unwrap();
    store.save_committed(Some(log_id(20)));
    drop(store);

    let store = Store::open(dir.path()).unwrap();
    assert_eq!(store.vote(), Some(Vote { leadership: LEADERSHIP, committed: true }));
    assert_eq!(store.log_bounds(), (Some(log_id(9)), Some(log_id(29))));
    assert_eq!(store.entries(..), (10..30).map(entry).collect::<Vec<_>>());
    assert_eq!(store.snapshot().as_deref(), Some(&snapshot));
    assert_eq!(store.committed(), Some(log_id(20)), "closing saves the commit index");
    assert_eq!((store.incarnation(), store.next_incarnation(3).unwrap()), (0x1_abcd, 0x2_0003));
    assert!(are_from_cloned_disks(0x2_0003, 0x2_0004) && !are_from_cloned_disks(0x2_0003, 0x2_0003));
    assert!(!are_from_cloned_disks(0x2_0003, 0x3_0003) && !are_from_cloned_disks(5, 6), "5 and 6 have no start count");
    assert!(!store.is_blank());
}

#[test]
fn entries_are_readable_immediately_and_acknowledged_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    let (sender, reports) = mpsc::channel();
    for index in 0..500 {
        let sender = sender.clone();
        store
            .append(vec![entry(index)], Box::new(move |result| sender.send((index, result.is_ok())).unwrap()))
            .unwrap();
        assert_eq!(store.entries(index..).len(), 1);
    }
    assert_eq!(reports.iter().take(500).collect::<Vec<_>>(), (0..500).map(|index| (index, true)).collect::<Vec<_>>());
}

#[test]
fn append_with_gap_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let store = populated_store(dir.path());
    assert!(store.append(vec![entry(41)], Box::new(|_| panic!("unexpected callback"))).is_err());
    assert!(store.append(vec![entry(40), entry(42)], Box::new(|_| panic!("unexpected callback"))).is_err());
    assert_eq!(store.log_bounds().1, Some(log_id(39)));
}

#[test]
fn older_snapshot_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let store = populated_store(dir.path());
    for index in [20, 10] {
        let snapshot = Snapshot { last: Some(log_id(index)), ..Snapshot::default() };
        write_and_wait(|done| store.save_snapshot(Arc::new(snapshot), done)).unwrap();
    }
    drop(store);
    let store = Store::open(dir.path()).unwrap();
    assert_eq!(store.snapshot().unwrap().last, Some(log_id(20)));
}

#[test]
fn close_rejects_writes_and_releases_lock() {
    let dir = tempfile::tempdir().unwrap();
    let store = populated_store(dir.path());
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(store.close());
    assert!(matches!(store.next_incarnation(0), Err(StoreError::Closed { .. })));
    runtime.block_on(store.close());
    assert_eq!(Store::open(dir.path()).unwrap().log_bounds().1, Some(log_id(39)));
}

/// A disk that fails after a given number of flushes.
#[derive(Debug)]
struct FailingDisk {
    inner: redb::backends::InMemoryBackend,
    flushes_left: Arc<AtomicUsize>,
}

impl redb::StorageBackend for FailingDisk {
    fn len(&self) -> Result<u64, std::io::Error> {
        self.inner.len()
    }
    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), std::io::Error> {
        self.inner.read(offset, out)
    }
    fn set_len(&self, len: u64) -> Result<(), std::io::Error> {
        self.inner.set_len(len)
    }
    fn sync_data(&self) -> Result<(), std::io::Error> {
        let taken = self
            .flushes_left
            .fetch_update(Ordering::SeqCst, Ordering::SeqCst, |flushes_left| flushes_left.checked_sub(1));
        taken.map_err(|_| std::io::Error::other("no more flushes"))?;
        self.inner.sync_data()
    }
    fn write(&self, offset: u64, data: &[u8]) -> Result<(), std::io::Error> {
        self.inner.write(offset, data)
    }
}

/// Returns a store on a [`FailingDisk`], and the disk's counter of remaining flushes.
fn failing_store() -> (Store, Arc<AtomicUsize>) {
    let flushes_left = Arc::new(AtomicUsize::new(usize::MAX));
    let backend = FailingDisk { inner: redb::backends::InMemoryBackend::new(), flushes_left: flushes_left.clone() };
    let database = redb::Database::builder().create_with_backend(backend).unwrap();
    let path = PathBuf::from("in-memory");
    let writer = Writer::start(database, path.clone()).unwrap();
    (Store { inner: Arc::new(Inner { path, contents: Mutex::default(), writer }) }, flushes_left)
}

#[test]
fn failed_flush_fails_all_later_writes() {
    let (store, flushes_left) = failing_store();
    write_and_wait(|done| store.append(vec![entry(0)], done)).unwrap();
    flushes_left.store(0, Ordering::SeqCst);
    let failure = write_and_wait(|done| store.append(vec![entry(1)], done)).unwrap_err();
    assert!(matches!(failure, StoreError::WriteFailed { .. }), "{failure}");
    flushes_left.store(usize::MAX, Ordering::SeqCst); // The disk recovers, but the store must not.
    let vote = Vote { leadership: LEADERSHIP, committed: false };
    assert!(matches!(write_and_wait(|done| store.save_vote(vote, done)), Err(StoreError::WriteFailed { .. })));
    assert!(matches!(store.next_incarnation(0), Err(StoreError::WriteFailed { .. })));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_flush_stops_raft() {
    let (store, flushes_left) = failing_store();
    let raft = crate::tests::single_node(store).await;
    raft.propose(crate::tests::invite(1)).await.unwrap();
    flushes_left.store(0, Ordering::SeqCst);
    let refused = raft.propose(crate::tests::invite(2)).await;
    assert!(matches!(refused, Err(crate::ProposeError::Stopped(_))), "{refused:?}");
    flushes_left.store(usize::MAX, Ordering::SeqCst);
    let mut status = raft.status();
    let ended = status.wait_for(|status| status.fatal.is_some()).await.unwrap().clone();
    assert!(ended.fatal.as_ref().is_some_and(|fatal| fatal.starts_with("in-memory: a write failed")), "{ended:?}");
    assert!(raft.propose(crate::tests::invite(3)).await.is_err());
}

fn modify_database(dir: &Path, change: impl FnOnce(&redb::WriteTransaction)) {
    let database = redb::Database::open(dir.join(FILE)).unwrap();
    let transaction = database.begin_write().unwrap();
    change(&transaction);
    transaction.commit().unwrap();
}

#[test]
fn corruption_error_names_file_key_and_remedy() {
    let log = redb::TableDefinition::<u64, &[u8]>::new("log");
    let meta = redb::TableDefinition::<&str, &[u8]>::new("meta");
    type Change = Box<dyn FnOnce(&redb::WriteTransaction)>;
    let cases: [(&str, &str, Change); 4] = [
        (
            "vote",
            "malformed",
            Box::new(move |t| {
                t.open_table(meta).unwrap().insert("vote", &[FIRST_LEVEL, 0][..]).unwrap();
            }),
        ),
        (
            "log/7",
            "malformed",
            Box::new(move |t| {
                t.open_table(log).unwrap().insert(7, &[FIRST_LEVEL, 7, 3, 2, 200][..]).unwrap();
            }),
        ),
        (
            "log/8",
            "entries are missing",
            Box::new(move |t| {
                t.open_table(log).unwrap().remove(7).unwrap();
            }),
        ),
        (
            "snapshot",
            "does not cover the purged entries",
            Box::new(move |t| {
                let purged = LOG.encode(FIRST_LEVEL, &log_id(3));
                t.open_table(meta).unwrap().insert("purged", purged.as_slice()).unwrap();
            }),
        ),
    ];
    for (key, reason, change) in cases {
        let dir = tempfile::tempdir().unwrap();
        drop(populated_store(dir.path()));
        modify_database(dir.path(), change);
        let error = Store::open(dir.path()).unwrap_err();
        assert!(matches!(&error, StoreError::Corrupt { key: found, .. } if found == key), "{key}: {error}");
        let text = error.to_string();
        for part in ["raft.redb", reason, "hamesh join"] {
            assert!(text.contains(part), "{part} is not in: {text}");
        }
    }
}

#[test]
fn unsupported_version_is_reported_and_left_unchanged() {
    let log = redb::TableDefinition::<u64, &[u8]>::new("log");
    let meta = redb::TableDefinition::<&str, &[u8]>::new("meta");
    for vote in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        drop(populated_store(dir.path()));
        modify_database(dir.path(), |t| {
            if vote {
                t.open_table(meta).unwrap().insert("vote", &[99u8, 0][..]).unwrap();
            } else {
                t.open_table(log).unwrap().insert(39, &[99u8, 1, 2, 3][..]).unwrap();
            }
        });
        for _ in 0..2 {
            let error = Store::open(dir.path()).unwrap_err();
            assert!(matches!(error, StoreError::UnsupportedVersion { found: 99, .. }), "{error}");
            let text = error.to_string();
            for part in ["raft.redb", "format level 99", "run the version of hamesh that wrote it"] {
                assert!(text.contains(part), "{part} is not in: {text}");
            }
        }
    }
}

#[test]
fn truncated_file_is_reported_as_corrupt() {
    let dir = tempfile::tempdir().unwrap();
    drop(populated_store(dir.path()));
    let original = std::fs::read(dir.path().join(FILE)).unwrap();
    let step = original.len() / 40;
    for length in (0..original.len()).step_by(step).chain([1, 63, 64, 320, original.len() - 1]) {
        std::fs::write(dir.path().join(FILE), &original[..length]).unwrap();
        let error = Store::open(dir.path()).unwrap_err();
        assert!(matches!(error, StoreError::Corrupt { .. }), "cut to {length}: {error}");
    }
}

#[test]
fn flipped_bits_are_detected_or_harmless() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(FILE);
    let store = populated_store(dir.path());
    // Test the file both as a killed process leaves it and after a clean shutdown.
    let killed = std::fs::read(&path).unwrap();
    drop(store);
    let closed = std::fs::read(&path).unwrap();
    let (mut refused, mut harmless) = (0, 0);
    for original in [killed, closed] {
        // redb's header with its two commit slots, every bit of its flags, and a sample of the pages.
        let used: Vec<usize> = (512..original.len()).filter(|&offset| original[offset] != 0).collect();
        let pages = used.iter().step_by(used.len().div_ceil(300)).map(|&offset| (offset, 0x41));
        // Bit 0 selects the commit slot. Flipping it is indistinguishable from a crash during a commit.
        let flags = (1..8).map(|bit| (9, 1 << bit));
        let header = (0..320).filter(|&offset| offset != 9).map(|offset| (offset, 0x41));
        for (offset, mask) in header.chain(flags).chain(pages) {
            let mut flipped = original.clone();
            flipped[offset] ^= mask;
            std::fs::write(&path, &flipped).unwrap();
            match Store::open(dir.path()) {
                Ok(store) => {
                    harmless += 1;
                    assert_eq!(
                        store.vote(),
                        Some(Vote { leadership: LEADERSHIP, committed: true }),
                        "byte {offset} by {mask:#x}"
                    );
                    assert_eq!(store.entries(..), (0..40).map(entry).collect::<Vec<_>>(), "byte {offset} by {mask:#x}");
                }
                Err(StoreError::Corrupt { .. }) => refused += 1,
                Err(other) => panic!("byte {offset} by {mask:#x}: {other}"),
            }
        }
    }
    // The harmless flips are in unused pages.
    assert!(refused > 150, "only {refused} flips were noticed, {harmless} were harmless");
}

/// Applies `change` to every record of the file except the level.
fn for_each_record(dir: &Path, change: impl Fn(&mut Vec<u8>)) {
    use redb::ReadableTable;
    modify_database(dir, |transaction| {
        let mut log = transaction.open_table(redb::TableDefinition::<u64, &[u8]>::new("log")).unwrap();
        let entries = log.iter().unwrap().flatten().map(|(index, record)| (index.value(), record.value().to_vec()));
        for (index, mut record) in Vec::from_iter(entries) {
            change(&mut record);
            log.insert(index, record.as_slice()).unwrap();
        }
        let mut meta = transaction.open_table(redb::TableDefinition::<&str, &[u8]>::new("meta")).unwrap();
        let records =
            meta.iter().unwrap().flatten().map(|(key, record)| (key.value().to_owned(), record.value().to_vec()));
        for (key, mut record) in Vec::from_iter(records.filter(|(key, _)| key != "level")) {
            change(&mut record);
            meta.insert(key.as_str(), record.as_slice()).unwrap();
        }
    });
}

#[test]
fn file_of_version_6_is_read_and_converted_by_the_first_write() {
    let dir = tempfile::tempdir().unwrap();
    let store = populated_store(dir.path());
    let (entries, vote) = (store.entries(..), store.vote());
    drop(store);
    for_each_record(dir.path(), |record| record[0] = 6);
    let snapshot = Snapshot { last: Some(log_id(0)), ..Snapshot::default() };
    modify_database(dir.path(), |transaction| {
        let mut meta = transaction.open_table(redb::TableDefinition::<&str, &[u8]>::new("meta")).unwrap();
        meta.remove("level").unwrap();
        meta.insert("snapshot", LOG.encode(6, &snapshot).as_slice()).unwrap();
    });
    for _ in 0..2 {
        let store = Store::open(dir.path()).unwrap();
        assert_eq!((store.entries(..), store.vote()), (entries.clone(), vote));
        assert_eq!(store.snapshot().as_deref(), Some(&snapshot));
        store.next_incarnation(0).unwrap();
    }
    for_each_record(dir.path(), |record| assert_eq!(record[0], LOG.version_at(FIRST_LEVEL)));
}

#[test]
fn uncommitted_raise_keeps_older_build_from_opening_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let (store, next) = (Store::open(dir.path()).unwrap(), LEVELS.newest + 1);
    assert_eq!(store.format_level(), LEVELS.oldest);
    let raise = LogEntry { payload: EntryPayload::Command(Command::RaiseFormatLevel(next).into()), ..entry(0) };
    write_and_wait(|done| store.append(vec![raise], done)).unwrap();
    write_and_wait(|done| store.truncate(0, done)).unwrap();
    assert_eq!(store.format_level(), next);
    drop(store);
    assert!(matches!(Store::open(dir.path()), Err(StoreError::UnsupportedVersion { found, .. }) if found == next));
}
