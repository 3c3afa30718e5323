//! The notices' thread: runs scripts, writes into FIFOs, sends mail. Nothing else waits for it, but for a stop, and that not long.

use super::lease_tracker::LeaseTracker;
use crate::config::Config;
use crate::config::{ScriptCommand, FifoConfig, MailConfig, InstanceNotify, FifoTopic};
use crate::notify::mail::{self, Message};
use crate::notify::{Action, ServiceChange, Event, Notifier, Queue, Run, TOKEN_VARIABLE, fifo};
use crate::model::event::{Event as Notification, EventKind, Subject};
use crate::kernel::process::{self, RunningCommand};
use hamesh_raft::command::GroupName;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Builder;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Notices that wait for the thread, and mails for the mail server; thousands of groups may change at once.
const QUEUE: usize = 8192;
/// What still runs at a stop is killed after this (keepalived's second), so that what is run for the stop has its turn.
const HURRY: Duration = Duration::from_secs(1);
/// A stop waits no longer.
const FINISH: Duration = Duration::from_secs(4);
/// Scripts about services that run at the same time: thousands of servers may fail at once.
const AT_ONCE: usize = 32;
/// Scripts that may run on beside what comes next. Each that hangs is one of them for ever.
const LATE: usize = 32;

enum Told {
    Event(Event),
    Reload(Arc<Config>, Fifos),
    Finish { stopped: bool, done: oneshot::Sender<()> },
}

/// What is written into, and what about.
pub(crate) type Fifos = Vec<(Option<FifoTopic>, fifo::Fifo)>;

/// Opens the FIFOs of a configuration.
///
/// # Errors
/// One cannot be made.
pub(crate) fn open(config: &Config) -> std::io::Result<Fifos> {
    config.notify.fifos.iter().map(open_one).collect()
}

fn open_one(fifo: &FifoConfig) -> std::io::Result<(Option<FifoTopic>, fifo::Fifo)> {
    let reader = fifo.script.as_ref().and_then(|script| script.user.as_deref());
    let owner = fifo.user.as_deref().or(reader).map(process::find_user).transpose().map_err(std::io::Error::other)?;
    Ok((fifo.topic, fifo::Fifo::open(&fifo.path, owner.map(|(user, _)| user.as_raw()))?))
}

/// The way to the thread.
#[derive(Debug)]
#[derive(Clone)]
pub struct NotifyHandle(mpsc::Sender<Told>);

impl NotifyHandle {
    /// Starts the thread. A FIFO that cannot be made keeps no VIP from being served.
    ///
    /// # Errors
    /// The system gives no thread.
    pub(crate) fn start(config: &Arc<Config>, leases: LeaseTracker) -> anyhow::Result<Self> {
        let notifier = Notifier::new(&config.node.name, &config.notify, objects(config));
        let opened = config.notify.fifos.iter().filter_map(|fifo| {
            open_one(fifo).inspect_err(|error| tracing::error!(%error, "nobody is told by this FIFO")).ok()
        });
        let fifos = opened.collect();
        let (tell, told) = mpsc::channel(QUEUE);
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let hand = Hand {
            config: config.clone(),
            notifier,
            leases,
            readers: Vec::new(),
            fifos,
            post: None,
            patience: config.notify.timeout,
            runs: JoinSet::new(),
            hurry: watch::Sender::new(false),
            turns: Arc::new(Semaphore::new(AT_ONCE)),
            late: Arc::new(Semaphore::new(LATE)),
        };
        let thread = std::thread::Builder::new().name("notices".to_owned());
        thread.spawn(move || runtime.block_on(hand.work(told)))?;
        Ok(Self(tell))
    }

    /// Tells; what does not fit is said in the log.
    pub(crate) fn send(&self, notice: Notification) {
        if let Err(error) = self.0.try_send(Told::Event(Event::Notice(notice))) {
            tracing::error!(%error, "somebody is not told: too many notices wait");
        }
    }

    /// Tells of the groups that the next run knows nothing of.
    pub(crate) fn tell_of_gone(&self, config: &Config, next: &Config) {
        for (name, group) in config.instances.iter().filter(|(name, _)| next.local_instance(name).is_none()) {
            if let Some(priority) = group.priority {
                let object = Subject::Instance(name.clone());
                self.send(Notification { subject: object, kind: EventKind::Deleted, priority, token: None });
            }
        }
    }

