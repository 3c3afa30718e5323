//! Turns the attempts of one client check into its result, without I/O.

use crate::cluster::client_report::ClientOutcome;
use hamesh_config::Check;

/// The attempts of one check with one holder.
#[derive(Debug, Default)]
pub(super) struct Progress {
    pub(super) outcome: ClientOutcome,
    /// The consecutive attempts that contradict `outcome`.
    streak: u8,
}

impl Progress {
    /// Records the outcome of one attempt of `check`.
    ///
    /// The first success counts at once. A first failure needs `fall` attempts like any other,
    /// because a new holder may still be starting its service.
    pub(super) fn record(&mut self, attempt: ClientOutcome, check: &Check) {
        use ClientOutcome::{Failing, Passing, Pending, Skipped};

        let needed = match (&self.outcome, &attempt) {
            (Failing(_), Passing) => check.rise,
            (_, Passing | Pending) | (Failing(_), Failing(_)) | (Skipped(_), Skipped(_)) => 1,
            (_, Failing(_) | Skipped(_)) => check.fall,
        };

        self.streak += 1;
        if self.streak >= needed {
            self.outcome = attempt;
            self.streak = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_testing::resolve_config;

    /// Returns the outcome after each of `attempts`: `+` passes, `-` fails and `?` is pending.
    fn run(attempts: &str) -> String {
        let config = resolve_config(
            "[vip.web]\ninterface = 'lo'\nvrid = 1\naddresses = ['10.7.0.1/24']\n\
             client_check = [{ tcp = {}, port = 80, fall = 3, rise = 2 }]",
        );
        let check = &config.instances["web"].client_checks[0].check;

        let mut progress = Progress::default();
        let mut outcomes = String::new();
        for attempt in attempts.chars() {
            let attempt = match attempt {
                '+' => ClientOutcome::Passing,
                _ => ClientOutcome::Failing("timeout".to_owned()),
            };
            progress.record(attempt, check);
            outcomes.push(match progress.outcome {
                ClientOutcome::Passing => '+',
                ClientOutcome::Failing(_) => '-',
                ClientOutcome::Pending | ClientOutcome::Skipped(_) => '?',
            });
        }
        outcomes
    }

    #[test]
    fn new_holder_may_fail_until_fall() {
        assert_eq!(run("--+"), "??+");
        assert_eq!(run("---"), "??-");
    }

    #[test]
    fn change_needs_consecutive_attempts() {
        assert_eq!(run("+--+---+-++"), "++++++----+");
    }
}
