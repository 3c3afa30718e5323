//! What IPVS is to have, and who is told of it.

use super::*;
use crate::config::{Check, Probe, ConnectOptions};
use crate::config::ScriptCommand;

fn told(what: &str) -> ScriptCommand {
    ScriptCommand { argv: vec![what.to_owned()], user: None }
}

/// Three servers of weight 1, 2 and 3.
fn service() -> ServiceConfig {
    let server = |n| RealServerConfig {
        address: ([10, 0, 5, n], 80).into(),
        weight: u32::from(n),
        forwarding: ipvs::Forwarding::Nat,
        checks: Vec::new(),
        inhibit_on_failure: false,
        upper_threshold: 0,
        lower_threshold: 0,
        alpha: false,
        notify_up: Some(told("up")),
        notify_down: Some(told("down")),
        mail: n == 1,
    };
    ServiceConfig {
        vip: "web".to_owned(),
        listen: vec![ipvs::ServiceKey::Address(
            ipvs::Protocol::Tcp,
            ipvs::Endpoint { ip: [203, 0, 113, 10].into(), port: 80 },
        )],
        protocol: ipvs::Protocol::Tcp,
        scheduler: "wrr",
        flags: ipvs::SchedulerFlags::default(),
        one_packet: false,
        granularity: None,
        engine: None,
        drain: None,
        slow_start: Duration::ZERO,
        quorum_up: Some(told("quorum")),
        quorum_down: Some(told("no quorum")),
        mail: true,
        servers: (1..=3).map(server).collect(),
        persistence: None,
        sorry_server: Some((([10, 0, 5, 9], 80).into(), ipvs::Forwarding::Nat)),
        sorry_server_inhibit: false,
        omega: false,
        ha_suspend: false,
        quorum: 1,
        hysteresis: 0,
        min_up: 0,
    }
}

/// The last byte and the weight of each server in the table, while those in `down` are down.
fn with(policy: &mut ServicePolicy, service: &ServiceConfig, down: &[u8]) -> String {
    at(policy, 0, service, down, None).0
}

/// The same at a second, with an order of the first server, and who is told, and when it changes by itself.
fn at(
    policy: &mut ServicePolicy,
    second: u64,
    service: &ServiceConfig,
    down: &[u8],
    order: Option<RealServerOverride>,
) -> (String, String, Option<u64>) {
    let look = |server: &RealServerConfig| {
        let n = last(server.address.ip());
        let seen = if down.contains(&n) { Some(TargetState::Down) } else { Some(TargetState::Up).filter(|_| !server.alpha) };
        ServerInput { seen, weight: server.weight, order: order.filter(|_| n == 1) }
    };
    let looks: Vec<_> = service.servers.iter().map(look).collect();
    let Conclusion { table, told, next } = policy.conclude(Duration::from_secs(second), "web/tcp", service, &looks);
    let told: Vec<_> = told.iter().filter_map(|told| Some(told.script.as_ref()?.argv[0].as_str())).collect();
    (shown(&table), told.join(", "), next.map(|next| next.as_secs()))
}

fn last(ip: std::net::IpAddr) -> u8 {
    match ip {
        std::net::IpAddr::V4(ip) => ip.octets()[3],
        std::net::IpAddr::V6(_) => panic!("{ip}"),
    }
}

/// The servers of a service, each with its weight.
fn shown(table: &ipvs::Table) -> String {
    let server = |(at, server): (&ipvs::Endpoint, &ipvs::Server)| format!("{}x{}", last(at.ip), server.weight);
    let servers: Vec<_> = table.values().flat_map(|service| &service.servers).map(server).collect();
    servers.join(" ")
}

