//! Backup servers, SRV priorities, and the servers that DNS has dropped.

use super::*;
use hamesh_config::Departure;

/// Server 1 is primary, 2 has a higher SRV priority, 3 is a backup, and DNS has dropped 4.
fn tiered_service() -> ServiceConfig {
    let mut service = fixtures::service(4);
    service.servers[1].srv_priority = 10;
    service.servers[2].is_backup = true;
    service.servers[3].departure = Some(Departure::Dropped);
    service
}

fn pool_with_override(service: &ServiceConfig, down: &[u8], setting: RealServerOverride) -> String {
    let mut web = Fixture::new(service.clone());
    web.admin_override = Some(setting);
    web.pool(down)
}

#[test]
fn only_the_first_healthy_tier_receives_connections() {
    let mut web = Fixture::new(tiered_service());

    assert_eq!(web.pool(&[]), "1x1 2x0 3x0 4x0");
    assert_eq!(web.pool(&[1]), "2x1 3x0 4x0");
    assert_eq!(web.pool(&[1, 2]), "3x1 4x0");
    assert_eq!(web.pool(&[1, 2, 3]), "4x1");
    assert!(web.policy.has_quorum());

    assert_eq!(web.pool(&[1, 2, 3, 4]), "4x0");
    assert!(!web.policy.has_quorum());
    assert_eq!(web.pool(&[2]), "1x1 3x0 4x0");
}

#[test]
fn next_tier_replaces_a_drained_or_weightless_primary() {
    for setting in [Drain, Weight(0)] {
        let pool = pool_with_override(&tiered_service(), &[], setting);
        assert_eq!(pool, "1x0 2x1 3x0 4x0");
    }
}

#[test]
fn withdrawn_fallback_is_never_used() {
    let mut backup = fixtures::service(2);
    backup.servers[0].is_backup = true;
    let mut dropped = fixtures::service(2);
    dropped.servers[0].departure = Some(Departure::Dropped);

    for service in [backup, dropped] {
        assert_eq!(pool_with_override(&service, &[2], Drain), "1x0");
        assert_eq!(pool_with_override(&service, &[2], Disable), "");
    }
}

#[test]
fn sorry_server_follows_the_quorum_of_the_tier_in_use() {
    let mut service = service();
    service.quorum = 2;
    service.servers[2].is_backup = true;
    let mut web = Fixture::new(service);

    assert_eq!(web.pool(&[2]), "9x1");
    assert_eq!(web.pool(&[1, 2]), "3x3");
    assert_eq!(web.pool(&[1, 2, 3]), "9x1");
}

#[test]
fn min_up_keeps_failed_primaries_only_without_a_healthy_fallback() {
    let service = ServiceConfig {
        min_up: 2,
        ..tiered_service()
    };
    let mut web = Fixture::new(service);

    assert_eq!(web.pool(&[1, 2]), "3x1 4x0");
    assert_eq!(web.pool(&[1, 2, 3, 4]), "1x1 4x0");
}

#[test]
fn dropped_server_returns_even_after_its_drain_timeout() {
    let service = ServiceConfig {
        drain: Some(Duration::from_secs(10)),
        ..tiered_service()
    };
    let mut web = Fixture::new(service);

    assert_eq!(web.at(0).pool(&[2, 3]), "1x1 4x0");
    assert_eq!(web.at(10).pool(&[2, 3]), "1x1");
    assert_eq!(web.at(11).pool(&[1, 2, 3]), "4x1");
    assert_eq!(web.at(99).pool(&[1, 2, 3]), "4x1");
}

#[test]
fn idle_backup_takes_no_share_of_a_hash_without_fallback() {
    let mut service = fixtures::service(2);
    service.servers[1].is_backup = true;

    for (scheduler, has_fallback, expected) in [
        ("sh", false, "1x1"),
        ("mh", false, "1x1"),
        ("dh", true, "1x1"),
        ("sh", true, "1x1 2x0"),
    ] {
        service.scheduler = scheduler;
        service.flags.first = has_fallback;
        assert_eq!(Fixture::new(service.clone()).pool(&[]), expected);
    }
}

#[test]
fn persistent_clients_leave_an_idle_or_removed_server() {
    let evict = |change: fn(&mut RealServerConfig), admin_override| {
        let mut service = fixtures::service(2);
        service.persistence = Some(Duration::from_mins(5));
        change(&mut service.servers[0]);

        let key = service.listen[0];
        let inputs = [input(Some(Up), admin_override), input(Some(Up), None)];
        let evaluation = Fixture::new(service).evaluate_inputs(&inputs);
        let eviction = &evaluation.table[&key].eviction;
        eviction.has_unused_server && !eviction.has_drained_server
    };
    let drain = Some(Drain);

    assert!(evict(|server| server.is_backup = true, None));
    assert!(evict(
        |server| server.departure = Some(Departure::Dropped),
        None
    ));
    assert!(evict(
        |server| server.departure = Some(Departure::Removed),
        drain
    ));
    assert!(!evict(|server| server.is_backup = true, drain));
}
