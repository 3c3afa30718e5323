//! An interface that exists, but whose sockets cannot be opened.

use super::*;

/// The group "a" is on eth0, and "b" on tun0.
fn two_groups(hosts_of_a: &[u8]) -> String {
    vip("a", 1, hosts_of_a) + &vip("b", 2, &[2]).replace("eth0", "tun0")
}

fn failed_at_the_start() -> Fixture {
    let mut test = Fixture::with_setup(&two_groups(&[1]), |setup| {
        setup.failed_links = vec![(link("tun0", 3), HostError::new("injected"))];
    });
    test.failing = "OpenLink";
    test
}

#[test]
fn only_its_own_group_is_in_fault_until_a_retry_succeeds() {
    let mut test = failed_at_the_start();
    assert!(test.status("b").interface_errors.contains_key("tun0"));

    test.send(Event::Tick);
    assert!(test.status("a").gate_open);
    assert!(test.status("a").interface_errors.is_empty());
    assert!(!test.status("b").gate_open);
    assert_eq!(
        test.status("b").interface_errors["tun0"].to_string(),
        "injected"
    );

    test.failing = "";
    test.send(Event::Tick);
    assert!(test.status("b").gate_open);
    assert!(test.status("b").interface_errors.is_empty());
}

#[test]
fn error_ends_with_the_interface() {
    let mut test = failed_at_the_start();
    test.send(Event::Link("tun0".into(), None));
    assert_eq!(test.status("b").interface, InterfaceStatus::Absent);
    assert!(test.status("b").interface_errors.is_empty());
}

#[test]
fn other_group_can_be_reloaded() {
    let mut test = failed_at_the_start();
    test.send(Event::Tick);

    test.reload(&two_groups(&[1, 3])).unwrap();
    assert!(test.assigned.contains(&address(3)));
}
