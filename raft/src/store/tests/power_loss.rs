//! Durability across power loss, which keeps an arbitrary subset of the unflushed sectors.

use super::*;
use hamesh_state::disk::DiskSpace;
use redb::{BackendError, StorageBackend};
use std::io;
use std::sync::atomic::AtomicU64;

const SECTOR: usize = 512;
const LOSSES: u64 = 150;
/// Flushes take time, so that a power loss can interrupt one.
const FLUSH_DURATION: Duration = Duration::from_micros(300);

enum Op {
    Write(usize, Vec<u8>),
    Length(usize),
}

impl Op {
    fn apply(&self, image: &mut Vec<u8>) {
        match self {
            Self::Write(at, data) => {
                image.resize(image.len().max(at + data.len()), 0);
                image[*at..at + data.len()].copy_from_slice(data);
            }
            Self::Length(length) => image.resize(*length, 0),
        }
    }
}

/// A file's contents in the page cache and on the device.
#[derive(Default)]
struct Disk {
    cached: Vec<u8>,
    flushed: Vec<u8>,
    unflushed: Vec<Op>,
}

#[derive(Clone, Default)]
struct VolatileDisk(Arc<Mutex<Disk>>);

impl std::fmt::Debug for VolatileDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("VolatileDisk")
    }
}

fn to_index(offset: u64) -> usize {
    usize::try_from(offset).unwrap()
}

impl VolatileDisk {
    fn op(&self, op: Op) {
        let mut disk = self.0.lock().unwrap();
        op.apply(&mut disk.cached);
        disk.unflushed.push(op);
    }

    /// Returns the file after a power loss. Each unflushed sector has either its old or its new
    /// contents.
    fn after_loss(&self, mut random: impl FnMut() -> u64) -> Vec<u8> {
        let disk = self.0.lock().unwrap();
        let mut image = disk.flushed.clone();
        for op in &disk.unflushed {
            match op {
                Op::Write(at, data) => {
                    for (i, sector) in data
                        .chunks(SECTOR)
                        .enumerate()
                        .filter(|_| random().is_multiple_of(2))
                    {
                        Op::Write(at + i * SECTOR, sector.to_vec()).apply(&mut image);
                    }
                }
                Op::Length(_) if random().is_multiple_of(2) => op.apply(&mut image),
                Op::Length(_) => {}
            }
        }
        image
    }
}

impl StorageBackend for VolatileDisk {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.lock().unwrap().cached.len() as u64)
    }
    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        out.copy_from_slice(
            &self.0.lock().unwrap().cached[to_index(offset)..to_index(offset) + out.len()],
        );
        Ok(())
    }
    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        self.op(Op::Length(to_index(length)));
        Ok(())
    }
    fn sync_data(&self) -> Result<(), BackendError> {
        std::thread::sleep(FLUSH_DURATION);
        let mut disk = self.0.lock().unwrap();
        disk.flushed = disk.cached.clone();
        disk.unflushed.clear();
        Ok(())
    }
    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.op(Op::Write(to_index(offset), data.to_vec()));
        Ok(())
    }
}

impl Medium for VolatileDisk {
    fn open(&self) -> Result<redb::Database, StoreError> {
        database::open(self.clone(), Path::new("in-memory"))
    }
    fn reserve_space(&self) -> Option<DiskSpace> {
        None
    }

    fn test_directory(&self) -> io::Result<()> {
        Ok(())
    }
}

fn store_on(disk: VolatileDisk) -> Store {
    Store::load(disk, "in-memory".into(), None).expect("the store is consistent after a power loss")
}

#[test]
fn acknowledged_writes_survive_power_loss() {
    let mut seed = 0x9E37_79B9_7F4A_7C15_u64;
    let mut random = move || {
        seed ^= seed << 13;
        seed ^= seed >> 7;
        seed ^= seed << 17;
        seed
    };
    let mut disk = VolatileDisk::default();
    let database = redb::Database::builder()
        .create_with_backend(disk.clone())
        .unwrap();
    database::commit(&database, &[], None).unwrap();
    drop(database);
    let (mut next, mut torn) = (0, 0);
    // Scheduling decides how many losses interrupt a write, so continue until enough have.
    for loss in 0..LOSSES * 20 {
        if loss >= LOSSES && torn > LOSSES / 4 {
            break;
        }
        let store = store_on(disk.clone());
        let (logged, voted) = (Arc::new(AtomicU64::new(next)), Arc::new(AtomicU64::new(0)));
        let mut last_term = store.vote().map_or(0, |vote| vote.leadership.term);
        voted.store(last_term, Ordering::SeqCst);
        for _ in 0..random() % 20 {
            std::thread::sleep(Duration::from_micros(random() % 500));
            let entries: Vec<LogEntry> = (next..=next + random() % 5).map(entry).collect();
            next += entries.len() as u64;
            let (logged, end) = (logged.clone(), next);
            store
                .append(
                    entries,
                    Box::new(move |done| {
                        logged.store(done.map(|()| end).unwrap(), Ordering::SeqCst);
                    }),
                )
                .unwrap();
            if random().is_multiple_of(4) {
                last_term += 1;
                let (voted, term) = (voted.clone(), last_term);
                let vote = Vote {
                    leadership: Leadership {
                        term,
                        node: NodeId(1),
                    },
                    committed: false,
                };
                store.save_vote(
                    vote,
                    Box::new(move |done| {
                        voted.store(done.map(|()| term).unwrap(), Ordering::SeqCst);
                    }),
                );
            }
        }
        // Read the acknowledgements before the power loss. A flush in between can only add data.
        let (logged, voted) = (logged.load(Ordering::SeqCst), voted.load(Ordering::SeqCst));
        torn += u64::from(!disk.0.lock().unwrap().unflushed.is_empty());
        let image = disk.after_loss(&mut random);
        drop(store);
        disk = VolatileDisk::default();
        disk.op(Op::Write(0, image));
        disk.sync_data().unwrap();

        let store = store_on(disk.clone());
        let kept = store.entries(..);
        let len = kept.len() as u64;
        assert!(
            len >= logged,
            "loss {loss}: {logged} entries were acknowledged, {len} survived"
        );
        assert_eq!(kept, (0..len).map(entry).collect::<Vec<_>>());
        let term = store.vote().map_or(0, |vote| vote.leadership.term);
        assert!(
            term >= voted,
            "loss {loss}: a vote in term {voted} was acknowledged, found {term}"
        );
        next = len;
    }
    println!("{torn} losses within a write, {next} entries");
    assert!(
        torn > LOSSES / 4,
        "only {torn} power losses interrupted a write"
    );
}
