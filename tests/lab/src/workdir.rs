//! The temporary directory that holds the configuration, data and logs of every host in a test network.

use anyhow::{Context, Result};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Lines printed from the end of each log after a failure.
const LOG_TAIL_LINES: usize = 30;

/// Runs `work` with a new directory. The directory is removed on success. On failure it is kept, and the end of each
/// log is printed, because a CI machine may be gone by the time the failure is investigated.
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
    let dir = tempfile::TempDir::with_prefix(format!("hamesh-{purpose}-")).context("creating a temporary directory")?;
    // Script security requires a directory that only its owner can write, whatever the umask.
    fs::set_permissions(&dir, Permissions::from_mode(0o755)).context("setting the mode of the temporary directory")?;
    Ok(dir.keep())
}

/// Prints the end of every `HOST/*.log` below `dir`.
pub fn print_log_tails(dir: &Path) {
    let entries = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    // A test may have replaced a log with a FIFO, which would block the read.
    let is_log = |file: &PathBuf| file.extension().is_some_and(|extension| extension == "log") && file.is_file();
    let mut logs: Vec<PathBuf> = entries(dir.to_owned()).flat_map(entries).filter(is_log).collect();
    logs.sort();
    for log in logs {
        let bytes = fs::read(&log).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let lines: Vec<&str> = text.lines().collect();
        println!("end of {}:", log.display());
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].iter().for_each(|line| println!("    {line}"));
    }
}
