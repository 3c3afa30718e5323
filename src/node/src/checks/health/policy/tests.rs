mod tiers;

use super::*;
use crate::checks::health::fixtures;
use hamesh_config::{CheckMethod, ScriptCommand};
use hamesh_state::command::Family;

fn script(name: &str) -> ScriptCommand {
    ScriptCommand::new([name])
}

/// Three servers of weight 1, 2 and 3.
fn service() -> ServiceConfig {
    let mut service = ServiceConfig {
        quorum_up: Some(script("quorum")),
        quorum_down: Some(script("no quorum")),
        mail: true,
        sorry_server: Some((([10, 0, 5, 9], 80).into(), ipvs::Forwarding::Nat)),
        ..fixtures::service(3)
    };
    for (weight, server) in (1..).zip(&mut service.servers) {
        (server.weight, server.mail) = (weight, weight == 1);
        (server.notify_up, server.notify_down) =
            (Some(script("up").into()), Some(script("down").into()));
    }
    service
}

/// Returns the pool while the servers in `down` are down.
fn pool(policy: &mut ServicePolicy, service: &ServiceConfig, down: &[u8]) -> String {
    evaluate_at(policy, 0, service, down, None).0
}

/// Returns the pool, the scripts to run and the deadline in seconds. The override applies to the
/// first server.
fn evaluate_at(
    policy: &mut ServicePolicy,
    second: u64,
    service: &ServiceConfig,
    down: &[u8],
    admin_override: Option<RealServerOverride>,
) -> (String, String, Option<u64>) {
    let input = |server: &RealServerConfig| {
        let n = last_octet(server.address.ip());
        let state = if down.contains(&n) {
            Some(TargetState::Down)
        } else {
            Some(TargetState::Up).filter(|_| !server.alpha)
        };
        ServerInput {
            state,
            weight: server.weight,
            admin_override: admin_override.filter(|_| n == 1),
        }
    };
    let inputs: Vec<_> = service.servers.iter().map(input).collect();
    let Evaluation {
        table,
        changes,
        deadline,
        ..
    } = policy.evaluate(Duration::from_secs(second), "web/tcp", service, &inputs);
    let changes: Vec<_> = changes
        .iter()
        .filter_map(|change| Some(change.script.as_ref()?.argv[0].as_str()))
        .collect();
    (
        format_pool(&table),
        changes.join(", "),
        deadline.map(|deadline| deadline.as_secs()),
    )
}

fn last_octet(ip: std::net::IpAddr) -> u8 {
    match ip {
        std::net::IpAddr::V4(ip) => ip.octets()[3],
        std::net::IpAddr::V6(_) => panic!("{ip}"),
    }
}

/// Formats each server as last octet and weight: `2x50` is 10.0.5.2 with weight 50.
fn format_pool(table: &ipvs::Table) -> String {
    let server = |(endpoint, server): (&ipvs::Endpoint, &ipvs::RealServer)| {
        format!("{}x{}", last_octet(endpoint.ip), server.weight)
    };
    let servers: Vec<_> = table
        .values()
        .flat_map(|service| service.servers.iter())
        .map(server)
        .collect();
    servers.join(" ")
}

#[test]
fn resumed_state_applies_until_first_result() {
    let mut service = service();
    let (mut before, key) = (ServicePolicy::default(), service.listen[0]);
    let inputs = |state: [Option<TargetState>; 3]| {
        state.map(|state| ServerInput {
            state,
            weight: 1,
            admin_override: None,
        })
    };
    let states = [
        Some(TargetState::Up),
        Some(TargetState::Down),
        Some(TargetState::Up),
    ];
    let programmed = before
        .evaluate(Duration::ZERO, "web", &service, &inputs(states))
        .table;
    service.servers[0].alpha = true;
    service
        .servers
        .iter_mut()
        .for_each(|server| server.checks = [fixtures::check(CheckMethod::Tcp)].into());
    let mut policy = ServicePolicy::default();
    policy.resume(&service, &programmed[&key]);
    let Evaluation { table, changes, .. } =
        policy.evaluate(Duration::ZERO, "web", &service, &inputs([None; 3]));
    assert_eq!(table, programmed);
    assert_eq!(
        changes.len(),
        1,
        "the initial quorum is also reported after a restart"
    );
    let states = [None, Some(TargetState::Up), None];
    let table = policy
        .evaluate(Duration::ZERO, "web", &service, &inputs(states))
        .table;
    assert_eq!(table[&key].servers.len(), 3);
}

