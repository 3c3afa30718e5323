//! The parser for `hamesh.toml` and `cluster.toml`.

mod admin;
mod check;
mod cluster;
mod instance;
mod node;
mod notify;
mod power_fencing;
mod reader;
mod service;
mod track;

pub use admin::load_credentials;
pub use cluster::parse_cluster;
pub use node::parse_node;
pub use power_fencing::load_power_fencing;
