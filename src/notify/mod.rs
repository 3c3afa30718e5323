//! Who is told what of the states of VIP groups and of servers, in which order: scripts, FIFOs and mail, in keepalived's words.
//!
//! A mind: it touches nothing. What is run for one group, or one server, is run one after the other, each after the end of what came
//! before; they do not wait for each other. Behind a script that hangs a bounded number waits, and the oldest is given up first: what counts is the
//! latest state. [`fifo`] and [`mail`] are the hands.

pub mod fifo;
pub mod leases;
pub mod mail;
pub use crate::node::notify::NotifyHandle;

use crate::model::event::{Event as Notification, EventKind, Subject};
use crate::config::*;
use leases::RequiredLease;
use mail::Message;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;

/// Runs that wait for the end of the one before, per group.
const LONGEST: usize = 32;

/// The fencing token of the last lease that this node had for the group, as one number that only grows. A script that acts
/// on something shared hands it on, so that what comes late can be refused there.
pub const TOKEN_VARIABLE: &str = "HAMESH_TOKEN";

/// A service, or one of its servers, is up or down from now on as this director sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceChange {
    /// As keepalived names it: `[203.0.113.10]:tcp:80`.
    pub service: String,
    /// The server, named like that; `None`: it is about the service.
    pub server: Option<String>,
    /// Which of them.
    pub up: bool,
    /// What is run for it.
    pub script: Option<ScriptCommand>,
    /// What is mailed about it.
    pub mail: Option<String>,
}

/// What happens to the mind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Something to tell of a VIP group.
    Notice(Notification),
    /// Something to tell of a service.
    Change(ServiceChange),
    /// What [`Action::Run`] has started there has ended, however it did.
    Ended(Queue),
    /// hamesh stops, and has given everything back that it could.
    Stopped,
}

/// What to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Run this; answer with [`Event::Ended`].
    Run(Queue, Run),
    /// Write this line to every FIFO that is about it, unless the lease has ended.
    Write(FifoTopic, String, Option<RequiredLease>),
    /// Mail this.
    Mail(Message),
    /// These runs were given up: what is run there takes too long.
    GivenUp(Queue, Run),
}

/// What is run one after the other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Queue {
    /// For this one.
    Vip(Subject),
    /// For a service, or one of its servers.
    Service(String, Option<String>),
}

/// A script, complete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    /// The program, and its arguments.
    pub command: ScriptCommand,
    /// See [`TOKEN`].
    pub token: Option<u64>,
    /// The script must not start after this lease has ended.
    pub lease: Option<RequiredLease>,
}

/// What one object wants told.
#[derive(Debug, Default)]
struct Line {
    notify: InstanceNotify,
    last: Option<Notification>,
    /// What the last mail said.
    mailed: Option<EventKind>,
    leaves: bool,
}

/// The mind.
#[derive(Debug)]
pub struct Notifier {
    lines: BTreeMap<Subject, Line>,
    /// Where something runs: what waits for its end.
    queues: BTreeMap<Queue, VecDeque<Run>>,
    fifos: Vec<FifoConfig>,
    again: bool,
    mail: Option<MailConfig>,
    node: String,
}

impl Notifier {
    /// For the node of this name, and what each object wants told.
    pub fn new(node: &str, general: &NotifyConfig, objects: impl IntoIterator<Item = (Subject, InstanceNotify)>) -> Self {
        let (lines, queues, node) = (BTreeMap::new(), BTreeMap::new(), node.to_owned());
        let mut notifier = Self { lines, queues, fifos: Vec::new(), again: false, mail: None, node };
        notifier.adopt(general, objects);
        notifier
    }

    /// From now on these are told of, and as they want it. One that is not among them is still told of until it is given up.
    pub fn adopt(&mut self, general: &NotifyConfig, objects: impl IntoIterator<Item = (Subject, InstanceNotify)>) {
        (self.fifos, self.again, self.mail) = (general.fifos.clone(), general.fifo_on_reload, general.mail.clone());
        for line in self.lines.values_mut() {
            // Of one that was away nobody knows what it is.
            line.mailed = line.mailed.filter(|_| !line.leaves);
            line.leaves = true;
        }
        for (object, notify) in objects {
            let line = self.lines.entry(object).or_default();
            (line.notify, line.leaves) = (notify, false);
        }
    }

