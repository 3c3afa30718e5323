//! The first notifications of an address owner.

use super::*;
use EventKind::{Backup, Fault, Master};

fn owner(name: &str, vrid: u8) -> String {
    vip(name, vrid, &[vrid]) + "priority = 255\n"
}

fn notified(test: &Fixture) -> Vec<EventKind> {
    test.notifications(&Subject::Instance("a".into()))
}

#[test]
fn owner_notifies_only_master_at_each_start() {
    let mut test = Fixture::running(&owner("a", 1));
    assert_eq!(notified(&test), [Master]);

    test.send(Event::InService(false));
    test.send(Event::InService(true));
    assert_eq!(notified(&test), [Master]);
}

#[test]
fn owner_without_a_lease_notifies_backup() {
    let mut test = Fixture::new(&owner("a", 1));
    test.is_cut_off = true;

    test.send(Event::Tick);
    assert_eq!(notified(&test), [Backup]);
}

#[test]
fn startup_delay_does_not_count_as_waiting_for_the_lease() {
    let mut test = Fixture::running(&(owner("a", 1) + "startup_delay = '8s'\n"));
    let mut all = notified(&test);
    test.send(Event::Tick);
    all.extend(notified(&test));

    assert_eq!(all, [Master]);
}

#[test]
fn owner_notifies_backup_after_a_fault() {
    let mut test = Fixture::running(&owner("a", 1));
    test.send(link_down());
    assert_eq!(notified(&test), [Fault]);

    test.send(Event::Link("eth0".into(), Some(link("eth0", 2))));
    assert_eq!(notified(&test), [Backup, Master]);
}

#[test]
fn sync_group_skips_backup_only_if_all_members_are_owners() {
    let group = Subject::SyncGroup("both".into());

    let test = Fixture::running(&(owner("a", 1) + &owner("b", 2) + SYNC));
    assert_eq!(notified(&test), [Master]);
    assert_eq!(test.notifications(&group), [Master]);

    let test = Fixture::running(&(owner("a", 1) + &vip("b", 2, &[2]) + SYNC));
    assert_eq!(notified(&test), [Backup, Master]);
    assert_eq!(test.notifications(&group), [Backup, Master]);
}