    /// Tells of a service, when there is room: any number of them may change at once.
    pub(crate) async fn send_service_change(&self, change: ServiceChange) {
        if self.0.send(Told::Event(Event::Change(change))).await.is_err() {
            tracing::warn!("nobody is told of a service: hamesh stops");
        }
    }

    /// Tells of the groups of a new configuration from now on, and whom it says, by these FIFOs.
    pub(crate) async fn reload(&self, config: &Arc<Config>, fifos: Fifos) {
        if self.0.send(Told::Reload(config.clone(), fifos)).await.is_err() {
            tracing::error!("nobody is told of what the reload has changed");
        }
    }

    /// Waits until everything is told, not for long; that hamesh has stopped, too, if it has.
    pub(crate) async fn finish(&self, stopped: bool) {
        let (done, finished) = oneshot::channel();
        if self.0.try_send(Told::Finish { stopped, done }).is_err() || timeout(FINISH, finished).await.is_err() {
            tracing::warn!("not everybody was told of the stop in time");
        }
    }
}

/// What this node may tell of.
fn objects(config: &Config) -> Vec<(Subject, InstanceNotify)> {
    let serves = |name: &GroupName| config.local_instance(name).is_some();
    let served = config.instances.iter().filter(|(name, _)| serves(name));
    let instances = served.map(|(name, group)| (Subject::Instance(name.clone()), group.notify.clone()));
    let syncs = config.sync_groups.iter().filter(|(_, sync)| sync.instances.iter().any(serves));
    instances.chain(syncs.map(|(name, sync)| (Subject::SyncGroup(name.clone()), sync.notify.clone()))).collect()
}

struct Hand {
    config: Arc<Config>,
    notifier: Notifier,
    leases: LeaseTracker,
    /// Of FIFOs.
    readers: Vec<RunningCommand>,
    fifos: Fifos,
    post: Option<mpsc::Sender<Message>>,
    patience: Duration,
    runs: JoinSet<Queue>,
    hurry: watch::Sender<bool>,
    turns: Arc<Semaphore>,
    late: Arc<Semaphore>,
}

impl Hand {
    async fn work(mut self, mut told: mpsc::Receiver<Told>) {
        tokio::spawn(self.leases.clone().drain_periodically());
        self.post = post(&self.config);
        self.start_readers().await;
        let mut finish: Option<oneshot::Sender<()>> = None;
        loop {
            if finish.is_some() && self.notifier.is_done() {
                break;
            }
            let event = tokio::select! {
                told = told.recv(), if finish.is_none() => match told {
                    Some(Told::Event(event)) => event,
                    Some(Told::Reload(config, fifos)) => {
                        self.adopt(&config, fifos).await;
                        let again = self.notifier.again();
                        self.perform(again).await;
                        continue;
                    }
                    Some(Told::Finish { stopped, done }) => {
                        finish = Some(done);
                        // Before a restart in place nothing waits for them but that.
                        self.hurry.send_replace(stopped);
                        if !stopped {
                            continue;
                        }
                        Event::Stopped
                    }
                    None => return,
                },
                ended = self.runs.join_next(), if !self.runs.is_empty() => match ended {
                    Some(Ok(object)) => Event::Ended(object),
                    Some(Err(error)) => {
                        tracing::error!(%error, "a script's task has failed");
                        continue;
                    }
                    None => continue,
                },
            };
            let actions = self.notifier.handle(event);
            self.perform(actions).await;
        }
        // They are in a hurry too.
        let all = u32::try_from(LATE).unwrap_or(u32::MAX);
        timeout(HURRY * 2, self.late.acquire_many(all)).await.ok();
        self.stop_readers().await;
        if let Some(done) = finish {
            done.send(()).ok();
        }
    }

    /// Does as this configuration says from now on. Readers are started anew, as by keepalived: one may have been edited, or have ended.
    async fn adopt(&mut self, config: &Arc<Config>, fifos: Fifos) {
        self.notifier.adopt(&config.notify, objects(config));
        let before = std::mem::replace(&mut self.config, config.clone());
        self.patience = config.notify.timeout;
        if before.notify.mail != config.notify.mail {
            self.post = post(config);
        }
        self.stop_readers().await;
        self.fifos = fifos;
        self.start_readers().await;
    }

