//! Serves the requests of one daemon.

use super::state::{LoadedConfig, State};
use super::{files, systemd, upgrade};
use crate::admin::rollout::{Outcome, REHEARSAL_TIMEOUT};
use crate::host::notify::{Notice, ServiceChange, open_fifos};
use crate::host::privsep::{Connection, Listener, ReloadStep, Request, Startup};
use futures_util::future::join_all;
use hamesh_config::{Config, ConfigSnapshot};
use hamesh_gate::lease_now;
use hamesh_kernel::files::open_regular;
use hamesh_kernel::process::{Job, Output};
use hamesh_kernel::realtime::{self, LEASE_THREAD_PRIORITY};
use hamesh_kernel::thread::lock;
use hamesh_kernel::{memory, process};
use hamesh_state::command::Role;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use tokio::sync::Notify;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;

/// The context of one daemon's requests.
pub struct Server {
    pub state: Arc<State>,
    pub daemon_id: u32,
    pub predecessor: Arc<upgrade::Predecessor>,
    pub restart_requested: Notify,
}

impl Server {
    /// Never returns. Dropping the future cancels all requests, which kills their scripts.
    pub async fn run(self: Arc<Self>, listener: Listener) {
        let mut handlers = JoinSet::new();
        let mut is_open = true;
        loop {
            tokio::select! {
                accepted = listener.accept(), if is_open => match accepted {
                    Ok(connection) => {
                        handlers.spawn(self.clone().serve(connection));
                    }
                    Err(error) if error.raw_os_error() == Some(libc::EMFILE) => {
                        tracing::error!(%error, "request of the daemon dropped");
                    }
                    Err(_) => is_open = false,
                },
                Some(_) = handlers.join_next() => {}
                else => std::future::pending().await,
            }
        }
    }

    /// An error means that the daemon has closed the connection.
    async fn serve(self: Arc<Self>, mut connection: Connection) -> io::Result<()> {
        // Some requests last as long as the daemon, so they must not keep a configuration in
        // memory.
        let state = &self.state;
        match connection.receive().await? {
            Request::Start => {
                let config = state.config();
                let startup = Startup {
                    role: config.node.role,
                    data_dir: config.node.data_dir.clone().into(),
                    runtime_dir: config.admin.runtime_dir().into(),
                    config: state.loaded().snapshot.clone(),
                    follows_crash: state.notifier().is_some(),
                };
                release_memory_after(connection.reply(Ok(startup))).await
            }
            Request::Reports => {
                self.predecessor.end(state).await;
                connection.reply(Ok(())).await?;
                state.inbox.follow(connection.into_stream()).await
            }
            Request::Notifications => self.serve_notices(connection).await,
            Request::NextMail => tokio::select! {
                Some(mail) = state.next_mail() => connection.reply(Ok(mail)).await,
                () = connection.closed() => Ok(()),
            },
            Request::Heartbeats => loop {
                connection.receive::<()>().await?;
                lock(&state.monitor).on_runtime_heartbeat(lease_now());
                connection.reply(Ok(())).await?;
            },
            Request::Ready => {
                lock(&state.monitor).on_ready();
                let result = blocking(systemd::report_ready).await;
                connection.reply(result).await
            }
            Request::Stopping => {
                let result = blocking(systemd::report_stopping).await;
                connection.reply(result).await
            }
            Request::Failed(error) => {
                let result = blocking(move || systemd::report_failure(&error)).await;
                connection.reply(result).await
            }
            Request::LoadConfig { cluster_text } => {
                release_memory_after(self.serve_reload(connection, cluster_text)).await
            }
            Request::FindEditedFile => {
                let snapshot = state.loaded().snapshot.clone();
                let config = state.config();
                let find = move || {
                    let cluster_file = config.cluster_file.as_ref().map(|file| &*file.path);
                    Ok(snapshot.find_edited_file(cluster_file))
                };
                connection.reply(blocking(find).await).await
            }
            Request::CheckClusterFile => {
                let config = state.config();
                let check = move || files::find_writable_cluster_file(&config).map(drop);
                connection.reply(blocking(check).await).await
            }
            Request::WriteClusterFile { text, keeps_copy } => {
                let config = state.config();
                let write = move || files::replace_cluster_file(&config, &text, keeps_copy);
                connection.reply(blocking(write).await).await
            }
            Request::Run(job) => self.serve_script(connection, &job).await,
            Request::CommandLines(name) => {
                let result = blocking(move || process::list_command_lines(&name)).await;
                connection.reply(result).await
            }
            Request::OpenFile(path) => {
                let permitted = state.permits(|policy| policy.permits_file(&path));
                let file = blocking(move || permitted.and_then(|()| open_regular(&path))).await;
                connection.reply_with_descriptor(file.map(Into::into)).await
            }
            Request::OpenWatchdog => {
                let config = state.config();
                let open = move || {
                    let path = config.node.watchdog.as_ref().ok_or(ErrorKind::NotFound)?;
                    File::options().write(true).open(path)
                };
                let file = blocking(open).await;
                connection.reply_with_descriptor(file.map(Into::into)).await
            }
            Request::BindAdminSocket => self.serve_admin_socket(connection).await,
            Request::Realtime { thread, priority } => {
                // The thread must belong to the daemon.
                let task = Path::new("/proc")
                    .join(format!("{}/task/{thread}", self.daemon_id))
                    .metadata();
                let priority = priority.min(LEASE_THREAD_PRIORITY);
                let result = task.and_then(|_| realtime::schedule(thread, priority));
                connection.reply(result).await
            }
            Request::CheckUpgrade(level) => {
                connection.reply(upgrade::check(state, level).await).await
            }
            Request::RestartInPlace => {
                connection.reply(Ok(())).await?;
                self.restart_requested.notify_one();
                Ok(())
            }
        }
    }

