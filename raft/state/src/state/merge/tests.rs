//! Each test forks one log of lb1, lb2 and lb3, changes both copies, and merges one into the other.

use super::*;
use crate::command::{
    ClusterEpoch, ClusterId, ConfigDigest, GateId, InvitationId, NewMember, NewRevision,
    RealServerOverride, Role, SessionId, Trial,
};
use crate::pool::{Approval, ListedServer, PoolChange};
use crate::revision::RevisionStatus::{self, Confirmed, Lost};
use crate::state::Cluster;
use std::assert_matches;
use std::net::SocketAddr;
use std::time::Duration;

const LB2: NodeId = NodeId(2);
const LB3: NodeId = NodeId(3);
const LEADERSHIP: Leadership = Leadership { term: 1, node: LB2 };
const ENTRY: ListedServer = ListedServer {
    weight: None,
    priority: 0,
    approval: Approval([0; 16]),
};

#[derive(Clone)]
struct Log {
    state: State,
    index: u64,
}

fn member(name: &str, key: u8) -> NewMember {
    NewMember {
        name: name.to_owned(),
        role: Role::Director,
        rack: String::new(),
        address: ([192, 0, 2, 1], 7112).into(),
        key: [key; 32],
    }
}

fn server(port: u16) -> SocketAddr {
    SocketAddr::from(([10, 0, 5, 1], port))
}

impl Log {
    /// Each member's key consists of its ID.
    fn new() -> Self {
        let members = [1, 2, 3].map(|id| (NodeId(id.into()), member(&format!("lb{id}"), id)));
        let cluster = Cluster::new(ClusterId(1), String::new(), ClusterEpoch::FIRST);
        Self {
            state: State::from_members(cluster, members.into()),
            index: 0,
        }
    }

    /// Returns the log that a takeover begins at `first_token`.
    fn fork(&self, first_token: u64) -> Self {
        let epoch = ClusterEpoch {
            counter: 2,
            first_token,
        };
        Self {
            state: self.state.continued(epoch).unwrap(),
            index: first_token,
        }
    }

    fn try_apply(&mut self, command: &Command) -> Outcome {
        self.index += 1;
        self.state.apply(self.index, LEADERSHIP, command)
    }

    fn apply(&mut self, command: &Command) {
        let outcome = self.try_apply(command);
        assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
    }

    /// Merges `other` twice, as a retry would.
    fn merge(&mut self, other: &Self) {
        let commands = other.state.changes_missing_from(&self.state);
        for command in &commands {
            self.apply(command);
        }
        assert_eq!(other.state.changes_missing_from(&self.state), []);

        let merged = self.state.clone();
        for command in &commands {
            self.apply(command);
        }
        assert_eq!(self.state, merged);
    }

    fn drain(&mut self, node: NodeId, drained: bool) {
        self.apply(&Command::Drain { node, drained });
    }

    fn set_weight(&mut self, weight: u32) {
        self.apply(&Command::OverrideRealServer {
            service: "web".to_owned(),
            server: server(1),
            setting: Some(RealServerOverride::Weight(weight).into()),
        });
    }

    fn weight(&self) -> Option<RealServerOverride> {
        self.state.server_overrides.values().next()?.effective()
    }

    fn change_pool(&mut self, change: PoolChange) {
        let service = "web".to_owned();
        self.apply(&Command::ChangePool { service, change });
    }

    /// Starts the trial of a revision whose digest consists of `text`.
    fn start_trial(&mut self, text: u8) {
        let new = NewRevision {
            previous: self.state.revisions.last_number(),
            local: None,
            digest: ConfigDigest([text; 32]),
            author: String::new(),
            time: Duration::from_secs(self.index),
            trial: Trial::default(),
        };
        self.apply(&Command::StartTrial(new.into()));
    }

    fn end_trial(&mut self, failure: Option<&str>) {
        let (pending, _) = self.state.revisions.pending().unwrap();
        self.apply(&Command::EndTrial {
            revision: pending.number,
            failure: failure.map(str::to_owned),
        });
    }

