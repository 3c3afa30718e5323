//! LAN probes: the ARP requests and neighbour solicitations with which a director tests its LAN.
//!
//! They detect the faults that VRRP misses. A MASTER whose switch port has stopped forwarding keeps
//! its carrier, and still renews its lease over the mesh. A second host with the VIP sends no
//! advertisements at all. The module `lan` of `hamesh-director` connects these parts to the VIPs.
//!
//! # What is probed
//!
//! | Target | Purpose | When | Decided in |
//! |---|---|---|---|
//! | The holder | Test its port and this one | Every 0.75 s | [`reachability`] |
//! | Another standby | Count the directors on this side of a split | Every 10 s | [`reachability`] |
//! | A gateway or neighbour | Test this port alone | While no peer replies | [`reachability`] |
//! | A MASTER's own VIPs | Find a second owner | One every 1.5 s | [`conflict`] |
//! | A director's address | Distinguish a proxy from a second owner | After a reply for a VIP | [`proxy`] |
//! | The tie-breaker | Let one director of a pair continue | 1 to 5 a second | [`hamesh_fencing::tie_breaker`] |
//! | A new address | Find its present user | On request, 5 a second | `LanSearch` in `hamesh-kernel` |
//!
//! The holder probes the standbys in turn, also every 0.75 s. Without its peer, a director sends
//! a [`beacon`] with each probe of the tie-breaker.
//!
//! # Results
//!
//! A probe is missed after 100 ms. The director then probes as fast as the budget allows, and
//! alternates between the missing peer and other hosts. The peer is *unreachable* after four
//! misses if other hosts still reply. The LAN is *silent* after seven misses of any host in a row.
//! A silent port is thus detected in 1 to 1.6 s.
//!
//! Each director reports one [`LanReachability`] per instance. The Raft leader compares the
//! reports, and [`hamesh_fencing::placement`] has the exact rule.
//!
//! | Report | Observation | Effect |
//! |---|---|---|
//! | `Holder` | The holder replies | The standby may preempt |
//! | `AdvertsOnly` | The holder advertises, but has never replied | The standby may preempt, or replace an isolated holder |
//! | `OneWay` | The holder's packets arrive, but it does not reply | The standby replaces an isolated holder |
//! | `SomeHosts` | Only other hosts reply | The standby replaces a holder without replies |
//! | `Majority` | As `SomeHosts`, and most directors reply | That side of a split takes the VIP |
//! | `ReceivesOnly` | No host replies, but other packets arrive | The holder keeps the VIP while its own packets arrive |
//! | `Isolated` | No host replies | A holder is replaced; a standby ranks last |
//! | `Unknown` | No result yet, or a holder without a fault | None |
//! | `Routed` | The instance has no LAN | The standby may preempt |
//!
//! A [`conflict`] moves no VIP. The MASTER reports it, and announces the VIP again. A [`proxy`] is
//! only reported.
//!
//! # The budget
//!
//! ARP inspection disables a switch port that sends more than 15 ARP packets in a second. The
//! probes and announcements of all VLANs on a port therefore share one [`budget`]. It allows three
//! probes a second, and eight while a peer is missing or a search or rehearsal runs. Up to five of
//! those are reserved for the tie-breaker. The probes for a suspected failure precede the routine
//! ones, whose [`deadline`] lets them share a wake-up. Repeated announcements and rehearsals wait
//! while the replies to clients, or the announcements of a failback, need the room.
//!
//! [`LanReachability`]: hamesh_fencing::placement::LanReachability

pub mod beacon;
pub mod budget;
pub mod conflict;
pub mod deadline;
pub mod proxy;
pub mod reachability;

#[cfg(test)]
mod tests;
