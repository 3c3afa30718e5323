//! Finds the keepalived on this host, the options that it runs with, and edits of its files that
//! hamesh ignores.

use anyhow::{Result, bail};
use hamesh_config::{Config, keepalived_files};
use hamesh_kernel::process::{list_pids, network_namespace};
use rustix::thread::CapabilitySet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

const PROGRAM: &str = "keepalived";
/// The command of hamesh that runs under the name `keepalived`, as the main process of that unit.
pub const STAND_IN_COMMAND: &str = "stand-in";
/// Makes `keepalived.service` control hamesh. The name sorts last, so that the drop-in overrides
/// those of the site.
pub const STAND_IN_DROP_IN: &str = "/etc/systemd/system/keepalived.service.d/zz-hamesh.conf";
/// The next step after [`find_ignored_edit`] has found a file.
pub const IGNORED_EDIT_ADVICE: &str = "Make the change with `hamesh config apply`. If it is not \
    needed, run `touch /etc/hamesh/cluster.toml` there";
/// The default file of the distributions' packages, and that of a build from source.
const CONFIG_FILES: [&str; 2] = [
    "/etc/keepalived/keepalived.conf",
    "/usr/local/etc/keepalived/keepalived.conf",
];
/// The file and variable from which the units of Debian and of Red Hat take keepalived's options.
const OPTION_FILES: [(&str, &str); 2] = [
    ("/etc/default/keepalived", "DAEMON_ARGS="),
    ("/etc/sysconfig/keepalived", "KEEPALIVED_OPTIONS="),
];
/// Short options that take the rest of the word or the next word as their value; see keepalived(8).
const REQUIRED_VALUE: &str = "AbcfiprSsu";
/// Short options that take only the rest of the word as their value.
const OPTIONAL_VALUE: &str = "gMt";
/// The long options that matter to hamesh, with their short names.
const LONG_OPTIONS: [(&str, char); 8] = [
    ("use-file", 'f'),
    ("config-id", 'i'),
    ("namespace", 's'),
    ("vrrp", 'P'),
    ("check", 'C'),
    ("dont-release-vrrp", 'V'),
    ("log-facility", 'S'),
    ("umask", 'u'),
];

/// A running or stopped keepalived.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Keepalived {
    /// The main process, if it runs.
    pub pid: Option<u32>,
    /// `--use-file`, as an absolute path.
    pub config_file: PathBuf,
    /// `--config-id`.
    pub config_id: Option<String>,
    /// `--namespace`.
    pub namespace: Option<String>,
    /// `--vrrp`: virtual servers are ignored.
    pub vrrp_only: bool,
    /// `--check`: VRRP instances are ignored.
    pub checkers_only: bool,
    /// `--dont-release-vrrp`: a stop neither removes the VIPs nor sends priority 0.
    pub keeps_vips: bool,
    /// `--log-facility`.
    pub log_facility: Option<String>,
    /// `--umask`.
    pub umask: Option<String>,
}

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

    /// Reads the options that the distribution's unit would pass.
    pub fn of_unit() -> Self {
        Self::parse(configured_options())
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

    /// Parses keepalived's arguments, without the program name. Irrelevant options are skipped.
    fn parse(arguments: impl IntoIterator<Item = String>) -> Self {
        let default = CONFIG_FILES
            .into_iter()
            .find(|file| Path::new(file).exists())
            .unwrap_or(CONFIG_FILES[0]);
        let mut keepalived = Self {
            config_file: default.into(),
            ..Self::default()
        };

        let mut words = arguments.into_iter();
        while let Some(word) = words.next() {
            for ShortOption { letter, attached } in split_options(&word) {
                let value = match attached {
                    _ if !REQUIRED_VALUE.contains(letter) => None,
                    Some(value) => Some(value.to_owned()),
                    None => words.next(),
                };

                match letter {
                    // The working directory of a system service is the root.
                    'f' => keepalived.config_file = Path::new("/").join(value.unwrap_or_default()),
                    'i' => keepalived.config_id = value,
                    's' => keepalived.namespace = value,
                    'S' => keepalived.log_facility = value,
                    'u' => keepalived.umask = value,
                    'P' => keepalived.vrrp_only = true,
                    'C' => keepalived.checkers_only = true,
                    'V' => keepalived.keeps_vips = true,
                    _ => {}
                }
            }
        }

        keepalived
    }

    /// Returns the configuration file, or a file that it includes, if that was written after `time`.
    fn find_file_newer_than(&self, time: SystemTime) -> Option<PathBuf> {
        keepalived_files(&self.config_file, self.config_id.as_deref())
            .into_iter()
            .find(|file| change_time(file).is_some_and(|changed| changed > time))
    }
}

/// Finds an edit of keepalived's files that has no effect, although `keepalived.service` controls
/// hamesh. Blocks on the disk.
///
/// After `hamesh config merge`, a node reads only `node_file` and its `cluster.toml`. An edit counts
/// while it is newer than both, so repeating the change in `cluster.toml` settles it.
pub fn find_ignored_edit(node_file: &Path, config: &Config) -> Option<PathBuf> {
    if config.uses_keepalived_conf || !Path::new(STAND_IN_DROP_IN).exists() {
        return None;
    }

    let cluster_file = &config.cluster_file.as_ref()?.path;
    let last_change = change_time(node_file).max(change_time(cluster_file))?;
    Keepalived::of_unit().find_file_newer_than(last_change)
}

