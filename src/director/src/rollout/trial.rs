//! Decides whether a pending revision is confirmed or rolled back, without I/O.
//!
//! The leader periodically collects a report from each director. [`Condition::assess`] combines one
//! set of reports, and [`TrialTimer`] turns the series of conditions into a [`TrialOutcome`].

use super::message::TrialReport;
use hamesh_model::text::list_first;
use hamesh_state::command::Trial;
use std::collections::BTreeMap;
use std::time::Duration;

/// The number of unserved VIPs that an impairment lists by name.
const MAX_LISTED_VIPS: usize = 4;
/// The longest error in the reason for a rollback. It bounds the size of the Raft entry.
const MAX_ERROR_CHARS: usize = 500;

/// The directors' reports at one moment.
#[derive(Default)]
pub struct Reports {
    /// The report of each director of the trial, by node name. `None` if it did not respond.
    pub directors: BTreeMap<String, Option<TrialReport>>,
    /// The reports of the directors that have returned since the trial began. They count only as
    /// holders.
    pub others: Vec<TrialReport>,
}

/// The state of a trial at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// All directors run the revision, and all VIPs of the trial are served.
    Healthy,
    /// Something is missing, for this reason. That is normal for a moment, such as while
    /// a VIP moves.
    Impaired(String),
    /// A director has rejected the revision, or the revision does lasting harm.
    Failed(String),
}

impl Condition {
    /// Combines the reports about the pending `revision`.
    ///
    /// A failure outranks any impairment. A director's reason, the first by node name, outranks a
    /// reason that concerns a VIP.
    pub fn assess(revision: u64, trial: &Trial, reports: &Reports) -> Self {
        let mut impairment = None;
        for (node, report) in &reports.directors {
            let Some(report) = report else {
                impairment.get_or_insert_with(|| format!("{node} does not respond"));
                continue;
            };

            let attempt = report
                .attempt
                .as_ref()
                .filter(|tried| tried.revision == revision);
            let Some(attempt) = attempt else {
                impairment.get_or_insert_with(|| format!("{node} has not applied it"));
                continue;
            };

            if let Some(error) = &attempt.error {
                let error = truncate_error(error);
                return Self::Failed(format!("{node} could not apply it: {error}"));
            }
        }

        if let Some(harm) = find_harm(revision, trial, reports) {
            return Self::Failed(truncate_error(&harm));
        }

        let unserved = list_unserved_vips(trial, reports);
        if !unserved.is_empty() {
            impairment.get_or_insert_with(|| format!("vip.{unserved} has no holder"));
        }

        impairment.map_or(Self::Healthy, Self::Impaired)
    }
}

/// Lists the first few VIPs of `trial` that no director reports as served, or nothing if all are.
fn list_unserved_vips(trial: &Trial, reports: &Reports) -> String {
    let is_served = |vip: &String| {
        let directors = reports.directors.values().flatten();
        directors
            .chain(&reports.others)
            .any(|report| report.served.contains(vip))
    };
    list_first(
        MAX_LISTED_VIPS,
        trial.vips.iter().filter(|vip| !is_served(vip)),
    )
}

fn truncate_error(error: &str) -> String {
    error.chars().take(MAX_ERROR_CHARS).collect()
}

/// Describes a reason for an immediate rollback, if there is one: a critical problem on a director
/// that runs `revision`, or a VIP that no director can serve with it.
fn find_harm(revision: u64, trial: &Trial, reports: &Reports) -> Option<String> {
    let mut running = BTreeMap::new();
    for (node, report) in &reports.directors {
        if let Some(report) = report
            && let Some(attempt) = &report.attempt
            && attempt.revision == revision
        {
            running.insert(node, report);
        }
    }

    for (node, report) in &running {
        if let Some(problem) = &report.critical {
            return Some(format!("{node} reported that {problem}"));
        }
    }

    // A director that does not run the revision yet may still be able to serve a VIP.
    if running.is_empty() || running.len() < reports.directors.len() {
        return None;
    }

    trial.vips.iter().find_map(|vip| {
        // This is `None`, and the VIP is skipped, unless every director reports a fault for it.
        let faults = running
            .iter()
            .map(|(node, report)| Some(format!("{node}: {}", report.faults.get(vip)?)))
            .collect::<Option<Vec<_>>>()?;

        Some(format!(
            "no director can serve vip.{vip} ({})",
            faults.join("; ")
        ))
    })
}

