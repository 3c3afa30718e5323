//! Finds running keepalived processes in `/proc`.

use super::options::Keepalived;
use anyhow::{Result, bail};
use hamesh_kernel::process::{list_pids, network_namespace};
use rustix::thread::CapabilitySet;
use std::fs;
use std::path::Path;

const PROGRAM: &str = "keepalived";
/// The command of hamesh that runs under the name `keepalived`, as the main process of that unit.
pub const STAND_IN_COMMAND: &str = "stand-in";

impl Keepalived {
    /// Reads the command line of the running keepalived, or else the options that its unit would
    /// pass.
    pub fn find() -> Result<Self> {
        match main_processes().as_slice() {
            [] => Ok(Self::of_unit()),
            [process] => Ok(Self::of_process(process)),
            several => bail!(
                "{} keepalived daemons run on this host, but one hamesh replaces one keepalived. \
                 Merge their files",
                several.len()
            ),
        }
    }

    /// Lists the running daemons in the network namespace of the calling thread.
    pub fn running_in_this_namespace() -> Vec<Self> {
        let mut processes = main_processes();
        processes.retain(Process::is_in_this_namespace);
        processes.iter().map(Self::of_process).collect()
    }

    fn of_process(process: &Process) -> Self {
        Self {
            pid: Some(process.pid),
            ..Self::parse(process.arguments.iter().skip(1).cloned())
        }
    }
}

/// Whether keepalived runs in the network namespace of the calling thread, even in a container.
pub fn is_running_in_this_namespace() -> bool {
    list_processes().iter().any(Process::is_in_this_namespace)
}

/// A keepalived process, as listed in `/proc`.
struct Process {
    pid: u32,
    parent: u32,
    arguments: Vec<String>,
    is_in_container: bool,
}

impl Process {
    fn is_in_this_namespace(&self) -> bool {
        let namespace = |process: &str| network_namespace(&Path::new("/proc").join(process));
        namespace(&self.pid.to_string()) == namespace("thread-self")
    }
}

/// Lists the keepalived processes whose parent is not keepalived. Those in containers are left out.
fn main_processes() -> Vec<Process> {
    let mut processes = list_processes();

    let pids: Vec<_> = processes.iter().map(|process| process.pid).collect();
    processes.retain(|process| !process.is_in_container && !pids.contains(&process.parent));
    processes
}

fn list_processes() -> Vec<Process> {
    let pids = list_pids().unwrap_or_default();
    pids.into_iter()
        .filter_map(read_keepalived_process)
        .collect()
}

/// Reads the process `pid` from `/proc`, if it is a keepalived.
///
/// Any user can choose the name of a process, so only one that could take a VIP counts.
fn read_keepalived_process(pid: u32) -> Option<Process> {
    let directory = Path::new("/proc").join(pid.to_string());

    let command_line = fs::read_to_string(directory.join("cmdline")).ok()?;
    let arguments: Vec<_> = command_line
        .split_terminator('\0')
        .map(str::to_owned)
        .collect();
    let is_stand_in = arguments
        .get(1)
        .is_some_and(|word| word == STAND_IN_COMMAND);
    if Path::new(arguments.first()?).file_name()? != PROGRAM || is_stand_in {
        return None;
    }
    if Keepalived::parse(arguments.iter().skip(1).cloned()).is_query {
        return None;
    }

    let status = fs::read_to_string(directory.join("status")).ok()?;
    let field = |name| {
        status
            .lines()
            .find_map(|line| line.strip_prefix(name))
            .map(str::trim)
    };
    let capabilities = u64::from_str_radix(field("CapEff:")?, 16).ok()?;
    let is_privileged = CapabilitySet::from_bits_retain(capabilities)
        .contains(CapabilitySet::NET_ADMIN)
        && is_in_this_user_namespace(&directory)
        && !is_set_user_id(field("Uid:")?);
    if !is_privileged || runs_other_program(&directory) {
        return None;
    }

    Some(Process {
        pid,
        parent: field("PPid:")?.parse().ok()?,
        arguments,
        // `NSpid` has one ID for each nested PID namespace.
        is_in_container: field("NSpid:").is_some_and(|ids| ids.contains('\t')),
    })
}

/// Any user can have all capabilities in a user namespace of their own.
fn is_in_this_user_namespace(process: &Path) -> bool {
    fs::read(process.join("uid_map")).ok() == fs::read("/proc/self/uid_map").ok()
}

/// Any user can start a program such as `su` under another name. `ids` starts with the real and the
/// effective user ID.
fn is_set_user_id(ids: &str) -> bool {
    let mut ids = ids.split_whitespace();
    ids.next() != ids.next()
}

/// A set-user-ID program, such as `sudo`, may have changed its real user ID too. Only root can find
/// the executable of a privileged process.
fn runs_other_program(process: &Path) -> bool {
    let Ok(executable) = fs::read_link(process.join("exe")) else {
        return false;
    };

    let name = executable.file_name().unwrap_or_default();
    !name.to_string_lossy().contains(PROGRAM)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::os::unix::fs::PermissionsExt;
    use std::process::{Command, Stdio};

    #[test]
    #[ignore = "needs root"]
    fn false_keepalived_is_ignored_as_root() {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).unwrap();
        let copy = dir.path().join(PROGRAM);
        let is_copied = Command::new("cp").arg("/bin/sh").arg(&copy).status();
        assert!(is_copied.unwrap().success());

        let counts = |launcher: &str, program: &Path| {
            let program = program.display();
            let script = format!("exec -a keepalived {program} -pc 'echo; read x'");
            let mut child = Command::new("env")
                .args(launcher.split_whitespace())
                .args(["bash", "-pc", &script])
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .unwrap();
            let mut stdout = child.stdout.take().unwrap();
            stdout.read_exact(&mut [0]).unwrap();

            let process = read_keepalived_process(child.id());
            child.wait().unwrap();
            process.is_some()
        };

        assert!(counts("", &copy));
        assert!(!counts("setpriv --reuid 65534", &copy));
        assert!(!counts("setpriv --ruid 65534", &copy));
        assert!(!counts("unshare --user --map-root-user", &copy));
        assert!(!counts("", Path::new("/bin/sh")));
    }
}
