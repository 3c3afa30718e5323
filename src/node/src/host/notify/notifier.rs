//! Turns events into script runs, FIFO lines and mail in keepalived's formats, without I/O.
//!
//! A *subject* is an instance or a sync group. The scripts of one subject, service or real
//! server run in order, one at a time. A full queue drops its oldest entry, so that the latest
//! state is always delivered.

use super::leases::RequiredLease;
use crate::host::privsep::Mail;
use hamesh_balancer::ServiceChange;
use hamesh_config::{FifoTopic, InstanceNotify, NotifyConfig, NotifyTrigger, ScriptCommand};
use hamesh_model::event::{Event, EventKind, Subject};
use std::collections::{BTreeMap, VecDeque};

/// The most scripts that wait in one queue.
pub(super) const MAX_QUEUED_SCRIPTS: usize = 32;
/// The most events that wait for a reload to configure their subject.
const MAX_EARLY_EVENTS: usize = 8192;

/// An input of [`Notifier::handle`].
#[derive(Debug)]
pub(super) enum Input {
    Vrrp(Event),
    Service(ServiceChange),
    /// The script started by [`Action::Run`] has exited, failed to start or exceeded its timeout.
    ScriptFinished(QueueId),
    /// The daemon is stopping and has released its VIPs.
    Stopped,
}

/// An effect that the [`Notifier`] requests from its caller.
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
    #[display(
        "{service}{}",
        server.as_ref().map(|server| format!(" {server}")).unwrap_or_default()
    )]
    Service {
        service: String,
        server: Option<String>,
    },
}

/// One invocation of a notify script.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ScriptRun {
    pub command: ScriptCommand,
    /// The fencing token to pass in the environment.
    pub token: Option<u64>,
    /// The script must not start after this lease has ended.
    pub lease: Option<RequiredLease>,
}

/// The settings of one instance or sync group, and its latest notifications.
#[derive(Debug, Default)]
struct SubjectState {
    config: InstanceNotify,
    /// The last transition, updated with the current priority and token.
    last_event: Option<Event>,
    /// The state that was last mailed. It is not mailed twice in a row.
    last_mailed: Option<EventKind>,
    /// A reload removed the subject. Its entry stays, because its final events can arrive after the
    /// reload.
    removed: bool,
}

impl SubjectState {
    fn record_event(&mut self, event: &Event) {
        match &mut self.last_event {
            Some(last) if !event.kind.is_transition() => {
                last.priority = event.priority;
                last.token = event.token;
            }
            last => *last = Some(event.clone()),
        }
    }

    fn should_mail(&self, kind: EventKind, notify: &NotifyConfig) -> bool {
        let Some(mail) = &notify.mail else {
            return false;
        };

        self.config.mail
            && kind.is_transition()
            && (mail.faults || kind != EventKind::Fault)
            && self.last_mailed != Some(kind)
    }
}

