//! Checks that run on this host: scripts, files and processes.

use super::error::{CheckError, is_exhaustion};
use crate::HostAccess;
use hamesh_config::{ArgumentMatch, ScriptCommand, TrackProcess};
use hamesh_gossip::observation::WeightAdjustment;
use hamesh_kernel::process::{FoundProcess, Job, Outcome, Output};
use hamesh_kernel::thread;
use hamesh_trust::program::hide_arguments;
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

/// How many bytes of a file are read in search of its number.
const MAX_FILE_LEN: u64 = 64;
/// The exit status with which a `dynamic` script sets the weight 0. Higher ones count up from it.
const ZERO_WEIGHT_STATUS: i32 = 2;

/// Runs a check script, which succeeds with exit status 0.
///
/// With `dynamic`, statuses 2 to 255 also succeed, and set the weight to 0 to 253.
pub(super) async fn script(
    host: impl HostAccess,
    command: &ScriptCommand,
    time_limit: Duration,
    dynamic: bool,
) -> Result<WeightAdjustment, CheckError> {
    let job = Job::new(command.clone(), time_limit, Output::Discard);
    match host.run_script(job).await.outcome {
        Outcome::Exited(0) => Ok(WeightAdjustment::Configured),
        Outcome::Exited(code @ ZERO_WEIGHT_STATUS..) if dynamic => Ok(WeightAdjustment::Absolute(
            u32::try_from(code - ZERO_WEIGHT_STATUS).unwrap_or(0),
        )),
        Outcome::NotStarted(cause) => Err(CheckError::skipped(cause)),
        outcome @ (Outcome::Exited(_) | Outcome::Aborted(_)) => Err(CheckError::failed(outcome)),
    }
}

/// Adds the number in the file, multiplied by `weight`, to the server's weight.
///
/// If `weight` is 0, the check fails unless the number is 0. `reverse` inverts that condition.
pub(super) async fn file(
    host: impl HostAccess,
    path: &Path,
    weight: i32,
    reverse: bool,
) -> Result<WeightAdjustment, CheckError> {
    let file = path.to_owned();
    let number = run_serialised(path, move || read_number(host, &file))
        .await
        .map_err(CheckError::skipped)?;

    if weight != 0 {
        let delta = number.saturating_mul(weight.into());
        return Ok(WeightAdjustment::Relative(delta));
    }

    let passes = if reverse { number != 0 } else { number == 0 };
    if passes {
        Ok(WeightAdjustment::Configured)
    } else {
        Err(CheckError::Failed(format!("the file contains {number}")))
    }
}

/// Runs one blocking `read` at a time for each `path`.
///
/// A read from a dead NFS server or a hung process cannot be cancelled. Later reads wait without
/// occupying a thread.
async fn run_serialised<T: Send + 'static>(
    path: &Path,
    read: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let guard = path_lock(path).lock_owned().await;
    let task = spawn_blocking(move || {
        let _guard = guard;
        read()
    });
    task.await?
}

/// Returns the lock for `path`, and discards the locks that are no longer in use.
fn path_lock(path: &Path) -> Arc<Mutex<()>> {
    static LOCKS: std::sync::Mutex<BTreeMap<PathBuf, Arc<Mutex<()>>>> =
        std::sync::Mutex::new(BTreeMap::new());

    let mut locks = thread::lock(&LOCKS);
    locks.retain(|_, lock| Arc::strong_count(lock) > 1);
    locks.entry(path.to_owned()).or_default().clone()
}

/// Reads the number at the start of a file. A missing file or invalid content counts as 0.
fn read_number(host: impl HostAccess, path: &Path) -> io::Result<i64> {
    let file = match host.open_file(path) {
        Ok(file) => file,
        // The operating system refused to open the file.
        Err(error) if error.raw_os_error().is_some() && !is_exhaustion(&error) => return Ok(0),
        Err(error) => return Err(error),
    };

    let mut text = Vec::new();
    if file.take(MAX_FILE_LEN).read_to_end(&mut text).is_err() {
        return Ok(0);
    }

    Ok(parse_number(&hamesh_model::text::decode(&text)).unwrap_or(0))
}

