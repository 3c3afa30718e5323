//! Raw sockets for VRRP, ARP and NDP.

mod neighbour;
pub mod packet_info;
mod search;
mod sys;
#[cfg(test)]
mod tests;
mod traffic;
mod vrrp;

pub use neighbour::{Frames, NeighbourSocket, is_local_mac, mac_address};
pub use search::LanSearch;
pub use sys::register_descriptor;
pub use traffic::{Arrival, sample_unicast_traffic};
pub use vrrp::{Encapsulation, ReceivedPacket, VrrpSocket};
