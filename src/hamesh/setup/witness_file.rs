//! The `cluster.toml` of a witness that joins.
//!
//! The text can hold passwords, but the witness runs as a user that systemd may allocate only at
//! the start. The text therefore goes to the data directory, which that user receives, as later
//! revisions do. The `cluster.toml` itself is a *placeholder* with only the `[lease]` section.

use super::files;
use anyhow::{Context, Result};
use hamesh_config::{Config, NodeConfig, witness_copy};
use hamesh_kernel::files::{PRIVATE_MODE, write_atomically};
use hamesh_process::daemon::data_dir::DataDir;
use hamesh_state::command::Role;
use std::path::{Path, PathBuf};

const HEADER: &str = "# This witness keeps the cluster's configuration in its data directory.\n";

/// Saves `text` in the data directory of `node`, and its placeholder at `path`. Returns the path of
/// the text.
pub fn write(node: &NodeConfig, path: &Path, text: &str) -> Result<PathBuf> {
    let placeholder = placeholder_of(text)?;
    let copy = witness_copy(node, &placeholder);
    let name = copy.file_name().context("the copy has no file name")?;

    DataDir::enter(&node.data_dir, |data_dir| {
        write_atomically(&data_dir.path().join(name), text.as_bytes(), PRIVATE_MODE)
    })?;
    files::write(path, &placeholder)?;
    Ok(copy)
}

/// Returns the path of a witness's `cluster.toml` if it is an unedited placeholder. A witness that
/// joins again has lost the text with its data directory.
pub fn find_placeholder(config: &Config) -> Option<&Path> {
    let file = config.cluster_file.as_ref()?;
    let text = file.text.as_deref()?;

    let is_placeholder = placeholder_of(text).is_ok_and(|placeholder| placeholder == text);
    (config.node.role == Role::Witness && is_placeholder).then_some(file.path.as_path())
}

fn placeholder_of(text: &str) -> Result<String> {
    let mut sections: toml::Table = text.parse()?;
    sections.retain(|name, _| name == "lease");
    Ok(format!("{HEADER}{}", toml::to_string(&sections)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholder_has_the_lease_and_no_password() {
        let text = "# hunter2\n[lease]\nttl = '4s'\n[notify.startup]\ncommand = ['a', 'hunter2']";
        let placeholder = placeholder_of(text).unwrap();

        assert!(placeholder.contains("4s"), "{placeholder}");
        assert!(!placeholder.contains("hunter2"), "{placeholder}");
        assert_eq!(placeholder_of(&placeholder).unwrap(), placeholder);
    }
}
