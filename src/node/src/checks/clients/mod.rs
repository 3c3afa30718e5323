//! Runs the `client_check` of each group that another director holds, and publishes the results.
//!
//! The results have no effect on a lease, a priority or a state. The status of each node combines
//! those of all directors.
//!
//! `progress` turns the attempts of one check into its result, and `obstacle` finds the reasons why
//! this director cannot act as a client. `task` is the thread that performs the I/O.

mod obstacle;
mod progress;
mod task;

pub use obstacle::find_obstacle;
pub use task::start;
