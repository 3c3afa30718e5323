//! The notification thread, which performs the actions of the [`Notifier`].

use super::fifo::Fifo;
use super::leases::{LeaseTracker, RequiredLease};
use super::notifier::{Action, Input, Notifier};
use super::scripts::{STOP_GRACE, ScriptRunner};
use super::transition_log;
use crate::host::privsep::{Mail, ScriptFailures};
use hamesh_balancer::ServiceChange;
use hamesh_config::{Config, FifoTopic, InstanceNotify, MailConfig};
use hamesh_kernel::process::{self, RunningCommand};
use hamesh_kernel::thread;
use hamesh_model::event::{Event, Subject};
use hamesh_state::command::GroupName;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

/// The most requests that wait for the thread. Thousands of instances can change state at once.
const QUEUE_CAPACITY: usize = 8192;
/// How long [`NotifyHandle::finish`] waits for the queued scripts.
const FINISH_TIMEOUT: Duration = Duration::from_secs(4);

/// A message from a [`NotifyHandle`] to the thread.
enum Request {
    Notify(Input),
    Reload(Arc<Config>, Vec<Fifo>),
    Finish {
        reason: FinishReason,
        done: oneshot::Sender<()>,
    },
}

/// Why the notification thread ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum FinishReason {
    /// The node stops, and has released its VIPs. The last notification is STOP.
    Stop,
    /// The node restarts in place and keeps its VIPs, so STOP is not notified.
    Restart,
}

/// Sends requests to the notification thread.
#[derive(Clone, Debug)]
pub struct NotifyHandle(mpsc::Sender<Request>);

impl NotifyHandle {
    /// Starts the thread. A FIFO that cannot be opened is logged and skipped, so that the VIPs are
    /// still served.
    pub fn start(
        config: &Arc<Config>,
        leases: LeaseTracker,
        mail_queue: mpsc::Sender<(MailConfig, Mail)>,
        failures: watch::Sender<ScriptFailures>,
    ) -> io::Result<Self> {
        let open = |fifo| match Fifo::open(fifo) {
            Ok(fifo) => Some(fifo),
            Err(error) => {
                tracing::error!(%error, "FIFO disabled");
                None
            }
        };
        let task = NotifyTask {
            config: config.clone(),
            notifier: Notifier::new(&config.node.name, &config.notify, local_subjects(config)),
            scripts: ScriptRunner::new(leases.clone(), failures),
            leases,
            fifos: config.notify.fifos.iter().filter_map(open).collect(),
            fifo_readers: Vec::new(),
            mail_queue,
        };

        let (sender, requests) = mpsc::channel(QUEUE_CAPACITY);
        thread::spawn("notify", move || task.run(requests))?;
        Ok(Self(sender))
    }

    /// Queues an event without waiting. It is dropped if the queue is full.
    pub fn send(&self, event: Event) {
        if let Err(error) = self.0.try_send(Request::Notify(Input::Vrrp(event))) {
            tracing::error!(%error, capacity = QUEUE_CAPACITY, "notification dropped");
        }
    }

    /// Queues a service change. Waits for space, because any number of real servers can fail at
    /// once.
    pub async fn send_service_change(&self, change: ServiceChange) {
        let request = Request::Notify(Input::Service(change));
        if self.0.send(request).await.is_err() {
            tracing::warn!("service notification dropped: the notification thread has stopped");
        }
    }

    /// Switches to a new configuration and its FIFOs.
    pub async fn reload(&self, config: &Arc<Config>, fifos: Vec<Fifo>) {
        let request = Request::Reload(config.clone(), fifos);
        if self.0.send(request).await.is_err() {
            tracing::error!("cannot reload notifications: the notification thread has stopped");
        }
    }

    /// Ends the thread, waiting up to four seconds for queued scripts.
    pub async fn finish(&self, reason: FinishReason) {
        let (done, finished) = oneshot::channel();
        let is_queued = self.0.try_send(Request::Finish { reason, done }).is_ok();
        if !is_queued || timeout(FINISH_TIMEOUT, finished).await.is_err() {
            tracing::warn!("exiting with undelivered notifications");
        }
    }
}

