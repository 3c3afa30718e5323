//! Verifies a planned move with the client checks of the VIPs that it has moved.

use super::{AdminError, CommandHandler};
use crate::status::clients::{ClientTests, Verification};
use hamesh_config::TrackCheck;
use hamesh_model::resource::Phase;
use hamesh_model::text::{quote_operand, summarize_names};
use hamesh_node::host::resources::query_phase;
use hamesh_state::command::NodeId;
use hamesh_state::state::State;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time for a director to learn of the move and to report, in addition to its check.
const REPORT_TIME: Duration = Duration::from_secs(5);

/// A VIP that has client checks, as it was before a move.
pub(super) struct TestedVip {
    name: String,
    holder: Option<String>,
    was_pinned: bool,
    /// The longest time until one of its checks has a result.
    detection_time: Duration,
    /// Whether its checks fail until the new holder has started the service.
    has_resources: bool,
}

impl TestedVip {
    /// The commands that return the VIP to its holder, unless that was the `target` of the move.
    fn list_return_commands(&self, target: Option<&str>) -> Vec<String> {
        let Some(holder) = self.holder.as_deref().filter(|it| Some(*it) != target) else {
            return Vec::new();
        };

        let name = quote_operand(&self.name);
        let mut commands = vec![format!("hamesh vip move {name} --to {holder}")];
        if !self.was_pinned {
            commands.push(format!("hamesh vip unpin {name}"));
        }
        commands
    }
}

/// The command that has moved VIPs, with the node that it names.
#[derive(Clone, Copy)]
pub(super) enum MoveCommand<'a> {
    Move(&'a str),
    Unpin,
    Drain(&'a str),
    Undrain(&'a str),
}

impl MoveCommand<'_> {
    /// Advises how to return the `failed` VIPs.
    fn advise_undo(self, failed: &[&TestedVip]) -> String {
        let returns = |target| {
            failed
                .iter()
                .flat_map(move |vip| vip.list_return_commands(target))
        };
        let commands: Vec<_> = match self {
            Self::Move(target) => returns(Some(target)).collect(),
            Self::Unpin => returns(None).collect(),
            Self::Drain(node) => {
                let undrain = format!("hamesh node undrain {node}");
                [undrain].into_iter().chain(returns(None)).collect()
            }
            Self::Undrain(node) => vec![format!("hamesh node drain {node}")],
        };

        if commands.is_empty() {
            "Repair the holder, or move the VIP to another director".to_owned()
        } else {
            format!("To undo it, run `{}`", commands.join(" && "))
        }
    }
}

impl CommandHandler {
    /// Lists the VIPs with client checks whose group, and holder in `before`, `is_moving` selects.
    pub(super) fn list_tested_vips(
        &self,
        before: &State,
        is_moving: impl Fn(&str, Option<NodeId>) -> bool,
    ) -> Vec<TestedVip> {
        let config = self.config.borrow().clone();

        let mut vips = Vec::new();
        for (name, instance) in &config.instances {
            let group = instance.group_name(name);
            let holder = before.holder_node(group);
            let times = instance
                .client_checks
                .iter()
                .map(TrackCheck::detection_time);

            if let Some(detection_time) = times.max()
                && is_moving(group, holder)
            {
                vips.push(TestedVip {
                    name: name.clone(),
                    holder: holder.map(|holder| before.node_name(holder)),
                    was_pinned: holder.is_some_and(|holder| before.is_pinned(group, holder)),
                    detection_time,
                    has_resources: !instance.resources.is_empty(),
                });
            }
        }
        vips
    }

    /// Waits for the client checks of the `vips` that `command` has moved. Returns its response,
    /// which is `summary` and the result of the checks.
    ///
    /// A failure moves nothing back, because the check may be wrong. It names the commands for that.
    pub(super) async fn verify_move(
        &self,
        command: MoveCommand<'_>,
        vips: &[TestedVip],
        summary: String,
    ) -> Result<String, AdminError> {
        if vips.is_empty() {
            return Ok(summary);
        }

        let mut failed = Vec::new();
        let mut causes = Vec::new();
        let mut untested = Vec::new();
        for (vip, result) in vips.iter().zip(self.wait_for_results(vips).await) {
            match result {
                Verification::Passed => {}
                Verification::Pending | Verification::NotTested => untested.push(vip.name.clone()),
                Verification::Failed(cause) => {
                    failed.push(vip);
                    causes.push(format!("vip.{}: {cause}", vip.name));
                }
            }
        }

        if !failed.is_empty() {
            return Err(AdminError::ClientCheckFailed {
                failures: causes.join("; "),
                advice: command.advise_undo(&failed),
            });
        }
        Ok(if untested.is_empty() {
            format!("{summary}.\nThe client checks pass with the new holder")
        } else {
            let names = summarize_names(&untested);
            format!("{summary}.\nNote: no director has tested vip.{names} with the new holder")
        })
    }

    /// Returns the result for each of `vips`, once all are final or their checks have had their time.
    async fn wait_for_results(&self, vips: &[TestedVip]) -> Vec<Verification> {
        let longest = vips.iter().map(|vip| vip.detection_time).max();
        let limit = longest.unwrap_or_default() + REPORT_TIME;
        let mut deadline = Instant::now() + limit;

        loop {
            let results: Vec<_> = {
                let snapshot = self.collector.snapshot().await;
                let tests = vips.iter().map(|vip| ClientTests::of(&snapshot, &vip.name));
                tests.map(|tests| tests.verify()).collect()
            };

            let mut is_open = false;
            for (vip, result) in vips.iter().zip(&results) {
                // A failure may date from the start of the resources.
                let awaits_start = vip.has_resources && matches!(result, Verification::Failed(_));
                if awaits_start && self.is_starting(&vip.name).await {
                    deadline = Instant::now() + limit;
                }
                is_open |= awaits_start || *result == Verification::Pending;
            }

            if !is_open || Instant::now() >= deadline {
                return results;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether the holder of `vip` is starting its resources. It limits that by their timeouts.
    async fn is_starting(&self, vip: &str) -> bool {
        let config = self.config.borrow().clone();
        let Some(holder) = self.cluster.state().holder_node(config.group_of(vip)) else {
            return false;
        };

        let resources = config
            .instances
            .get(vip)
            .map_or(&[][..], |it| &it.resources);
        query_phase(&self.cluster, holder, vip, resources).await == Phase::Starting
    }
}
