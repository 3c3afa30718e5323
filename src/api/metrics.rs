//! Renders a [`Status`] in the Prometheus text format. All metric names are defined here.

use super::status::{GateState, LocalMetrics, Status, VipState};
use crate::health::ServerState;
use crate::vrrp::router::StateKind;
use bytes::Bytes;
use metrics::{counter, gauge};
use metrics_exporter_prometheus::PrometheusBuilder;

/// Each page has its own registry, so that removed servers disappear and no series stays in memory between scrapes.
pub(super) fn render(status: &Status) -> Bytes {
    let recorder = PrometheusBuilder::new().build_recorder();
    metrics::with_local_recorder(&recorder, || {
        record_status(status);
        record_local(&status.metrics);
    });
    recorder.handle().render().into()
}

fn record_status(status: &Status) {
    gauge!("hamesh_quorum").set(flag(status.cluster.quorum));
    gauge!("hamesh_leader").set(flag(status.cluster.leader.as_ref() == Some(&status.node)));
    counter!("hamesh_raft_applied_index").absolute(status.cluster.applied);
    for node in &status.nodes {
        gauge!("hamesh_node_reachable", "node" => node.name.clone()).set(flag(node.reachable));
    }
    for vip in &status.vips {
        let labels = [("vip", vip.name.clone())];
        gauge!("hamesh_vip_master", &labels).set(flag(vip.state == VipState::Running(StateKind::Master)));
        gauge!("hamesh_vip_gate_open", &labels).set(flag(vip.gate == GateState::Open));
        gauge!("hamesh_vip_unfenced", &labels).set(flag(vip.unfenced));
        gauge!("hamesh_vip_held", &labels).set(flag(vip.holder.is_some() && status.cluster.quorum));
        if let Some(token) = vip.token {
            gauge!("hamesh_vip_fencing_token", &labels).set(token as f64);
        }
        gauge!("hamesh_lease_remaining_seconds", &labels).set(vip.lease_remaining_ms.unwrap_or(0) as f64 / 1e3);
        for candidate in &vip.candidates {
            let labels = [("vip", vip.name.clone()), ("node", candidate.node.clone())];
            gauge!("hamesh_vip_recent_losses", &labels).set(candidate.losses);
            gauge!("hamesh_vip_hold_down_seconds", &labels).set(candidate.hold_down_ms as f64 / 1e3);
        }
    }
    for service in &status.services {
        gauge!("hamesh_service_quorum", "service" => service.name.clone()).set(flag(service.quorum));
        // The kernel's counters restart at 0 each time this node takes over the service.
        let traffic = service.traffic.unwrap_or_default();
        for (name, count) in [
            ("hamesh_service_connections_total", traffic.connections),
            ("hamesh_service_received_packets_total", traffic.packets_in),
            ("hamesh_service_sent_packets_total", traffic.packets_out),
            ("hamesh_service_received_bytes_total", traffic.bytes_in),
            ("hamesh_service_sent_bytes_total", traffic.bytes_out),
        ] {
            counter!(name, "service" => service.name.clone()).absolute(count);
        }
        for server in &service.servers {
            let labels = [("service", service.name.clone()), ("server", server.address.to_string())];
            gauge!("hamesh_server_up", &labels).set(flag(server.state != ServerState::Down));
            let connections = server.connections.unwrap_or_default();
            gauge!("hamesh_server_active_connections", &labels).set(connections.active);
            gauge!("hamesh_server_inactive_connections", &labels).set(connections.inactive);
        }
    }
    for session in &status.bfd {
        let labels = [("session", session.name.clone()), ("neighbour", session.neighbour.to_string())];
        gauge!("hamesh_bfd_up", &labels).set(flag(session.up == Some(true)));
    }
}

fn record_local(local: &LocalMetrics) {
    for (certificate, expiry) in [("node", local.node_certificate_expiry), ("ca", local.ca_certificate_expiry)] {
        gauge!("hamesh_certificate_expiry_timestamp_seconds", "certificate" => certificate).set(expiry.as_secs_f64());
    }
    counter!("hamesh_ipvs_repaired_total").absolute(local.ipvs_repairs);
    counter!("hamesh_vrrp_adverts_dropped_total").absolute(local.failover.dropped_adverts);
    counter!("hamesh_neighbour_packets_dropped_total").absolute(local.failover.dropped_neighbour_packets);
    for (name, instance) in &local.failover.director.instances {
        let labels = [("vip", name.clone())];
        counter!("hamesh_vrrp_adverts_sent_total", &labels).absolute(instance.vrrp.sent);
        counter!("hamesh_vrrp_adverts_received_total", &labels).absolute(instance.vrrp.received);
        let conflicts = instance.conflict.map_or(0, |conflict| conflict.count);
        counter!("hamesh_vip_conflicts_total", &labels).absolute(conflicts);
        for (&reason, &count) in &instance.discard_counts {
            counter!("hamesh_vrrp_discarded_total", "vip" => name.clone(), "reason" => reason).absolute(count);
        }
    }
}

fn flag(value: bool) -> f64 {
    if value { 1.0 } else { 0.0 }
}
