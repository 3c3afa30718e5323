mod faulty_disk;
mod power_loss;

pub(crate) use faulty_disk::FaultyDisk;

use super::*;
use hamesh_state::cause::FenceCause;
use hamesh_state::codec::{FIRST_LEVEL, LEVELS, LOG};
use hamesh_state::command::{Command, Leadership, NodeId, SessionId};
use hamesh_state::entry::EntryPayload;
use std::assert_matches;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::Ordering;
use std::sync::mpsc;
use std::time::Duration;

const LEADERSHIP: Leadership = Leadership {
    term: 3,
    node: NodeId(2),
};

impl Store {
    /// Whether the store has no vote, entry or snapshot.
    pub(crate) fn is_blank(&self) -> bool {
        self.vote().is_none()
            && self.log_bounds() == LogBounds::default()
            && self.snapshot().is_none()
    }
}

fn entry(index: u64) -> LogEntry {
    LogEntry {
        index,
        leadership: LEADERSHIP,
        payload: EntryPayload::Command(Arc::new(Command::Fence {
            sid: SessionId(index),
            cause: FenceCause::Idle,
        })),
    }
}

fn log_id(index: u64) -> LogId {
    LogId {
        leadership: LEADERSHIP,
        index,
    }
}

fn write_and_wait<T>(write: impl FnOnce(FlushCallback) -> T) -> Result<(), StoreError> {
    let (sender, receiver) = mpsc::channel();
    write(Box::new(move |result| sender.send(result).unwrap()));
    receiver.recv().unwrap()
}

fn populated_store(dir: &Path) -> Store {
    let store = Store::open(dir).unwrap();
    write_and_wait(|done| {
        store.save_vote(
            Vote {
                leadership: LEADERSHIP,
                committed: true,
            },
            done,
        );
    })
    .unwrap();
    write_and_wait(|done| store.append((0..40).map(entry).collect(), done)).unwrap();
    store
}

#[test]
fn replaced_log_is_the_same_in_memory_and_on_disk() {
    let dir = tempfile::tempdir().unwrap();
    let store = populated_store(dir.path());
    store.save_committed(Some(log_id(39)));
    store.save_fault(LogFault::Superseded).unwrap();

    store.replace(State::default(), 1000, NodeId(1)).unwrap();

    let leadership = Leadership {
        term: LEADERSHIP.term + 1,
        node: NodeId(1),
    };
    let last = Some(LogId {
        leadership,
        index: 1000,
    });
    let assert_replaced = |store: Store| {
        assert_eq!(store.log_bounds(), LogBounds { purged: last, last });
        assert_eq!(store.entries(..), []);
        assert_eq!(store.committed(), last);
        assert_eq!(
            store.vote(),
            Some(Vote {
                leadership,
                committed: false
            })
        );
        assert_eq!(store.count_durable(leadership, last.as_slice()), Some(1));
        assert_eq!(store.status(), LogStatus::default());
        assert_eq!(store.incarnation(), 1);
        assert_eq!(store.latest_membership().voters(), [NodeId(1)].into());
    };
    assert_replaced(store);
    assert_replaced(Store::open(dir.path()).unwrap());
}

#[tokio::test]
async fn unusable_log_stays_until_a_snapshot_replaces_it() {
    let dir = tempfile::tempdir().unwrap();
    let store = populated_store(dir.path());
    store.save_incarnation(7).unwrap();
    store.save_fault(LogFault::Superseded).unwrap();
    drop(store);

    let store = Store::open(dir.path()).unwrap();
    assert_eq!(store.status(), LogStatus::Unusable(LogFault::Superseded));
    assert_eq!(store.last_index(), 39);

    // The snapshot of another log can precede the entries and the vote of this one.
    let leadership = Leadership::default();
    let last = Some(LogId {
        leadership,
        index: 5,
    });
    let snapshot = Snapshot {
        last,
        ..Snapshot::default()
    };
    store
        .replace_with_snapshot(snapshot, leadership)
        .await
        .unwrap();
    drop(store);

    let store = Store::open(dir.path()).unwrap();
    assert_eq!(store.status(), LogStatus::Intact);
    assert_eq!(store.log_bounds(), LogBounds { purged: last, last });
    assert_eq!(store.vote().unwrap().leadership, leadership);
    assert_eq!(store.incarnation(), 7);
}

