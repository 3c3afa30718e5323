//! Simulated directors: their clock, daemons and hosts. Each runs a real [`Manager`].

use crate::host::resources::command::{
    Completion, Description, ErrorClass, Invocation, Operation, Outcome,
};
use crate::host::resources::group::Action;
use crate::host::resources::manager::Manager;
use hamesh_config::Config;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_model::InstanceName;
use hamesh_model::event::{Event, EventKind, LeaseEvent, Subject};
use hamesh_model::resource::{GetResources, Phase, Survey, SurveyReplies};
use hamesh_model::resource_status::{GroupStatus, ResourceFailure, ResourceProblem};
use hamesh_testing::resolve_config;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// The instance that most tests use.
pub const WEB: &str = "web";
/// The time limit of each command.
pub const TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than a real lease, so that its end wakes no manager.
const LEASE: Duration = Duration::from_hours(1);
/// More rounds without time passing mean that the managers would spin.
const MAX_ROUNDS: usize = 1000;

/// The text of an instance whose resources are these units.
pub fn vip(name: &str, vrid: u8, units: &[&str]) -> String {
    let entry = |unit| format!("{{ unit = '{unit}', timeout = '{TIMEOUT:?}' }}");
    let entries: Vec<_> = units.iter().map(entry).collect();
    format!(
        "[vip.{name}]\ninterface = 'eth0'\nvrid = {vrid}\naddresses = ['203.0.113.{vrid}/24']\n\
         resources = [{}]\n",
        entries.join(", ")
    )
}

fn subject(instance: &str) -> Subject {
    Subject::Instance(instance.to_owned())
}

/// A director.
#[derive(Default)]
pub struct Node {
    pub manager: Manager,
    /// The resources that run.
    pub active: BTreeSet<String>,
    /// The commands that fail, such as `start db`. An inspection is named `check`.
    pub failing: BTreeMap<String, Outcome>,
    /// How long a command takes, unless it is listed in `durations`.
    pub default_duration: Duration,
    pub durations: BTreeMap<&'static str, Duration>,
    pub description: Description,
    /// The daemon neither sends nor answers queries until then.
    pub daemon_starts_at: LeaseInstant,
    pub has_stopped_renewing: bool,
    /// The resources that hamesh has started and not stopped.
    started: BTreeSet<String>,
    saved_tokens: BTreeMap<InstanceName, u64>,
    commands: BTreeMap<InstanceName, RunningCommand>,
    surveys: Vec<OpenSurvey>,
}

struct RunningCommand {
    name: String,
    invocation: Invocation,
    ends_at: LeaseInstant,
}

struct OpenSurvey {
    survey: Survey,
    query: GetResources,
    /// The nodes whose replies are outstanding.
    pending: BTreeSet<usize>,
    replies: SurveyReplies,
    sent_at: LeaseInstant,
}

#[derive(Clone, Copy)]
struct Lease {
    node: usize,
    token: u64,
    since: LeaseInstant,
}

pub struct Site {
    pub now: LeaseInstant,
    pub nodes: Vec<Node>,
    /// Makes every command on every node fail.
    pub is_throttled: bool,
    /// Whether each of the next checks on any node fails.
    pub throttled_checks: VecDeque<bool>,
    /// The time until the replies to a survey arrive.
    pub latency: Duration,
    config: Arc<Config>,
    leases: BTreeMap<InstanceName, Lease>,
    last_token: u64,
    /// The commands since the last [`Self::run`], such as `lb1 start db`.
    log: Vec<String>,
}

/// The events.
impl Site {
    /// Starts `count` directors that have not learnt their role yet.
    pub fn new(count: usize, config: &str) -> Self {
        let mut site = Self {
            now: LeaseInstant::default() + Duration::from_secs(1),
            nodes: (0..count).map(|_| Node::default()).collect(),
            is_throttled: false,
            throttled_checks: VecDeque::new(),
            latency: Duration::ZERO,
            config: resolve_config(config),
            leases: BTreeMap::new(),
            last_token: 0,
            log: Vec::new(),
        };
        site.reload(config);
        site
    }

