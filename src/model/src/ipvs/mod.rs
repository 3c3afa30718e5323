//! The IPVS table, and the commands that turn one table into another. Terms and limits follow
//! `ipvsadm(8)`.

mod diff;
mod table;
mod timeouts;

pub use diff::{Change, diff};
pub use table::*;
pub use timeouts::IpvsTimeouts;
