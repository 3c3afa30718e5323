//! Configuration values for tests.

use crate::config::{Check, ConnectOptions, Probe, RealServerConfig, ServiceConfig};
use crate::model::ipvs::{Forwarding, Protocol, SchedulerFlags, ServiceKey};
use std::net::SocketAddr;
use std::time::Duration;

/// A check with `fall = 3` and `rise = 2`, whose intervals and timeout are one second.
pub(super) fn check(probe: Probe) -> Check {
    let [interval, retry_interval, timeout, warmup] = [Duration::from_secs(1); 4];
    let connect = ConnectOptions::default();
    Check { probe, connect, interval, retry_interval, timeout, warmup, fall: 3, rise: 2, slow: None, loss: None }
}

/// A service with real servers from 10.0.5.1 upwards, without checks.
pub(super) fn service(servers: u8) -> ServiceConfig {
    let server = |n| RealServerConfig {
        address: ([10, 0, 5, n], 80).into(),
        weight: 1,
        forwarding: Forwarding::Nat,
        checks: Vec::new(),
        inhibit_on_failure: false,
        upper_threshold: 0,
        lower_threshold: 0,
        alpha: false,
        notify_up: None,
        notify_down: None,
        mail: false,
    };
    ServiceConfig {
        vip: "web".to_owned(),
        listen: vec![ServiceKey::Address(Protocol::Tcp, SocketAddr::from(([203, 0, 113, 10], 80)).into())],
        protocol: Protocol::Tcp,
        scheduler: "rr",
        flags: SchedulerFlags::default(),
        one_packet: false,
        granularity: None,
        engine: None,
        drain: None,
        slow_start: Duration::ZERO,
        quorum_up: None,
        quorum_down: None,
        mail: false,
        servers: (1..=servers).map(server).collect(),
        persistence: None,
        sorry_server: None,
        sorry_server_inhibit: false,
        omega: false,
        ha_suspend: false,
        quorum: 1,
        hysteresis: 0,
        min_up: 0,
    }
}
