//! The causes of recent releases.

use crate::cause::ReleaseCause;
use crate::command::{FencingToken, GroupName};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// For how many log entries a cause is kept. Each node reads it soon after applying the entry.
const RETENTION: u64 = 10_000;
/// A holder and its heir can release a group at the same time, and a node may read the state only
/// after both entries.
const MAX_RELEASES_PER_GROUP: usize = 2;

/// The last releases of each group, newest first.
///
/// This is not a field of `Group`, because a group is deleted with its last holder and candidate.
/// Successive states share the map until the next release.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Releases(Arc<BTreeMap<GroupName, Vec<Release>>>);

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Release {
    /// The log entry that ended the grant.
    index: u64,
    token: FencingToken,
    cause: ReleaseCause,
}

impl Releases {
    /// Records that entry `index` has ended the grant of `group` with `token`.
    pub(super) fn record(
        &mut self,
        index: u64,
        group: GroupName,
        token: FencingToken,
        cause: ReleaseCause,
    ) {
        let release = Release {
            index,
            token,
            cause,
        };

        let releases = Arc::make_mut(&mut self.0).entry(group).or_default();
        releases.insert(0, release);
        releases.truncate(MAX_RELEASES_PER_GROUP);
    }

    /// Forgets the groups whose last release precedes entry `index` by [`RETENTION`] or more.
    pub(super) fn forget_old(&mut self, index: u64) {
        let is_recent = |release: &Release| index.saturating_sub(release.index) < RETENTION;
        Arc::make_mut(&mut self.0).retain(|_, releases| releases.iter().any(is_recent));
    }

    pub(super) fn cause(&self, group: &str, token: FencingToken) -> Option<ReleaseCause> {
        let releases = self.0.get(group)?;
        let release = releases.iter().find(|release| release.token == token)?;
        Some(release.cause)
    }
}
