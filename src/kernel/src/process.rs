//! Runs scripts for health checks, tracking and notifications.
//!
//! Each script has its own process group, so a timeout also kills its children. A program that
//! another user could replace is not run as root, unless a `keepalived.conf` lacks
//! `enable_script_security`.
//!
//! [`run`] runs a [`Job`] to its end. [`start`] and [`start_if`] return a [`RunningCommand`], which
//! the caller waits for. All of them first resolve the user and the path on a blocking thread.

mod account;
mod exit;
mod output;
mod parent_death;
mod table;

pub use exit::wait_for_exit;
pub use table::{FoundProcess, find_processes, find_stopped, list_pids, network_namespace};

use crate::inherit;
use derive_more::Display;
use futures_util::future::join_all;
use hamesh_model::private_text::PrivateText;
use hamesh_model::script::ScriptCommand;
use hamesh_trust::program::{Program, ProgramError};
use output::{OutputTail, SUMMARY_BYTES, to_line};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::fs::File;
use std::future::ready;
use std::io::{self, Read, Write};
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

/// The longest delay between SIGTERM and SIGKILL, as in keepalived.
const TERMINATION_GRACE: Duration = Duration::from_secs(2);
/// How often a process is checked for its exit after SIGTERM.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The number of bytes that [`read_output`] returns at most.
const MAX_READ_BYTES: usize = 64 << 10;
/// The number of bytes that [`is_text_file`] examines.
const TEXT_SAMPLE_BYTES: u64 = 128;
/// The environment variables that a script does not inherit, besides [`inherit::VARIABLES`].
const REMOVED_VARIABLES: [&str; 4] = ["IFS", "LD_PRELOAD", "LD_LIBRARY_PATH", "NOTIFY_SOCKET"];

/// The reason why a command did not start or did not succeed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ProcessError {
    #[error("the command is empty")]
    EmptyCommand,
    #[error(transparent)]
    Program(#[from] ProgramError),
    #[error("user and path lookup timed out after {0:?}")]
    LookupTimeout(Duration),
    #[error("cancelled before it started")]
    Cancelled,
    #[error("killed after a timeout of {0:?}")]
    Timeout(Duration),
    #[error("cannot wait for the process: {0}")]
    Wait(io::Error),
    #[error("cannot create a pipe: {0}")]
    Pipe(io::Error),
}

/// A command to run to its end.
#[derive(Debug, Serialize, Deserialize)]
pub struct Job {
    /// The program and its arguments.
    pub command: ScriptCommand,
    /// The time limit for the process. The lookups of user and path have the
    /// same limit, separately.
    pub time_limit: Duration,
    /// The destination of standard output and standard error.
    pub output: Output,
    /// Whether the kernel kills the command when the thread that started it exits.
    ///
    /// This makes the start slower. It also makes the C library pass any file of unknown format to
    /// the shell, not only a text file.
    pub dies_with_parent: bool,
}

impl Job {
    /// Creates a job whose command keeps running if this process is killed.
    pub fn new(command: ScriptCommand, time_limit: Duration, output: Output) -> Self {
        Self {
            command,
            time_limit,
            output,
            dies_with_parent: false,
        }
    }
}

/// What becomes of a command's output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Output {
    /// It goes to `/dev/null`.
    Discard,
    /// Its end is returned in [`Completion::output`].
    Capture,
}

/// The result of a [`Job`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Completion {
    /// How the command has ended.
    pub outcome: Outcome,
    /// The end of its standard output and standard error, on one line.
    pub output: PrivateText,
}

impl fmt::Display for Completion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.outcome)?;
        if !self.output.is_empty() {
            write!(f, ", output: {}", self.output)?;
        }

        Ok(())
    }
}

impl Completion {
    /// The result for a command that could not be started.
    pub fn not_started(cause: impl fmt::Display) -> Self {
        Self {
            outcome: Outcome::NotStarted(cause.to_string()),
            output: PrivateText::default(),
        }
    }

    /// Succeeds if the command has exited with 0. The error has the cause and the output.
    pub fn into_result(self) -> Result<(), String> {
        if matches!(self.outcome, Outcome::Exited(0)) {
            Ok(())
        } else {
            Err(self.to_string())
        }
    }
}