/// The end of a trial.
#[derive(Debug, PartialEq, Eq)]
pub enum TrialOutcome {
    /// The revision stays in effect.
    Confirm,
    /// All nodes undo the revision, for this reason.
    RollBack(String),
}

/// Accumulates the conditions that one node observes while it leads. Times count from the start of
/// the trial.
#[derive(Debug, Default)]
pub struct TrialTimer {
    /// The previous sample. `None` at the start of a leadership.
    previous: Option<Sample>,
    /// How long the trial has been healthy since the last impairment.
    healthy_for: Duration,
    /// The sum of all impairments, so that a flapping VIP also ends the trial.
    impaired_for: Duration,
}

/// One observation of a trial.
#[derive(Debug)]
struct Sample {
    /// The time since the start of the trial.
    elapsed: Duration,
    is_healthy: bool,
}

impl TrialTimer {
    /// Ends the healthy period, because this node does not lead. The impairments still count if it
    /// leads again, so that frequent elections cannot keep a bad revision in effect.
    pub fn interrupt(&mut self) {
        self.previous = None;
    }

    /// Records the `condition` at `elapsed` into the trial. Returns `None` while
    /// the trial continues.
    pub fn observe(
        &mut self,
        trial: &Trial,
        elapsed: Duration,
        condition: Condition,
    ) -> Option<TrialOutcome> {
        self.record(Sample {
            elapsed,
            is_healthy: condition == Condition::Healthy,
        });

        match (condition, trial.confirm_within) {
            (Condition::Failed(reason), _) => Some(TrialOutcome::RollBack(reason)),
            (Condition::Impaired(reason), _) if self.impaired_for >= trial.tolerance => {
                Some(TrialOutcome::RollBack(reason))
            }
            // With `confirm_within`, only an operator can confirm the revision.
            (_, Some(limit)) if elapsed >= limit => Some(TrialOutcome::RollBack(format!(
                "it was not confirmed within {}",
                humantime::format_duration(limit)
            ))),
            (Condition::Healthy, None) if self.healthy_for >= trial.settle_time => {
                Some(TrialOutcome::Confirm)
            }
            (Condition::Healthy | Condition::Impaired(_), _) => None,
        }
    }

