//! Interprets a failed connection: where its cause probably is, and what the operator should do.
//!
//! `status`, `doctor` and `join` all use these functions.

use hamesh_mesh::transport::{ConnectFailure, FailureCause, lease_address};
use std::net::SocketAddr;

/// The repair of a node whose credentials the cluster no longer accepts.
pub(super) const REJOIN: &str =
    "stop hamesh, move its data directory aside, and run `hamesh join` with a new token";
/// The next step if another node has a member's address.
const LOCATE_MEMBER: &str = "Start the member at its new address. If it is gone, run `hamesh node \
                             remove`, in a pair with --force";

/// One end of a connection.
pub(super) enum End {
    Local,
    Remote,
}

/// The next step for the operator after `failure`.
pub fn advice(failure: &ConnectFailure) -> String {
    // The address is a host name if that did not resolve.
    let ports = match failure.address.parse::<SocketAddr>() {
        Ok(address) => format!(
            "UDP ports {} and {}",
            address.port(),
            lease_address(address).port()
        ),
        Err(_) => "its UDP ports".to_owned(),
    };

    let advice = match &failure.cause {
        FailureCause::Pending | FailureCause::TimedOut | FailureCause::Silent => &format!(
            "Check its power and its network cable. If the host is up, allow {ports} in its \
             firewall"
        ),
        FailureCause::Unresolved => "Check its DNS records, and /etc/resolv.conf on this host",
        FailureCause::PortClosed => {
            &format!("Run `systemctl start hamesh` there. If it runs, a firewall rejects {ports}")
        }
        FailureCause::NoArpReply | FailureCause::HostDown => {
            "Check its power and its network cable, and that it has this address"
        }
        FailureCause::Dropped | FailureCause::Rejected => {
            &format!("Allow {ports} in the firewall there, and in those on the path")
        }
        FailureCause::BlockedLocally | FailureCause::OneWay => {
            &format!("Allow {ports} in both directions, first in the local firewall")
        }
        FailureCause::NoRoute => "Check `ip address` and `ip route`",
        FailureCause::SmallMtu { required } => {
            &format!("Raise the MTU of every link between the nodes to at least {required}")
        }
        FailureCause::Moved(_) => &format!(
            "A new address is registered as soon as there is a quorum. Behind NAT, forward \
             {ports} and set node.advertise there"
        ),
        FailureCause::OtherCluster => LOCATE_MEMBER,
        FailureCause::OtherMember => &format!("{LOCATE_MEMBER}. {}", missed_join_advice()),
        FailureCause::NotMember => &format!(
            "{}. Otherwise see `journalctl -u hamesh` on both nodes",
            missed_join_advice()
        ),
        // A CA has no date, and two outdated nodes agree as well as two current ones.
        FailureCause::OtherCa => &format!(
            "One of them has missed `hamesh ca rotate`, usually because it was restored from an \
             older image. On that node, {REJOIN}"
        ),
        FailureCause::PeerKeyRefused(_) => {
            &format!("It was restored from before `hamesh cert rotate`. On that node, {REJOIN}")
        }
        FailureCause::OwnKeyRefused(_) => &format!(
            "The refused node was restored from before `hamesh cert rotate`. On that node, {REJOIN}"
        ),
        FailureCause::OtherVersion(_) => "Install the same version on both nodes",
        FailureCause::Other(_) => "See `journalctl -u hamesh` on both nodes",
    };
    advice.to_owned()
}

/// Each join assigns a new node ID. An image from before the join of either node causes the same
/// two failures, so the advice cannot name the restored node.
fn missed_join_advice() -> String {
    format!("If one of the two was restored from before either last joined, repair it: {REJOIN}")
}

/// The next steps for a joining node that has reached no director, one per line.
pub fn join_advice(failures: &[ConnectFailure]) -> String {
    let mut lines: Vec<_> = failures.iter().map(advice).collect();
    lines.dedup();

    // Without any response, the fault can be at either end of the path.
    let is_silent = |failure: &ConnectFailure| {
        matches!(
            failure.cause,
            FailureCause::NoArpReply
                | FailureCause::HostDown
                | FailureCause::Silent
                | FailureCause::Dropped
        )
    };
    if failures.iter().all(is_silent) {
        lines.push(
            "If the members reach each other, check the cable and the firewall of this host first"
                .to_owned(),
        );
    }

    lines.join("\n")
}

/// Whether `cause` is the lack of any response, for which either end can be at fault.
pub(super) fn is_silence(cause: &FailureCause) -> bool {
    matches!(
        cause,
        FailureCause::Pending
            | FailureCause::TimedOut
            | FailureCause::Silent
            | FailureCause::NoArpReply
            | FailureCause::HostDown
    )
}

/// The end at which an accept rule is missing. `None` unless `cause` is evidence of a firewall.
pub(super) fn locate_firewall(cause: &FailureCause) -> Option<End> {
    if matches!(cause, FailureCause::Dropped | FailureCause::Rejected) {
        Some(End::Remote)
    } else if *cause == FailureCause::OneWay {
        Some(End::Local)
    } else {
        None
    }
}

/// Whether the fault is on this host if the connections to all its `peers` fail with `cause`.
pub(super) fn is_local(cause: &FailureCause, peers: usize) -> bool {
    let is_always_local = matches!(cause, FailureCause::BlockedLocally | FailureCause::NoRoute);
    let is_local_if_shared = matches!(
        cause,
        FailureCause::OneWay
            | FailureCause::SmallMtu { .. }
            | FailureCause::OtherCa
            | FailureCause::OwnKeyRefused(_)
    );
    is_always_local || (is_local_if_shared && peers > 1)
}
