//! Problems with a node's connections to the other members, and with its identity.

use super::occurrence::{Occurrence, Recording, Subject};
use crate::status::connection;
use hamesh_mesh::transport::{ConnectFailure, FailureCause, lease_address};
use hamesh_node::problem::ProblemCode;
use hamesh_state::command::Role;
use std::net::{IpAddr, SocketAddr};

/// The advice for a missing listen address. `hamesh doctor` gives it while the daemon is stopped.
pub const ASSIGN_ADDRESS: &str =
    "Assign the address again, or correct node.listen in hamesh.toml and run `hamesh reload` there";

/// `is_joining` is true if `node` or the local node has joined and not registered yet.
pub fn node_unreachable(node: &str, failure: &ConnectFailure, is_joining: bool) -> Occurrence {
    let recording = if is_joining {
        Recording::Joining
    } else {
        Recording::Normal
    };
    let message = format!("cannot reach {node}{}", format_cause(failure));
    Occurrence::new(ProblemCode::NodeUnreachable, message)
        .advice(connection::advice(failure))
        .about(Subject::Peer(node.to_owned()))
        .peers(vec![node.to_owned()])
        .summary(format!("cannot reach {node}"))
        .resolution(format!("reaches {node} again"))
        .recording(recording)
}

/// Summarises the [`node_unreachable`] problems in which `reporters` name `node`.
///
/// The loss `is_partial` if some other member is connected. `failure` is that of the local node.
pub fn unreachable(
    node: &str,
    reporters: Vec<String>,
    is_partial: bool,
    failure: &ConnectFailure,
) -> Occurrence {
    let mut message = "is unreachable".to_owned();
    if is_partial {
        message += &format!(" from {}", reporters.join(", "));
    }
    message += &format_cause(failure);

    Occurrence::new(ProblemCode::NodeUnreachable, message)
        .advice(connection::advice(failure))
        .on_node(node)
        .peers(reporters)
}

/// Replaces [`unreachable()`] if this node reaches no other host on `interface` either.
pub fn unreachable_like_others(node: &str, reporters: Vec<String>, interface: &str) -> Occurrence {
    let message = format!("is unreachable, as are all other hosts on {interface}");
    Occurrence::new(ProblemCode::NodeUnreachable, message)
        .advice(format!(
            "Check the cable and the switch port of this host first, because {node} may be \
             serving. Then check the power of {node}"
        ))
        .on_node(node)
        .peers(reporters)
}

/// Returns `: CAUSE`, or nothing while the cause is unknown.
fn format_cause(failure: &ConnectFailure) -> String {
    if matches!(
        failure.cause,
        FailureCause::Pending | FailureCause::TimedOut
    ) {
        String::new()
    } else {
        format!(": {}", failure.cause)
    }
}

pub fn lease_port_blocked(nodes: Vec<String>, port: u16) -> Occurrence {
    let describe = |names: &str| {
        let message = format!("cannot reach the lease port of {names}");
        Occurrence::new(ProblemCode::LeasePortBlocked, message)
            .advice(format!("Open UDP {port} in both directions"))
    };
    let describe_part = |node: &String| {
        describe(node)
            .about(Subject::Peer(node.clone()))
            .resolution(format!("reaches the lease port of {node} again"))
    };

    describe(&nodes.join(", "))
        .parts(nodes.iter().map(describe_part).collect())
        .peers(nodes)
}

pub fn no_lease_quorum(port: u16) -> Occurrence {
    let message = format!("cannot renew leases, because it reaches no quorum on UDP port {port}");
    Occurrence::new(ProblemCode::LeasePortBlocked, message)
        .about(Subject::Lease)
        .resolution("can renew leases again")
        .consequence()
}

pub fn link_down(number: usize, address: SocketAddr, nodes: Vec<String>) -> Occurrence {
    let describe = |names: &str| {
        let message = format!(
            "receives nothing from {names} on link {number} ({})",
            address.ip()
        );
        Occurrence::new(ProblemCode::LinkDown, message).advice(format!(
            "Check that network, and that UDP {} and {} are open on it",
            address.port(),
            lease_address(address).port()
        ))
    };
    let describe_part = |node: &String| {
        describe(node)
            .about(Subject::Link {
                number,
                node: node.clone(),
            })
            .resolution(format!("reaches {node} on link {number} again"))
    };

    describe(&nodes.join(", "))
        .parts(nodes.iter().map(describe_part).collect())
        .peers(nodes)
}

pub fn listen_address_missing(address: IpAddr) -> Occurrence {
    let message = format!("no interface has the address {address} of node.listen");
    Occurrence::new(ProblemCode::ListenAddressMissing, message)
        .advice(ASSIGN_ADDRESS)
        .about(Subject::Address(address))
}

pub fn clone_refused(node: &str, address: SocketAddr) -> Occurrence {
    let message = format!("refused a clone of {node} at {address}");
    Occurrence::new(ProblemCode::CloneRefused, message)
        .advice("Stop hamesh on that machine and erase its data directory")
        .about(Subject::Peer(node.to_owned()))
}

pub fn ca_rotation_incomplete() -> Occurrence {
    let message = "still trusts the old CA, because a CA rotation is incomplete";
    Occurrence::new(ProblemCode::CaRotationNeeded, message)
        .advice("Run `hamesh ca rotate` on a director")
}

pub fn role_mismatch(joined: Role) -> Occurrence {
    let message = format!("node.role differs from the role that the node joined with ({joined})");
    Occurrence::new(ProblemCode::IdentityMismatch, message)
        .advice("Rejoin the node to change its role")
}
