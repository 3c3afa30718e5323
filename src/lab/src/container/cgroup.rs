//! The control group of a container. Unlike its processes and mounts, it would outlive the sandbox.

use anyhow::{Context, Result};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// The hierarchies that systemd manages: the first with cgroup v2, the second with v1, the last two
/// in hybrid mode.
const HIERARCHIES: [&str; 3] = [
    "/sys/fs/cgroup",
    "/sys/fs/cgroup/systemd",
    "/sys/fs/cgroup/unified",
];
const NAME_PREFIX: &str = "hamesh-container-";

/// A group in each hierarchy. Its directories stay locked, which distinguishes them from those of a
/// killed test.
#[derive(Debug)]
pub struct Cgroup(Vec<(PathBuf, File)>);

impl Cgroup {
    /// Creates a group, and removes abandoned ones.
    pub fn new() -> Result<Self> {
        // systemd-nspawn assumes the same path in all hierarchies.
        let name = format!("{NAME_PREFIX}{:x}", fastrand::u64(..));
        let mut cgroup = Self(Vec::new());
        for hierarchy in HIERARCHIES
            .map(Path::new)
            .into_iter()
            .filter(|root| root.join("cgroup.procs").exists())
        {
            // Keeps other tests from removing the new group before it is locked.
            let _creating = lock(hierarchy)?;
            remove_abandoned(hierarchy)?;
            let dir = hierarchy.join(&name);
            fs::create_dir(&dir).with_context(|| format!("creating {}", dir.display()))?;
            let in_use = lock(&dir)?;
            cgroup.0.push((dir, in_use));
        }
        Ok(cgroup)
    }

    /// The files to which a process writes its ID to join the group.
    pub fn process_lists(&self) -> impl Iterator<Item = PathBuf> {
        self.0.iter().map(|(dir, _)| dir.join("cgroup.procs"))
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        for (dir, _) in &self.0 {
            if let Err(error) = remove_tree(dir) {
                eprintln!("lab: removing {} failed: {error}", dir.display());
            }
        }
    }
}

fn lock(dir: &Path) -> Result<File> {
    File::open(dir)
        .and_then(|file| file.lock().map(|()| file))
        .with_context(|| format!("locking {}", dir.display()))
}

fn remove_abandoned(hierarchy: &Path) -> io::Result<()> {
    for entry in fs::read_dir(hierarchy)?.flatten() {
        let is_ours = entry.file_name().to_string_lossy().starts_with(NAME_PREFIX);
        if is_ours && File::open(entry.path()).is_ok_and(|dir| dir.try_lock().is_ok()) {
            // If its processes are still exiting, a later test removes it.
            remove_tree(&entry.path()).ok();
        }
    }
    Ok(())
}

/// `fs::remove_dir_all` fails here, because the files of a control group cannot be unlinked.
fn remove_tree(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            remove_tree(&path)?;
        }
    }
    fs::remove_dir(dir)
}
