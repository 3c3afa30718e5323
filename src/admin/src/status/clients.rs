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
    /// Whether the director is on the holder's LAN, as far as its probes show.
    reaches_holder: bool,
}

/// The client checks of one VIP with its current holder, on all reachable directors.
pub(crate) struct ClientTests<'a> {
    snapshot: &'a Snapshot,
    vip: &'a str,
    tests: Vec<Test<'a>>,
}

/// A check that fails on some directors.
struct ClientFailure {
    /// The position of the check in its group's list.
    index: usize,
    /// The check, the directors and the cause on the first of them.
    description: String,
}

/// The result of a VIP's checks with a new holder.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verification {
    /// Each check that runs passes on some director.
    Passed,
    /// This check fails on every director that runs it.
    Failed(String),
    Pending,
    NotTested,
}

impl<'a> ClientTests<'a> {
    pub(crate) fn of(snapshot: &'a Snapshot, vip: &'a str) -> Self {
        let mut tests = Self {
            snapshot,
            vip,
            tests: Vec::new(),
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
    fn checks_in(&self, state: ClientState) -> BTreeSet<usize> {
        self.tests_in(state).map(|test| test.index).collect()
    }

    fn tests_in(&self, state: ClientState) -> impl Iterator<Item = &Test<'a>> {
        let tests = self.tests.iter();
        tests.filter(move |test| state_of(test.outcome) == state)
    }

    /// Lists the checks that fail on some director.
    fn failures(&self) -> impl Iterator<Item = ClientFailure> {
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
                self.find_only_tester(failure.index),
                self.vip,
                failure.index,
                failure.description,
            ))
        })
    }

    /// Whether the check at `index` passes nowhere, and fails on all directors that reach the holder.
    fn is_outage(&self, index: usize) -> bool {
        let mut has_failed = false;
        for test in self.tests.iter().filter(|test| test.index == index) {
            match test.outcome {
                ClientOutcome::Passing => return false,
                ClientOutcome::Pending if test.reaches_holder => return false,
                ClientOutcome::Failing(_) if test.reaches_holder => has_failed = true,
                ClientOutcome::Pending | ClientOutcome::Failing(_) | ClientOutcome::Skipped(_) => {}
            }
        }
        has_failed
    }

    /// The director that runs the check at `index`, if no other one does.
    fn find_only_tester(&self, index: usize) -> Option<&str> {
        let mut testers = self
            .tests
            .iter()
            .filter(|test| test.index == index && state_of(test.outcome) != ClientState::NotTested);
        let first = testers.next()?;
        testers.next().is_none().then_some(&first.director)
    }

    /// Judges a move to the current holder.
    pub(crate) fn verify(&self) -> Verification {
        let passing = self.checks_in(ClientState::Ok);
        let pending = &self.checks_in(ClientState::Pending) - &passing;

        // A check may still pass on a director that has no result yet.
        let is_final = |index| !passing.contains(&index) && !pending.contains(&index);
        if let Some(failure) = self.failures().find(|failure| is_final(failure.index)) {
            Verification::Failed(failure.description)
        } else if !pending.is_empty() {
            Verification::Pending
        } else if passing.is_empty() {
            Verification::NotTested
        } else {
            Verification::Passed
        }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::fixtures::{LB1, LB2, LB3, TestCluster, VIP};
    use ClientOutcome::{Passing, Pending};
    use hamesh_fencing::placement::LanReachability;
    use hamesh_node::problem::Problem;

    fn failing() -> ClientOutcome {
        ClientOutcome::Failing("connection refused".to_owned())
    }

    fn skipped() -> ClientOutcome {
        ClientOutcome::Skipped("it is a real server".to_owned())
    }

    /// The problem and the verification if lb2 holds the VIP, and lb1 and lb3 have `outcomes`.
    fn judge(outcomes: [ClientOutcome; 2]) -> (Option<Problem>, Verification) {
        let mut cluster = TestCluster::with_holder(LB2);
        for (node, outcome) in [LB1, LB3].into_iter().zip(outcomes) {
            cluster.report_lan(node, LanReachability::Holder);
            cluster.report_client_check(node, &outcome);
        }

        let snapshot = cluster.snapshot();
        let tests = ClientTests::of(&snapshot, VIP);
        let problem = tests.problems().next().map(|found| found.problem);
        (problem, tests.verify())
    }

    #[test]
    fn check_that_fails_on_every_tester_is_an_outage_without_an_earlier_success() {
        for (outcomes, severity) in [
            ([failing(), failing()], Some(Severity::Critical)),
            ([failing(), skipped()], Some(Severity::Critical)),
            ([failing(), Pending], Some(Severity::Warning)),
            ([failing(), Passing], Some(Severity::Warning)),
            ([Passing, Pending], None),
        ] {
            let (problem, verification) = judge(outcomes);
            assert_eq!(problem.map(|problem| problem.severity), severity);
            assert_eq!(
                matches!(verification, Verification::Failed(_)),
                severity == Some(Severity::Critical)
            );
        }
    }

    #[test]
    fn move_is_verified_by_one_success() {
        assert_eq!(judge([Passing, Pending]).1, Verification::Passed);
        assert_eq!(judge([Passing, failing()]).1, Verification::Passed);
        assert_eq!(judge([failing(), Pending]).1, Verification::Pending);
        assert_eq!(judge([skipped(), skipped()]).1, Verification::NotTested);
    }

    #[test]
    fn advice_names_the_only_tester() {
        let advice = |outcomes| judge(outcomes).0.unwrap().advice.unwrap();
        assert!(advice([failing(), skipped()]).contains("Only lb1 tests it"));
        assert!(!advice([failing(), failing()]).contains("lb1"));
    }
}