#[test]
fn acknowledged_writes_survive_restart() {
    let dir = tempfile::tempdir().unwrap();
    let store = populated_store(dir.path());
    assert_matches!(Store::open(dir.path()), Err(StoreError::InUse { .. }));
    store.save_incarnation(7).unwrap();
    write_and_wait(|done| store.truncate(30, done)).unwrap();
    let snapshot = Snapshot {
        last: Some(log_id(10)),
        ..Snapshot::default()
    };
    write_and_wait(|done| store.save_snapshot(Arc::new(snapshot.clone()), done)).unwrap();
    write_and_wait(|done| store.purge(log_id(9), done)).unwrap();
    store.save_committed(Some(log_id(20)));
    drop(store);

    let store = Store::open(dir.path()).unwrap();
    assert_eq!(
        store.vote(),
        Some(Vote {
            leadership: LEADERSHIP,
            committed: true
        })
    );
    assert_eq!(
        store.log_bounds(),
        LogBounds {
            purged: Some(log_id(9)),
            last: Some(log_id(29))
        }
    );
    assert_eq!(store.entries(..), (10..30).map(entry).collect::<Vec<_>>());
    assert_eq!(store.snapshot().as_deref(), Some(&snapshot));
    assert_eq!(
        store.committed(),
        Some(log_id(20)),
        "closing saves the commit index"
    );
    assert_eq!(store.incarnation(), 7);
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
            .append(
                vec![entry(index)],
                Box::new(move |result| sender.send((index, result.is_ok())).unwrap()),
            )
            .unwrap();
        assert_eq!(store.entries(index..).len(), 1);
    }
    assert_eq!(
        reports.iter().take(500).collect::<Vec<_>>(),
        (0..500).map(|index| (index, true)).collect::<Vec<_>>()
    );
}

#[test]
fn append_with_gap_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let store = populated_store(dir.path());
    assert!(
        store
            .append(vec![entry(41)], Box::new(|_| panic!("unexpected callback")))
            .is_err()
    );
    assert!(
        store
            .append(
                vec![entry(40), entry(42)],
                Box::new(|_| panic!("unexpected callback"))
            )
            .is_err()
    );
    assert_eq!(store.log_bounds().last, Some(log_id(39)));
}

#[test]
fn older_snapshot_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let store = populated_store(dir.path());
    for index in [20, 10] {
        let snapshot = Snapshot {
            last: Some(log_id(index)),
            ..Snapshot::default()
        };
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
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    runtime.block_on(store.close());
    assert_matches!(store.save_incarnation(1), Err(StoreError::Closed { .. }));
    runtime.block_on(store.close());
    assert_eq!(
        Store::open(dir.path()).unwrap().log_bounds().last,
        Some(log_id(39))
    );
}

fn wait_until(condition: impl Fn() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < Duration::from_mins(1), "timed out");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn failed_write_is_confirmed_only_when_its_retry_succeeds() {
    // A transaction flushes twice. If the second flush fails, the transaction is in the page cache.
    for successful_flushes in [0, 1] {
        let disk = FaultyDisk::new();
        let store = disk.store();
        write_and_wait(|done| {
            store.save_vote(
                Vote {
                    leadership: LEADERSHIP,
                    committed: true,
                },
                done,
            );
        })
        .unwrap();
        write_and_wait(|done| store.append(vec![entry(0)], done)).unwrap();

        disk.fail_after(successful_flushes);
        let (sender, confirmed) = mpsc::channel();
        store
            .append(
                vec![entry(1)],
                Box::new(move |result| sender.send(result).unwrap()),
            )
            .unwrap();
        wait_until(|| !store.can_write());
        store.append(vec![entry(2)], Box::new(drop)).unwrap();
        assert!(confirmed.try_recv().is_err());
        assert_eq!(
            store.count_durable(LEADERSHIP, &[0, 1, 2].map(log_id)),
            Some(1)
        );

        disk.repair();
        confirmed.recv().unwrap().unwrap();
        assert!(store.can_write());
        drop(store);
        assert_eq!(disk.store().entries(..), [0, 1, 2].map(entry));
    }
}

