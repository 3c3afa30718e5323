//! The daemon's requests to the supervisor.
//!
//! The supervisor starts only the scripts, and opens only the files, that its own copy of the
//! configuration names. On a director, [`Request::LoadConfig`] and [`Request::WriteClusterFile`]
//! can replace that configuration, but only with a text whose scripts and files root has
//! [allowed](crate::host::allow_list).

use super::connection::{Reply, Updates};
use super::port::Port;
use hamesh_config::finding::Finding;
use hamesh_config::{ConfigSnapshot, FileEdit, MailConfig};
use hamesh_kernel::process::{Completion, FoundProcess, Job};
use hamesh_model::InstanceName;
use hamesh_model::event::Subject;
use hamesh_model::resource::{GetResources, PeerResources, PrepareMove, Survey, SurveyReplies};
use hamesh_model::resource_status::Statuses;
use hamesh_state::codec::FormatLevel;
use hamesh_state::command::Role;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

/// The first message on a connection. Any request can fail with an `io::Error`.
#[derive(Serialize, Deserialize)]
pub enum Request {
    /// Returns the parameters of the daemon.
    Start(Reply<Startup>),
    /// Passes a socket for the lease thread's [`Report`](super::Report)s. Each byte that follows on
    /// the connection wakes the supervisor. During a restart in place, the supervisor first ends
    /// the previous daemon.
    Reports(Reply<OwnedFd>),
    /// Starts notifications and initializes the tracked files. The connection then carries notices.
    Notifications(Reply<()>),
    /// Sends the failed notify scripts, at once and after each change.
    FollowScripts(Updates<ScriptFailures>),
    /// Waits for a notification that is to be sent by mail, and returns it with the mail settings.
    NextMail(Reply<(MailConfig, Mail)>),
    /// Passes a pipe for the heartbeats which show that Raft and the mesh are making progress.
    Heartbeats(Reply<OwnedFd>),
    /// The node participates in the cluster, or has stopped waiting for a quorum.
    Ready(Reply<()>),
    /// The daemon has begun to stop.
    Stopping(Reply<()>),
    /// The daemon is about to exit with this error.
    Failed(String, Reply<()>),
    /// Reads the configuration. [`ReloadStep`]s may follow.
    LoadConfig {
        /// Replaces the contents of `cluster.toml`.
        cluster_text: Option<String>,
        reply: Reply<LoadReply>,
    },
    /// Returns a configuration file whose last change is not in effect.
    FindEditedFile(Reply<Option<EditedFile>>),
    /// Fails unless `cluster.toml` may be replaced.
    CheckClusterFile(Reply<()>),
    /// Replaces `cluster.toml`.
    WriteClusterFile {
        /// The new contents.
        text: String,
        /// Whether to save the previous file beside it.
        keeps_copy: bool,
        reply: Reply<()>,
    },
    /// Runs a configured script.
    Run(Job, Reply<Completion>),
    /// Returns the result of [`find_processes`](hamesh_kernel::process::find_processes).
    FindProcesses {
        /// The name of the processes.
        name: String,
        /// The process IDs to read, or `None` for all.
        among: Option<Vec<u32>>,
        reply: Reply<Vec<FoundProcess>>,
    },
    /// Returns whether keepalived runs in this network namespace.
    FindKeepalived(Reply<bool>),
    /// Concerns the resources of this node's VIPs.
    Resources(ResourceRequest),
    /// Passes a read-only descriptor for a configured file.
    OpenFile(PathBuf, Reply<OwnedFd>),
    /// Passes a descriptor for `node.watchdog`, which starts its timer.
    OpenWatchdog(Reply<OwnedFd>),
    /// Passes the gate's [`OwnerSocket`](hamesh_gate::OwnerSocket). Fails with `ENOENT` if the
    /// supervisor has none.
    GateSocket(Reply<OwnedFd>),
    /// Passes a listener for `admin.socket`. The socket is removed when the connection is closed.
    BindAdminSocket(Reply<OwnedFd>),
    /// Passes a socket that stays bound when the daemon exits, and that the next daemon receives
    /// too.
    BindPort(Port, Reply<OwnedFd>),
    /// Closes the supervisor's sockets for all ports other than these.
    RetainPorts(Vec<Port>, Reply<()>),
    /// Gives one of the daemon's threads real-time scheduling.
    Realtime {
        /// As returned by `gettid(2)`.
        thread: i32,
        /// For `SCHED_FIFO`.
        priority: i32,
        reply: Reply<()>,
    },
    /// Runs `hamesh config check` with the binary on disk, which must support this level.
    CheckUpgrade(FormatLevel, Reply<Option<FailedCheck>>),
    /// Makes the supervisor execute the binary on disk. The daemon then waits to be killed.
    RestartInPlace(Reply<()>),
}