    /// Adds the time since the previous sample to the healthy or the impaired total.
    fn record(&mut self, sample: Sample) {
        match &self.previous {
            Some(previous) if !previous.is_healthy => {
                self.impaired_for += sample.elapsed.saturating_sub(previous.elapsed);
            }
            Some(previous) if sample.is_healthy => {
                self.healthy_for += sample.elapsed.saturating_sub(previous.elapsed);
            }
            Some(_) | None => self.healthy_for = Duration::ZERO,
        }

        self.previous = Some(sample);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rollout::message::Attempt;

    fn trial(confirm_within: Option<u64>) -> Trial {
        let (tolerance, settle_time) = (Duration::from_secs(4), Duration::from_secs(3));
        let confirm_within = confirm_within.map(Duration::from_secs);
        Trial {
            directors: Vec::new(),
            vips: vec!["web".into()],
            tolerance,
            settle_time,
            confirm_within,
        }
    }

    fn report(revision: u64, error: Option<&str>, served: &str) -> Option<TrialReport> {
        let attempt = Some(Attempt {
            revision,
            error: error.map(str::to_owned),
        });
        Some(TrialReport {
            attempt,
            served: served.split_whitespace().map(str::to_owned).collect(),
            ..TrialReport::default()
        })
    }

    fn reports(lb1: Option<TrialReport>, lb2: Option<TrialReport>) -> Reports {
        Reports {
            directors: [("lb1".into(), lb1), ("lb2".into(), lb2)].into(),
            others: Vec::new(),
        }
    }

    #[test]
    fn every_director_and_every_vip_counts() {
        let impaired = |reason: &str| Condition::Impaired(reason.to_owned());
        for (lb1, lb2, expected) in [
            (
                report(2, None, ""),
                report(2, None, "web"),
                Condition::Healthy,
            ),
            (
                report(2, None, "db"),
                report(2, None, ""),
                impaired("vip.web has no holder"),
            ),
            (
                report(2, None, "web"),
                report(1, Some("old"), ""),
                impaired("lb2 has not applied it"),
            ),
            (
                None,
                report(2, None, "web"),
                impaired("lb1 does not respond"),
            ),
            (
                None,
                report(2, Some("full"), "web"),
                Condition::Failed("lb2 could not apply it: full".into()),
            ),
        ] {
            assert_eq!(
                Condition::assess(2, &trial(None), &reports(lb1, lb2)),
                expected
            );
        }
    }

    #[test]
    fn returning_director_counts_as_a_holder_even_without_the_revision() {
        let reports = Reports {
            others: report(1, None, "web").into_iter().collect(),
            ..reports(report(2, None, ""), report(2, None, ""))
        };
        assert_eq!(
            Condition::assess(2, &trial(None), &reports),
            Condition::Healthy
        );
    }

    #[test]
    fn critical_problem_or_fault_on_all_directors_fails_at_once() {
        let faults = BTreeMap::from([("web".to_owned(), "down".to_owned())]);
        let faulty = |revision| {
            report(revision, None, "").map(|report| TrialReport {
                faults: faults.clone(),
                ..report
            })
        };
        let critical = |revision| {
            faulty(revision).map(|report| TrialReport {
                critical: Some("x".into()),
                ..report
            })
        };
        for (lb1, lb2, expected) in [
            (
                faulty(2),
                faulty(2),
                Some("no director can serve vip.web (lb1: down; lb2: down)"),
            ),
            (faulty(2), report(2, None, ""), None),
            (faulty(2), faulty(1), None),
            (faulty(2), None, None),
            (critical(2), None, Some("lb1 reported that x")),
            (critical(1), report(2, None, "web"), None),
        ] {
            let condition = Condition::assess(2, &trial(None), &reports(lb1, lb2));
            let failure = if let Condition::Failed(reason) = &condition {
                Some(reason.as_str())
            } else {
                None
            };
            assert_eq!(failure, expected);
        }
    }

    /// Feeds one sample per second: `+` is healthy, `-` impaired, `!` failed and `.` a follower.
    /// Returns the first outcome.
    fn first_outcome(trial: &Trial, samples: &str) -> Option<(u64, TrialOutcome)> {
        let mut timer = TrialTimer::default();
        (0..).zip(samples.chars()).find_map(|(second, sample)| {
            let condition = match sample {
                '+' => Condition::Healthy,
                '-' => Condition::Impaired("impaired".into()),
                '.' => {
                    timer.interrupt();
                    return None;
                }
                _ => Condition::Failed("failed".into()),
            };
            Some((
                second,
                timer.observe(trial, Duration::from_secs(second), condition)?,
            ))
        })
    }

    #[test]
    fn revision_is_confirmed_after_an_uninterrupted_healthy_period() {
        assert_eq!(
            first_outcome(&trial(None), "++++"),
            Some((3, TrialOutcome::Confirm))
        );
        assert_eq!(
            first_outcome(&trial(None), "-+++--+++++"),
            Some((9, TrialOutcome::Confirm))
        );
    }

    #[test]
    fn failure_and_lasting_or_repeated_impairment_roll_back() {
        for (samples, second, reason) in [
            ("+!", 1, "failed"),
            ("++-----", 6, "impaired"),
            ("-+-+-+-+-", 8, "impaired"),
        ] {
            assert_eq!(
                first_outcome(&trial(None), samples),
                Some((second, TrialOutcome::RollBack(reason.into())))
            );
        }
    }

    #[test]
    fn lost_leadership_restarts_only_the_healthy_period() {
        assert_eq!(
            first_outcome(&trial(None), "+++.++++"),
            Some((7, TrialOutcome::Confirm))
        );
        assert_eq!(
            first_outcome(&trial(None), "---..---"),
            Some((7, TrialOutcome::RollBack("impaired".into())))
        );
    }

    #[test]
    fn healthy_revision_is_rolled_back_without_the_requested_confirmation() {
        let expected = TrialOutcome::RollBack("it was not confirmed within 6s".into());
        assert_eq!(
            first_outcome(&trial(Some(6)), "++++++++"),
            Some((6, expected))
        );
        assert_eq!(
            first_outcome(&trial(Some(60)), "-----"),
            Some((4, TrialOutcome::RollBack("impaired".into())))
        );
    }
}