#[test]
fn default_granularity_is_one_address_in_both_families() {
    let key = |ip: std::net::IpAddr| {
        ipvs::ServiceKey::Address(ipvs::Protocol::Tcp, ipvs::Endpoint { ip, port: 80 })
    };
    let listen = vec![
        key([203, 0, 113, 10].into()),
        key([0x2001, 0xdb8, 0, 0, 0, 0, 0, 1].into()),
    ];
    let service = ServiceConfig {
        listen,
        persistence: Some(Duration::from_secs(60)),
        ..service()
    };
    let inputs = [ServerInput {
        state: None,
        weight: 1,
        admin_override: None,
    }; 3];
    let table = ServicePolicy::default()
        .evaluate(Duration::ZERO, "web/tcp", &service, &inputs)
        .table;
    let granularity = |(key, service): (&ipvs::ServiceKey, &ipvs::Service)| {
        assert_eq!(
            service.settings.persistence.as_ref().unwrap().granularity,
            ipvs::Granularity::single_address(key.family())
        );
    };
    assert_eq!(table.iter().map(granularity).count(), 2);
}

#[test]
fn server_and_quorum_changes_run_scripts() {
    let mut policy = ServicePolicy::default();
    let mut changes = |down: &[u8]| evaluate_at(&mut policy, 0, &service(), down, None).1;
    assert_eq!(changes(&[1]), "down, quorum", "the initial state");
    assert_eq!(changes(&[1, 2]), "down");
    assert_eq!(changes(&[1, 2, 3]), "down, no quorum");
    assert_eq!(changes(&[1, 2]), "up, quorum");
}