    /// Starts `count` directors, of which the first runs these units for [`WEB`].
    pub fn serving(count: usize, units: &[&str]) -> Self {
        let mut site = Self::new(count, &vip(WEB, 1, units));
        for node in 0..count {
            site.report_roles(node);
        }
        site.run(0);

        site.grant(WEB, 0);
        site.run(0);
        site
    }

    pub fn reload(&mut self, config: &str) {
        self.config = resolve_config(config);
        for node in &mut self.nodes {
            let saved_token = |name: &str| node.saved_tokens.get(name).copied();
            node.manager.configure(&self.config, saved_token);
        }
    }

    /// Sends the first report of a new daemon for each instance.
    pub fn report_roles(&mut self, node: usize) {
        let manager = &mut self.nodes[node].manager;
        for name in self.config.instances.keys() {
            match self.leases.get(name).filter(|lease| lease.node == node) {
                Some(lease) => {
                    manager.on_lease_event(&LeaseEvent::Acquired(subject(name), lease.token));
                }
                None => manager.on_event(&Event {
                    subject: subject(name),
                    kind: EventKind::Backup,
                    priority: 100,
                    token: None,
                }),
            }
        }
    }

    /// Ends the lease for `instance` at once, as a fault does.
    pub fn release(&mut self, instance: &str) {
        if let Some(lease) = self.leases.remove(instance) {
            let event = LeaseEvent::Released(subject(instance));
            self.nodes[lease.node].manager.on_lease_event(&event);
        }
    }

    /// Moves `instance` to `node` at once, under a new token.
    pub fn grant(&mut self, instance: &str, node: usize) {
        self.release(instance);
        self.last_token += 1;

        let lease = Lease {
            node,
            token: self.last_token,
            since: self.now,
        };
        self.leases.insert(instance.to_owned(), lease);
        let event = LeaseEvent::Acquired(subject(instance), lease.token);
        self.nodes[node].manager.on_lease_event(&event);
    }

    /// Moves [`WEB`] to `node` as a preemption does, once the holder's stops are over.
    pub fn hand_over(&mut self, node: usize) {
        let lease = self.leases[WEB];
        let event = LeaseEvent::HandingOver(subject(WEB), lease.token);
        self.nodes[lease.node].manager.on_lease_event(&event);

        self.run_until(|site| {
            let stopped_token = site.status(lease.node).stopped_token;
            (stopped_token == Some(lease.token)).then_some(())
        });
        self.grant(WEB, node);
    }

    /// Moves [`WEB`] to `node` as `hamesh vip move` does: the holder stops the resources first, and
    /// keeps the lease if that fails.
    pub fn move_to(&mut self, node: usize) -> Result<(), ResourceFailure> {
        let holder = self.holder();
        let pauses = self.nodes[holder].manager.pause(&[WEB.to_owned()]);

        let result = self.run_until(|site| site.nodes[holder].manager.pause_result(&pauses));
        if result.is_ok() {
            self.hand_over(node);
        }
        self.nodes[holder].manager.resume(&pauses);
        result
    }

    /// Lets the lease of `node` end after `remaining`, without a report.
    pub fn stop_renewing(&mut self, node: usize, remaining: Duration) {
        let node = &mut self.nodes[node];
        node.has_stopped_renewing = true;
        node.manager
            .on_lease_event(&LeaseEvent::Renewed(self.now + remaining));
    }

    /// Replaces the daemon of `node`, which takes `downtime`.
    pub fn restart_daemon(&mut self, node: usize, downtime: Duration) {
        self.nodes[node].daemon_starts_at = self.now + downtime;
        self.nodes[node].surveys.clear();
    }

    /// Replaces both processes of `node`, and kills its commands. Call [`Self::report_roles`] next.
    pub fn restart_supervisor(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        node.commands.clear();
        node.surveys.clear();

        node.manager = Manager::default();
        let saved_token = |name: &str| node.saved_tokens.get(name).copied();
        node.manager.configure(&self.config, saved_token);
    }

