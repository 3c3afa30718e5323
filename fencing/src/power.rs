//! Power fencing: decides when one of two directors may continue without the other.
//!
//! A pair has one voter, which does not need its peer. The node without a vote needs the voter, and
//! has a fence agent power it off when it fails. A node that has just booted only has the agent
//! read the power state. The argument is under "Power fencing" in the [crate documentation](crate).
//!
//! The daemon and the simulator use the state machine through its [`driver`]. They send one
//! heartbeat at a time, at most one per [`HEARTBEAT_INTERVAL`], and report each result. Time is
//! counted in heartbeats, so a node that was paused does not blame its peer.

pub mod driver;

use crate::pair::{EpochChange, PairLog, Suffrage, TakeoverCause};
use hamesh_state::LogStatus;
use hamesh_state::command::{ClusterEpoch, LogOrigin};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The minimum time between two heartbeats, and the time limit for an answer.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// The agent is tested once per this many answered heartbeats: every minute.
const TEST_PERIOD: u32 = 240;
/// How many answered heartbeats refute a test that reported the peer as off. One is not enough,
/// because it may have been sent before the peer lost its power.
const REFUTING_ANSWERS: u8 = 2;

/// The progress of a node since its machine booted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// The peer may have taken over while this machine was off, so this node must not serve.
    Booted,
    /// The node may serve.
    Cleared,
    /// As `Cleared`, and the node has decided to power off its peer.
    PoweringOff {
        /// The log index of the membership under which it decided.
        membership: u64,
    },
    /// The agent has confirmed that the peer is off, or the peer has confirmed that it cannot
    /// serve. The node must begin a new log, and is `Cleared` once that is stored.
    PeerOff,
}

/// The state that outlasts a process. It exists while power fencing is active.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The progress since the last boot. [`Self::after_boot`] resets it.
    pub stage: Stage,
    /// Whether the peer uses power fencing too, and therefore does not serve alone after a boot.
    pub peer_waits: bool,
    /// Whether the agent has reported the running peer as on, and not as off since.
    pub agent_verified: bool,
}

impl Record {
    /// The record when power fencing becomes active. The peer cannot have taken over before that.
    pub const NEW: Self = Self {
        stage: Stage::Cleared,
        peer_waits: false,
        agent_verified: false,
    };

    /// The record as the first process after a boot must read it.
    #[must_use]
    pub fn after_boot(self) -> Self {
        Self {
            stage: Stage::Booted,
            ..self
        }
    }

    /// The record once the node has decided to follow another log. The director of that log was
    /// running after any confirmation.
    #[must_use]
    pub fn after_following(self) -> Self {
        if self.stage == Stage::PeerOff {
            self.after_boot()
        } else {
            self
        }
    }

    /// The record after a forced recovery. The operator has confirmed that the peer is off, so the
    /// node need not wait for it.
    #[must_use]
    pub fn after_recovery(mut self) -> Self {
        self.stage = Stage::Cleared;
        self
    }

    /// The record to keep on disk, or `None` to leave the previous one there.
    ///
    /// It omits the progress of a takeover, which must neither wait for the disk nor outlast a
    /// later change that has not reached the disk.
    pub fn for_disk(self) -> Option<Self> {
        let stage = match self.stage {
            Stage::Booted => Stage::Booted,
            Stage::Cleared | Stage::PoweringOff { .. } => Stage::Cleared,
            Stage::PeerOff => return None,
        };
        Some(Self { stage, ..self })
    }

    /// Whether the node could take over from its peer.
    pub fn is_ready(self) -> bool {
        self.peer_waits && self.agent_verified
    }
}

/// The reply to a heartbeat.
///
/// By sending it, a node gives up taking over on the basis of an earlier agent run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// Whether the sender has stored a [`Record`], and therefore does not serve alone after a boot.
    pub waits_after_boot: bool,
    /// Whether the sender is a quorum by itself, and therefore powers nothing off.
    pub is_sole_voter: bool,
    /// Whether the sender may serve.
    pub readiness: Readiness,
}

/// Whether the sender of an [`Answer`] may serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Readiness {
    /// The sender may serve. Neither director has then served in a later epoch than the sender's.
    Cleared,
    /// The sender has booted. Before that, it may have served from a log that it never stored.
    Booted,
    /// The sender's log is unusable. It stays so until the recipient leads a log, or is off.
    UnusableLog,
}

impl Answer {
    /// The answer of a node on which power fencing is not active, and whose log has `status`.
    pub fn inactive(status: LogStatus) -> Self {
        Self {
            waits_after_boot: false,
            is_sole_voter: false,
            readiness: if status.is_usable() {
                Readiness::Cleared
            } else {
                Readiness::UnusableLog
            },
        }
    }
}

/// The purpose of a run of the fence agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AgentTask {
    /// Read the power state of a peer that is running, to verify the agent.
    Test,
    /// Read the power state of a peer that is unreachable.
    Query,
    /// Power off the peer, and then read its power state.
    PowerOff,
}

/// The power state that the agent reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names suffice")]
pub enum Power {
    On,
    Off,
}

