//! Checks that a pair loses no confirmed change silently.
//!
//! The operator sets the weight of one server, each time to a new value. The check does not use the
//! versions in the state. It records which value each change has overwritten instead.

use hamesh_state::command::{Command, RealServerOverride, ServerOverrides};
use hamesh_state::setting::{Setting, SettingId};
use hamesh_state::state::State;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

const SERVICE: &str = "shop";

#[derive(Default)]
pub struct Changes {
    /// The weights that a node has applied in a stored log.
    confirmed: BTreeSet<u32>,
    /// The weights that a state has listed as lost.
    reported: BTreeSet<u32>,
    /// Each weight that a leader has appended, with one that the change has replaced.
    overwrites: BTreeSet<(u32, u32)>,
}

/// The operator's command that sets `weight`.
pub fn set_weight(weight: u32) -> Command {
    Command::OverrideRealServer {
        service: SERVICE.to_owned(),
        server: (Ipv4Addr::LOCALHOST, 80).into(),
        setting: Some(RealServerOverride::Weight(weight).into()),
    }
}

impl Changes {
    /// Records that a leader appends `command` to a log that ends with `latest_state`.
    pub fn on_append(&mut self, command: &Command, latest_state: impl FnOnce() -> State) {
        let Command::OverrideRealServer {
            setting:
                Some(ServerOverrides {
                    weight: Some(weight),
                    ..
                }),
            ..
        } = *command
        else {
            return;
        };

        let state = latest_state();
        let lost = state.lost_settings().filter_map(weight_of);
        for previous in lost.chain(present_weight(&state)) {
            self.overwrites.insert((weight, previous));
        }
    }

    /// Records a `state` whose entries are stored.
    pub fn on_applied(&mut self, state: &State) {
        self.confirmed.extend(present_weight(state));
        self.reported
            .extend(state.lost_settings().filter_map(weight_of));
    }

    /// Excuses the changes so far, because a disk that may have had the only copy was reverted.
    pub fn forget_confirmed(&mut self) {
        self.confirmed.clear();
    }

    /// Returns a confirmed weight that was neither overwritten nor reported, and that `state` lacks.
    pub fn find_silent_loss(&self, state: &State) -> Option<u32> {
        let mut explained = BTreeSet::new();
        let mut pending: Vec<_> = self.reported.iter().copied().collect();
        pending.extend(present_weight(state));

        while let Some(weight) = pending.pop() {
            if explained.insert(weight) {
                let overwritten = self.overwrites.range((weight, 0)..=(weight, u32::MAX));
                pending.extend(overwritten.map(|(_, previous)| previous));
            }
        }

        self.confirmed.difference(&explained).next().copied()
    }
}

fn present_weight(state: &State) -> Option<u32> {
    weight_of(&state.setting(&SettingId::Overrides(SERVICE.to_owned())))
}

fn weight_of(setting: &Setting) -> Option<u32> {
    let Setting::Overrides { overrides, .. } = setting else {
        return None;
    };
    let Some(&ServerOverrides {
        weight: Some(weight),
        ..
    }) = overrides.values().next()
    else {
        return None;
    };
    Some(weight)
}