    fn configure(&mut self, text: u8) {
        self.start_trial(text);
        self.end_trial(None);
    }

    fn current_text(&self) -> u8 {
        self.state.revisions.current().unwrap().digest.0[0]
    }

    /// The number, the text and the stage of each revision.
    fn history(&self) -> Vec<(u64, u8, RevisionStatus)> {
        let describe = |it: &Revision| (it.number, it.digest.0[0], it.status.clone());
        self.state.revisions.iter().map(describe).collect()
    }

    fn losses(&self) -> Vec<SettingId> {
        self.state.lost_settings().map(Setting::id).collect()
    }

    fn replace_key(&mut self, node: NodeId, key: u8) -> Outcome {
        let key = [key; 32];
        self.try_apply(&Command::ReplaceKey { node, key })
    }

    fn join(&mut self, name: &str, key: u8) {
        let id = InvitationId(self.index);
        self.apply(&Command::Invite {
            id,
            secret_hash: [0; 32],
            role: Role::Director,
            expires_at: Duration::MAX,
            count: 1,
            pins: None,
        });
        self.apply(&Command::Join {
            invitation: id,
            member: member(name, key),
            at: Duration::ZERO,
        });
    }
}

#[test]
fn stale_log_receives_every_change_without_a_warning() {
    let mut old = Log::new();
    old.configure(1);
    let mut stale = old.fork(1000);

    old.configure(2);
    old.drain(LB2, true);
    old.set_weight(5);
    old.change_pool(PoolChange::Add(server(2), ENTRY));
    let address = Some([10, 0, 0, 254].into());
    old.apply(&Command::SetTieBreaker { address });
    old.apply(&Command::AddSealedKey(vec![7]));
    stale.merge(&old);

    assert_eq!(stale.state.revisions, old.state.revisions);
    assert_eq!(stale.state.members, old.state.members);
    assert_eq!(stale.state.server_overrides, old.state.server_overrides);
    assert_eq!(stale.state.pools, old.state.pools);
    assert_eq!(stale.state.tie_breaker, address);
    assert_eq!(stale.state.sealed_keys, [[7]]);
    assert_eq!(stale.losses(), []);
}

#[test]
fn change_that_the_new_log_has_replaced_does_not_return() {
    let mut old = Log::new();
    old.drain(LB2, true);
    let mut new = old.fork(1000);
    new.drain(LB2, false);

    new.merge(&old);
    assert!(!new.state.is_drained(LB2));
    assert_eq!(new.losses(), []);
}

#[test]
fn undo_is_a_change() {
    let mut old = Log::new();
    old.drain(LB2, true);
    old.change_pool(PoolChange::Add(server(2), ENTRY));
    let mut stale = old.fork(1000);
    old.drain(LB2, false);
    old.change_pool(PoolChange::Reset);

    stale.merge(&old);
    assert!(!stale.state.is_drained(LB2));
    let pool = &stale.state.pools["web"];
    assert!(!pool.has_operator_changes() && pool.draining.contains_key(&server(2)));
}

#[test]
fn later_of_two_changes_wins_in_either_log_and_the_other_is_reported() {
    let common = Log::new();
    let mut earlier = common.fork(1000);
    let mut later = common.fork(2000);
    earlier.set_weight(1);
    later.set_weight(2);

    for (continued, ended) in [(&earlier, &later), (&later, &earlier)] {
        let mut log = continued.fork(3000);
        log.merge(ended);

        let id = SettingId::Overrides("web".to_owned());
        assert_eq!(log.weight(), Some(RealServerOverride::Weight(2)));
        assert!(log.state.lost_settings().eq([&earlier.state.setting(&id)]));

        // The warning outlasts a takeover, and ends with the operator's next change.
        let mut log = log.fork(4000);
        assert_eq!(log.losses(), [id]);
        log.set_weight(2);
        log.merge(ended);
        assert_eq!(log.losses(), []);
    }
}

