//! Adverts wait here for the end of the turn that has them sent: a quarter of what one costs is the call that sends it, so those of a
//! LAN share one.

use crate::kernel::socket::VrrpSocket;
use hamesh_raft::command::GroupName;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::sync::Arc;

/// So many share one at most: of those that a shut gate refuses, each ends the call that it is in.
const TOGETHER: usize = 64;

/// What is to go out, the adverts of a socket in their order.
#[derive(Debug, Default)]
pub(crate) struct Outbox(Vec<Parcel>);

/// Adverts that have a call in common.
#[derive(Debug)]
struct Parcel {
    socket: Arc<VrrpSocket>,
    way: Way,
    /// Whose they are, and whether its interface is up.
    groups: Vec<(GroupName, bool)>,
    adverts: Vec<Vec<u8>>,
}

/// From where to where.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Way {
    pub(crate) source: IpAddr,
    pub(crate) to: IpAddr,
    pub(crate) ttl: u8,
}

impl Outbox {
    pub(crate) fn put(&mut self, socket: &Arc<VrrpSocket>, way: Way, group: (GroupName, bool), advert: Vec<u8>) {
        let shares = |parcel: &&mut Parcel| parcel.way == way && Arc::ptr_eq(&parcel.socket, socket);
        if let Some(parcel) = self.0.iter_mut().find(shares) {
            parcel.groups.push(group);
            parcel.adverts.push(advert);
        } else {
            self.0.push(Parcel { socket: socket.clone(), way, groups: vec![group], adverts: vec![advert] });
        }
    }

    /// Sends all of it.
    pub(crate) fn post(&mut self) {
        for Parcel { socket, way: Way { source, to, ttl }, groups, adverts } in self.0.drain(..) {
            let mut sent = 0;
            while sent < adverts.len() {
                let last = adverts.len().min(sent + TOGETHER);
                match socket.send(source, to, ttl, &adverts[sent..last]) {
                    Ok(more) => sent += more,
                    Err(error) => {
                        let (group, up) = &groups[sent];
                        complain(group, *up, to, &error);
                        sent += 1;
                    }
                }
            }
        }
    }
}

/// Says that an advert of a group, whose interface is `up`, was not sent, and why.
pub(crate) fn complain(group: &GroupName, up: bool, to: IpAddr, error: &io::Error) {
    if error.kind() == ErrorKind::PermissionDenied {
        // The gate: the lease is over and the holder will hear of it.
        tracing::debug!(%group, "gated");
    } else if up {
        tracing::warn!(%group, %to, %error, "advert not sent");
    } else {
        tracing::debug!(%group, %error, "its interface is down");
    }
}
