//! The other hosts on the LANs.

pub(super) mod conflicts;
pub(super) mod peer_links;
pub(super) mod peers;
pub(super) mod probes;
pub(super) mod view;
