//! What is asked of this machine about a server: a program, a file, a process.

use super::ProbeError;
use crate::kernel::process;
use crate::config::{ArgumentMatch, TrackProcess};
use crate::health::WeightAdjustment;
use crate::track;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

/// The longest file that holds a number.
const NUMBER: u64 = 64;
/// What is read of a command line: one argument may be 128 KiB, and all of them megabytes (execve(2)).
const COMMAND: u64 = 128 * 1024;
/// Of a name.
const NAME: u64 = 64;
/// So much the kernel keeps of one (proc(5)).
const KERNELS: usize = 15;
/// The processes that are looked at: a machine that has more is in another kind of trouble, and a look must end.
const PROCESSES: usize = 100_000;

/// 0 is up; where it is `dynamic`, 2 to 255 is up with a weight of so much less 2. One that cannot be started says nothing of the
/// server.
pub(super) async fn script(
    command: &[String],
    user: Option<&str>,
    patience: Duration,
    dynamic: bool,
) -> Result<WeightAdjustment, ProbeError> {
    let running = process::start(command, user, &[], patience).await.map_err(|error| ProbeError::Skipped(error.to_string()))?;
    let status = running.wait(patience).await.map_err(|error| error.to_string())?;
    match status.code() {
        Some(0) => Ok(WeightAdjustment::Configured),
        Some(code @ 2..) if dynamic => Ok(WeightAdjustment::Absolute(u32::try_from(code - 2).unwrap_or(0))),
        Some(_) | None => Err(status.to_string().into()),
    }
}

/// The number in it, times `weight`, is added to the server's; without a weight it must be 0, or with `reverse` it must not.
pub(super) async fn file(path: &Path, weight: i32, reverse: bool) -> Result<WeightAdjustment, ProbeError> {
    let path = path.to_owned();
    // Nothing ends a read of a file system that is gone: the next one waits for it, and not on a thread.
    let turn = turn(&path).lock_owned().await;
    let read = spawn_blocking(move || {
        let _turn = turn;
        number(&path)
    });
    let number = read.await.map_err(io::Error::other).flatten();
    let number = number.map_err(|error| ProbeError::Skipped(format!("not read: {error}")))?;
    match (weight, number) {
        (0, number) if (number == 0) != reverse => Ok(WeightAdjustment::Configured),
        (0, number) => Err(format!("the file says {number}").into()),
        (weight, number) => Ok(WeightAdjustment::Relative(number.saturating_mul(weight.into()))),
    }
}

/// Whose it is to read a file: one at a time.
fn turn(path: &Path) -> Arc<Mutex<()>> {
    static TURNS: std::sync::Mutex<BTreeMap<PathBuf, Arc<Mutex<()>>>> = std::sync::Mutex::new(BTreeMap::new());
    let mut turns = TURNS.lock().unwrap_or_else(PoisonError::into_inner);
    // Those that nobody waits for.
    turns.retain(|_, turn| Arc::strong_count(turn) > 1);
    turns.entry(path.to_owned()).or_default().clone()
}

/// 0 without a file, or without a number in it.
fn number(path: &Path) -> io::Result<i64> {
    // A FIFO is not waited for, and no terminal becomes ours.
    let opened = File::options().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY).open(path);
    let Ok(file) = opened else { return Ok(0) };
    if !file.metadata()?.is_file() {
        return Err(io::Error::other("no regular file"));
    }
    let mut text = Vec::new();
    let read = file.take(NUMBER).read_to_end(&mut text);
    Ok(read.ok().and_then(|_| track::parse_file_value(&String::from_utf8_lossy(&text))).unwrap_or(0))
}

/// A process of this name, as [`commands`] has it.
pub(super) async fn process(name: &str) -> Result<(), ProbeError> {
    let wanted = name.to_owned();
    // A process that hangs in the kernel may hold up whoever reads its files: the next look waits, and not on a thread.
    let turn = turn(format!("/proc/{name}").as_ref()).lock_owned().await;
    let found = spawn_blocking(move || {
        let _turn = turn;
        runs(&wanted)
    });
    match found.await {
        Ok(Ok(true)) => Ok(()),
        Ok(Ok(false)) => Err(format!("no process {name} runs").into()),
        Ok(Err(error)) => Err(ProbeError::Skipped(format!("processes cannot be listed: {error}"))),
        Err(error) => Err(ProbeError::Skipped(format!("processes were not listed: {error}"))),
    }
}

