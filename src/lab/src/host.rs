//! Hosts of the test network. Each has a network namespace, processes and a directory.

use super::wait::{TIMEOUT, wait_until};
use anyhow::{Context, Result, bail};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rtnetlink::packet_route::address::AddressAttribute;
use rtnetlink::packet_route::link::MacVlanMode;
use rtnetlink::{Handle, LinkMacVlan, LinkUnspec, LinkVeth};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::future::Future;
use std::io::Read;
use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

/// A network namespace. It exists until the last clone is dropped and the last process in it exits.
#[derive(Clone, Debug)]
pub struct Netns(Arc<OwnedFd>);

impl Netns {
    /// Creates a namespace and brings up its loopback interface.
    ///
    /// # Errors
    /// The process lacks CAP_SYS_ADMIN.
    pub fn new() -> Result<Self> {
        let thread = thread::spawn(|| -> Result<OwnedFd> {
            unshare(CloneFlags::CLONE_NEWNET).context("creating a network namespace")?;
            Ok(File::open("/proc/thread-self/ns/net")
                .context("opening the network namespace")?
                .into())
        });
        let netns = Self(Arc::new(check_panic(thread.join())??));
        netns.netlink(|handle| async move {
            let lo = link_index(&handle, "lo").await?;
            handle
                .link()
                .change(LinkUnspec::new_with_ifindex(lo).up().build())
                .execute()
                .await?;
            Ok(())
        })?;
        Ok(netns)
    }

    /// Runs `work` on a thread inside the namespace and waits for it.
    ///
    /// # Errors
    /// The namespace cannot be entered, or `work` fails.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        thread::scope(|scope| {
            check_panic(
                scope
                    .spawn(|| {
                        setns(&*self.0, CloneFlags::CLONE_NEWNET)
                            .context("entering a network namespace")?;
                        work()
                    })
                    .join(),
            )?
        })
    }

    /// Runs `request` with a route netlink connection inside the namespace.
    ///
    /// # Errors
    /// The connection cannot be opened, or `request` fails.
    pub fn netlink<T, F>(&self, request: impl FnOnce(Handle) -> F + Send) -> Result<T>
    where
        T: Send,
        F: Future<Output = Result<T>>,
    {
        self.run(|| {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_io()
                .build()?;
            runtime.block_on(async {
                let (connection, handle, _) =
                    rtnetlink::new_connection().context("opening route netlink")?;
                let driver = tokio::spawn(connection);
                let result = request(handle).await;
                driver.abort();
                result
            })
        })
    }
}

impl AsFd for Netns {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl AsRawFd for Netns {
    fn as_raw_fd(&self) -> i32 {
        self.0.as_raw_fd()
    }
}

fn check_panic<T>(result: thread::Result<T>) -> Result<T> {
    result.map_err(|_| anyhow::anyhow!("a lab thread panicked"))
}

/// Returns the index of a link in the namespace of `handle`.
///
/// # Errors
/// The link does not exist.
pub async fn link_index(handle: &Handle, name: &str) -> Result<u32> {
    use futures_util::TryStreamExt;
    let mut found = handle.link().dump().match_name(name).execute();
    let link = found
        .try_next()
        .await
        .with_context(|| format!("looking up link {name}"))?;
    Ok(link
        .with_context(|| format!("link {name} not found"))?
        .header
        .index)
}

/// A machine in the test network.
#[derive(Clone, Debug)]
pub struct Host {
    name: String,
    netns: Netns,
    dir: PathBuf,
}

impl Host {
    /// Creates a host without interfaces, with its files in `dir/name`.
    ///
    /// # Errors
    /// The namespace or the directory cannot be created.
    pub fn new(name: &str, dir: &Path) -> Result<Self> {
        let dir = dir.join(name);
        fs::create_dir_all(dir.join("run"))
            .with_context(|| format!("creating {}", dir.display()))?;
        let netns = Netns::new()?;
        // Reverse path filtering would drop requests that arrive on a second interface to the same
        // LAN.
        netns.run(|| {
            for scope in ["all", "default"] {
                fs::write(format!("/proc/sys/net/ipv4/conf/{scope}/rp_filter"), "0")
                    .context("rp_filter")?;
                // Skip the delay of duplicate address detection. The file is missing on kernels
                // without IPv6.
                fs::write(format!("/proc/sys/net/ipv6/conf/{scope}/accept_dad"), "0").ok();
            }
            Ok(())
        })?;
        Ok(Self {
            name: name.to_owned(),
            netns,
            dir,
        })
    }

    /// The host's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The host's network namespace.
    #[must_use]
    pub fn netns(&self) -> &Netns {
        &self.netns
    }