/// One node's part in power fencing.
#[derive(Clone, Debug)]
pub struct PowerFencing {
    record: Record,
    log: PairLog,
    /// The log index of the membership under which the peer's last answer has allowed this node to
    /// power it off. That applies only while the membership is still the effective one.
    armed_under: Option<u64>,
    /// In [`Stage::PeerOff`]: the log that the takeover must replace.
    replaced_log: LogOrigin,
    /// In [`Stage::Booted`], once a booted peer has answered: the epoch that clears this node.
    clearing_epoch: Option<ClusterEpoch>,
    agent_task: Option<AgentTask>,
    /// The number of consecutive heartbeats without an answer.
    missed: u32,
    /// The number of consecutive answers in which the peer's log was unusable.
    unusable_answers: u32,
    /// The number of answers before the next test of the agent.
    answers_until_test: u32,
    /// The number of answers that would still be needed to prove the agent wrong. It is set when a
    /// test reports the peer as off.
    answers_until_refuted: Option<u8>,
}

impl PowerFencing {
    /// Continues from `record`; see [`Record::NEW`] and [`Record::after_boot`].
    pub fn new(record: Record, log: PairLog) -> Self {
        let armed_under = if let Stage::PoweringOff { membership } = record.stage {
            Some(membership)
        } else {
            None
        };

        Self {
            record,
            log,
            armed_under,
            replaced_log: log.origin,
            clearing_epoch: None,
            agent_task: None,
            missed: 0,
            unusable_answers: 0,
            answers_until_test: 0,
            answers_until_refuted: None,
        }
    }

    /// Updates the facts about the log. Call this before each other event, and when they change.
    pub fn set_log(&mut self, log: PairLog) {
        self.log = log;

        let is_cleared = match self.record.stage {
            Stage::Booted => self
                .clearing_epoch
                .is_some_and(|epoch| log.has_reached(epoch)),
            Stage::PeerOff => self.has_taken_over() && log.status == LogStatus::Intact,
            Stage::Cleared | Stage::PoweringOff { .. } => false,
        };
        if is_cleared {
            self.record.stage = Stage::Cleared;
        }
    }

    /// The epoch that this node must begin before it may serve.
    pub fn epoch_change(&self) -> Option<EpochChange> {
        match self.record.stage {
            Stage::Booted => self.log.advance_to(self.clearing_epoch?),
            Stage::PeerOff if !self.has_taken_over() && self.log.status.allows_takeover() => Some(
                self.log
                    .take_over_in(self.log.next_epoch, TakeoverCause::PeerOff),
            ),
            Stage::Cleared | Stage::PoweringOff { .. } | Stage::PeerOff => None,
        }
    }

    /// Whether this node may register, and so open a session.
    pub fn may_serve(&self) -> bool {
        match self.record.stage {
            Stage::Booted => false,
            Stage::Cleared | Stage::PoweringOff { .. } => true,
            Stage::PeerOff => self.has_taken_over(),
        }
    }

    /// In [`Stage::PeerOff`]: whether this process has begun its new log.
    fn has_taken_over(&self) -> bool {
        self.log.origin != self.replaced_log
    }

    /// The record that the next process of this boot must find.
    pub fn record(&self) -> Record {
        self.record
    }

    /// The agent run that must be in progress. The caller must kill any other run, and
    /// discard its result.
    pub fn agent_task(&self) -> Option<AgentTask> {
        self.agent_task
    }

    /// Tests the agent at the next answer, for example because its configuration has changed.
    pub fn request_test(&mut self) {
        self.answers_until_test = 0;
    }

    /// Handles a heartbeat from the peer, and returns the answer to send, which allows the peer to
    /// serve. `is_on_disk` is whether the data directory has a [`Record`].
    pub fn on_heartbeat(&mut self, is_on_disk: bool) -> Option<Answer> {
        if self.record.stage == Stage::PeerOff {
            return None;
        }

        self.cancel_takeover();
        let readiness = if !self.log.status.is_usable() {
            Readiness::UnusableLog
        } else if self.record.stage == Stage::Booted {
            Readiness::Booted
        } else {
            Readiness::Cleared
        };

        Some(Answer {
            waits_after_boot: is_on_disk,
            is_sole_voter: self.log.is_sole_voter(),
            readiness,
        })
    }

    /// Handles the answer to a heartbeat. `membership` is the log index of the membership that was
    /// effective when the heartbeat was sent. For `failure_timeout`, see [`Self::on_missed`].
    pub fn on_answer(&mut self, answer: Answer, membership: u64, failure_timeout: Duration) {
        if self.record.stage == Stage::PeerOff {
            return;
        }

        self.cancel_takeover();
        self.record.peer_waits = answer.waits_after_boot;
        self.check_off_report();
        self.schedule_test();

        // An unusable log does not show who has the vote.
        let lacks_vote = if self.log.status.is_usable() {
            self.log.suffrage == Suffrage::NonVoter
        } else {
            answer.is_sole_voter
        };
        self.armed_under = (answer.waits_after_boot && lacks_vote).then_some(membership);

        if answer.readiness == Readiness::Cleared {
            self.record.stage = Stage::Cleared;
        } else if self.record.stage == Stage::Booted {
            self.clearing_epoch.get_or_insert(self.log.next_epoch);
        }

        self.replace_unusable_peer(answer.readiness, failure_timeout);
    }

