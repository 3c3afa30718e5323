//! The metrics page against the status: the same services and servers, with the same numbers, and no others.

use crate::health::PATIENCE;
use anyhow::{Result, ensure};
use hamesh::health::ServiceStatus;
use hamesh_lab::cluster::Cluster;
use hamesh_lab::host::Host;
use hamesh_lab::metrics::metrics;
use serde_json::Value;
use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Waits until the first director's page says of services what its status says. A page is up to a second old, and what is
/// configured no more leaves it after some seconds.
pub fn agree(cluster: &Cluster, first: &Host) -> Result<()> {
    let began = Instant::now();
    loop {
        let (before, said, after) = (expected(cluster)?, said(first)?, expected(cluster)?);
        if before == after && said == before {
            return Ok(());
        }
        let missing: Vec<_> = before.iter().filter(|(name, value)| said.get(*name) != Some(value)).collect();
        let besides: Vec<_> = said.iter().filter(|(name, _)| !before.contains_key(*name)).collect();
        ensure!(
            began.elapsed() < PATIENCE,
            "the metrics do not agree with the status: they do not say {missing:?}, and besides {besides:?}"
        );
        sleep(Duration::from_millis(100));
    }
}

/// What the page is to say, name and labels first.
fn expected(cluster: &Cluster) -> Result<BTreeMap<String, f64>> {
    let status: Value = serde_json::from_str(&cluster.command(0, &["status", "--json"])?)?;
    let services: Vec<ServiceStatus> = serde_json::from_value(status["services"].clone())?;
    ensure!(!services.is_empty(), "there are no services");
    let mut lines = BTreeMap::new();
    for service in services {
        let of_service = format!("service=\"{}\"", service.name);
        let quorum = if service.quorum { 1.0 } else { 0.0 };
        lines.insert(format!("hamesh_service_quorum{{{of_service}}}"), quorum);
        // No kernel has counted anything here.
        for counted in ["connections", "packets_in", "packets_out", "bytes_in", "bytes_out"] {
            lines.insert(format!("hamesh_service_{counted}{{{of_service}}}"), 0.0);
        }
        for server in service.servers {
            let labels = format!("{of_service},server=\"{}\"", server.address);
            lines.insert(format!("hamesh_server_up{{{labels}}}"), if server.state == "down" { 0.0 } else { 1.0 });
            for counted in ["active_connections", "inactive_connections"] {
                lines.insert(format!("hamesh_server_{counted}{{{labels}}}"), 0.0);
            }
        }
    }
    Ok(lines)
}

/// What it says of services and servers.
fn said(first: &Host) -> Result<BTreeMap<String, f64>> {
    let mut said = metrics(first)?;
    said.retain(|name, _| name.starts_with("hamesh_service_") || name.starts_with("hamesh_server_"));
    Ok(said)
}
