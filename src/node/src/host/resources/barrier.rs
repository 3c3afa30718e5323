//! Delays the first start on a new holder until no other director may run the resources.

use hamesh_fencing::clock::LeaseInstant;
use hamesh_model::resource::{Survey, SurveyReplies};
use hamesh_model::resource_status::ResourceProblem;
use std::collections::BTreeMap;
use std::time::Duration;

/// A director that has not replied for this long counts as unreachable. The time
/// allows its supervisor to replace a daemon that has died or hangs.
pub(super) const SILENCE_LIMIT: Duration = Duration::from_secs(3);
/// The pause between two surveys once the resources may start.
const MONITOR_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between two surveys until then.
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
    /// [`SILENCE_LIMIT`] after the last reply in which a director may extend a stop.
    extended_until: LeaseInstant,
    /// Whether the wait had ended at a survey. A reload that raises the stop timeouts then does not
    /// begin it again.
    is_lifted: bool,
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
            extended_until: now,
            is_lifted: false,
        }
    }

    /// Whether the resources may start. `stop_limit` is the sum of their stop timeouts.
    pub fn is_open(&self, now: LeaseInstant, stop_limit: Duration) -> bool {
        self.is_lifted || (now.reached(self.since + stop_limit) && now.reached(self.extended_until))
    }

    fn is_clear(&self) -> bool {
        self.awaited.as_ref().is_some_and(BTreeMap::is_empty)
    }

    /// The survey to perform now. Surveys continue after the wait, to report a second copy.
    pub fn survey(&self, now: LeaseInstant) -> Option<Survey> {
        let is_due = !self.is_clear() && now.reached(self.survey_at);
        is_due.then_some(Survey {
            started_at: self.survey_at,
            check: None,
            timeout: SURVEY_TIMEOUT,
        })
    }

    pub fn on_replies(
        &mut self,
        now: LeaseInstant,
        survey: &Survey,
        replies: &SurveyReplies,
        stop_limit: Duration,
    ) {
        if self.survey(now).as_ref() != Some(survey) {
            return;
        }

        let is_extended = replies.values().flatten().any(|it| it.may_extend_stop);
        if is_extended && !self.is_open(now, stop_limit) {
            self.extended_until = now + SILENCE_LIMIT;
        }

        let everyone = || replies.keys().map(|node| (node.clone(), Evidence::Silent));
        let awaited = self.awaited.get_or_insert_with(|| everyone().collect());
        awaited.retain(|node, evidence| match replies.get(node) {
            Some(Some(reply)) => reply.may_run,
            Some(None) => true,
            None => *evidence == Evidence::MayRun,
        });
        for (node, evidence) in awaited.iter_mut() {
            if let Some(Some(_)) = replies.get(node) {
                *evidence = Evidence::MayRun;
            }
        }

        let is_unreachable = |evidence: &Evidence| {
            *evidence == Evidence::Silent && survey.started_at.reached(self.since + SILENCE_LIMIT)
        };
        let awaits_only_unreachable = awaited.values().all(is_unreachable);
        self.is_lifted = awaits_only_unreachable || self.is_open(now, stop_limit);

        let interval = if self.is_lifted {
            MONITOR_INTERVAL
        } else {
            SURVEY_INTERVAL
        };
        self.survey_at = now + interval;
    }

    /// Forgets the replies, because the operator may have powered a director off.
    pub fn clear_failures(&mut self) {
        if !self.is_lifted {
            return;
        }

        for evidence in self.awaited.iter_mut().flat_map(BTreeMap::values_mut) {
            *evidence = Evidence::Silent;
        }
    }

    /// The times at which [`Self::is_open`] or [`Self::survey`] can change without a reply.
    pub fn timers(&self, stop_limit: Duration) -> Vec<LeaseInstant> {
        if self.is_clear() {
            return Vec::new();
        }

        vec![self.survey_at, self.since + stop_limit, self.extended_until]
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
