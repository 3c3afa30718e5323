//! Changes to this host other than addresses: notifications, resources and requests to root.
//! Also the keepalived that hamesh replaces.

pub mod allow_list;
pub mod keepalived;
pub mod notify;
pub mod privsep;
pub mod resources;
