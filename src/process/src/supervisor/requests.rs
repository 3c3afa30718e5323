//! Serves the requests of one daemon.
//!
//! Each [`Request`] arrives on a connection of its own, and is handled by a task of its own. Work
//! that can block runs on tokio's blocking threads, so that it never delays the main loop.

use super::revisions::{self, Revision};
use super::state::{LoadedConfig, State};
use super::{files, resource_requests, systemd, upgrade};
use futures_util::future::join_all;
use hamesh_admin::assessment::{Outcome, PREFLIGHT_TIMEOUT};
use hamesh_balancer::ServiceChange;
use hamesh_config::{Config, ConfigSnapshot};
use hamesh_kernel::process::{Completion, Job, Output};
use hamesh_kernel::realtime::{self, LEASE_THREAD_PRIORITY};
use hamesh_kernel::thread::lock;
use hamesh_kernel::{memory, process};
use hamesh_node::host::keepalived::{self, find_ignored_edit};
use hamesh_node::host::notify::{Fifo, FinishReason, Notice, open_fifos};
use hamesh_node::host::privsep::{
    Connection, DaemonFailure, EditedFile, HeartbeatReader, Listener, LoadReply, MAX_REQUEST_BYTES,
    NotAllowed, PrivilegedTests, ReloadStep, Reply, ReportReader, Request, Startup,
};
use hamesh_node::host::resources::find_start_error;
use hamesh_state::command::Role;
use hamesh_trust::trusted_path;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::{Mutex, Notify};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;

/// The size limit for a [`Notice`]. Thousands can wait for their scripts or their mail.
const MAX_NOTICE_BYTES: u32 = 64 << 10;

/// Held while a text of the daemon is parsed, which can take 200 times its size in memory.
static PARSER: Mutex<()> = Mutex::const_new(());

/// The context of one daemon's requests.
pub struct Server {
    pub state: Arc<State>,
    /// The process ID of the daemon.
    pub daemon_id: u32,
    /// The daemon that this one replaces in a restart in place.
    pub predecessor: Arc<upgrade::Predecessor>,
    /// Whether the previous daemon was killed as hung.
    pub follows_hang: bool,
    /// Wakes the main loop when the daemon requests a restart in place.
    pub restart_requested: Notify,
}

impl Server {
    /// Accepts and serves the daemon's connections.
    ///
    /// Dropping the future cancels all requests, which kills their scripts.
    pub async fn run(self: Arc<Self>, listener: Listener) -> ! {
        let mut handlers = JoinSet::new();
        let mut is_accepting = true;
        loop {
            tokio::select! {
                accepted = listener.accept(), if is_accepting => match accepted {
                    Ok(connection) => {
                        handlers.spawn(self.clone().serve(connection));
                    }
                    Err(error) if error.raw_os_error() == Some(libc::EMFILE) => {
                        tracing::error!(%error, "request of the daemon dropped");
                    }
                    // Normally `UnexpectedEof`: the daemon has exited. Any other error is treated
                    // as equally final. The requests in progress continue.
                    Err(_) => is_accepting = false,
                },
                Some(_) = handlers.join_next() => {}
                else => std::future::pending().await,
            }
        }
    }