/// The file's ctime. Unlike its modification time, `cp -p` and `rsync -t` cannot set that back.
fn change_time(path: &Path) -> Option<SystemTime> {
    let metadata = path.metadata().ok()?;
    let seconds = metadata.ctime().try_into().ok()?;
    let nanoseconds = metadata.ctime_nsec().try_into().ok()?;
    Some(SystemTime::UNIX_EPOCH + Duration::new(seconds, nanoseconds))
}

/// One option on keepalived's command line.
struct ShortOption<'a> {
    /// The option's short name, even if it was given by its long one.
    letter: char,
    /// The value in the same word, as in `-fFILE` or `--use-file=FILE`.
    attached: Option<&'a str>,
}

/// Returns the options in one word. A long option that is not in [`LONG_OPTIONS`] is ignored.
fn split_options(word: &str) -> Vec<ShortOption<'_>> {
    if let Some(long) = word.strip_prefix("--") {
        let (name, attached) = match long.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (long, None),
        };
        return LONG_OPTIONS
            .iter()
            .filter(|(known, _)| *known == name)
            .map(|&(_, letter)| ShortOption { letter, attached })
            .collect();
    }

    let mut letters = word.strip_prefix('-').unwrap_or_default().chars();
    let mut options = Vec::new();
    while let Some(letter) = letters.next() {
        if REQUIRED_VALUE.contains(letter) || OPTIONAL_VALUE.contains(letter) {
            let rest = letters.as_str();
            let attached = if rest.is_empty() { None } else { Some(rest) };
            options.push(ShortOption { letter, attached });
            break;
        }
        options.push(ShortOption {
            letter,
            attached: None,
        });
    }

    options
}

/// The options that keepalived's unit would pass, from the first of [`OPTION_FILES`] that exists.
fn configured_options() -> Vec<String> {
    for (file, prefix) in OPTION_FILES {
        if let Ok(text) = hamesh_kernel::files::read_limited(Path::new(file)) {
            return assigned_words(&text, prefix);
        }
    }
    Vec::new()
}

/// Splits the value of the last assignment that starts with `prefix`.
fn assigned_words(text: &str, prefix: &str) -> Vec<String> {
    let value = text
        .lines()
        .rev()
        .find_map(|line| line.trim().strip_prefix(prefix))
        .unwrap_or_default();
    value
        .split_whitespace()
        .map(|word| word.trim_matches(['"', '\'']).to_owned())
        .collect()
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

    fn parse(arguments: &str) -> Keepalived {
        Keepalived::parse(arguments.split(' ').map(str::to_owned))
    }

    #[test]
    fn file_and_id_are_found_in_every_getopt_spelling() {
        let expected = Keepalived {
            config_file: "/a.conf".into(),
            config_id: Some("b".into()),
            ..Default::default()
        };
        for arguments in [
            "--dont-fork -f /a.conf -i b",
            "-nDf/a.conf -ib",
            "-Dnf a.conf -r 7 -i b",
            "--use-file=/a.conf --config-id b --vrrp_pid 7",
            "-p -V -g/var/log/CPfi --use-file /a.conf --config-id=b",
        ] {
            assert_eq!(parse(arguments), expected, "{arguments}");
        }
    }

    #[test]
    fn options_that_change_behaviour_are_reported() {
        let keepalived = parse("-nPV --namespace blue");
        assert!(keepalived.vrrp_only && keepalived.keeps_vips && !keepalived.checkers_only);
        assert_eq!(keepalived.namespace.as_deref(), Some("blue"));
        assert!(parse("--check").checkers_only);

        let keepalived = parse("-D -S 7 --umask=022");
        assert_eq!(keepalived.log_facility.as_deref(), Some("7"));
        assert_eq!(keepalived.umask.as_deref(), Some("022"));
    }

    #[test]
    fn edit_is_found_in_the_file_and_its_includes_but_not_in_scripts() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let keepalived = Keepalived {
            config_file: path("k.conf"),
            ..Keepalived::default()
        };
        fs::write(path("k.conf"), "include *.vrrp").unwrap();
        let merged = change_time(&path("k.conf")).unwrap();

        // The kernel's clock for files advances in ticks.
        let write_after_merge = |name, text| {
            while change_time(&path(name)) <= Some(merged) {
                fs::write(path(name), text).unwrap();
            }
            let file = fs::File::open(path(name)).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        };

        write_after_merge("check.sh", "");
        assert_eq!(keepalived.find_file_newer_than(merged), None);

        for (name, text) in [("web.vrrp", ""), ("k.conf", "include *.vrrp")] {
            write_after_merge(name, text);
            assert_eq!(keepalived.find_file_newer_than(merged), Some(path(name)));
        }
    }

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

    #[test]
    fn last_assignment_in_the_defaults_file_counts() {
        let text = "DAEMON_ARGS=\"-D\"\nDAEMON_ARGS=\"-f /a.conf\"\n#DAEMON_ARGS=\"-i b\"\n";
        assert_eq!(assigned_words(text, "DAEMON_ARGS="), ["-f", "/a.conf"]);
    }
}
