//! Configuration values for tests.

use crate::testing::resolve_config;
use hamesh_config::{
    Check, CheckMethod, Config, ConnectOptions, RealServerConfig, ServiceConfig, TimerRules,
};
use hamesh_model::ipvs::{Protocol, ServiceKey};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// A check with `fall = 3` and `rise = 2`, whose intervals and timeout are one second.
pub(super) fn check(method: CheckMethod) -> Check {
    let second = Duration::from_secs(1);
    Check {
        method,
        connect: ConnectOptions::default(),
        interval: second,
        retry_interval: second,
        timeout: second,
        warmup: second,
        fall: 3,
        rise: 2,
        timers: TimerRules::Native,
        slow: None,
        loss: None,
    }
}

/// A service of a `keepalived.conf` with real servers from 10.0.5.1 upwards, without checks.
pub(super) fn service(servers: u8) -> ServiceConfig {
    let server = |n| RealServerConfig {
        address: ([10, 0, 5, n], 80).into(),
        ..RealServerConfig::default()
    };
    ServiceConfig {
        vip: Some("web".to_owned()),
        is_from_keepalived: true,
        listen: vec![ServiceKey::Address(
            Protocol::Tcp,
            SocketAddr::from(([203, 0, 113, 10], 80)).into(),
        )],
        scheduler: "rr",
        servers: (1..=servers).map(server).collect(),
        quorum: 1,
        ..ServiceConfig::default()
    }
}

/// A configuration that has only these services.
pub(super) fn config(services: &BTreeMap<String, ServiceConfig>) -> Arc<Config> {
    Arc::new(Config {
        services: services.clone(),
        ..Arc::unwrap_or_clone(resolve_config(""))
    })
}
