//! When each virtual router is to be asked again.

use hamesh_fencing::clock::LeaseInstant;
use hamesh_raft::command::GroupName;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

/// The routers by their deadlines: a thousand of them cost an event of one nothing.
///
/// A BACKUP's deadline moves with every advert, and hardly ever comes. So one that moves away stays listed where it was, and is
/// looked at then; one that comes earlier is listed once more, and looked at in the old place for nothing.
#[derive(Debug, Default)]
pub(super) struct Alarms {
    /// By the clock that counts suspend, which is never behind the other: of deadlines that were read at different times it
    /// alone says in which order they come. The adverts of many are due together.
    by_time: BTreeMap<Duration, Vec<GroupName>>,
    by_group: HashMap<GroupName, Alarm>,
}

#[derive(Debug, Default)]
struct Alarm {
    at: Option<LeaseInstant>,
    /// Where it is listed; any other place is an old one.
    listed: Option<Duration>,
}

impl Alarms {
    /// A group's next deadline; `None`: it waits for nothing.
    pub(super) fn set(&mut self, group: &GroupName, at: Option<LeaseInstant>) {
        let Some(alarm) = self.by_group.get_mut(group) else {
            if at.is_some() {
                self.by_group.insert(group.clone(), Alarm::default());
                self.set(group, at);
            }
            return;
        };
        alarm.at = at;
        if let Some(time) = at.map(|at| at.to_parts().0)
            && alarm.listed.is_none_or(|listed| time < listed)
        {
            alarm.listed = Some(time);
            self.by_time.entry(time).or_default().push(group.clone());
        }
    }

    /// What is left until there may be one.
    pub(super) fn next(&self, now: LeaseInstant) -> Option<Duration> {
        self.by_time.first_key_value().map(|(time, _)| time.saturating_sub(now.to_parts().0))
    }

    /// Takes those whose deadline has come.
    pub(super) fn due(&mut self, now: LeaseInstant) -> Vec<GroupName> {
        let mut due = Vec::new();
        while let Some(first) = self.by_time.first_entry().filter(|first| *first.key() <= now.to_parts().0) {
            let (time, groups) = first.remove_entry();
            for group in groups {
                let Some(alarm) = self.by_group.get_mut(&group).filter(|alarm| alarm.listed == Some(time)) else {
                    continue;
                };
                alarm.listed = None;
                match alarm.at {
                    Some(at) if now.reached(at) => due.push(group),
                    Some(at) => self.set(&group, Some(at)),
                    None => drop(self.by_group.remove(&group)),
                }
            }
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(sleep: u64, ms: u64) -> LeaseInstant {
        LeaseInstant::from_parts(Duration::from_millis(ms + sleep), Duration::from_millis(ms))
    }

    #[test]
    fn a_group_has_one_deadline_and_the_first_comes_first() {
        let mut alarms = Alarms::default();
        let [a, b] = ["a", "b"].map(GroupName::from);
        alarms.set(&a, Some(at(0, 30)));
        alarms.set(&b, Some(at(0, 20)));
        alarms.set(&a, Some(at(0, 10)));
        assert_eq!(alarms.next(at(0, 4)), Some(Duration::from_millis(6)));
        assert_eq!(alarms.due(at(0, 10)), std::slice::from_ref(&a));
        alarms.set(&a, None);
        assert_eq!((alarms.due(at(0, 19)), alarms.due(at(0, 20))), (vec![], vec![b.clone()]));
        alarms.set(&b, None);
        assert_eq!((alarms.due(at(0, 30)), alarms.next(at(0, 30))), (vec![], None), "where it was listed first");
    }

    #[test]
    fn one_that_moves_away_is_due_when_it_says_and_once() {
        let (mut alarms, a) = (Alarms::default(), GroupName::from("a"));
        for ms in 0..10 {
            alarms.set(&a, Some(at(0, ms + 30)));
        }
        assert_eq!((alarms.due(at(0, 38)), alarms.next(at(0, 38))), (vec![], Some(Duration::from_millis(1))));
        assert_eq!((alarms.due(at(0, 39)), alarms.due(at(0, 40))), (vec![a.clone()], vec![]));
        alarms.set(&a, Some(at(0, 39)));
        assert_eq!(alarms.due(at(0, 41)), std::slice::from_ref(&a), "who has not moved it is asked again");
        for ms in [60, 50] {
            alarms.set(&a, Some(at(0, ms)));
        }
        assert_eq!(alarms.due(at(0, 50)), std::slice::from_ref(&a));
        alarms.set(&a, Some(at(0, 60)));
        assert_eq!((alarms.due(at(0, 60)), alarms.next(at(0, 60))), (vec![a], None), "listed twice, and due once");
    }

    #[test]
    fn what_was_set_before_a_suspend_is_due_after_it() {
        let mut alarms = Alarms::default();
        let [a, b] = ["a", "b"].map(GroupName::from);
        alarms.set(&a, Some(at(0, 110)));
        alarms.set(&b, Some(at(50, 105)));
        assert_eq!(alarms.due(at(50, 102)), [a]);
    }
}
