//! The daemon's HTTP interfaces: the admin socket that the CLI uses, and the Prometheus endpoint.

pub mod command;
pub mod command_handler;
pub mod host_check;
pub mod http;
mod metrics;
mod page_cache;
pub mod server;
pub mod status;
pub mod status_collector;
pub mod warning;