#[test]
fn failed_disk_fails_a_start_and_does_not_block_a_stop() {
    let disk = FaultyDisk::new();
    let store = disk.store();
    disk.fail_after(0);
    assert_matches!(
        store.save_incarnation(1),
        Err(StoreError::WriteFailed { .. })
    );

    let disk = FaultyDisk::new();
    let store = disk.store();
    disk.fail_after(0);
    let (sender, confirmed) = mpsc::channel();
    store
        .append(
            vec![entry(0)],
            Box::new(move |result| sender.send(result).unwrap()),
        )
        .unwrap();
    drop(store);
    assert!(confirmed.recv().unwrap().is_err());
}

#[test]
fn entries_are_not_confirmed_to_another_leader_or_with_another_id() {
    let dir = tempfile::tempdir().unwrap();
    let store = populated_store(dir.path());
    let other = Leadership {
        term: 4,
        node: NodeId(1),
    };
    assert_eq!(
        store.count_durable(LEADERSHIP, &[38, 39, 40].map(log_id)),
        Some(2)
    );
    assert_eq!(
        store.count_durable(
            LEADERSHIP,
            &[LogId {
                leadership: other,
                index: 39
            }]
        ),
        Some(0)
    );
    assert_eq!(store.count_durable(other, &[log_id(39)]), None);
}

#[test]
fn file_is_private_and_keeps_its_reservation() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("data");
    drop(populated_store(&dir));
    let file = dir.join(FILE).metadata().unwrap();
    assert_eq!(
        (dir.metadata().unwrap().mode() & 0o777, file.mode() & 0o777),
        (0o700, 0o600)
    );
    assert!(file.blocks() * 512 >= 8 << 20, "{} blocks", file.blocks());
}

#[test]
fn directory_test_replaces_a_leftover_and_fails_without_the_directory() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("data");
    let file = StoreFile::lock(&dir, &dir.join(FILE)).unwrap();
    std::fs::write(dir.join(".probe"), "").unwrap();

    file.test_directory().unwrap();
    assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 1);

    // Unlike a change of the mode, this also stops root.
    std::fs::rename(&dir, parent.path().join("moved")).unwrap();
    assert!(file.test_directory().is_err());
}

fn modify_database(dir: &Path, change: impl FnOnce(&redb::WriteTransaction)) {
    let database = redb::Database::open(dir.join(FILE)).unwrap();
    let transaction = database.begin_write().unwrap();
    change(&transaction);
    transaction.commit().unwrap();
}

