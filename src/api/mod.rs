//! The daemon's HTTP API, for the CLI, the dashboard, Prometheus and load balancers.

pub mod access;
pub mod command;
pub mod command_handler;
mod dashboard;
mod diagnosis;
pub mod error;
pub mod explain;
pub mod host_check;
mod http;
mod maintenance;
mod metrics;
pub mod monitor;
pub mod recovery;
mod renderer;
pub mod revisions;
pub mod routes;
pub mod server;
mod snapshot;
mod standing;
pub mod status;
pub mod status_collector;
pub mod survey;
pub mod warning;
