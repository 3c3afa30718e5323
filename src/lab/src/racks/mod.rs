//! A routed test network that runs the files of the recipe `deploy/examples/bgp`.
//!
//! ```text
//!                     client
//!                       |  198.51.100.0/24, 2001:db8:c::/64
//!                     spine
//!        +--------------+--------------+  10.255.N.0/30, 2001:db8:ff:N::/64
//!      rack1          rack2          rack3
//!     +--+--+        +--+--+        +--+--+  10.0.N.0/24, 2001:db8:N::/64
//!    lb1  neighbour1 ...
//! ```
//!
//! The spine and the rack routers run FRR, and the directors FRR or BIRD. The mesh uses the same
//! links as the clients. A neighbour sends its requests directly to the director in its rack, so it
//! detects an open gate to which no route leads. FRR changes its user, so this network needs root.

mod fabric;
mod network;
mod probe;
mod recipe;
mod site;

pub use fabric::{Fabric, ROUTER_ID};
pub use network::{Network, Rack};
pub use probe::Probe;
pub use recipe::{ANYCAST_VIPS, ROUTED_VIPS, Recipe, RoutingDaemon};
pub use site::{Event, Site, Vip};
