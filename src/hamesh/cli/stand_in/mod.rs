//! `hamesh stand-in`: the commands behind `keepalived.service` on a migrated host.
//!
//! The unit is active exactly while this node is in service. Its main process only represents the
//! daemon, which keeps running and voting while the unit is stopped. A marker in the data directory
//! carries that state across restarts of hamesh.
//!
//! For the site's monitoring, the main process also writes keepalived's `dumps` and its `log`.

mod binary;
mod dump_formats;
mod dumps;
mod log;
mod signals;

use super::client::Client;
use super::exit::{ErrorCode, Failure};
use super::upgrade;
use crate::setup::dump_files::DumpFiles;
use crate::setup::files::{self, NODE_FILE};
use crate::setup::stand_in::{PID_FILE, remove_runtime_files};
use crate::setup::systemd::{self, HAMESH, KEEPALIVED};
use binary::{InstalledBinary, without_replacement};
use hamesh_admin::api::command::AdminCommand;
use hamesh_admin::status::catalogue;
use hamesh_config::AdminConfig;
use hamesh_node::host::keepalived::{IGNORED_EDIT_ADVICE, find_ignored_edit};
use hamesh_process::daemon::data_dir::DataDir;
use hamesh_process::supervisor::report_ready;
use std::ffi::CStr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, process, thread};

/// The name by which scripts find the main process.
const PROCESS_NAME: &CStr = c"keepalived";
/// How often the main process checks that hamesh still runs, and with which binary.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The exit code of the main process once hamesh has stopped. Any other exit takes the node out of
/// service.
const HAMESH_GONE: ErrorCode = ErrorCode::DaemonUnreachable;

#[derive(clap::Subcommand)]
pub enum StandInCommand {
    /// The main process: loads the configuration, and puts the node into service.
    Run,
    /// The main process after an upgrade. The previous version runs this, so its arguments must stay.
    Continue {
        /// Only tests that it could start.
        #[arg(long)]
        test: bool,
    },
    /// Reloads the configuration.
    Reload,
    /// Takes the node out of service after the main process has ended.
    Stopped,
    /// Starts the unit after hamesh has started, unless the node is out of service.
    Resume,
}

impl StandInCommand {
    pub fn run(self) -> Result<(), Failure> {
        // `systemctl kill` signals all of these commands. Later threads inherit the mask.
        signals::block()?;

        let node = Node::load()?;
        match self {
            Self::Run => run(&node),
            Self::Continue { test: true } => Ok(()),
            Self::Continue { test: false } => continue_running(&node),
            Self::Reload => reload(&node),
            Self::Stopped => on_stopped(&node),
            Self::Resume if node.is_in_service()? => Ok(KEEPALIVED.start_later()?),
            Self::Resume => Ok(()),
        }
    }
}

/// The local node.
pub struct Node {
    admin: AdminConfig,
    client: Client,
    data_dir: PathBuf,
}

impl Node {
    pub fn load() -> Result<Self, Failure> {
        let (node, admin) = hamesh_config::load_node_settings(NODE_FILE.as_ref())?;
        Ok(Self {
            client: Client::new(admin.socket.clone()).wait_for_startup(),
            admin,
            data_dir: node.data_dir,
        })
    }

    fn is_in_service(&self) -> Result<bool, Failure> {
        DataDir::enter(&self.data_dir, |data_dir| Ok(data_dir.is_in_service()))
    }

    /// Puts the node into service.
    pub fn enter_service(&self) -> Result<(), Failure> {
        self.set_in_service(true, None)
    }

    /// Changes the state of the running daemon, if there is one, and of the next ones. The history
    /// names the `cause` instead of a command.
    fn set_in_service(&self, in_service: bool, cause: Option<String>) -> Result<(), Failure> {
        let command = AdminCommand::SetInService { in_service, cause };
        let first_attempt = self.client.execute(&command);
        DataDir::enter(&self.data_dir, |data_dir| {
            data_dir.set_in_service(in_service)
        })?;

        // A daemon that was just starting may have read the previous marker.
        let result = first_attempt.or_else(|_| self.client.execute(&command));
        match result {
            Err(failure) if failure.code() == HAMESH_GONE && HAMESH.is_stopped() => Ok(()),
            result => result,
        }
    }
}

