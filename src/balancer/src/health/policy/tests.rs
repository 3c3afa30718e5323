//! Most tests compare the pool as text: `"1x1 2x50"` is 10.0.5.1 with weight 1 and 10.0.5.2 with
//! weight 50. Servers are named by the last octet of their address, and the sorry server is 9.

mod hashing;
mod tiers;

use super::*;
use crate::health::fixtures;
use RealServerOverride::{Disable, Drain, Weight};
use TargetState::{Down, Up};
use hamesh_config::{CheckMethod, ScriptCommand};
use hamesh_state::address::Family;
use std::net::IpAddr;

const SERVICE_NAME: &str = "web/tcp";

/// A service and its policy, with the inputs that last from one evaluation to the next.
struct Fixture {
    service: ServiceConfig,
    policy: ServicePolicy,
    now: Duration,
    /// The override of server 1.
    admin_override: Option<RealServerOverride>,
}

impl Fixture {
    fn new(service: ServiceConfig) -> Self {
        Self {
            service,
            policy: ServicePolicy::default(),
            now: Duration::ZERO,
            admin_override: None,
        }
    }

    /// Sets the time of the following evaluations.
    fn at(&mut self, second: u64) -> &mut Self {
        self.now = Duration::from_secs(second);
        self
    }

    /// Evaluates the service while the servers in `down` are down. Of the others, those with
    /// `alpha` have no result, and the rest are up.
    fn evaluate(&mut self, down: &[u8]) -> Evaluation {
        let mut inputs = Vec::new();
        for server in &self.service.servers {
            let number = last_octet(server.address.ip());
            let state = if down.contains(&number) {
                Some(Down)
            } else if server.alpha {
                None
            } else {
                Some(Up)
            };

            inputs.push(ServerInput {
                state,
                weight: server.weight,
                admin_override: self.admin_override.filter(|_| number == 1),
                is_untested: false,
                is_director_absent: false,
            });
        }

        self.evaluate_inputs(&inputs)
    }

    fn evaluate_inputs(&mut self, inputs: &[ServerInput]) -> Evaluation {
        self.policy
            .evaluate(self.now, SERVICE_NAME, &self.service, inputs)
    }

    /// As [`Self::evaluate`], but returns only the pool.
    fn pool(&mut self, down: &[u8]) -> String {
        format_pool(&self.evaluate(down))
    }

    /// As [`Self::evaluate`], but returns only the scripts to run.
    fn scripts(&mut self, down: &[u8]) -> Vec<String> {
        script_names(&self.evaluate(down).changes)
    }
}

/// Three servers of weight 1, 2 and 3, and a sorry server. Of the servers, only 1 sends mail.
fn service() -> ServiceConfig {
    let script = |name: &str| ScriptCommand::new([name]);
    let mut service = ServiceConfig {
        quorum_up: Some(script("quorum")),
        quorum_down: Some(script("no quorum")),
        mail: true,
        sorry_server: Some((([10, 0, 5, 9], 80).into(), ipvs::Forwarding::Nat)),
        ..fixtures::service(3)
    };

    for (weight, server) in (1..).zip(&mut service.servers) {
        server.weight = weight;
        server.mail = weight == 1;
        server.notify_up = Some(script("up").into());
        server.notify_down = Some(script("down").into());
    }
    service
}

/// [`service`] with `inhibit_on_failure` on all servers.
fn inhibiting_service() -> ServiceConfig {
    let mut service = service();
    for server in &mut service.servers {
        server.inhibit_on_failure = true;
    }
    service
}

/// The input of a server with weight 1.
fn input(state: Option<TargetState>, admin_override: Option<RealServerOverride>) -> ServerInput {
    ServerInput {
        state,
        weight: 1,
        is_untested: false,
        is_director_absent: false,
        admin_override,
    }
}

/// The inputs of three servers with weight 1 and without overrides.
fn inputs(states: [Option<TargetState>; 3]) -> [ServerInput; 3] {
    states.map(|state| input(state, None))
}

fn last_octet(ip: IpAddr) -> u8 {
    match ip {
        IpAddr::V4(ip) => ip.octets()[3],
        IpAddr::V6(_) => panic!("{ip}"),
    }
}

fn format_pool(evaluation: &Evaluation) -> String {
    let mut entries = Vec::new();
    for service in evaluation.table.values() {
        for (endpoint, server) in service.servers.iter() {
            entries.push(format!("{}x{}", last_octet(endpoint.ip), server.weight));
        }
    }
    entries.join(" ")
}

fn script_names(changes: &[ServiceChange]) -> Vec<String> {
    let scripts = changes.iter().filter_map(|change| change.script.as_ref());
    scripts.map(|script| script.argv[0].clone()).collect()
}

