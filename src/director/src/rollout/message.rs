//! The replies of a director to requests about revisions.
//!
//! A *text* is the content of `cluster.toml`. Before a rollout, each director checks the new text
//! and replies with a [`NodeCheck`]. A director that lacks the text fetches it as a
//! [`RunningText`]. During the trial, the leader collects a [`TrialReport`] from each director.

use super::progress::Progress;
use crate::{DirectorStatus, InstanceStatus};
use hamesh_model::address::Mac;
use hamesh_model::digest::digest_of;
use hamesh_state::command::{ConfigDigest, GroupName};
use hamesh_vrrp::router::StateKind;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

/// The effect that a valid text would have on one director.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct NodeCheck {
    /// Whether the director already runs exactly this text.
    pub is_running: bool,
    /// A summary, as `hamesh reload` prints it.
    pub changes: String,
    /// The instances of the new text, by name.
    pub vips: BTreeMap<String, VipCheck>,
    /// The addresses that the director serves, and that the new text lacks.
    pub dropped: Vec<IpAddr>,
    /// The served addresses that would need a new lease. Each has the time that its new router
    /// spends listening for a MASTER before it requests that lease.
    pub interrupted: BTreeMap<IpAddr, Duration>,
    /// The new addresses for which another host has answered a probe.
    pub in_use: BTreeMap<IpAddr, Mac>,
    /// The services whose new checks fail for every server, by name.
    pub failing_services: BTreeMap<String, ServiceFailure>,
    /// The services whose servers are changed both by the new text and by an operator at run time.
    pub overridden_services: Vec<String>,
    /// Describes each finding on this host that needs `--force`.
    pub host_risks: Vec<String>,
    /// The sync groups that the new text adds.
    pub added_sync_groups: Vec<GroupName>,
    /// The longest time in which an instance normally finds a new holder.
    pub takeover_time: Duration,
    /// The longest time in which a tracker detects a failure.
    pub detection_time: Duration,
    /// Describes each finding that only warns.
    pub warnings: BTreeSet<String>,
    /// Describes each finding that needs `--force`, and does not depend on the host.
    pub file_risks: BTreeSet<String>,
}

/// A service of a new text that would have no healthy server.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ServiceFailure {
    /// Whether the director now serves this service, under any name.
    pub is_served: bool,
    /// The first server and the reason why its check fails.
    pub reason: String,
}

/// One instance of a new text on one director.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct VipCheck {
    /// The name of the instance's lease.
    pub group: GroupName,
    /// Whether the director now serves an instance of this name, or one of its addresses.
    pub is_served: bool,
    /// Whether the running configuration gives the director a priority.
    pub had_priority: bool,
    /// Whether the running instance is in FAULT.
    pub had_fault: bool,
    /// The priority under the new text, including the current weights of the trackers that remain.
    /// `None` if the text gives the director no priority.
    pub priority: Option<u8>,
    /// Whether the director would leave the VIP with a holder of lower priority.
    pub nopreempt: bool,
    /// Why the instance would be in FAULT.
    pub fault: Option<String>,
}

impl VipCheck {
    /// Whether the director can hold the VIP under the running configuration.
    pub fn was_eligible(&self) -> bool {
        self.had_priority && !self.had_fault
    }

    /// Whether the director can hold the VIP: it has a priority and no fault.
    pub fn is_eligible(&self) -> bool {
        self.priority.is_some() && self.fault.is_none()
    }
}

/// A director's reply to a request for the text of a revision.
#[derive(Debug, Serialize, Deserialize)]
pub struct RunningText {
    /// `None` if the director runs another text.
    pub text: Option<String>,
    /// The last confirmed revision that the director has installed. It is 0 during a trial, whose
    /// text the director may still undo.
    pub installed: u64,
}

impl RunningText {
    /// The reply of a director that runs the text `running`, to a request for `digest`.
    pub fn new(progress: Progress, running: &str, digest: ConfigDigest) -> Self {
        // A recipient concludes from `installed` without a matching text that the revision was
        // replaced by a local edit, and skips it for good. A trial must not look like that.
        let installed = if progress.undo.is_some() {
            0
        } else {
            progress.installed
        };
        Self {
            text: (digest_of(running) == digest).then(|| running.to_owned()),
            installed,
        }
    }
}

/// A director's state during a trial.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct TrialReport {
    /// The last pending revision that the process has tried or given up.
    pub attempt: Option<Attempt>,
    /// The instances that this director or an external MASTER serves.
    pub served: BTreeSet<String>,
    /// The instances that this director cannot serve until something changes, with the reason.
    pub faults: BTreeMap<String, String>,
    /// A critical problem that the director did not have before the revision.
    pub critical: Option<String>,
    /// See [`Progress::settled_revision`].
    pub settled: Option<u64>,
}

impl TrialReport {
    /// Builds a report without faults or a critical problem.
    ///
    /// `director` must have been sampled after `attempt`, so that it shows the effect
    /// of the revision.
    pub fn new(attempt: Option<Attempt>, director: &DirectorStatus) -> Self {
        let is_served = |instance: &InstanceStatus| {
            // A holder in FAULT keeps its gate open until it can release the group.
            let state = &instance.vrrp.state;
            (instance.gate_open && state.kind() != StateKind::Fault)
                || state.followed_master().is_some()
        };

        let served = director
            .instances
            .iter()
            .filter(|(_, instance)| is_served(instance));

        Self {
            attempt,
            served: served.map(|(name, _)| name.clone()).collect(),
            ..Self::default()
        }
    }
}

/// The result of installing a pending revision.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Attempt {
    /// The number of the revision.
    pub revision: u64,
    /// Why the revision is not in effect on the node.
    pub error: Option<String>,
}
