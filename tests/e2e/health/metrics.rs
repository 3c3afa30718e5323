//! Compares the service and server metrics with `hamesh status`.

use crate::testbed::{LB1, Testbed};
use anyhow::{Result, ensure};
use hamesh_balancer::health::{ServerState, ServiceStatus};
use hamesh_lab::metrics::metrics;
use hamesh_lab::wait::wait_for;
use std::collections::BTreeMap;

/// Waits until lb1 exports exactly the series that its status implies.
pub fn wait_match_status(bed: &Testbed) -> Result<()> {
    wait_for("the metrics to match the status", || {
        let expected = expected_series(bed)?;
        let mut actual = metrics(bed.host(LB1))?;
        actual.retain(|name, _| {
            name.starts_with("hamesh_service_") || name.starts_with("hamesh_server_")
        });
        ensure!(
            expected == expected_series(bed)?,
            "the status is still changing"
        );
        let missing: Vec<_> = expected
            .iter()
            .filter(|(name, value)| actual.get(*name) != Some(value))
            .collect();
        let extra: Vec<_> = actual
            .keys()
            .filter(|name| !expected.contains_key(*name))
            .collect();
        ensure!(
            actual == expected,
            "missing or different: {missing:?}; unexpected: {extra:?}"
        );
        Ok(())
    })
}

/// Values by metric name and labels.
fn expected_series(bed: &Testbed) -> Result<BTreeMap<String, f64>> {
    let services: Vec<ServiceStatus> =
        serde_json::from_value(bed.status_json(LB1)?["services"].take())?;
    ensure!(!services.is_empty(), "there are no services");
    let mut series = BTreeMap::new();
    for service in services {
        let service_label = format!("service=\"{}\"", service.name);
        let quorum = if service.quorum { 1.0 } else { 0.0 };
        series.insert(format!("hamesh_service_quorum{{{service_label}}}"), quorum);
        // Without IPVS every counter is zero.
        for counter in [
            "connections",
            "received_packets",
            "sent_packets",
            "received_bytes",
            "sent_bytes",
        ] {
            series.insert(
                format!("hamesh_service_{counter}_total{{{service_label}}}"),
                0.0,
            );
        }
        for state in [ServerState::Up, ServerState::Down, ServerState::Unknown] {
            let count = service
                .servers
                .iter()
                .filter(|server| server.state == state)
                .count();
            series.insert(
                format!("hamesh_service_servers{{{service_label},state=\"{state}\"}}"),
                count as f64,
            );
        }
        series.insert(
            format!("hamesh_service_servers{{{service_label},state=\"drained\"}}"),
            service.server_counts.drained as f64,
        );
        for server in service.servers {
            let labels = format!("{service_label},server=\"{}\"", server.address);
            series.insert(
                format!("hamesh_server_up{{{labels}}}"),
                if server.state == ServerState::Down {
                    0.0
                } else {
                    1.0
                },
            );
            for counter in ["active_connections", "inactive_connections"] {
                series.insert(format!("hamesh_server_{counter}{{{labels}}}"), 0.0);
            }
        }
    }
    Ok(series)
}