    /// The host's directory. Its `run` subdirectory is mounted at `/run` for the host's processes.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Creates a veth pair between `interface` on this host and `peer_interface` on `peer`. Both
    /// ends are down.
    ///
    /// # Errors
    /// A netlink request fails.
    pub fn connect(&self, interface: &str, peer: &Self, peer_interface: &str) -> Result<()> {
        let result = self.netns.netlink(|handle| async move {
            handle
                .link()
                .add(LinkVeth::new(interface, "peer").build())
                .execute()
                .await?;
            let far_end = LinkUnspec::new_with_ifindex(link_index(&handle, "peer").await?);
            let moved = far_end
                .name(peer_interface.to_owned())
                .setns_by_fd(peer.netns.as_raw_fd());
            Ok(handle.link().change(moved.build()).execute().await?)
        });
        result.with_context(|| format!("connecting {} to {}", peer.name, self.name))
    }

    /// Gives `peer` a MACVLAN device with the same name on top of `interface`. `peer` then reaches
    /// the other hosts on that network, but not this one.
    ///
    /// # Errors
    /// A netlink request fails.
    pub fn share_interface(&self, interface: &str, peer: &Self) -> Result<()> {
        let result = self.netns.netlink(|handle| async move {
            let parent = link_index(&handle, interface).await?;
            let device = LinkMacVlan::new(interface, parent, MacVlanMode::Bridge)
                .setns_by_fd(peer.netns.as_raw_fd());
            Ok(handle.link().add(device.build()).execute().await?)
        });
        result.with_context(|| format!("sharing {interface} with {}", peer.name))
    }

    /// Adds an address to an interface and brings the interface up.
    ///
    /// # Errors
    /// A netlink request fails.
    pub fn add_address(
        &self,
        interface: &str,
        address: impl Into<IpAddr>,
        prefix: u8,
    ) -> Result<()> {
        let address = address.into();
        self.netns.netlink(|handle| async move {
            let index = link_index(&handle, interface).await?;
            handle
                .address()
                .add_ip(index, address, prefix)
                .execute()
                .await?;
            handle
                .link()
                .change(LinkUnspec::new_with_ifindex(index).up().build())
                .execute()
                .await?;
            Ok(())
        })
    }

    /// Removes an address, and returns whether it was present.
    ///
    /// # Errors
    /// A netlink request fails.
    pub fn remove_address(&self, interface: &str, address: impl Into<IpAddr>) -> Result<bool> {
        use futures_util::TryStreamExt;
        let address = address.into();
        self.netns.netlink(|handle| async move {
            let index = link_index(&handle, interface).await?;
            let query = handle.address().dump().match_ifindex(index);
            let mut found: Vec<_> = query.execute().try_collect().await?;
            found.retain(|message| {
                message
                    .attributes
                    .contains(&AddressAttribute::Address(address))
            });

            let present = !found.is_empty();
            for message in found {
                handle.address().del(message).execute().await?;
            }
            Ok(present)
        })
    }

    /// Sets the administrative state of an interface.
    ///
    /// # Errors
    /// A netlink request fails.
    pub fn set_link_up(&self, interface: &str, up: bool) -> Result<()> {
        self.netns.netlink(|handle| async move {
            let link = LinkUnspec::new_with_ifindex(link_index(&handle, interface).await?);
            handle
                .link()
                .change(if up { link.up() } else { link.down() }.build())
                .execute()
                .await?;
            Ok(())
        })
    }

    /// Starts a long-running process on this host. Its output is appended to `NAME.log` in the
    /// host's directory.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn start(
        &self,
        name: &str,
        program: &Path,
        args: &[OsString],
        environment: &[(&str, String)],
    ) -> Result<Process> {
        let log = self.dir.join(format!("{name}.log"));
        let out = File::options()
            .create(true)
            .append(true)
            .open(&log)
            .with_context(|| log.display().to_string())?;
        let child = self.spawn(
            program,
            args,
            environment,
            out.try_clone()?.into(),
            out.into(),
        )?;
        Ok(Process {
            child,
            label: format!("{name} on {}", self.name),
        })
    }

    /// Runs a program on this host and returns its standard output.
    ///
    /// # Errors
    /// The program cannot be started, fails, or is killed after `timeout`. The error includes its
    /// standard error.
    pub fn output<S: AsRef<OsStr>>(
        &self,
        program: &Path,
        args: &[S],
        timeout: Duration,
    ) -> Result<String> {
        let args: Vec<OsString> = args.iter().map(|arg| arg.as_ref().to_owned()).collect();
        let child = self.spawn(program, &args, &[], Stdio::piped(), Stdio::piped())?;
        let command = || {
            format!(
                "{}: {} {}",
                self.name,
                program.display(),
                args.join(OsStr::new(" ")).display()
            )
        };
        let (status, stdout, stderr) = wait_with_output(child, timeout).with_context(command)?;
        if !status.success() {
            bail!("{}: {status}: {}", command(), stderr.trim());
        }
        Ok(stdout)
    }