/// The state machine that decides which notifications an event causes.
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
    /// The actions collected during the current call.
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
            if state.removed {
                state.last_mailed = None;
            }
            state.removed = true;
        }
        for (subject, config) in subjects {
            let state = self.subjects.entry(subject).or_default();
            state.config = config;
            state.removed = false;
        }

        if config.fifo_on_reload {
            for event in self.current_states() {
                self.write_event(&event);
            }
        }

        for event in std::mem::take(&mut self.early_events) {
            self.handle_vrrp(event);
        }
        // Drop the events whose subject is still not configured.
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
            Input::ScriptFinished(queue) => self.start_next_script(queue),
        }

        std::mem::take(&mut self.actions)
    }

    /// The last event of each configured subject.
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

        // A director that is out of service reports STOP at each start, and again when it stops.
        let last_kind = state.last_event.as_ref().map(|last| last.kind);
        if event.kind == EventKind::Stop && matches!(last_kind, None | Some(EventKind::Stop)) {
            return;
        }

        let trigger = script_trigger(event.kind);

        // Without `notify_deleted`, keepalived reports a removal as FAULT, but does not run
        // `notify_fault`.
        if event.kind == EventKind::Deleted
            && !state.config.scripts.contains_key(&NotifyTrigger::Deleted)
        {
            if last_kind == Some(EventKind::Fault) {
                return;
            }
            event.kind = EventKind::Fault;
        }

        state.record_event(&event);
        let should_mail = state.should_mail(event.kind, &self.config);
        if should_mail {
            state.last_mailed = Some(event.kind);
        }

        let config = state.config.clone();
        let is_priority_change = trigger.is_none();
        if !is_priority_change || config.priority_changes {
            self.write_event(&event);
        }
        if should_mail {
            self.send_mail(transition_mail(&event, self.name_of(&event.subject)));
        }
        self.enqueue_scripts(&event, trigger, &config);
    }

    /// Queues the script for `trigger`, followed by the script for all transitions.
    fn enqueue_scripts(
        &mut self,
        event: &Event,
        trigger: Option<NotifyTrigger>,
        config: &InstanceNotify,
    ) {
        let is_transition = event.kind.is_transition();
        let queue = QueueId::Vip(event.subject.clone());
        let script_run = |command| ScriptRun {
            command,
            token: event.token,
            lease: required_lease(event),
        };

        if let Some(trigger) = trigger
            && let Some(command) = config.scripts.get(&trigger)
        {
            let run = script_run(command.clone());
            // MASTER_RX_LOWER_PRI repeats with every advertisement, so one queued run is enough.
            if is_transition || !self.is_queued(&queue, &run) {
                self.enqueue(queue.clone(), run);
            }
        }

        if is_transition && let Some(command) = config.scripts.get(&NotifyTrigger::Any) {
            let mut command = command.clone();
            command.argv.extend(self.script_arguments(event));
            self.enqueue(queue, script_run(command));
        }
    }

    fn handle_service(&mut self, change: ServiceChange) {
        let ServiceChange {
            service,
            server,
            up,
            script,
            mail,
        } = change;
        let state = if up { "UP" } else { "DOWN" };

        let line = match &server {
            Some(server) => format!("RS {server} {service} {state}"),
            None => format!("VS {service} {state}"),
        };
        self.write_fifos(FifoTopic::Services, sanitize_line(&line), None);

        if let Some(body) = mail {
            let subject = match &server {
                Some(server) => {
                    format!("Realserver {server} of virtual server {service} - {state}")
                }
                None => format!("Virtualserver {service} - {state}"),
            };
            self.send_mail(Mail { subject, body });
        }

        if let Some(command) = script {
            let run = ScriptRun {
                command,
                token: None,
                lease: None,
            };
            self.enqueue(QueueId::Service { service, server }, run);
        }
    }

    fn write_event(&mut self, event: &Event) {
        let [subject_type, name, kind, priority] = self.script_arguments(event);
        let line = format!("{subject_type} \"{name}\" {kind} {priority}\n");
        self.write_fifos(FifoTopic::Vips, line, required_lease(event));
    }

    /// The arguments that keepalived appends to the `notify` command.
    fn script_arguments(&self, event: &Event) -> [String; 4] {
        let subject_type = match event.subject {
            Subject::Instance(_) => "INSTANCE",
            Subject::SyncGroup(_) => "GROUP",
        };

        [
            subject_type.to_owned(),
            self.name_of(&event.subject).to_owned(),
            event.kind.to_string(),
            event.priority.to_string(),
        ]
    }

    /// The name under which keepalived would report `subject`.
    fn name_of<'a>(&'a self, subject: &'a Subject) -> &'a str {
        let (Subject::Instance(name) | Subject::SyncGroup(name)) = subject;
        let state = self.subjects.get(subject);
        let original = state.and_then(|state| state.config.original_name.as_ref());
        original.unwrap_or(name)
    }

    /// Emits `line` if any FIFO accepts `topic`. A FIFO without a topic accepts all.
    fn write_fifos(&mut self, topic: FifoTopic, line: String, lease: Option<RequiredLease>) {
        let mut topics = self.config.fifos.iter().map(|fifo| fifo.topic);
        if topics.any(|wanted| wanted.is_none_or(|wanted| wanted == topic)) {
            self.actions.push(Action::Write(topic, line, lease));
        }
    }

    /// Emits a mail with keepalived's decorations, if mail is configured.
    fn send_mail(&mut self, Mail { subject, body }: Mail) {
        let Some(config) = &self.config.mail else {
            return;
        };

        let name = config.name.as_deref().unwrap_or(&self.node);
        self.actions.push(Action::Mail(Mail {
            subject: format!("[{name}] {subject}"),
            body: format!("=> {body} <="),
        }));
    }

    /// Starts `run` if `queue` is idle, and otherwise appends it.
    fn enqueue(&mut self, queue: QueueId, run: ScriptRun) {
        let Some(waiting) = self.queues.get_mut(&queue) else {
            self.queues.insert(queue.clone(), VecDeque::new());
            self.actions.push(Action::Run(queue, run));
            return;
        };

        waiting.push_back(run);
        if waiting.len() > MAX_QUEUED_SCRIPTS
            && let Some(oldest) = waiting.pop_front()
        {
            self.actions.push(Action::Dropped(queue, oldest));
        }
    }

    fn is_queued(&self, queue: &QueueId, run: &ScriptRun) -> bool {
        self.queues
            .get(queue)
            .is_some_and(|waiting| waiting.contains(run))
    }

    /// Starts the next script of `queue`, or removes the queue if it is empty.
    fn start_next_script(&mut self, queue: QueueId) {
        match self.queues.get_mut(&queue).and_then(VecDeque::pop_front) {
            Some(run) => self.actions.push(Action::Run(queue, run)),
            None => {
                self.queues.remove(&queue);
            }
        }
    }
}

/// Returns `text` as one line without the special characters of a shell. The daemon supplies the
/// names in it, and a FIFO's reader may be a script of root.
fn sanitize_line(text: &str) -> String {
    let is_special = |c: char| !c.is_alphanumeric() && !" []:.-_".contains(c);
    text.replace(is_special, "_") + "\n"
}

/// The kind of script that an event runs. Priority changes have none, and only go to FIFOs.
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

/// The lease that must still be held when `event` is delivered. Only events of a MASTER need one.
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

/// The mail for a change of state, in keepalived's wording.
fn transition_mail(Event { subject, kind, .. }: &Event, name: &str) -> Mail {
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
    let title = match subject {
        Subject::Instance(_) => format!("VRRP Instance {name} - {summary}"),
        Subject::SyncGroup(_) => format!("VRRP Group {name} - {summary}"),
    };

    Mail {
        subject: title,
        body,
    }
}
