//! The parser for `hamesh.toml` and `cluster.toml`.

mod check;
mod cluster;
mod instance;
mod node;
mod notify;
mod reader;
mod service;
mod track;

pub use cluster::parse_cluster;
pub use node::parse_node;
