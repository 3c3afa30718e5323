//! The two QUIC endpoints of a node.
//!
//! [`Mesh`] carries Raft, gossip and requests on streams. [`LeaseEndpoint`] carries lease datagrams
//! on a separate port and thread, so that other traffic cannot delay a renewal. Both send every
//! datagram on all of the node's links.
//!
//! Each endpoint has a `manager`, which keeps it connected to all members. The manager sends
//! through `socket`, and admits a peer once it has passed the membership `handshake`.

mod connectivity;
pub(super) mod frame;
// Public for the golden files.
#[doc(hidden)]
pub mod handshake;
mod lease;
mod manager;
pub(super) mod quic;
pub(super) mod resolver;
pub(super) mod rpc;
mod runtime;
mod socket;

pub use connectivity::{ConnectionInfo, ConnectionTiming, PeerConnectivity};
pub use frame::MessageKind;
pub use handshake::{
    HandshakeRefusal, Hello, Listing, LocalLog, LogSummary, PeerRefusal, RefusedPeer,
};
pub use lease::{DATAGRAM_LIMIT, Datagram, LeaseEndpoint, ReplyPath, SendError, lease_address};
pub use manager::ConnectError;
pub use rpc::{CallError, CertifiedPeer, HandlerError, Mesh, MeshHandler};
pub use socket::{BindError, LinkBindError, bind_links};
