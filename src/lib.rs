//! hamesh: a high-availability mesh of load-balancer directors.
//!
//! The floors, from the doors down; arrows go down only. Minds decide and touch nothing; hands act and decide nothing.
//!
//! | floor | modules | is |
//! |---|---|---|
//! | doors | [`cli`], [`admin`] | people and scrapers |
//! | shell | [`node`] | tokio, tasks, the loop: wires minds to hands |
//! | hands | [`kernel`], [`probe`], [`notify::fifo`], [`notify::mail`], `hamesh_fencing::gate`, `hamesh_raft::store` | sockets, netlink, checks, disk |
//! | minds | [`vrrp`], [`bfd`], [`health`], [`track`], [`notify`], [`ipvs`], [`config`], `hamesh_fencing::{holder, voter, grantor}`, `hamesh_raft::state` | decide |

pub mod admin;
pub mod bfd;
pub mod cli;
pub mod cluster;
pub mod config;
pub mod director;
pub mod failover;
pub mod health;
pub mod kernel;
pub mod mesh;
pub mod lvs;
pub mod model;
pub mod node;
pub mod notify;
#[cfg(test)]
mod testing;
pub mod track;
pub mod vrrp;