    /// Runs a bash script on this host, up to its first failing command, and returns its standard
    /// output.
    ///
    /// # Errors
    /// As [`Host::output`], with [`TIMEOUT`].
    pub fn bash(&self, script: &str) -> Result<String> {
        self.output(Path::new("/bin/bash"), &["-ec", script], TIMEOUT)
    }

    /// Spawns from a temporary thread, because a child inherits the namespaces of the thread that
    /// starts it.
    fn spawn(
        &self,
        program: &Path,
        args: &[OsString],
        environment: &[(&str, String)],
        stdout: Stdio,
        stderr: Stdio,
    ) -> Result<Child> {
        self.netns.run(|| {
            unshare(CloneFlags::CLONE_NEWNS).context("creating a mount namespace")?;
            let none = None::<&str>;
            mount(
                Some(&self.dir.join("run")),
                "/run",
                none,
                MsFlags::MS_BIND,
                none,
            )
            .context("mounting the host's /run")?;
            let mut command = Command::new(program);
            command
                .args(args)
                .stdin(Stdio::null())
                .stdout(stdout)
                .stderr(stderr);
            command.envs(environment.iter().map(|(key, value)| (key, value)));
            command
                .spawn()
                .with_context(|| format!("starting {}", program.display()))
        })
    }
}

fn wait_with_output(mut child: Child, timeout: Duration) -> Result<(ExitStatus, String, String)> {
    fn drain(pipe: Option<impl Read + Send + 'static>) -> thread::JoinHandle<String> {
        thread::spawn(move || {
            let mut bytes = Vec::new();
            if let Some(mut pipe) = pipe {
                // Keep the partial output after a read error.
                drop(pipe.read_to_end(&mut bytes));
            }
            String::from_utf8_lossy(&bytes).into_owned()
        })
    }
    let (out, err) = (drain(child.stdout.take()), drain(child.stderr.take()));
    let status = wait(&mut child, timeout)?;
    let Some(status) = status else {
        child.kill().context("killing the process")?;
        child.wait().context("reaping the process")?;
        let stderr = check_panic(err.join())?;
        bail!(
            "timed out after {timeout:?}{}{}",
            if stderr.is_empty() { "" } else { ": " },
            stderr.trim()
        );
    };
    Ok((status, check_panic(out.join())?, check_panic(err.join())?))
}

fn wait(child: &mut Child, timeout: Duration) -> Result<Option<ExitStatus>> {
    let deadline = Instant::now() + timeout;
    loop {
        if let Some(status) = child.try_wait().context("waiting for a process")? {
            return Ok(Some(status));
        }
        if Instant::now() >= deadline {
            return Ok(None);
        }
        thread::sleep(Duration::from_millis(2));
    }
}

/// Finds an installed program on `PATH`, or in the directories for daemons that a user's `PATH`
/// often lacks.
#[must_use]
pub fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let daemons = ["/usr/local/sbin", "/usr/sbin", "/usr/lib/frr"].map(PathBuf::from);
    std::env::split_paths(&path)
        .chain(daemons)
        .map(|dir| dir.join(name))
        .find(|file| file.is_file())
}

/// Runs a program outside any host. Returns its exit status, standard output and standard error.
///
/// # Errors
/// The program cannot be started, or is killed after `timeout`.
pub fn local_output<S: AsRef<OsStr>>(
    program: &Path,
    args: &[S],
    timeout: Duration,
) -> Result<(ExitStatus, String, String)> {
    let mut command = Command::new(program);
    command
        .args(args)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    wait_with_output(
        command
            .spawn()
            .with_context(|| format!("starting {}", program.display()))?,
        timeout,
    )
}

/// A process on a host. Dropping it kills the process and its descendants.
#[derive(Debug)]
pub struct Process {
    child: Child,
    label: String,
}