/// A request about [resources](crate::host::resources).
#[derive(Serialize, Deserialize)]
pub enum ResourceRequest {
    /// Sends the statuses, at once and after each change.
    Follow(Updates<Statuses>),
    /// Stops all resources permanently, and replies when that is done.
    Stop(Reply<()>),
    /// Stops the resources that the files on disk have changed or removed, and replies when that is
    /// done.
    StopChanged(Reply<()>),
    /// Performs a step of an operator's move. Paused resources start again when the connection is
    /// closed, unless the VIP has moved.
    Move(PrepareMove, Reply<()>),
    /// Answers the query of another director.
    Query(GetResources, Reply<PeerResources>),
    /// Ends a survey that the status of `instance` has listed.
    Replies {
        instance: InstanceName,
        survey: Survey,
        replies: SurveyReplies,
        reply: Reply<()>,
    },
}

/// An operation on the configuration that [`Request::LoadConfig`] has read.
#[derive(Serialize, Deserialize)]
pub enum ReloadStep {
    /// Fails unless the new `admin.socket` can be bound.
    CheckAdminSocket(Reply<()>),
    /// Runs these tracking scripts once, and checks that the new resources are installed.
    Preflight(BTreeSet<String>, Reply<PrivilegedTests>),
    /// Opens the FIFOs of the new configuration. This is the last step that can fail.
    Prepare(Reply<()>),
    /// Puts the new configuration into effect.
    Commit(Reply<()>),
}

/// For each instance and sync group, a notify script that has failed for MASTER since the last
/// transition or reload.
pub type ScriptFailures = BTreeMap<Subject, ScriptFailure>;

/// A notify script that could not run, or has exited with an error.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScriptFailure {
    /// The program without its arguments, which can be secrets.
    pub program: String,
    /// The exit status, or the reason why it could not run.
    pub cause: String,
    /// Whether a script of a `keepalived.conf` has run and failed. Many exit with any status.
    pub is_ignored_by_keepalived: bool,
}

/// A notification by mail.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mail {
    /// Starts with the configured prefix.
    pub subject: String,
    /// Plain text.
    pub body: String,
}

/// The reply to [`Request::LoadConfig`].
pub type LoadReply = Result<ConfigSnapshot, NotAllowed>;

/// The refusal of a text that names commands or files which root on this host has not allowed.
///
/// The message omits them, because it appears in the status, and their arguments can be secrets.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
#[error("it names commands or files that root has not allowed on this host")]
pub struct NotAllowed {
    /// The items, each on an indented line that begins with a line break.
    pub listing: String,
}

/// The reply to [`Request::Start`].
#[derive(Serialize, Deserialize)]
pub struct Startup {
    /// Determines the daemon's capabilities.
    pub role: Role,
    /// The value of `node.data_dir`.
    pub data_dir: OsString,
    /// The directory of the lease record.
    pub runtime_dir: OsString,
    /// The configuration to run. After a crash, this is the one that was in effect.
    pub config: ConfigSnapshot,
    /// How the previous daemon of this supervisor has failed, unless it ran its shutdown sequence.
    pub previous_failure: Option<DaemonFailure>,
}

/// The way in which a daemon has ended without its shutdown sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DaemonFailure {
    Crashed,
    /// The supervisor has killed it, because its heartbeats had stopped.
    Hung,
}

/// The reply to [`ReloadStep::Preflight`]. A test that takes too long has no entry.
#[derive(Default, Serialize, Deserialize)]
pub struct PrivilegedTests {
    /// The outcome of each tracking script, by name.
    pub scripts: BTreeMap<String, Result<(), String>>,
    /// Why a new resource could not start, by the name of its instance.
    pub resource_faults: BTreeMap<String, String>,
    /// The findings about scripts that the new configuration introduces.
    pub findings: Vec<Finding>,
}

/// The reply to [`Request::FindEditedFile`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum EditedFile {
    /// A file of the configuration in effect has changed since it was read.
    NotReloaded(FileEdit),
    /// A file of keepalived has changed, but the node no longer reads it.
    Ignored(PathBuf),
}

/// The reply to [`Request::CheckUpgrade`] if `hamesh config check` has failed.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
pub enum FailedCheck {
    /// The binary does not support the format level. Its message quotes no file.
    #[error("{0}")]
    FormatRefused(String),
    /// Any other failure. `stderr` can quote the configuration.
    #[error("`hamesh config check` failed ({status}): {stderr}")]
    Other { status: String, stderr: String },
}