/// Parses the leading integer like keepalived, which uses strtol(3) with base 0: `1 maintenance` is
/// 1, `0x1e` is 30.
///
/// Returns `None` if there is no integer or it does not fit in an `i32`.
pub fn parse_number(text: &str) -> Option<i64> {
    let text = text.trim_start();
    let (sign, digits) = match text.strip_prefix('-') {
        Some(digits) => (-1, digits),
        None => (1, text.trim_prefix('+')),
    };
    let (base, digits) = match digits
        .strip_prefix("0x")
        .or_else(|| digits.strip_prefix("0X"))
    {
        Some(digits) => (16, digits),
        None if digits.starts_with('0') => (8, digits),
        None => (10, digits),
    };

    let end = digits
        .find(|c: char| !c.is_digit(base))
        .unwrap_or(digits.len());
    let number = i64::from_str_radix(&digits[..end], base).ok()? * sign;
    i32::try_from(number).ok().map(i64::from)
}

/// Succeeds if a process with this name is running.
pub(super) async fn process(host: impl HostAccess, name: &str) -> Result<(), CheckError> {
    if find_processes(host, name, None).await?.is_empty() {
        let name = hide_arguments(name);
        return Err(CheckError::Failed(format!("process {name} is not running")));
    }
    Ok(())
}

/// Returns the IDs of the running processes with the name and arguments of `process`.
///
/// If `known` is not empty and all of those processes still match, no others are read.
pub async fn match_processes(
    host: impl HostAccess,
    process: &TrackProcess,
    known: &[u32],
) -> Result<Vec<u32>, CheckError> {
    let name = &process.command[0];
    let select = |mut found: Vec<FoundProcess>| -> Vec<u32> {
        found.retain(|found| has_arguments(process, &found.command_line));
        found.iter().map(|found| found.pid).collect()
    };

    if !known.is_empty() {
        let remaining = select(find_processes(host, name, Some(known.to_vec())).await?);
        if remaining == known {
            return Ok(remaining);
        }
    }

    Ok(select(find_processes(host, name, None).await?))
}

async fn find_processes(
    host: impl HostAccess,
    name: &str,
    among: Option<Vec<u32>>,
) -> Result<Vec<FoundProcess>, CheckError> {
    // This path is never opened. It gives each process name a lock of its own.
    let lock_key = format!("/proc/{name}");
    let name = name.to_owned();
    let find = move || host.find_processes(&name, among.as_deref());

    run_serialised(lock_key.as_ref(), find)
        .await
        .map_err(|error| CheckError::Skipped(format!("cannot list processes: {error}")))
}