/// How many of its processes run.
///
/// # Errors
/// In words: they cannot be listed.
pub(crate) async fn count(process: &TrackProcess) -> Result<u32, String> {
    let process = process.clone();
    let turn = turn(format!("/proc/{}", process.command[0]).as_ref()).lock_owned().await;
    let counted = spawn_blocking(move || -> io::Result<u32> {
        let _turn = turn;
        let mut count = 0;
        for command in commands(&process.command[0])? {
            count += u32::from(has_arguments(&process, &command?));
        }
        Ok(count)
    });
    let counted = counted.await.map_err(io::Error::other).flatten();
    counted.map_err(|error| format!("processes cannot be listed: {error}"))
}

/// Whether a command line, program and all, has the arguments that are asked for.
fn has_arguments(process: &TrackProcess, command: &[u8]) -> bool {
    let wanted = process.command[1..].iter().map(String::as_bytes);
    let given: Vec<&[u8]> = command.strip_suffix(&[0]).unwrap_or(command).split(|byte| *byte == 0).skip(1).collect();
    let wanted: Vec<&[u8]> = wanted.collect();
    match (process.arguments, wanted.split_last()) {
        (ArgumentMatch::Any, _) => true,
        (ArgumentMatch::Exact, _) => given == wanted,
        (ArgumentMatch::Partial, _) | (ArgumentMatch::Initial, None) => given.starts_with(&wanted),
        (ArgumentMatch::Initial, Some((last, first))) => {
            given.starts_with(first) && given.get(first.len()).is_some_and(|longer| longer.starts_with(last))
        }
    }
}

fn runs(name: &str) -> io::Result<bool> {
    commands(name)?.next().transpose().map(|found| found.is_some())
}

/// The command lines of the processes of this name: what they were started as, or call themselves; or, without a path, what the kernel
/// calls them, which is their program's file, also of a script. Of a long one the beginning.
fn commands(name: &str) -> io::Result<impl Iterator<Item = io::Result<Vec<u8>>>> {
    let numbered = |entry: &io::Result<fs::DirEntry>| {
        let number = |entry: &fs::DirEntry| entry.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit);
        entry.as_ref().map_or(true, number)
    };
    let all = fs::read_dir("/proc")?.filter(numbered).enumerate();
    Ok(all.filter_map(move |(number, entry)| {
        if number >= PROCESSES {
            let why = format!("there are more than {PROCESSES}");
            return (number == PROCESSES).then(|| Err(io::Error::other(why)));
        }
        entry.map(|entry| command_of(&entry.path(), name)).transpose()
    }))
}