    /// Serves one request.
    ///
    /// An error only ends this request, and [`Self::run`] discards it. Causes include a closed
    /// connection, a malformed message, and a reload of an invalid configuration.
    ///
    /// Some requests last as long as the daemon. Each arm therefore fetches the configuration only
    /// if it needs it, so that a replaced configuration does not stay in memory.
    async fn serve(self: Arc<Self>, mut connection: Connection) -> io::Result<()> {
        let state = &self.state;

        match connection.receive_up_to(MAX_REQUEST_BYTES).await? {
            Request::Start(reply) => {
                release_memory_after(connection.reply(reply, Ok(self.startup()))).await
            }
            Request::Reports(reply) => self.serve_reports(connection, reply).await,
            Request::Notifications(reply) => self.serve_notices(connection, reply).await,
            Request::FollowScripts(updates) => {
                let failures = state.script_failures.subscribe();
                connection.send_updates(updates, failures).await
            }
            Request::NextMail(reply) => tokio::select! {
                Some(mail) = state.next_mail() => connection.reply(reply, Ok(mail)).await,
                () = connection.closed() => Ok(()),
            },
            Request::Heartbeats(reply) => self.serve_heartbeats(connection, reply).await,

            Request::Ready(reply) => {
                lock(&state.monitor).on_ready();
                reply_blocking(connection, reply, systemd::report_ready).await
            }
            Request::Stopping(reply) => {
                let stop_limit = state.resources.stop_limit();
                reply_blocking(connection, reply, move || {
                    systemd::report_stopping(stop_limit)
                })
                .await
            }
            Request::Failed(error, reply) => {
                reply_blocking(connection, reply, move || systemd::report_failure(&error)).await
            }

            Request::LoadConfig {
                cluster_text,
                reply,
            } => release_memory_after(self.serve_reload(connection, reply, cluster_text)).await,
            Request::FindEditedFile(reply) => self.serve_edited_file(connection, reply).await,
            Request::CheckClusterFile(reply) => {
                let config = state.config();
                let check = move || files::find_writable_cluster_file(&config).map(drop);
                reply_blocking(connection, reply, check).await
            }
            Request::WriteClusterFile {
                text,
                keeps_copy,
                reply,
            } => {
                let result = release_memory_after(self.store_revision(text, keeps_copy)).await;
                connection.reply(reply, result).await
            }

            Request::Run(job, reply) => self.serve_script(connection, reply, &job).await,
            Request::FindProcesses { name, among, reply } => {
                let find = move || process::find_processes(&name, among.as_deref());
                reply_blocking(connection, reply, find).await
            }
            Request::FindKeepalived(reply) => {
                reply_blocking(connection, reply, || {
                    Ok(keepalived::is_running_in_this_namespace())
                })
                .await
            }

            Request::Resources(request) => {
                resource_requests::serve(state, connection, request).await
            }

            Request::OpenFile(path, reply) => {
                let permission = state.authorize_file(&path);
                let open = move || permission.and_then(|()| files::open_for_daemon(&path));
                reply_with_file(connection, reply, open).await
            }
            Request::OpenWatchdog(reply) => {
                let config = state.config();
                reply_with_file(connection, reply, move || open_watchdog(&config)).await
            }
            Request::GateSocket(reply) => {
                let copy = match &state.gate_socket {
                    Some(socket) => socket.copy_descriptor(),
                    None => Err(io::Error::from_raw_os_error(libc::ENOENT)),
                };
                connection.reply_with_descriptor(reply, copy).await
            }

            Request::BindAdminSocket(reply) => self.serve_admin_socket(connection, reply).await,
            Request::BindPort(port, reply) => {
                let ports = state.ports.clone();
                let socket = blocking(move || ports.bind(port)).await;
                connection.reply_with_descriptor(reply, socket).await
            }
            Request::RetainPorts(needed, reply) => {
                let ports = state.ports.clone();
                spawn_blocking(move || ports.retain(&needed)).await?;
                connection.reply(reply, Ok(())).await
            }

            Request::Realtime {
                thread,
                priority,
                reply,
            } => {
                connection
                    .reply(reply, self.schedule_realtime(thread, priority))
                    .await
            }

            Request::CheckUpgrade(level, reply) => {
                connection
                    .reply(reply, upgrade::check(state, level).await)
                    .await
            }
            Request::RestartInPlace(reply) => {
                connection.reply(reply, Ok(())).await?;
                self.restart_requested.notify_one();
                Ok(())
            }
        }
    }

    /// The settings and the configuration with which the daemon starts.
    fn startup(&self) -> Startup {
        let config = self.state.config();
        let previous_failure = if self.follows_hang {
            Some(DaemonFailure::Hung)
        } else {
            // A daemon that stops or restarts in place ends the notification thread.
            self.state.notifier().map(|_| DaemonFailure::Crashed)
        };

        Startup {
            role: config.node.role,
            data_dir: config.node.data_dir.clone().into(),
            runtime_dir: config.admin.runtime_dir().into(),
            config: self.state.loaded().snapshot.clone(),
            previous_failure,
        }
    }

    /// Passes the socket for the lease thread's reports, and then serves its wake-ups.
    async fn serve_reports(
        &self,
        mut connection: Connection,
        reply: Reply<OwnedFd>,
    ) -> io::Result<()> {
        self.predecessor.end(&self.state).await;

        let inbox = &self.state.inbox;
        let (reader, daemon_end) = ReportReader::new()?;
        inbox.attach_reports(reader);
        connection
            .reply_with_descriptor(reply, Ok(daemon_end))
            .await?;

        inbox.forward_wakeups(connection.into_stream()).await
    }

    /// Passes the pipe for the heartbeats of the daemon's tokio runtime.
    async fn serve_heartbeats(
        &self,
        mut connection: Connection,
        reply: Reply<OwnedFd>,
    ) -> io::Result<()> {
        let (reader, daemon_end) = HeartbeatReader::new()?;
        self.state.inbox.attach_heartbeats(reader);
        connection
            .reply_with_descriptor(reply, Ok(daemon_end))
            .await
    }