#[test]
fn what_an_earlier_run_has_left_stays_until_somebody_sees_a_server() {
    let mut service = service();
    let (mut before, key) = (ServicePolicy::new(), service.listen[0]);
    let looks = |seen: [Option<TargetState>; 3]| seen.map(|seen| ServerInput { seen, weight: 1, order: None });
    let found = [Some(TargetState::Up), Some(TargetState::Down), Some(TargetState::Up)];
    let left = before.conclude(Duration::ZERO, "web", &service, &looks(found)).table;
    service.servers[0].alpha = true;
    let (probe, way, interval) = (Probe::Tcp, ConnectOptions::default(), Duration::from_secs(1));
    let [again, timeout, warmup] = [interval; 3];
    let check = Check { probe, connect: way, interval, retry_interval: again, timeout, warmup, fall: 1, rise: 1, slow: None, loss: None };
    service.servers.iter_mut().for_each(|server| server.checks.push(check.clone()));
    let mut policy = ServicePolicy::new();
    policy.resume(&service, &left[&key]);
    let Conclusion { table, told, .. } = policy.conclude(Duration::ZERO, "web", &service, &looks([None; 3]));
    assert_eq!(table, left);
    assert_eq!(told.len(), 1, "that it starts with a quorum is told to whoever has started anew, too");
    let found = [None, Some(TargetState::Up), None];
    let table = policy.conclude(Duration::ZERO, "web", &service, &looks(found)).table;
    assert_eq!(table[&key].servers.len(), 3);
}

#[test]
fn single_clients_stay_with_their_server_in_either_family() {
    let at = |ip: std::net::IpAddr| ipvs::ServiceKey::Address(ipvs::Protocol::Tcp, ipvs::Endpoint { ip, port: 80 });
    let listen = vec![at([203, 0, 113, 10].into()), at([0x2001, 0xdb8, 0, 0, 0, 0, 0, 1].into())];
    let service = ServiceConfig { listen, persistence: Some(Duration::from_secs(60)), ..service() };
    let looks = [ServerInput { seen: None, weight: 1, order: None }; 3];
    let table = ServicePolicy::new().conclude(Duration::ZERO, "web/tcp", &service, &looks).table;
    let granularity = |(key, service): (&ipvs::ServiceKey, &ipvs::Service)| {
        assert_eq!(service.settings.persistence.as_ref().unwrap().granularity, ipvs::Granularity::single_address(key.family()));
    };
    assert_eq!(table.iter().map(granularity).count(), 2);
}

#[test]
fn who_is_told_of_what() {
    let mut policy = ServicePolicy::new();
    let mut told = |down: &[u8]| at(&mut policy, 0, &service(), down, None).1;
    assert_eq!(told(&[1]), "down, quorum", "what it begins with");
    assert_eq!(told(&[1, 2]), "down");
    assert_eq!(told(&[1, 2, 3]), "down, no quorum");
    assert_eq!(told(&[1, 2]), "up, quorum");
}

