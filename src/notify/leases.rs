//! Decides whether the lease behind a MASTER notification is still valid. No I/O.

use crate::model::event::{LeaseEvent, Subject};
use hamesh_fencing::clock::LeaseInstant;
use std::collections::BTreeMap;

/// The lease that this node must hold when a notification is delivered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequiredLease {
    /// The VIP group or sync group.
    pub object: Subject,
    /// The fencing token at the time of the event. `None` matches no lease.
    pub token: Option<u64>,
}

/// The result of [`LeaseTable::check`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Validity {
    /// Deliver the notification now.
    Valid,
    /// Discard the notification.
    Ended,
    /// The last known deadline has passed. Wait for a renewal or a release: MASTER is not reported again after a
    /// renewal, so discarding the notification now could lose it.
    Overdue,
}

/// The leases of this node, according to the events applied so far.
#[derive(Debug, Default)]
pub struct LeaseTable {
    tokens: BTreeMap<Subject, u64>,
    deadline: LeaseInstant,
}

impl LeaseTable {
    /// Applies the next event.
    pub fn apply(&mut self, event: LeaseEvent) {
        match event {
            LeaseEvent::Acquired(object, token) => drop(self.tokens.insert(object, token)),
            LeaseEvent::Renewed(deadline) => self.deadline = deadline,
            LeaseEvent::Released(object) => drop(self.tokens.remove(&object)),
            LeaseEvent::ReleasedAll => *self = Self::default(),
        }
    }

    /// Checks the token and the deadline of `lease`.
    pub fn check(&self, now: LeaseInstant, lease: &RequiredLease) -> Validity {
        if self.tokens.get(&lease.object).is_none_or(|token| Some(*token) != lease.token) {
            Validity::Ended
        } else if now.reached(self.deadline) {
            Validity::Overdue
        } else {
            Validity::Valid
        }
    }
}

#[cfg(test)]
mod tests {
    use super::LeaseEvent::{Acquired, Released, ReleasedAll, Renewed};
    use super::Validity::{Ended, Overdue, Valid};
    use super::*;
    use std::time::Duration;

    #[test]
    fn lease_is_valid_only_with_its_token_and_before_its_deadline() {
        let at = |millis| LeaseInstant::default() + Duration::from_millis(millis);
        let web = || Subject::Instance("web".to_owned());
        let suspended = LeaseInstant::from_parts(Duration::from_secs(60), Duration::ZERO);
        for (events, now, expected) in [
            (vec![], at(999), Valid),
            (vec![], at(1000), Overdue),
            (vec![], suspended, Overdue),
            (vec![Renewed(at(2000))], at(1000), Valid),
            (vec![Released(web())], at(0), Ended),
            (vec![Released(Subject::Instance("db".to_owned()))], at(0), Valid),
            (vec![Released(web()), Acquired(web(), 37)], at(0), Ended),
            (vec![ReleasedAll, Renewed(at(2000))], at(1000), Ended),
        ] {
            let mut table = LeaseTable::default();
            for event in [Renewed(at(1000)), Acquired(web(), 33)].into_iter().chain(events.clone()) {
                table.apply(event);
            }
            let lease = RequiredLease { object: web(), token: Some(33) };
            assert_eq!(table.check(now, &lease), expected, "{events:?} at {now:?}");
        }
    }
}
