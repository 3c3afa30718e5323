//! The causes of recent releases.

use crate::cause::ReleaseCause;
use crate::command::{FencingToken, GroupName};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// For how many log entries a cause is kept. Each node reads it soon after applying the entry.
const RETENTION: u64 = 10_000;

/// The last release of each group.
///
/// This is not a field of `Group`, because a group is deleted with its last holder and candidate.
/// Successive states share the map until the next release.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Releases(Arc<BTreeMap<GroupName, Release>>);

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
        Arc::make_mut(&mut self.0).insert(group, release);
    }

    /// Forgets the releases that precede entry `index` by [`RETENTION`] or more.
    pub(super) fn forget_old(&mut self, index: u64) {
        Arc::make_mut(&mut self.0)
            .retain(|_, release| index.saturating_sub(release.index) < RETENTION);
    }

    pub(super) fn cause(&self, group: &str, token: FencingToken) -> Option<ReleaseCause> {
        let release = self.0.get(group)?;
        (release.token == token).then_some(release.cause)
    }
}
