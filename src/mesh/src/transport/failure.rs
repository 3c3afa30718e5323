//! The reasons why there is no connection to a node, each with the operator's next step.
//!
//! `classify` derives the reason from a failed handshake. After a timeout, `probe` finds it.

use super::ports::lease_address;
use std::net::SocketAddr;

/// Why the connection to a node has failed.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{address}: {cause}")]
pub struct ConnectFailure {
    /// The node's address or host name, with the port.
    pub address: String,
    /// The reason.
    pub cause: FailureCause,
}

/// The reason for a [`ConnectFailure`]. In the messages, "it" is the other node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum FailureCause {
    /// No probe has found the reason yet.
    #[error("timed out")]
    TimedOut,

    // The network path.
    #[error("its name does not resolve to an address of this member")]
    Unresolved,
    #[error("nothing listens on its port")]
    PortClosed,
    #[error("its host is down or disconnected")]
    HostDown,
    #[error("it does not respond: a firewall drops the packets, or its host is down")]
    Silent,
    #[error("its host is up, but a firewall drops the packets or hamesh is frozen")]
    Dropped,
    #[error("a firewall rejects the packets")]
    Rejected,
    #[error("the firewall of this host blocks the packets")]
    BlockedLocally,
    #[error("this host has no route to it")]
    NoRoute,
    #[error("it responds to probes, but a firewall drops the packets of connections")]
    OneWay,
    /// `required` includes the IP and UDP headers.
    #[error("the path drops packets of {required} bytes, so its MTU is too small")]
    SmallMtu { required: u32 },
    #[error("it does not respond there, and connects from {0} instead")]
    Moved(SocketAddr),

    // The handshakes.
    #[error("its certificate has expired")]
    PeerCertificateExpired,
    #[error("the certificate of this node has expired")]
    OwnCertificateExpired,
    #[error("its clock is wrong: it rejects the valid certificate of this node as expired")]
    PeerClockAhead,
    #[error("the clock of this node may be wrong: by that clock, both certificates have expired")]
    OwnClockAhead,
    #[error("another member has that address now, and presents its own certificate")]
    OtherMember,
    #[error("the node there belongs to another cluster, according to its certificate")]
    OtherCluster,
    #[error("it runs another version of hamesh ({0})")]
    OtherVersion(String),
    #[error("{0}")]
    Other(String),
}

impl FailureCause {
    /// The next step for the operator. `address` is the mesh address of the node, if it is known.
    pub fn advice(&self, address: Option<SocketAddr>) -> String {
        let ports = match address {
            Some(address) => format!(
                "UDP ports {} and {}",
                address.port(),
                lease_address(address).port()
            ),
            None => "its UDP ports".to_owned(),
        };

        let advice = match self {
            Self::TimedOut | Self::Silent => {
                &format!("Check that the host is up, and allow {ports} in its firewall")
            }
            Self::Unresolved => "Check its DNS records, and /etc/resolv.conf on this host",
            Self::PortClosed => &format!(
                "Run `systemctl start hamesh` there. If it runs, a firewall rejects {ports}"
            ),
            Self::HostDown => "Check its power and its network cable, and that it has this address",
            Self::Dropped | Self::Rejected => {
                &format!("Allow {ports} in the firewall there, and in those on the path")
            }
            Self::BlockedLocally | Self::OneWay => {
                &format!("Allow {ports} in both directions, in the firewall of this host too")
            }
            Self::NoRoute => "Check the interfaces and routes of this host",
            Self::SmallMtu { required } => {
                &format!("Raise the MTU of every link between the nodes to at least {required}")
            }
            Self::Moved(_) => &format!(
                "A new address is registered as soon as there is a quorum. Behind NAT, forward \
                 {ports} and set node.advertise there"
            ),
            Self::PeerCertificateExpired => {
                "Stop hamesh there, move its data directory aside, and run `hamesh join`"
            }
            Self::OwnCertificateExpired => {
                "Stop hamesh on this node, move its data directory aside, and run `hamesh join`"
            }
            Self::PeerClockAhead => "Run `timedatectl set-ntp true` there",
            Self::OwnClockAhead => "Check `date` on this host, and run `timedatectl set-ntp true`",
            Self::OtherMember | Self::OtherCluster => {
                "Start the member at its new address, or run `hamesh node remove` if it is gone"
            }
            Self::OtherVersion(_) => "Install the same version on both nodes",
            Self::Other(_) => "See `journalctl -u hamesh` on both nodes",
        };
        advice.to_owned()
    }

    /// Whether the node does not respond at all, so that only a probe can find the reason.
    pub(super) fn is_on_path(&self) -> bool {
        matches!(
            self,
            Self::TimedOut
                | Self::PortClosed
                | Self::HostDown
                | Self::Silent
                | Self::Dropped
                | Self::Rejected
                | Self::BlockedLocally
                | Self::NoRoute
                | Self::OneWay
                | Self::SmallMtu { .. }
                | Self::Moved(_)
        )
    }
}
