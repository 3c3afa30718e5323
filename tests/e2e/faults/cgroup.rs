//! Version 1 control groups for the processes under test.

use anyhow::{Context, Result, ensure};
use hamesh_lab::host::{Process, local_output};
use hamesh_lab::wait::TIMEOUT;
use std::fs;
use std::path::{Path, PathBuf};

// Each controller is identified by the process list of its root group, which tests declare as a
// prerequisite.
pub const BLKIO: &str = "/sys/fs/cgroup/blkio/cgroup.procs";
pub const CPU: &str = "/sys/fs/cgroup/cpu/cgroup.procs";
pub const FREEZER: &str = "/sys/fs/cgroup/freezer/cgroup.procs";
pub const MEMORY: &str = "/sys/fs/cgroup/memory/cgroup.procs";

/// A control group. Dropping it moves its processes to the root group and removes it.
pub struct Cgroup {
    controller: &'static str,
    dir: PathBuf,
}

impl Cgroup {
    pub fn new(controller: &'static str) -> Result<Self> {
        let dir =
            Path::new(controller).with_file_name(format!("hamesh-test-{:x}", fastrand::u64(..)));
        fs::create_dir(&dir).with_context(|| format!("creating {}", dir.display()))?;
        Ok(Self { controller, dir })
    }

    pub fn set(&self, file: &str, value: &str) -> Result<()> {
        fs::write(self.dir.join(file), value).with_context(|| format!("writing {value} to {file}"))
    }

    pub fn get(&self, file: &str) -> Result<String> {
        Ok(fs::read_to_string(self.dir.join(file))
            .with_context(|| format!("reading {file}"))?
            .trim()
            .to_owned())
    }

    /// Adds a process, and its daemon if it is a supervisor.
    pub fn add(&self, process: &Process) -> Result<()> {
        self.set("cgroup.procs", &process.id().to_string())?;
        // A daemon that starts later inherits the group.
        process
            .daemon_id()
            .map_or(Ok(()), |id| self.set("cgroup.procs", &id.to_string()))
    }

    /// Writes `blocks` blocks of 64 KiB from inside the group, and flushes each one. Unflushed
    /// pages cannot be reclaimed and would trigger the OOM killer.
    pub fn write_synchronously(&self, file: &Path, blocks: u32) -> Result<()> {
        let script = format!(
            "echo $$ >'{}/cgroup.procs' && exec dd if=/dev/zero of='{}' bs=64k count={blocks} oflag=dsync",
            self.dir.display(),
            file.display()
        );
        let (status, _, stderr) = local_output(Path::new("sh"), &["-c", &script], TIMEOUT)?;
        ensure!(status.success(), "dd ended with {status}: {stderr}");
        Ok(())
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        for process in self.get("cgroup.procs").unwrap_or_default().lines() {
            // The process may have exited.
            drop(fs::write(self.controller, process));
        }
        if let Err(error) = fs::remove_dir(&self.dir) {
            eprintln!("removing {} failed: {error}", self.dir.display());
        }
    }
}
