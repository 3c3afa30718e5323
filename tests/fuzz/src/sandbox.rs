//! Restricts file access with Landlock. A fuzzed configuration can name any path, such as
//! `/dev/watchdog`.

use landlock::{
    ABI, Access, AccessFs, PathBeneath, PathFd, Ruleset, RulesetAttr, RulesetCreatedAttr,
};
use std::path::Path;
use std::{env, fs, panic, thread};

/// Runs `action` on a thread that can only read below `directory`, and cannot write or execute any
/// file.
///
/// The thread is unrestricted if the kernel lacks Landlock.
pub fn run<T: Send>(directory: &Path, action: impl FnOnce() -> T + Send) -> T {
    let restricted = || {
        let directory = PathFd::new(directory).expect("open the sandbox directory");
        Ruleset::default()
            .handle_access(AccessFs::from_all(ABI::V1))
            .and_then(Ruleset::create)
            .and_then(|rules| {
                rules.add_rule(PathBeneath::new(
                    directory,
                    AccessFs::ReadFile | AccessFs::ReadDir,
                ))
            })
            .and_then(|rules| rules.restrict_self())
            .expect("apply the Landlock rules");
        action()
    };
    thread::scope(|scope| scope.spawn(restricted).join())
        .unwrap_or_else(|error| panic::resume_unwind(error))
}

/// Whether this kernel enforces the restrictions of [`run`].
pub fn is_supported() -> bool {
    run(&env::temp_dir(), || fs::read_dir("/").is_err())
}