    /// Takes over from a peer that runs, but whose vote is lost with its log.
    ///
    /// The wait is twice the failure timeout, which outlasts the peer's last promise.
    fn replace_unusable_peer(&mut self, peer: Readiness, failure_timeout: Duration) {
        let is_blocked = self.log.status.is_usable() && !self.log.is_sole_voter();
        if peer != Readiness::UnusableLog || !is_blocked {
            self.unusable_answers = 0;
            return;
        }

        if HEARTBEAT_INTERVAL * self.unusable_answers > failure_timeout * 2 {
            self.begin_takeover();
        }
        self.unusable_answers += 1;
    }

    fn begin_takeover(&mut self) {
        self.record.stage = Stage::PeerOff;
        self.replaced_log = self.log.origin;
        self.agent_task = None;
    }

    /// Restarts the failure timeout because the peer is alive, and cancels any agent run that could
    /// lead to a takeover.
    fn cancel_takeover(&mut self) {
        self.missed = 0;
        self.agent_task.take_if(|task| *task != AgentTask::Test);
        if let Stage::PoweringOff { .. } = self.record.stage {
            self.record.stage = Stage::Cleared;
        }
    }

    /// Counts an answer against a test that reported the peer as off, and stops trusting the agent
    /// once the report is refuted.
    fn check_off_report(&mut self) {
        let Some(answers) = &mut self.answers_until_refuted else {
            return;
        };

        *answers -= 1;
        if *answers > 0 {
            return;
        }

        self.answers_until_refuted = None;
        if self.record.agent_verified {
            self.record.agent_verified = false;
            // The report may only have been outdated, if this process was paused while the peer
            // rebooted. Another test shows that.
            self.request_test();
        }
    }

    /// Counts an answer towards the next test of the agent, and starts the test if it is due.
    fn schedule_test(&mut self) {
        if self.answers_until_test == 0 {
            self.answers_until_test = TEST_PERIOD;
            self.agent_task = Some(AgentTask::Test);
        }
        self.answers_until_test -= 1;
    }

    /// Handles a heartbeat without an answer. The peer counts as failed once it has not answered
    /// for `failure_timeout`.
    ///
    /// Unless a takeover `would_restore_vip`, the agent only reads the power state.
    pub fn on_missed(&mut self, failure_timeout: Duration, would_restore_vip: bool) {
        self.postpone_test();

        if !would_restore_vip && self.agent_task == Some(AgentTask::PowerOff) {
            self.agent_task = None;
        }

        self.missed = self.missed.saturating_add(1);
        let needs_peer = self.needs_peer();
        let has_failed = HEARTBEAT_INTERVAL * self.missed > failure_timeout;
        if !has_failed || !needs_peer || !self.record.is_ready() || self.agent_task.is_some() {
            return;
        }

        let membership = self.log.membership;
        let is_armed = self.armed_under == Some(membership) && self.record.stage != Stage::Booted;
        if is_armed && would_restore_vip && self.log.status.allows_takeover() {
            self.record.stage = Stage::PoweringOff { membership };
            self.agent_task = Some(AgentTask::PowerOff);
        } else {
            self.agent_task = Some(AgentTask::Query);
        }
    }

    /// Whether this node cannot serve until the peer answers or is known to be off.
    fn needs_peer(&self) -> bool {
        match self.record.stage {
            Stage::Booted => true,
            Stage::Cleared | Stage::PoweringOff { .. } => !self.log.is_sole_voter(),
            Stage::PeerOff => false,
        }
    }

    /// Abandons a test that is running or whose result is in doubt, and repeats it once the peer
    /// answers. A silent peer may really be off, so the test proves nothing.
    fn postpone_test(&mut self) {
        let doubted_result = self.answers_until_refuted.take();
        let running_test = self.agent_task.take_if(|task| *task == AgentTask::Test);
        if doubted_result.is_some() || running_test.is_some() {
            self.request_test();
        }
    }

    /// Handles the end of the [current run](Self::agent_task).
    ///
    /// `power` is `None` if the agent has failed.
    pub fn on_agent_exit(&mut self, power: Option<Power>) {
        match (self.agent_task.take(), power) {
            (Some(AgentTask::Test), Some(Power::On)) => self.record.agent_verified = true,
            (Some(AgentTask::Test), Some(Power::Off)) => {
                self.answers_until_refuted = Some(REFUTING_ANSWERS);
            }
            (Some(AgentTask::Query | AgentTask::PowerOff), Some(Power::Off)) => {
                self.begin_takeover();
            }
            // The peer is not known to be off, so the failure timeout starts again.
            (Some(AgentTask::Query | AgentTask::PowerOff), _) => {
                self.missed = 0;
                self.request_test();
            }
            (Some(AgentTask::Test), None) | (None, _) => {}
        }
    }
}

#[cfg(test)]
mod tests;