#[test]
fn corruption_error_names_file_and_key() {
    let log = redb::TableDefinition::<u64, &[u8]>::new("log");
    let meta = redb::TableDefinition::<&str, &[u8]>::new("meta");
    type Change = Box<dyn FnOnce(&redb::WriteTransaction)>;
    let cases: [(&str, &str, Change); 4] = [
        (
            "vote",
            "malformed",
            Box::new(move |t| {
                t.open_table(meta)
                    .unwrap()
                    .insert("vote", &[FIRST_LEVEL, 0][..])
                    .unwrap();
            }),
        ),
        (
            "log/7",
            "malformed",
            Box::new(move |t| {
                t.open_table(log)
                    .unwrap()
                    .insert(7, &[FIRST_LEVEL, 7, 3, 2, 200][..])
                    .unwrap();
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
                t.open_table(meta)
                    .unwrap()
                    .insert("purged", purged.as_slice())
                    .unwrap();
            }),
        ),
    ];
    for (key, reason, change) in cases {
        let dir = tempfile::tempdir().unwrap();
        drop(populated_store(dir.path()));
        modify_database(dir.path(), change);
        let error = Store::open(dir.path()).unwrap_err();
        assert_matches!(&error, StoreError::Corrupt { key: found, .. } if found == key,
            "{key}: {error}"
        );
        let text = error.to_string();
        for part in ["raft.redb", reason] {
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
                t.open_table(meta)
                    .unwrap()
                    .insert("vote", &[99u8, 0][..])
                    .unwrap();
            } else {
                t.open_table(log)
                    .unwrap()
                    .insert(39, &[99u8, 1, 2, 3][..])
                    .unwrap();
            }
        });
        for _ in 0..2 {
            let error = Store::open(dir.path()).unwrap_err();
            assert_matches!(
                error,
                StoreError::UnsupportedVersion { found: 99, .. },
                "{error}"
            );
            let text = error.to_string();
            for part in [
                "raft.redb",
                "format level 99",
                "run the version of hamesh that wrote it",
            ] {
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
    for length in (0..original.len())
        .step_by(step)
        .chain([1, 63, 64, 320, original.len() - 1])
    {
        std::fs::write(dir.path().join(FILE), &original[..length]).unwrap();
        let error = Store::open(dir.path()).unwrap_err();
        assert_matches!(
            error,
            StoreError::Corrupt { .. },
            "cut to {length}: {error}"
        );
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
        // redb's header with its two commit slots, every bit of its flags, and a sample of the
        // pages.
        let used: Vec<usize> = (512..original.len())
            .filter(|&offset| original[offset] != 0)
            .collect();
        let pages = used
            .iter()
            .step_by(used.len().div_ceil(300))
            .map(|&offset| (offset, 0x41));
        // Bit 0 selects the commit slot. Flipping it is indistinguishable from a crash during a
        // commit.
        let flags = (1..8).map(|bit| (9, 1 << bit));
        let header = (0..320)
            .filter(|&offset| offset != 9)
            .map(|offset| (offset, 0x41));
        for (offset, mask) in header.chain(flags).chain(pages) {
            let mut flipped = original.clone();
            flipped[offset] ^= mask;
            std::fs::write(&path, &flipped).unwrap();
            match Store::open(dir.path()) {
                Ok(store) => {
                    harmless += 1;
                    assert_eq!(
                        store.vote(),
                        Some(Vote {
                            leadership: LEADERSHIP,
                            committed: true
                        }),
                        "byte {offset} by {mask:#x}"
                    );
                    assert_eq!(
                        store.entries(..),
                        (0..40).map(entry).collect::<Vec<_>>(),
                        "byte {offset} by {mask:#x}"
                    );
                }
                Err(StoreError::Corrupt { .. }) => refused += 1,
                Err(other) => panic!("byte {offset} by {mask:#x}: {other}"),
            }
        }
    }
    // The harmless flips are in unused pages.
    assert!(
        refused > 150,
        "only {refused} flips were noticed, {harmless} were harmless"
    );
}

/// Applies `change` to every record of the file except the level.
fn for_each_record(dir: &Path, change: impl Fn(&mut Vec<u8>)) {
    use redb::ReadableTable;
    modify_database(dir, |transaction| {
        let mut log = transaction
            .open_table(redb::TableDefinition::<u64, &[u8]>::new("log"))
            .unwrap();
        let entries = log
            .iter()
            .unwrap()
            .flatten()
            .map(|(index, record)| (index.value(), record.value().to_vec()));
        for (index, mut record) in entries.collect::<Vec<_>>() {
            change(&mut record);
            log.insert(index, record.as_slice()).unwrap();
        }
        let mut meta = transaction
            .open_table(redb::TableDefinition::<&str, &[u8]>::new("meta"))
            .unwrap();
        let records = meta
            .iter()
            .unwrap()
            .flatten()
            .map(|(key, record)| (key.value().to_owned(), record.value().to_vec()));
        for (key, mut record) in records
            .filter(|(key, _)| key != "level")
            .collect::<Vec<_>>()
        {
            change(&mut record);
            meta.insert(key.as_str(), record.as_slice()).unwrap();
        }
    });
}

fn remove_level(dir: &Path) {
    modify_database(dir, |transaction| {
        let mut meta = transaction
            .open_table(redb::TableDefinition::<&str, &[u8]>::new("meta"))
            .unwrap();
        meta.remove("level").unwrap();
    });
}

#[test]
fn conversion_keeps_all_records() {
    let dir = tempfile::tempdir().unwrap();
    let store = populated_store(dir.path());
    let entries = store.entries(..);
    let vote = store.vote();
    drop(store);

    let snapshot = Snapshot {
        last: Some(log_id(0)),
        ..Snapshot::default()
    };
    modify_database(dir.path(), |transaction| {
        let mut meta = transaction
            .open_table(redb::TableDefinition::<&str, &[u8]>::new("meta"))
            .unwrap();
        meta.insert("snapshot", LOG.encode(FIRST_LEVEL, &snapshot).as_slice())
            .unwrap();
    });

    // The first write converts a file without a level, as it does after a raise.
    remove_level(dir.path());
    for _ in 0..2 {
        let store = Store::open(dir.path()).unwrap();
        assert_eq!((store.entries(..), store.vote()), (entries.clone(), vote));
        assert_eq!(store.snapshot().as_deref(), Some(&snapshot));
        store.save_incarnation(1).unwrap();
    }

    for_each_record(dir.path(), |record| {
        assert_eq!(record[0], LOG.version_at(FIRST_LEVEL));
    });
}

#[test]
fn file_without_level_is_refused_by_the_version_of_its_records() {
    let dir = tempfile::tempdir().unwrap();
    let next = LEVELS.newest + 1;
    drop(populated_store(dir.path()));
    for_each_record(dir.path(), |record| record[0] = next);
    remove_level(dir.path());

    let error = Store::open(dir.path()).unwrap_err();
    assert_matches!(error, StoreError::UnsupportedVersion { found, .. } if found == next,
        "{error}"
    );
}

#[test]
fn uncommitted_raise_keeps_older_build_from_opening_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let (store, next) = (Store::open(dir.path()).unwrap(), LEVELS.newest + 1);
    assert_eq!(store.format_level(), FIRST_LEVEL);
    let raise = LogEntry {
        payload: EntryPayload::Command(Command::RaiseFormatLevel(next).into()),
        ..entry(0)
    };
    write_and_wait(|done| store.append(vec![raise], done)).unwrap();
    write_and_wait(|done| store.truncate(0, done)).unwrap();
    assert_eq!(store.format_level(), next);
    drop(store);
    assert_matches!(Store::open(dir.path()), Err(StoreError::UnsupportedVersion { found, .. }) if found == next
    );
}