/// How a command has ended.
#[derive(Debug, Display, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// It has exited with this code.
    #[display("exit status: {_0}")]
    Exited(i32),
    /// A signal or its time limit has ended it.
    Aborted(String),
    /// A local problem has kept it from starting.
    NotStarted(String),
}

/// Runs a command until it exits or exceeds its time limit. Dropping the future kills it.
pub async fn run(job: &Job) -> Completion {
    run_with(job, &[]).await
}

/// As [`run`], with additional environment `variables`.
///
/// They are not part of the [`Job`], because an unprivileged process can submit jobs, and must not
/// choose their environment.
pub async fn run_with(job: &Job, variables: &[(String, String)]) -> Completion {
    let (outcome, output) = run_to_end(job, variables, SUMMARY_BYTES).await;
    Completion {
        outcome,
        output: PrivateText::new(to_line(&output)),
    }
}

/// Runs a `command` that prints information, and returns the last 64 KiB of its standard output and
/// standard error. Fails unless it exits with 0 within `time_limit`.
pub async fn read_output(
    command: &ScriptCommand,
    variables: &[(String, String)],
    time_limit: Duration,
) -> Result<String, Completion> {
    let job = Job::new(command.clone(), time_limit, Output::Capture);
    match run_to_end(&job, variables, MAX_READ_BYTES).await {
        (Outcome::Exited(0), output) => Ok(output),
        (outcome, output) => {
            let start = output.ceil_char_boundary(output.len().saturating_sub(SUMMARY_BYTES));
            let output = PrivateText::new(to_line(&output[start..]));
            Err(Completion { outcome, output })
        }
    }
}

/// Returns how the job has ended, and up to `capacity` bytes from the end of its output.
async fn run_to_end(
    job: &Job,
    variables: &[(String, String)],
    capacity: usize,
) -> (Outcome, String) {
    let (running, tail) = match start_job(job, variables, capacity).await {
        Ok(started) => started,
        Err(error) => return (Outcome::NotStarted(error.to_string()), String::new()),
    };

    let exit = running.wait(job.time_limit);
    let (result, output) = match tail {
        Some(mut tail) => {
            let result = tail.read_until(exit).await;
            (result, tail.finish())
        }
        None => (exit.await, String::new()),
    };

    let outcome = match result {
        Ok(status) => match status.code() {
            Some(code) => Outcome::Exited(code),
            None => Outcome::Aborted(status.to_string()),
        },
        Err(error) => Outcome::Aborted(error.to_string()),
    };
    (outcome, output)
}

/// Starts the command, with a reader for its output if the job captures that.
async fn start_job(
    job: &Job,
    variables: &[(String, String)],
    capacity: usize,
) -> Result<(RunningCommand, Option<OutputTail>), ProcessError> {
    let pipe = match job.output {
        Output::Capture => Some(OutputTail::new(capacity).map_err(ProcessError::Pipe)?),
        Output::Discard => None,
    };
    let (writer, tail) = pipe.unzip();

    let adjust = |command: &mut Command| {
        command.envs(variables.iter().cloned());
        if let Some(writer) = &writer {
            command
                .stdout(writer.try_clone()?)
                .stderr(writer.try_clone()?);
        }
        if job.dies_with_parent {
            parent_death::kill_with_parent(command);
        }
        Ok(())
    };

    let running = spawn(&job.command, adjust, job.time_limit, || ready(true)).await?;
    Ok((running.ok_or(ProcessError::Cancelled)?, tail))
}

/// A running command. Dropping it before it exits kills its process group.
#[derive(Debug)]
pub struct RunningCommand(Child);

impl RunningCommand {
    /// Waits for the command to exit. After `time_limit`, its process group receives SIGTERM and
    /// then SIGKILL.
    pub async fn wait(mut self, time_limit: Duration) -> Result<ExitStatus, ProcessError> {
        if let Ok(result) = timeout(time_limit, self.0.wait()).await {
            return result.map_err(ProcessError::Wait);
        }

        self.signal(Signal::TERM);
        let exited = async {
            while !self.has_exited() {
                sleep(EXIT_POLL_INTERVAL).await;
            }
        };
        let grace = TERMINATION_GRACE.min(time_limit);
        timeout(grace, exited).await.ok();

        // Dropping `self` sends SIGKILL, and tokio reaps the process in the background.
        Err(ProcessError::Timeout(time_limit))
    }