    async fn start_readers(&mut self) {
        for fifo in &self.config.notify.fifos {
            self.readers.extend(start_reader(fifo, self.patience).await);
        }
    }

    /// They have a moment for what was written last.
    async fn stop_readers(&mut self) {
        process::terminate_all(std::mem::take(&mut self.readers), HURRY).await;
    }

    async fn perform(&mut self, actions: Vec<Action>) {
        for action in actions {
            match action {
                Action::Run(queue, run) => {
                    let (turns, late) = (self.turns.clone(), self.late.clone());
                    let (patience, hurry) = (self.patience, self.hurry.subscribe());
                    let leases = self.leases.clone();
                    self.runs.spawn(async move {
                        // What is run for a VIP waits for nobody.
                        let turn = match &queue {
                            Queue::Service(..) => turns.acquire().await.ok(),
                            Queue::Vip(_) => None,
                        };
                        // What takes longer runs on: nobody knows what it is in the middle of.
                        let mut running = tokio::spawn(run_for(queue.clone(), run, leases, hurry));
                        if timeout(patience, &mut running).await.is_err() {
                            if let Ok(room) = late.try_acquire_owned() {
                                tracing::warn!(
                                    ?queue,
                                    "a notify script still runs: what comes next does not wait for it"
                                );
                                tokio::spawn(async move { drop((running.await, room)) });
                            } else {
                                tracing::error!(?queue, "a notify script is killed: too many others still run");
                                running.abort();
                            }
                        }
                        drop(turn);
                        queue
                    });
                }
                Action::Write(topic, line, lease) => {
                    if !self.leases.permits(lease.as_ref()).await {
                        tracing::warn!(line = line.trim_end(), "FIFO line skipped: its lease has ended");
                        continue;
                    }
                    let hears = |about: &Option<FifoTopic>| about.is_none_or(|about| about == topic);
                    for (_, fifo) in self.fifos.iter_mut().filter(|(about, _)| hears(about)) {
                        // A reader that is away would be told of with every line.
                        if let Err(why) = fifo.write(&line)
                            && fifo.lost().is_power_of_two()
                        {
                            tracing::warn!(why, "a line is not written");
                        }
                    }
                }
                Action::Mail(message) => {
                    let full = self.post.as_ref().is_some_and(|post| post.try_send(message.clone()).is_err());
                    if full {
                        tracing::error!(subject = message.subject, "not mailed: too many mails wait");
                    }
                }
                Action::GivenUp(queue, run) => {
                    tracing::error!(?queue, command = ?run.command.argv, "not run: too much waits behind a script");
                }
            }
        }
    }
}

async fn run_for(queue: Queue, run: Run, leases: LeaseTracker, mut hurry: watch::Receiver<bool>) {
    let Run { command: ScriptCommand { argv: words, user }, token, lease } = &run;
    let variables: Vec<(&str, String)> = token.iter().map(|token| (TOKEN_VARIABLE, token.to_string())).collect();
    let hurried = async {
        // Gone with the thread.
        hurry.wait_for(|hurry| *hurry).await.ok();
        sleep(HURRY).await;
    };
    let script = async {
        let permitted = || leases.permits(lease.as_ref());
        match process::start_if(words, user.as_deref(), &variables, Duration::MAX, permitted).await.map_err(|error| error.to_string())? {
            Some(running) => running.wait(Duration::MAX).await.map(Some).map_err(|error| error.to_string()),
            None => Ok(None),
        }
    };
    let ended = tokio::select! {
        ended = script => ended,
        () = hurried => Err("killed: hamesh stops".to_owned()),
    };
    match ended {
        Ok(None) => tracing::warn!(?queue, command = ?words, token, "notify script skipped: its lease has ended"),
        Ok(Some(status)) if status.success() => tracing::debug!(?queue, command = ?words, "told"),
        Ok(Some(status)) => tracing::warn!(?queue, command = ?words, %status, "a notify script has failed"),
        Err(why) => tracing::error!(?queue, command = ?words, why, "a notify script"),
    }
}

