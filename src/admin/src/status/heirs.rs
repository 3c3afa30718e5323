//! Shows an heir as the holder from the time at which it serves. While disks stall, the log cannot
//! record that failover.

use hamesh_node::cluster::facts::GroupTokens;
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
            let heir = view.state.lapse_successor(group);
            if heir.is_some_and(|heir| heir.token == token) {
                self.0.insert(group.clone(), token);
            }
        }

        self.0.retain(|group, token| {
            let holder = view.state.holder(group);
            holder.is_some_and(|holder| holder.token < *token)
        });

        for (group, token) in &self.0 {
            Arc::make_mut(&mut view.state).anticipate_promotion(group, *token, view.applied);
        }
        self.0.keys().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::fixtures::{LB1, LB2, TestCluster, VIP};
    use hamesh_state::cause::ReleaseCause;
    use hamesh_state::command::{Command, FencingToken, Handover, HeirChoice, NodeId};

    /// Returns a cluster in which lb2 is the heir of lb1, and the heir's token.
    fn cluster_with_heir() -> (TestCluster, FencingToken) {
        let mut cluster = TestCluster::with_holder(LB1);
        let choice = HeirChoice {
            group: VIP.to_owned(),
            token: cluster.snapshot().state.holder(VIP).unwrap().token,
            heir: Some(cluster.session(LB2)),
        };
        cluster.apply(&Command::ChooseHeirs(vec![choice]));

        let token = cluster.snapshot().state.heir(VIP).unwrap().token;
        (cluster, token)
    }

    fn shown_holder(
        heirs: &mut ServingHeirs,
        cluster: &TestCluster,
        reported: Option<FencingToken>,
    ) -> Option<NodeId> {
        let mut view = ClusterView {
            state: cluster.snapshot().state,
            ..ClusterView::default()
        };
        let report = reported.map(|token| [(VIP.to_owned(), token)].into());
        heirs.apply(report.iter(), &mut view);
        view.state.holder_node(VIP)
    }

    #[test]
    fn heir_stays_the_holder_after_its_report_has_ended() {
        let (cluster, token) = cluster_with_heir();
        let mut heirs = ServingHeirs::default();
        let mut holder_after = |reported| shown_holder(&mut heirs, &cluster, reported);

        assert_eq!(holder_after(Some(FencingToken(token.0 + 1))), Some(LB1));
        assert_eq!(holder_after(Some(token)), Some(LB2));
        assert_eq!(holder_after(None), Some(LB2));
    }

    #[test]
    fn heir_stays_the_holder_when_a_transfer_replaces_its_token() {
        let (mut cluster, token) = cluster_with_heir();
        let mut heirs = ServingHeirs::default();
        assert_eq!(shown_holder(&mut heirs, &cluster, Some(token)), Some(LB2));

        cluster.apply(&Command::PrepareTransfer {
            sid: cluster.session(LB1),
            successors: vec![Handover {
                group: VIP.to_owned(),
                to: cluster.session(LB2),
                cause: ReleaseCause::Pinned,
            }],
        });
        assert_eq!(shown_holder(&mut heirs, &cluster, Some(token)), Some(LB2));
    }
}
