//! Writes Ethernet frames in the classic pcap format.

use super::frame::FrameFilter;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::time::SystemTime;

const SNAPSHOT_LENGTH: u32 = 65_535;
const LINKTYPE_ETHERNET: u32 = 1;

/// An open capture file.
#[derive(Debug)]
pub struct Capture {
    filters: Vec<FrameFilter>,
    file: BufWriter<File>,
}

impl Capture {
    /// Creates a capture of the frames that match any of `filters`.
    pub fn create(path: &Path, filters: &[FrameFilter]) -> io::Result<Self> {
        let mut file = BufWriter::new(File::create(path)?);
        // Magic number, version 2.4, time zone offset, timestamp accuracy, snapshot length, link
        // type.
        for word in [
            0xa1b2_c3d4,
            0x0004_0002,
            0,
            0,
            SNAPSHOT_LENGTH,
            LINKTYPE_ETHERNET,
        ] {
            file.write_all(&u32::to_le_bytes(word))?;
        }
        Ok(Self {
            filters: filters.to_vec(),
            file,
        })
    }

    /// Appends `frame` if it matches a filter.
    pub fn record(&mut self, frame: &[u8]) -> io::Result<()> {
        if !self.filters.iter().any(|filter| filter.matches(frame)) {
            return Ok(());
        }
        let now = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        let (seconds, length) = (
            u32::try_from(now.as_secs()).unwrap_or(u32::MAX),
            u32::try_from(frame.len()).unwrap_or(SNAPSHOT_LENGTH),
        );
        for word in [seconds, now.subsec_micros(), length, length] {
            self.file.write_all(&word.to_le_bytes())?;
        }
        self.file.write_all(frame)
    }

    /// Flushes and closes the file.
    pub fn finish(mut self) -> io::Result<()> {
        self.file.flush()
    }
}
