//! Finds running processes by name, in `/proc`.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

/// The kernel's limit for one argument. A whole command line can be several megabytes (execve(2)).
const MAX_CMDLINE_LEN: u64 = 128 * 1024;
const MAX_COMM_LEN: u64 = 64;
/// The kernel truncates process names to this length (proc(5)).
const TRUNCATED_COMM_LEN: usize = 15;
/// Bounds the duration of a scan of /proc.
const MAX_PROCESSES: usize = 100_000;

/// Returns the command lines of all processes called `name`, each NUL-separated and at most 128
/// KiB.
pub fn list_command_lines(name: &str) -> io::Result<Vec<Vec<u8>>> {
    let is_process = |entry: &io::Result<fs::DirEntry>| {
        let is_numeric = |entry: &fs::DirEntry| {
            entry
                .file_name()
                .as_encoded_bytes()
                .iter()
                .all(u8::is_ascii_digit)
        };
        entry.as_ref().map_or(true, is_numeric)
    };

    let mut command_lines = Vec::new();
    for (index, entry) in fs::read_dir("/proc")?.filter(is_process).enumerate() {
        if index >= MAX_PROCESSES {
            let message = format!("there are more than {MAX_PROCESSES}");
            return Err(io::Error::other(message));
        }
        if let Some(command_line) = command_line_if_named(&entry?.path(), name) {
            command_lines.push(command_line);
        }
    }

    Ok(command_lines)
}

/// `name` must equal `argv[0]`. A name without a slash may instead match `comm`, the program's or
/// script's file name.
fn command_line_if_named(process: &Path, name: &str) -> Option<Vec<u8>> {
    // The process may have exited since the directory was listed.
    let read = |file: &str, limit: u64| {
        let mut bytes = Vec::new();
        let opened = File::open(process.join(file));
        let read = opened.and_then(|file| file.take(limit).read_to_end(&mut bytes));
        if read.is_ok() { bytes } else { Vec::new() }
    };

    let command = read("cmdline", MAX_CMDLINE_LEN);
    let comm_matches = || {
        let truncated = &name.as_bytes()[..name.len().min(TRUNCATED_COMM_LEN)];
        read("comm", MAX_COMM_LEN).trim_ascii_end() == truncated
    };
    let program = command.split(|byte| *byte == 0).next();
    let matches = program == Some(name.as_bytes()) || (!name.contains('/') && comm_matches());

    // A zombie has no command line.
    (matches && !command.is_empty()).then_some(command)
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
