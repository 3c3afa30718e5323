//! Power fencing for a cluster of two directors: the I/O of [`hamesh_fencing::power`].
//!
//! Two nodes have no majority after a failure, so the survivor makes sure that its peer is powered
//! off before it takes over. [`task`] acts on the decisions, [`agent`] runs the program that
//! switches the power, and [`record`] keeps the state across restarts.

pub mod agent;
pub mod record;
pub mod task;