    /// Returns the process ID, or `None` once the process has been reaped and the ID may be reused.
    fn pid(&self) -> Option<Pid> {
        Pid::from_raw(self.0.id()?.try_into().ok()?)
    }

    /// Sends `signal` to the command's process group. A failure is only logged.
    fn signal(&self, signal: Signal) {
        if let Some(group) = self.pid()
            && let Err(error) = kill_process_group(group, signal)
        {
            tracing::warn!(%error, "cannot signal script");
        }
    }

    /// Whether the process has exited. This does not reap it, so its group can still be signalled.
    fn has_exited(&self) -> bool {
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        let Some(pid) = self.pid() else {
            return true;
        };

        let is_running = matches!(waitid(WaitId::Pid(pid), options), Ok(None));
        !is_running
    }
}

impl Drop for RunningCommand {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
    }
}

/// Sends SIGTERM to `commands`, and kills those that still run after `time_limit`.
pub async fn terminate_all(commands: Vec<RunningCommand>, time_limit: Duration) {
    for running in &commands {
        running.signal(Signal::TERM);
    }

    let exits = commands
        .into_iter()
        .map(async |mut running| timeout(time_limit, running.0.wait()).await.is_ok());
    join_all(exits).await;
}

/// Starts a command with additional environment `variables`. `time_limit` applies to the user and
/// path lookups.
pub async fn start(
    command: &ScriptCommand,
    variables: &[(&str, String)],
    time_limit: Duration,
) -> Result<RunningCommand, ProcessError> {
    let running = start_if(command, variables, time_limit, || ready(true)).await?;
    running.ok_or(ProcessError::Cancelled)
}

/// As [`start`], but returns `None` if `condition` is false. The condition is evaluated after the
/// lookups of user and path, which can be slow, and immediately before the process is created.
///
/// An executable text file without a `#!` line is run by `/bin/sh`, as POSIX specifies for
/// `execvp`.
pub async fn start_if<F: Future<Output = bool>>(
    command: &ScriptCommand,
    variables: &[(&str, String)],
    time_limit: Duration,
    condition: impl Fn() -> F,
) -> Result<Option<RunningCommand>, ProcessError> {
    let adjust = |command: &mut Command| {
        command.envs(variables.iter().cloned());
        Ok(())
    };
    spawn(command, adjust, time_limit, condition).await
}

/// Resolves and starts `command`. Returns `None` if `condition` is false just before the start.
///
/// Standard output and standard error go to `/dev/null`, unless `adjust` changes that.
async fn spawn<F: Future<Output = bool>>(
    command: &ScriptCommand,
    adjust: impl Fn(&mut Command) -> io::Result<()>,
    time_limit: Duration,
    condition: impl Fn() -> F,
) -> Result<Option<RunningCommand>, ProcessError> {
    let PreparedCommand {
        mut direct,
        mut with_shell,
    } = prepare_in_background(command.clone(), time_limit).await?;

    let launch = |command: &mut Command| -> io::Result<RunningCommand> {
        adjust(command)?;
        command.spawn().map(RunningCommand)
    };

    if !condition().await {
        return Ok(None);
    }
    let mut result = launch(&mut direct);

    let program = direct.as_std().get_program();
    let is_unknown_format = result
        .as_ref()
        .is_err_and(|error| error.raw_os_error() == Some(libc::ENOEXEC));
    if is_unknown_format && is_text_file(program.as_ref()) {
        if !condition().await {
            return Ok(None);
        }
        result = launch(&mut with_shell);
    }

    let running = result.map_err(|error| ProgramError::NotRunnable(program.into(), error))?;
    Ok(Some(running))
}

/// Whether the file is readable and has no NUL byte near its start.
///
/// A damaged binary must not reach the shell, whose exit status would count as a check result.
fn is_text_file(path: &Path) -> bool {
    let mut start = Vec::new();
    let result =
        File::open(path).and_then(|file| file.take(TEXT_SAMPLE_BYTES).read_to_end(&mut start));
    result.is_ok() && !start.contains(&0)
}

/// Checks the user, path and permissions of a command without starting it.
pub fn check_runnable(command: &ScriptCommand) -> Result<(), ProcessError> {
    Ok(resolve(command)?.check_executable()?)
}

