//! Turns events into script runs, FIFO lines and mail in keepalived's formats, without I/O.
//!
//! The scripts of one instance, sync group, service or real server run in order, one at a time. A
//! full queue drops its oldest entry, so that the latest state is always delivered.

use super::leases::RequiredLease;
use crate::config::{FifoTopic, InstanceNotify, NotifyConfig, NotifyTrigger, ScriptCommand};
use crate::model::event::{Event, EventKind, Subject};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

pub(super) const MAX_QUEUED_SCRIPTS: usize = 32;
const MAX_EARLY_EVENTS: usize = 8192;

/// A service or one of its real servers went up or down on this director.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceChange {
    /// The service in keepalived's notation, such as `[203.0.113.10]:tcp:80`.
    pub service: String,
    /// The real server in the same notation, or `None` if the service itself changed.
    pub server: Option<String>,
    /// The new state.
    pub up: bool,
    /// The script to run.
    pub script: Option<ScriptCommand>,
    /// The text of the mail to send.
    pub mail: Option<String>,
}

#[derive(Debug)]
pub(super) enum Input {
    Vrrp(Event),
    Service(ServiceChange),
    /// The script started by [`Action::Run`] has exited, failed to start or exceeded its timeout.
    ScriptFinished(QueueId),
    /// The daemon is stopping and has released its VIPs.
    Stopped,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Run the script, then send [`Input::ScriptFinished`].
    Run(QueueId, ScriptRun),
    /// Write the line to every FIFO for the topic, unless the lease has ended.
    Write(FifoTopic, String, Option<RequiredLease>),
    Mail(Mail),
    /// Log that the script was dropped from a full queue.
    Dropped(QueueId, ScriptRun),
}

/// Identifies a script queue.
#[derive(Clone, Debug, derive_more::Display, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum QueueId {
    Vip(Subject),
    /// A service, and optionally one of its real servers.
    #[display("{_0}{}", _1.as_ref().map(|server| format!(" {server}")).unwrap_or_default())]
    Service(String, Option<String>),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct ScriptRun {
    pub command: ScriptCommand,
    /// The fencing token to pass in the environment.
    pub token: Option<u64>,
    /// The script must not start after this lease has ended.
    pub lease: Option<RequiredLease>,
}

/// A notification by mail.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mail {
    /// Starts with the configured prefix.
    pub subject: String,
    /// Plain text.
    pub body: String,
}

#[derive(Debug, Default)]
struct SubjectState {
    config: InstanceNotify,
    /// The last transition, updated with the current priority and token.
    last_event: Option<Event>,
    last_mailed: Option<EventKind>,
    /// A reload removed the subject. Its entry stays, because its final events can arrive after the
    /// reload.
    removed: bool,
}

#[derive(Debug, Default)]
pub(super) struct Notifier {
    node: String,
    config: NotifyConfig,
    subjects: BTreeMap<Subject, SubjectState>,
    /// Events for subjects that are not configured yet. The director applies a reload before the
    /// notifier does.
    early_events: Vec<Event>,
    /// The waiting scripts. A queue exists exactly while one of its scripts is running.
    queues: BTreeMap<QueueId, VecDeque<ScriptRun>>,
    actions: Vec<Action>,
}

impl Notifier {
    pub fn new(
        node: &str,
        config: &NotifyConfig,
        subjects: impl IntoIterator<Item = (Subject, InstanceNotify)>,
    ) -> Self {
        let mut notifier = Self {
            node: node.to_owned(),
            ..Self::default()
        };
        notifier.reconfigure(config, subjects);
        notifier
    }

    /// Replaces the configuration. Returns the actions for `fifo_on_reload` and for the first
    /// events of new subjects.
    pub fn reconfigure(
        &mut self,
        config: &NotifyConfig,
        subjects: impl IntoIterator<Item = (Subject, InstanceNotify)>,
    ) -> Vec<Action> {
        self.config = config.clone();
        for state in self.subjects.values_mut() {
            // A subject that is added again must mail its first state.
            state.last_mailed.take_if(|_| state.removed);
            state.removed = true;
        }
        for (subject, config) in subjects {
            let state = self.subjects.entry(subject).or_default();
            (state.config, state.removed) = (config, false);
        }
        if config.fifo_on_reload {
            self.current_states()
                .iter()
                .for_each(|event| self.write_event(event));
        }
        for event in std::mem::take(&mut self.early_events) {
            self.handle_vrrp(event);
        }
        self.early_events.clear();
        std::mem::take(&mut self.actions)
    }

