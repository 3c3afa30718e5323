//! The LAN: [`bfd`] on UDP; [`vrrp`] and [`neighbour`], on raw sockets, with the bytes of [`arp`] and [`ndp`]; [`sys`] holds what is
//! unsafe about them.
pub mod arp;
pub mod arrived;
pub mod bfd;
#[cfg(test)]
mod lan_tests;
pub mod ndp;
pub mod neighbour;
pub(crate) mod sys;
pub mod vrrp;
