//! Admits the texts of `cluster.toml` that the daemon supplies. All functions block.
//!
//! The daemon, or another director, chooses such a text. The supervisor therefore loads or stores
//! one only if root on this host has [allowed](hamesh_node::host::allow_list) everything that it
//! names. The text that is in effect has passed this test, or was written by root.

use super::files;
use super::state::LoadedConfig;
use hamesh_config::{Config, ConfigErrors, ConfigSnapshot};
use hamesh_kernel::thread::lock;
use hamesh_node::host::allow_list::{AllowList, Items, list_items};
use hamesh_node::host::privsep::NotAllowed;
use std::io;
use std::path::Path;
use std::sync::Mutex;

/// Held while a file is replaced. Two writers would share its temporary file, and could publish
/// half a text, such as a command without its `user`.
static WRITE_LOCK: Mutex<()> = Mutex::new(());

/// A text that may replace the `running` one.
pub struct Revision {
    /// Has read only `hamesh.toml`, and loads the text in place of `cluster.toml`. Load from this
    /// snapshot even if the text is ignored: a new one could find another role in `hamesh.toml`.
    pub snapshot: ConfigSnapshot,
    /// `None` if the supervisor ignores the text, as on a witness.
    allow_list: Option<AllowList>,
    items: Items,
    running_items: Items,
}

impl Revision {
    /// Tests `text`, before any file that it names is read. Fails if it cannot be parsed.
    pub fn admit(
        node_file: &Path,
        running: &Config,
        text: &str,
    ) -> io::Result<Result<Self, NotAllowed>> {
        let snapshot = ConfigSnapshot::new(node_file, Some(text.to_owned()));
        let Some(cluster) = snapshot
            .locate_cluster_file()
            .map_err(|errors| invalid(&errors))?
        else {
            return Ok(Ok(Self {
                snapshot,
                allow_list: None,
                items: Items::new(),
                running_items: Items::new(),
            }));
        };

        let allow_list = AllowList::new(node_file, &cluster);
        let items = allow_list
            .items_of(text)
            .map_err(|errors| invalid(&errors))?;
        let running_text = running.cluster_text().unwrap_or_default();
        let running_items = if running_text == text {
            items.clone()
        } else {
            allow_list.items_of(running_text).unwrap_or_default()
        };

        let revision = Self {
            snapshot,
            items,
            running_items,
            allow_list: Some(allow_list),
        };
        Ok(revision.check_allowed()?.map(|()| revision))
    }

    /// Tests the items that the running text lacks. Root can revoke them at any time.
    pub fn check_allowed(&self) -> io::Result<Result<(), NotAllowed>> {
        let Some(allow_list) = &self.allow_list else {
            return Ok(Ok(()));
        };

        let new = allow_list.find_new(&self.items - &self.running_items)?;
        if new.is_empty() {
            return Ok(Ok(()));
        }

        tracing::warn!(
            items = new.len(),
            "refused a configuration with commands or files that root has not allowed"
        );
        let listing = list_items(&new);
        Ok(Err(NotAllowed { listing }))
    }

    /// Keeps the items allowed that only the running text has, so that a rollback needs no
    /// approval.
    pub fn prepare_rollback(&self) -> io::Result<()> {
        let Some(allow_list) = &self.allow_list else {
            return Ok(());
        };

        let _exclusive = lock(&WRITE_LOCK);
        allow_list.add(&(&self.running_items - &self.items))
    }
}

/// Replaces `cluster.toml` with `text`, if that is valid and allowed. See
/// [`files::replace_cluster_file`] for `keeps_copy`.
pub fn store(node_file: &Path, running: &Config, text: &str, keeps_copy: bool) -> io::Result<()> {
    let revision = Revision::admit(node_file, running, text)?.map_err(io::Error::other)?;
    let Some(allow_list) = &revision.allow_list else {
        return Err(io::ErrorKind::NotFound.into());
    };

    // The node could not start again with a file that does not load.
    if running.cluster_text() != Some(text) {
        LoadedConfig::load(revision.snapshot.clone()).map_err(|errors| invalid(&errors))?;
    }

    let _exclusive = lock(&WRITE_LOCK);
    allow_list.add(&(&allow_list.items_of_cluster_file() - &revision.items))?;
    files::replace_cluster_file(running, text, keeps_copy)
}

fn invalid(errors: &ConfigErrors) -> io::Error {
    io::Error::other(errors.summary())
}
