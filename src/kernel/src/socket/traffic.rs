//! Samples the IP packets that the host receives, to show which interfaces can receive.

use hamesh_model::address::Mac;
use nix::sys::socket::{LinkAddr, recvfrom};
use socket2::{Domain, Protocol, Socket, Type};
use std::collections::BTreeSet;
use std::os::fd::AsRawFd;
use std::time::Duration;
use std::{io, thread};

/// The length of a sample. An overloaded port receives many packets in this time.
const SAMPLE_DURATION: Duration = Duration::from_millis(50);
/// The most packets of each family that are read. The socket's buffer holds about as many.
const MAX_PACKETS: usize = 512;
/// `ETH_P_IP` and `ETH_P_IPV6`. Unlike `ETH_P_ALL`, these are delivered only after the ingress
/// filters, and on the device that has the IP addresses.
const ETHERTYPES: [u16; 2] = [0x0800, 0x86dd];

/// The origin of a received packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Arrival {
    /// The index of the receiving device.
    pub device: u32,
    /// The sender's MAC address.
    pub mac: Mac,
}

/// Returns the origins of some IP packets that arrive for a MAC address of this host. Blocks for
/// about 0.1 s.
///
/// # Errors
/// `PermissionDenied` without CAP_NET_RAW.
pub fn sample_unicast_traffic() -> io::Result<BTreeSet<Arrival>> {
    let mut sockets = Vec::new();
    for ethertype in ETHERTYPES {
        let protocol = Protocol::from(i32::from(ethertype.to_be()));
        let kind = Type::DGRAM.nonblocking().cloexec();
        sockets.push(Socket::new(Domain::PACKET, kind, Some(protocol))?);
    }
    thread::sleep(SAMPLE_DURATION);

    let mut arrivals = BTreeSet::new();
    for socket in &sockets {
        let read = || recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut [0]).ok();
        let origins = std::iter::from_fn(read).take(MAX_PACKETS);
        arrivals.extend(origins.filter_map(|(_, origin)| parse_unicast(origin?)));
    }
    Ok(arrivals)
}

fn parse_unicast(origin: LinkAddr) -> Option<Arrival> {
    if origin.pkttype() != libc::PACKET_HOST {
        return None;
    }

    Some(Arrival {
        device: origin.ifindex().try_into().ok()?,
        mac: origin.addr()?,
    })
}
