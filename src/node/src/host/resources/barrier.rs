//! Delays the first start on a new holder until no other director may run the resources.

use super::status::ResourceProblem;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_model::resource::{Survey, SurveyReplies};
use std::collections::BTreeMap;
use std::time::Duration;

/// A director that has not replied for this long counts as unreachable. The time
/// allows its supervisor to replace a daemon that has died or hangs.
pub(super) const SILENCE_LIMIT: Duration = Duration::from_secs(3);
/// The pause between two surveys.
pub(super) const SURVEY_INTERVAL: Duration = Duration::from_millis(100);
/// How long a survey waits for each director to say whether it still runs the resources.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);

/// The wait of one lease.
///
/// A director's reply that it runs nothing stays true, because it cannot start a resource without
/// a newer lease.
#[derive(Debug)]
pub(super) struct StartBarrier {
    since: LeaseInstant,
    /// The directors that may run a resource, by name. `None` until the first survey has ended.
    awaited: Option<BTreeMap<String, Evidence>>,
    /// The start of the current survey, which may be in the future.
    survey_at: LeaseInstant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Evidence {
    /// The director has never replied.
    Silent,
    /// By its last reply, a resource may run there. Its supervisor continues without the daemon,
    /// so a later silence changes nothing.
    MayRun,
}

impl StartBarrier {
    pub fn new(now: LeaseInstant) -> Self {
        Self {
            since: now,
            awaited: None,
            survey_at: now,
        }
    }

    /// Whether the resources may start. `stop_limit` is the sum of their stop timeouts.
    pub fn is_open(&self, now: LeaseInstant, stop_limit: Duration) -> bool {
        self.is_clear() || now.reached(self.since + stop_limit)
    }

    fn is_clear(&self) -> bool {
        self.awaited.as_ref().is_some_and(BTreeMap::is_empty)
    }

    /// The survey to perform now. Surveys continue after the stop timeouts, to end the problem.
    pub fn survey(&self, now: LeaseInstant) -> Option<Survey> {
        let is_due = !self.is_clear() && now.reached(self.survey_at);
        is_due.then_some(Survey {
            started_at: self.survey_at,
            check: None,
            timeout: SURVEY_TIMEOUT,
        })
    }

    pub fn on_replies(&mut self, now: LeaseInstant, survey: &Survey, replies: &SurveyReplies) {
        if self.survey(now).as_ref() != Some(survey) {
            return;
        }

        let tolerates_silence = !survey.started_at.reached(self.since + SILENCE_LIMIT);
        let mut awaited = BTreeMap::new();
        for (node, reply) in replies {
            let previous = match &self.awaited {
                Some(previous) => previous.get(node).copied(),
                None => Some(Evidence::Silent),
            };
            let evidence = match (previous, reply) {
                (None, _) => continue,
                (Some(_), Some(reply)) if !reply.may_run => continue,
                (Some(Evidence::Silent), None) if !tolerates_silence => continue,
                (Some(_), Some(_)) => Evidence::MayRun,
                (Some(previous), None) => previous,
            };
            awaited.insert(node.clone(), evidence);
        }

        self.awaited = Some(awaited);
        self.survey_at = now + SURVEY_INTERVAL;
    }

    /// The times at which [`Self::is_open`] or [`Self::survey`] can change without a reply.
    pub fn timers(&self, stop_limit: Duration) -> Vec<LeaseInstant> {
        if self.is_clear() {
            return Vec::new();
        }

        vec![self.survey_at, self.since + stop_limit]
    }

    pub fn problem(&self, now: LeaseInstant, stop_limit: Duration) -> Option<ResourceProblem> {
        let awaited = self.awaited.iter().flatten();
        let nodes: Vec<_> = awaited
            .filter(|(_, evidence)| **evidence == Evidence::MayRun)
            .map(|(node, _)| node.as_str())
            .collect();
        if nodes.is_empty() {
            return None;
        }

        let nodes = nodes.join(", ");
        Some(if self.is_open(now, stop_limit) {
            ResourceProblem::Duplicated(nodes)
        } else {
            ResourceProblem::Waiting(nodes)
        })
    }
}