/// A log in another file format of redb counts as damaged. See tests/formats/README.md.
#[test]
fn golden_log_opens_and_has_the_file_format_of_a_new_one() {
    /// Where each of redb's two commit slots has the version of the file format.
    const VERSION_OFFSETS: [usize; 2] = [64, 192];

    let snapshot = Snapshot {
        last: Some(log_id(10)),
        ..Snapshot::default()
    };
    let new_dir = tempfile::tempdir().unwrap();
    let store = populated_store(new_dir.path());
    write_and_wait(|done| store.save_snapshot(Arc::new(snapshot.clone()), done)).unwrap();
    write_and_wait(|done| store.purge(log_id(9), done)).unwrap();
    store.save_committed(Some(log_id(20)));
    store.save_incarnation(7).unwrap();
    store.save_fault(LogFault::Reverted).unwrap();
    drop(store);

    let new = std::fs::read(new_dir.path().join(FILE)).unwrap();
    let golden = hamesh_testing::golden::read(FILE, &new);
    assert_eq!(
        VERSION_OFFSETS.map(|offset| new[offset]),
        VERSION_OFFSETS.map(|offset| golden[offset])
    );

    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join(FILE), golden).unwrap();
    let store = Store::open(dir.path()).unwrap();
    assert_eq!(store.status(), LogStatus::Unusable(LogFault::Reverted));
    assert_eq!(store.vote().map(|vote| vote.leadership), Some(LEADERSHIP));
    assert_eq!(store.snapshot().as_deref(), Some(&snapshot));
    assert_eq!(store.log_bounds().purged, Some(log_id(9)));
    assert_eq!(store.entries(..), (10..40).map(entry).collect::<Vec<_>>());
    assert_eq!(store.committed(), Some(log_id(20)));
    assert_eq!(store.incarnation(), 7);
}