    /// What a reload writes into the FIFOs, if it is to: the last that was told of each that stays.
    pub fn again(&self) -> Vec<Action> {
        let last = self.lines.values().filter(|line| self.again && !line.leaves).filter_map(|line| line.last.as_ref());
        let mut actions = Vec::new();
        last.for_each(|notice| self.write(FifoTopic::Vips, notice.to_string(), notice.required_lease(), &mut actions));
        actions
    }

    /// Whether everything is told, but for mail.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.queues.is_empty()
    }

    /// Decides; touches nothing.
    pub fn handle(&mut self, event: Event) -> Vec<Action> {
        let mut actions = Vec::new();
        match event {
            Event::Notice(notice) => self.told(&notice, &mut actions),
            Event::Change(change) => self.changed(change, &mut actions),
            Event::Stopped => {
                // What was never anything does not stop.
                let stays = self.lines.values().filter(|line| !line.leaves);
                let last: Vec<Notification> = stays.filter_map(|line| line.last.clone()).collect();
                for notice in last {
                    self.told(&Notification { kind: EventKind::Stop, ..notice }, &mut actions);
                }
            }
            Event::Ended(queue) => match self.queues.get_mut(&queue).and_then(VecDeque::pop_front) {
                Some(run) => actions.push(Action::Run(queue, run)),
                None => drop(self.queues.remove(&queue)),
            },
        }
        actions
    }

    fn told(&mut self, notice: &Notification, actions: &mut Vec<Action>) {
        let Some(line) = self.lines.get_mut(&notice.subject) else { return };
        let (mut notice, occasion) = (notice.clone(), notice.kind.occasion());
        // What keepalived told before it had a word for it, and does unless it is asked for the word: once, and without
        // `notify_fault`.
        if notice.kind == EventKind::Deleted && !line.notify.scripts.contains_key(&NotifyTrigger::Deleted) {
            if line.last.as_ref().is_some_and(|last| last.kind == EventKind::Fault) {
                return;
            }
            notice.kind = EventKind::Fault;
        }
        match &mut line.last {
            // The state is what it was.
            Some(last) if !occasion.is_some_and(|(_, is_state)| is_state) => {
                (last.priority, last.token) = (notice.priority, notice.token);
            }
            last => *last = Some(notice.clone()),
        }
        let notify = line.notify.clone();
        if notify.priority_changes || occasion.is_some() {
            self.write(FifoTopic::Vips, notice.to_string(), notice.required_lease(), actions);
        }
        let Some((occasion, is_state)) = occasion else { return };
        if is_state
            && notify.mail
            && let Some(mail) = self.mail.as_ref().filter(|mail| mail.faults || notice.kind != EventKind::Fault)
            && let Some(line) = self.lines.get_mut(&notice.subject)
            && line.mailed.replace(notice.kind) != Some(notice.kind)
        {
            actions.push(Action::Mail(notice.mail(mail.name.as_deref().unwrap_or(&self.node))));
        }
        let mut wanted: Vec<ScriptCommand> = notify.scripts.get(&occasion).cloned().into_iter().collect();
        if let Some(mut any) = notify.scripts.get(&NotifyTrigger::Any).cloned().filter(|_| is_state) {
            any.argv.extend(notice.arguments());
            wanted.push(any);
        }
        let queue = Queue::Vip(notice.subject.clone());
        // An advert is no state: one run that waits speaks for all of them.
        let is_told = |run: &Run| !is_state && run.token == notice.token && wanted.contains(&run.command);
        if self.queues.get(&queue).is_some_and(|waiting| waiting.iter().any(is_told)) {
            return;
        }
        for command in wanted {
            self.run(&queue, Run { command, token: notice.token, lease: notice.required_lease() }, actions);
        }
    }

    fn changed(&mut self, ServiceChange { service, server, up, script, mail }: ServiceChange, actions: &mut Vec<Action>) {
        let word = if up { "UP" } else { "DOWN" };
        let (line, subject) = match &server {
            Some(server) => (
                format!("RS {server} {service} {word}\n"),
                format!("Realserver {server} of virtual server {service} - {word}"),
            ),
            None => (format!("VS {service} {word}\n"), format!("Virtualserver {service} - {word}")),
        };
        self.write(FifoTopic::Services, line, None, actions);
        if let (Some(to), Some(text)) = (&self.mail, mail) {
            let subject = format!("[{}] {subject}", to.name.as_deref().unwrap_or(&self.node));
            actions.push(Action::Mail(Message { subject, body: format!("=> {text} <=") }));
        }
        if let Some(command) = script {
            self.run(&Queue::Service(service, server), Run { command, token: None, lease: None }, actions);
        }
    }

    fn write(&self, topic: FifoTopic, line: String, lease: Option<RequiredLease>, actions: &mut Vec<Action>) {
        if self.fifos.iter().any(|fifo| fifo.topic.is_none_or(|about| about == topic)) {
            actions.push(Action::Write(topic, line, lease));
        }
    }

    /// Runs it, after what runs there already.
    fn run(&mut self, queue: &Queue, run: Run, actions: &mut Vec<Action>) {
        let Some(waiting) = self.queues.get_mut(queue) else {
            self.queues.insert(queue.clone(), VecDeque::new());
            actions.push(Action::Run(queue.clone(), run));
            return;
        };
        waiting.push_back(run);
        if waiting.len() > LONGEST {
            actions.extend(waiting.pop_front().map(|run| Action::GivenUp(queue.clone(), run)));
        }
    }
}

