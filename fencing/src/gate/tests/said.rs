//! What routers on this host say, heard at a gate that is shut.

use super::*;

/// Said without regard to time, in order.
fn words(gate: &mut Gate) -> Vec<(String, u8, u8)> {
    let mut words: Vec<_> =
        gate.observed_advertisements().unwrap().into_iter().map(|said| (said.device, said.vrid, said.priority)).collect();
    words.sort();
    words
}

#[test]
#[ignore = "needs network namespaces"]
fn adverts_are_noted_at_a_shut_gate_too_each_with_its_age() {
    let lan = Lan::new();
    let beside = || GateConfig { guard_mode: true, ..devices() };
    let mut gate = lan.director.run(move || acquire().install(ID, &groups(), &beside()).unwrap());
    assert_eq!(words(&mut gate), []);
    // The kernel counts ages in jiffies.
    let max_age = |since: Instant| since.elapsed() + S / 50;
    let first_sent = Instant::now();
    traffic::adverts_that_pass(&lan);
    let raw = [(WEB, 150), (WEB, 0), (API, 150)].map(|(vrid, priority)| ("eth0".to_owned(), vrid, priority));
    let mut heard = raw.to_vec();
    heard.sort();
    assert_eq!(words(&mut gate), heard);
    thread::sleep(S);
    let aged = gate.observed_advertisements().unwrap();
    assert!(aged.iter().all(|said| said.age >= S && said.age < max_age(first_sent)), "{aged:?}");
    let last_sent = Instant::now();
    traffic::adverts_that_pass(&lan);
    assert_eq!(words(&mut gate), heard);
    let renewed = gate.observed_advertisements().unwrap();
    assert!(renewed.iter().all(|said| said.age < max_age(last_sent)), "{renewed:?}");
    // Somebody has flushed it, and nothing was said since.
    gate.repair().unwrap();
    assert_eq!(words(&mut gate), heard);
    assert!(gate.observed_advertisements().unwrap().iter().all(|said| said.age > Duration::ZERO));
}

#[test]
#[ignore = "needs network namespaces"]
fn what_a_director_says_itself_is_not_noted() {
    let lan = Lan::new();
    let mut gate = installed(&lan);
    traffic::adverts_that_pass(&lan);
    assert_eq!(words(&mut gate), []);
}