#[test]
fn notifications_use_keepalived_texts() {
    let mut policy = ServicePolicy::default();
    let strict = ServiceConfig {
        quorum: 3,
        hysteresis: 1,
        ..service()
    };
    let mut changes = |state: [TargetState; 3]| {
        let inputs = [0, 1, 2].map(|index| ServerInput {
            state: Some(state[index]),
            weight: 1,
            admin_override: None,
        });
        let changes = policy
            .evaluate(Duration::ZERO, "web/tcp", &strict, &inputs)
            .changes;
        let show =
            |ServiceChange {
                 service,
                 server,
                 up,
                 mail,
                 ..
             }: ServiceChange| { format!("{service} {server:?} {up} {mail:?}") };
        changes.into_iter().map(show).collect::<Vec<_>>()
    };
    changes([TargetState::Up; 3]);
    let (one, down) = (
        r#"[203.0.113.10]:tcp:80 Some("[10.0.5.1]:tcp:80") false"#,
        TargetState::Down,
    );
    assert_eq!(
        changes([down, TargetState::Up, TargetState::Up]),
        [format!(r#"{one} Some("CHECK failed on service")"#)]
    );
    assert_eq!(
        changes([down, down, TargetState::Up]),
        [
            r#"[203.0.113.10]:tcp:80 Some("[10.0.5.2]:tcp:80") false None"#,
            r#"[203.0.113.10]:tcp:80 None false Some("Lost quorum 3+1=2 <= 1")"#
        ]
    );
    let several = ServiceConfig {
        listen: vec![service().listen[0]; 2],
        ..service()
    };
    assert_eq!(several.keepalived_name("web/tcp"), "[web]:0");
    let mark = ipvs::ServiceKey::Mark(7.try_into().expect("not zero"), Family::V4);
    assert_eq!(
        ServiceConfig {
            listen: vec![mark],
            ..service()
        }
        .keepalived_name("x"),
        "FWM 7"
    );
}

#[test]
fn drained_servers_stay_while_sorry_server_is_active() {
    let drains = ServiceConfig {
        drain: Some(Duration::from_secs(60)),
        ..service()
    };
    let mut policy = ServicePolicy::default();
    let inputs = [ServerInput {
        state: Some(TargetState::Up),
        weight: 1,
        admin_override: Some(RealServerOverride::Drain),
    }; 3];
    let mut evaluate_at =
        |second| policy.evaluate(Duration::from_secs(second), "web/tcp", &drains, &inputs);
    let first = evaluate_at(5);
    assert_eq!(
        (format_pool(&first.table).as_str(), first.deadline),
        ("1x0 2x0 3x0 9x1", Some(Duration::from_secs(65)))
    );
    assert_eq!(format_pool(&evaluate_at(65).table), "9x1");
}

#[test]
fn drain_removes_server_after_timeout_and_disable_immediately() {
    let drains = ServiceConfig {
        drain: Some(Duration::from_secs(60)),
        ..service()
    };
    let mut policy = ServicePolicy::default();
    let mut apply =
        |second, admin_override| evaluate_at(&mut policy, second, &drains, &[], admin_override);
    apply(0, None);
    let (servers, _, deadline) = apply(5, Some(RealServerOverride::Drain));
    assert_eq!((servers.as_str(), deadline), ("1x0 2x2 3x3", Some(65)));
    assert_eq!(apply(64, Some(RealServerOverride::Drain)).0, "1x0 2x2 3x3");
    assert_eq!(apply(65, Some(RealServerOverride::Drain)).0, "2x2 3x3");
    assert_eq!(apply(66, None).0, "1x1 2x2 3x3");
    assert_eq!(apply(67, Some(RealServerOverride::Disable)).0, "2x2 3x3");
    assert_eq!(
        apply(68, Some(RealServerOverride::Weight(70))).0,
        "1x70 2x2 3x3"
    );
    let mut forever = ServicePolicy::default();
    assert_eq!(
        evaluate_at(
            &mut forever,
            0,
            &service(),
            &[],
            Some(RealServerOverride::Drain)
        )
        .2,
        None
    );
    assert_eq!(
        evaluate_at(
            &mut forever,
            9,
            &service(),
            &[1],
            Some(RealServerOverride::Drain)
        )
        .0,
        "1x0 2x2 3x3"
    );
    let persistence = Some(Duration::from_secs(60));
    let dead = evaluate_at(
        &mut forever,
        9,
        &ServiceConfig {
            persistence,
            ..service()
        },
        &[1],
        Some(RealServerOverride::Drain),
    )
    .0;
    assert_eq!(
        dead, "2x2 3x3",
        "persistence would send clients to the failed server"
    );
}

#[test]
fn overrides_affect_quorum() {
    let strict = ServiceConfig {
        quorum: 6,
        ..service()
    };
    for (admin_override, has_quorum) in [
        (RealServerOverride::Disable, false),
        (RealServerOverride::Drain, false),
        (RealServerOverride::Weight(1), true),
    ] {
        let mut policy = ServicePolicy::default();
        evaluate_at(&mut policy, 0, &strict, &[], Some(admin_override));
        assert_eq!(policy.has_quorum(), has_quorum, "{admin_override:?}");
    }
}

#[test]
fn slow_start_applies_after_recovery_but_not_at_startup() {
    let mut slow = ServiceConfig {
        slow_start: Duration::from_secs(100),
        ..service()
    };
    slow.servers[1].weight = 50;
    let mut policy = ServicePolicy::default();
    let mut step = |second, down: &[u8]| {
        let (servers, _, deadline) = evaluate_at(&mut policy, second, &slow, down, None);
        (servers, deadline)
    };
    assert_eq!(step(0, &[]), ("1x1 2x50 3x3".to_owned(), None));
    assert_eq!(step(10, &[2]), ("1x1 3x3".to_owned(), None));
    assert_eq!(step(20, &[]), ("1x1 2x1 3x3".to_owned(), Some(25)));
    assert_eq!(step(70, &[]), ("1x1 2x25 3x3".to_owned(), Some(75)));
    assert_eq!(step(120, &[]), ("1x1 2x50 3x3".to_owned(), None));
}

#[test]
fn alpha_server_starts_down() {
    let mut alpha = ServiceConfig {
        sorry_server: None,
        ..service()
    };
    alpha.servers[0].alpha = true;
    assert_eq!(pool(&mut ServicePolicy::default(), &alpha, &[]), "2x2 3x3");
    assert_eq!(
        evaluate_at(&mut ServicePolicy::default(), 0, &alpha, &[1], None).1,
        "down, quorum",
        "the first result is reported"
    );
}

#[test]
fn sorry_server_replaces_last_failed_server() {
    let mut policy = ServicePolicy::default();
    assert_eq!(pool(&mut policy, &service(), &[]), "1x1 2x2 3x3");
    assert_eq!(pool(&mut policy, &service(), &[2]), "1x1 3x3");
    assert_eq!(pool(&mut policy, &service(), &[1, 2, 3]), "9x1");
    assert!(!policy.has_quorum());
    let bare = ServiceConfig {
        sorry_server: None,
        ..service()
    };
    assert_eq!(pool(&mut policy, &bare, &[1, 2, 3]), "");
}

#[test]
fn inhibited_sorry_server_stays_at_weight_zero() {
    let inhibited = ServiceConfig {
        sorry_server_inhibit: true,
        ..service()
    };
    let mut policy = ServicePolicy::default();
    assert_eq!(pool(&mut policy, &inhibited, &[1, 2, 3]), "9x1");
    assert_eq!(pool(&mut policy, &inhibited, &[3]), "1x1 2x2 9x0");
}

#[test]
fn removal_notifies_only_for_healthy_servers() {
    let mut policy = ServicePolicy::default();
    let service_removed = |policy: &ServicePolicy, service: &ServiceConfig| {
        let changes = policy.service_removed("web/tcp", service).into_iter();
        let changes = changes.filter_map(|change| Some(change.script?.argv[0].clone()));
        changes.collect::<Vec<_>>().join(", ")
    };
    evaluate_at(&mut policy, 0, &service(), &[1, 2], None);
    assert_eq!(
        service_removed(&policy, &service()),
        "down, no quorum",
        "only one server is up"
    );
    let notified = |from: usize| {
        policy
            .servers_removed("web/tcp", &service(), &service().servers[from..])
            .len()
    };
    assert_eq!(
        (
            notified(2),
            policy
                .servers_removed("web/tcp", &service(), &service().servers[..2])
                .len()
        ),
        (0, 1)
    );
    evaluate_at(&mut policy, 1, &service(), &[1, 2, 3], None);
    assert_eq!(service_removed(&policy, &service()), "");
}

#[test]
fn stop_notifies_the_lost_quorum_even_if_it_was_never_reached() {
    let scripts_at_stop = |policy: &ServicePolicy| {
        let changes = policy.service_stopped("web/tcp", &service()).into_iter();
        let scripts = changes.filter_map(|change| Some(change.script?.argv[0].clone()));
        scripts.collect::<Vec<_>>()
    };

    let mut policy = ServicePolicy::default();
    assert_eq!(scripts_at_stop(&policy), ["no quorum"]);

    evaluate_at(&mut policy, 0, &service(), &[1, 2, 3], None);
    assert_eq!(scripts_at_stop(&policy), ["no quorum"]);

    evaluate_at(&mut policy, 1, &service(), &[1, 2], None);
    assert_eq!(scripts_at_stop(&policy), ["down", "no quorum"]);
}

#[test]
fn inhibited_server_stays_at_weight_zero() {
    let mut inhibited = ServiceConfig {
        sorry_server: None,
        ..service()
    };
    inhibited
        .servers
        .iter_mut()
        .for_each(|server| server.inhibit_on_failure = true);
    assert_eq!(
        pool(&mut ServicePolicy::default(), &inhibited, &[2, 3]),
        "1x1 2x0 3x0"
    );
    inhibited.sorry_server = service().sorry_server;
    assert_eq!(
        pool(&mut ServicePolicy::default(), &inhibited, &[1, 2, 3]),
        "1x0 2x0 3x0 9x1"
    );
}

#[test]
fn hysteresis_delays_loss_and_gain_of_quorum() {
    let strict = ServiceConfig {
        quorum: 3,
        hysteresis: 1,
        ..service()
    };
    let mut policy = ServicePolicy::default();
    assert_eq!(
        pool(&mut policy, &strict, &[3]),
        "1x1 2x2",
        "weight 3 meets the quorum"
    );
    assert_eq!(
        pool(&mut policy, &strict, &[1, 3]),
        "2x2",
        "weight 2 is within the hysteresis"
    );
    assert_eq!(
        pool(&mut policy, &strict, &[2, 3]),
        "9x1",
        "weight 1 loses the quorum"
    );
    assert_eq!(
        pool(&mut policy, &strict, &[3]),
        "9x1",
        "weight 3 does not regain it"
    );
    assert_eq!(
        pool(&mut policy, &strict, &[2]),
        "1x1 3x3",
        "weight 4 regains it"
    );
}

#[test]
fn all_servers_stay_below_min_up() {
    let fail_open = ServiceConfig {
        min_up: 2,
        ..service()
    };
    let mut policy = ServicePolicy::default();
    assert_eq!(pool(&mut policy, &fail_open, &[1]), "2x2 3x3");
    assert_eq!(pool(&mut policy, &fail_open, &[1, 2]), "1x1 2x2 3x3");
    assert_eq!(pool(&mut policy, &fail_open, &[1, 2, 3]), "1x1 2x2 3x3");
    assert!(policy.has_quorum());
}

#[test]
fn anycast_layout_is_unchanged_by_failures_and_drains() {
    let mut service = ServiceConfig {
        anycast: true,
        sorry_server_inhibit: true,
        ..service()
    };
    service.servers.reverse();
    service
        .servers
        .iter_mut()
        .for_each(|server| server.inhibit_on_failure = true);
    let (up, down, drain) = (
        TargetState::Up,
        TargetState::Down,
        Some(RealServerOverride::Drain),
    );
    for (state, admin_override, pool) in [
        (up, None, "1x1 2x2 3x3 9x0"),
        (down, None, "1x0 2x0 3x0 9x3"),
        (up, drain, "1x0 2x0 3x0 9x3"),
    ] {
        let input = |server: &RealServerConfig| ServerInput {
            state: Some(state),
            weight: server.weight,
            admin_override,
        };
        let inputs: Vec<_> = service.servers.iter().map(input).collect();
        let table = ServicePolicy::default()
            .evaluate(Duration::ZERO, "web", &service, &inputs)
            .table;
        assert_eq!(format_pool(&table), pool);
        let layout = &table[&service.listen[0]].layout.as_ref().unwrap().0;
        let layout: Vec<_> = layout
            .iter()
            .map(|entry| (last_octet(entry.endpoint.ip), entry.last_weight))
            .collect();
        assert_eq!(layout, [(1, 1), (2, 2), (3, 3), (9, 3)]);
    }
}

fn inhibiting_service() -> ServiceConfig {
    let mut service = service();
    for server in &mut service.servers {
        server.inhibit_on_failure = true;
    }
    service
}

#[test]
fn inhibited_udp_server_leaves_the_table_until_its_flows_have_expired() {
    let service = ServiceConfig {
        protocol: ipvs::Protocol::Udp,
        ..inhibiting_service()
    };
    let mut policy = ServicePolicy::default();
    let mut pool_at = |second, down: &[u8]| {
        let (pool, _, deadline) = evaluate_at(&mut policy, second, &service, down, None);
        (pool, deadline)
    };
    assert_eq!(pool_at(0, &[]), ("1x1 2x2 3x3".to_owned(), None));
    assert_eq!(pool_at(5, &[2]), ("1x1 3x3".to_owned(), Some(6)));
    assert_eq!(pool_at(6, &[2]), ("1x1 2x0 3x3".to_owned(), None));
}

#[test]
fn persistent_service_distinguishes_failed_from_drained_servers() {
    let service = ServiceConfig {
        persistence: Some(Duration::from_secs(300)),
        ..inhibiting_service()
    };
    let eviction = |state, admin_override| {
        let healthy = ServerInput {
            state: Some(TargetState::Up),
            weight: 1,
            admin_override: None,
        };
        let inputs = [
            ServerInput {
                state: Some(state),
                admin_override,
                ..healthy
            },
            healthy,
            healthy,
        ];
        let table = ServicePolicy::default()
            .evaluate(Duration::ZERO, "web", &service, &inputs)
            .table;
        let eviction = &table[&service.listen[0]].eviction;
        (eviction.failed_servers.len(), eviction.has_drained_server)
    };
    assert_eq!(eviction(TargetState::Up, None), (0, false));
    assert_eq!(eviction(TargetState::Down, None), (1, false));
    assert_eq!(
        eviction(TargetState::Up, Some(RealServerOverride::Drain)),
        (0, true)
    );
    assert_eq!(
        eviction(TargetState::Up, Some(RealServerOverride::Weight(0))),
        (0, true)
    );
    assert_eq!(
        eviction(TargetState::Down, Some(RealServerOverride::Drain)),
        (1, false)
    );
}
