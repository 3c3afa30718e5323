//! The temporary directory that holds the configuration, data and logs of every host in a test
//! network.

use anyhow::{Context, Result};
use nix::mount::{MsFlags, mount};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Lines printed from the end of each log after a failure.
const LOG_TAIL_LINES: usize = 30;

/// Runs `work` with a new directory. The directory is removed on success. On failure it is kept,
/// and the end of each log is printed, because a CI machine may be gone by the time the failure is
/// investigated.
///
/// # Errors
/// The error of `work`, or the directory cannot be created or removed.
pub fn with_fresh_dir<T>(purpose: &str, work: impl FnOnce(&Path) -> Result<T>) -> Result<T> {
    let dir = fresh_dir(purpose)?;
    let result = work(&dir).inspect_err(|_| print_log_tails(&dir));
    let value = result.with_context(|| format!("logs are kept in {}", dir.display()))?;
    fs::remove_dir_all(&dir).with_context(|| format!("removing {}", dir.display()))?;
    Ok(value)
}

/// Creates `$TMPDIR/hamesh-PURPOSE-XXXXXX`. The caller removes it.
///
/// # Errors
/// The directory cannot be created.
pub fn fresh_dir(purpose: &str) -> Result<PathBuf> {
    let dir = tempfile::TempDir::with_prefix(format!("hamesh-{purpose}-"))
        .context("creating a temporary directory")?;
    // Script security requires a directory that only its owner can write, whatever the umask.
    fs::set_permissions(&dir, Permissions::from_mode(0o755))
        .context("setting the mode of the temporary directory")?;
    Ok(dir.keep())
}

/// Mounts an empty tmpfs and returns its path. It disappears with the sandbox, even after SIGKILL.
///
/// Call this only inside the [sandbox](crate::sandbox), where the mount does not affect other
/// processes.
///
/// # Errors
/// The mount fails.
pub fn memory_dir() -> Result<PathBuf> {
    // A new directory would outlive the sandbox. This one always exists, and holds nothing that the
    // hosts need.
    let dir = "/dev/shm";
    mount(
        Some("tmpfs"),
        dir,
        Some("tmpfs"),
        MsFlags::MS_NOSUID | MsFlags::MS_NODEV,
        Some("mode=755"),
    )
    .with_context(|| format!("mounting a private tmpfs on {dir}"))?;
    Ok(dir.into())
}

/// Copies every `HOST/*.log` below `dir` into a [`fresh_dir`], and returns that directory.
///
/// # Errors
/// A file cannot be copied.
pub fn save_logs(dir: &Path, purpose: &str) -> Result<PathBuf> {
    let saved = fresh_dir(purpose)?;
    for log in list_logs(dir) {
        let copy = saved.join(log.strip_prefix(dir)?);
        copy.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::copy(&log, &copy).with_context(|| format!("writing {}", copy.display()))?;
    }
    Ok(saved)
}

fn list_logs(dir: &Path) -> Vec<PathBuf> {
    let entries = |dir: PathBuf| {
        fs::read_dir(dir)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
    };
    // A test may have replaced a log with a FIFO, which would block the read.
    let is_log = |file: &PathBuf| {
        file.extension().is_some_and(|extension| extension == "log") && file.is_file()
    };
    let mut logs: Vec<PathBuf> = entries(dir.to_owned())
        .flat_map(entries)
        .filter(is_log)
        .collect();
    logs.sort();
    logs
}

/// Prints the end of every `HOST/*.log` below `dir`.
pub fn print_log_tails(dir: &Path) {
    for log in list_logs(dir) {
        let bytes = fs::read(&log).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let lines: Vec<&str> = text.lines().collect();
        println!("end of {}:", log.display());
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..]
            .iter()
            .for_each(|line| println!("    {line}"));
    }
}
