//! A program that says by its exit status whether something is well. All that it has started is killed with it when its
//! time is over; and what another user could replace is not run as root.

use crate::config::track::TrackScript;
use futures_util::future::join_all;
use nix::unistd::{AccessFlags, Gid, Group, Uid, User, access};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};
use std::fs::File;
use std::future::ready;
use std::io::Read;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

/// What a script has at most to tidy up in when its time is over, as with keepalived.
const TIDYING: Duration = Duration::from_secs(2);
/// How often it is looked at meanwhile.
const LOOK: Duration = Duration::from_millis(10);

/// Runs it to its end, or to its timeout.
///
/// # Errors
/// In words for people: it could not be run, took too long, or did not end with 0.
pub async fn run(script: &TrackScript) -> Result<(), String> {
    let status = status(&script.command, script.user.as_deref(), script.timeout).await?;
    if status.success() { Ok(()) } else { Err(status.to_string()) }
}

/// Runs a command to its end, or for so long.
///
/// # Errors
/// In words for people: it could not be run, or took too long.
pub async fn status(command: &[String], user: Option<&str>, patience: Duration) -> Result<ExitStatus, String> {
    start(command, user, &[], patience).await?.wait(patience).await
}

/// A command that runs. Dropped before its end, it is killed with all that it has started.
#[derive(Debug)]
pub struct RunningCommand(Child);

impl RunningCommand {
    /// Waits for its end.
    ///
    /// # Errors
    /// In words for people: it took too long.
    pub async fn wait(mut self, patience: Duration) -> Result<ExitStatus, String> {
        let Ok(ended) = timeout(patience, self.0.wait()).await else {
            self.signal(Signal::TERM);
            let tidied = async {
                while !self.is_over() {
                    sleep(LOOK).await;
                }
            };
            timeout(TIDYING.min(patience), tidied).await.ok();
            // Dropped, which kills what is left of it; what hangs in the kernel is left to be reaped by tokio.
            return Err(format!("killed: it took longer than {patience:?}"));
        };
        ended.map_err(|error| format!("cannot be waited for: {error}"))
    }

    /// Signals it and what it has started. It leads a group of its own and is not reaped yet, so the number is still its own.
    fn signal(&self, signal: Signal) {
        let group = self.0.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
        if let Some(group) = group
            && let Err(error) = kill_process_group(group, signal)
        {
            tracing::warn!(%error, "a script was not signalled");
        }
    }

    /// Whether it has ended. It is not reaped for that: what it has started can still be signalled.
    fn is_over(&self) -> bool {
        let pid = self.0.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
        let look = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        pid.is_none_or(|pid| waitid(WaitId::Pid(pid), look).map_or(true, |ended| ended.is_some()))
    }
}

impl Drop for RunningCommand {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
    }
}

/// Ends commands by SIGTERM. They have so long for what they still want to do.
pub async fn terminate_all(all: Vec<RunningCommand>, patience: Duration) {
    all.iter().for_each(|running| running.signal(Signal::TERM));
    join_all(all.into_iter().map(async |mut running| timeout(patience, running.0.wait()).await.is_ok())).await;
}

/// Starts a command.
///
/// # Errors
/// In words for people: it could not be run.
pub async fn start(
    command: &[String],
    user: Option<&str>,
    variables: &[(&str, String)],
    patience: Duration,
) -> Result<RunningCommand, String> {
    let running = start_if(command, user, variables, patience, || ready(true)).await?;
    running.ok_or_else(|| "not started".to_owned())
}