/// Puts the node into service, and represents the daemon.
fn run(node: &Node) -> Result<(), Failure> {
    rustix::thread::set_name(PROCESS_NAME)?;
    let binary = InstalledBinary::locate()?;
    remove_runtime_files(&dump_files());

    // Like any start, this accepts a file that causes FAULT. A role restarts the unit on every
    // host, and a failed unit is out of service, so the start must succeed if it can.
    if let Err(failure) = upgrade::reload(&node.client, &AdminCommand::ForceReload) {
        if node.client.summary().is_err() {
            return Err(failure);
        }
        failure.print();
        eprintln!("warning: the node returns to service with its previous configuration");
    }
    start_log(node, log::CurrentStates::New);
    node.enter_service()?;

    if let Err(failure) = ensure_no_ignored_edit() {
        failure.print();
    }

    handle_signals(node)?;
    files::write(PID_FILE.as_ref(), &format!("{}\n", process::id()))?;
    report_ready()?;

    Err(wait_until_hamesh_stops(binary))
}

/// Represents the daemon in place of the previous version.
fn continue_running(node: &Node) -> Result<(), Failure> {
    rustix::thread::set_name(PROCESS_NAME)?;
    let binary = InstalledBinary::locate()?;

    handle_signals(node)?;
    start_log(node, log::CurrentStates::Logged);
    Err(wait_until_hamesh_stops(binary))
}

fn start_log(node: &Node, current: log::CurrentStates) {
    if let Err(error) = log::start(&node.admin, &node.client, current) {
        eprintln!("warning: transitions will not be logged here: {error:#}");
    }
}

/// Starts the threads that write the dumps and reload.
fn handle_signals(node: &Node) -> Result<(), Failure> {
    let dump_requests = signals::DumpRequests::open()?;
    let socket = node.admin.socket.clone();

    thread::spawn(move || dumps::serve(dump_requests, socket, dump_files));
    thread::spawn(reload_on_signal);
    Ok(())
}

fn reload(node: &Node) -> Result<(), Failure> {
    upgrade::reload(&node.client, &AdminCommand::Reload)?;
    ensure_no_ignored_edit()
}

/// Fails if the operator has edited a `keepalived.conf` that this node no longer reads.
fn ensure_no_ignored_edit() -> Result<(), Failure> {
    let config = hamesh_config::load(NODE_FILE.as_ref())?;
    match find_ignored_edit(NODE_FILE.as_ref(), &config) {
        Some(file) => {
            let failure = Failure::refused(catalogue::edit_ignored(&file));
            Err(failure.with_advice(IGNORED_EDIT_ADVICE))
        }
        None => Ok(()),
    }
}

fn reload_on_signal() {
    while signals::wait_for_hangup().is_ok() {
        if let Err(failure) = without_replacement(|| reload(&Node::load()?)) {
            failure.print();
        }
    }
}

/// Locates the dumps. All commands of the unit have the same environment.
fn dump_files() -> DumpFiles {
    DumpFiles::of_stand_in(Some(process::id()))
}

/// Returns once `hamesh.service` is inactive. A crash or a restart of it does not count.
fn wait_until_hamesh_stops(mut binary: InstalledBinary) -> Failure {
    while !HAMESH.is_stopped() {
        thread::sleep(POLL_INTERVAL);

        if let Some(pid) = HAMESH.main_pid() {
            let process = Path::new("/proc").join(pid.to_string());
            while process.exists() {
                binary.follow(pid);
                thread::sleep(POLL_INTERVAL);
            }
        }
    }

    Failure::new(HAMESH_GONE, "hamesh.service has stopped")
}

fn on_stopped(node: &Node) -> Result<(), Failure> {
    remove_runtime_files(&dump_files());

    // See systemd.exec(5) for these variables. The status is an exit code, or the name of a signal.
    let variable = |name| env::var(name).unwrap_or_default();
    let status = variable("EXIT_STATUS");
    if status.parse() == Ok(HAMESH_GONE as u8) {
        return Ok(());
    }

    // SIGTERM counts as a success, whether systemd or `killall` has sent it.
    let is_requested = variable("SERVICE_RESULT") == "success" && KEEPALIVED.has_job();
    let cause = if is_requested {
        systemd::is_shutting_down().then(|| "the host is shutting down".to_owned())
    } else if matches!(&*variable("EXIT_CODE"), "killed" | "dumped") {
        Some(format!("its process was killed by the signal {status}"))
    } else {
        Some("its process has failed (see `journalctl -u keepalived`)".to_owned())
    };

    node.set_in_service(false, cause)
}
