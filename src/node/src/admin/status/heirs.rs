//! Shows an heir as the holder from the time at which it serves. While disks stall, the log cannot
//! record that failover.

use crate::cluster::facts::GroupTokens;
use hamesh_state::ClusterView;
use hamesh_state::command::GroupName;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The heirs that are known to have served, until the local log has ended the previous grant.
///
/// A report can end earlier than that, and the status must not return to the older token.
#[derive(Default)]
pub struct ServingHeirs(GroupTokens);

impl ServingHeirs {
    /// Adds the directors' `reports` of the groups that they have inherited, and makes all known
    /// heirs the holders in `view`. Returns their groups.
    pub(super) fn apply<'a>(
        &mut self,
        reports: impl Iterator<Item = &'a GroupTokens>,
        view: &mut ClusterView,
    ) -> BTreeSet<GroupName> {
        for (group, &token) in reports.flatten() {
            if view.state.heir(group).is_some_and(|it| it.token == token) {
                self.0.insert(group.clone(), token);
            }
        }

        self.0.retain(|group, token| {
            let holder = view.state.holder(group);
            holder.is_some_and(|holder| holder.token < *token)
        });

        for (group, &token) in &self.0 {
            Arc::make_mut(&mut view.state).anticipate_promotion(group, token, view.applied);
        }
        self.0.keys().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::status::fixtures::{LB1, LB2, TestCluster, VIP};
    use hamesh_state::command::{Command, FencingToken, HeirChoice};

    #[test]
    fn heir_stays_the_holder_after_its_report_has_ended() {
        let mut cluster = TestCluster::with_holder(LB1);
        let choice = HeirChoice {
            group: VIP.to_owned(),
            token: cluster.snapshot().state.holder(VIP).unwrap().token,
            heir: Some(cluster.session(LB2)),
        };
        cluster.apply(&Command::ChooseHeirs(vec![choice]));
        let state = cluster.snapshot().state;
        let token = state.heir(VIP).unwrap().token;

        let mut heirs = ServingHeirs::default();
        let mut holder_after = |reported: Option<FencingToken>| {
            let mut view = ClusterView {
                state: state.clone(),
                ..ClusterView::default()
            };
            let report = reported.map(|token| [(VIP.to_owned(), token)].into());
            heirs.apply(report.iter(), &mut view);
            view.state.holder_node(VIP)
        };

        assert_eq!(holder_after(Some(FencingToken(token.0 + 1))), Some(LB1));
        assert_eq!(holder_after(Some(token)), Some(LB2));
        assert_eq!(holder_after(None), Some(LB2));
    }
}