#[test]
fn what_is_told_has_keepaliveds_names_and_reasons() {
    let mut policy = ServicePolicy::new();
    let strict = ServiceConfig { quorum: 3, hysteresis: 1, ..service() };
    let mut told = |seen: [TargetState; 3]| {
        let looks = [0, 1, 2].map(|at| ServerInput { seen: Some(seen[at]), weight: 1, order: None });
        let told = policy.conclude(Duration::ZERO, "web/tcp", &strict, &looks).told;
        let show = |ServiceChange { service, server, up, mail, .. }: ServiceChange| format!("{service} {server:?} {up} {mail:?}");
        told.into_iter().map(show).collect::<Vec<_>>()
    };
    told([TargetState::Up; 3]);
    let (one, down) = (r#"[203.0.113.10]:tcp:80 Some("[10.0.5.1]:tcp:80") false"#, TargetState::Down);
    assert_eq!(told([down, TargetState::Up, TargetState::Up]), [format!(r#"{one} Some("CHECK failed on service")"#)]);
    assert_eq!(
        told([down, down, TargetState::Up]),
        [
            r#"[203.0.113.10]:tcp:80 Some("[10.0.5.2]:tcp:80") false None"#,
            r#"[203.0.113.10]:tcp:80 None false Some("Lost quorum 3+1=2 <= 1")"#
        ]
    );
    let several = ServiceConfig { listen: vec![service().listen[0]; 2], ..service() };
    assert_eq!(several.keepalived_name("web/tcp"), "[web]:0");
    let mark = ipvs::ServiceKey::Mark(7.try_into().expect("not zero"), Family::V4);
    assert_eq!(ServiceConfig { listen: vec![mark], ..service() }.keepalived_name("x"), "FWM 7");
}

#[test]
fn drained_servers_keep_their_connections_beside_the_sorry_server() {
    let drains = ServiceConfig { drain: Some(Duration::from_secs(60)), ..service() };
    let mut policy = ServicePolicy::new();
    let looks = [ServerInput { seen: Some(TargetState::Up), weight: 1, order: Some(RealServerOverride::Drain) }; 3];
    let mut at = |second| policy.conclude(Duration::from_secs(second), "web/tcp", &drains, &looks);
    let first = at(5);
    assert_eq!((shown(&first.table).as_str(), first.next), ("1x0 2x0 3x0 9x1", Some(Duration::from_secs(65))));
    assert_eq!(shown(&at(65).table), "9x1");
}

#[test]
fn a_drained_server_keeps_its_connections_for_a_time_and_a_disabled_one_none() {
    let drains = ServiceConfig { drain: Some(Duration::from_secs(60)), ..service() };
    let mut policy = ServicePolicy::new();
    let mut order = |second, order| at(&mut policy, second, &drains, &[], order);
    order(0, None);
    let (servers, _, next) = order(5, Some(RealServerOverride::Drain));
    assert_eq!((servers.as_str(), next), ("1x0 2x2 3x3", Some(65)));
    assert_eq!(order(64, Some(RealServerOverride::Drain)).0, "1x0 2x2 3x3");
    assert_eq!(order(65, Some(RealServerOverride::Drain)).0, "2x2 3x3");
    assert_eq!(order(66, None).0, "1x1 2x2 3x3");
    assert_eq!(order(67, Some(RealServerOverride::Disable)).0, "2x2 3x3");
    assert_eq!(order(68, Some(RealServerOverride::Weight(70))).0, "1x70 2x2 3x3");
    let mut forever = ServicePolicy::new();
    assert_eq!(at(&mut forever, 0, &service(), &[], Some(RealServerOverride::Drain)).2, None);
    assert_eq!(at(&mut forever, 9, &service(), &[1], Some(RealServerOverride::Drain)).0, "1x0 2x2 3x3");
    let persistence = Some(Duration::from_secs(60));
    let dead = at(&mut forever, 9, &ServiceConfig { persistence, ..service() }, &[1], Some(RealServerOverride::Drain)).0;
    assert_eq!(dead, "2x2 3x3", "its clients would still be sent there");
}

#[test]
fn orders_count_for_the_quorum() {
    let strict = ServiceConfig { quorum: 6, ..service() };
    for (order, serves) in [(RealServerOverride::Disable, false), (RealServerOverride::Drain, false), (RealServerOverride::Weight(1), true)]
    {
        let mut policy = ServicePolicy::new();
        at(&mut policy, 0, &strict, &[], Some(order));
        assert_eq!(policy.has_quorum(), serves, "{order:?}");
    }
}

#[test]
fn a_server_that_comes_back_grows_and_those_of_the_start_do_not() {
    let mut slow = ServiceConfig { slow_start: Duration::from_secs(100), ..service() };
    slow.servers[1].weight = 50;
    let mut policy = ServicePolicy::new();
    let mut look = |second, down: &[u8]| {
        let (servers, _, next) = at(&mut policy, second, &slow, down, None);
        (servers, next)
    };
    assert_eq!(look(0, &[]), ("1x1 2x50 3x3".to_owned(), None));
    assert_eq!(look(10, &[2]), ("1x1 3x3".to_owned(), None));
    assert_eq!(look(20, &[]), ("1x1 2x1 3x3".to_owned(), Some(25)));
    assert_eq!(look(70, &[]), ("1x1 2x25 3x3".to_owned(), Some(75)));
    assert_eq!(look(120, &[]), ("1x1 2x50 3x3".to_owned(), None));
}

#[test]
fn an_alpha_server_is_down_until_it_was_seen_up() {
    let mut alpha = ServiceConfig { sorry_server: None, ..service() };
    alpha.servers[0].alpha = true;
    assert_eq!(with(&mut ServicePolicy::new(), &alpha, &[]), "2x2 3x3");
    assert_eq!(at(&mut ServicePolicy::new(), 0, &alpha, &[1], None).1, "down, quorum", "its first look is told");
}

#[test]
fn a_server_that_is_down_leaves_and_the_last_makes_room_for_the_sorry_server() {
    let mut policy = ServicePolicy::new();
    assert_eq!(with(&mut policy, &service(), &[]), "1x1 2x2 3x3");
    assert_eq!(with(&mut policy, &service(), &[2]), "1x1 3x3");
    assert_eq!(with(&mut policy, &service(), &[1, 2, 3]), "9x1");
    assert!(!policy.has_quorum());
    let bare = ServiceConfig { sorry_server: None, ..service() };
    assert_eq!(with(&mut policy, &bare, &[1, 2, 3]), "");
}

#[test]
fn an_inhibited_sorry_server_keeps_its_connections_when_the_quorum_is_back() {
    let inhibited = ServiceConfig { sorry_server_inhibit: true, ..service() };
    let mut policy = ServicePolicy::new();
    assert_eq!(with(&mut policy, &inhibited, &[1, 2, 3]), "9x1");
    assert_eq!(with(&mut policy, &inhibited, &[3]), "1x1 2x2 9x0");
}

#[test]
fn the_end_of_a_service_or_a_server_tells_of_what_was_up() {
    let mut policy = ServicePolicy::new();
    let farewell = |policy: &ServicePolicy, service: &ServiceConfig| {
        let told = policy.farewell("web/tcp", service).into_iter();
        let told = told.filter_map(|told| Some(told.script?.argv[0].clone()));
        told.collect::<Vec<_>>().join(", ")
    };
    at(&mut policy, 0, &service(), &[1, 2], None);
    assert_eq!(farewell(&policy, &service()), "down, no quorum", "of the one that is up");
    let left = |from: usize| policy.without("web/tcp", &service(), &service().servers[from..]).len();
    assert_eq!((left(2), policy.without("web/tcp", &service(), &service().servers[..2]).len()), (0, 1));
    at(&mut policy, 1, &service(), &[1, 2, 3], None);
    assert_eq!(farewell(&policy, &service()), "");
}

#[test]
fn an_inhibited_server_keeps_its_connections() {
    let mut inhibited = ServiceConfig { sorry_server: None, ..service() };
    inhibited.servers.iter_mut().for_each(|server| server.inhibit_on_failure = true);
    assert_eq!(with(&mut ServicePolicy::new(), &inhibited, &[2, 3]), "1x1 2x0 3x0");
    inhibited.sorry_server = service().sorry_server;
    assert_eq!(with(&mut ServicePolicy::new(), &inhibited, &[1, 2, 3]), "1x0 2x0 3x0 9x1");
}

#[test]
fn quorum_counts_weights_and_hysteresis_holds_it_either_way() {
    let strict = ServiceConfig { quorum: 3, hysteresis: 1, ..service() };
    let mut policy = ServicePolicy::new();
    assert_eq!(with(&mut policy, &strict, &[3]), "1x1 2x2", "3 of 3");
    assert_eq!(with(&mut policy, &strict, &[1, 3]), "2x2", "2, which hysteresis lets pass");
    assert_eq!(with(&mut policy, &strict, &[2, 3]), "9x1", "1 is too little");
    assert_eq!(with(&mut policy, &strict, &[3]), "9x1", "3 is not enough to come back");
    assert_eq!(with(&mut policy, &strict, &[2]), "1x1 3x3", "4 is");
}

#[test]
fn below_min_up_nobody_is_taken_out() {
    let spared = ServiceConfig { min_up: 2, ..service() };
    let mut policy = ServicePolicy::new();
    assert_eq!(with(&mut policy, &spared, &[1]), "2x2 3x3");
    assert_eq!(with(&mut policy, &spared, &[1, 2]), "1x1 2x2 3x3");
    assert_eq!(with(&mut policy, &spared, &[1, 2, 3]), "1x1 2x2 3x3");
    assert!(policy.has_quorum());
}
