//! The two QUIC endpoints of a node.
//!
//! [`Mesh`] carries Raft, gossip and requests on streams. [`LeaseEndpoint`] carries lease datagrams
//! on a separate port and thread, so that other traffic cannot delay a renewal. Both send every
//! datagram on all of the node's links.
//!
//! Each endpoint has a `manager`, which keeps it connected to all members. The manager sends
//! through `socket`, and admits a peer once it has passed the membership `handshake`. If it
//! cannot connect, `classify` and `path_test` determine the reason.

pub(super) mod classify;
pub(super) mod close;
mod connectivity;
mod failure;
pub(super) mod frame;
// Public for the golden files.
#[doc(hidden)]
pub mod handshake;
mod late_acks;
mod lease;
mod manager;
pub(super) mod path_test;
mod ports;
pub(super) mod quic;
pub(super) mod resolver;
pub(super) mod rpc;
mod runtime;
mod socket;

pub use connectivity::{ConnectionInfo, ConnectionTiming, PeerConnectivity};
pub use failure::{ConnectFailure, FailureCause};
pub use frame::MessageKind;
pub use handshake::{HandshakeRefusal, Hello, LocalLog, PeerRefusal, RefusedPeer};
pub use lease::{DATAGRAM_LIMIT, Datagram, LeaseEndpoint, MemberHandshake, ReplyPath, SendError};
pub use manager::ConnectError;
pub use path_test::test_path;
pub use ports::lease_address;
pub use quic::{BindMode, SocketSource, bind_socket};
pub use quinn::Connection;
pub use resolver::resolve;
pub use rpc::{CallError, CertifiedPeer, HandlerError, Mesh, MeshHandler};
pub use socket::{BindError, LinkBindError, bind_links};
