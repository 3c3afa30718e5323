//! The daemon's HTTP interfaces: the admin socket that the CLI uses, and the Prometheus endpoint.

pub mod command;
pub mod command_handler;
mod diagnosis;
pub mod explain;
pub mod host_check;
pub mod http;
mod metrics;
pub mod monitor;
mod page_cache;
pub mod server;
mod snapshot;
mod standing;
pub mod status;
pub mod status_collector;
pub mod warning;