    /// Replies with a configuration file whose last change is not in effect, if there is one.
    async fn serve_edited_file(
        &self,
        connection: Connection,
        reply: Reply<Option<EditedFile>>,
    ) -> io::Result<()> {
        let snapshot = self.state.loaded().snapshot.clone();
        let config = self.state.config();
        let node_file = self.state.node_file.clone();

        let find = move || {
            let cluster_file = config.cluster_file.as_ref().map(|file| &*file.path);
            Ok(match snapshot.find_edited_file(cluster_file) {
                Some(file) => Some(EditedFile::NotReloaded(file)),
                None => find_ignored_edit(&node_file, &config).map(EditedFile::Ignored),
            })
        };
        reply_blocking(connection, reply, find).await
    }

    /// Gives `thread` real-time scheduling, with at most the priority of the lease thread.
    fn schedule_realtime(&self, thread: i32, priority: i32) -> io::Result<()> {
        // This path exists only if the thread belongs to the daemon.
        let task = format!("/proc/{}/task/{thread}", self.daemon_id);
        Path::new(&task).metadata()?;

        realtime::schedule(thread, priority.min(LEASE_THREAD_PRIORITY))
    }

    /// Runs a configured script. The daemon can kill it by closing `connection`.
    async fn serve_script(
        &self,
        mut connection: Connection,
        reply: Reply<Completion>,
        job: &Job,
    ) -> io::Result<()> {
        if let Err(error) = self.state.authorize_command(&job.command) {
            tracing::error!(
                command = %job.command,
                "the daemon requested a script that is not configured"
            );
            return connection.reply(reply, Err(error)).await;
        }

        tokio::select! {
            biased;
            () = connection.closed() => Ok(()),
            completion = process::run(job) => connection.reply(reply, Ok(completion)).await,
        }
    }

    /// Binds the admin socket for the daemon, and removes it when the daemon closes `connection`.
    async fn serve_admin_socket(
        &self,
        mut connection: Connection,
        reply: Reply<OwnedFd>,
    ) -> io::Result<()> {
        let path = self.state.config().admin.socket.clone();
        // Dropping the guard removes the socket file, so it must live until this function returns.
        let (listener, _file_guard) = match blocking(move || files::bind_admin_socket(&path)).await
        {
            Ok(bound) => bound,
            Err(error) => return connection.reply_with_descriptor(reply, Err(error)).await,
        };

        connection
            .reply_with_descriptor(reply, Ok(listener.into()))
            .await?;
        connection.closed().await;
        Ok(())
    }

    /// Starts the notification thread, and forwards the daemon's notices to it.
    async fn serve_notices(&self, mut connection: Connection, reply: Reply<()>) -> io::Result<()> {
        let state = &self.state;

        // After a crash, the thread is still running, and the tracked files keep their values.
        if state.notifier().is_none() && state.config().node.role == Role::Director {
            let config = state.config();
            spawn_blocking(move || files::initialize_tracked_files(&config, None)).await?;
        }
        connection
            .reply(reply, state.start_notifier().await)
            .await?;

        loop {
            match connection.receive_up_to(MAX_NOTICE_BYTES).await? {
                Notice::Event(event) => state.notify(event),
                Notice::Service(change) => self.notify_service_change(change).await,
                Notice::Finish { is_stopped, reply } => {
                    let reason = if is_stopped {
                        FinishReason::Stop
                    } else {
                        FinishReason::Restart
                    };
                    state.finish_notifier(reason).await;
                    return connection.reply(reply, Ok(())).await;
                }
            }
        }
    }

    /// Notifies a change of a service. If its script is not configured, only the script
    /// is left out.
    async fn notify_service_change(&self, mut change: ServiceChange) {
        if let Some(command) = &change.script
            && self.state.authorize_command(command).is_err()
        {
            tracing::error!(%command, "the daemon requested a script that is not configured");
            change.script = None;
        }

        if let Some(notifier) = self.state.notifier() {
            notifier.send_service_change(change).await;
        }
    }

    /// Loads the configuration, sends its snapshot to the daemon, and serves the steps that follow.
    async fn serve_reload(
        &self,
        mut connection: Connection,
        reply: Reply<LoadReply>,
        cluster_text: Option<String>,
    ) -> io::Result<()> {
        let exclusive = PARSER.lock().await;
        let running = self.state.loaded();
        let revision = match self.admit_revision(cluster_text).await {
            Ok(Ok(revision)) => revision,
            Ok(Err(refusal)) => return connection.reply(reply, Ok(LoadReply::Err(refusal))).await,
            Err(error) => return connection.reply(reply, Err(error)).await,
        };

        let snapshot = match &revision {
            Some(revision) => revision.snapshot.clone(),
            None => ConfigSnapshot::new(&self.state.node_file, None),
        };
        let load = {
            // Clones share their contents, so the load also fills the snapshot that is sent below.
            let snapshot = snapshot.clone();
            move || {
                // The daemon finds any errors in the snapshot again, and reports them.
                let valid_config = LoadedConfig::load(snapshot).ok();
                Ok(valid_config)
            }
        };
        let valid_config = match blocking(load).await {
            Ok(valid_config) => valid_config,
            Err(error) => return connection.reply(reply, Err(error)).await,
        };
        drop(exclusive);

        connection.reply(reply, Ok(LoadReply::Ok(snapshot))).await?;
        let loaded = valid_config.ok_or(ErrorKind::InvalidInput)?;

        self.serve_reload_steps(connection, running, loaded, revision)
            .await
    }

