//! Decides which commands and files root on this host has accepted for a revision of
//! `cluster.toml`.
//!
//! A [`PrivilegedItem`] is *allowed* if it is in this host's `cluster.toml`, or in `allowed.toml`
//! beside its `hamesh.toml`. The daemon can write neither file. The supervisor replaces
//! `cluster.toml` only with a text whose items are all allowed. All functions block.

use hamesh_config::{ConfigErrors, Disk, FileSource, PrivilegedItem, privileged_items};
use hamesh_kernel::files::{PRIVATE_MODE, write_atomically};
use hamesh_trust::trusted_path;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

const FILE_NAME: &str = "allowed.toml";
const FILE_HEADER: &str = "\
# What a revision of cluster.toml may make root run or open on this host, besides what the current
# file names. Add to it with `hamesh config allow`. Delete an entry to revoke it.
";

/// A set of commands, units, agents and files.
pub type Items = BTreeSet<PrivilegedItem>;

/// Formats `items` as indented lines, each of which begins with a line break.
pub fn list_items(items: &Items) -> String {
    items.iter().map(|item| format!("\n  {item}")).collect()
}

/// The contents of `allowed.toml`.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Contents {
    #[serde(default, skip_serializing_if = "Items::is_empty")]
    item: Items,
}

/// The allowed items of one director.
pub struct AllowList {
    path: PathBuf,
    cluster_file: PathBuf,
}

impl AllowList {
    /// The list of the director with these files. Reads no file yet.
    pub fn new(node_file: &Path, cluster_file: &Path) -> Self {
        // The path of an item must not depend on how a command has spelt that of `node_file`.
        let resolved = trusted_path::resolve_new(cluster_file);

        Self {
            path: node_file.with_file_name(FILE_NAME),
            cluster_file: resolved.unwrap_or_else(|_| cluster_file.to_owned()),
        }
    }

    /// The path of this host's `cluster.toml`.
    pub fn cluster_file(&self) -> &Path {
        &self.cluster_file
    }

    /// Returns all items of the `cluster.toml` that has this `text`. See [`privileged_items`].
    pub fn items_of(&self, text: &str) -> Result<Items, ConfigErrors> {
        privileged_items(&self.cluster_file, text)
    }

    /// Returns the items of this host's `cluster.toml`. An unreadable or invalid file has none.
    pub fn items_of_cluster_file(&self) -> Items {
        let Ok(text) = Disk.read_to_string(&self.cluster_file) else {
            return Items::new();
        };

        self.items_of(&text).unwrap_or_default()
    }

    /// Returns those of `items` that are not allowed.
    ///
    /// # Errors
    /// The answer depends on `allowed.toml`, which is unreadable or invalid.
    pub fn find_new(&self, mut items: Items) -> io::Result<Items> {
        if !items.is_empty() {
            items = &items - &self.items_of_cluster_file();
        }
        if !items.is_empty() {
            items = &items - &self.read()?;
        }
        Ok(items)
    }

    /// Adds `items` to `allowed.toml`. The file is written only if that changes it.
    pub fn add(&self, items: &Items) -> io::Result<()> {
        if items.is_empty() {
            return Ok(());
        }

        let stored = self.read()?;
        if items.is_subset(&stored) {
            return Ok(());
        }
        self.write(&stored | items)
    }

    /// Removes `items` from `allowed.toml`, and the file itself if it becomes empty.
    pub fn remove(&self, items: &Items) -> io::Result<()> {
        let remaining = &self.read()? - items;
        if remaining.is_empty() {
            return std::fs::remove_file(&self.path);
        }
        self.write(remaining)
    }

    fn read(&self) -> io::Result<Items> {
        let path = self.path.display();
        let text = match Disk.read_to_string(&self.path) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Items::new()),
            Err(error) => {
                let message = format!("cannot read {path}: {error}");
                return Err(io::Error::new(error.kind(), message));
            }
        };

        let contents: Contents = toml::from_str(&text).map_err(|error| {
            // The whole error would quote the file, which can contain passwords.
            let cause = error.message();
            io::Error::other(format!("{path} is invalid: {cause}. Correct or delete it"))
        })?;
        Ok(contents.item)
    }

    fn write(&self, items: Items) -> io::Result<()> {
        let entries = toml::to_string(&Contents { item: items }).map_err(io::Error::other)?;
        let text = format!("{FILE_HEADER}\n{entries}");

        // Arguments and parameters can be secrets.
        write_atomically(&self.path, text.as_bytes(), PRIVATE_MODE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    const OWN: &str = "[notify]\nstartup = { command = ['own'] }\n";
    const NEW: &str = "[notify]\nstartup = { command = ['own'] }\n\
                       shutdown = { command = ['new'], user = 'nobody' }\nfifo = [{ path = 'f' }]\n\
                       [vip.web]\ninterface = 'eth0'\nvrid = 1\naddresses = ['10.0.0.1']\n\
                       resources = [{ ocf = 'eip', parameters = { id = '1' } }]\n";

    fn director() -> (tempfile::TempDir, AllowList) {
        let dir = tempfile::tempdir().unwrap();
        let cluster_file = dir.path().join("cluster.toml");
        fs::write(&cluster_file, OWN).unwrap();

        let list = AllowList::new(&dir.path().join("hamesh.toml"), &cluster_file);
        (dir, list)
    }

    fn find_new(list: &AllowList, text: &str) -> io::Result<Items> {
        list.find_new(list.items_of(text).unwrap())
    }

    #[test]
    fn misspelt_user_allows_nothing() {
        let (_dir, list) = director();
        fs::write(
            &list.cluster_file,
            OWN.replace("] }", "], usr = 'nobody' }"),
        )
        .unwrap();
        assert_eq!(find_new(&list, OWN).unwrap().len(), 1);
    }

    #[test]
    fn item_is_new_until_it_is_added_and_after_it_is_removed() {
        let (_dir, list) = director();
        assert_eq!(find_new(&list, OWN).unwrap(), Items::new());

        let new = find_new(&list, NEW).unwrap();
        assert_eq!(new.len(), 3);
        list.add(&new).unwrap();
        assert_eq!(find_new(&list, NEW).unwrap(), Items::new());

        list.remove(&new).unwrap();
        assert_eq!(find_new(&list, NEW).unwrap(), new);
        assert!(!list.path.exists());
    }

    #[test]
    fn damaged_list_blocks_only_the_texts_that_need_it() {
        let (_dir, list) = director();
        fs::write(&list.path, "argv = ['hunter2'").unwrap();

        find_new(&list, OWN).unwrap();
        let error = find_new(&list, NEW).unwrap_err().to_string();
        assert!(error.contains(FILE_NAME) && !error.contains("hunter2"));
    }
}