/// The instances and sync groups that can run on this node, with their notification settings.
fn local_subjects(config: &Config) -> impl Iterator<Item = (Subject, InstanceNotify)> {
    let is_local = |name: &GroupName| config.local_instance(name).is_some();
    let instances = config
        .instances
        .iter()
        .filter(move |(name, _)| is_local(name))
        .map(|(name, instance)| (Subject::Instance(name.clone()), instance.notify.clone()));
    let groups = config
        .sync_groups
        .iter()
        .filter(move |(_, group)| group.instances.iter().any(is_local))
        .map(|(name, group)| (Subject::SyncGroup(name.clone()), group.notify.clone()));

    instances.chain(groups)
}

/// The state of the notification thread.
struct NotifyTask {
    config: Arc<Config>,
    notifier: Notifier,
    scripts: ScriptRunner,
    leases: LeaseTracker,
    fifos: Vec<Fifo>,
    /// The running scripts that are configured to read a FIFO.
    fifo_readers: Vec<RunningCommand>,
    /// The mail that the daemon is to send, each with the settings in effect when it was queued.
    mail_queue: mpsc::Sender<(MailConfig, Mail)>,
}

impl NotifyTask {
    async fn run(mut self, mut requests: mpsc::Receiver<Request>) {
        tokio::spawn(self.leases.clone().drain_periodically());
        self.start_fifo_readers().await;

        loop {
            tokio::select! {
                request = requests.recv() => match request {
                    Some(Request::Notify(input)) => self.handle(input).await,
                    Some(Request::Reload(config, fifos)) => self.reload(config, fifos).await,
                    Some(Request::Finish { reason, done }) => {
                        self.finish(reason, done).await;
                        return;
                    }
                    None => return,
                },
                Some(queue) = self.scripts.next_finished() => {
                    self.handle(Input::ScriptFinished(queue)).await;
                }
            }
        }
    }

    /// Reports STOP if the node stops, waits for the scripts, ends the FIFO readers, and signals
    /// `done`.
    async fn finish(mut self, reason: FinishReason, done: oneshot::Sender<()>) {
        if reason == FinishReason::Stop {
            self.scripts.begin_stop();
            self.handle(Input::Stopped).await;
        }

        while !self.notifier.is_idle()
            && let Some(queue) = self.scripts.next_finished().await
        {
            self.handle(Input::ScriptFinished(queue)).await;
        }
        self.scripts.wait_for_background().await;

        process::terminate_all(self.fifo_readers, STOP_GRACE).await;
        done.send(()).ok();
    }

    async fn handle(&mut self, input: Input) {
        if let Input::Vrrp(event) = &input {
            transition_log::write(&self.config, event);
            if event.kind.is_transition() {
                self.scripts.clear_failure(&event.subject);
            }
        }

        let actions = self.notifier.handle(input);
        self.perform(actions).await;
    }

    async fn reload(&mut self, config: Arc<Config>, fifos: Vec<Fifo>) {
        self.config = config;
        self.scripts.clear_failures();

        // Like keepalived, restart the FIFO readers: they may have been edited or have exited.
        process::terminate_all(std::mem::take(&mut self.fifo_readers), STOP_GRACE).await;
        self.fifos = fifos;
        self.start_fifo_readers().await;

        let actions = self
            .notifier
            .reconfigure(&self.config.notify, local_subjects(&self.config));
        self.perform(actions).await;
    }

    async fn start_fifo_readers(&mut self) {
        for fifo in &self.config.notify.fifos {
            let Some(mut command) = fifo.script.clone() else {
                continue;
            };
            command.argv.push(fifo.path.display().to_string());

            match process::start(&command, &[], self.config.notify.timeout).await {
                Ok(reader) => self.fifo_readers.push(reader),
                Err(error) => tracing::error!(%command, %error, "cannot start FIFO reader"),
            }
        }
    }

