//! Drives the [`Manager`] with a simulated clock and scripted outcomes.

use super::group::{Action, Invocation, Operation, Outcome};
use super::manager::Manager;
use super::status::{GroupStatus, ResourceState};
use crate::testing::resolve_config;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_model::event::{Event, EventKind, LeaseEvent, Subject};
use std::collections::BTreeSet;
use std::time::Duration;

const TOKEN: u64 = 7;
const NOTHING: [&str; 0] = [];

fn web() -> Subject {
    Subject::Instance("web".to_owned())
}

/// A node whose resources are units that start and stop at once.
struct Node {
    manager: Manager,
    now: LeaseInstant,
    active: BTreeSet<String>,
    /// The commands that fail, such as `start db`.
    failing: BTreeSet<&'static str>,
    is_renewing: bool,
}

impl Node {
    fn new(units: &[&str]) -> Self {
        let mut node = Self {
            manager: Manager::default(),
            now: LeaseInstant::default() + Duration::from_secs(1),
            active: BTreeSet::new(),
            failing: BTreeSet::new(),
            is_renewing: true,
        };
        node.configure(units);
        node
    }

    fn standby(units: &[&str]) -> Self {
        let mut node = Self::new(units);
        node.report_backup();
        node.run(0);
        node
    }

    fn holder(units: &[&str]) -> Self {
        let mut node = Self::standby(units);
        node.lease(LeaseEvent::Acquired(web(), TOKEN));
        node.run(0);
        node
    }

    fn configure(&mut self, units: &[&str]) {
        let list: Vec<_> = units
            .iter()
            .map(|it| format!("{{ unit = '{it}' }}"))
            .collect();
        self.manager.configure(&resolve_config(&format!(
            "[vip.web]\ninterface = 'eth0'\nvrid = 1\naddresses = ['203.0.113.10/24']\n\
             resources = [{}]",
            list.join(", ")
        )));
    }

    fn report_backup(&mut self) {
        self.manager.on_event(&Event {
            subject: web(),
            kind: EventKind::Backup,
            priority: 100,
            token: None,
        });
    }

    fn lease(&mut self, event: LeaseEvent) {
        self.manager.on_lease_event(&event);
    }

    fn poll(&mut self) -> Vec<Action> {
        if self.is_renewing {
            self.lease(LeaseEvent::Renewed(self.now + Duration::from_secs(1)));
        }
        let actions = self.manager.poll(self.now).into_iter();
        actions.map(|(_, action)| action).collect()
    }

    /// Runs for `seconds`, waking only at the manager's deadlines. Returns the commands.
    fn run(&mut self, seconds: u64) -> Vec<String> {
        let end = self.now + Duration::from_secs(seconds);
        let mut log = Vec::new();
        loop {
            if let Some(Action::Run(invocation)) = self.poll().pop() {
                let command = format!("{} {}", invocation.operation, invocation.resource.name);
                let outcome = self.execute(&command, &invocation);
                self.manager.finish(self.now, "web", outcome);
                log.push(command);
                continue;
            }

            match self.manager.next_deadline(self.now) {
                Some(deadline) if end.reached(deadline) => {
                    assert!(!self.now.reached(deadline), "the task would spin");
                    self.now = deadline;
                }
                Some(_) | None => {
                    self.now = end;
                    return log;
                }
            }
        }
    }

    fn execute(&mut self, command: &str, invocation: &Invocation) -> Outcome {
        if self.failing.contains(command) {
            return Outcome::Failure("exit status: 1".to_owned());
        }

        let name = &invocation.resource.name;
        match invocation.operation {
            Operation::Start => drop(self.active.insert(name.clone())),
            Operation::Stop => drop(self.active.remove(name)),
            Operation::Check | Operation::Probe if self.active.contains(name) => {}
            Operation::Check | Operation::Probe => return Outcome::NotRunning("dead".to_owned()),
        }
        Outcome::Success
    }

    fn status(&self) -> GroupStatus {
        self.manager.statuses().remove("web").unwrap_or_default()
    }

    fn errors(&self) -> Vec<String> {
        let resources = self.status().resources.into_iter();
        resources.filter_map(|resource| resource.error).collect()
    }

    fn yields(&self) -> bool {
        self.status().yields_for.is_some()
    }
}