    /// Whether no script is running or queued.
    pub fn is_idle(&self) -> bool {
        self.queues.is_empty()
    }

    pub fn handle(&mut self, input: Input) -> Vec<Action> {
        match input {
            Input::Vrrp(event) => self.handle_vrrp(event),
            Input::Service(change) => self.handle_service(change),
            Input::Stopped => {
                for event in self.current_states() {
                    self.handle_vrrp(Event {
                        kind: EventKind::Stop,
                        ..event
                    });
                }
            }
            Input::ScriptFinished(queue) => {
                match self.queues.get_mut(&queue).and_then(VecDeque::pop_front) {
                    Some(run) => self.actions.push(Action::Run(queue, run)),
                    None => drop(self.queues.remove(&queue)),
                }
            }
        }
        std::mem::take(&mut self.actions)
    }

    fn current_states(&self) -> Vec<Event> {
        self.subjects
            .values()
            .filter(|state| !state.removed)
            .filter_map(|state| state.last_event.clone())
            .collect()
    }

    fn handle_vrrp(&mut self, mut event: Event) {
        let Some(state) = self.subjects.get_mut(&event.subject) else {
            if self.early_events.len() < MAX_EARLY_EVENTS {
                self.early_events.push(event);
            }
            return;
        };
        let (trigger, is_transition) = (script_trigger(event.kind), event.kind.is_transition());
        // Without `notify_deleted`, keepalived reports a removal as FAULT, but does not run
        // `notify_fault`.
        if event.kind == EventKind::Deleted
            && !state.config.scripts.contains_key(&NotifyTrigger::Deleted)
        {
            if state
                .last_event
                .as_ref()
                .is_some_and(|last| last.kind == EventKind::Fault)
            {
                return;
            }
            event.kind = EventKind::Fault;
        }
        match &mut state.last_event {
            Some(last) if !is_transition => {
                (last.priority, last.token) = (event.priority, event.token)
            }
            last => *last = Some(event.clone()),
        }
        let config = state.config.clone();
        let should_mail = is_transition
            && config.mail
            && self
                .config
                .mail
                .as_ref()
                .is_some_and(|mail| mail.faults || event.kind != EventKind::Fault)
            && state.last_mailed.replace(event.kind) != Some(event.kind);
        if trigger.is_some() || config.priority_changes {
            self.write_event(&event);
        }
        if should_mail {
            self.mail(transition_mail(&event));
        }

        let queue = QueueId::Vip(event.subject.clone());
        let script_run = |command| ScriptRun {
            command,
            token: event.token,
            lease: required_lease(&event),
        };
        if let Some(run) = trigger
            .and_then(|trigger| config.scripts.get(&trigger))
            .cloned()
            .map(script_run)
        {
            // MASTER_RX_LOWER_PRI repeats with every advertisement, so one queued run is enough.
            if is_transition
                || self
                    .queues
                    .get(&queue)
                    .is_none_or(|waiting| !waiting.contains(&run))
            {
                self.enqueue(queue.clone(), run);
            }
        }
        if is_transition && let Some(mut command) = config.scripts.get(&NotifyTrigger::Any).cloned()
        {
            command.argv.extend(script_arguments(&event));
            self.enqueue(queue, script_run(command));
        }
    }

    fn handle_service(
        &mut self,
        ServiceChange {
            service,
            server,
            up,
            script,
            mail,
        }: ServiceChange,
    ) {
        let state = if up { "UP" } else { "DOWN" };
        let (line, subject) = match &server {
            Some(server) => (
                format!("RS {server} {service} {state}\n"),
                format!("Realserver {server} of virtual server {service} - {state}"),
            ),
            None => (
                format!("VS {service} {state}\n"),
                format!("Virtualserver {service} - {state}"),
            ),
        };
        self.write(FifoTopic::Services, line, None);
        if let Some(body) = mail {
            self.mail(Mail { subject, body });
        }
        if let Some(command) = script {
            self.enqueue(
                QueueId::Service(service, server),
                ScriptRun {
                    command,
                    token: None,
                    lease: None,
                },
            );
        }
    }

