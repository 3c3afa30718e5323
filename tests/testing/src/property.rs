//! Settings of the property tests.

use proptest::test_runner::{Config, FileFailurePersistence};

/// Keeps the seeds of failed cases of all crates in one file.
pub fn proptest_config() -> Config {
    let seeds = concat!(env!("CARGO_MANIFEST_DIR"), "/proptest-regressions.txt");
    Config::with_failure_persistence(FileFailurePersistence::Direct(seeds))
}