#[test]
fn resources_start_in_order_and_stop_in_reverse() {
    let mut node = Node::standby(&["fs", "db"]);
    assert_eq!(node.run(100), NOTHING, "a standby checks only once");

    node.lease(LeaseEvent::Acquired(web(), TOKEN));
    assert_eq!(node.run(9), ["start fs", "start db"]);
    assert_eq!(node.run(1), ["check fs", "check db"]);

    node.lease(LeaseEvent::Released(web()));
    assert_eq!(node.run(100), ["stop db", "stop fs"]);
}

#[test]
fn resources_stop_at_the_end_of_the_lease_without_a_report() {
    let mut node = Node::holder(&["db"]);
    node.is_renewing = false;
    assert_eq!(node.run(1), ["stop db"]);

    node.is_renewing = true;
    assert_eq!(node.run(0), ["start db"], "the lease was renewed after all");
}

#[test]
fn new_supervisor_keeps_the_resources_of_a_resumed_lease() {
    let mut node = Node::new(&["fs", "db"]);
    node.active.insert("fs".to_owned());
    node.is_renewing = false;
    node.lease(LeaseEvent::Acquired(web(), TOKEN));
    assert_eq!(node.run(5), NOTHING);

    node.is_renewing = true;
    assert_eq!(node.run(0), ["check fs", "check db", "start db"]);
}

#[test]
fn new_supervisor_stops_leftovers_only_once_it_is_a_standby() {
    let mut node = Node::new(&["fs", "db"]);
    node.active.insert("fs".to_owned());
    assert_eq!(node.run(100), NOTHING);

    node.report_backup();
    assert_eq!(node.run(100), ["check db", "check fs", "stop fs"]);
}

#[test]
fn supervisor_that_never_had_a_daemon_stops_nothing() {
    let mut node = Node::new(&["db"]);
    node.active.insert("db".to_owned());
    node.manager.stop();
    assert_eq!(node.run(100), NOTHING);
    assert!(node.manager.has_finished_stops());
}

#[test]
fn single_failure_is_repaired_without_touching_the_other_resources() {
    let mut node = Node::holder(&["eip", "proxy"]);
    node.active.remove("eip");
    assert_eq!(node.run(10), ["check eip", "start eip", "check proxy"]);
    assert_eq!(node.errors(), ["check failed: dead"]);

    node.run(10);
    assert_eq!(node.errors(), NOTHING);
}

#[test]
fn repeated_failures_lead_to_a_restart_and_then_to_yielding() {
    let mut node = Node::holder(&["fs", "db", "app"]);
    node.failing.insert("check db");
    let repairs = |node: &mut Node| {
        let mut commands = node.run(10);
        commands.retain(|command| !command.starts_with("check"));
        commands
    };

    assert_eq!(repairs(&mut node), ["start db"]);
    let restart = ["stop app", "stop db", "start db", "start app"];
    assert_eq!(repairs(&mut node), restart);
    assert!(!node.yields());

    assert_eq!(repairs(&mut node), restart);
    assert!(node.yields());

    node.failing.clear();
    assert_eq!(repairs(&mut node), NOTHING);
    assert!(!node.yields(), "no other director took over, and it works");
}

#[test]
fn hold_off_doubles_and_ends_with_a_reload() {
    let mut node = Node::standby(&["db", "app"]);
    node.failing.insert("start db");

    for (token, hold_off) in [(1, 60), (2, 120), (3, 240)] {
        node.lease(LeaseEvent::Acquired(web(), token));
        let commands = node.run(3);
        assert!(node.yields() && !commands.contains(&"start app".to_owned()));

        node.lease(LeaseEvent::Released(web()));
        node.run(hold_off - 1);
        assert!(node.yields());
        node.run(1);
        assert!(!node.yields());
    }

    node.lease(LeaseEvent::Acquired(web(), 4));
    node.run(3);
    node.lease(LeaseEvent::Released(web()));
    node.run(0);
    node.configure(&["db", "app"]);
    assert!(!node.yields());
}

#[test]
fn inconclusive_check_is_reported_and_changes_nothing() {
    let mut node = Node::holder(&["eip"]);
    for _ in 0..10 {
        node.now = node.now + Duration::from_secs(10);
        let [Action::Run(invocation)] = &node.poll()[..] else {
            unreachable!("one check is due");
        };
        assert_eq!(invocation.operation, Operation::Check);

        let outcome = Outcome::Inconclusive("no answer".to_owned());
        node.manager.finish(node.now, "web", outcome);
    }

    assert_eq!(node.errors(), ["check is inconclusive: no answer"]);
    assert!(!node.yields());
}