#[test]
fn equal_changes_and_changes_of_different_settings_lose_nothing() {
    let mut old = Log::new();
    let mut new = old.fork(1000);
    old.set_weight(1);
    old.configure(1);
    old.drain(LB2, true);
    new.set_weight(1);
    new.configure(1);
    new.drain(LB3, true);

    new.merge(&old);
    assert!(new.state.is_drained(LB2) && new.state.is_drained(LB3));
    assert_eq!(new.losses(), []);
}

#[test]
fn lookup_and_rollback_move_no_position() {
    let mut old = Log::new();
    let mut stale = old.fork(1000);
    old.configure(1);
    old.change_pool(PoolChange::Add(server(2), ENTRY));

    stale.start_trial(9);
    stale.end_trial(Some("no holder"));
    stale.change_pool(PoolChange::Resolve {
        name: "app:80".to_owned(),
        servers: [(server(3), ENTRY)].into(),
    });

    stale.merge(&old);
    let pool = &stale.state.pools["web"];
    assert!(pool.is_listed(server(2)) && pool.is_listed(server(3)));
    assert_eq!(stale.current_text(), 1);
    assert_eq!(stale.losses(), []);
}

#[test]
fn lost_revision_stays_in_the_history() {
    let mut old = Log::new();
    old.configure(1);
    let mut new = old.fork(1000);
    old.configure(2);
    new.configure(3);

    let mut log = new.clone();
    log.merge(&old);
    assert_eq!(
        log.history(),
        [(1, 1, Confirmed), (2, 3, Confirmed), (3, 2, Lost)]
    );
    assert_eq!(log.losses(), [SettingId::Configuration]);

    let mut log = old.fork(2000);
    log.merge(&new);
    assert_eq!(
        log.history(),
        [(1, 1, Confirmed), (2, 2, Lost), (3, 3, Confirmed)]
    );
    assert_eq!(log.losses(), [SettingId::Configuration]);
}

#[test]
fn revision_that_a_takeover_interrupted_returns_if_it_was_confirmed() {
    let mut old = Log::new();
    old.start_trial(1);
    let mut stale = old.fork(1000);
    old.end_trial(None);

    stale.merge(&old);
    assert_eq!(stale.current_text(), 1);
}

#[test]
fn trial_ends_only_for_a_revision_that_wins() {
    let mut old = Log::new();
    let mut new = old.fork(1000);
    old.configure(1);

    let mut stale = new.clone();
    stale.start_trial(2);
    stale.merge(&old);
    assert_eq!(stale.current_text(), 1);

    new.configure(2);
    new.start_trial(3);
    new.merge(&old);
    new.end_trial(None);
    assert_eq!(new.current_text(), 3);
}

#[test]
fn rotated_key_stays_revoked_whichever_log_continues() {
    let mut rotated = Log::new();
    let stale = rotated.clone();
    rotated.replace_key(LB2, 20);
    rotated.replace_key(LB2, 21);

    for (continued, ended) in [(&stale, &rotated), (&rotated, &stale)] {
        let mut log = continued.fork(1000);
        log.merge(ended);

        for old_key in [2, 20] {
            assert_matches!(log.replace_key(LB2, old_key), Outcome::Refused(_));
        }
        assert_eq!(log.state.members[&LB2].key, [21; 32]);
    }
}

#[test]
fn older_rotation_does_not_undo_a_newer_one() {
    let mut old = Log::new();
    old.replace_key(LB2, 20);
    let mut new = old.fork(1000);
    new.replace_key(LB2, 21);
    old.replace_key(LB3, 30);

    new.merge(&old);
    assert_eq!(new.state.members[&LB2].key, [21; 32]);
    assert_eq!(new.state.members[&LB3].key, [30; 32]);
}

