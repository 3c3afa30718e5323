//! Metrics for Prometheus. Every name is in this file.

use super::page::{Page, PageCache};
use super::server::{Limits, Server};
use crate::node::Core;
use anyhow::Context;
use axum::Router;
use axum::http::header::CONTENT_TYPE;
use axum::routing::get;
use bytes::Bytes;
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

fn render(core: &Core) -> Bytes {
    let mut page = Page::default();
    let picture = core.picture();
    page.gauge("hamesh_quorum", &[], u8::from(picture.cluster.quorum));
    page.gauge("hamesh_leader", &[], u8::from(picture.cluster.leader.as_ref() == Some(&picture.node)));
    page.counter("hamesh_raft_applied_index", &[], picture.cluster.applied);
    for node in &picture.nodes {
        page.gauge("hamesh_node_reachable", &[("node", &node.name)], u8::from(node.reachable));
    }
    for vip in &picture.vips {
        let labels = [("vip", vip.name.as_str())];
        page.gauge("hamesh_vip_master", &labels, u8::from(vip.state == "MASTER"));
        page.gauge("hamesh_vip_gate_open", &labels, u8::from(vip.gate == "open"));
        page.gauge("hamesh_vip_unfenced", &labels, u8::from(vip.unfenced));
        page.gauge("hamesh_vip_held", &labels, u8::from(vip.holder.is_some() && picture.cluster.quorum));
        if let Some(token) = vip.token {
            page.counter("hamesh_vip_token", &labels, token);
        }
        let remaining = Duration::from_millis(vip.lease_remaining_ms.unwrap_or(0));
        page.gauge("hamesh_lease_remaining_seconds", &labels, remaining.as_secs_f64());
        for candidate in &vip.candidates {
            let labels = [("vip", vip.name.as_str()), ("node", candidate.node.as_str())];
            page.gauge("hamesh_vip_recent_losses", &labels, candidate.losses);
            page.gauge(
                "hamesh_vip_held_back_seconds",
                &labels,
                Duration::from_millis(candidate.held_back_ms).as_secs_f64(),
            );
        }
    }
    for service in &picture.services {
        page.gauge("hamesh_service_quorum", &[("service", &service.name)], u8::from(service.quorum));
        // The kernel counts from when the service was put in: these begin anew, with 0, where it is served again.
        let traffic = service.traffic.unwrap_or_default();
        for (name, count) in [
            ("hamesh_service_connections", traffic.connections),
            ("hamesh_service_packets_in", traffic.packets_in),
            ("hamesh_service_packets_out", traffic.packets_out),
            ("hamesh_service_bytes_in", traffic.bytes_in),
            ("hamesh_service_bytes_out", traffic.bytes_out),
        ] {
            page.gauge(name, &[("service", &service.name)], count);
        }
        for server in &service.servers {
            let labels = [("service", service.name.as_str()), ("server", &server.address.to_string())];
            page.gauge("hamesh_server_up", &labels, u8::from(server.state != "down"));
            let connections = server.connections.unwrap_or_default();
            page.gauge("hamesh_server_active_connections", &labels, connections.active);
            page.gauge("hamesh_server_inactive_connections", &labels, connections.inactive);
        }
    }
    for session in &picture.bfd {
        let labels = [("session", session.name.as_str()), ("neighbour", &session.neighbour.to_string())];
        page.gauge("hamesh_bfd_up", &labels, u8::from(session.up == Some(true)));
    }
    for (of, ends) in core.certificates() {
        page.gauge("hamesh_certificate_ends_timestamp_seconds", &[("of", of)], ends.as_secs_f64());
    }
    page.counter("hamesh_ipvs_repaired_total", &[], core.balance.status().repaired);
    for (group, local) in core.vrrp() {
        page.counter("hamesh_vrrp_adverts_sent_total", &[("vip", &group)], local.vrrp.sent);
        page.counter("hamesh_vrrp_adverts_heard_total", &[("vip", &group)], local.vrrp.heard);
        let conflicts = local.conflict.map_or(0, |conflict| conflict.times);
        page.counter("hamesh_vip_conflicts_total", &[("vip", &group)], conflicts);
        for (reason, count) in local.discarded {
            let labels = [("vip", group.as_str()), ("reason", reason)];
            page.counter("hamesh_vrrp_discarded_total", &labels, count);
        }
    }
    page.finish()
}