    async fn store_revision(&self, text: String, keeps_copy: bool) -> io::Result<()> {
        let _exclusive = PARSER.lock().await;
        let node_file = self.state.node_file.clone();
        let running = self.state.config();

        blocking(move || revisions::store(&node_file, &running, &text, keeps_copy)).await
    }

    /// Checks that the daemon may load `text`. The files on disk need no check, because root has
    /// written them.
    async fn admit_revision(
        &self,
        text: Option<String>,
    ) -> io::Result<Result<Option<Arc<Revision>>, NotAllowed>> {
        let Some(text) = text else {
            return Ok(Ok(None));
        };

        let node_file = self.state.node_file.clone();
        let running = self.state.config();
        let admitted = blocking(move || Revision::admit(&node_file, &running, &text)).await?;
        Ok(admitted.map(|revision| Some(Arc::new(revision))))
    }

    /// Performs each [`ReloadStep`] on `loaded`, until the daemon commits it
    /// or closes `connection`.
    async fn serve_reload_steps(
        &self,
        mut connection: Connection,
        previous: Arc<LoadedConfig>,
        loaded: LoadedConfig,
        revision: Option<Arc<Revision>>,
    ) -> io::Result<()> {
        let running = previous.config.clone();
        let mut fifos = Vec::new();
        loop {
            let config = loaded.config.clone();
            let step = connection.receive_up_to(MAX_REQUEST_BYTES).await?;
            let validity = self.check_still_valid(&previous, &loaded, revision.clone());
            if let Err(error) = validity.await {
                return match step {
                    ReloadStep::Preflight(_, reply) => connection.reply(reply, Err(error)).await,
                    ReloadStep::CheckAdminSocket(reply)
                    | ReloadStep::Prepare(reply)
                    | ReloadStep::Commit(reply) => connection.reply(reply, Err(error)).await,
                };
            }

            match step {
                ReloadStep::CheckAdminSocket(reply)
                    if config.admin.socket == running.admin.socket =>
                {
                    connection.reply(reply, Ok(())).await?;
                }
                ReloadStep::CheckAdminSocket(reply) => {
                    let bind = move || files::bind_admin_socket(&config.admin.socket).map(drop);
                    connection.reply(reply, blocking(bind).await).await?;
                }
                ReloadStep::Preflight(scripts, reply) => {
                    let tests = run_preflight(&previous, &loaded, &scripts).await;
                    connection.reply(reply, Ok(tests)).await?;
                }
                ReloadStep::Prepare(reply) => {
                    match prepare_commit(config, revision.clone()).await {
                        Ok(opened) => {
                            fifos = opened;
                            connection.reply(reply, Ok(())).await?;
                        }
                        Err(error) => connection.reply(reply, Err(error)).await?,
                    }
                }
                ReloadStep::Commit(reply) => {
                    if config.node.role == Role::Director {
                        spawn_blocking(move || {
                            files::initialize_tracked_files(&config, Some(&running));
                        })
                        .await?;
                    }

                    self.state.activate(loaded, fifos).await;
                    return connection.reply(reply, Ok(())).await;
                }
            }
        }
    }

    /// Fails if root may have revoked a script of `candidate`, which was loaded while `previous` was
    /// in effect. The daemon can delay the next step for as long as it likes.
    async fn check_still_valid(
        &self,
        previous: &Arc<LoadedConfig>,
        candidate: &LoadedConfig,
        revision: Option<Arc<Revision>>,
    ) -> io::Result<()> {
        let is_revision = revision.is_some();
        if let Some(revision) = revision {
            blocking(move || revision.check_allowed()?.map_err(io::Error::other)).await?;
        }

        // Even a reload that changes nothing revokes other contents that the files had before it.
        let current = self.state.loaded();
        let is_still_allowed = is_revision || candidate.has_same_contents(&current);
        let is_unchanged = is_still_allowed && previous.has_same_contents(&current);

        if Arc::ptr_eq(previous, &current) || is_unchanged {
            Ok(())
        } else {
            Err(io::Error::other(
                "another configuration has taken effect meanwhile; try again",
            ))
        }
    }
}

