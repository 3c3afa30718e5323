//! What a director knows of other routers' lists, for its next run: a restart is none to a keepalived that is not edited yet.
//!
//! It lies beside the may-act record, on a file system that does not outlive the kernel.

use super::served::Served;
use crate::vrrp::address_lists::AddressLists;
use hamesh_raft::codec;
use hamesh_raft::command::GroupName;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// The largest file that is read, in bytes.
const LIMIT: usize = 64 << 20;

/// Where it is kept.
#[derive(Debug)]
pub(super) struct Memory(PathBuf);

impl Memory {
    pub(super) fn in_directory(directory: &Path) -> Self {
        Self(directory.join("lists"))
    }

    /// What was kept last. Nothing, if that is not whole: then whoever has another list has to claim once.
    pub(super) fn recall(&self) -> BTreeMap<GroupName, AddressLists> {
        fs::read(&self.0).ok().and_then(|bytes| codec::decode(&bytes, LIMIT).ok()).unwrap_or_default()
    }

    pub(super) fn keep(&self, groups: &BTreeMap<GroupName, Served>) {
        let lists: BTreeMap<&GroupName, &AddressLists> = groups.iter().map(|(name, served)| (name, &served.lists)).collect();
        let fresh = self.0.with_extension("new");
        if let Err(error) = fs::write(&fresh, codec::encode(&lists)).and_then(|()| fs::rename(&fresh, &self.0)) {
            tracing::warn!(path = %self.0.display(), %error, "what other routers list is not kept for the next run");
        }
    }
}