impl EventKind {
    /// When a script is run for it, and whether it is a state. A changed priority is told to the FIFOs only.
    fn occasion(self) -> Option<(NotifyTrigger, bool)> {
        match self {
            Self::Master => Some((NotifyTrigger::Master, true)),
            Self::Backup => Some((NotifyTrigger::Backup, true)),
            Self::Fault => Some((NotifyTrigger::Fault, true)),
            Self::Stop => Some((NotifyTrigger::Stop, true)),
            Self::Deleted => Some((NotifyTrigger::Deleted, true)),
            Self::MasterRxLowerPri => Some((NotifyTrigger::MasterRxLowerPri, false)),
            Self::MasterPriority | Self::BackupPriority => None,
        }
    }
}

/// The line in a FIFO.
impl fmt::Display for Notification {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [kind, name, what, priority] = self.arguments();
        writeln!(f, "{kind} \"{name}\" {what} {priority}")
    }
}

impl Notification {
    fn required_lease(&self) -> Option<RequiredLease> {
        match self.kind {
            EventKind::Master | EventKind::MasterRxLowerPri | EventKind::MasterPriority => {
                Some(RequiredLease { object: self.subject.clone(), token: self.token })
            }
            EventKind::Backup | EventKind::BackupPriority | EventKind::Fault | EventKind::Stop | EventKind::Deleted => None,
        }
    }

    /// What keepalived appends to the command of `notify`.
    fn arguments(&self) -> [String; 4] {
        let (kind, name) = match &self.subject {
            Subject::Instance(name) => ("INSTANCE", name),
            Subject::SyncGroup(name) => ("GROUP", name),
        };
        [kind.to_owned(), name.clone(), self.kind.to_string(), self.priority.to_string()]
    }

    fn mail(&self, router: &str) -> Message {
        let (state, owns) = match self.kind {
            EventKind::Master => ("MASTER", "now owning"),
            EventKind::Backup => ("BACKUP", "no longer owning"),
            EventKind::Fault => ("FAULT", "no longer owning"),
            EventKind::Deleted => ("DELETED", "no longer owning"),
            EventKind::Stop | EventKind::MasterRxLowerPri | EventKind::MasterPriority | EventKind::BackupPriority => ("", ""),
        };
        let subject = if self.kind == EventKind::Deleted {
            "Deleted".to_owned()
        } else if state.is_empty() {
            "Stopping".to_owned()
        } else {
            format!("Entering {state} state")
        };
        let (kind, name, body) = match &self.subject {
            Subject::Instance(name) if self.kind == EventKind::Deleted => {
                ("Instance", name, "VRRP Deleted at reload".to_owned())
            }
            Subject::Instance(name) if state.is_empty() => ("Instance", name, "VRRP Instance stopping".to_owned()),
            Subject::Instance(name) => ("Instance", name, format!("VRRP Instance is {owns} VRRP VIPs")),
            Subject::SyncGroup(name) if state.is_empty() => {
                ("Group", name, "All VRRP group instances are now stopping".to_owned())
            }
            Subject::SyncGroup(name) => ("Group", name, format!("All VRRP group instances are now in {state} state")),
        };
        Message { subject: format!("[{router}] VRRP {kind} {name} - {subject}"), body: format!("=> {body} <=") }
    }
}

#[cfg(test)]
mod tests;