    /// Makes `command` fail on `node` with a soft error.
    pub fn break_command(&mut self, node: usize, command: &str) {
        let failing = &mut self.nodes[node].failing;
        failing.insert(command.to_owned(), soft_error());
    }

    /// Ends the resource `name` on `node` without a command.
    pub fn crash(&mut self, node: usize, name: &str) {
        self.nodes[node].active.remove(name);
        self.nodes[node].started.remove(name);
    }
}

/// The passing of time.
impl Site {
    /// Runs for `seconds`. Returns the starts and stops since the last call.
    pub fn run(&mut self, seconds: u64) -> Vec<String> {
        let mut log = self.run_with_checks(seconds);
        log.retain(|command| !command.contains("check"));
        log
    }

    /// As [`Self::run`], but returns all commands.
    pub fn run_with_checks(&mut self, seconds: u64) -> Vec<String> {
        self.advance(Duration::from_secs(seconds));
        std::mem::take(&mut self.log)
    }

    /// Lets `duration` pass, and wakes the managers only at their deadlines.
    pub fn advance(&mut self, duration: Duration) {
        let end = self.now + duration;
        loop {
            self.settle();
            if self.now.reached(end) {
                return;
            }
            self.now = self.timers().fold(end, LeaseInstant::earlier);
        }
    }

    fn run_until<T>(&mut self, condition: impl Fn(&Self) -> Option<T>) -> T {
        for _ in 0..MAX_ROUNDS {
            self.settle();
            if let Some(value) = condition(self) {
                return value;
            }
            self.advance(Duration::from_millis(100));
        }
        unreachable!("the stops have not ended: {:?}", self.log);
    }

    fn timers(&self) -> impl Iterator<Item = LeaseInstant> {
        let mut timers = Vec::new();
        for node in &self.nodes {
            timers.push(node.daemon_starts_at);
            timers.extend(node.manager.next_deadline(self.now));
            timers.extend(node.commands.values().map(|command| command.ends_at));
            timers.extend(node.surveys.iter().map(|it| it.sent_at + self.latency));
            timers.extend(node.surveys.iter().map(|it| it.sent_at + it.survey.timeout));
        }

        timers.into_iter().filter(|timer| !self.now.reached(*timer))
    }

    /// Performs everything that is due now.
    fn settle(&mut self) {
        for _ in 0..MAX_ROUNDS {
            let mut has_changed = false;
            for node in 0..self.nodes.len() {
                has_changed |= self.finish_commands(node);
                has_changed |= self.poll(node);
            }
            for node in 0..self.nodes.len() {
                has_changed |= self.finish_surveys(node);
            }
            for node in 0..self.nodes.len() {
                has_changed |= self.start_surveys(node);
            }

            if !has_changed {
                return;
            }
        }
        unreachable!("the managers spin: {:?}", self.log.last_chunk::<10>());
    }

    fn poll(&mut self, index: usize) -> bool {
        let node = &mut self.nodes[index];
        if !node.has_stopped_renewing {
            let renewal = LeaseEvent::Renewed(self.now + LEASE);
            node.manager.on_lease_event(&renewal);
        }

        let actions = node.manager.poll(self.now);
        let has_actions = !actions.is_empty();
        for (instance, action) in actions {
            let node = &mut self.nodes[index];
            match action {
                Action::Run(invocation) => self.start_command(index, instance, *invocation),
                Action::Cancel => drop(node.commands.remove(&instance)),
                Action::SaveToken(Some(token)) => drop(node.saved_tokens.insert(instance, token)),
                Action::SaveToken(None) => drop(node.saved_tokens.remove(&instance)),
            }
        }

        has_actions
    }
}