/// Formats a notification as its service, server, state and mail text.
fn format_change(change: &ServiceChange) -> String {
    format!(
        "{} {:?} {} {:?}",
        change.service, change.server, change.up, change.mail
    )
}

/// Asserts the pool, and the second at which it next changes by itself.
#[track_caller]
fn assert_pool_until(evaluation: &Evaluation, pool: &str, deadline: Option<u64>) {
    assert_eq!(format_pool(evaluation), pool);
    assert_eq!(evaluation.deadline, deadline.map(Duration::from_secs));
}

#[test]
fn resumed_state_applies_until_first_result() {
    let key = service().listen[0];
    let states = [Some(Up), Some(Down), Some(Up)];
    let before = Fixture::new(service()).evaluate_inputs(&inputs(states));

    let mut web = Fixture::new(service());
    web.service.servers[0].alpha = true;
    for server in &mut web.service.servers {
        server.checks = [fixtures::check(CheckMethod::Tcp)].into();
    }
    web.policy.resume(&web.service, &before.table[&key]);

    let resumed = web.evaluate_inputs(&inputs([None; 3]));
    assert_eq!(resumed.table, before.table);
    assert_eq!(
        resumed.changes.len(),
        1,
        "the initial quorum is also reported after a restart"
    );

    let recovered = web.evaluate_inputs(&inputs([None, Some(Up), None]));
    assert_eq!(recovered.table[&key].servers.len(), 3);
}

#[test]
fn default_granularity_is_one_address_in_both_families() {
    let key = |ip| ipvs::ServiceKey::Address(ipvs::Protocol::Tcp, ipvs::Endpoint { ip, port: 80 });
    let mut web = Fixture::new(ServiceConfig {
        listen: vec![
            key(IpAddr::from([203, 0, 113, 10])),
            key(IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, 1])),
        ],
        persistence: Some(Duration::from_mins(1)),
        ..service()
    });

    let table = web.evaluate_inputs(&inputs([None; 3])).table;
    assert_eq!(table.len(), 2);
    for (key, service) in &table {
        let persistence = service.settings.persistence.as_ref().unwrap();
        let expected = ipvs::Granularity::single_address(key.family());
        assert_eq!(persistence.granularity, expected);
    }
}

#[test]
fn server_and_quorum_changes_run_scripts() {
    let mut web = Fixture::new(service());

    assert_eq!(web.scripts(&[1]), ["down", "quorum"], "the initial state");
    assert_eq!(web.scripts(&[1, 2]), ["down"]);
    assert_eq!(web.scripts(&[1, 2, 3]), ["down", "no quorum"]);
    assert_eq!(web.scripts(&[1, 2]), ["up", "quorum"]);
}

#[test]
fn notifications_use_keepalived_texts() {
    let mut web = Fixture::new(ServiceConfig {
        quorum: 3,
        hysteresis: 1,
        ..service()
    });
    let mut notifications = |states: [TargetState; 3]| {
        let changes = web.evaluate_inputs(&inputs(states.map(Some))).changes;
        changes.iter().map(format_change).collect::<Vec<_>>()
    };
    notifications([Up, Up, Up]);

    assert_eq!(
        notifications([Down, Up, Up]),
        [
            r#"[203.0.113.10]:tcp:80 Some("[10.0.5.1]:tcp:80") false Some("CHECK failed on service")"#
        ]
    );
    assert_eq!(
        notifications([Down, Down, Up]),
        [
            r#"[203.0.113.10]:tcp:80 Some("[10.0.5.2]:tcp:80") false None"#,
            r#"[203.0.113.10]:tcp:80 None false Some("Lost quorum 3+1=2 <= 1")"#
        ]
    );
}

#[test]
fn service_without_a_single_address_has_keepalived_name() {
    let mut service = service();

    service.listen = vec![service.listen[0]; 2];
    assert_eq!(service.keepalived_name(SERVICE_NAME), "[web]:0");

    service.listen = vec![ipvs::ServiceKey::Mark(7.try_into().unwrap(), Family::V4)];
    assert_eq!(service.keepalived_name("x"), "FWM 7");
}

#[test]
fn drained_servers_stay_while_sorry_server_is_active() {
    let mut web = Fixture::new(ServiceConfig {
        drain: Some(Duration::from_mins(1)),
        ..service()
    });
    let all_drained = [input(Some(Up), Some(Drain)); 3];

    let draining = web.at(5).evaluate_inputs(&all_drained);
    assert_pool_until(&draining, "1x0 2x0 3x0 9x1", Some(65));

    let drained = web.at(65).evaluate_inputs(&all_drained);
    assert_eq!(format_pool(&drained), "9x1");
}

