//! The daemon's HTTP API, for the CLI, the dashboard, Prometheus and load balancers.

pub mod access;
pub mod command;
pub mod command_handler;
mod dashboard;
pub mod error;
mod http;
mod metrics;
mod renderer;
pub mod revisions;
pub mod routes;
pub mod server;
