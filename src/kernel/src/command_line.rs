//! Removes secrets from this process's command line, which every user can read in `/proc`.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;

/// The position of `arg_start` in `/proc/PID/stat`, counted from the field after the name. It is
/// field 48 in proc_pid_stat(5).
const ARG_START_FIELD: usize = 45;
/// Replaces each byte of a secret.
const MASK: u8 = b'x';

/// Overwrites each argument for which `is_secret` is true. [`std::env::args`] then returns the
/// overwritten text, so the caller must copy the arguments first.
pub fn erase_arguments(is_secret: impl Fn(&[u8]) -> bool) -> io::Result<()> {
    let mut line = fs::read("/proc/self/cmdline")?;
    let mut has_secret = false;
    for argument in line.split_mut(|byte| *byte == 0) {
        if is_secret(argument) {
            argument.fill(MASK);
            has_secret = true;
        }
    }
    if !has_secret {
        return Ok(());
    }

    let memory = File::options().write(true).open("/proc/self/mem")?;
    memory.write_all_at(&line, find_arguments()?)
}

/// Returns the address of the first argument.
fn find_arguments() -> io::Result<u64> {
    let stat = fs::read("/proc/self/stat")?;
    let stat = String::from_utf8_lossy(&stat);

    // The name is in parentheses, and can contain any character.
    stat.rsplit_once(')')
        .and_then(|(_, fields)| fields.split_whitespace().nth(ARG_START_FIELD))
        .and_then(|address| address.parse().ok())
        .ok_or_else(|| io::Error::new(ErrorKind::InvalidData, "/proc/self/stat has no arg_start"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::env;
    use std::process::Command;

    /// The test harness takes this argument for a filter that matches no test.
    const SECRET: &str = "secret-argument";

    #[test]
    fn only_the_secret_argument_is_erased() {
        if !env::args().any(|argument| argument == SECRET) {
            let child = Command::new(env::current_exe().unwrap())
                .args(["only_the_secret_argument_is_erased", SECRET])
                .output()
                .unwrap();
            assert!(child.status.success(), "{child:?}");
            return;
        }

        let read = || fs::read_to_string("/proc/self/cmdline").unwrap();
        let expected = read().replace(SECRET, &"x".repeat(SECRET.len()));
        erase_arguments(|argument| argument == SECRET.as_bytes()).unwrap();
        assert_eq!(read(), expected);
    }
}