fn resolve(command: &ScriptCommand) -> Result<Program, ProcessError> {
    let name = command.argv.first().ok_or(ProcessError::EmptyCommand)?;
    let user = command.user.as_deref();
    Ok(Program::resolve(name, user, command.rules.protects_root())?)
}

/// A command whose user and path have been resolved and checked.
struct PreparedCommand {
    /// Executes the file itself.
    direct: Command,
    /// The fallback for a file whose format the kernel does not recognise.
    with_shell: Command,
}

/// Runs [`prepare`] on a blocking thread, because its lookups can block on LDAP or NFS.
async fn prepare_in_background(
    command: ScriptCommand,
    time_limit: Duration,
) -> Result<PreparedCommand, ProcessError> {
    let task = spawn_blocking(move || prepare(&command));
    match timeout(time_limit, task).await {
        Ok(Ok(prepared)) => prepared,
        Ok(Err(_)) => Err(ProcessError::Cancelled),
        Err(_) => Err(ProcessError::LookupTimeout(time_limit)),
    }
}

/// Resolves the user and path of `script`, and sets up its arguments, environment and input.
fn prepare(script: &ScriptCommand) -> Result<PreparedCommand, ProcessError> {
    let Program {
        name,
        path,
        account,
    } = resolve(script)?;

    let mut direct = Command::new(&path);
    direct.arg0(name);
    let mut with_shell = Command::new("/bin/sh");
    with_shell.arg("--").arg(path);

    for command in [&mut direct, &mut with_shell] {
        command.args(&script.argv[1..]).process_group(0);
        command
            .stdin(open_input(&script.input).map_err(ProcessError::Pipe)?)
            .stdout(Stdio::null())
            .stderr(Stdio::null());

        for variable in REMOVED_VARIABLES.into_iter().chain(inherit::VARIABLES) {
            command.env_remove(variable);
        }

        account::run_as(command, &account);
    }

    Ok(PreparedCommand { direct, with_shell })
}