    async fn serve_script(&self, mut connection: Connection, job: &Job) -> io::Result<()> {
        if let Err(error) = self
            .state
            .permits(|policy| policy.permits_command(&job.command))
        {
            tracing::error!(
                command = %job.command,
                "the daemon requested a script that is not configured"
            );
            return connection.reply::<()>(Err(error)).await;
        }

        tokio::select! {
            biased;
            () = connection.closed() => Ok(()),
            completion = process::run(job) => connection.reply(Ok(completion)).await,
        }
    }

    /// The socket is removed when the daemon closes `connection`.
    async fn serve_admin_socket(&self, mut connection: Connection) -> io::Result<()> {
        let path = self.state.config().admin.socket.clone();
        let (listener, _file) = match blocking(move || files::bind_admin_socket(&path)).await {
            Ok(bound) => bound,
            Err(error) => return connection.reply::<()>(Err(error)).await,
        };

        connection
            .reply_with_descriptor(Ok(listener.into()))
            .await?;
        connection.closed().await;
        Ok(())
    }

    async fn serve_notices(&self, mut connection: Connection) -> io::Result<()> {
        let state = &self.state;
        // The files keep their values across a crash of the daemon.
        if state.notifier().is_none() && state.config().node.role == Role::Director {
            let config = state.config();
            spawn_blocking(move || files::initialize_tracked_files(&config, None)).await?;
        }
        connection.reply(state.start_notifier().await).await?;

        loop {
            match connection.receive().await? {
                Notice::Event(event) => state.notify(event),
                Notice::Service(change) => self.notify_service_change(change).await,
                Notice::Finish { is_stopped } => {
                    state.finish_notifier(is_stopped).await;
                    return connection.reply(Ok(())).await;
                }
            }
        }
    }

    /// A script that is not configured is left out, and the rest of the notification is sent.
    async fn notify_service_change(&self, mut change: ServiceChange) {
        if let Some(command) = &change.script
            && self
                .state
                .permits(|policy| policy.permits_command(command))
                .is_err()
        {
            tracing::error!(%command, "the daemon requested a script that is not configured");
            change.script = None;
        }

        if let Some(notifier) = self.state.notifier() {
            notifier.send_service_change(change).await;
        }
    }

    async fn serve_reload(
        &self,
        mut connection: Connection,
        cluster_text: Option<String>,
    ) -> io::Result<()> {
        let running = self.state.config();
        let is_new_text =
            cluster_text.is_some() && cluster_text.as_deref() != running.cluster_text();
        let snapshot = ConfigSnapshot::new(&self.state.node_file, cluster_text);

        let current = running.clone();
        let source = snapshot.clone();
        let load = move || {
            // A text can name any script or file, so it needs the same permission as replacing the
            // file.
            if is_new_text && current.node.role == Role::Director {
                files::find_writable_cluster_file(&current)?;
            }
            Ok(LoadedConfig::load(source).ok())
        };
        let loaded = match blocking(load).await {
            Ok(loaded) => loaded,
            Err(error) => return connection.reply::<()>(Err(error)).await,
        };

        // The daemon finds any errors in the snapshot again, and reports them.
        connection.reply(Ok(snapshot)).await?;
        let loaded = loaded.ok_or(ErrorKind::InvalidInput)?;

        self.serve_reload_steps(connection, running, loaded).await
    }

