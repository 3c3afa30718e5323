//! What root runs or opens because a `cluster.toml` names it.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

/// A parameter whose name contains one of these is printed without its value.
const SECRET_NAME_PARTS: [&str; 4] = ["pass", "secret", "token", "key"];

/// Something that the supervisor runs or opens. Two items are equal only if it would do the same.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "lowercase", deny_unknown_fields)]
pub enum PrivilegedItem {
    /// A script.
    Command {
        /// The program and its arguments, including those that hamesh takes from the file.
        argv: Vec<String>,
        /// Defaults to root.
        user: Option<String>,
    },
    /// A systemd unit that is started and stopped.
    Unit {
        /// For example `haproxy.service`.
        name: String,
    },
    /// An OCF resource.
    Ocf {
        /// `PROVIDER:AGENT`.
        agent: String,
        /// The name of the resource, which the agent receives.
        name: String,
        /// The instance parameters.
        parameters: BTreeMap<String, String>,
    },
    /// A file whose contents the daemon receives.
    Read {
        /// The file.
        path: PathBuf,
    },
    /// A tracked file that is created with a number in it.
    Write {
        /// The file.
        path: PathBuf,
        /// Whether an existing file is replaced.
        overwrite: bool,
    },
    /// A notification FIFO.
    Fifo {
        /// The FIFO, which is created if it does not exist.
        path: PathBuf,
        /// Its owner. Defaults to root.
        user: Option<String>,
    },
}

/// Describes the item on one line, for an operator to approve. Values are quoted and escaped, so
/// that control characters cannot hide part of a command on a terminal.
///
/// Only the alternate form, `{:#}`, shows the parameters that appear to be secrets.
impl fmt::Display for PrivilegedItem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let account = |user: &Option<String>| {
            let name = user.as_deref().unwrap_or("root");
            name.escape_debug().to_string()
        };
        let quote = |path: &PathBuf| format!("{:?}", path.to_string_lossy());

        match self {
            Self::Command { argv, user } => write!(f, "run {argv:?} as {}", account(user)),
            Self::Unit { name } => write!(f, "start and stop the unit {name:?}"),
            Self::Ocf {
                agent,
                name,
                parameters,
            } => {
                let parameters = if f.alternate() {
                    parameters.clone()
                } else {
                    hide_secrets(parameters)
                };
                write!(
                    f,
                    "run the agent {agent:?} for {name:?} with {parameters:?}"
                )
            }
            Self::Read { path } => write!(f, "read {}", quote(path)),
            Self::Write { path, overwrite } => {
                let verb = if *overwrite { "overwrite" } else { "create" };
                write!(f, "{verb} {}", quote(path))
            }
            Self::Fifo { path, user } => {
                write!(f, "write to the FIFO {} of {}", quote(path), account(user))
            }
        }
    }
}

fn hide_secrets(parameters: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut shown = parameters.clone();
    for (name, value) in &mut shown {
        let name = name.to_ascii_lowercase();
        if SECRET_NAME_PARTS.iter().any(|part| name.contains(part)) {
            "***".clone_into(value);
        }
    }
    shown
}
