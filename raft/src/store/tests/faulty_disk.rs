//! A disk in memory whose flushes can be slow or fail.

use super::*;
use hamesh_state::disk::DiskSpace;
use redb::backends::InMemoryBackend;
use redb::{BackendError, StorageBackend};
use std::io;

#[derive(Clone, Debug)]
pub(crate) struct FaultyDisk {
    contents: Arc<InMemoryBackend>,
    faults: Arc<Mutex<Faults>>,
}

#[derive(Debug, Default)]
struct Faults {
    flush_time: Duration,
    flushes_left: Option<usize>,
}

impl FaultyDisk {
    pub(crate) fn new() -> Self {
        let disk = Self {
            contents: Arc::new(InMemoryBackend::new()),
            faults: Arc::default(),
        };
        database::commit(&disk.open().unwrap(), &[], None).unwrap();
        disk
    }

    pub(crate) fn store(&self) -> Store {
        Store::load(self.clone(), "in-memory".into(), None).unwrap()
    }

    /// Returns another disk with the present contents, as after a crash.
    pub(crate) fn copy(&self) -> Self {
        let length = self.contents.len().unwrap();
        let mut bytes = vec![0; usize::try_from(length).unwrap()];
        self.contents.read(0, &mut bytes).unwrap();

        let contents = InMemoryBackend::new();
        contents.set_len(length).unwrap();
        contents.write(0, &bytes).unwrap();
        Self {
            contents: Arc::new(contents),
            faults: Arc::default(),
        }
    }

    pub(crate) fn set_flush_time(&self, flush_time: Duration) {
        self.faults.lock().unwrap().flush_time = flush_time;
    }

    pub(crate) fn fail_after(&self, flushes: usize) {
        self.faults.lock().unwrap().flushes_left = Some(flushes);
    }

    pub(crate) fn repair(&self) {
        *self.faults.lock().unwrap() = Faults::default();
    }
}

impl Medium for FaultyDisk {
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

impl StorageBackend for FaultyDisk {
    fn len(&self) -> Result<u64, BackendError> {
        self.contents.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.contents.read(offset, out)
    }

    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        self.contents.set_len(length)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut faults = self.faults.lock().unwrap();
        if let Some(left) = &mut faults.flushes_left {
            *left = left
                .checked_sub(1)
                .ok_or_else(|| io::Error::other("the disk has failed"))?;
        }
        let flush_time = faults.flush_time;
        drop(faults);
        std::thread::sleep(flush_time);
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.contents.write(offset, data)
    }
}