    async fn serve_reload_steps(
        &self,
        mut connection: Connection,
        running: Arc<Config>,
        loaded: LoadedConfig,
    ) -> io::Result<()> {
        let mut fifos = Vec::new();
        loop {
            let config = loaded.config.clone();
            let result = match connection.receive().await? {
                ReloadStep::CheckAdminSocket if config.admin.socket == running.admin.socket => {
                    Ok(())
                }
                ReloadStep::CheckAdminSocket => {
                    blocking(move || files::bind_admin_socket(&config.admin.socket).map(drop)).await
                }
                ReloadStep::RunTrackScripts(names) => {
                    let outcomes = run_track_scripts(&config, &names).await;
                    connection.reply(Ok(outcomes)).await?;
                    continue;
                }
                ReloadStep::Prepare => {
                    let open = move || open_fifos(&config).map_err(io::Error::other);
                    match blocking(open).await {
                        Ok(opened) => {
                            fifos = opened;
                            Ok(())
                        }
                        Err(error) => Err(error),
                    }
                }
                ReloadStep::Commit => {
                    if config.node.role == Role::Director {
                        spawn_blocking(move || {
                            files::initialize_tracked_files(&config, Some(&running));
                        })
                        .await?;
                    }

                    self.state.activate(loaded, fifos).await;
                    return connection.reply(Ok(())).await;
                }
            };
            connection.reply(result).await?;
        }
    }
}

/// The daemon gains nothing by this: it could also commit `config`, which would permit these
/// scripts.
async fn run_track_scripts(config: &Config, names: &BTreeSet<String>) -> BTreeMap<String, Outcome> {
    if config.node.role != Role::Director {
        return BTreeMap::new();
    }

    let mut runs = Vec::new();
    for (name, script) in &config.scripts {
        if names.contains(name) {
            let job = Job::new(script.command.clone(), script.timeout, Output::Capture);
            runs.push(async move {
                let completion = timeout(REHEARSAL_TIMEOUT, process::run(&job)).await.ok()?;
                Some((name.clone(), completion.into_result()))
            });
        }
    }

    join_all(runs).await.into_iter().flatten().collect()
}

/// Awaits a request that copies or replaces the configuration, and then returns the freed memory to
/// the kernel.
async fn release_memory_after<T>(request: impl Future<Output = T>) -> T {
    let result = request.await;
    spawn_blocking(memory::release_unused);
    result
}

/// Keeps a slow disk or directory service from delaying the supervisor's main loop.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(work).await?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::supervisor::monitor::Monitor;
    use hamesh_config::ScriptCommand;
    use hamesh_kernel::process::Completion;
    use hamesh_testing::TIMEOUT;
    use serde::de::DeserializeOwned;
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;
    use std::os::unix::net::UnixStream;

    async fn call<T: DeserializeOwned>(server: &Arc<Server>, request: Request) -> io::Result<T> {
        let (own, other) = UnixStream::pair()?;
        tokio::spawn(server.clone().serve(Connection::new(other)?));
        Connection::new(own)?.call(&request).await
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

    #[tokio::test]
    async fn compromised_daemon_gets_only_what_is_configured() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let startup = |file: &str| {
            format!(
                "[notify]\nstartup = {{ command = ['touch', {:?}] }}",
                path(file)
            )
        };
        fs::write(
            path("hamesh.toml"),
            "[node]\nname = 'lb1'\nlisten = '192.0.2.1:7112'\ncluster = 'c.toml'",
        )
        .unwrap();
        fs::write(path("c.toml"), startup("configured")).unwrap();
        fs::set_permissions(path("c.toml"), Permissions::from_mode(0o444)).unwrap();
        let loaded = LoadedConfig::load(ConfigSnapshot::new(&path("hamesh.toml"), None)).unwrap();
        let state = Arc::new(State::new(
            &path("hamesh.toml"),
            loaded,
            Monitor::new(lease_now(), false),
        ));
        let (daemon_id, predecessor) = (std::process::id(), Arc::default());
        let server = Arc::new(Server {
            state,
            daemon_id,
            predecessor,
            restart_requested: Notify::new(),
        });
        let touch = |file: &str| {
            let command =
                ScriptCommand::new(["touch".to_owned(), path(file).display().to_string()]);
            Request::Run(Job::new(command, TIMEOUT, Output::Discard))
        };

        call::<Completion>(&server, touch("configured"))
            .await
            .unwrap()
            .into_result()
            .unwrap();
        call::<()>(&server, Request::OpenFile(path("c.toml")))
            .await
            .unwrap();
        for (request, expected) in [
            (touch("injected"), "the supervisor refused"),
            (
                Request::OpenFile(path("hamesh.toml")),
                "the supervisor refused",
            ),
            (
                Request::LoadConfig {
                    cluster_text: Some(startup("injected")),
                },
                "read-only",
            ),
            (
                Request::WriteClusterFile {
                    text: startup("injected"),
                    keeps_copy: false,
                },
                "read-only",
            ),
            (
                Request::Realtime {
                    thread: 1,
                    priority: 1,
                },
                "No such file",
            ),
        ] {
            let error = call::<()>(&server, request).await.unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
        assert!(path("configured").exists() && !path("injected").exists());
    }
}
