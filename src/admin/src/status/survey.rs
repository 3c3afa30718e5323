//! `GET /v1/survey`: collects the [`NodeReport`] of every member over the mesh.

use crate::status::collector::StatusCollector;
use futures_util::future::join_all;
use hamesh_config::{Config, Disk, FileSource, InstanceConfig, InterfaceAddress};
use hamesh_director::{DirectorStatus, InstanceStatus};
use hamesh_kernel::clock::lease_now;
use hamesh_mesh::transport::HandlerError;
use hamesh_node::checks::track::TrackStatus;
use hamesh_node::cluster::report::{InstanceReport, NodeReport};
use hamesh_node::cluster::rpc::{self, GetReport, RpcError};
use hamesh_node::cluster::timestamp;
use hamesh_state::address::Family;
use hamesh_state::command::NodeId;
use hamesh_vrrp::Auth;
use hamesh_vrrp::router::StateKind;
use ipnet::IpNet;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use utoipa::ToSchema;

/// How long a member has to send its report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a discarded advertisement is reported.
const DISCARD_REPORT_DURATION: Duration = Duration::from_secs(5);

/// Every member's view of the network.
#[derive(Default, Serialize, Deserialize, ToSchema)]
pub struct Survey {
    /// One entry per member, including the local node.
    pub nodes: Vec<SurveyedNode>,
}

/// The result of requesting one member's report.
#[derive(Default, Serialize, Deserialize, ToSchema)]
pub struct SurveyedNode {
    /// The name of the member.
    pub name: String,
    /// When the request was sent, by the local clock.
    #[serde(serialize_with = "timestamp::serialize")]
    pub requested: Timestamp,
    /// When the request ended, by the local clock.
    #[serde(serialize_with = "timestamp::serialize")]
    pub completed: Timestamp,
    /// Null if the request failed.
    pub report: Option<NodeReport>,
    /// Why the request failed.
    pub error: Option<String>,
}

impl Survey {
    /// Returns the report of the member `name`, if it has responded.
    pub fn report(&self, name: &str) -> Option<&NodeReport> {
        self.nodes
            .iter()
            .find(|node| node.name == name)?
            .report
            .as_ref()
    }

    /// Iterates over the members that have responded, with their names.
    pub fn reports(&self) -> impl Iterator<Item = (&str, &NodeReport)> {
        self.nodes
            .iter()
            .filter_map(|node| Some((node.name.as_str(), node.report.as_ref()?)))
    }
}

/// Requests all reports in parallel. Needs no quorum.
pub async fn collect(sources: &StatusCollector) -> Survey {
    let state = sources.cluster.state();
    let nodes = state.members.iter().map(async |(node, member)| {
        let requested = Timestamp::now();
        let result = request_report(sources, *node).await;
        let error = result.as_ref().err().map(ToString::to_string);
        SurveyedNode {
            name: member.name.clone(),
            requested,
            completed: Timestamp::now(),
            report: result.ok(),
            error,
        }
    });

    Survey {
        nodes: join_all(nodes).await,
    }
}

async fn request_report(sources: &StatusCollector, node: NodeId) -> Result<NodeReport, RpcError> {
    if node == sources.cluster.node {
        return Ok(local_report(sources).await);
    }

    rpc::call(&sources.cluster.mesh, node, GetReport, REPORT_TIMEOUT).await
}

/// Answers the request of another member.
pub async fn respond(
    sources: Arc<StatusCollector>,
    _from: NodeId,
    _: GetReport,
) -> Result<NodeReport, HandlerError> {
    Ok(local_report(&sources).await)
}

/// Describes this node's clock and VRRP instances.
async fn local_report(sources: &StatusCollector) -> NodeReport {
    let failover = sources.failover.status().await;
    let config = sources.config.borrow().clone();

    // A director in another role is a standby, whose LAN needs the same tests.
    let mut director = failover.director.clone();
    director
        .instances
        .retain(|name, instance| match instance.vrrp.state.kind() {
            StateKind::Init => false,
            StateKind::Fault => has_other_role(&sources.trackers.status(name)),
            StateKind::Backup | StateKind::Claiming | StateKind::Master => true,
        });

    // Listing the addresses can wait for the kernel's RTNL lock.
    let instances = spawn_blocking(move || instance_reports(&config, &director));

    NodeReport {
        instances: instances.await.unwrap_or_default(),
        time: Timestamp::now(),
    }
}

/// Whether some of `tracks` cause FAULT, although none of those is failing.
fn has_other_role(tracks: &[TrackStatus]) -> bool {
    let mut faults = tracks.iter().filter(|track| track.fault).peekable();
    faults.peek().is_some() && faults.all(|track| !track.failing)
}

/// Describes the VRRP instances of `director`, by name. Blocks.
fn instance_reports(
    config: &Config,
    director: &DirectorStatus,
) -> BTreeMap<String, InstanceReport> {
    let vips: BTreeSet<IpAddr> = config.vips();
    let mut host_addresses = Disk.interface_addresses();
    host_addresses.retain(|own| !vips.contains(&own.address.addr()));

    let mut reports = BTreeMap::new();
    for (name, status) in &director.instances {
        if let Some(instance) = config.instances.get(name)
            && let Some(report) = instance_report(instance, status, &host_addresses)
        {
            reports.insert(name.clone(), report);
        }
    }
    reports
}

/// Describes one instance. Returns `None` if it does not use VRRP.
///
/// `host_addresses` are this host's addresses other than VIPs.
fn instance_report(
    config: &InstanceConfig,
    status: &InstanceStatus,
    host_addresses: &[InterfaceAddress],
) -> Option<InstanceReport> {
    let state = status.vrrp.state.kind();
    if !config.uses_vrrp() {
        return None;
    }

    let own: Vec<_> = host_addresses
        .iter()
        .filter(|own| own.interface == config.interface)
        .map(|own| own.address)
        .filter(|own| Family::of(own.addr()) == config.family)
        .collect();
    let subnets: Vec<_> = own.iter().map(IpNet::trunc).collect();

    let mut routes = config.routing.routes.iter();
    let installs_default_route = routes.any(|route| route.to.prefix_len() == 0);

    let discard = status
        .recent_discards
        .within(lease_now(), DISCARD_REPORT_DURATION)
        .next();

    Some(InstanceReport {
        interface: config.interface.clone(),
        vip_in_subnet: config
            .addresses
            .iter()
            .any(|vip| subnets.iter().any(|subnet| subnet.contains(&vip.addr()))),
        subnets,
        unicast: config.unicast.is_some(),
        ah: matches!(config.auth, Auth::Ah(_)),
        interval_ms: u64::try_from(config.interval.as_millis()).unwrap_or(u64::MAX),
        master: state == StateKind::Master,
        received: status.vrrp.received,
        discarded: discard.map(|(sender, reason)| format!("from {sender}: {reason}")),
        // A link-local address sorts last.
        address: own.iter().map(IpNet::addr).min(),
        has_default_route: (!installs_default_route).then(|| has_default_route(config.family)),
    })
}

/// Whether the kernel finds a route to an address that no network uses. This sends nothing.
fn has_default_route(family: Family) -> bool {
    // The former relays of 6to4 (RFC 7526), and the prefix for benchmarks (RFC 5180).
    let unused = match family {
        Family::V4 => IpAddr::from([192, 88, 99, 1]),
        Family::V6 => IpAddr::from([0x2001, 2, 0, 0, 0, 0, 0, 1]),
    };
    let socket = UdpSocket::bind((family.unspecified(), 0));
    socket.is_ok_and(|socket| socket.connect((unused, 1)).is_ok())
}
