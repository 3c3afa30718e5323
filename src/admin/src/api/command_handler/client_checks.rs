//! Verifies a planned move with the client checks that passed before it.

use super::{AdminError, CommandHandler};
use crate::status::clients::ClientTests;
use crate::status::report::ClientState;
use crate::status::snapshot::Snapshot;
use hamesh_config::TrackCheck;
use hamesh_model::text::{quote_operand, summarize_names};
use hamesh_state::command::NodeId;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time for a director to learn of the move and to report, in addition to its check.
const REPORT_TIME: Duration = Duration::from_secs(5);

/// A VIP before a move.
pub(super) struct TestedVip {
    name: String,
    holder: String,
    was_pinned: bool,
    /// The positions of the client checks that have passed on some director, with any holder.
    passed: BTreeSet<usize>,
}

/// The result of a [`TestedVip`]'s checks with its new holder.
enum Verification {
    Passed,
    Failed(String),
    Unknown,
}

impl TestedVip {
    fn verify(&self, snapshot: &Snapshot) -> Verification {
        let tests = ClientTests::of(snapshot, &self.name);
        let unproven = &self.passed - &tests.checks_in(ClientState::Ok);
        if unproven.is_empty() {
            return Verification::Passed;
        }

        // A check may still pass on a director that has no result yet.
        let decided = &unproven - &tests.checks_in(ClientState::Pending);
        let failure = tests.failures().find(|it| decided.contains(&it.index));
        failure.map_or(Verification::Unknown, |it| {
            Verification::Failed(it.description)
        })
    }

    /// The commands that return the VIP to its holder.
    fn list_undo_commands(&self) -> Vec<String> {
        let name = quote_operand(&self.name);
        let mut commands = vec![format!("hamesh vip move {name} --to {}", self.holder)];
        if !self.was_pinned {
            commands.push(format!("hamesh vip unpin {name}"));
        }
        commands
    }
}

impl CommandHandler {
    /// Lists the VIPs that have passed a client check, and whose group and holder `is_moving` selects.
    pub(super) async fn list_tested_vips(
        &self,
        is_moving: impl Fn(&str, NodeId) -> bool,
    ) -> Vec<TestedVip> {
        let snapshot = self.collector.snapshot().await;

        let mut vips = Vec::new();
        for name in snapshot.vip_names() {
            let group = snapshot.group_of(name);
            let Some(holder) = snapshot.state.holder_node(&group) else {
                continue;
            };

            let passed = ClientTests::of(&snapshot, name).proven;
            if is_moving(&group, holder) && !passed.is_empty() {
                vips.push(TestedVip {
                    name: name.to_owned(),
                    holder: snapshot.state.node_name(holder),
                    was_pinned: snapshot.state.is_pinned(&group, holder),
                    passed,
                });
            }
        }
        vips
    }

    /// Waits for the client checks of the moved `vips`, and returns a line for the response.
    ///
    /// A failure moves nothing back, because the check may be wrong. Its message gives the commands
    /// for that, after those in `undo`. A repeated move to `target` has none.
    pub(super) async fn verify_move(
        &self,
        vips: &[TestedVip],
        target: Option<&str>,
        mut undo: Vec<String>,
    ) -> Result<String, AdminError> {
        if vips.is_empty() {
            return Ok(String::new());
        }

        let mut failures = Vec::new();
        let mut untested = Vec::new();
        for (vip, result) in vips.iter().zip(self.wait_for_results(vips).await) {
            match result {
                Verification::Passed => {}
                Verification::Unknown => untested.push(vip.name.clone()),
                Verification::Failed(cause) => {
                    failures.push(format!("vip.{}: {cause}", vip.name));
                    if target != Some(&vip.holder) {
                        undo.extend(vip.list_undo_commands());
                    }
                }
            }
        }

        if !failures.is_empty() {
            let advice = if undo.is_empty() {
                "Repair the holder, or move the VIP to another director".to_owned()
            } else {
                format!("To undo it, run `{}`", undo.join(" && "))
            };
            return Err(AdminError::ClientCheckFailed {
                failures: failures.join("; "),
                advice,
            });
        }
        Ok(if untested.is_empty() {
            ".\nThe client checks pass with the new holder".to_owned()
        } else {
            let names = summarize_names(&untested);
            format!(".\nNote: no director has tested vip.{names} with the new holder")
        })
    }

    /// Returns the result for each of `vips`, once all are known or their checks have had their time.
    async fn wait_for_results(&self, vips: &[TestedVip]) -> Vec<Verification> {
        let config = self.config.borrow().clone();
        let instances = vips
            .iter()
            .filter_map(|vip| config.instances.get(&vip.name));
        let checks = instances.flat_map(|instance| &instance.client_checks);
        let longest = checks.map(TrackCheck::detection_time).max();
        let deadline = Instant::now() + longest.unwrap_or_default() + REPORT_TIME;

        loop {
            let snapshot = self.collector.snapshot().await;
            let results: Vec<_> = vips.iter().map(|vip| vip.verify(&snapshot)).collect();

            let is_open = results.iter().any(|it| matches!(it, Verification::Unknown));
            if !is_open || Instant::now() >= deadline {
                return results;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