#[test]
fn drain_removes_server_after_timeout_and_disable_immediately() {
    let mut web = Fixture::new(ServiceConfig {
        drain: Some(Duration::from_mins(1)),
        ..service()
    });
    web.evaluate(&[]);

    web.admin_override = Some(Drain);
    assert_pool_until(&web.at(5).evaluate(&[]), "1x0 2x2 3x3", Some(65));
    assert_eq!(web.at(64).pool(&[]), "1x0 2x2 3x3");
    assert_eq!(web.at(65).pool(&[]), "2x2 3x3");

    web.admin_override = None;
    assert_eq!(web.at(66).pool(&[]), "1x1 2x2 3x3");

    web.admin_override = Some(Disable);
    assert_eq!(web.at(67).pool(&[]), "2x2 3x3");

    web.admin_override = Some(Weight(70));
    assert_eq!(web.at(68).pool(&[]), "1x70 2x2 3x3");
}

#[test]
fn drain_without_timeout_keeps_failed_server_unless_service_is_persistent() {
    let mut web = Fixture::new(service());
    web.admin_override = Some(Drain);

    assert_eq!(web.evaluate(&[]).deadline, None);
    assert_eq!(web.at(9).pool(&[1]), "1x0 2x2 3x3");

    web.service.persistence = Some(Duration::from_mins(1));
    assert_eq!(
        web.pool(&[1]),
        "2x2 3x3",
        "persistence would send clients to the failed server"
    );
}

#[test]
fn overrides_affect_quorum() {
    for (admin_override, has_quorum) in [(Disable, false), (Drain, false), (Weight(1), true)] {
        let mut web = Fixture::new(ServiceConfig {
            quorum: 6,
            ..service()
        });
        web.admin_override = Some(admin_override);

        web.evaluate(&[]);
        assert_eq!(web.policy.has_quorum(), has_quorum, "{admin_override:?}");
    }
}

#[test]
fn slow_start_applies_after_recovery_but_not_at_startup() {
    let mut web = Fixture::new(service());
    web.service.slow_start = Duration::from_secs(100);
    web.service.servers[1].weight = 50;

    assert_pool_until(&web.at(0).evaluate(&[]), "1x1 2x50 3x3", None);
    assert_pool_until(&web.at(10).evaluate(&[2]), "1x1 3x3", None);
    assert_pool_until(&web.at(20).evaluate(&[]), "1x1 2x1 3x3", Some(25));
    assert_pool_until(&web.at(70).evaluate(&[]), "1x1 2x25 3x3", Some(75));
    assert_pool_until(&web.at(120).evaluate(&[]), "1x1 2x50 3x3", None);
}

#[test]
fn alpha_server_starts_down() {
    let mut service = service();
    service.sorry_server = None;
    service.servers[0].alpha = true;

    assert_eq!(Fixture::new(service.clone()).pool(&[]), "2x2 3x3");
    assert_eq!(
        Fixture::new(service).scripts(&[1]),
        ["down", "quorum"],
        "the first result is reported"
    );
}

#[test]
fn sorry_server_replaces_last_failed_server() {
    let mut web = Fixture::new(service());

    assert_eq!(web.pool(&[]), "1x1 2x2 3x3");
    assert_eq!(web.pool(&[2]), "1x1 3x3");
    assert_eq!(web.pool(&[1, 2, 3]), "9x1");
    assert!(!web.policy.has_quorum());

    web.service.sorry_server = None;
    assert_eq!(web.pool(&[1, 2, 3]), "");
}

#[test]
fn inhibited_sorry_server_stays_at_weight_zero() {
    let mut web = Fixture::new(ServiceConfig {
        sorry_server_inhibit: true,
        ..service()
    });

    assert_eq!(web.pool(&[1, 2, 3]), "9x1");
    assert_eq!(web.pool(&[3]), "1x1 2x2 9x0");
}

#[test]
fn removal_notifies_only_for_healthy_servers() {
    let mut web = Fixture::new(service());
    web.evaluate(&[1, 2]);

    let changes = web.policy.service_removed(SERVICE_NAME, &web.service);
    assert_eq!(
        script_names(&changes),
        ["down", "no quorum"],
        "only one server is up"
    );

    let (failed, healthy) = web.service.servers.split_at(2);
    let count_changes = |remaining| {
        web.policy
            .servers_removed(SERVICE_NAME, &web.service, remaining)
            .len()
    };
    assert_eq!(count_changes(healthy), 0);
    assert_eq!(count_changes(failed), 1);

    web.at(1).evaluate(&[1, 2, 3]);
    let changes = web.policy.service_removed(SERVICE_NAME, &web.service);
    assert!(changes.is_empty(), "{changes:?}");
}