    fn write_event(&mut self, event: &Event) {
        let [subject_type, name, kind, priority] = script_arguments(event);
        self.write(
            FifoTopic::Vips,
            format!("{subject_type} \"{name}\" {kind} {priority}\n"),
            required_lease(event),
        );
    }

    fn write(&mut self, topic: FifoTopic, line: String, lease: Option<RequiredLease>) {
        if self
            .config
            .fifos
            .iter()
            .any(|fifo| fifo.topic.is_none_or(|wanted| wanted == topic))
        {
            self.actions.push(Action::Write(topic, line, lease));
        }
    }

    fn mail(&mut self, Mail { subject, body }: Mail) {
        let Some(config) = &self.config.mail else {
            return;
        };
        let subject = format!(
            "[{}] {subject}",
            config.name.as_deref().unwrap_or(&self.node)
        );
        self.actions.push(Action::Mail(Mail {
            subject,
            body: format!("=> {body} <="),
        }));
    }

    fn enqueue(&mut self, queue: QueueId, run: ScriptRun) {
        let Some(waiting) = self.queues.get_mut(&queue) else {
            self.queues.insert(queue.clone(), VecDeque::new());
            self.actions.push(Action::Run(queue, run));
            return;
        };
        waiting.push_back(run);
        if waiting.len() > MAX_QUEUED_SCRIPTS {
            self.actions
                .extend(waiting.pop_front().map(|run| Action::Dropped(queue, run)));
        }
    }
}

/// Returns `None` for priority changes, which are only written to FIFOs.
fn script_trigger(kind: EventKind) -> Option<NotifyTrigger> {
    match kind {
        EventKind::Master => Some(NotifyTrigger::Master),
        EventKind::Backup => Some(NotifyTrigger::Backup),
        EventKind::Fault => Some(NotifyTrigger::Fault),
        EventKind::Stop => Some(NotifyTrigger::Stop),
        EventKind::Deleted => Some(NotifyTrigger::Deleted),
        EventKind::MasterRxLowerPri => Some(NotifyTrigger::MasterRxLowerPri),
        EventKind::MasterPriority | EventKind::BackupPriority => None,
    }
}

fn required_lease(event: &Event) -> Option<RequiredLease> {
    match event.kind {
        EventKind::Master | EventKind::MasterRxLowerPri | EventKind::MasterPriority => {
            Some(RequiredLease {
                subject: event.subject.clone(),
                token: event.token,
            })
        }
        EventKind::Backup
        | EventKind::BackupPriority
        | EventKind::Fault
        | EventKind::Stop
        | EventKind::Deleted => None,
    }
}

/// The arguments that keepalived appends to the `notify` command.
fn script_arguments(event: &Event) -> [String; 4] {
    let (subject_type, name) = match &event.subject {
        Subject::Instance(name) => ("INSTANCE", name),
        Subject::SyncGroup(name) => ("GROUP", name),
    };
    [
        subject_type.to_owned(),
        name.clone(),
        event.kind.to_string(),
        event.priority.to_string(),
    ]
}

fn transition_mail(Event { subject, kind, .. }: &Event) -> Mail {
    let body = match (subject, kind) {
        (Subject::Instance(_), EventKind::Deleted) => "VRRP Deleted at reload".to_owned(),
        (Subject::Instance(_), EventKind::Stop) => "VRRP Instance stopping".to_owned(),
        (Subject::Instance(_), EventKind::Master) => {
            "VRRP Instance is now owning VRRP VIPs".to_owned()
        }
        (Subject::Instance(_), _) => "VRRP Instance is no longer owning VRRP VIPs".to_owned(),
        (Subject::SyncGroup(_), EventKind::Stop) => {
            "All VRRP group instances are now stopping".to_owned()
        }
        (Subject::SyncGroup(_), _) => format!("All VRRP group instances are now in {kind} state"),
    };
    let summary = if *kind == EventKind::Deleted {
        "Deleted"
    } else if *kind == EventKind::Stop {
        "Stopping"
    } else {
        &format!("Entering {kind} state")
    };
    let subject = match subject {
        Subject::Instance(name) => format!("VRRP Instance {name} - {summary}"),
        Subject::SyncGroup(name) => format!("VRRP Group {name} - {summary}"),
    };
    Mail { subject, body }
}
