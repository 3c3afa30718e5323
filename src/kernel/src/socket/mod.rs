//! Raw sockets for VRRP, ARP and NDP.

mod neighbour;
pub mod packet_info;
mod sys;
#[cfg(test)]
mod tests;
mod traffic;
mod vrrp;

pub use neighbour::{Frames, NeighbourSocket, find_any_user, find_users, is_local_mac};
pub use sys::register_descriptor;
pub use traffic::{Arrival, sample_unicast_traffic};
pub use vrrp::{Encapsulation, ReceivedPacket, VrrpSocket};