#[test]
fn stop_notifies_the_lost_quorum_even_if_it_was_never_reached() {
    let scripts_at_stop =
        |web: &Fixture| script_names(&web.policy.service_stopped(SERVICE_NAME, &web.service));

    let mut web = Fixture::new(service());
    assert_eq!(scripts_at_stop(&web), ["no quorum"]);

    web.evaluate(&[1, 2, 3]);
    assert_eq!(scripts_at_stop(&web), ["no quorum"]);

    web.at(1).evaluate(&[1, 2]);
    assert_eq!(scripts_at_stop(&web), ["down", "no quorum"]);
}

#[test]
fn inhibited_server_stays_at_weight_zero() {
    let mut without_sorry_server = Fixture::new(ServiceConfig {
        sorry_server: None,
        ..inhibiting_service()
    });
    assert_eq!(without_sorry_server.pool(&[2, 3]), "1x1 2x0 3x0");

    let mut with_sorry_server = Fixture::new(inhibiting_service());
    assert_eq!(with_sorry_server.pool(&[1, 2, 3]), "1x0 2x0 3x0 9x1");
}

#[test]
fn hysteresis_delays_loss_and_gain_of_quorum() {
    let mut web = Fixture::new(ServiceConfig {
        quorum: 3,
        hysteresis: 1,
        ..service()
    });

    assert_eq!(web.pool(&[3]), "1x1 2x2", "weight 3 meets the quorum");
    assert_eq!(web.pool(&[1, 3]), "2x2", "weight 2 keeps it");
    assert_eq!(web.pool(&[2, 3]), "9x1", "weight 1 loses it");
    assert_eq!(web.pool(&[3]), "9x1", "weight 3 does not regain it");
    assert_eq!(web.pool(&[2]), "1x1 3x3", "weight 4 regains it");
}

#[test]
fn all_servers_stay_below_min_up() {
    let mut web = Fixture::new(ServiceConfig {
        min_up: 2,
        ..service()
    });

    assert_eq!(web.pool(&[1]), "2x2 3x3");
    assert_eq!(web.pool(&[1, 2]), "1x1 2x2 3x3");
    assert_eq!(web.pool(&[1, 2, 3]), "1x1 2x2 3x3");
    assert!(web.policy.has_quorum());
}

#[test]
fn anycast_layout_is_unchanged_by_failures_and_drains() {
    let mut service = ServiceConfig {
        anycast: true,
        sorry_server_inhibit: true,
        ..inhibiting_service()
    };
    service.servers.reverse();

    for (state, admin_override, pool) in [
        (Up, None, "1x1 2x2 3x3 9x0"),
        (Down, None, "1x0 2x0 3x0 9x3"),
        (Up, Some(Drain), "1x0 2x0 3x0 9x3"),
    ] {
        let inputs = [3, 2, 1].map(|weight| ServerInput {
            state: Some(state),
            weight,
            admin_override,
            is_untested: false,
            is_director_absent: false,
        });
        let evaluation = Fixture::new(service.clone()).evaluate_inputs(&inputs);
        assert_eq!(format_pool(&evaluation), pool);

        let programmed = &evaluation.table[&service.listen[0]];
        let ipvs::MaglevLayout(entries) = programmed.layout.as_ref().unwrap();
        let layout: Vec<_> = entries
            .iter()
            .map(|entry| (last_octet(entry.endpoint.ip), entry.last_weight))
            .collect();
        assert_eq!(layout, [(1, 1), (2, 2), (3, 3), (9, 3)]);
    }
}

#[test]
fn inhibited_udp_server_leaves_the_table_until_its_flows_have_expired() {
    let mut web = Fixture::new(ServiceConfig {
        protocol: ipvs::Protocol::Udp,
        ..inhibiting_service()
    });

    assert_pool_until(&web.at(0).evaluate(&[]), "1x1 2x2 3x3", None);
    assert_pool_until(&web.at(5).evaluate(&[2]), "1x1 3x3", Some(6));
    assert_pool_until(&web.at(6).evaluate(&[2]), "1x1 2x0 3x3", None);
}

#[test]
fn persistent_service_distinguishes_failed_from_drained_servers() {
    let service = ServiceConfig {
        persistence: Some(Duration::from_mins(5)),
        ..inhibiting_service()
    };
    let healthy = input(Some(Up), None);

    for (state, admin_override, failed_servers, has_drained_server) in [
        (Up, None, 0, false),
        (Down, None, 1, false),
        (Up, Some(Drain), 0, true),
        (Up, Some(Weight(0)), 0, true),
        (Down, Some(Drain), 1, false),
    ] {
        let first = input(Some(state), admin_override);
        let evaluation = Fixture::new(service.clone()).evaluate_inputs(&[first, healthy, healthy]);

        let eviction = &evaluation.table[&service.listen[0]].eviction;
        assert_eq!(eviction.failed_servers.len(), failed_servers, "{first:?}");
        assert_eq!(eviction.has_drained_server, has_drained_server, "{first:?}");
    }
}
