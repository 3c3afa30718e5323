//! Replaces the main process with the daemon's binary after an upgrade.
//!
//! A tool such as needrestart would otherwise restart the unit, and so move the VIPs. The process
//! keeps its ID, and its blocked and pending signals.

use anyhow::{Context, Result, ensure};
use hamesh_node::host::keepalived::STAND_IN_COMMAND;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{PoisonError, RwLock};
use std::{env, fs, io};

/// Each thread that handles a signal reads this, and the replacement writes it.
static SIGNAL_HANDLING: RwLock<()> = RwLock::new(());

/// Runs `work`, and delays a replacement of the process until it has ended.
pub fn without_replacement<T>(work: impl FnOnce() -> T) -> T {
    let _guard = SIGNAL_HANDLING
        .read()
        .unwrap_or_else(PoisonError::into_inner);
    work()
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct FileId {
    device: u64,
    inode: u64,
}

impl FileId {
    fn of(path: impl AsRef<Path>) -> io::Result<Self> {
        let metadata = fs::metadata(path)?;
        Ok(Self {
            device: metadata.dev(),
            inode: metadata.ino(),
        })
    }
}

/// The path of this program, at which an upgrade installs another file.
pub struct InstalledBinary {
    path: PathBuf,
    /// The running file, or the last one that has failed to replace it.
    known: FileId,
}

impl InstalledBinary {
    /// Call this at the start. The path is unknown once the file has been replaced.
    pub fn locate() -> io::Result<Self> {
        Ok(Self {
            path: env::current_exe()?,
            known: FileId::of("/proc/self/exe")?,
        })
    }

    /// Executes a new file if the process `daemon` runs it. Returns if there is none, or if it fails.
    pub fn follow(&mut self, daemon: u32) {
        let Ok(installed) = FileId::of(&self.path) else {
            return;
        };
        if installed == self.known
            || FileId::of(format!("/proc/{daemon}/exe")).ok() != Some(installed)
        {
            return;
        }

        self.known = installed;
        let Err(error) = self.execute();
        eprintln!("warning: this process keeps the previous version of hamesh: {error:#}");
    }

    fn execute(&self) -> Result<!> {
        // An exit of the new program would take the node out of service.
        let test = self.command().arg("--test").stdin(Stdio::null()).output();
        let test = test.with_context(|| format!("cannot run {}", self.path.display()))?;
        let stderr = String::from_utf8_lossy(&test.stderr);
        ensure!(test.status.success(), "{}", stderr.trim());

        let _guard = SIGNAL_HANDLING
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        Err(self.command().exec().into())
    }

    fn command(&self) -> Command {
        let mut command = Command::new(&self.path);
        command
            .arg0("keepalived")
            .args([STAND_IN_COMMAND, "continue"]);
        command
    }
}