#[test]
fn revoked_key_does_not_return_even_if_the_other_log_has_it() {
    let mut own = Log::new().fork(1000);
    let mut other = Log::new();
    for (own_key, other_key) in [(20, 21), (21, 20)] {
        own.replace_key(LB2, own_key);
        other.replace_key(LB2, other_key);
    }

    own.merge(&other);
    assert_ne!(own.state.members[&LB2].key, [20; 32]);
}

#[test]
fn removal_applies_despite_a_rotation_in_either_log() {
    for rotates_before_removal in [false, true] {
        let mut old = Log::new();
        let mut stale = old.fork(1000);
        if rotates_before_removal {
            old.replace_key(LB3, 30);
        } else {
            stale.replace_key(LB3, 30);
        }
        old.apply(&Command::Remove { node: LB3 });

        stale.merge(&old);
        assert!(stale.state.was_removed(LB3));
    }
}

#[test]
fn removed_member_with_a_session_is_refused_until_that_ends() {
    let mut old = Log::new();
    let mut stale = old.fork(1000);
    old.apply(&Command::Remove { node: LB3 });
    stale.apply(&Command::OpenSession {
        node: LB3,
        incarnation: 0,
        attempt: 1,
        ttl: Duration::from_secs(1),
        promise: Duration::from_secs(1),
        gate: GateId(3),
        closed_gate: None,
    });
    let sid = SessionId(stale.index);

    stale.merge(&old);
    assert!(stale.state.is_being_removed(LB3));
    assert_matches!(stale.replace_key(LB3, 30), Outcome::Refused(_));

    let grants = Vec::new();
    stale.apply(&Command::CloseSession { sid, grants });
    assert!(stale.state.was_removed(LB3));
}

#[test]
fn different_nodes_with_one_id_do_not_affect_each_other() {
    for is_removed in [false, true] {
        let mut old = Log::new();
        let mut new = old.fork(1000);
        let node = NodeId(4);
        new.join("lb4", 41);
        old.join("lb4", 40);
        old.drain(node, true);
        if is_removed {
            old.apply(&Command::Remove { node });
        }

        let before = new.state.members.clone();
        new.merge(&old);
        assert_eq!(new.state.members, before);
    }
}

#[test]
fn restored_log_takes_revocations_and_later_changes_only() {
    let mut old = Log::new();
    let mut restored = old.fork(1000);
    restored.state.mark_as_restored();
    old.set_weight(1);
    old.replace_key(LB2, 20);

    restored.merge(&old);
    assert_eq!(restored.weight(), None);
    assert_eq!(restored.state.members[&LB2].key, [20; 32]);
    assert_eq!(restored.losses(), []);

    let mut later = old.fork(2000);
    later.drain(LB3, true);
    restored.merge(&later);
    assert!(restored.state.is_drained(LB3));
}

#[test]
fn restore_that_a_surviving_log_undoes_is_reported() {
    let mut old = Log::new();
    old.configure(1);
    old.drain(LB3, true);
    let mut restored = old.fork(1000);
    restored.state.mark_as_restored();
    old.configure(2);
    old.set_weight(1);

    let mut survivor = old.fork(2000);
    survivor.merge(&restored);
    assert_eq!(survivor.current_text(), 2);
    assert_eq!(
        survivor.losses(),
        [
            SettingId::Configuration,
            SettingId::Overrides("web".to_owned())
        ]
    );
}

#[test]
fn each_of_three_concurrent_changes_is_kept_or_reported() {
    let mut logs = [1000, 2000, 3000].map(|first_token| Log::new().fork(first_token));
    for (weight, log) in (1..).zip(&mut logs) {
        log.set_weight(weight);
    }

    let [first, second, mut last] = logs;
    last.merge(&first);
    last.merge(&second);
    assert_eq!(last.losses().len(), 2);
}

#[test]
fn lost_revision_outlasts_many_later_ones() {
    let mut old = Log::new();
    let mut new = old.fork(1000);
    old.configure(1);
    for text in 2..40 {
        new.configure(text);
    }

    let mut log = old.fork(2000);
    log.merge(&new);
    assert_eq!(log.history()[0], (1, 1, Lost));
}
