//! Power fencing: decides when one of two directors may continue without the other.
//!
//! A pair has one voter, which does not need its peer. The node without a vote needs the voter, and
//! has a fence agent power it off when it fails. A node that has just booted only has the agent
//! read the power state. The argument is under "Power fencing" in the [crate documentation](crate).
//!
//! The caller sends one heartbeat at a time, at most one per [`HEARTBEAT_INTERVAL`], and reports
//! each result. After each call it stores the [`Record`], and starts or kills the agent to match
//! [`PowerFencing::agent_task`]. Time is counted in heartbeats, so a node that was paused does not
//! blame its peer.

use hamesh_state::command::{ClusterEpoch, NodeId, WallTime};
use hamesh_state::membership::Membership;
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
    /// The agent has confirmed that the peer is off. The node must begin a new epoch, and is then
    /// `Cleared`.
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

    /// Whether the node could take over from its peer.
    pub fn is_ready(self) -> bool {
        self.peer_waits && self.agent_verified
    }
}

/// The reply to a heartbeat.
///
/// By sending either variant, a node gives up taking over on the basis of an earlier agent run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The sender has stored a [`Record`].
    Active,
    /// The sender does not use power fencing.
    Inactive,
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
    node: NodeId,
    record: Record,
    /// The log index of the membership under which the peer last answered [`Answer::Active`]. This
    /// node powers off its peer only while that membership is still the effective one.
    armed_under: Option<u64>,
    agent_task: Option<AgentTask>,
    /// The number of consecutive heartbeats without an answer.
    missed: u32,
    /// The number of answers before the next test of the agent.
    answers_until_test: u32,
    /// The number of answers that would still be needed to prove the agent wrong. It is set when a
    /// test reports the peer as off.
    answers_until_refuted: Option<u8>,
}

impl PowerFencing {
    /// Continues from `record`; see [`Record::NEW`] and [`Record::after_boot`].
    pub fn new(node: NodeId, record: Record) -> Self {
        let armed_under = if let Stage::PoweringOff { membership } = record.stage {
            Some(membership)
        } else {
            None
        };

        Self {
            node,
            record,
            armed_under,
            agent_task: None,
            missed: 0,
            answers_until_test: 0,
            answers_until_refuted: None,
        }
    }

    /// The record that must be on disk.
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

    /// Handles a heartbeat from the peer. Returns whether to answer it, which allows the peer to
    /// serve.
    pub fn on_heartbeat(&mut self) -> bool {
        if self.record.stage == Stage::PeerOff {
            return false;
        }

        self.cancel_takeover();
        true
    }

    /// Handles the answer to a heartbeat. `membership_index` identifies the membership that was
    /// effective when the heartbeat was sent.
    pub fn on_answer(&mut self, answer: Answer, membership_index: u64) {
        if self.record.stage == Stage::PeerOff {
            return;
        }

        self.cancel_takeover();
        self.record.stage = Stage::Cleared;
        self.record.peer_waits = answer == Answer::Active;
        self.armed_under = (answer == Answer::Active).then_some(membership_index);

        self.check_off_report();
        self.schedule_test();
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
    /// `membership` is the effective one. Unless a takeover `would_restore_vip`, the agent only
    /// reads the power state.
    pub fn on_missed(
        &mut self,
        failure_timeout: Duration,
        membership: &Membership,
        would_restore_vip: bool,
    ) {
        self.postpone_test();

        if !would_restore_vip && self.agent_task == Some(AgentTask::PowerOff) {
            self.agent_task = None;
        }

        self.missed = self.missed.saturating_add(1);
        let needs_peer = self.needs_peer(membership);
        let has_failed = HEARTBEAT_INTERVAL * self.missed > failure_timeout;
        if !has_failed || !needs_peer || !self.record.is_ready() || self.agent_task.is_some() {
            return;
        }

        let is_armed = self.armed_under == Some(membership.index);
        if is_armed && !membership.is_voter(self.node) && would_restore_vip {
            self.record.stage = Stage::PoweringOff {
                membership: membership.index,
            };
            self.agent_task = Some(AgentTask::PowerOff);
        } else {
            self.agent_task = Some(AgentTask::Query);
        }
    }

    /// Whether this node cannot serve until the peer answers or is known to be off.
    fn needs_peer(&self, membership: &Membership) -> bool {
        match self.record.stage {
            Stage::Booted => true,
            Stage::Cleared | Stage::PoweringOff { .. } => {
                !membership.is_quorum(&[self.node].into())
            }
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
                self.record.stage = Stage::PeerOff;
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

/// Returns the epoch in which `node` takes over from `peer`; see [`ClusterEpoch::next`].
///
/// The two nodes never choose the same epoch, even with equal logs and wrong clocks.
pub fn takeover_epoch(
    current: ClusterEpoch,
    last_token: u64,
    now: WallTime,
    node: NodeId,
    peer: NodeId,
) -> ClusterEpoch {
    let epoch = current.next(last_token, now);

    // The node with the lower ID takes an even first token, and the other node an odd one.
    ClusterEpoch {
        first_token: epoch.first_token.next_multiple_of(2) + u64::from(node > peer),
        ..epoch
    }
}

#[cfg(test)]
mod tests;