/// Performs the parts of a reload that can fail, and returns the open notify FIFOs of `config`.
async fn prepare_commit(
    config: Arc<Config>,
    revision: Option<Arc<Revision>>,
) -> io::Result<Vec<Fifo>> {
    blocking(move || {
        if let Some(revision) = revision {
            revision.prepare_rollback()?;
        }
        open_fifos(&config).map_err(io::Error::other)
    })
    .await
}

/// Performs the tests of the configuration `new` that need root. A witness has none.
async fn run_preflight(
    running: &LoadedConfig,
    new: &LoadedConfig,
    scripts: &BTreeSet<String>,
) -> PrivilegedTests {
    if new.config.node.role != Role::Director {
        return PrivilegedTests::default();
    }

    let programs = spawn_blocking({
        let [old_programs, programs] = [running, new].map(|it| it.programs.clone());
        let [running, new] = [running, new].map(|it| it.config.clone());
        move || PrivilegedTests {
            scripts: BTreeMap::new(),
            resource_faults: find_resource_faults(&running, &new),
            findings: programs.find_new_unrunnable(&old_programs),
        }
    });
    let (scripts, programs) = tokio::join!(
        run_track_scripts(&new.config, scripts),
        timeout(PREFLIGHT_TIMEOUT, programs)
    );

    let tests = programs.ok().and_then(Result::ok).unwrap_or_default();
    PrivilegedTests { scripts, ..tests }
}

/// Describes the resources that `new` adds on this node and that are not installed, by instance.
fn find_resource_faults(running: &Config, new: &Config) -> BTreeMap<String, String> {
    let mut faults = BTreeMap::new();
    for name in new.instances.keys() {
        let Some(instance) = new.local_instance(name) else {
            continue;
        };

        let old = running.local_instance(name);
        for resource in &instance.resources {
            let is_new = old.is_none_or(|old| !old.resources.contains(resource));
            if is_new && let Some(error) = find_start_error(&resource.agent) {
                let fault = format!("resource {} cannot start: {error}", resource.name);
                faults.insert(name.clone(), fault);
            }
        }
    }

    faults
}

/// Runs the named tracking scripts of `config` once, and returns the outcomes that arrive in time.
///
/// The policy is not consulted, because root has written or allowed every script of `config`.
async fn run_track_scripts(config: &Config, names: &BTreeSet<String>) -> BTreeMap<String, Outcome> {
    let mut runs = Vec::new();
    for (name, script) in &config.scripts {
        if names.contains(name) {
            let job = Job::new(script.command.clone(), script.timeout, Output::Capture);
            runs.push(async move {
                let completion = timeout(PREFLIGHT_TIMEOUT, process::run(&job)).await.ok()?;
                Some((name.clone(), completion.into_result()))
            });
        }
    }

    join_all(runs).await.into_iter().flatten().collect()
}

fn open_watchdog(config: &Config) -> io::Result<File> {
    let path = config.node.watchdog.as_ref().ok_or(ErrorKind::NotFound)?;
    let device = trusted_path::resolve_unwritable(path)?;
    File::options().write(true).open(device)
}

/// Awaits a request that copies or replaces the configuration, and then returns the freed memory to
/// the kernel.
async fn release_memory_after<T>(request: impl Future<Output = T>) -> T {
    let result = request.await;
    spawn_blocking(memory::release_unused);
    result
}

/// Runs `work` on a blocking thread, and replies with its result.
async fn reply_blocking<T: Serialize + Send + Sync + 'static>(
    mut connection: Connection,
    reply: Reply<T>,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<()> {
    let result = blocking(work).await;
    connection.reply(reply, result).await
}

/// Runs `open` on a blocking thread, and passes the file's descriptor to the daemon.
async fn reply_with_file(
    mut connection: Connection,
    reply: Reply<OwnedFd>,
    open: impl FnOnce() -> io::Result<File> + Send + 'static,
) -> io::Result<()> {
    let file = blocking(open).await;
    connection
        .reply_with_descriptor(reply, file.map(Into::into))
        .await
}

