//! Starts keepalived on a file and collects its data dumps, which show the configuration in effect.
//!
//! `keepalived -t` cannot replace this: it rejects most of the files that keepalived runs.

use anyhow::{Context, Result, ensure};
use hamesh_lab::host::{Host, local_output};
use hamesh_lab::keepalived;
use hamesh_lab::wait::{TIMEOUT, wait_for};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The child processes, as named in the log, and their dumps.
const CHILDREN: [(&str, &str); 2] = [
    ("VRRP", "keepalived.data"),
    ("Healthcheck", "keepalived_check.data"),
];

/// Arguments: keepalived, the preloaded library, the file, and the interfaces to create. The root
/// file system is read-only, because a configuration can name files to create.
const START_SCRIPT: &str = r#"
    number=0
    for name in "${@:4}"; do
        number=$((number + 1))
        echo "link add name $name up type veth peer name peer$number"
        echo "link set peer$number up"
        echo "address add 198.18.$number.1/24 dev $name"
    done | ip -force -batch - || true
    mount -o remount,bind,ro /
    cd /
    TMPDIR=/run LD_PRELOAD=$2 exec "$1" --no-syslog --dont-fork --log-console --use-file "$3"
"#;

/// The result of one start of keepalived.
pub struct Run {
    pub log: String,
    /// The dumps of all child processes, or `None` if keepalived exited, crashed or found nothing
    /// to run.
    pub dump: Option<String>,
}

impl Run {
    /// The interfaces that keepalived did not find.
    pub fn missing_interfaces(&self) -> impl Iterator<Item = &str> {
        let complaints = self
            .log
            .lines()
            .filter(|line| line.ends_with(" doesn't exist"));
        complaints.filter_map(|line| line.split_once(" interface ")?.1.split(' ').next())
    }
}

pub struct Oracle {
    dir: PathBuf,
    library: PathBuf,
}

impl Oracle {
    /// Compiles the preloaded library into `dir`.
    pub fn new(dir: &Path) -> Result<Self> {
        let (source, library) = (dir.join("preload.c"), dir.join("preload.so"));
        fs::write(&source, include_str!("preload.c"))?;
        let arguments = [
            OsStr::new("-shared"),
            "-fPIC".as_ref(),
            "-o".as_ref(),
            library.as_ref(),
            source.as_ref(),
        ];
        let (status, _, errors) = local_output(Path::new("cc"), &arguments, TIMEOUT)?;
        ensure!(status.success(), "compiling preload.c: {errors}");
        Ok(Self {
            dir: dir.to_owned(),
            library,
        })
    }

    /// Runs keepalived on a new host that has `interfaces`.
    pub fn run(&self, file: &Path, interfaces: &[String]) -> Result<Run> {
        let dir = tempfile::tempdir_in(&self.dir)?;
        let host = Host::new("host", dir.path())?;
        let mut arguments = vec![
            "-ec".into(),
            START_SCRIPT.into(),
            "bash".into(),
            keepalived::program()?.into(),
        ];
        arguments.extend([self.library.as_os_str(), file.as_os_str()].map(OsStr::to_owned));
        arguments.extend(interfaces.iter().map(Into::into));
        let mut process = host.start("keepalived", Path::new("/bin/bash"), &arguments, &[])?;
        let mut dumps_requested = false;
        wait_for("keepalived to write its dumps or to exit", || {
            let exited = process.wait(Duration::ZERO)?.is_some();
            let log = read_lossy(&host.dir().join("keepalived.log"))?;
            ensure!(
                log.contains("Starting Keepalived"),
                "keepalived has not started: {log}"
            );
            if exited
                || ["no configuration to run", " exited ", " died: "]
                    .iter()
                    .any(|text| log.contains(text))
            {
                return Ok(Run { log, dump: None });
            }
            ensure!(
                log.contains("Startup complete"),
                "keepalived is still starting: {log}"
            );
            let children = CHILDREN
                .iter()
                .filter_map(|(name, dump)| Some((child_pid(&log, name)?, *dump)));
            if !std::mem::replace(&mut dumps_requested, true) {
                children
                    .clone()
                    .try_for_each(|(pid, _)| kill(pid, Signal::SIGUSR1))?;
            }
            let dump = children
                .map(|(pid, dump)| read_dump(&host, pid, dump))
                .collect::<Result<_>>()?;
            Ok(Run {
                log,
                dump: Some(dump),
            })
        })
        .with_context(|| file.display().to_string())
    }
}

fn child_pid(log: &str, name: &str) -> Option<Pid> {
    let (_, rest) = log.split_once(&format!("Starting {name} child process, pid="))?;
    Some(Pid::from_raw(rest.lines().next()?.parse().ok()?))
}

/// Fails until the process has written and closed the dump.
fn read_dump(host: &Host, pid: Pid, name: &str) -> Result<String> {
    let path = host.dir().join("run").join(name);
    ensure!(path.exists(), "{name} does not exist");
    let mut open_files = fs::read_dir(format!("/proc/{pid}/fd"))?
        .flatten()
        .flat_map(|fd| fs::read_link(fd.path()));
    ensure!(
        !open_files.any(|file| file.ends_with(name)),
        "{name} is still open"
    );
    read_lossy(&path)
}

fn read_lossy(path: &Path) -> Result<String> {
    Ok(String::from_utf8_lossy(&fs::read(path)?).into_owned())
}
