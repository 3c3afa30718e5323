//! `hamesh config allow`: accepts the commands and files of a `cluster.toml` on this host.
//!
//! Nothing here contacts the daemon, which is not trusted to describe a file.

use super::exit::{ErrorCode, Failure};
use super::options::ConfigOption;
use hamesh_config::{ConfigSnapshot, Disk, FileSource, locate_cluster_file};
use hamesh_node::host::allow_list::{AllowList, Items};
use std::io;
use std::path::{Path, PathBuf};

/// Precedes the items that a command has allowed.
pub const ALLOWED_HEADING: &str = "this host now allows hamesh to:";

#[derive(clap::Args)]
pub struct AllowArgs {
    /// The cluster.toml that is to be applied, or `-` for standard input.
    file: PathBuf,
    #[command(flatten)]
    config: ConfigOption,
}

impl AllowArgs {
    pub fn run(self) -> Result<(), Failure> {
        let text = read_text(&self.file)?;
        let node_file = self.config.existing_path()?;
        let Some(list) = find_allow_list(node_file)? else {
            println!("this node runs nothing from a cluster.toml; nothing was changed");
            return Ok(());
        };

        // With a misspelt `user`, for example, a command would be allowed for root.
        let snapshot = ConfigSnapshot::new(node_file, Some(text.clone()));
        if let Err(errors) = snapshot.load_privileged() {
            let advice =
                "Nothing was allowed. The errors are in the new text, not in this host's file";
            return Err(Failure::from(errors).with_advice(advice));
        }

        let items = allow(&list, &text)?;
        if items.is_empty() {
            println!("everything in the file is already allowed on this host");
            return Ok(());
        }

        println!("{ALLOWED_HEADING}");
        for item in items {
            println!("  {item:#}");
        }
        Ok(())
    }
}

/// Reads the `cluster.toml` that an operator has named.
pub fn read_text(file: &Path) -> Result<String, Failure> {
    let text = if file == Path::new("-") {
        io::read_to_string(io::stdin())
    } else {
        Disk.read_to_string(file)
    };

    Ok(text.map_err(|error| format!("cannot read {}: {error}", file.display()))?)
}

/// Returns the list of the node with the file `node_file`, if it is a director with a
/// `cluster.toml`.
pub fn find_allow_list(node_file: &Path) -> Result<Option<AllowList>, Failure> {
    let cluster = locate_cluster_file(Disk, node_file)?;
    Ok(cluster.map(|cluster| AllowList::new(node_file, &cluster)))
}

/// Allows the new items of `text`, and returns them.
pub fn allow(list: &AllowList, text: &str) -> Result<Items, Failure> {
    let items = list.find_new(text).map_err(explain)?;
    list.add(&items).map_err(explain)?;
    Ok(items)
}

fn explain(error: io::Error) -> Failure {
    if error.kind() == io::ErrorKind::PermissionDenied {
        Failure::new(ErrorCode::NotPermitted, error).with_advice("Run the command as root")
    } else {
        error.into()
    }
}