/// Runs `work` on a blocking thread, so that a slow disk or user database cannot delay the
/// supervisor's main loop.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(work).await?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::supervisor::monitor::Monitor;
    use crate::supervisor::ports::Ports;
    use hamesh_config::{Disk, ScriptCommand, locate_cluster_file};
    use hamesh_kernel::clock::lease_now;
    use hamesh_node::host::allow_list::AllowList;
    use hamesh_testing::TIMEOUT;
    use hamesh_testing::resolve_config;
    use serde::de::DeserializeOwned;
    use std::fs;
    use std::os::unix::fs::{chown, lchown, symlink};
    use std::os::unix::net::UnixStream;
    use std::path::PathBuf;

    #[test]
    fn missing_agent_is_a_fault_only_if_the_resource_is_new() {
        let vip = "[vip.web]\ninterface = 'eth0'\nvrid = 1\naddresses = ['10.7.0.1/24']\n";
        let old = resolve_config(vip);
        let new = resolve_config(&format!("{vip}resources = [{{ ocf = 'none:missing' }}]"));

        let faults = find_resource_faults(&old, &new);
        assert!(faults["web"].starts_with("resource missing cannot start"));
        assert_eq!(find_resource_faults(&new, &new), BTreeMap::new());
    }

    #[test]
    fn witness_cannot_make_the_supervisor_read_or_start_anything() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let node = "[node]\nname = 'w'\nrole = 'witness'\nlisten = '192.0.2.1:7112'\ncluster = 'c'\ndata_dir = '.'";
        let own = "[notify]\nfifo = [{ path = '/run/fifo', script = { command = ['/bin/cat'] } }]";
        let hostile = "[vip.web]\ninterface = 'eth0'\nvrid = 1\nversion = 2\naddresses = ['203.0.113.10/24']\n\
                       authentication = { pass_file = 'key' }";
        for (name, text) in [("hamesh.toml", node), ("c", own), ("key", "hunter2")] {
            fs::write(path(name), text).unwrap();
        }
        let settings = hamesh_config::load_node_settings(&path("hamesh.toml"))
            .unwrap()
            .0;
        fs::write(hamesh_config::witness_copy(&settings, own), hostile).unwrap();
        for text in [None, Some(hostile.to_owned())] {
            let loaded =
                LoadedConfig::load(ConfigSnapshot::new(&path("hamesh.toml"), text)).unwrap();
            assert_eq!(loaded.config.notify.fifos, []);
            let has_key = || {
                hamesh_state::codec::encode_unversioned(&loaded.snapshot)
                    .unwrap()
                    .windows(7)
                    .any(|bytes| bytes == b"hunter2")
            };
            assert!(!has_key());
            assert!(
                loaded
                    .snapshot
                    .load_unprivileged(Path::to_path_buf)
                    .unwrap()
                    .instances
                    .contains_key("web")
            );
            assert!(has_key(), "the text does not name the file");
        }
    }

    const VIP: &str = "[vip.web]\ninterface = 'eth0'\nvrid = 1\nversion = 2\n\
                       addresses = ['203.0.113.10/24']\n";

    /// A supervisor whose requests come from the test, in the position of a compromised daemon.
    struct Supervisor {
        dir: tempfile::TempDir,
        server: Arc<Server>,
    }

    impl Supervisor {
        /// `DIR` in `text`, and in each later text, stands for the directory of the files.
        fn start(text: &str) -> Self {
            let dir = tempfile::tempdir().unwrap();
            let node_file = dir.path().join("hamesh.toml");
            let node = "[node]\nname = 'lb1'\nlisten = '192.0.2.1:7112'\ncluster = 'cluster.toml'";
            let text = text.replace("DIR", dir.path().to_str().unwrap());
            fs::write(&node_file, node).unwrap();
            fs::write(dir.path().join("cluster.toml"), text).unwrap();

            let loaded = LoadedConfig::load(ConfigSnapshot::new(&node_file, None)).unwrap();
            let monitor = Monitor::new(lease_now(), false);
            let state = State::new(&node_file, loaded, monitor, None, Ports::default());
            let server = Arc::new(Server {
                state: Arc::new(state),
                daemon_id: std::process::id(),
                predecessor: Arc::default(),
                follows_hang: false,
                restart_requested: Notify::new(),
            });
            Self { dir, server }
        }

        fn path(&self, name: &str) -> PathBuf {
            self.dir.path().join(name)
        }

        fn expand(&self, text: &str) -> String {
            text.replace("DIR", self.dir.path().to_str().unwrap())
        }

        fn connect(&self) -> Connection {
            let (own, other) = UnixStream::pair().unwrap();
            tokio::spawn(self.server.clone().serve(Connection::new(other).unwrap()));
            Connection::new(own).unwrap()
        }

        async fn call<T: DeserializeOwned>(
            &self,
            request: impl FnOnce(Reply<T>) -> Request,
        ) -> io::Result<T> {
            self.connect().call(request).await
        }

        async fn open(&self, name: &str) -> io::Result<()> {
            let request = |reply| Request::OpenFile(self.path(name), reply);
            self.connect().call_for_descriptor(request).await
        }

        /// Puts `text`, or else the file, into effect.
        async fn reload(&self, text: Option<&str>) -> Result<(), NotAllowed> {
            let cluster_text = text.map(|text| self.expand(text));
            let mut connection = self.connect();
            let request = |reply| Request::LoadConfig {
                cluster_text,
                reply,
            };
            connection.call(request).await.unwrap()?;

            for step in [ReloadStep::Prepare, ReloadStep::Commit] {
                connection.call(step).await.unwrap();
            }
            Ok(())
        }

        async fn store(&self, text: &str) -> io::Result<()> {
            let text = self.expand(text);
            let keeps_copy = false;
            self.call(|reply| Request::WriteClusterFile {
                text,
                keeps_copy,
                reply,
            })
            .await
        }

        /// Installs `text` as a rollout does.
        async fn install(&self, text: &str) {
            self.reload(Some(text)).await.unwrap();
            self.store(text).await.unwrap();
        }

        /// Does what `hamesh config allow` does.
        fn allow(&self, text: &str) {
            let node_file = self.path("hamesh.toml");
            let cluster = locate_cluster_file(Disk, &node_file).unwrap().unwrap();
            let list = AllowList::new(&node_file, &cluster);
            let items = list.items_of(&self.expand(text)).unwrap();
            list.add(&list.find_new(items).unwrap()).unwrap();
        }
    }

    #[tokio::test]
    async fn compromised_daemon_gets_only_what_is_configured() {
        let supervisor =
            Supervisor::start("[notify]\nstartup = { command = ['touch', 'DIR/configured'] }");
        let touch = |file: &str| {
            let path = supervisor.path(file).display().to_string();
            let command = ScriptCommand::new(["touch".to_owned(), path]);
            let job = Job::new(command, TIMEOUT, Output::Discard);
            supervisor.call(|reply| Request::Run(job, reply))
        };

        let completion = touch("configured").await.unwrap();
        completion.into_result().unwrap();
        supervisor.open("cluster.toml").await.unwrap();

        let foreign_thread = |reply| Request::Realtime {
            thread: 1,
            priority: 1,
            reply,
        };
        for (result, expected) in [
            (touch("injected").await.map(drop), "the supervisor refused"),
            (
                supervisor.open("hamesh.toml").await,
                "the supervisor refused",
            ),
            (supervisor.call(foreign_thread).await, "No such file"),
        ] {
            let error = result.unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
        assert!(supervisor.path("configured").exists() && !supervisor.path("injected").exists());
    }

    #[tokio::test]
    async fn only_a_reload_that_changes_something_invalidates_a_candidate() {
        let supervisor = Supervisor::start(VIP);
        supervisor.install(VIP).await;

        let mut connection = supervisor.connect();
        let cluster_text = Some(format!("{VIP}priority = 7"));
        let request = |reply| Request::LoadConfig {
            cluster_text,
            reply,
        };
        let loaded = connection.call(request).await.unwrap();
        assert!(loaded.is_ok());

        supervisor.reload(None).await.unwrap();
        let step = ReloadStep::Prepare;
        connection.call(step).await.unwrap();

        supervisor.install(&format!("{VIP}priority = 8")).await;
        let error = connection.call(step).await.unwrap_err();
        assert!(error.to_string().contains("meanwhile"), "{error}");
    }

    #[tokio::test]
    async fn daemon_cannot_introduce_a_command_or_a_file() {
        let own = format!(
            "{VIP}track = [{{ file = 'DIR/tracked' }}]\n\
             resources = [{{ ocf = 'eip', parameters = {{ id = 'a' }} }}]\n\
             notify = {{ master = {{ command = ['true', 'a'], user = 'nobody' }} }}\n"
        );
        let supervisor = Supervisor::start(&own);
        fs::write(supervisor.path("secret"), "hunter2").unwrap();

        for text in [
            format!("{own}[track_script.new]\ncommand = ['true']"),
            own.replace("'true', 'a'", "'true', 'b'"),
            own.replace(", user = 'nobody'", ""),
            // This script would receive the name of the group as an argument.
            own.replace("master", "any"),
            own.replace("[{ ocf", "[{ unit = 'debug-shell.service' }, { ocf"),
            own.replace("id = 'a'", "id = '$(id)'"),
            own.replace("ocf = 'eip'", "ocf = 'eip', name = 'other'"),
            format!("{own}authentication = {{ pass_file = 'secret' }}"),
            own.replace("DIR/tracked", "DIR/secret"),
            // A file that may be read may not be written.
            format!("{own}[static.lb1]\nfiles = [{{ path = 'DIR/tracked', overwrite = true }}]"),
            // A director that joins later copies this file.
            format!("{own}[static.lb9]\nfiles = [{{ path = 'DIR/secret', overwrite = true }}]"),
            format!("{own}[notify]\nfifo = [{{ path = 'DIR/fifo' }}]"),
        ] {
            assert!(supervisor.reload(Some(&text)).await.is_err(), "{text}");
            let error = supervisor.store(&text).await.unwrap_err();
            assert!(error.to_string().contains("not allowed"), "{error}: {text}");
        }

        let file = fs::read_to_string(supervisor.path("cluster.toml")).unwrap();
        assert_eq!(file, supervisor.expand(&own));
        assert!(!supervisor.path("allowed.toml").exists());
    }

    #[tokio::test]
    async fn invalid_text_that_hides_a_command_is_not_stored() {
        let supervisor = Supervisor::start(VIP);
        for text in [
            "[notify]\nstartup = { command = ['true'] }\n]",
            "[notfy]\nstartup = { command = ['true'] }",
        ] {
            supervisor.store(text).await.unwrap_err();
        }
    }

    #[tokio::test]
    async fn allowed_script_and_its_rollback_need_no_further_approval() {
        let with_script = |name| format!("{VIP}[notify]\nshutdown = {{ command = ['{name}'] }}");
        let first = with_script("first");
        let second = with_script("second");
        let supervisor = Supervisor::start(&first);

        let reprioritised = first.replace("vrid = 1", "vrid = 1\npriority = 7");
        supervisor.install(&reprioritised).await;
        supervisor.reload(Some(&second)).await.unwrap_err();

        supervisor.allow(&second);
        for text in [&second, VIP, &first] {
            supervisor.install(text).await;
        }
    }

    #[tokio::test]
    async fn script_that_root_has_removed_cannot_return() {
        let with_script = format!("{VIP}[notify]\nshutdown = {{ command = ['true'] }}");
        let supervisor = Supervisor::start(&with_script);

        fs::write(supervisor.path("cluster.toml"), VIP).unwrap();
        supervisor.reload(None).await.unwrap();
        supervisor.reload(Some(&with_script)).await.unwrap_err();
    }

    #[tokio::test]
    async fn open_connection_does_not_outlast_a_revocation() {
        let with_script = format!("{VIP}[notify]\nshutdown = {{ command = ['true'] }}");
        let supervisor = Supervisor::start(VIP);
        let load = async |cluster_text| {
            let mut connection = supervisor.connect();
            let request = |reply| Request::LoadConfig {
                cluster_text,
                reply,
            };
            let reply = connection.call(request).await.unwrap();
            assert!(reply.is_ok());
            connection
        };

        supervisor.allow(&with_script);
        let mut revision = load(Some(with_script.clone())).await;
        fs::remove_file(supervisor.path("allowed.toml")).unwrap();
        revision.call(ReloadStep::Commit).await.unwrap_err();

        fs::write(supervisor.path("cluster.toml"), &with_script).unwrap();
        let mut old_file = load(None).await;
        fs::write(supervisor.path("cluster.toml"), VIP).unwrap();
        supervisor.reload(None).await.unwrap();
        old_file.call(ReloadStep::Commit).await.unwrap_err();
    }

    #[tokio::test]
    async fn oversized_request_is_not_read() {
        let supervisor = Supervisor::start(VIP);
        let request = |reply| Request::Failed("x".repeat(MAX_REQUEST_BYTES as usize), reply);

        let error = supervisor.call(request).await.unwrap_err();
        let kinds = [ErrorKind::BrokenPipe, ErrorKind::ConnectionReset];
        assert!(kinds.contains(&error.kind()), "{error}");
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn configured_file_is_not_opened_through_the_daemons_link_as_root() {
        let supervisor = Supervisor::start(&format!("{VIP}track = [{{ file = 'DIR/data/file' }}]"));
        let (daemon, _) = trusted_path::daemon_ids();
        fs::create_dir(supervisor.path("data")).unwrap();
        chown(supervisor.path("data"), Some(daemon.as_raw()), None).unwrap();
        symlink("../hamesh.toml", supervisor.path("data/file")).unwrap();

        let error = supervisor.open("data/file").await.unwrap_err();
        assert!(error.to_string().contains("does not trust"), "{error}");
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn tracked_file_shows_no_other_file_as_root() {
        let supervisor = Supervisor::start(&format!("{VIP}track = [{{ file = 'DIR/app/file' }}]"));
        let path = |name| supervisor.path(name);
        let open = || supervisor.open("app/file");
        let give_to_user = |name| lchown(path(name), Some(4321), None).unwrap();

        fs::create_dir(path("app")).unwrap();
        fs::write(path("target"), "1").unwrap();
        symlink("../target", path("app/file")).unwrap();
        give_to_user("app");
        give_to_user("app/file");
        let error = open().await.unwrap_err();
        assert!(error.to_string().contains("does not follow"), "{error}");

        give_to_user("target");
        open().await.unwrap();
    }
}