/// The hosts.
impl Site {
    fn start_command(&mut self, index: usize, instance: InstanceName, invocation: Invocation) {
        let resource = &invocation.resource.name;
        let name = match invocation.operation {
            Operation::Start => format!("start {resource}"),
            Operation::Check | Operation::Inspect => format!("check {resource}"),
            Operation::Stop => format!("stop {resource}"),
        };
        self.log.push(format!("lb{} {name}", index + 1));
        self.assert_safe(index, &instance, &invocation);

        // A resource runs from the beginning of its start until the end of its stop.
        let node = &mut self.nodes[index];
        let fails = self.is_throttled || node.failing.contains_key(&name);
        if invocation.operation == Operation::Start && !fails {
            node.active.insert(resource.clone());
            node.started.insert(resource.clone());
        }

        let duration = node.durations.get(name.as_str());
        let command = RunningCommand {
            ends_at: self.now + *duration.unwrap_or(&node.default_duration),
            name,
            invocation,
        };
        let previous = node.commands.insert(instance, command);
        assert!(previous.is_none(), "two commands run at once");
    }

    fn finish_commands(&mut self, index: usize) -> bool {
        let now = self.now;
        let commands = &mut self.nodes[index].commands;
        let has_ended = |_: &InstanceName, it: &mut RunningCommand| now.reached(it.ends_at);
        let ended: Vec<_> = commands.extract_if(.., has_ended).collect();

        for (instance, command) in &ended {
            let completion = Completion {
                outcome: self.execute(index, command),
                description: Some(self.nodes[index].description),
            };
            self.nodes[index].manager.finish(now, instance, completion);
        }
        !ended.is_empty()
    }

    fn execute(&mut self, index: usize, command: &RunningCommand) -> Outcome {
        if self.is_throttled {
            return soft_error();
        }
        if command.invocation.operation.is_check() {
            let is_throttled = self.throttled_checks.pop_front();
            if is_throttled == Some(true) {
                return soft_error();
            }
        }
        if let Some(outcome) = self.nodes[index].failing.get(&command.name) {
            return outcome.clone();
        }

        let name = &command.invocation.resource.name;
        let is_active = self.nodes[index].active.contains(name);
        match command.invocation.operation {
            Operation::Stop => self.crash(index, name),
            Operation::Start if !is_active => return soft_error(),
            Operation::Check | Operation::Inspect if !is_active => {
                return Outcome::NotRunning("dead".to_owned());
            }
            Operation::Start | Operation::Check | Operation::Inspect => {}
        }
        Outcome::Success
    }

    /// Checks the guarantees that every command must keep.
    fn assert_safe(&self, index: usize, instance: &str, invocation: &Invocation) {
        let Some(config) = self.config.instances.get(instance) else {
            return;
        };
        let names: Vec<_> = config.resources.iter().map(|it| &it.name).collect();
        let name = &invocation.resource.name;
        let Some(position) = names.iter().position(|other| *other == name) else {
            return;
        };

        match invocation.operation {
            Operation::Stop if self.config.instances.len() == 1 => {
                let started = &self.nodes[index].started;
                let dependant = names[position + 1..]
                    .iter()
                    .find(|it| started.contains(**it));
                assert_eq!(dependant, None, "{name} stops first: {:?}", self.log);
            }
            Operation::Start if self.config.instances.len() == 1 => {
                self.assert_sole_starter(index, instance);
            }
            Operation::Start | Operation::Stop | Operation::Check | Operation::Inspect => {}
        }
    }

    /// Checks that `index` holds the lease, and that any second copy is overdue and reported.
    fn assert_sole_starter(&self, index: usize, instance: &str) {
        let lease = self.leases[instance];
        assert_eq!(lease.node, index, "a standby starts a resource");

        // A daemon that stays away for a minute stands for an unreachable machine.
        let horizon = self.now + Duration::from_mins(1);
        let has_copy = |(other, node): (usize, &Node)| {
            other != index && !node.started.is_empty() && horizon.reached(node.daemon_starts_at)
        };
        if !self.nodes.iter().enumerate().any(has_copy) {
            return;
        }

        let status = self.status(index);
        let is_reported = |problem| matches!(problem, &ResourceProblem::Duplicated(_));
        assert!(
            self.now.since(lease.since) >= status.stop_limit
                && status.problems.iter().any(is_reported),
            "a second copy starts: {:?}",
            self.log
        );
    }
}