/// The command line of a process, if it has this name.
fn command_of(process: &Path, name: &str) -> Option<Vec<u8>> {
    // One that has ended meanwhile has no files any more.
    let read = |file: &str, most: u64| {
        let mut bytes = Vec::new();
        let opened = File::open(process.join(file));
        let read = opened.and_then(|file| file.take(most).read_to_end(&mut bytes));
        if read.is_ok() { bytes } else { Vec::new() }
    };
    let command = read("cmdline", COMMAND);
    let kernels = || read("comm", NAME).trim_ascii_end() == &name.as_bytes()[..name.len().min(KERNELS)];
    let is_it = command.split(|byte| *byte == 0).next() == Some(name.as_bytes()) || (!name.contains('/') && kernels());
    // A zombie has no command line.
    (is_it && !command.is_empty()).then_some(command)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::UpDownDelays;
    use crate::testing::{TIMEOUT, wait_until};

    fn command(words: &[&str]) -> Vec<String> {
        words.iter().map(|word| (*word).to_owned()).collect()
    }

    #[tokio::test]
    async fn a_dynamic_script_says_the_weight() {
        let run = async |code: &str, dynamic| {
            let command = command(&["/bin/sh", "-c", &format!("exit {code}")]);
            script(&command, None, TIMEOUT, dynamic).await.ok()
        };
        assert_eq!(run("0", true).await, Some(WeightAdjustment::Configured));
        assert_eq!(run("1", true).await, None);
        assert_eq!(run("2", true).await, Some(WeightAdjustment::Absolute(0)));
        assert_eq!(run("255", true).await, Some(WeightAdjustment::Absolute(253)));
        assert_eq!(run("2", false).await, None);
        let gone = script(&command(&["/no/such/script"]), None, TIMEOUT, false).await;
        assert!(matches!(gone, Err(ProbeError::Skipped(_))), "it says nothing of the server: {gone:?}");
    }

    #[tokio::test]
    async fn a_file_adds_to_the_weight_or_takes_the_server_out() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("weight");
        assert_eq!(file(&path, 0, false).await, Ok(WeightAdjustment::Configured), "no file");
        assert_eq!(file(&path, 2, false).await, Ok(WeightAdjustment::Relative(0)));
        fs::write(&path, "-3\n").unwrap();
        assert_eq!(file(&path, 2, false).await, Ok(WeightAdjustment::Relative(-6)));
        assert_eq!(file(&path, 0, false).await, Err(ProbeError::Failed("the file says -3".to_owned())));
        assert_eq!(file(&path, 0, true).await, Ok(WeightAdjustment::Configured));
        fs::write(&path, "0").unwrap();
        assert_eq!(file(&path, 0, true).await, Err(ProbeError::Failed("the file says 0".to_owned())));
        fs::write(&path, b"4 f\xfcr Wartung").unwrap();
        assert_eq!(file(&path, 1, false).await, Ok(WeightAdjustment::Relative(4)), "whatever follows, in whatever encoding");
        fs::write(&path, [b'9'; 1000]).unwrap();
        assert_eq!(file(&path, 1, false).await, Ok(WeightAdjustment::Relative(0)), "no number");
    }

    #[tokio::test]
    async fn what_is_no_file_holds_nobody_up_and_one_read_waits_for_the_last() {
        let dir = tempfile::tempdir().unwrap();
        let fifo = dir.path().join("fifo");
        nix::unistd::mkfifo(&fifo, nix::sys::stat::Mode::S_IRWXU).unwrap();
        for path in [&*fifo, Path::new("/dev/zero")] {
            assert_eq!(file(path, 0, false).await, Err(ProbeError::Skipped("not read: no regular file".to_owned())));
        }
        // As long as the last read has not ended, a check begins none.
        let path = dir.path().join("weight");
        let last = turn(&path).lock_owned().await;
        let patience = Duration::from_millis(50);
        assert!(tokio::time::timeout(patience, file(&path, 0, false)).await.is_err());
        drop(last);
        assert_eq!(file(&path, 0, false).await, Ok(WeightAdjustment::Configured));
    }

    #[tokio::test]
    async fn processes_are_counted_by_their_arguments() {
        let start = |argument: &str| std::process::Command::new("/bin/sleep").args([argument, "0"]).spawn().unwrap();
        // The process id keeps concurrent test runs apart.
        let durations = ["", "1", "2"].map(|suffix| format!("600.{:07}{suffix}", std::process::id()));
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
            let process =
                TrackProcess { command: command(words), arguments, min_count: 1, max_count: None, delays: UpDownDelays::default() };
            // A process has no command line during execve(2).
            wait_until(&format!("{found} processes match {words:?} {arguments:?}"), async || {
                count(&process).await == Ok(found)
            })
            .await;
        }
        for child in &mut children {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    #[tokio::test]
    async fn a_process_is_found_by_its_name() {
        let mut child = std::process::Command::new("/bin/sleep").arg("600").spawn().unwrap();
        wait_until("the process is found", async || process("sleep").await.is_ok()).await;
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(process("no-such-program-anywhere").await.is_err());
    }

    /// A tree like that of /proc, with files that have no end.
    #[test]
    fn no_more_of_a_process_is_read_than_there_is_use_for() {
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
        assert_eq!(command_of(&endless, "sleep"), None);
        let long = process("2");
        let line = |length: u64| ["/bin/sleep".to_owned(), "x".repeat(usize::try_from(length).unwrap())].join("\0");
        fs::write(long.join("cmdline"), line(COMMAND * 2)).unwrap();
        let read = command_of(&long, "/bin/sleep").map(|command| command.len() as u64);
        assert_eq!(read, Some(COMMAND));
        // A script is no process of its shell.
        fs::write(long.join("comm"), "a-name-of-more-than-15-bytes\n"[..15].to_owned() + "\n").unwrap();
        assert!(command_of(&long, "a-name-of-more-than-15-bytes").is_some());
        assert_eq!(command_of(&long, "sleep"), None);
        assert_eq!(command_of(&process("3"), "sleep"), None, "it has ended meanwhile");
        // One that calls itself something else.
        let titled = process("4");
        fs::write(titled.join("cmdline"), "nginx: master process nginx\0\0").unwrap();
        fs::write(titled.join("comm"), "nginx\n").unwrap();
        for name in ["nginx", "nginx: master process nginx"] {
            assert!(command_of(&titled, name).is_some(), "{name}");
        }
    }

    #[tokio::test]
    async fn one_look_at_processes_waits_for_the_last() {
        let last = turn(Path::new("/proc/sleep")).lock_owned().await;
        let patience = Duration::from_millis(50);
        assert!(tokio::time::timeout(patience, process("sleep")).await.is_err());
        drop(last);
        assert!(tokio::time::timeout(TIMEOUT, process("no-such-program")).await.is_ok());
    }
}