/// As [`start`], but returns `None` if `condition` is false. The condition is evaluated after the lookups of user and
/// path, which can be slow, and immediately before the process is created.
///
/// An executable text file without a `#!` line is run by `/bin/sh`, as POSIX specifies for `execvp`.
///
/// # Errors
/// As [`start`].
pub async fn start_if<F: Future<Output = bool>>(
    command: &[String],
    user: Option<&str>,
    variables: &[(&str, String)],
    patience: Duration,
    condition: impl Fn() -> F,
) -> Result<Option<RunningCommand>, String> {
    let (command, user) = (command.to_vec(), user.map(str::to_owned));
    // Names and paths may be looked up on a network.
    let prepared = spawn_blocking(move || prepare(&command, user.as_deref()));
    let ended = timeout(patience, prepared).await;
    let PreparedCommand { mut direct, mut with_shell } = match ended {
        Ok(Ok(prepared)) => prepared?,
        Ok(Err(error)) => return Err(format!("cannot be prepared: {error}")),
        Err(_) => return Err(format!("its user and path were not found out within {patience:?}")),
    };
    let spawn = |command: &mut Command| command.envs(variables.iter().cloned()).spawn().map(RunningCommand);
    let mut result = condition().await.then(|| spawn(&mut direct));
    if matches!(&result, Some(Err(error)) if error.raw_os_error() == Some(libc::ENOEXEC))
        && is_text_file(direct.as_std().get_program().as_ref())
    {
        result = condition().await.then(|| spawn(&mut with_shell));
    }
    result.transpose().map_err(|error| format!("cannot be run: {error}"))
}

/// A damaged binary must not reach the shell, whose exit status would count as the result of a check.
fn is_text_file(path: &Path) -> bool {
    let mut start = Vec::new();
    File::open(path).and_then(|file| file.take(128).read_to_end(&mut start)).is_ok() && !start.contains(&0)
}

/// Whether a command could be started, as far as that can be seen without starting it.
///
/// # Errors
/// Why not, in words for people.
pub fn check_runnable(command: &[String], user: Option<&str>) -> Result<(), String> {
    let command = prepare(command, user)?.direct;
    let program = Path::new(command.as_std().get_program());
    access(program, AccessFlags::X_OK).map_err(|error| format!("{} cannot be run: {error}", program.display()))
}

/// A command whose user and path have been resolved and checked.
struct PreparedCommand {
    direct: Command,
    /// The fallback for a file whose format the kernel does not recognise.
    with_shell: Command,
}

fn prepare(command: &[String], user: Option<&str>) -> Result<PreparedCommand, String> {
    let [program, arguments @ ..] = command else { return Err("there is no command".to_owned()) };
    let program = find_program(program)?;
    let user = user.map(find_user).transpose()?;
    let (own, own_group) = (Uid::effective(), Gid::effective());
    let (uid, gid) = user.unwrap_or((own, own_group));
    // What was looked at is what is run: a link may lead elsewhere by then.
    let real = if uid.is_root() { safe(&program)? } else { program.clone() };
    let (mut direct, mut with_shell) = (Command::new(&real), Command::new("/bin/sh"));
    direct.arg0(program);
    with_shell.arg("--").arg(real);
    for command in [&mut direct, &mut with_shell] {
        command.args(arguments).process_group(0);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        for variable in ["IFS", "LD_PRELOAD", "LD_LIBRARY_PATH", "NOTIFY_SOCKET"] {
            command.env_remove(variable);
        }
        if (uid, gid) != (own, own_group) {
            // Supplementary groups are dropped with the user.
            command.uid(uid.as_raw()).gid(gid.as_raw());
        }
    }
    Ok(PreparedCommand { direct, with_shell })
}

/// A bare name, as keepalived.conf may have it, is looked for in `PATH`.
fn find_program(name: &str) -> Result<PathBuf, String> {
    if name.contains('/') {
        return Ok(PathBuf::from(name));
    }
    let path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/sbin:/usr/bin:/sbin:/bin".into());
    let found = std::env::split_paths(&path).map(|directory| directory.join(name)).find(|program| program.is_file());
    found.ok_or_else(|| format!("{name} is in no directory of PATH"))
}

/// `USER` with the group that it has, or `USER:GROUP`.
pub(crate) fn find_user(text: &str) -> Result<(Uid, Gid), String> {
    let (name, group) = text.split_once(':').map_or((text, None), |(name, group)| (name, Some(group)));
    let user = match User::from_name(name) {
        Ok(Some(user)) => user,
        Ok(None) => return Err(format!("there is no user {name}")),
        Err(error) => return Err(format!("user {name} cannot be looked up: {error}")),
    };
    match group.map(|name| (name, Group::from_name(name))) {
        None => Ok((user.uid, user.gid)),
        Some((_, Ok(Some(group)))) => Ok((user.uid, group.gid)),
        Some((name, Ok(None))) => Err(format!("there is no group {name}")),
        Some((name, Err(error))) => Err(format!("group {name} cannot be looked up: {error}")),
    }
}