#[test]
fn handover_waits_for_each_stop_but_not_for_its_retries() {
    let mut node = Node::holder(&["fs", "db"]);
    node.failing.insert("stop db");
    node.lease(LeaseEvent::HandingOver(web(), TOKEN));

    assert_eq!(node.poll().len(), 1);
    assert_eq!(node.status().stopped_token, None);
    let outcome = Outcome::Failure("busy".to_owned());
    node.manager.finish(node.now, "web", outcome);

    assert_eq!(node.run(0), ["stop fs"]);
    assert_eq!(node.status().stopped_token, Some(TOKEN));
    assert_eq!(node.errors(), ["stop failed: busy"]);

    node.lease(LeaseEvent::Released(web()));
    node.failing.clear();
    assert_eq!(node.run(100), ["stop db"]);
    assert_eq!(node.errors(), NOTHING);
}

#[test]
fn release_kills_a_start_and_stops_its_resource() {
    let mut node = Node::standby(&["db"]);
    node.lease(LeaseEvent::Acquired(web(), TOKEN));
    assert_eq!(node.poll().len(), 1);

    node.lease(LeaseEvent::Released(web()));
    let [Action::Cancel, Action::Run(stop)] = &node.poll()[..] else {
        unreachable!("the start is cancelled");
    };
    assert_eq!((stop.operation, stop.token), (Operation::Stop, Some(TOKEN)));
}

#[test]
fn new_token_restarts_the_resources_but_a_resumed_one_does_not() {
    let mut node = Node::holder(&["db"]);
    node.lease(LeaseEvent::Acquired(web(), TOKEN));
    assert_eq!(node.run(0), NOTHING);

    node.lease(LeaseEvent::Released(web()));
    node.lease(LeaseEvent::Acquired(web(), TOKEN + 1));
    assert_eq!(node.run(0), ["stop db", "start db"]);
}

#[test]
fn reload_restarts_only_from_the_first_changed_resource() {
    let mut node = Node::holder(&["fs", "db", "app"]);
    node.configure(&["fs", "db2", "app"]);
    let stops = ["stop app", "stop db"];
    let starts = ["check db2", "start db2", "check app", "start app"];
    assert_eq!(node.run(0), [&stops[..], &starts].concat());

    node.configure(&[]);
    assert_eq!(node.run(0), ["stop app", "stop db2", "stop fs"]);
    assert!(!node.manager.is_in_use());
}

#[test]
fn removed_resource_is_stopped_until_that_succeeds() {
    let mut node = Node::holder(&["db", "app"]);
    node.failing.insert("stop db");
    node.configure(&["app"]);
    let swap = ["stop app", "stop db", "check app", "start app"];
    assert_eq!(node.run(0), swap);
    assert!(node.manager.has_finished_stops());

    assert_eq!(node.run(3), ["stop db"; 2]);
    assert_eq!(node.errors(), ["stop failed: exit status: 1"]);

    node.failing.clear();
    assert_eq!(node.run(9), ["stop db", "check app"]);
    assert_eq!(node.status().resources.len(), 1);
}

#[test]
fn removed_resource_that_never_ran_is_forgotten() {
    let mut node = Node::holder(&["db"]);
    node.failing
        .extend(["check typo", "start typo", "stop typo"]);
    node.configure(&["db", "typo"]);
    node.run(5);
    assert!(node.yields());

    node.configure(&["db"]);
    node.run(0);
    assert_eq!(node.errors(), NOTHING);
    assert!(!node.yields());
}

#[test]
fn standby_reports_an_agent_that_cannot_run_and_does_not_stop_it() {
    let mut node = Node::new(&["eip"]);
    node.failing.insert("check eip");
    node.report_backup();
    assert_eq!(node.run(3), ["check eip"; 3]);
    assert_eq!(node.errors(), ["check failed: exit status: 1"]);

    node.failing.clear();
    node.run(100);
    assert_eq!(node.errors(), NOTHING);
    assert_eq!(node.status().resources[0].state, ResourceState::Stopped);
}