/// Whether the arguments in `command` match those that `process` requires.
///
/// `command` is a NUL-separated command line, starting with the program.
fn has_arguments(process: &TrackProcess, command: &[u8]) -> bool {
    let expected: Vec<&[u8]> = process.command[1..].iter().map(String::as_bytes).collect();
    let actual: Vec<&[u8]> = command
        .trim_suffix(&[0])
        .split(|byte| *byte == 0)
        .skip(1)
        .collect();

    match (process.arguments, expected.split_last()) {
        (ArgumentMatch::Any, _) => true,
        (ArgumentMatch::Exact, _) => actual == expected,
        (ArgumentMatch::Partial, _) | (ArgumentMatch::Initial, None) => {
            actual.starts_with(&expected)
        }
        // The last expected argument only has to be a prefix of the actual one.
        (ArgumentMatch::Initial, Some((last, first))) => {
            actual.starts_with(first)
                && actual
                    .get(first.len())
                    .is_some_and(|argument| argument.starts_with(last))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DirectAccess;
    use hamesh_config::UpDownDelays;
    use hamesh_testing::{TIMEOUT, wait_until};
    use std::assert_matches;
    use std::fs;

    fn command(words: &[&str]) -> Vec<String> {
        words.iter().map(|word| (*word).to_owned()).collect()
    }

    #[tokio::test]
    async fn dynamic_script_sets_weight() {
        let run = async |code: &str, dynamic| {
            let command = ScriptCommand::new(["/bin/sh", "-c", &format!("exit {code}")]);
            script(DirectAccess, &command, TIMEOUT, dynamic).await.ok()
        };
        assert_eq!(run("0", true).await, Some(WeightAdjustment::Configured));
        assert_eq!(run("1", true).await, None);
        assert_eq!(run("2", true).await, Some(WeightAdjustment::Absolute(0)));
        assert_eq!(
            run("255", true).await,
            Some(WeightAdjustment::Absolute(253))
        );
        assert_eq!(run("2", false).await, None);
        let missing = script(
            DirectAccess,
            &ScriptCommand::new(["/no/such/script"]),
            TIMEOUT,
            false,
        )
        .await;
        assert_matches!(
            missing,
            Err(CheckError::Skipped(_)),
            "expected a skipped check, got {missing:?}"
        );
    }

    #[tokio::test]
    async fn file_adjusts_weight_or_fails_check() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("weight");
        assert_eq!(
            file(DirectAccess, &path, 0, false).await,
            Ok(WeightAdjustment::Configured),
            "no file"
        );
        assert_eq!(
            file(DirectAccess, &path, 2, false).await,
            Ok(WeightAdjustment::Relative(0))
        );
        fs::write(&path, "-3\n").unwrap();
        assert_eq!(
            file(DirectAccess, &path, 2, false).await,
            Ok(WeightAdjustment::Relative(-6))
        );
        assert_eq!(
            file(DirectAccess, &path, 0, false).await,
            Err(CheckError::Failed("the file contains -3".to_owned()))
        );
        assert_eq!(
            file(DirectAccess, &path, 0, true).await,
            Ok(WeightAdjustment::Configured)
        );
        fs::write(&path, "0").unwrap();
        assert_eq!(
            file(DirectAccess, &path, 0, true).await,
            Err(CheckError::Failed("the file contains 0".to_owned()))
        );
        fs::write(&path, b"4 f\xfcr Wartung").unwrap();
        assert_eq!(
            file(DirectAccess, &path, 1, false).await,
            Ok(WeightAdjustment::Relative(4)),
            "trailing bytes are ignored"
        );
        fs::write(&path, [b'9'; 1000]).unwrap();
        assert_eq!(
            file(DirectAccess, &path, 1, false).await,
            Ok(WeightAdjustment::Relative(0)),
            "no number"
        );
    }

    #[tokio::test]
    async fn special_files_are_skipped_and_reads_are_serialised() {
        let dir = tempfile::tempdir().unwrap();
        let fifo = dir.path().join("fifo");
        nix::unistd::mkfifo(&fifo, nix::sys::stat::Mode::S_IRWXU).unwrap();
        for path in [&*fifo, Path::new("/dev/zero")] {
            assert_eq!(
                file(DirectAccess, path, 0, false).await,
                Err(CheckError::Skipped(
                    "check skipped: not a regular file".to_owned()
                ))
            );
        }
        // A new read waits while the previous one holds the lock.
        let path = dir.path().join("weight");
        let last = path_lock(&path).lock_owned().await;
        let time_limit = Duration::from_millis(50);
        assert!(
            tokio::time::timeout(time_limit, file(DirectAccess, &path, 0, false))
                .await
                .is_err()
        );
        drop(last);
        assert_eq!(
            file(DirectAccess, &path, 0, false).await,
            Ok(WeightAdjustment::Configured)
        );
    }

    #[tokio::test]
    async fn processes_are_counted_by_their_arguments() {
        let start = |argument: &str| {
            std::process::Command::new("/bin/sleep")
                .args([argument, "0"])
                .spawn()
                .unwrap()
        };
        // The process id keeps concurrent test runs apart.
        let durations =
            ["", "1", "2"].map(|suffix| format!("600.{:07}{suffix}", std::process::id()));
        let [prefix, first, second] = durations.each_ref().map(String::as_str);
        let mut children = [first, first, second].map(start);
        for (words, arguments, found) in [
            (&["sleep", first, "0"][..], ArgumentMatch::Exact, 2),
            (&["/bin/sleep", first, "0"], ArgumentMatch::Exact, 2),
            (&["sleep", first], ArgumentMatch::Exact, 0),
            (&["sleep", first], ArgumentMatch::Partial, 2),
            (&["sleep", prefix], ArgumentMatch::Partial, 0),
            (&["sleep", second, ""], ArgumentMatch::Initial, 1),
            (&["sleep", prefix], ArgumentMatch::Initial, 3),
            (&["sleep", second, "0", "1"], ArgumentMatch::Initial, 0),
            (&["bin/sleep", first, "0"], ArgumentMatch::Exact, 0),
        ] {
            let process = TrackProcess {
                command: command(words),
                arguments,
                min_count: 1,
                max_count: None,
                delays: UpDownDelays::default(),
            };
            // A process has no command line during execve(2).
            wait_until(
                &format!("{found} processes match {words:?} {arguments:?}"),
                async || {
                    match_processes(DirectAccess, &process, &[])
                        .await
                        .unwrap()
                        .len()
                        == found
                },
            )
            .await;
        }
        for child in &mut children {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    #[tokio::test]
    async fn other_processes_are_read_only_if_a_known_one_no_longer_matches() {
        let duration = format!("601.{:07}", std::process::id());
        let [mut first, mut second] = [(); 2].map(|()| {
            let mut sleep = std::process::Command::new("/bin/sleep");
            sleep.arg(&duration).spawn().unwrap()
        });
        let process = TrackProcess {
            command: command(&["sleep", &duration]),
            arguments: ArgumentMatch::Exact,
            min_count: 1,
            max_count: None,
            delays: UpDownDelays::default(),
        };
        let matches = async |known: &[u32]| {
            match_processes(DirectAccess, &process, known)
                .await
                .unwrap()
        };
        wait_until("both processes match", async || {
            matches(&[]).await.len() == 2
        })
        .await;

        assert_eq!(matches(&[first.id()]).await, [first.id()]);
        assert_eq!(matches(&[std::process::id()]).await.len(), 2, "a reused ID");

        first.kill().unwrap();
        first.wait().unwrap();
        assert_eq!(matches(&[first.id()]).await, [second.id()]);

        second.kill().unwrap();
        second.wait().unwrap();
    }

    #[tokio::test]
    async fn process_is_found_by_name() {
        let mut child = std::process::Command::new("/bin/sleep")
            .arg("600")
            .spawn()
            .unwrap();
        wait_until("the process is found", async || {
            process(DirectAccess, "sleep").await.is_ok()
        })
        .await;
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(
            process(DirectAccess, "no-such-program-anywhere")
                .await
                .is_err()
        );
    }

    #[tokio::test]
    async fn process_scans_are_serialised() {
        let last = path_lock(Path::new("/proc/sleep")).lock_owned().await;
        let time_limit = Duration::from_millis(50);
        assert!(
            tokio::time::timeout(time_limit, process(DirectAccess, "sleep"))
                .await
                .is_err()
        );
        drop(last);
        assert!(
            tokio::time::timeout(TIMEOUT, process(DirectAccess, "no-such-program"))
                .await
                .is_ok()
        );
    }

    #[test]
    fn leading_number_is_parsed_like_strtol() {
        for (text, expected) in [
            ("5\n", Some(5)),
            (" -12", Some(-12)),
            ("+3", Some(3)),
            ("1 maintenance", Some(1)),
            ("0x1e", Some(30)),
            ("010", Some(8)),
            ("0", Some(0)),
            ("2147483647", Some(2_147_483_647)),
            ("2147483648", None),
            ("99999999999999999999", None),
            ("off", None),
            ("", None),
        ] {
            assert_eq!(parse_number(text), expected, "{text}");
        }
    }
}