/// The program that reads a FIFO. As with keepalived, one that ends is not started again.
async fn start_reader(fifo: &FifoConfig, patience: Duration) -> Option<RunningCommand> {
    let ScriptCommand { argv: words, user } = fifo.script.as_ref()?;
    let words: Vec<String> = words.iter().cloned().chain([fifo.path.display().to_string()]).collect();
    match process::start(&words, user.as_deref(), &[], patience).await {
        Ok(running) => Some(running),
        Err(why) => {
            tracing::error!(command = ?words, %why, "nobody reads the FIFO");
            None
        }
    }
}

/// One mail after the other, in a task of its own: a mail server that hangs holds up mail only.
fn post(config: &Config) -> Option<mpsc::Sender<Message>> {
    let (mail, node): (MailConfig, String) = (config.notify.mail.clone()?, config.node.name.clone());
    let (post, mut letters) = mpsc::channel::<Message>(QUEUE);
    tokio::spawn(async move {
        while let Some(message) = letters.recv().await {
            if let Err(why) = mail::send(&mail, &node, &message).await {
                tracing::warn!(why, subject = message.subject, "not mailed");
            }
        }
    });
    Some(post)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::configured;
    use crate::model::event::EventKind;
    use crate::model::event::LeaseEvent;
    use crate::testing::{TIMEOUT, wait_until};
    use hamesh_fencing::clock::LeaseInstant;
    use std::fs;
    use std::io::{BufRead, BufReader};

    fn notice(what: EventKind) -> Notification {
        Notification { subject: Subject::Instance("web".to_owned()), kind: what, priority: 100, token: Some(7) }
    }

    fn lease_until(deadline: LeaseInstant) -> LeaseTracker {
        let leases = LeaseTracker::default();
        leases.report(LeaseEvent::Acquired(Subject::Instance("web".to_owned()), 7));
        leases.report(LeaseEvent::Renewed(deadline));
        leases
    }

    #[tokio::test]
    async fn what_takes_long_runs_on_and_what_comes_next_does_not_wait() {
        let dir = tempfile::tempdir().unwrap();
        let said = dir.path().join("said");
        fs::write(&said, "").unwrap();
        let run = |line: &str| format!("{{ command = [\"/bin/sh\", \"-c\", \"{line} >> {}\"] }}", said.display());
        let cluster = format!(
            "[notify]\ntimeout = \"2s\"\n[vip.web]\ninterface = \"eth0\"\nvrid = 1\naddresses = [\"203.0.113.10/24\"]\n\
             notify = {{ master = {}, backup = {} }}\n",
            run(&format!("while [ -e {0} ] && [ ! -s {0} ]; do sleep 0.05; done; echo promoted", said.display())),
            run("echo demoted")
        );
        let config = Arc::new(configured(&cluster));
        let notices = NotifyHandle::start(&config, lease_until(LeaseInstant::now() + TIMEOUT)).unwrap();
        for what in [EventKind::Master, EventKind::Backup] {
            notices.send(notice(what));
        }
        wait_until("both scripts finish", async || fs::read_to_string(&said).unwrap() == "demoted\npromoted\n").await;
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
            let leases = lease_until(LeaseInstant::now());
            let notices = NotifyHandle::start(&Arc::new(configured(&cluster)), leases.clone()).unwrap();
            for what in [EventKind::Master, EventKind::MasterRxLowerPri, EventKind::Backup] {
                notices.send(notice(what));
            }
            sleep(Duration::from_millis(200)).await;
            assert!(!log.exists(), "a script ran after the deadline");

            leases.report(if renewed { LeaseEvent::Renewed(LeaseInstant::now() + TIMEOUT) } else { LeaseEvent::ReleasedAll });
            let calls = || fs::read_to_string(&log).unwrap_or_default();
            wait_until("the BACKUP script runs", async || calls().ends_with("BACKUP\n")).await;
            assert_eq!(calls(), if renewed { "MASTER\nLOWER\nBACKUP\n" } else { "BACKUP\n" });
            if with_fifo {
                let first = BufReader::new(fs::File::open(&fifo).unwrap()).lines().next().unwrap().unwrap();
                assert_eq!(first.contains("MASTER"), renewed, "{first}");
            }
        }
    }
}
