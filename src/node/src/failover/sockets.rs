//! Opens the VRRP, ARP, NDP and beacon sockets of an interface.

use super::error::FailoverError;
use hamesh_director::LinkSpec;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_kernel::clock::lease_now;
use hamesh_kernel::socket::{Encapsulation, Frames, NeighbourSocket, VrrpSocket, mac_address};
use hamesh_kernel::sysctl;
use hamesh_kernel::thread::lock;
use hamesh_model::address::Interface;
use hamesh_state::address::Family;
use hamesh_vrrp::neighbour::NeighbourMessage;
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

/// A socket that bounds the arrival times of its packets. Only the lease thread uses it.
pub(super) struct TimedSocket {
    pub(super) socket: NeighbourSocket,
    empty_at: Mutex<LeaseInstant>,
}

impl TimedSocket {
    fn new(socket: NeighbourSocket) -> Arc<Self> {
        Arc::new(Self {
            socket,
            empty_at: Mutex::default(),
        })
    }

    /// When the socket was last found empty. No packet that is read later has arrived before that.
    pub(super) fn empty_at(&self) -> LeaseInstant {
        *lock(&self.empty_at)
    }

    /// As [`NeighbourSocket::try_receive`], and advances [`Self::empty_at`] if that would block.
    pub(super) fn try_receive(&self) -> io::Result<NeighbourMessage> {
        let now = lease_now();
        let received = self.socket.try_receive();
        if let Err(error) = &received
            && error.kind() == io::ErrorKind::WouldBlock
        {
            *lock(&self.empty_at) = now;
        }
        received
    }

    /// Advances [`Self::empty_at`] if the socket is empty.
    pub(super) fn check_empty(&self) {
        let now = lease_now();
        if self.socket.is_empty() {
            *lock(&self.empty_at) = now;
        }
    }
}

/// The sockets of one interface.
#[derive(Default)]
pub(super) struct LinkSockets {
    pub(super) vrrp: BTreeMap<Family, Arc<VrrpSocket>>,
    /// The socket for VRRPv2 with an IPsec authentication header (AH), if an instance uses or
    /// yields to that.
    pub(super) ah: Option<Arc<VrrpSocket>>,
    /// The ARP socket for IPv4, and the NDP socket for IPv6.
    pub(super) neighbour: BTreeMap<Family, Arc<TimedSocket>>,
    /// The socket for the tie-breaker's beacon frames.
    pub(super) beacon: Option<Arc<TimedSocket>>,
    /// The sockets that receive the unicast requests in place of `neighbour`.
    pub(super) unicast_requests: Vec<NeighbourSocket>,
    /// Whether the sockets are never read. A virtual MAC device receives through its parent.
    pub(super) send_only: bool,
}

impl LinkSockets {
    /// Opens the sockets that `spec` needs, and registers them with the current runtime. Also sets
    /// the interface's sysctls.
    ///
    /// These calls can wait for the kernel's RTNL lock, so a running lease thread must
    /// not make them.
    pub(super) fn open(interface: &Interface, spec: &LinkSpec) -> Result<Self, FailoverError> {
        let name = &interface.name;
        if !spec.families.is_empty() {
            sysctl::promote_secondaries(name)?;
        }
        if spec.localnode {
            sysctl::restrict_arp_replies(name)?;
            sysctl::restrict_arp_source(name)?;
        }

        let mut sockets = Self {
            send_only: spec.vmac.is_some(),
            ..Self::default()
        };
        sockets.open_vrrp(interface, spec)?;

        // A layer 3 tunnel carries no ARP, NDP or beacon frames.
        if spec.neighbour_families().next().is_some()
            && mac_address(name)
                .map_err(FailoverError::io(format!("read the MAC address of {name}")))?
                .is_some()
        {
            sockets.open_packet_sockets(name, spec)?;
        }

        Ok(sockets)
    }

    fn open_vrrp(&mut self, interface: &Interface, spec: &LinkSpec) -> Result<(), FailoverError> {
        let name = &interface.name;
        for &family in &spec.families {
            let open = |encapsulation| {
                open_vrrp_socket(interface, spec, family, encapsulation)
                    .map_err(FailoverError::io(format!("open a VRRP socket on {name}")))
            };
            if multicast_groups(spec, family).next().is_some() {
                self.vrrp.insert(family, open(Encapsulation::Plain)?);
            }
            if spec.ah && family == Family::V4 {
                self.ah = Some(open(Encapsulation::Ah)?);
            }
        }
        Ok(())
    }

    fn open_packet_sockets(&mut self, name: &str, spec: &LinkSpec) -> Result<(), FailoverError> {
        for family in spec.neighbour_families() {
            let open = |frames| {
                NeighbourSocket::open(name, family, frames).map_err(FailoverError::io(format!(
                    "open an ARP or NDP socket on {name}"
                )))
            };
            let socket = open(Frames::RepliesAndBroadcasts)?;
            self.neighbour.insert(family, TimedSocket::new(socket));
            if !self.send_only {
                self.unicast_requests.push(open(Frames::UnicastRequests)?);
            }
        }

        if !self.send_only {
            let socket = NeighbourSocket::open_for_beacons(name)
                .map_err(FailoverError::io(format!("open a beacon socket on {name}")))?;
            self.beacon = Some(TimedSocket::new(socket));
        }
        Ok(())
    }

    /// Closes the sockets on another thread, because closing a packet socket waits for an RCU grace
    /// period.
    pub(super) fn close(self) {
        tokio::task::spawn_blocking(|| drop(self));
    }
}

/// Opens one VRRP socket. Unless it only sends, it joins the multicast groups of `family`.
fn open_vrrp_socket(
    interface: &Interface,
    spec: &LinkSpec,
    family: Family,
    encapsulation: Encapsulation,
) -> io::Result<Arc<VrrpSocket>> {
    if spec.vmac.is_some() {
        return VrrpSocket::open_send_only(interface, family, encapsulation).map(Arc::new);
    }

    let socket = VrrpSocket::open(interface, family, encapsulation)?;
    for group in multicast_groups(spec, family) {
        socket.join(group)?;
    }
    Ok(Arc::new(socket))
}

fn multicast_groups(spec: &LinkSpec, family: Family) -> impl Iterator<Item = IpAddr> {
    spec.multicast_groups
        .iter()
        .copied()
        .filter(move |group| Family::of(*group) == family)
}
