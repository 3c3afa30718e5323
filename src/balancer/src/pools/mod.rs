//! Server pools that change at run time, by command or by DNS.
//!
//! The changes are [replicated state](hamesh_state::pool), so all directors use the same servers,
//! and a restart loses none. [`EffectiveConfig`] adds them to the configuration that the health
//! checks and IPVS use, if a director has [approved](ApprovalKey) them.
//!
//! Each director looks up the DNS names with [`dns`]. [`ServerFilter`] rejects unusable addresses,
//! and [`AnswerHistory`] derives the list of servers from the successive answers. A removed server
//! drains until [`DrainTimers`] ends its drain.

mod answers;
mod approval;
pub mod dns;
mod drains;
mod effective;
mod resolver;

pub use answers::{AnswerHistory, CheckedAnswer, ServerFilter};
pub use approval::ApprovalKey;
pub use drains::DrainTimers;
pub use effective::{EffectiveConfig, preview_pools};
