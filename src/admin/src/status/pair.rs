//! Summarises the states of the tie-breaker and of power fencing.

use super::report::PairState;
use hamesh_fencing::{power, tie_breaker};
use hamesh_node::cluster::power_fencing::task::PowerStatus;

/// Returns `None` if neither mechanism is active.
///
/// Both are active for a moment while the operator replaces one with the other. The state that
/// permits less then applies.
pub(super) fn summarize(
    tie_breaker: Option<tie_breaker::Stage>,
    power: &PowerStatus,
    reaches_peer: bool,
) -> Option<PairState> {
    let by_tie_breaker = tie_breaker.map(|stage| match stage {
        tie_breaker::Stage::Connected => PairState::Connected,
        tie_breaker::Stage::Alone => PairState::Alone,
        tie_breaker::Stage::Waiting => PairState::Waiting,
        tie_breaker::Stage::TakingOver => PairState::TakingOver,
    });
    let by_power = power.record.map(|record| match record.stage {
        power::Stage::Cleared if reaches_peer => PairState::Connected,
        power::Stage::Booted => PairState::Waiting,
        power::Stage::PoweringOff { .. } => PairState::TakingOver,
        power::Stage::PeerOff if power.is_waiting => PairState::TakingOver,
        power::Stage::Cleared | power::Stage::PeerOff => PairState::Alone,
    });

    by_tie_breaker.max(by_power)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stricter_mechanism_decides() {
        let alone = Some(tie_breaker::Stage::Alone);
        let inactive = &PowerStatus::default();
        let booted = &PowerStatus {
            record: Some(power::Record::NEW.after_boot()),
            ..PowerStatus::default()
        };

        assert_eq!(summarize(None, inactive, true), None);
        assert_eq!(summarize(alone, inactive, false), Some(PairState::Alone));
        assert_eq!(summarize(alone, booted, false), Some(PairState::Waiting));
    }
}