    async fn perform(&mut self, actions: Vec<Action>) {
        for action in actions {
            match action {
                Action::Run(queue, run) => {
                    self.scripts.start(queue, run, self.config.notify.timeout);
                }
                Action::Write(topic, line, lease) => {
                    self.write_line(topic, &line, lease.as_ref()).await;
                }
                Action::Mail(mail) => self.queue_mail(mail),
                Action::Dropped(queue, run) => {
                    tracing::error!(
                        subject = %queue,
                        command = %run.command,
                        "notify script dropped: queue full"
                    );
                }
            }
        }
    }

    /// Writes `line` to the FIFOs for `topic`, unless `lease` has ended.
    async fn write_line(&mut self, topic: FifoTopic, line: &str, lease: Option<&RequiredLease>) {
        if !self.leases.permits(lease).await {
            tracing::warn!(
                line = line.trim_end(),
                "FIFO line skipped: its lease has ended"
            );
            return;
        }

        for fifo in &mut self.fifos {
            fifo.write(topic, line);
        }
    }

    fn queue_mail(&self, mail: Mail) {
        let Some(config) = self.config.notify.mail.clone() else {
            return;
        };

        if let Err(error) = self.mail_queue.try_send((config, mail)) {
            let (_, mail) = error.into_inner();
            tracing::error!(subject = mail.subject, "mail dropped: queue full");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_config::{Loader, MemoryFiles};
    use hamesh_fencing::clock::LeaseInstant;
    use hamesh_kernel::clock::lease_now;
    use hamesh_model::event::{EventKind, LeaseEvent};
    use hamesh_testing::resolve_config;
    use hamesh_testing::{TIMEOUT, wait_until};
    use std::fs;
    use std::io::{BufRead, BufReader};
    use std::path::Path;
    use tokio::time::sleep;

    fn event(kind: EventKind) -> Event {
        Event {
            subject: Subject::Instance("web".to_owned()),
            kind,
            priority: 100,
            token: Some(7),
        }
    }

    fn start_thread(
        config: &Arc<Config>,
        lease_events: std::sync::mpsc::Receiver<LeaseEvent>,
    ) -> NotifyHandle {
        NotifyHandle::start(
            config,
            LeaseTracker::new(lease_events, || ()),
            mpsc::channel(1).0,
            watch::Sender::default(),
        )
        .unwrap()
    }

    /// Starts the thread with a lease for `web` that is valid until `deadline`.
    fn start(
        cluster: &str,
        deadline: LeaseInstant,
    ) -> (NotifyHandle, std::sync::mpsc::Sender<LeaseEvent>) {
        let (leases, lease_events) = std::sync::mpsc::channel();
        leases
            .send(LeaseEvent::Acquired(Subject::Instance("web".to_owned()), 7))
            .unwrap();
        leases.send(LeaseEvent::Renewed(deadline)).unwrap();
        (start_thread(&resolve_config(cluster), lease_events), leases)
    }

    #[tokio::test]
    async fn script_past_timeout_keeps_running_and_unblocks_queue() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        fs::write(&log, "").unwrap();
        let run = |line: &str| {
            format!(
                "{{ command = [\"/bin/sh\", \"-c\", \"{line} >> {}\"] }}",
                log.display()
            )
        };
        let cluster = format!(
            "[notify]\ntimeout = \"2s\"\n[vip.web]\ninterface = \"eth0\"\nvrid = 1\naddresses = [\"203.0.113.10/24\"]\n\
             notify = {{ master = {}, backup = {} }}\n",
            run(&format!(
                "while [ -e {0} ] && [ ! -s {0} ]; do sleep 0.05; done; echo promoted",
                log.display()
            )),
            run("echo demoted")
        );
        let (handle, _leases) = start(&cluster, lease_now() + TIMEOUT);
        for kind in [EventKind::Master, EventKind::Backup] {
            handle.send(event(kind));
        }
        wait_until("both scripts finish", async || {
            fs::read_to_string(&log).unwrap() == "demoted\npromoted\n"
        })
        .await;
    }

    #[tokio::test]
    async fn notify_script_of_keepalived_conf_does_not_wait_for_earlier_script() {
        let dir = tempfile::tempdir().unwrap();
        let (promoted, done) = (dir.path().join("promoted"), dir.path().join("done"));
        let conf = format!(
            r#"vrrp_instance web {{
    interface eth0
    virtual_router_id 1
    virtual_ipaddress {{
        203.0.113.10/24
    }}
    notify_backup "/bin/sh -c 'while [ ! -e $0 ]; do [ -d {2} ] || exit; sleep 0.05; done; touch $1' {0} {1}"
    notify_master "/usr/bin/touch {0}"
}}
"#,
            promoted.display(),
            done.display(),
            dir.path().display()
        );
        let node =
            "[node]\nname = 'lb1'\nlisten = '192.0.2.1:7112'\nkeepalived_config = 'k.conf'\n";
        let files = MemoryFiles::from_iter([("hamesh.toml", node), ("k.conf", &conf)]);
        let mut config = Loader::new(Path::new("hamesh.toml"))
            .files(files)
            .load()
            .unwrap();
        config.notify.timeout = TIMEOUT * 10;
        let (leases, lease_events) = std::sync::mpsc::channel();
        leases
            .send(LeaseEvent::Acquired(Subject::Instance("web".to_owned()), 7))
            .unwrap();
        leases
            .send(LeaseEvent::Renewed(lease_now() + TIMEOUT))
            .unwrap();
        let handle = start_thread(&Arc::new(config), lease_events);
        for kind in [EventKind::Backup, EventKind::Master] {
            handle.send(event(kind));
        }
        wait_until(
            "the BACKUP script sees the effect of the MASTER script",
            async || done.exists(),
        )
        .await;
    }

    /// After a freeze, the notification thread can run before the lease thread.
    #[tokio::test]
    async fn master_notifications_of_overdue_lease_are_delivered_only_after_renewal() {
        for (renewed, with_fifo) in [(false, false), (true, false), (false, true), (true, true)] {
            let dir = tempfile::tempdir().unwrap();
            let (log, fifo) = (dir.path().join("log"), dir.path().join("fifo"));
            let mut cluster = format!(
                r#"[vip.web]
interface = "eth0"
vrid = 1
addresses = ["203.0.113.10/24"]
notify.any = {{ command = ["/bin/sh", "-c", "echo $3 >>$0", {log:?}] }}
notify.master_rx_lower_pri = {{ command = ["/bin/sh", "-c", "echo LOWER >>$0", {log:?}] }}
"#
            );
            if with_fifo {
                cluster += &format!("[notify]\nfifo = [{{ path = {fifo:?} }}]\n");
            }
            let (handle, leases) = start(&cluster, lease_now());
            for kind in [
                EventKind::Master,
                EventKind::MasterRxLowerPri,
                EventKind::Backup,
            ] {
                handle.send(event(kind));
            }
            sleep(Duration::from_millis(200)).await;
            assert!(!log.exists(), "a script ran after the deadline");

            let outcome = if renewed {
                LeaseEvent::Renewed(lease_now() + TIMEOUT)
            } else {
                LeaseEvent::ReleasedAll
            };
            leases.send(outcome).unwrap();
            let calls = || fs::read_to_string(&log).unwrap_or_default();
            wait_until("the BACKUP script runs", async || {
                calls().ends_with("BACKUP\n")
            })
            .await;
            assert_eq!(
                calls(),
                if renewed {
                    "MASTER\nLOWER\nBACKUP\n"
                } else {
                    "BACKUP\n"
                }
            );
            if with_fifo {
                let first = BufReader::new(fs::File::open(&fifo).unwrap())
                    .lines()
                    .next()
                    .unwrap()
                    .unwrap();
                assert_eq!(first.contains("MASTER"), renewed, "{first}");
            }
        }
    }
}
