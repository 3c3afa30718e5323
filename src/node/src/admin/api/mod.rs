//! The daemon's HTTP API, for the CLI, the dashboard, Prometheus and load balancers.
//!
//! `server` opens the admin socket and the TCP port, and `http` limits their connections. Both
//! serve the handlers in `routes`, which check permissions with `access`, pass commands to
//! `command_handler`, and build expensive responses through `renderer`.

pub(crate) mod access;
pub mod command;
pub mod command_handler;
mod dashboard;
pub mod error;
mod http;
mod metrics;
mod renderer;
pub mod revisions;
pub mod routes;
pub(crate) mod server;
