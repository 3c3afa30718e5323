//! Helpers shared by the unit tests.

use proptest::test_runner::{Config, FileFailurePersistence};

/// Keeps the seeds of failed cases below `tests/`.
pub(crate) fn proptest_config() -> Config {
    let seeds = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/proptest-regressions.txt");
    Config::with_failure_persistence(FileFailurePersistence::Direct(seeds))
}