/// keepalived's `enable_script_security`: every part of the path, links resolved, belongs to root and can be written by
/// nobody else. Returns it without links but the last one: a script may go by its own name.
fn safe(program: &Path) -> Result<PathBuf, String> {
    let without_links = |path: &Path| path.canonicalize().map_err(|error| format!("{}: {error}", path.display()));
    let (directory, name) = program.parent().zip(program.file_name()).ok_or("this is no file")?;
    let (real, path) = (without_links(program)?, without_links(directory)?.join(name));
    for part in real.ancestors().chain(path.ancestors()) {
        let found = part.metadata().map_err(|error| format!("{}: {error}", part.display()))?;
        let mode = found.permissions().mode();
        let group_writes = mode & 0o020 != 0 && found.gid() != 0;
        // In a sticky directory nobody can replace what is root's.
        let others_write = mode & 0o002 != 0 && !(found.is_dir() && mode & 0o1000 != 0);
        if found.uid() != 0 || group_writes || others_write {
            return Err(format!(
                "not run as root: {} can be changed by others. Make it root's and writable by nobody else, or set `user`",
                part.display()
            ));
        }
    }
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TIMEOUT, wait_until};

    fn script(command: &[&str]) -> TrackScript {
        TrackScript {
            command: command.iter().map(|word| (*word).to_owned()).collect(),
            user: None,
            interval: Duration::from_secs(1),
            timeout: TIMEOUT,
            rise: 1,
            fall: 1,
            init_fail: false,
        }
    }

    #[tokio::test]
    async fn the_exit_status_counts() {
        assert_eq!(run(&script(&["true"])).await, Ok(()), "found in PATH");
        assert_eq!(run(&script(&["/bin/true"])).await, Ok(()));
        assert_eq!(run(&script(&["/bin/sh", "-c", "exit 3"])).await, Err("exit status: 3".to_owned()));
    }

    #[tokio::test]
    async fn what_cannot_be_run_has_failed() {
        for command in [&["/nowhere/at/all"][..], &["/etc"], &["/etc/passwd"]] {
            run(&script(command)).await.expect_err(command[0]);
        }
        let stranger = TrackScript { user: Some("nobody-of-this-name".to_owned()), ..script(&["/bin/true"]) };
        let why = run(&stranger).await.expect_err("there is no such user");
        assert_eq!(why, "there is no user nobody-of-this-name");
    }

    /// Writes from a child process: a descriptor of this process could leak into a concurrent fork and cause ETXTBSY.
    async fn write_program(dir: &Path, content: &str, mode: &str) -> String {
        let path = dir.join("program").display().to_string();
        let write = r#"printf "$1" >"$0" && chmod "$2" "$0" && chmod 755 "${0%/*}""#;
        run(&script(&["/bin/sh", "-c", write, &path, content, mode])).await.unwrap();
        path
    }

    #[tokio::test]
    async fn script_without_interpreter_line_gets_arguments_environment_and_user() {
        let dir = tempfile::tempdir().unwrap();
        let path = write_program(dir.path(), r#"[ "$1" = 'a; b' ] && [ $(id -u) = $USER_ID ] && exit 7"#, "755").await;
        for user in [None, Uid::effective().is_root().then_some("nobody")] {
            let uid = user.map_or_else(Uid::effective, |name| find_user(name).unwrap().0);
            let running = start(&[path.clone(), "a; b".into()], user, &[("USER_ID", uid.to_string())], TIMEOUT).await;
            assert_eq!(running.unwrap().wait(TIMEOUT).await.unwrap().code(), Some(7), "{user:?}");
        }
    }

    #[tokio::test]
    async fn damaged_binary_and_non_executable_file_do_not_reach_the_shell() {
        let dir = tempfile::tempdir().unwrap();
        for (content, mode) in [(r"\177ELF\0\nexit 0", "755"), ("exit 0", "644")] {
            let error = run(&script(&[&write_program(dir.path(), content, mode).await])).await.unwrap_err();
            assert!(error.starts_with("cannot be run"), "{error}");
        }
    }

    /// Starts a shell that handles SIGTERM with `trap` and waits for a child. Returns once the child runs, with its pid.
    async fn start_hung_script(trap: &str) -> (RunningCommand, u32) {
        let file = tempfile::NamedTempFile::new().unwrap();
        let line = format!("trap '{trap}' TERM; sleep 600 & echo $! > {}; wait", file.path().display());
        let running = start(&script(&["/bin/sh", "-c", &line]).command, None, &[], TIMEOUT).await.unwrap();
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
    async fn a_hung_script_is_killed_with_its_children() {
        let (running, child) = start_hung_script("").await;
        let error = running.wait(Duration::from_millis(100)).await.unwrap_err();
        assert!(error.starts_with("killed"), "{error}");
        wait_for_exit(child).await;
    }

    #[tokio::test]
    async fn a_cancelled_script_is_killed_with_its_children() {
        let (running, child) = start_hung_script("").await;
        timeout(Duration::from_millis(10), running.wait(TIMEOUT * 10)).await.unwrap_err();
        wait_for_exit(child).await;
    }

    #[tokio::test]
    async fn a_hung_script_may_tidy_up() {
        let dir = tempfile::tempdir().unwrap();
        let marker = dir.path().join("marker");
        let (running, _) = start_hung_script(&format!("mkdir {}; exit 1", marker.display())).await;
        running.wait(TIDYING).await.unwrap_err();
        assert!(marker.exists());
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn script_gets_its_user_and_group_as_root() {
        let nobody = User::from_name("nobody").expect("looked up").expect("there");
        let daemon = Group::from_name("daemon").expect("looked up").expect("there");
        for (user, group) in [("nobody", nobody.gid), ("nobody:daemon", daemon.gid)] {
            let line = format!("test $(id -u):$(id -G) = {}:{group}", nobody.uid);
            let theirs = TrackScript { user: Some(user.to_owned()), ..script(&["/bin/sh", "-c", &line]) };
            assert_eq!(run(&theirs).await, Ok(()), "{line}");
        }
        let unknown = TrackScript { user: Some("nobody:no-such-group".to_owned()), ..script(&["/bin/true"]) };
        assert_eq!(run(&unknown).await, Err("there is no group no-such-group".to_owned()));
        let hung = start(&script(&["/bin/sleep", "600"]).command, Some("nobody"), &[], TIMEOUT).await.unwrap();
        let pid = hung.0.id().unwrap();
        let error = hung.wait(Duration::from_millis(100)).await.unwrap_err();
        assert!(error.starts_with("killed"), "{error}");
        wait_for_exit(pid).await;
    }

    /// The unit takes capabilities away, and these are not to be among them.
    #[test]
    #[ignore = "needs root"]
    fn unit_capabilities_allow_changing_user_as_root() {
        let unit = include_str!("../../deploy/hamesh.service");
        let kept = unit.lines().find_map(|line| line.strip_prefix("CapabilityBoundingSet=")).expect("it says so");
        let kept: Vec<_> = kept.split(' ').map(|name| name.replace("CAP_", "+").to_lowercase()).collect();
        let output = std::process::Command::new("setpriv")
            .arg(format!("--bounding-set=-all,{}", kept.join(",")))
            .arg(std::env::current_exe().expect("this program"))
            .args(["--ignored", "--exact", "probe::script::tests::script_gets_its_user_and_group_as_root"])
            .arg("notify::fifo::tests::fifo_of_another_user_is_reopened_as_root")
            .output()
            .expect("setpriv is in util-linux");
        let said = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && said.contains("2 passed"), "{said}");
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn world_writable_script_is_not_run_as_root() {
        assert!(Uid::effective().is_root(), "this test needs root");
        let dir = tempfile::tempdir_in("/var").expect("a directory");
        std::fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o755)).expect("root's");
        let program = dir.path().join("check");
        std::fs::write(&program, "#!/bin/sh\n[ \"$(id -u)\" = 65534 ]\n").expect("written");
        std::fs::set_permissions(&program, PermissionsExt::from_mode(0o757)).expect("root's");
        let path = program.to_str().expect("a name");
        let why = run(&script(&[path])).await.expect_err("others can write it");
        assert!(why.contains("can be changed by others"), "{why}");
        let nobody = TrackScript { user: Some("nobody".to_owned()), ..script(&[path]) };
        assert_eq!(run(&nobody).await, Ok(()), "as nobody it may run, and is nobody");
        std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).expect("root's");
        let why = run(&script(&[path])).await.expect_err("root is not nobody");
        assert!(why.contains("exit status"), "{why}");
    }
}
