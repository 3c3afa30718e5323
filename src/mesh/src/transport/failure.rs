//! The reasons why there is no connection to a node.
//!
//! `classify` derives the reason from a failed handshake. After a timeout, `path_test` finds it.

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
    /// The first attempt to connect has not ended yet.
    #[error("still connecting")]
    Pending,
    /// The attempt to connect timed out, and no path test has found the reason yet.
    #[error("timed out")]
    TimedOut,

    // The network path.
    #[error("its name does not resolve to an address of this member")]
    Unresolved,
    #[error("nothing listens on its port")]
    PortClosed,
    /// The host is on a local subnet, and the kernel cannot resolve its address.
    #[error("its host does not answer ARP, so it is off or unplugged")]
    NoArpReply,
    /// A router or IPv6 neighbour discovery has reported this.
    #[error("the network reports its host as unreachable, so it is probably off or unplugged")]
    HostDown,
    /// Nothing responds. The kernel keeps a host's MAC address for up to a minute after the host
    /// has failed, so this precedes [`Self::NoArpReply`].
    #[error("nothing responds, so its host is probably off or unplugged")]
    Silent,
    #[error("its host is up, but a firewall drops the packets or hamesh is frozen")]
    Dropped,
    #[error("a firewall rejects the packets")]
    Rejected,
    #[error("the local firewall blocks the outgoing packets")]
    BlockedLocally,
    #[error("the local routing table has no route")]
    NoRoute,
    #[error("test packets get a response, but a firewall drops the packets of connections")]
    OneWay,
    /// `required` includes the IP and UDP headers.
    #[error("the path drops packets of {required} bytes, so its MTU is too small")]
    SmallMtu { required: u32 },
    #[error("it does not respond there, and connects from {0} instead")]
    Moved(SocketAddr),

    // The handshakes.
    #[error("another member has that address now, and presents its own certificate")]
    OtherMember,
    #[error("the node there belongs to another cluster, according to its certificate")]
    OtherCluster,
    /// Either node may be the one that has missed a rotation.
    #[error("the two nodes have different CAs")]
    OtherCa,
    /// This node has refused the key of the other. The text is the refusal.
    #[error("{0}")]
    PeerKeyRefused(String),
    /// The other node has refused the key of this one. The text is the refusal.
    #[error("{0}")]
    OwnKeyRefused(String),
    /// This node was removed or replaced, or the other node has not received its join.
    #[error("refused by the peer: the node is not a member")]
    NotMember,
    #[error("it runs another version of hamesh ({0})")]
    OtherVersion(String),
    #[error("{0}")]
    Other(String),
}

impl FailureCause {
    /// Whether one node does not accept the other's certificate or key.
    pub fn is_about_credentials(&self) -> bool {
        matches!(
            self,
            Self::OtherCa
                | Self::PeerKeyRefused(_)
                | Self::OwnKeyRefused(_)
                | Self::NotMember
                | Self::OtherMember
        )
    }

    /// Whether the node does not respond at all, so that only a path test can find the reason.
    pub(super) fn is_on_path(&self) -> bool {
        matches!(
            self,
            Self::TimedOut
                | Self::PortClosed
                | Self::NoArpReply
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
