//! Derives the state of each tracked process from its count, and selects the processes whose exit
//! is watched.

use super::{Action, TargetState, TrackState, Tracker};
use hamesh_config::{TrackProcess, TrackTarget};
use hamesh_fencing::clock::LeaseInstant;
use std::collections::BTreeSet;
use std::time::Duration;

/// The most processes whose exit is watched. Each needs a descriptor.
const MAX_WATCHED_PROCESSES: usize = 64;

impl Tracker {
    /// The processes that `instance` needs, each with its last known IDs.
    pub fn needed_processes(&self, instance: &str) -> Vec<(TrackProcess, Vec<u32>)> {
        let tracks = self.instances.get(instance).map(|it| &it.tracks);

        let mut processes = Vec::new();
        for track in tracks.into_iter().flatten().filter(|track| !track.reverse) {
            if let TrackTarget::Process(process) = &track.target {
                let pids = self.targets[&track.target].counted_pids.clone();
                processes.push((process.clone(), pids));
            }
        }
        processes
    }

    pub(super) fn record_processes(
        &mut self,
        now: LeaseInstant,
        process: TrackProcess,
        pids: &[u32],
    ) {
        let count = u32::try_from(pids.len()).unwrap_or(u32::MAX);
        let in_range =
            count >= process.min_count && process.max_count.is_none_or(|max| count <= max);
        let up = self.process_debounce.update(now, &process, in_range);

        let reason = (!up).then(|| match process.max_count {
            Some(max) => format!("{count} running, expected {} to {max}", process.min_count),
            None => format!("{count} running, expected at least {}", process.min_count),
        });
        let sufficient_pids = if up && in_range && process.max_count.is_none() {
            pids[..process.min_count as usize].to_vec()
        } else {
            Vec::new()
        };

        if let Some(state) = self.targets.get_mut(&TrackTarget::Process(process)) {
            let is_partial_count = !pids.is_empty() && pids == state.sufficient_pids;
            let counted_pids = if is_partial_count {
                std::mem::take(&mut state.counted_pids)
            } else {
                pids.to_vec()
            };
            *state = TargetState {
                value: TrackState::up_if(up),
                reason,
                sufficient_pids,
                counted_pids,
                ..TargetState::default()
            };
        }
    }

    pub(super) fn list_processes(&self) -> impl Iterator<Item = (&TrackProcess, &TargetState)> {
        self.targets.iter().filter_map(|(target, state)| {
            let TrackTarget::Process(process) = target else {
                return None;
            };
            Some((process, state))
        })
    }

    /// Watches enough processes that no count can fall below its minimum without an exit of one.
    pub(super) fn update_watched_processes(&mut self) -> Option<Action> {
        let needed = self.list_processes().flat_map(|(process, state)| {
            state.counted_pids.iter().take(process.min_count as usize)
        });
        let pids: BTreeSet<_> = needed.take(MAX_WATCHED_PROCESSES).copied().collect();
        if pids == self.watched_pids {
            return None;
        }

        self.watched_pids.clone_from(&pids);
        Some(Action::WatchProcesses(pids))
    }

    /// When the processes are counted next. `None` if no process is tracked.
    pub(super) fn next_process_count(&self) -> Option<Duration> {
        self.list_processes().next()?;

        let is_settled = self.list_processes().all(|(_, state)| {
            let pids = &state.sufficient_pids;
            !pids.is_empty() && pids.iter().all(|pid| self.watched_pids.contains(pid))
        });
        Some(self.process_timer.next_count(is_settled))
    }
}
