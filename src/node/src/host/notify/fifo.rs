//! Notification FIFOs. The kernel buffers about 64 KiB for a slow or absent reader, and further
//! lines are dropped.

use hamesh_config::{Config, FifoConfig, FifoTopic};
use hamesh_trust::program::find_user;
use hamesh_trust::trusted_path;
use rustix::fs::{Mode, OFlags, mkfifoat};
use rustix::io::Errno;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::FileTypeExt;
use std::path::PathBuf;

/// A FIFO could not be created or opened.
#[derive(Debug, thiserror::Error)]
#[error("cannot open notification FIFO {path}: {cause}")]
pub struct FifoError {
    path: PathBuf,
    cause: io::Error,
}

/// Opens all configured FIFOs, so that a reload can fail before it changes anything.
pub fn open_fifos(config: &Config) -> Result<Vec<Fifo>, FifoError> {
    config.notify.fifos.iter().map(Fifo::open).collect()
}

/// An open notification FIFO.
#[derive(Debug)]
pub struct Fifo {
    config: FifoConfig,
    pipe: File,
    dropped_lines: u64,
}

impl Fifo {
    /// Opens the FIFO. A missing one is created with mode 0600, owned by its configured user or
    /// that of its reader.
    pub(super) fn open(config: &FifoConfig) -> Result<Self, FifoError> {
        let pipe = open_pipe(config).map_err(|cause| FifoError {
            path: config.path.clone(),
            cause,
        })?;

        Ok(Self {
            config: config.clone(),
            pipe,
            dropped_lines: 0,
        })
    }

    /// Writes `line` without blocking, if the FIFO is configured for `topic`.
    pub(super) fn write(&mut self, topic: FifoTopic, line: &str) {
        if self.config.topic.is_some_and(|wanted| wanted != topic) {
            return;
        }

        // A line is shorter than PIPE_BUF, so the write is atomic.
        let Err(error) = self.pipe.write_all(line.as_bytes()) else {
            return;
        };

        self.dropped_lines += 1;
        // Without a reader every write fails, so log with exponential backoff.
        if self.dropped_lines.is_power_of_two() {
            tracing::warn!(
                path = %self.config.path.display(),
                %error,
                total = self.dropped_lines,
                "FIFO line dropped; check the reader"
            );
        }
    }
}

/// The ID of the FIFO's configured user, or else of the user who runs its reader script.
fn find_owner(config: &FifoConfig) -> io::Result<Option<u32>> {
    let Some(user) = config.owner() else {
        return Ok(None);
    };

    let uid = find_user(user).map_err(io::Error::other)?.uid;
    Ok(Some(uid.as_raw()))
}

/// Creates the FIFO if it is missing, and opens it in non-blocking mode.
pub(super) fn open_pipe(config: &FifoConfig) -> io::Result<File> {
    let path = &trusted_path::resolve_new(&config.path)?;
    let owner = find_owner(config)?;

    let (directory, name) = trusted_path::open_parent(path)?;
    let is_new = match mkfifoat(directory, name, Mode::RUSR | Mode::WUSR) {
        Ok(()) => true,
        Err(Errno::EXIST) => false,
        Err(error) => return Err(error.into()),
    };

    // Holding the read end too makes the kernel keep the lines until the real reader starts.
    let pipe = trusted_path::open(path, OFlags::RDWR | OFlags::NONBLOCK)?;
    if !pipe.metadata()?.file_type().is_fifo() {
        return Err(io::Error::new(
            ErrorKind::AlreadyExists,
            "the file exists and is not a FIFO",
        ));
    }

    if is_new {
        std::os::unix::fs::fchown(&pipe, owner, None)?;
    }
    Ok(pipe)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    const LINE: &str = "INSTANCE \"a\" MASTER 100\n";

    fn config(dir: &tempfile::TempDir) -> FifoConfig {
        FifoConfig {
            path: dir.path().join("fifo"),
            user: None,
            topic: None,
            script: None,
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn fifo_of_another_user_is_reopened_as_root() {
        let dir = tempfile::tempdir().unwrap();
        for _ in 0..2 {
            let mut fifo = Fifo::open(&FifoConfig {
                user: Some("nobody".to_owned()),
                ..config(&dir)
            })
            .unwrap();
            fifo.write(FifoTopic::Vips, LINE);
            assert_eq!(fifo.dropped_lines, 0);
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn unit_capabilities_allow_reopening_a_fifo_as_root() {
        hamesh_testing::run_with_unit_capabilities(
            "host::notify::fifo::tests::fifo_of_another_user_is_reopened_as_root",
        );
    }

    #[test]
    fn full_fifo_keeps_old_lines_and_drops_new_ones() {
        let dir = tempfile::tempdir().unwrap();
        let mut fifo = Fifo::open(&config(&dir)).unwrap();
        fifo.write(FifoTopic::Vips, LINE);
        let long = "x".repeat(4000) + "\n";
        for _ in 0..1000 {
            if fifo.dropped_lines == 0 {
                fifo.write(FifoTopic::Vips, &long);
            }
        }
        assert_eq!(fifo.dropped_lines, 1);
        let mut first = [0; LINE.len()];
        Fifo::open(&config(&dir))
            .unwrap()
            .pipe
            .read_exact(&mut first)
            .unwrap();
        assert_eq!(first, LINE.as_bytes());
    }

    #[test]
    fn regular_file_is_rejected_and_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(&dir);
        std::fs::write(&config.path, "kept").unwrap();
        let error = Fifo::open(&config).unwrap_err();
        assert!(error.to_string().contains("is not a FIFO"), "{error}");
        assert_eq!(std::fs::read_to_string(&config.path).unwrap(), "kept");
    }
}
