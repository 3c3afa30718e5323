//! The ports on which a node listens.

use hamesh_mesh::transport::{BindMode, bind_socket};
use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};
use std::io;
use std::net::SocketAddr;

/// The `listen(2)` backlog of the API. It is large so that a burst of other connections does not
/// make the kernel drop the connection to a health URL.
const API_BACKLOG: i32 = 4096;

/// A listening address.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Port {
    pub protocol: Protocol,
    pub address: SocketAddr,
}

/// The use of a [`Port`], which determines the options that its socket needs before it is bound.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Protocol {
    /// The mesh port or the lease port of one link.
    Quic(BindMode),
    Bfd,
    /// The TCP listener of the API.
    Http,
}

impl Port {
    /// Opens a non-blocking socket for this port.
    pub fn bind(self) -> io::Result<Socket> {
        let address = self.address;
        let open = |kind: Type| Socket::new(Domain::for_address(address), kind.nonblocking(), None);

        match self.protocol {
            Protocol::Quic(mode) => Ok(bind_socket(address, mode)?.into()),
            Protocol::Bfd => {
                let socket = open(Type::DGRAM)?;
                if address.is_ipv6() {
                    socket.set_only_v6(true)?;
                }
                socket.bind(&address.into())?;
                Ok(socket)
            }
            Protocol::Http => {
                let socket = open(Type::STREAM)?;
                socket.set_reuse_address(true)?;
                socket.bind(&address.into())?;
                socket.listen(API_BACKLOG)?;
                Ok(socket)
            }
        }
    }

    /// Whether `socket` has this port.
    pub fn is_bound_by(self, socket: &Socket) -> bool {
        let kind = match self.protocol {
            Protocol::Quic(_) | Protocol::Bfd => Type::DGRAM,
            Protocol::Http => Type::STREAM,
        };
        let address = socket.local_addr().ok().and_then(|bound| bound.as_socket());

        address == Some(self.address) && socket.r#type().is_ok_and(|bound| bound == kind)
    }
}
