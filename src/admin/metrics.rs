//! Metrics for Prometheus. Every name is in this file.

use super::page::PageCache;
use super::server::{Limits, Server};
use crate::node::Core;
use anyhow::Context;
use axum::Router;
use axum::http::header::CONTENT_TYPE;
use axum::routing::get;
use bytes::Bytes;
use metrics::{counter, gauge};
use metrics_exporter_prometheus::PrometheusBuilder;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// The port is unauthenticated, so its clients may be hostile.
const LIMITS: Limits = Limits {
    connections: 64,
    evict_after: Duration::from_secs(2),
    single_request_timeout: Some(Duration::from_secs(30)),
};

/// Serves `GET /metrics` on `address`.
///
/// # Errors
/// The address is not to be had.
pub(super) fn serve(core: Arc<Core>, address: SocketAddr) -> anyhow::Result<Server> {
    let cache = Arc::new(Mutex::new(PageCache::new(Instant::now())));
    // Rendering blocks the server's thread, which only serves this page.
    let scrape = move || async move {
        let page = cache.lock().await.get(Instant::now, || render(&core));
        ([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], page)
    };
    Server::start("metrics", LIMITS, Router::new().route("/metrics", get(scrape)), || {
        let listener = listen(address)?;
        listener.set_nonblocking(true)?;
        Ok(tokio::net::TcpListener::from_std(listener)?)
    })
}

pub(super) fn listen(address: SocketAddr) -> anyhow::Result<TcpListener> {
    TcpListener::bind(address).with_context(|| format!("cannot serve metrics on {address}"))
}

/// Each page has its own registry, so that removed servers disappear and no series stays in memory between scrapes.
fn render(core: &Core) -> Bytes {
    let recorder = PrometheusBuilder::new().build_recorder();
    metrics::with_local_recorder(&recorder, || measure(core));
    recorder.handle().render().into()
}

/// Turns the picture of now into numbers.
fn measure(core: &Core) {
    let picture = core.picture();
    gauge!("hamesh_quorum").set(flag(picture.cluster.quorum));
    gauge!("hamesh_leader").set(flag(picture.cluster.leader.as_ref() == Some(&picture.node)));
    counter!("hamesh_raft_applied_index").absolute(picture.cluster.applied);
    for node in &picture.nodes {
        gauge!("hamesh_node_reachable", "node" => node.name.clone()).set(flag(node.reachable));
    }
    for vip in &picture.vips {
        let labels = [("vip", vip.name.clone())];
        gauge!("hamesh_vip_master", &labels).set(flag(vip.state == "MASTER"));
        gauge!("hamesh_vip_gate_open", &labels).set(flag(vip.gate == "open"));
        gauge!("hamesh_vip_unfenced", &labels).set(flag(vip.unfenced));
        gauge!("hamesh_vip_held", &labels).set(flag(vip.holder.is_some() && picture.cluster.quorum));
        if let Some(token) = vip.token {
            counter!("hamesh_vip_token", &labels).absolute(token);
        }
        let remaining = Duration::from_millis(vip.lease_remaining_ms.unwrap_or(0));
        gauge!("hamesh_lease_remaining_seconds", &labels).set(remaining.as_secs_f64());
        for candidate in &vip.candidates {
            let labels = [("vip", vip.name.clone()), ("node", candidate.node.clone())];
            gauge!("hamesh_vip_recent_losses", &labels).set(candidate.losses);
            gauge!("hamesh_vip_held_back_seconds", &labels)
                .set(Duration::from_millis(candidate.held_back_ms).as_secs_f64());
        }
    }
    for service in &picture.services {
        gauge!("hamesh_service_quorum", "service" => service.name.clone()).set(flag(service.quorum));
        // The kernel counts from when the service was put in: these begin anew, with 0, where it is served again.
        let traffic = service.traffic.unwrap_or_default();
        for (name, count) in [
            ("hamesh_service_connections", traffic.connections),
            ("hamesh_service_packets_in", traffic.packets_in),
            ("hamesh_service_packets_out", traffic.packets_out),
            ("hamesh_service_bytes_in", traffic.bytes_in),
            ("hamesh_service_bytes_out", traffic.bytes_out),
        ] {
            gauge!(name, "service" => service.name.clone()).set(count as f64);
        }
        for server in &service.servers {
            let labels = [("service", service.name.clone()), ("server", server.address.to_string())];
            gauge!("hamesh_server_up", &labels).set(flag(server.state.as_str() != "down"));
            let connections = server.connections.unwrap_or_default();
            gauge!("hamesh_server_active_connections", &labels).set(connections.active);
            gauge!("hamesh_server_inactive_connections", &labels).set(connections.inactive);
        }
    }
    for session in &picture.bfd {
        let labels = [("session", session.name.clone()), ("neighbour", session.neighbour.to_string())];
        gauge!("hamesh_bfd_up", &labels).set(flag(session.up == Some(true)));
    }
    for (of, ends) in core.certificates() {
        gauge!("hamesh_certificate_ends_timestamp_seconds", "of" => of).set(ends.as_secs_f64());
    }
    counter!("hamesh_ipvs_repaired_total").absolute(core.balance.status().repaired);
    for (group, local) in core.vrrp() {
        counter!("hamesh_vrrp_adverts_sent_total", "vip" => group.clone()).absolute(local.vrrp.sent);
        counter!("hamesh_vrrp_adverts_heard_total", "vip" => group.clone()).absolute(local.vrrp.received);
        let conflicts = local.conflict.map_or(0, |conflict| conflict.count);
        counter!("hamesh_vip_conflicts_total", "vip" => group.clone()).absolute(conflicts);
        for (reason, count) in local.discarded {
            let labels = [("vip", group.clone()), ("reason", reason.to_owned())];
            counter!("hamesh_vrrp_discarded_total", &labels).absolute(count);
        }
    }
}

fn flag(value: bool) -> f64 {
    if value { 1.0 } else { 0.0 }
}
