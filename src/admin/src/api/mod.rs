//! The daemon's HTTP API, for the CLI, the dashboard, Prometheus and load balancers.
//!
//! `server` opens the admin socket and the TCP port, `http` serves them, and `slots` limits their
//! connections. Both have the handlers in `routes`, which check permissions with `access`, pass
//! commands to `command_handler`, and build expensive responses through `renderer`. `privacy`
//! hides the output of scripts from anonymous clients.

pub(crate) mod access;
pub mod command;
pub mod command_handler;
mod dashboard;
pub mod error;
mod http;
mod metrics;
mod privacy;
mod renderer;
pub mod revisions;
pub mod routes;
pub mod server;
mod slots;
