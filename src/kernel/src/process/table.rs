//! Finds running processes by name, in `/proc`.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The number of bytes read from a command line, which can be several megabytes long. This is the
/// kernel's limit for one argument (execve(2)).
const MAX_CMDLINE_LEN: u64 = 128 * 1024;
/// The number of bytes read from `/proc/PID/comm`, the process name.
const MAX_COMM_LEN: u64 = 64;
/// The kernel truncates process names to this length (proc(5)).
const TRUNCATED_COMM_LEN: usize = 15;
/// The number of bytes read from `/proc/PID/stat`, which cover the name and the state.
const MAX_STAT_LEN: u64 = 128;
/// The state of a process after `SIGSTOP` (proc_pid_stat(5)).
const STOPPED: u8 = b'T';
/// The most processes whose state is read. A database can have thousands of children.
const MAX_STATE_READS: usize = 64;
/// A scan fails if there are more processes than this, which bounds its duration.
const MAX_PROCESSES: usize = 100_000;

/// A running process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundProcess {
    /// The process ID.
    pub pid: u32,
    /// The program and its arguments, separated by NUL bytes and truncated to 128 KiB.
    pub command_line: Vec<u8>,
}

/// Returns the processes called `name`. With `among`, only those process IDs are read.
pub fn find_processes(name: &str, among: Option<&[u32]>) -> io::Result<Vec<FoundProcess>> {
    let pids = match among {
        Some(pids) => pids.to_vec(),
        None => list_pids()?,
    };

    let find = |pid| {
        let command_line = command_line_if_named(format!("/proc/{pid}").as_ref(), name)?;
        Some(FoundProcess { pid, command_line })
    };
    Ok(pids.into_iter().filter_map(find).collect())
}

/// Returns the processes called `name` that a signal has stopped, among `pids` and their children.
///
/// The children of a proxy are its workers, which a reload replaces.
pub fn find_stopped(name: &str, pids: &[u32]) -> Vec<u32> {
    let mut candidates = BTreeSet::new();
    for &pid in pids.iter().take(MAX_STATE_READS) {
        let path = format!("/proc/{pid}/task/{pid}/children");
        let children = fs::read_to_string(path).unwrap_or_default();
        candidates.insert(pid);
        candidates.extend(children.split(' ').filter_map(|it| it.parse::<u32>().ok()));
    }

    let is_stopped = |pid: &u32| {
        let process = PathBuf::from(format!("/proc/{pid}"));
        read_state(&process) == Some(STOPPED) && command_line_if_named(&process, name).is_some()
    };
    let candidates = candidates.into_iter().take(MAX_STATE_READS);
    candidates.filter(is_stopped).collect()
}

/// Returns the letter of the state in `stat`. It follows the name, which can contain parentheses.
fn read_state(process: &Path) -> Option<u8> {
    let stat = read_or_empty(&process.join("stat"), MAX_STAT_LEN);
    let name_end = stat.iter().rposition(|byte| *byte == b')')?;
    stat.get(name_end + 2).copied()
}

/// Returns the IDs of all processes.
pub fn list_pids() -> io::Result<Vec<u32>> {
    let mut pids = Vec::new();
    for entry in fs::read_dir("/proc")? {
        if let Ok(pid) = entry?.file_name().to_string_lossy().parse() {
            pids.push(pid);
        }

        if pids.len() > MAX_PROCESSES {
            let message = format!("there are more than {MAX_PROCESSES}");
            return Err(io::Error::other(message));
        }
    }

    Ok(pids)
}

/// Identifies the network namespace of the process with the directory `process` in `/proc`.
pub fn network_namespace(process: &Path) -> Option<u64> {
    // The files in `net` have one inode per namespace, and unlike `ns/net` need no privileges.
    let file = fs::metadata(process.join("net/dev")).ok()?;
    Some(file.ino())
}

/// Returns the command line from the directory `process`, if that process is called `name`.
///
/// `name` must equal `argv[0]`. A name without a slash may instead match `comm`, the program's or
/// script's file name.
fn command_line_if_named(process: &Path, name: &str) -> Option<Vec<u8>> {
    let command = read_or_empty(&process.join("cmdline"), MAX_CMDLINE_LEN);
    let program = command.split(|byte| *byte == 0).next();
    let is_named =
        program == Some(name.as_bytes()) || (!name.contains('/') && comm_matches(process, name));

    // A zombie has no command line.
    if !is_named || command.is_empty() {
        return None;
    }

    Some(command)
}

/// Whether the `comm` of `process` equals `name`, as far as the kernel stores it.
fn comm_matches(process: &Path, name: &str) -> bool {
    let truncated = &name.as_bytes()[..name.len().min(TRUNCATED_COMM_LEN)];
    read_or_empty(&process.join("comm"), MAX_COMM_LEN).trim_ascii_end() == truncated
}

/// Reads up to `limit` bytes of a file. An error yields no bytes, because the process may have
/// exited since the directory was listed.
fn read_or_empty(path: &Path, limit: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(limit).read_to_end(&mut bytes)) {
        Ok(_) => bytes,
        Err(_) => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Uses an imitation of /proc.
    #[test]
    fn proc_reads_are_bounded_and_match_either_name() {
        let dir = tempfile::tempdir().unwrap();
        let process = |name: &str| {
            let path = dir.path().join(name);
            fs::create_dir(&path).unwrap();
            path
        };
        let endless = process("1");
        for file in ["cmdline", "comm"] {
            std::os::unix::fs::symlink("/dev/zero", endless.join(file)).unwrap();
        }
        assert_eq!(command_line_if_named(&endless, "sleep"), None);
        let long = process("2");
        let line = |length: u64| {
            [
                "/bin/sleep".to_owned(),
                "x".repeat(usize::try_from(length).unwrap()),
            ]
            .join("\0")
        };
        fs::write(long.join("cmdline"), line(MAX_CMDLINE_LEN * 2)).unwrap();
        let read = command_line_if_named(&long, "/bin/sleep").map(|command| command.len() as u64);
        assert_eq!(read, Some(MAX_CMDLINE_LEN));
        // For a script, `comm` holds the script's name and `argv[0]` the interpreter.
        fs::write(
            long.join("comm"),
            "a-name-of-more-than-15-bytes\n"[..15].to_owned() + "\n",
        )
        .unwrap();
        assert!(command_line_if_named(&long, "a-name-of-more-than-15-bytes").is_some());
        assert_eq!(command_line_if_named(&long, "sleep"), None);
        assert_eq!(
            command_line_if_named(&process("3"), "sleep"),
            None,
            "the process has exited"
        );
        // A process that has changed its title.
        let titled = process("4");
        fs::write(titled.join("cmdline"), "nginx: master process nginx\0\0").unwrap();
        fs::write(titled.join("comm"), "nginx\n").unwrap();
        for name in ["nginx", "nginx: master process nginx"] {
            assert!(command_line_if_named(&titled, name).is_some(), "{name}");
        }
    }
}
