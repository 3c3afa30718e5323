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

impl ConnectFailure {
    /// The next step for the operator.
    pub fn advice(&self) -> String {
        // An unresolved host name does not parse, but its advice needs no port.
        self.cause.advice(self.address.parse().ok())
    }
}

/// The reason for a [`ConnectFailure`]. In the messages, "it" is the other node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum FailureCause {
    /// The attempt to connect timed out, and no probe has found the reason yet.
    #[error("timed out")]
    TimedOut,

    // The network path.
    #[error("its name does not resolve to an address of this member")]
    Unresolved,
    #[error("nothing listens on its port")]
    PortClosed,
    #[error("its host is down or disconnected")]
    HostDown,
    #[error("a firewall drops the packets, or its host is down")]
    Silent,
    #[error("its host is up, but a firewall drops the packets or hamesh is frozen")]
    Dropped,
    #[error("a firewall rejects the packets")]
    Rejected,
    #[error("the local firewall blocks the outgoing packets")]
    BlockedLocally,
    #[error("the local routing table has no route")]
    NoRoute,
    #[error("probes get a response, but a firewall drops the packets of connections")]
    OneWay,
    /// `required` includes the IP and UDP headers.
    #[error("the path drops packets of {required} bytes, so its MTU is too small")]
    SmallMtu { required: u32 },
    #[error("it does not respond there, and connects from {0} instead")]
    Moved(SocketAddr),

    // The handshakes.
    #[error("its certificate has expired, according to the local clock")]
    PeerCertificateExpired,
    #[error("the local certificate has expired")]
    OwnCertificateExpired,
    #[error("its clock is wrong, because it rejects a valid certificate as expired")]
    PeerClockAhead,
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
                &format!("Allow {ports} in both directions, first in the local firewall")
            }
            Self::NoRoute => "Check `ip address` and `ip route`",
            Self::SmallMtu { required } => {
                &format!("Raise the MTU of every link between the nodes to at least {required}")
            }
            Self::Moved(_) => &format!(
                "A new address is registered as soon as there is a quorum. Behind NAT, forward \
                 {ports} and set node.advertise there"
            ),
            Self::PeerCertificateExpired => {
                "Check `date` here first. If it is right, restart hamesh there, or rejoin a witness"
            }
            Self::OwnCertificateExpired => {
                "Check `date` here. If it is right, restart hamesh, or rejoin a witness"
            }
            Self::PeerClockAhead => "Run `timedatectl set-ntp true` there",
            Self::OtherMember | Self::OtherCluster => {
                "Start the member at its new address, or run `hamesh node remove` if it is gone"
            }
            Self::OtherVersion(_) => "Install the same version on both nodes",
            Self::Other(_) => "See `journalctl -u hamesh` on both nodes",
        };
        advice.to_owned()
    }

    /// Whether the fault is on this host if the connections to all its `peers` fail for this reason.
    pub fn is_local(&self, peers: usize) -> bool {
        let is_always_local = matches!(
            self,
            Self::BlockedLocally | Self::NoRoute | Self::OwnCertificateExpired
        );
        let is_local_if_shared = matches!(
            self,
            Self::OneWay | Self::SmallMtu { .. } | Self::PeerCertificateExpired
        );
        is_always_local || (is_local_if_shared && peers > 1)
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
