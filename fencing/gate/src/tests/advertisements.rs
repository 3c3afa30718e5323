//! The recording of advertisements in guard mode.

use super::*;

/// The device, VRID and priority of each recorded advertisement, sorted.
fn observed(gate: &mut Gate) -> Vec<(String, u8, u8)> {
    let mut observed: Vec<_> = gate
        .observed_advertisements()
        .unwrap()
        .into_iter()
        .map(|advert| (advert.device, advert.vrid, advert.priority))
        .collect();
    observed.sort();
    observed
}

#[test]
#[ignore = "needs network namespaces"]
fn closed_gate_records_advertisements_with_their_age() {
    let lan = Lan::new();
    let guard_mode = || GateConfig {
        guard_mode: true,
        ..config()
    };
    let mut gate = lan
        .director
        .run(move || acquire().install(ID, &groups(), &guard_mode()).unwrap());
    assert_eq!(observed(&mut gate), []);
    // The kernel counts ages in jiffies.
    let max_age = |since: Instant| since.elapsed() + SECOND / 50;
    let first_sent = Instant::now();
    ipv4::adverts_that_pass(&lan);
    let sent = [(WEB, 150), (WEB, 0), (API, 150)]
        .map(|(vrid, priority)| ("eth0".to_owned(), vrid, priority));
    let mut expected = sent.to_vec();
    expected.sort();
    assert_eq!(observed(&mut gate), expected);
    thread::sleep(SECOND);
    let aged = gate.observed_advertisements().unwrap();
    assert!(
        aged.iter()
            .all(|advert| advert.age >= SECOND && advert.age < max_age(first_sent)),
        "{aged:?}"
    );
    let last_sent = Instant::now();
    ipv4::adverts_that_pass(&lan);
    assert_eq!(observed(&mut gate), expected);
    let renewed = gate.observed_advertisements().unwrap();
    assert!(
        renewed.iter().all(|advert| advert.age < max_age(last_sent)),
        "{renewed:?}"
    );
    // A repair empties the kernel's sets, but must not lose the observations.
    gate.repair().unwrap();
    assert_eq!(observed(&mut gate), expected);
    assert!(
        gate.observed_advertisements()
            .unwrap()
            .iter()
            .all(|advert| advert.age > Duration::ZERO)
    );
}

#[test]
#[ignore = "needs network namespaces"]
fn advertisements_are_only_recorded_in_guard_mode() {
    let lan = Lan::new();
    let mut gate = installed(&lan);
    ipv4::adverts_that_pass(&lan);
    assert_eq!(observed(&mut gate), []);
}
