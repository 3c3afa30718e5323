//! Combines the client checks of all directors into a verdict on each VIP.

use super::catalogue::{self, Occurrence};
use super::report::{ClientCheckStatus, ClientState, ClientStatus};
use super::snapshot::Snapshot;
use hamesh_config::VipMode;
use hamesh_model::text::summarize_names;
use hamesh_node::cluster::client_report::ClientOutcome;
use hamesh_node::cluster::facts::{CLIENT_REPORTS, LINK_STATES};
use hamesh_node::problem::Severity;
use std::collections::BTreeSet;

/// One client check on one director.
struct Test<'a> {
    director: String,
    /// The position of the check in its group's list.
    index: usize,
    name: &'a str,
    outcome: &'a ClientOutcome,
    has_passed: bool,
    /// Whether the director is on the holder's LAN, as far as its probes show.
    reaches_holder: bool,
}

/// The client checks of one VIP with its current holder, on all reachable directors.
pub(crate) struct ClientTests<'a> {
    snapshot: &'a Snapshot,
    vip: &'a str,
    tests: Vec<Test<'a>>,
    /// The positions of the checks that have passed on any director, with any holder.
    pub(crate) proven: BTreeSet<usize>,
}

/// A check that fails on some directors.
pub(crate) struct ClientFailure {
    /// The position of the check in its group's list.
    pub(crate) index: usize,
    /// The check, the directors and the cause on the first of them.
    pub(crate) description: String,
}

impl<'a> ClientTests<'a> {
    pub(crate) fn of(snapshot: &'a Snapshot, vip: &'a str) -> Self {
        let mut tests = Self {
            snapshot,
            vip,
            tests: Vec::new(),
            proven: BTreeSet::new(),
        };
        // Without a quorum, the holder is unknown.
        if snapshot.has_quorum() {
            tests.collect();
        }
        tests
    }

    fn collect(&mut self) {
        let Self { snapshot, vip, .. } = *self;
        let group = snapshot.group_of(vip);
        let Some(grant) = snapshot.state.holder(&group) else {
            return;
        };
        let holder = snapshot.state.holder_node(&group);

        for (node, facts) in &snapshot.facts {
            let Some(report) = CLIENT_REPORTS.read(&facts.values, vip) else {
                continue;
            };
            let checks = report.checks.iter().enumerate();
            let passed = checks.filter(|(_, check)| check.has_passed);
            self.proven.extend(passed.map(|(index, _)| index));

            if Some(*node) == holder || !snapshot.reachable.contains(node) {
                continue;
            }

            let link = LINK_STATES.read(&facts.values, vip);
            let reaches_holder = link.is_some_and(|link| {
                // A tracker can put a director with a working link into FAULT.
                let has_carrier = link.up || link.in_vip_subnet.is_some();
                has_carrier && !link.reachability.is_holder_unreachable()
            });
            let is_current = report.token == grant.token;

            for (index, check) in report.checks.iter().enumerate() {
                self.tests.push(Test {
                    director: snapshot.state.node_name(*node),
                    index,
                    name: &check.name,
                    outcome: if is_current {
                        &check.outcome
                    } else {
                        &ClientOutcome::Pending
                    },
                    has_passed: check.has_passed,
                    reaches_holder,
                });
            }
        }
    }

    /// The most serious state of any check on any director.
    pub(crate) fn state(&self) -> ClientState {
        let states = self.tests.iter().map(|test| state_of(test.outcome));
        states.max().unwrap_or(ClientState::NotTested)
    }

    /// The positions of the checks that have `state` on some director.
    pub(crate) fn checks_in(&self, state: ClientState) -> BTreeSet<usize> {
        self.tests_in(state).map(|test| test.index).collect()
    }

