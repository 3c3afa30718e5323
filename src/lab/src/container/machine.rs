//! Boots a container, runs commands in it and cuts its power.

use super::cgroup::Cgroup;
use super::disk::Disk;
use crate::host::{Host, Process, local_output};
use crate::status::Status;
use crate::switch::{Port, Switch};
use crate::wait::{TIMEOUT, wait_for};
use crate::{LAN_NIC, PREFIX};
use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::ffi::OsString;
use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const ENVIRONMENT: [&str; 3] = [
    "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME=/root",
    "LANG=C.UTF-8",
];

/// The result of a script that ran to its end.
#[derive(Clone, Debug)]
pub struct Output {
    /// The exit code, or `None` after a fatal signal.
    pub code: Option<i32>,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

/// A machine on a [`Lan`](super::Lan). Dropping it cuts its power and saves its journal as
/// `journal.log` in its directory.
#[derive(Debug)]
pub struct Container {
    name: String,
    number: u8,
    lab_dir: PathBuf,
    switch: Arc<Switch>,
    system: Option<System>,
    disk: Disk,
}

/// The state of a container that a power loss destroys.
#[derive(Debug)]
struct System {
    nspawn: Process,
    /// The container's systemd.
    init: Pid,
    host: Host,
    port: Port,
    #[expect(dead_code, reason = "held for its drop")]
    cgroup: Cgroup,
}

impl Container {
    /// Creates a container that is powered off.
    pub(super) fn new(name: &str, number: u8, lab_dir: &Path, switch: Arc<Switch>) -> Result<Self> {
        let disk = Disk::new(&lab_dir.join(name).join("disk"), name)?;
        Ok(Self {
            name: name.to_owned(),
            number,
            lab_dir: lab_dir.to_owned(),
            switch,
            system: None,
            disk,
        })
    }

    /// The host name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The address on the LAN.
    #[must_use]
    pub fn address(&self) -> Ipv4Addr {
        address(self.number)
    }

    /// The process ID of the container's systemd, for `nsenter --all --target`.
    ///
    /// # Errors
    /// The container is powered off.
    pub fn pid(&self) -> Result<Pid> {
        Ok(self.system()?.init)
    }

    /// The network namespace of the current boot, without the container's files.
    ///
    /// # Errors
    /// The container is powered off.
    pub fn host(&self) -> Result<&Host> {
        Ok(&self.system()?.host)
    }

    fn system(&self) -> Result<&System> {
        self.system
            .as_ref()
            .with_context(|| format!("{} is powered off", self.name))
    }

    /// Boots in a new network namespace, and waits until systemd has started all units.
    ///
    /// # Errors
    /// The container is running, or does not boot within [`TIMEOUT`].
    pub fn power_on(&mut self) -> Result<()> {
        ensure!(self.system.is_none(), "{} is already running", self.name);
        let (host, port) = connect(&self.switch, &self.name, self.number, &self.lab_dir)?;
        let cgroup = Cgroup::new()?;
        let nspawn = self.start_nspawn(&host, &cgroup)?;
        let init = wait_for(&format!("systemd to start on {}", self.name), || {
            find_init(&nspawn)
        })?;
        self.system = Some(System {
            nspawn,
            init,
            host,
            port,
            cgroup,
        });
        wait_for(&format!("{} to boot", self.name), || {
            // Units for hardware can fail in a container, which leaves the system "degraded".
            let Output { stdout, stderr, .. } =
                self.try_bash("systemctl is-system-running --wait")?;
            ensure!(
                matches!(stdout.trim(), "running" | "degraded"),
                "{stdout}{stderr}"
            );
            Ok(())
        })
    }

    fn start_nspawn(&self, host: &Host, cgroup: &Cgroup) -> Result<Process> {
        // With --keep-unit, the container stays below the control group of systemd-nspawn.
        let script = format!(
            "for procs; do echo $$ >\"$procs\"; done
             exec systemd-nspawn --boot --directory='{}' --machine={} --keep-unit --register=no --settings=no \
                 --link-journal=no --resolv-conf=off --timezone=off --console=passive \
                 --capability=CAP_NET_ADMIN,CAP_IPC_LOCK systemd.show_status=error",
            self.disk.root().display(),
            self.name
        );
        let mut args = Vec::from(["-ec", &script, "sh"].map(OsString::from));
        args.extend(cgroup.process_lists().map(OsString::from));
        host.start(
            "nspawn",
            Path::new("/bin/sh"),
            &args,
            &[("SYSTEMD_NSPAWN_API_VFS_WRITABLE", "network".into())],
        )
    }

    /// Disconnects the container and kills all its processes. Its files are kept for
    /// [`Container::power_on`].
    ///
    /// # Errors
    /// The processes do not exit within [`TIMEOUT`].
    pub fn power_off(&mut self) -> Result<()> {
        self.set_plugged(false);
        let Some(mut system) = self.system.take() else {
            return Ok(());
        };
        // The kernel kills the rest of the PID namespace. The container may have shut itself down
        // already.
        kill(system.init, Signal::SIGKILL).ok();
        system
            .nspawn
            .wait(TIMEOUT)?
            .with_context(|| format!("{} is still running after SIGKILL", self.name))?;
        Ok(())
    }

    /// Shuts systemd down in order, and boots again.
    ///
    /// # Errors
    /// The container is powered off, or the shutdown or the boot exceeds [`TIMEOUT`].
    pub fn reboot(&mut self) -> Result<()> {
        self.shut_down()?;
        self.power_on()
    }

