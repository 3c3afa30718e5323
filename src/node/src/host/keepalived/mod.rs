//! Finds the keepalived on this host, the options that it runs with, and edits of its files that
//! hamesh ignores.

mod edits;
mod options;
mod processes;

pub use edits::{IGNORED_EDIT_ADVICE, STAND_IN_DROP_IN, find_ignored_edit};
pub use options::Keepalived;
pub use processes::{STAND_IN_COMMAND, is_running_in_this_namespace};