    fn tests_in(&self, state: ClientState) -> impl Iterator<Item = &Test<'a>> {
        let tests = self.tests.iter();
        tests.filter(move |test| state_of(test.outcome) == state)
    }

    /// Lists the checks that fail on some director.
    pub(crate) fn failures(&self) -> impl Iterator<Item = ClientFailure> {
        let indices = self.checks_in(ClientState::Failing).into_iter();
        indices.filter_map(|index| {
            let mut failing: Vec<_> = self.tests_in(ClientState::Failing).collect();
            failing.retain(|test| test.index == index);
            let first = failing.first()?;

            let mut directors: Vec<_> = failing.iter().map(|it| it.director.clone()).collect();
            directors.sort();
            let description = format!(
                "client check {} fails from {} ({})",
                first.name,
                summarize_names(&directors),
                reason_of(first.outcome)?
            );
            Some(ClientFailure { index, description })
        })
    }

    /// Returns a problem of the holder for each check that fails.
    pub(super) fn problems(&self) -> impl Iterator<Item = Occurrence> {
        self.failures().filter_map(|failure| {
            let holder = *self.snapshot.holders(self.vip).first()?;
            let severity = if self.is_outage(failure.index) {
                Severity::Critical
            } else {
                Severity::Warning
            };

            let holder = self.snapshot.state.node_name(holder);
            Some(catalogue::client_check_failed(
                severity,
                &holder,
                self.vip,
                failure.index,
                failure.description,
            ))
        })
    }

    /// Whether the check at `index` fails on all directors that reach the holder, and has passed on
    /// one of them. A check that never passed may be wrong, or blocked only between the directors.
    fn is_outage(&self, index: usize) -> bool {
        let mut has_passed = false;
        for test in self.tests.iter().filter(|test| test.index == index) {
            match test.outcome {
                ClientOutcome::Passing => return false,
                ClientOutcome::Pending if test.reaches_holder => return false,
                ClientOutcome::Failing(_) if test.reaches_holder => has_passed |= test.has_passed,
                ClientOutcome::Pending | ClientOutcome::Failing(_) | ClientOutcome::Skipped(_) => {}
            }
        }
        has_passed
    }

    /// Builds the entry in the status.
    pub(crate) fn status(&self) -> ClientStatus {
        let state = self.state();
        let directors = self.tests_in(state).map(|test| test.director.clone());
        let directors: BTreeSet<_> = directors.collect();

        let (tested_by, reason) = if state == ClientState::NotTested {
            (Vec::new(), Some(self.explain_missing_test()))
        } else {
            let failure = self.failures().next();
            (Vec::from_iter(directors), failure.map(|it| it.description))
        };

        let checks = self.tests.iter().map(|test| ClientCheckStatus {
            director: test.director.clone(),
            check: test.name.to_owned(),
            state: state_of(test.outcome),
            reason: reason_of(test.outcome).map(str::to_owned),
        });
        ClientStatus {
            state,
            tested_by,
            reason,
            checks: checks.collect(),
        }
    }

    fn explain_missing_test(&self) -> String {
        if let Some(test) = self.tests.first() {
            let reason = reason_of(test.outcome).unwrap_or_default();
            return format!("{} cannot act as a client: {reason}", test.director);
        }

        let instance = self.snapshot.config.instances.get(self.vip);
        let reason = if instance.is_some_and(|it| it.client_checks.is_empty()) {
            "the group has no client_check"
        } else if self.snapshot.mode_of(self.vip) == VipMode::Anycast {
            "every director serves an anycast VIP itself"
        } else if !self.snapshot.has_quorum() {
            "this node has no quorum"
        } else if self.snapshot.holders(self.vip).is_empty() {
            "no director holds it"
        } else {
            "no other director runs a client_check"
        };
        reason.to_owned()
    }
}

fn state_of(outcome: &ClientOutcome) -> ClientState {
    match outcome {
        ClientOutcome::Pending => ClientState::Pending,
        ClientOutcome::Passing => ClientState::Ok,
        ClientOutcome::Failing(_) => ClientState::Failing,
        ClientOutcome::Skipped(_) => ClientState::NotTested,
    }
}

fn reason_of(outcome: &ClientOutcome) -> Option<&str> {
    match outcome {
        ClientOutcome::Failing(reason) | ClientOutcome::Skipped(reason) => Some(reason),
        ClientOutcome::Pending | ClientOutcome::Passing => None,
    }
}
