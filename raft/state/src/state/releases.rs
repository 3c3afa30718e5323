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
    /// Records that entry `index` has ended `grants`, and forgets the oldest releases.
    pub(super) fn record(
        &mut self,
        index: u64,
        grants: impl IntoIterator<Item = (GroupName, FencingToken)>,
        cause: ReleaseCause,
    ) {
        let releases = Arc::make_mut(&mut self.0);
        releases.retain(|_, release| index.saturating_sub(release.index) < RETENTION);

        for (group, token) in grants {
            releases.insert(
                group,
                Release {
                    index,
                    token,
                    cause,
                },
            );
        }
    }

    pub(super) fn cause(&self, group: &str, token: FencingToken) -> Option<ReleaseCause> {
        let release = self.0.get(group)?;
        (release.token == token).then_some(release.cause)
    }
}
