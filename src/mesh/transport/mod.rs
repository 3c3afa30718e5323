//! The two QUIC endpoints of a node.
//!
//! [`Mesh`] carries Raft, gossip and requests on streams. [`LeaseEndpoint`] carries lease datagrams on a separate port
//! and thread, so that other traffic cannot delay a renewal.

mod connectivity;
pub(super) mod frame;
pub(super) mod handshake;
mod lease;
mod manager;
pub(super) mod quic;
pub(super) mod rpc;

pub use connectivity::{ConnectionInfo, ConnectionTiming, PeerConnectivity};
pub use frame::MessageKind;
pub use handshake::{HandshakeRefusal, Hello};
pub use lease::{DATAGRAM_LIMIT, Datagram, LeaseEndpoint, ReplyPath, SendError, lease_address};
pub use manager::{BindError, ConnectError};
pub use rpc::{CallError, HandlerError, Mesh, MeshHandler};
