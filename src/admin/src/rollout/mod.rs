//! Puts one `cluster.toml` into effect on all nodes, and rolls it back if it does harm.
//!
//! 1. `coordinator` has every reachable director validate the text and run the
//!    [assessment](crate::assessment) (`check`). It combines the results (`plan`).
//! 2. It sends the text to these directors, and commits its digest as a pending revision.
//! 3. On each node, `installer` reloads the text and writes it to `cluster.toml`, as `reconciler`
//!    decides.
//! 4. On the leader, `trial_runner` polls the directors (`harm`), and confirms or rolls back the
//!    revision as `trial` decides.
//!
//! The text never enters the Raft log. A node accepts it only from its own admin socket or from a
//! director, so a witness cannot supply one, even as the leader.

mod check;
mod context;
mod coordinator;
mod drift;
mod harm;
mod inputs;
mod installer;
mod plan;
mod store;
mod trial_runner;

pub use context::Rollout;
pub use coordinator::Change;
pub(crate) use coordinator::{MAX_TEXT_BYTES, RolloutError};
pub use inputs::{Checked, LocalStatus, Reload, RolloutInputs};
pub use plan::Plan;
pub use store::Store;

/// Installs and supervises revisions, and watches for drift. Runs until it is dropped.
pub async fn run(rollout: &Rollout) {
    tokio::join!(
        installer::run(rollout),
        trial_runner::run(rollout),
        drift::run(rollout)
    );
}
