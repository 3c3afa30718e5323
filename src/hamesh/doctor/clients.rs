//! Checks the paths that the clients need, and that the directors' own packets do not test.

use super::finding::{Finding, abbreviate, or_ok};
use crate::setup::runtime::block_on;
use futures_util::future::join_all;
use hamesh_admin::status::survey::Survey;
use hamesh_balancer::health::check::{CheckError, ping};
use hamesh_config::ConnectOptions;
use hamesh_node::cluster::report::InstanceReport;
use nix::net::if_::if_nametoindex;
use rustix::net::sockopt::{ip_mtu, ipv6_mtu};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6, UdpSocket};
use std::time::Duration;
use tokio::time::timeout;

/// The size of an IP packet that fits every path.
const SMALL_PACKET_BYTES: usize = 100;
/// The longest IP packet.
const MAX_PACKET_BYTES: usize = u16::MAX as usize;
/// A size counts as lost after this many echo requests.
const ATTEMPTS: usize = 4;
const REPLY_TIMEOUT: Duration = Duration::from_millis(250);

/// Compares the default routes of the directors, and tests the MTU between `local` and the others.
pub fn check(local: &str, survey: &Survey) -> Vec<Finding> {
    let mut findings = check_default_routes(survey);

    let paths = list_paths(local, survey);
    match block_on(join_all(paths.iter().map(test_mtu))) {
        Ok(results) => findings.extend(results.into_iter().flatten()),
        Err(error) => findings.push(Finding::skipped(format!("cannot test the MTU: {error}"))),
    }

    if paths.is_empty() && findings.is_empty() {
        return vec![Finding::skipped(
            "no other director shares a LAN with this node",
        )];
    }
    or_ok(
        findings,
        "packets of the full MTU reach the other directors",
    )
}

/// Finds the directors without a default route. That is a fault only if another director of the same
/// VIP has one, because some sites need none.
fn check_default_routes(survey: &Survey) -> Vec<Finding> {
    let mut routed_vips = BTreeSet::new();
    let mut lacking = BTreeMap::<_, Vec<_>>::new();
    for (node, report) in survey.reports() {
        for (vip, instance) in &report.instances {
            match instance.has_default_route {
                Some(true) => {
                    routed_vips.insert(vip);
                }
                Some(false) => lacking.entry(node).or_default().push(vip),
                None => {}
            }
        }
    }

    let mut findings = Vec::new();
    let mut unrouted = Vec::new();
    for (node, mut vips) in lacking {
        vips.retain(|vip| routed_vips.contains(vip));
        if vips.is_empty() {
            unrouted.push(node);
            continue;
        }

        let message = format!(
            "{node} has no default route, unlike another director, so it cannot answer the clients \
             of {} behind a router",
            abbreviate(vips)
        );
        let fix = format!("Compare `ip route` and `ip -6 route` on {node} with the others");
        findings.push(Finding::warning(message, fix));
    }

    if !unrouted.is_empty() {
        findings.push(Finding::ok(format!(
            "no default route on {}: only clients in the routed subnets get an answer",
            abbreviate(unrouted)
        )));
    }
    findings
}

/// The path from this host to another director, on the interface of a VIP.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct LanPath<'a> {
    interface: &'a str,
    peer: &'a str,
    address: IpAddr,
}

fn list_paths<'a>(local: &str, survey: &'a Survey) -> BTreeSet<LanPath<'a>> {
    let mut paths = BTreeSet::new();
    let Some(own) = survey.report(local) else {
        return paths;
    };

    for (peer, report) in survey.reports().filter(|(peer, _)| *peer != local) {
        for (vip, InstanceReport { interface, .. }) in &own.instances {
            if let Some(address) = report.instances.get(vip).and_then(|it| it.address) {
                paths.insert(LanPath {
                    interface,
                    peer,
                    address,
                });
            }
        }
    }
    paths
}

/// Returns `None` if `path` carries the MTU of its interface in both directions.
async fn test_mtu(path: &LanPath<'_>) -> Option<Finding> {
    let LanPath {
        interface, peer, ..
    } = path;
    let skip = |cause: &str| {
        let message = format!("cannot test the MTU to {peer} on {interface}: {cause}");
        Some(Finding::skipped(message))
    };

    let mtu = match read_mtu(path) {
        Ok(mtu) => MAX_PACKET_BYTES.min(mtu as usize),
        Err(error) => return skip(&error.to_string()),
    };

    match tokio::join!(replies(path, mtu), replies(path, SMALL_PACKET_BYTES)) {
        (Ok(true), _) => None,
        (Err(error), _) | (_, Err(error)) => skip(&error.to_string()),
        (Ok(false), Ok(false)) => skip("it does not answer a ping"),
        (Ok(false), Ok(true)) => {
            let message = format!(
                "the path to {peer} carries small packets, but not the MTU of {interface}, {mtu} \
                 bytes, so clients can connect but lose large transfers"
            );
            let fix = format!(
                "Give both interfaces the same MTU, and their switch ports an MTU of at least {mtu}"
            );
            Some(Finding::failed(message, fix))
        }
    }
}

/// Returns the MTU of the route of `path`, which on a LAN is that of its interface.
fn read_mtu(path: &LanPath<'_>) -> io::Result<u32> {
    match path.address {
        IpAddr::V4(address) => {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
            socket.connect((address, 1))?;
            Ok(ip_mtu(&socket)?)
        }
        IpAddr::V6(address) => {
            let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?;
            let scope = if_nametoindex(path.interface)?;
            socket.connect(SocketAddrV6::new(address, 1, 0, scope))?;
            Ok(ipv6_mtu(&socket)?)
        }
    }
}

/// Whether the peer answers an echo request in an IP packet of `bytes`. Needs root.
async fn replies(path: &LanPath<'_>, bytes: usize) -> Result<bool, CheckError> {
    let header_bytes = if path.address.is_ipv4() { 20 } else { 40 };
    let options = ConnectOptions {
        interface: Some(path.interface.to_owned()),
        ..ConnectOptions::default()
    };

    for _ in 0..ATTEMPTS {
        let echo =
            ping::echo_with_length(path.address, &options, bytes.saturating_sub(header_bytes));
        match timeout(REPLY_TIMEOUT, echo).await {
            Ok(Ok(())) => return Ok(true),
            Ok(Err(error @ CheckError::Skipped(_))) => return Err(error),
            Ok(Err(_)) | Err(_) => {}
        }
    }
    Ok(false)
}