/// Returns a standard input that contains `text` and then ends.
fn open_input(text: &str) -> io::Result<Stdio> {
    if text.is_empty() {
        return Ok(Stdio::null());
    }
    // Every pipe has at least this capacity, so the write does not block.
    if text.len() > libc::PIPE_BUF {
        return Err(io::Error::other("the input is longer than 4 KiB"));
    }

    let (reader, mut writer) = io::pipe()?;
    writer.write_all(text.as_bytes())?;
    Ok(reader.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_model::script::ScriptRules;
    use hamesh_testing::{TIMEOUT, wait_until};
    use hamesh_trust::program::find_user;
    use nix::unistd::{Group, Uid, User};
    use std::assert_matches;
    use std::os::unix::fs::PermissionsExt;

    async fn run(script: &Job) -> Result<(), String> {
        super::run(script).await.into_result()
    }

    fn script(command: &[&str]) -> Job {
        Job::new(
            ScriptCommand::new(command.iter().copied()),
            TIMEOUT,
            Output::Capture,
        )
    }

    fn script_as(user: &str, command: &[&str]) -> Job {
        let mut script = script(command);
        script.command.user = Some(user.to_owned());
        script
    }

    #[tokio::test]
    async fn exit_status_determines_result() {
        assert_eq!(run(&script(&["true"])).await, Ok(()), "found in PATH");
        assert_eq!(run(&script(&["/bin/true"])).await, Ok(()));
        assert_eq!(
            run(&script(&["/bin/sh", "-c", "exit 3"])).await,
            Err("exit status: 3".to_owned())
        );
    }

    #[tokio::test]
    async fn command_reads_its_input() {
        let mut script = script(&["/bin/sh", "-c", "cat; exit 1"]);
        script.command.input = "action=off\n".to_owned();
        assert_eq!(
            run(&script).await.unwrap_err(),
            "exit status: 1, output: ⟦action=off⟧"
        );
    }

    #[tokio::test]
    async fn failure_has_the_end_of_the_output() {
        let shell = async |line| run(&script(&["/bin/sh", "-c", line])).await;
        assert_eq!(
            shell("echo one; echo two >&2; exit 1").await.unwrap_err(),
            "exit status: 1, output: ⟦one two⟧"
        );
        assert_eq!(
            shell("set -e; head -c 1000000 /dev/zero").await,
            Ok(()),
            "a full pipe must not fail the script"
        );
        let long = shell("seq 100000; exit 1").await.unwrap_err();
        assert!(
            long.len() < 400 && long.contains("output: ⟦… ") && long.ends_with(" 99999 100000⟧"),
            "{long}"
        );
        let hung = Job {
            time_limit: Duration::from_millis(500),
            ..script(&["yes"])
        };
        assert!(run(&hung).await.unwrap_err().contains("timeout"));
    }

    #[tokio::test]
    async fn background_process_neither_delays_the_result_nor_loses_its_output() {
        let dir = tempfile::tempdir().unwrap();
        let line =
            r#"cd "$0"; (until [ -e go ]; do sleep 0.01; done; seq 100000 && touch done) & exit 0"#;
        run(&script(&[
            "/bin/sh",
            "-c",
            line,
            dir.path().to_str().unwrap(),
        ]))
        .await
        .unwrap();
        File::create(dir.path().join("go")).unwrap();
        wait_until(
            "the background process has written its output",
            async || dir.path().join("done").exists(),
        )
        .await;
    }

    #[tokio::test]
    async fn unrunnable_command_fails() {
        for command in [&["/nowhere/at/all"][..], &["/etc"], &["/etc/passwd"]] {
            run(&script(command)).await.expect_err(command[0]);
        }
        let unknown_user = script_as("nobody-of-this-name", &["/bin/true"]);
        assert_eq!(
            run(&unknown_user).await.unwrap_err(),
            "unknown user nobody-of-this-name"
        );
    }

    /// Writes from a child process: a descriptor of this process could leak into a concurrent fork
    /// and cause ETXTBSY.
    async fn write_program(dir: &Path, content: &str, mode: &str) -> String {
        let path = dir.join("program").display().to_string();
        let write = r#"printf "$1" >"$0" && chmod "$2" "$0" && chmod 755 "${0%/*}""#;
        run(&script(&["/bin/sh", "-c", write, &path, content, mode]))
            .await
            .unwrap();
        path
    }

    #[tokio::test]
    async fn script_without_interpreter_line_gets_arguments_environment_and_user() {
        let dir = tempfile::tempdir().unwrap();
        let path = write_program(
            dir.path(),
            r#"[ "$1" = 'a; b' ] && [ $(id -u) = $USER_ID ] && exit 7"#,
            "755",
        )
        .await;
        for user in [None, Uid::effective().is_root().then_some("nobody")] {
            let uid = user.map_or_else(Uid::effective, |name| find_user(name).unwrap().uid);
            let command = ScriptCommand {
                user: user.map(str::to_owned),
                ..ScriptCommand::new([&path, "a; b"])
            };
            let running = start(&command, &[("USER_ID", uid.to_string())], TIMEOUT).await;
            assert_eq!(
                running.unwrap().wait(TIMEOUT).await.unwrap().code(),
                Some(7),
                "{user:?}"
            );
        }
    }

    #[tokio::test]
    async fn damaged_binary_and_non_executable_file_do_not_reach_the_shell() {
        let dir = tempfile::tempdir().unwrap();
        for (content, mode) in [(r"\177ELF\0\nexit 0", "755"), ("exit 0", "644")] {
            let error = run(&script(&[&write_program(dir.path(), content, mode).await]))
                .await
                .unwrap_err();
            assert!(error.starts_with("cannot run"), "{error}");
        }
    }

    /// Starts a shell that handles SIGTERM with `trap` and waits for a child. Also returns the
    /// running child's pid.
    async fn start_hung_script(trap: &str) -> (RunningCommand, u32) {
        let file = tempfile::NamedTempFile::new().unwrap();
        let line = format!(
            "trap '{trap}' TERM; sleep 600 & echo $! > {}; wait",
            file.path().display()
        );
        let running = start(&script(&["/bin/sh", "-c", &line]).command, &[], TIMEOUT)
            .await
            .unwrap();
        let pid = || std::fs::read_to_string(file.path()).unwrap();
        wait_until("the child starts", async || pid().ends_with('\n')).await;
        (running, pid().trim().parse().unwrap())
    }

    async fn wait_for_exit(pid: u32) {
        let path = format!("/proc/{pid}/stat");
        wait_until("the process exits", async || {
            std::fs::read_to_string(&path).map_or(true, |stat| stat.contains(") Z "))
        })
        .await;
    }

    #[tokio::test]
    async fn job_is_killed_when_its_owner_dies_without_cleanup() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (path, line) = (
            file.path().to_owned(),
            format!("echo $$ >{}; exec sleep 600", file.path().display()),
        );
        let owner = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.spawn(async move {
                super::run(&Job {
                    dies_with_parent: true,
                    ..script(&["/bin/sh", "-c", &line])
                })
                .await
            });
            let pid = || std::fs::read_to_string(&path).unwrap();
            runtime.block_on(wait_until("the job starts", async || pid().ends_with('\n')));
            std::mem::forget(runtime);
            pid().trim().parse().unwrap()
        });
        wait_for_exit(owner.join().unwrap()).await;
    }

    #[tokio::test]
    async fn hung_script_is_killed_with_its_children() {
        let (running, child) = start_hung_script("").await;
        let error = running.wait(Duration::from_millis(100)).await.unwrap_err();
        assert_matches!(error, ProcessError::Timeout(_), "{error}");
        wait_for_exit(child).await;
    }

    #[tokio::test]
    async fn cancelled_script_is_killed_with_its_children() {
        let (running, child) = start_hung_script("").await;
        timeout(Duration::from_millis(10), running.wait(TIMEOUT * 10))
            .await
            .unwrap_err();
        wait_for_exit(child).await;
    }

    #[tokio::test]
    async fn hung_script_can_handle_sigterm() {
        let dir = tempfile::tempdir().unwrap();
        let marker = dir.path().join("marker");
        let (running, _) = start_hung_script(&format!("mkdir {}; exit 1", marker.display())).await;
        running.wait(TERMINATION_GRACE).await.unwrap_err();
        assert!(marker.exists());
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn script_gets_its_user_and_group_as_root() {
        let nobody = User::from_name("nobody").unwrap().unwrap();
        let daemon = Group::from_name("daemon").unwrap().unwrap();
        for (user, group) in [("nobody", nobody.gid), ("nobody:daemon", daemon.gid)] {
            let line = format!("test $(id -u):$(id -G) = {}:{group}", nobody.uid);
            let as_user = script_as(user, &["/bin/sh", "-c", &line]);
            assert_eq!(run(&as_user).await, Ok(()), "{line}");
        }
        let unknown = script_as("nobody:no-such-group", &["/bin/true"]);
        assert_eq!(
            run(&unknown).await,
            Err("unknown group ⟦no-such-group⟧".to_owned())
        );
        let hung = start(
            &script_as("nobody", &["/bin/sleep", "600"]).command,
            &[],
            TIMEOUT,
        )
        .await
        .unwrap();
        let pid = hung.0.id().unwrap();
        let error = hung.wait(Duration::from_millis(100)).await.unwrap_err();
        assert_matches!(error, ProcessError::Timeout(_), "{error}");
        wait_for_exit(pid).await;
    }

    /// The systemd sandbox must keep the capabilities needed to run scripts as another user.
    #[test]
    #[ignore = "needs root"]
    fn unit_capabilities_allow_changing_user_as_root() {
        hamesh_testing::run_with_unit_capabilities(
            "process::tests::script_gets_its_user_and_group_as_root",
        );
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn world_writable_script_is_not_run_as_root() {
        assert!(Uid::effective().is_root(), "this test needs root");
        let dir = tempfile::tempdir_in("/var").unwrap();
        std::fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o755)).unwrap();
        let program = dir.path().join("check");
        std::fs::write(&program, "#!/bin/sh\n[ \"$(id -u)\" = 65534 ]\n").unwrap();
        std::fs::set_permissions(&program, PermissionsExt::from_mode(0o757)).unwrap();
        let path = program.to_str().unwrap();
        let error = run(&script(&[path]))
            .await
            .expect_err("the script is world-writable");
        assert!(error.contains("can be changed by other users"), "{error}");
        let nobody = script_as("nobody", &[path]);
        assert_eq!(
            run(&nobody).await,
            Ok(()),
            "the path check applies only to root"
        );
        for (script_security, expected) in [
            (true, "can be changed by other users"),
            (false, "exit status"),
        ] {
            let mut script = script(&[path]);
            script.command.rules = ScriptRules::Keepalived { script_security };
            let error = run(&script).await.unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).unwrap();
        let error = run(&script(&[path]))
            .await
            .expect_err("the script fails unless it runs as nobody");
        assert!(error.contains("exit status"), "{error}");
    }
}