impl Process {
    /// The process ID.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal to the process, but not to its descendants.
    ///
    /// # Errors
    /// The process has exited.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        kill(pid(self.child.id())?, signal).with_context(|| format!("{signal} to {}", self.label))
    }

    /// The ID of hamesh's daemon, if this process is its supervisor.
    ///
    /// # Errors
    /// No daemon is running.
    pub fn daemon_id(&self) -> Result<u32> {
        self.daemon_ids()
            .pop()
            .with_context(|| format!("{} has no daemon", self.label))
    }

    /// Sends a signal to hamesh's daemon, but not to its supervisor.
    ///
    /// # Errors
    /// No daemon is running.
    pub fn signal_daemon(&self, signal: Signal) -> Result<()> {
        kill(pid(self.daemon_id()?)?, signal)
            .with_context(|| format!("{signal} to the daemon of {}", self.label))
    }

    /// Sends a signal to hamesh's supervisor and daemon, but not to their scripts. Use it for
    /// SIGSTOP and SIGCONT.
    ///
    /// # Errors
    /// The supervisor has exited.
    pub fn signal_hamesh(&self, signal: Signal) -> Result<()> {
        self.signal(signal)?;
        for id in self.daemon_ids() {
            // The daemon may be between two runs.
            kill(pid(id)?, signal).ok();
        }
        Ok(())
    }

    /// There are two during a restart in place. A daemon that has just started is still named after
    /// `/proc/self/exe`.
    fn daemon_ids(&self) -> Vec<u32> {
        let name = |id: &u32| fs::read_to_string(format!("/proc/{id}/comm")).unwrap_or_default();
        descendants(self.id())
            .into_iter()
            .filter(|id| ["hamesh-daemon", "exe"].contains(&name(id).trim()))
            .collect()
    }

    /// Sends a signal to the process and its descendants, parents first.
    ///
    /// # Errors
    /// The process has exited.
    pub fn signal_all(&self, signal: Signal) -> Result<()> {
        let process_tree = descendants(self.child.id());
        self.signal(signal)?;
        for id in process_tree {
            // A child may already have exited together with its parent.
            if let Err(error) = kill(pid(id)?, signal)
                && error != nix::Error::ESRCH
            {
                return Err(error)
                    .with_context(|| format!("{signal} to a child of {}", self.label));
            }
        }
        Ok(())
    }

    /// Waits for the process to exit. Returns `None` if it is still running after `timeout`.
    ///
    /// # Errors
    /// waitpid(2) fails.
    pub fn wait(&mut self, timeout: Duration) -> Result<Option<ExitStatus>> {
        wait(&mut self.child, timeout)
    }

    /// The state in `/proc/PID/stat`: `T` if stopped, and `Z` or `None` after the exit.
    #[must_use]
    pub fn state(&self) -> Option<char> {
        Some(stat(self.child.id())?.0)
    }

    /// The IDs of the process and its running descendants.
    pub(crate) fn process_tree(&self) -> Vec<u32> {
        let id = self.child.id();
        descendants(id).into_iter().chain([id]).collect()
    }

    /// Kills the process and its descendants and waits for the process.
    ///
    /// # Errors
    /// The process does not exit within [`TIMEOUT`].
    pub fn kill(&mut self) -> Result<()> {
        if self.wait(Duration::ZERO)?.is_none() {
            // Stop them all first, or keepalived's child would notice its parent's death and remove
            // the VIPs.
            self.signal_all(Signal::SIGSTOP)?;
            let daemons = self.daemon_ids();
            self.signal_all(Signal::SIGKILL)?;
            if self.wait(TIMEOUT)?.is_none() {
                bail!("{} survived SIGKILL for {TIMEOUT:?}", self.label);
            }
            // A daemon keeps its sockets and locks until its last thread has exited.
            let has_exited = |id: &u32| {
                let threads = fs::read_dir(format!("/proc/{id}/task")).map_or(0, Iterator::count);
                threads <= 1 && stat(*id).is_none_or(|(state, _)| state == 'Z')
            };
            wait_until("the killed daemon to exit", || {
                daemons.iter().all(has_exited)
            })?;
        }
        Ok(())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Err(error) = self.kill() {
            eprintln!("lab: {error:#}");
        }
    }
}

fn pid(id: u32) -> Result<Pid> {
    Ok(Pid::from_raw(i32::try_from(id)?))
}

/// Returns the state and parent of a process (proc_pid_stat(5)). The name may contain spaces and
/// parentheses.
fn stat(id: u32) -> Option<(char, u32)> {
    let text = fs::read_to_string(format!("/proc/{id}/stat")).ok()?;
    let mut fields = text.rsplit_once(')')?.1.split_whitespace();
    Some((fields.next()?.chars().next()?, fields.next()?.parse().ok()?))
}

fn descendants(ancestor: u32) -> Vec<u32> {
    let listing = fs::read_dir("/proc").into_iter().flatten().flatten();
    let all: Vec<u32> = listing
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect();
    let parents: Vec<(u32, u32)> = all
        .into_iter()
        .filter_map(|id| Some((id, stat(id)?.1)))
        .collect();
    let mut process_tree = vec![ancestor];
    let mut next = 0;
    while let Some(&id) = process_tree.get(next) {
        process_tree.extend(
            parents
                .iter()
                .filter(|(_, parent)| *parent == id)
                .map(|(child, _)| *child),
        );
        next += 1;
    }
    process_tree.split_off(1)
}
