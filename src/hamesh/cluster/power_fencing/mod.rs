//! Power fencing for a cluster of two directors: the I/O of [`hamesh_fencing::power`].

pub mod agent;
pub mod record;
pub mod task;
