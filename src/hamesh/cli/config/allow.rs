//! `hamesh config allow`: accepts the commands and files of a `cluster.toml` on this host. Also
//! names those of a text from the daemon, before that can reach a file of root.
//!
//! Nothing here contacts the daemon, which is not trusted to describe a file.

use crate::cli::exit::{ErrorCode, Failure};
use crate::cli::options::ConfigOption;
use crate::setup::files::CLUSTER_FILE;
use hamesh_admin::assessment::Programs;
use hamesh_config::{
    ConfigErrors, ConfigSnapshot, Disk, FileSource, locate_cluster_file, privileged_items,
};
use hamesh_model::private_text::remove_marks;
use hamesh_node::host::allow_list::{AllowList, Items, list_items};
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

#[derive(clap::Args)]
pub struct AllowArgs {
    /// The cluster.toml that is to be applied, or `-` for standard input.
    file: PathBuf,
    #[command(flatten)]
    config: ConfigOption,
}

impl AllowArgs {
    pub fn run(self) -> Result<(), Failure> {
        let new = NewText::read(&self.file)?;
        let node_file = self.config.existing_path()?;
        let Some(list) = find_allow_list(node_file)? else {
            println!("this node runs nothing from a cluster.toml; nothing was changed");
            return Ok(());
        };

        let snapshot = ConfigSnapshot::new(node_file, Some(new.text.clone()));
        let config = snapshot
            .load_privileged()
            .map_err(|errors| new.explain_invalid(&errors, &list))?;
        for finding in Programs::of(&config).find_unrunnable() {
            let error = remove_marks(&finding.message);
            eprintln!("warning: {error}. Correct that on this host before the file is applied");
        }

        let items = new.find_new_items(&list)?;
        list.add(&items).map_err(explain)?;
        if items.is_empty() {
            println!("everything in the file is already allowed on this host");
            return Ok(());
        }

        println!("this host now allows hamesh to:");
        for item in items {
            println!("  {item:#}");
        }
        Ok(())
    }
}

/// A `cluster.toml` that is to replace the running one.
pub struct NewText {
    pub text: String,
    /// Its name in differences and errors.
    pub label: String,
}

impl NewText {
    /// Reads the file that an operator has named.
    pub fn read(file: &Path) -> Result<Self, Failure> {
        let label = file.display().to_string();
        let text = if file == Path::new("-") {
            hamesh_config::read_standard_input()
        } else {
            Disk.read_to_string(file)
        };

        let text = text.map_err(|error| format!("cannot read {label}: {error}"))?;
        Ok(Self { text, label })
    }

    /// Returns the items of this text that `list` does not allow.
    pub fn find_new_items(&self, list: &AllowList) -> Result<Items, Failure> {
        let items = list
            .items_of(&self.text)
            .map_err(|errors| self.explain_invalid(&errors, list))?;
        list.find_new(items).map_err(explain)
    }

    /// Makes the line numbers in `message` refer to this text.
    ///
    /// A text is loaded under the name of the `cluster_file`, on which its relative paths depend.
    pub fn relabel(&self, message: &str, cluster_file: &Path) -> String {
        let prefix = format!("{}:", cluster_file.display());
        let mut parts = message.split(&prefix);

        let mut relabelled = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            if part.starts_with(|c: char| c.is_ascii_digit()) {
                relabelled += &format!("{}:{part}", self.label);
            } else {
                relabelled += &format!("{prefix}{part}");
            }
        }
        relabelled
    }

    fn explain_invalid(&self, errors: &ConfigErrors, list: &AllowList) -> Failure {
        let errors = self.relabel(&errors.to_string(), list.cluster_file());
        Failure::new(ErrorCode::Refused, errors).with_advice("Nothing was changed")
    }
}

/// Returns the list of the node with the file `node_file`, if it is a director with a
/// `cluster.toml`.
pub fn find_allow_list(node_file: &Path) -> Result<Option<AllowList>, Failure> {
    let cluster = locate_cluster_file(Disk, node_file)?;
    Ok(cluster.map(|cluster| AllowList::new(node_file, &cluster)))
}

/// Allows `items`, and revokes them if `operation` then fails.
pub fn allow_until_failure<T>(
    list: &AllowList,
    items: &Items,
    operation: impl FnOnce() -> Result<T, Failure>,
) -> Result<T, Failure> {
    list.add(items).map_err(explain)?;

    let result = operation();
    if result.is_err() {
        revoke(list, items)?;
    }
    result
}

/// Removes `items` from `list`.
pub fn revoke(list: &AllowList, items: &Items) -> Result<(), Failure> {
    if !items.is_empty() {
        list.remove(items)?;
    }
    Ok(())
}

/// A `cluster.toml` from a daemon, which may be compromised or may have it from another director.
pub struct DaemonText {
    pub text: String,
    /// The items that are not known to be allowed on this host.
    pub new_items: Items,
}

impl DaemonText {
    /// Compares `text` with `list`. If `list` is `None`, every item of `text` is new.
    ///
    /// Fails if `text` has errors, because their correction could reveal further items. So does a
    /// control character, which could hide the warning on a terminal.
    pub fn examine(text: String, list: Option<&AllowList>) -> Result<Self, Failure> {
        if text.contains(|c: char| c.is_control() && !c.is_ascii_whitespace()) {
            return Err(refuse("it contains a control character"));
        }

        let new_items = match list {
            Some(list) => list.find_new(list.items_of(&text).map_err(refuse)?)?,
            None => privileged_items(Path::new(CLUSTER_FILE), &text).map_err(refuse)?,
        };
        Ok(Self { text, new_items })
    }

    /// Prints the text, and names its new items on standard error.
    pub fn print(&self) {
        print!("{}", self.text);
        if !self.new_items.is_empty() {
            eprintln!("warning: {}", self.describe_new_items());
        }
    }

    pub fn describe_new_items(&self) -> String {
        let listing = list_items(&self.new_items);
        format!("besides what this host is known to allow, the text makes hamesh:{listing}")
    }
}

fn refuse(errors: impl Display) -> Failure {
    let message = format!("the text from the daemon is not used, because it has errors:\n{errors}");
    Failure::new(ErrorCode::Refused, message)
}

/// Advises root if the user lacks a permission.
pub fn explain(error: io::Error) -> Failure {
    if error.kind() == io::ErrorKind::PermissionDenied {
        Failure::new(ErrorCode::NotPermitted, error).with_advice("Run the command as root")
    } else {
        error.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCRIPT: &str = "[notify]\nstartup = { command = ['/missing/program'] }";

    #[test]
    fn text_from_the_daemon_is_refused_with_errors_and_otherwise_names_its_scripts() {
        assert!(DaemonText::examine(SCRIPT.replace("']", "]"), None).is_err());
        assert!(DaemonText::examine(format!("{SCRIPT} # \u{9b}8m"), None).is_err());

        let text = DaemonText::examine(SCRIPT.to_owned(), None).ok().unwrap();
        assert!(text.describe_new_items().contains("/missing/program"));
    }
}
