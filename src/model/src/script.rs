//! Commands that hamesh runs for checks, trackers and notifications.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A program to run, without a shell.
#[derive(Clone, derive_more::Display, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[display("{}", argv.join(" "))]
pub struct ScriptCommand {
    /// The program, as an absolute path or a name in `PATH`, and its arguments.
    pub argv: Vec<String>,
    /// The user to run as, as `USER`, `USER:GROUP` or `USER::[GROUP]`. Defaults to the user
    /// that started hamesh.
    pub user: Option<String>,
    /// The program's standard input, at most 4 KiB. It may contain secrets.
    pub input: String,
    /// The rules for running the program, which depend on the format of the file that names it.
    pub rules: ScriptRules,
}

impl ScriptCommand {
    /// A command with the native rules that runs as the default user, without input.
    pub fn new(argv: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let argv = argv.into_iter().map(Into::into).collect();
        Self {
            argv,
            user: None,
            input: String::new(),
            rules: ScriptRules::Native,
        }
    }
}

/// Omits `input`, which may contain secrets.
impl fmt::Debug for ScriptCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            argv, user, rules, ..
        } = self;
        f.debug_struct("ScriptCommand")
            .field("argv", argv)
            .field("user", user)
            .field("rules", rules)
            .finish_non_exhaustive()
    }
}

/// The rules by which a script is run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ScriptRules {
    /// The rules for TOML files. The notify scripts of one VIP group, service or server
    /// run one after another.
    Native,
    /// The rules for `keepalived.conf`. Notify scripts do not wait for each other.
    Keepalived {
        /// Whether the file has `enable_script_security`.
        script_security: bool,
    },
}

impl ScriptRules {
    /// Returns true if a program that another user could replace must not run as root.
    pub fn protects_root(self) -> bool {
        self != Self::Keepalived {
            script_security: false,
        }
    }
}