/// The daemons.
impl Site {
    fn has_daemon(&self, node: usize) -> bool {
        self.now.reached(self.nodes[node].daemon_starts_at)
    }

    fn start_surveys(&mut self, index: usize) -> bool {
        if !self.has_daemon(index) {
            return false;
        }

        let mut has_started = false;
        for (instance, status) in self.nodes[index].manager.statuses(self.now) {
            for survey in status.surveys {
                let open = &self.nodes[index].surveys;
                if !open
                    .iter()
                    .any(|it| it.survey == survey && it.query.instance == instance)
                {
                    self.send_survey(index, &instance, survey);
                    has_started = true;
                }
            }
        }
        has_started
    }

    fn send_survey(&mut self, index: usize, instance: &str, survey: Survey) {
        let query = GetResources {
            instance: instance.to_owned(),
            check: survey.check.clone(),
        };

        let pending: BTreeSet<_> = (0..self.nodes.len()).filter(|it| *it != index).collect();
        for peer in &pending {
            if self.has_daemon(*peer) {
                self.nodes[*peer].manager.on_query(&query);
            }
        }

        self.nodes[index].surveys.push(OpenSurvey {
            survey,
            query,
            pending,
            replies: SurveyReplies::new(),
            sent_at: self.now,
        });
    }

    fn finish_surveys(&mut self, index: usize) -> bool {
        let mut has_finished = false;
        for mut open in std::mem::take(&mut self.nodes[index].surveys) {
            self.collect_replies(&mut open);

            let node = &mut self.nodes[index];
            if open.pending.is_empty() && self.now.reached(open.sent_at + self.latency) {
                let instance = &open.query.instance;
                node.manager
                    .on_replies(self.now, instance, &open.survey, &open.replies);
                has_finished = true;
            } else {
                node.surveys.push(open);
            }
        }
        has_finished
    }

    fn collect_replies(&self, open: &mut OpenSurvey) {
        let has_timed_out = self.now.reached(open.sent_at + open.survey.timeout);
        for peer in open.pending.clone() {
            let is_silent = has_timed_out || !self.has_daemon(peer);
            let reply = self.nodes[peer].manager.reply(&open.query);

            if is_silent || reply.is_some() {
                let reply = if is_silent { None } else { reply };
                open.replies.insert(format!("lb{}", peer + 1), reply);
                open.pending.remove(&peer);
            }
        }
    }
}

/// Queries.
impl Site {
    /// The holder of [`WEB`].
    pub fn holder(&self) -> usize {
        self.leases[WEB].node
    }

    /// The status of [`WEB`] on `node`.
    pub fn status(&self, node: usize) -> GroupStatus {
        let mut statuses = self.nodes[node].manager.statuses(self.now);
        statuses.remove(WEB).unwrap_or_default()
    }

    /// The phase of [`WEB`] that `node` reports to another director.
    pub fn phase(&self, node: usize) -> Phase {
        let query = GetResources {
            instance: WEB.to_owned(),
            check: None,
        };
        self.nodes[node].manager.reply(&query).unwrap().phase
    }

    /// Whether `node` leaves [`WEB`] to any healthy director.
    pub fn is_last_resort(&self, node: usize) -> bool {
        self.status(node).priority_limit.is_some()
    }

    /// The problems of [`WEB`] on `node`, as their summaries.
    pub fn problems(&self, node: usize) -> Vec<String> {
        let problems = self.status(node).problems;
        problems.iter().map(ResourceProblem::summary).collect()
    }
}

fn soft_error() -> Outcome {
    Outcome::Error(ErrorClass::Soft, "exit status: 1".to_owned())
}