    /// Shuts systemd down in order.
    ///
    /// # Errors
    /// The container is powered off, or the shutdown exceeds [`TIMEOUT`].
    pub fn shut_down(&mut self) -> Result<()> {
        // The shutdown may kill this command.
        self.try_bash("systemctl --no-block start poweroff.target")?;
        if let Some(system) = &mut self.system {
            let exit = system.nspawn.wait(TIMEOUT)?;
            exit.with_context(|| format!("{} does not shut down", self.name))?;
        }

        self.set_plugged(false);
        self.system = None;
        Ok(())
    }

    /// Connects or disconnects the LAN port. The interface keeps its carrier.
    pub fn set_plugged(&self, plugged: bool) {
        if let Some(system) = &self.system {
            self.switch.set_plugged(system.port, plugged);
        }
    }

    /// Runs a bash script as root, up to its first failing command. Use `systemd-run` for
    /// background processes.
    ///
    /// # Errors
    /// The container is powered off, or the script is killed after [`TIMEOUT`].
    pub fn try_bash(&self, script: &str) -> Result<Output> {
        let init = self.pid()?.to_string();
        let enter = ["--all", "--target", &init, "env", "--ignore-environment"];
        let args = [
            &enter[..],
            &ENVIRONMENT,
            &["bash", "-o", "pipefail", "-ec", script],
        ]
        .concat();
        let (status, stdout, stderr) = local_output(Path::new("nsenter"), &args, TIMEOUT)
            .with_context(|| format!("{}: {script}", self.name))?;
        Ok(Output {
            code: status.code(),
            stdout,
            stderr,
        })
    }

    /// Like [`Container::try_bash`], but requires success and returns standard output.
    ///
    /// # Errors
    /// The script fails. The error includes its output.
    pub fn bash(&self, script: &str) -> Result<String> {
        let Output {
            code,
            stdout,
            stderr,
        } = self.try_bash(script)?;
        ensure!(
            code == Some(0),
            "{}: {script}: exit code {code:?}\n{stdout}{stderr}",
            self.name
        );
        Ok(stdout)
    }

    /// Writes a file, and creates its parent directories.
    ///
    /// # Errors
    /// The container is powered off, or the file cannot be written.
    pub fn write(&self, path: &str, contents: impl AsRef<[u8]>) -> Result<()> {
        fs::write(self.create_parent(path)?, contents)
            .with_context(|| format!("writing {path} on {}", self.name))
    }

    /// Reads a text file.
    ///
    /// # Errors
    /// The container is powered off, or the file cannot be read.
    pub fn read(&self, path: &str) -> Result<String> {
        self.bash(&format!("cat '{path}'"))
    }

    /// Copies a file or directory of this machine to the path `target` in the container, with its
    /// modes.
    ///
    /// # Errors
    /// The container is powered off, or the copy fails.
    pub fn copy(&self, source: &Path, target: &str) -> Result<()> {
        let target = self.create_parent(target)?;
        let args = [
            Path::new("-RT"),
            Path::new("--preserve=mode"),
            source,
            &target,
        ];
        let (status, _, stderr) = local_output(Path::new("cp"), &args, TIMEOUT)?;
        ensure!(
            status.success(),
            "copying {} to {}: {stderr}",
            source.display(),
            self.name
        );
        Ok(())
    }

    /// Returns a path through which this process reaches `path`, also if it is on a mount of the
    /// container.
    fn create_parent(&self, path: &str) -> Result<PathBuf> {
        // The container resolves the links. Here, an absolute link such as /var/run would lead to
        // the machine's files.
        let resolved = self.bash(&format!(
            "p=$(realpath -m '{path}'); mkdir -p \"${{p%/*}}/\"; echo -n \"$p\""
        ))?;
        Ok(format!("/proc/{}/root{resolved}", self.pid()?).into())
    }

    /// The messages of a unit, and of systemd about that unit, in all boots.
    ///
    /// # Errors
    /// The container is powered off.
    pub fn journal(&self, unit: &str) -> Result<String> {
        self.bash(&format!(
            "journalctl --sync; journalctl --quiet --output=cat --unit='{unit}'"
        ))
    }

    /// The output of `hamesh status --json`, with or without a quorum.
    ///
    /// # Errors
    /// The daemon does not respond.
    pub fn status(&self) -> Result<Status> {
        let Output { stdout, stderr, .. } = self.try_bash("hamesh status --json")?;
        serde_json::from_str(&stdout)
            .with_context(|| format!("hamesh status on {}: {stderr}", self.name))
    }

    fn save_journal(&self) -> Result<()> {
        let directory = format!("--directory={}", self.disk.journal().display());
        let (_, journal, _) = local_output(
            Path::new("journalctl"),
            &[&directory, "--output=short-precise"],
            TIMEOUT,
        )?;
        Ok(fs::write(
            self.lab_dir.join(&self.name).join("journal.log"),
            journal,
        )?)
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        if let Err(error) = self.power_off().and_then(|()| self.save_journal()) {
            eprintln!("lab: {error:#}");
        }
    }
}

/// Finds the child of systemd-nspawn that has executed systemd.
fn find_init(nspawn: &Process) -> Result<Pid> {
    let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", nspawn.id()))?;
    let is_systemd = |pid: &&str| {
        fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "systemd\n")
    };
    let init = children
        .split_whitespace()
        .find(is_systemd)
        .context("systemd-nspawn has not started it")?;
    Ok(Pid::from_raw(init.parse()?))
}

fn address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, number)
}

/// Creates a network namespace with a configured interface on the LAN.
pub fn connect(switch: &Switch, name: &str, number: u8, dir: &Path) -> Result<(Host, Port)> {
    let host = Host::new(name, dir)?;
    let port = switch.attach(&host, LAN_NIC, [2, 0, 10, 77, 0, number])?;
    host.add_address(LAN_NIC, address(number), PREFIX)?;
    Ok((host, port))
}
