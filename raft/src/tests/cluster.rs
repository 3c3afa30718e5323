//! Replication, elections and membership changes in a cluster that runs in one process.

use super::*;
use crate::MAX_COMMAND;
use crate::{BootstrapError, MembershipChangeError, ProposeError, ServeError};
use hamesh_state::codec;
use hamesh_state::command::{Leadership, Outcome};
use hamesh_state::{LogFault, LogStatus};
use std::assert_matches;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proposal_is_appended_then_applied_on_all_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let (_network, members) = cluster(3, dir.path()).await;
    let leader = &members[0];
    let applied = leader.raft.propose(invite(1)).await.unwrap();
    assert_eq!(applied.outcome, Outcome::Done);
    for member in &members {
        let view = member
            .wait_for_view(|view| view.applied >= applied.index)
            .await;
        assert_eq!(view.membership.voter_sets, vec![ids(&[1, 2, 3])]);
        assert_eq!(view.membership, view.effective);
        assert_eq!(view.state, leader.raft.view().borrow().state);
        let events = member.recorder.events();
        let position_of =
            |predicate: &dyn Fn(&Event) -> bool| events.iter().position(predicate).unwrap();
        let appended = position_of(
            &|event| matches!(event, Event::Appended(e) if e.iter().any(|e| e.index == applied.index)),
        );
        let applied_at = position_of(
            &|event| matches!(event, Event::Applied(view) if view.applied >= applied.index),
        );
        assert!(appended < applied_at, "{events:?}");
        let mut flushes = events
            .iter()
            .enumerate()
            .filter(|(_, event)| matches!(event, Event::Flushed(i) if *i >= applied.index));
        assert!(
            flushes.all(|(flush, _)| appended < flush),
            "flushed before it was appended: {events:?}"
        );
        let entry = events.iter().find_map(|event| match event {
            Event::Appended(entries) => entries.iter().find(|entry| entry.index == applied.index),
            Event::Truncated(_) | Event::Flushed(_) | Event::Applied(_) => None,
        });
        assert_eq!(
            entry.unwrap().payload,
            EntryPayload::Command(Arc::new(invite(1)))
        );
    }
    let replication = leader
        .wait_for_replication(|r| r.matched.values().all(|index| *index >= applied.index))
        .await;
    assert_eq!(
        replication.matched.into_keys().collect::<BTreeSet<_>>(),
        ids(&[2, 3])
    );
    leader
        .wait_for_replication(|r| r.responsive == ids(&[2, 3]))
        .await;
    assert!(leader.raft.responded_within(NodeId(2), TIMEOUT));
    assert_matches!(
        leader.raft.bootstrap().await,
        Err(BootstrapError::AlreadyBootstrapped)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heartbeats_and_follower_loss_do_not_wake_leadership_watchers() {
    let dir = tempfile::tempdir().unwrap();
    let (network, members) = cluster(3, dir.path()).await;
    let leader = &members[0];
    let mut status = leader.raft.status();
    status.mark_unchanged();
    network.isolate(NodeId(3));
    leader
        .wait_for_replication(|r| r.responsive == ids(&[2]))
        .await;
    network.heal();
    leader
        .wait_for_replication(|r| r.responsive == ids(&[2, 3]))
        .await;
    // A busy machine can make a follower unresponsive, so wait for any period without a change.
    let mut replication = leader.raft.replication();
    let quiet = async {
        while timeout(TIMING.heartbeat * 5, replication.changed())
            .await
            .is_ok()
        {}
    };
    timeout(TIMEOUT, quiet)
        .await
        .expect("heartbeats do not change the replication status");
    assert!(!status.has_changed().unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voter_changes_use_joint_consensus_and_are_validated() {
    let dir = tempfile::tempdir().unwrap();
    let (_network, members) = cluster(3, dir.path()).await;
    let memberships: Vec<Membership> = members[0]
        .recorder
        .events()
        .into_iter()
        .flat_map(|event| match event {
            Event::Appended(entries) => entries,
            Event::Truncated(_) | Event::Flushed(_) | Event::Applied(_) => vec![],
        })
        .filter_map(|entry| match entry.payload {
            EntryPayload::Membership(membership) => Some(membership),
            EntryPayload::Blank | EntryPayload::Command(_) => None,
        })
        .collect();
    let voter_sets: Vec<_> = memberships
        .iter()
        .map(|membership| membership.voter_sets.clone())
        .collect();
    let (one, three) = (ids(&[1]), ids(&[1, 2, 3]));
    let joint = vec![one.clone(), three.clone()];
    assert_eq!(
        voter_sets,
        [
            vec![one.clone()],
            vec![one.clone()],
            vec![one],
            joint,
            vec![three]
        ]
    );
    assert_eq!(memberships[2].learners, ids(&[2, 3]));

    let stale = members[0]
        .raft
        .change_voters(ids(&[1]), &memberships[2])
        .await;
    assert_matches!(stale, Err(MembershipChangeError::Conflict));
    let current = members[0].raft.view().borrow().effective.clone();
    let unknown = members[0]
        .raft
        .change_voters(ids(&[1, 2, 9]), &current)
        .await;
    assert_matches!(unknown, Err(MembershipChangeError::Invalid(_)));
    let empty = members[0].raft.change_voters(ids(&[]), &current).await;
    assert_matches!(empty, Err(MembershipChangeError::Invalid(_)));
    members[0]
        .raft
        .change_voters(ids(&[1]), &current)
        .await
        .unwrap();
    let current = members[0].raft.view().borrow().effective.clone();
    assert_eq!(
        (current.voter_sets.clone(), current.learners.clone()),
        (vec![ids(&[1])], ids(&[2, 3])),
        "former voters are learners"
    );
    let voter = members[0].raft.remove_learner(NodeId(1), &current).await;
    assert_matches!(voter, Err(MembershipChangeError::Invalid(_)));
    members[0]
        .raft
        .remove_learner(NodeId(3), &current)
        .await
        .unwrap();
    assert_eq!(
        members[0].raft.view().borrow().membership.learners,
        ids(&[2])
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn next_leader_completes_interrupted_voter_change() {
    let dir = tempfile::tempdir().unwrap();
    let (network, mut members) = cluster(3, dir.path()).await;
    for id in [4, 5] {
        members.push(start(&network, id, dir.path()).await);
        members[0].raft.add_learner(NodeId(id)).await.unwrap();
    }
    let joint = vec![[1, 2, 3].into(), [1, 2, 3, 4, 5].into()];
    let joint = openraft::Membership::new_with_defaults(joint, []);
    members[0]
        .raft
        .openraft()
        .append_membership(joint, openraft::EntryPayload::Blank, [])
        .await
        .unwrap();
    members[1]
        .wait_for_view(|view| view.membership.voter_sets.len() == 2)
        .await;
    members.remove(0).stop(&network).await;
    let new = tokio::select! {
        new = members[0].wait_until_leader() => new, new = members[1].wait_until_leader() => new,
        new = members[2].wait_until_leader() => new, new = members[3].wait_until_leader() => new,
    };
    let leader = &members[usize::try_from(new.node.0 - 2).unwrap()].raft;
    let current = leader.view().borrow().effective.clone();
    assert_eq!(current.voter_sets, [ids(&[1, 2, 3]), ids(&[1, 2, 3, 4, 5])]);
    leader
        .change_voters(current.voter_sets[1].clone(), &current)
        .await
        .unwrap();
    assert_eq!(
        leader.view().borrow().membership.voter_sets,
        [ids(&[1, 2, 3, 4, 5])]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_catches_up_when_large_requests_time_out() {
    const LAG: u64 = 200;
    /// About five entries of 44 bytes.
    const MAX_REQUEST_SIZE: usize = 300;
    let dir = tempfile::tempdir().unwrap();
    let (network, members) = cluster(3, dir.path()).await;
    network.isolate(NodeId(3));
    let proposals = (1..=LAG).map(|id| members[0].raft.propose(invite(id)));
    let applied = futures_util::future::try_join_all(proposals).await.unwrap();
    *network.max_request_size.lock().unwrap() = Some(MAX_REQUEST_SIZE);
    network.heal();
    let last = applied.iter().map(|applied| applied.index).max().unwrap();
    members[2].wait_for_view(|view| view.applied >= last).await;
    // New proposals also commit under the size limit.
    members[0].raft.propose(invite(LAG + 1)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_leader_is_replaced_and_truncates_uncommitted_entries() {
    let dir = tempfile::tempdir().unwrap();
    let (network, members) = cluster(3, dir.path()).await;
    let old = members[0].wait_until_leader().await;
    network.isolate(NodeId(1));
    // The leader appends this before it detects the partition, but cannot commit it.
    let lost = tokio::spawn({
        let raft = members[0].raft.clone();
        async move { raft.propose(invite(666)).await }
    });
    let new = tokio::select! { new = members[1].wait_until_leader() => new, new = members[2].wait_until_leader() => new };
    assert!(new > old);
    let leader = &members[usize::try_from(new.node.0 - 1).unwrap()];
    let applied = leader.raft.propose_under(new, invite(2)).await.unwrap();
    // The old leader has detected the loss of its quorum, but not the new leader.
    let refused = members[0].raft.propose(invite(3)).await;
    assert_matches!(refused, Err(ProposeError::NoQuorum));
    network.heal();
    members[0]
        .wait_for_view(|view| view.applied >= applied.index)
        .await;
    let undecided = timeout(TIMEOUT, lost).await.unwrap().unwrap();
    assert_matches!(undecided, Err(ProposeError::LeadershipLost));
    assert!(
        members[0]
            .recorder
            .events()
            .iter()
            .any(|event| matches!(event, Event::Truncated(_)))
    );
    let state = leader.raft.view().borrow().state.clone();
    assert_eq!(members[0].raft.view().borrow().state, state);
    let follower = members[0].raft.propose(invite(4)).await;
    assert_matches!(follower, Err(ProposeError::NotLeader(Some(node))) if node == new.node);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proposal_under_old_leadership_fails_after_reelection() {
    let dir = tempfile::tempdir().unwrap();
    let (_network, members) = cluster(3, dir.path()).await;
    let first = members[0].wait_until_leader().await;
    members[0]
        .raft
        .propose_under(first, invite(1))
        .await
        .unwrap();
    for (from, to) in [(0, 1), (1, 0)] {
        let node = members[to].raft.me();
        members[from]
            .wait_for_replication(|r| r.matched.get(&node) == Some(&r.last_log_index))
            .await;
        members[from].raft.transfer_leadership(node).await.unwrap();
        members[to].wait_until_leader().await;
    }
    let second = members[0].wait_until_leader().await;
    assert!(second > first);
    let refused = members[0].raft.propose_under(first, invite(2)).await;
    assert_matches!(refused, Err(ProposeError::NotLeader(_)));
    let applied = members[0]
        .raft
        .propose_under(second, invite(3))
        .await
        .unwrap();
    let events = members[0].recorder.events();
    let leadership = events.iter().find_map(|event| match event {
        Event::Appended(entries) => entries
            .iter()
            .find(|entry| entry.index == applied.index)
            .map(|entry| entry.leadership),
        Event::Truncated(_) | Event::Flushed(_) | Event::Applied(_) => None,
    });
    assert_eq!(
        leadership,
        Some(second),
        "the entry has the requested leadership"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_follower_makes_progress() {
    let dir = tempfile::tempdir().unwrap();
    let (network, mut members) = cluster(1, dir.path()).await;
    *network.response_delay.lock().unwrap() = TIMING.heartbeat * 3;
    members.push(start(&network, 2, dir.path()).await);
    members[0].raft.add_learner(NodeId(2)).await.unwrap();
    for id in 0..5 {
        let last = members[0].raft.propose(invite(id)).await.unwrap();
        members[1]
            .wait_for_view(|view| view.applied >= last.index)
            .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_learner_receives_snapshot_then_entries() {
    let dir = tempfile::tempdir().unwrap();
    let (network, mut members) = cluster(1, dir.path()).await;
    let mut proposals = tokio::task::JoinSet::new();
    for id in 0..4200 {
        let raft = members[0].raft.clone();
        proposals.spawn(async move { raft.propose(invite(id)).await.unwrap().index });
    }
    let last = proposals.join_all().await.into_iter().max().unwrap();
    let wait = members[0].raft.openraft().wait(Some(TIMEOUT));
    wait.metrics(
        |metrics| {
            metrics
                .purged
                .is_some_and(|purged| purged.index > last - 2990)
        },
        "log purged",
    )
    .await
    .unwrap();
    members.push(start(&network, 2, dir.path()).await);
    let added = members[0].raft.add_learner(NodeId(2)).await.unwrap();
    let view = members[1]
        .wait_for_view(|view| view.applied >= added.index)
        .await;
    assert_eq!(view.state, members[0].raft.view().borrow().state);
    assert_eq!(view.membership, view.effective);
    let events = members[1].recorder.events();
    let appended: usize = events
        .iter()
        .map(|event| match event {
            Event::Appended(entries) => entries.len(),
            Event::Truncated(_) | Event::Flushed(_) | Event::Applied(_) => 0,
        })
        .sum();
    assert!(
        appended < 3000,
        "received {appended} entries instead of a snapshot"
    );
    let jump = events
        .iter()
        .position(|event| matches!(event, Event::Applied(view) if view.applied > 1000))
        .unwrap();
    let Event::Applied(jumped) = &events[jump] else {
        unreachable!()
    };
    assert!(
        events[..jump].contains(&Event::Flushed(jumped.applied)),
        "a snapshot is on disk when it is applied"
    );
    let more = members[0].raft.propose(invite(9999)).await.unwrap();
    assert!(more.index > last);
    members[1]
        .wait_for_view(|view| view.applied >= more.index)
        .await;

    // A restart restores the same state from the learner's disk.
    let learner = members.pop().unwrap();
    let before = learner.raft.view().borrow().clone();
    learner.stop(&network).await;
    let learner = start(&network, 2, dir.path()).await;
    let view = learner
        .wait_for_view(|view| view.applied >= before.applied)
        .await;
    assert_eq!(view.state, before.state);
    assert_eq!(view.membership, before.membership);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_reports_unapplied_entries_then_flush_then_state() {
    let dir = tempfile::tempdir().unwrap();
    let (network, mut members) = cluster(3, dir.path()).await;
    let done = members[0].raft.propose(invite(1)).await.unwrap();
    network.isolate(NodeId(1));
    let raft = members[0].raft.clone();
    let pending = tokio::spawn(async move { raft.propose(invite(2)).await });
    let recorder = members[0].recorder.clone();
    while !recorder.events().contains(&Event::Flushed(done.index + 1)) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    members.remove(0).stop(&network).await;
    assert_matches!(
        pending.await.unwrap(),
        Err(ProposeError::Stopped(_) | ProposeError::LeadershipLost)
    );

    network.isolate(NodeId(1)); // The restarted node must receive no new entries.
    let restarted = start(&network, 1, dir.path()).await;
    let events = restarted.recorder.events();
    let [
        Event::Appended(unapplied),
        Event::Flushed(flushed),
        Event::Applied(view),
        ..,
    ] = &events[..]
    else {
        panic!("{events:?}");
    };
    assert_eq!(
        unapplied.last().unwrap().payload,
        EntryPayload::Command(Arc::new(invite(2)))
    );
    assert_eq!(unapplied.first().unwrap().index, view.applied + 1);
    assert_eq!(
        (*flushed, unapplied.last().unwrap().index),
        (done.index + 1, done.index + 1)
    );
    assert!(
        view.applied >= done.index,
        "the next write saved the commit index"
    );
    assert_eq!(view.effective.voter_sets, vec![ids(&[1, 2, 3])]);
    assert_eq!(
        restarted.raft.status().borrow().leading,
        None,
        "a restart ends the leadership"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forged_or_malformed_request_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (network, members) = cluster(3, dir.path()).await;
    let victim = &members[2];
    victim
        .wait_for_view(|view| view.membership.voter_sets == vec![ids(&[1, 2, 3])])
        .await;
    network.isolate(NodeId(3)); // The leader must not change the victim's view.
    let before = victim.raft.view().borrow().clone();
    let vote = |term: u64, node: u64| {
        // The encoding of `Request::Vote`: variant 1, the candidate, an empty log, no transfer.
        let candidate = (
            Leadership {
                term,
                node: NodeId(node),
            },
            false,
        );
        codec::WIRE.encode(
            LEVELS.newest,
            &(1u32, candidate, Option::<u64>::None, false),
        )
    };
    let forged = victim.raft.serve(NodeId(2), vote(99, 1)).await;
    assert_matches!(
        forged,
        Err(ServeError::Refused {
            from: NodeId(2),
            ..
        })
    );
    for garbage in [vec![], vec![1], vec![2, 0], vec![1, 77], vec![1; 100]] {
        assert_matches!(
            victim.raft.serve(NodeId(1), garbage.clone()).await,
            Err(ServeError::Malformed(_)),
            "{garbage:?}"
        );
    }
    assert_eq!(*victim.raft.view().borrow(), before);
    // A vote request that names its real sender is accepted.
    assert!(victim.raft.serve(NodeId(1), vote(1, 1)).await.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_does_not_store_a_level_that_it_lacks() {
    let dir = tempfile::tempdir().unwrap();
    let (_network, members) = cluster(2, dir.path()).await;
    let next = LEVELS.newest + 1;
    let leadership = Leadership {
        term: 99,
        node: NodeId(1),
    };
    let (leader, raise) = (
        hamesh_state::entry::Vote {
            leadership,
            committed: true,
        },
        Command::RaiseFormatLevel(next),
    );
    let mut state = hamesh_state::state::State::default();
    state.apply(0, leadership, &raise);
    let entry = LogEntry {
        index: 0,
        leadership,
        payload: EntryPayload::Command(raise.into()),
    };
    let membership = members[0].raft.view().borrow().membership.clone();
    let snapshot = hamesh_state::entry::Snapshot {
        last: Some(entry.log_id()),
        membership,
        state: state.into(),
    };
    for request in [
        crate::RaftRequest::Append {
            leader,
            previous: None,
            entries: vec![entry],
            committed: None,
            acknowledged: None,
            is_idle: false,
        },
        crate::RaftRequest::Snapshot { leader, snapshot },
    ] {
        let result = members[1]
            .raft
            .serve(NodeId(1), codec::WIRE.encode(LEVELS.newest, &request))
            .await;
        assert_matches!(result, Err(ServeError::UnsupportedLevel(level)) if level == next);
    }
    assert_eq!(members[1].raft.stored_format_level(), codec::FIRST_LEVEL);
}

/// Upgrades the nodes to an incompatible version one by one, the leader last.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn mixed_format_versions_do_not_corrupt_log() {
    let dir = tempfile::tempdir().unwrap();
    let (network, members) = cluster(3, dir.path()).await;
    let foreign = [
        &[LEVELS.newest + 1][..],
        &codec::WIRE.encode(LEVELS.newest, &invite(7))[1..],
    ]
    .concat();
    let error = members[0].raft.serve(NodeId(2), foreign).await.unwrap_err();
    let expected = format!("wire format version {}, expected", LEVELS.newest + 1);
    assert!(error.to_string().contains(&expected), "{error}");

    network.other_version.lock().unwrap().insert(NodeId(3));
    for id in 10..20 {
        members[0].raft.propose(invite(id)).await.unwrap();
    }
    assert!(members[2].raft.view().borrow().applied < members[0].raft.view().borrow().applied);
    // The two upgraded nodes now form a quorum without the old leader.
    network.other_version.lock().unwrap().insert(NodeId(2));
    let is_leader = |member: &&TestNode| member.raft.status().borrow().leading.is_some();
    let elected = async {
        loop {
            match members[1..].iter().find(is_leader) {
                Some(next) => return next,
                None => tokio::time::sleep(TIMING.heartbeat).await,
            }
        }
    };
    let next = timeout(TIMEOUT, elected)
        .await
        .expect("the upgraded nodes elect a leader");
    let applied = next.raft.propose(invite(20)).await.unwrap();
    assert!(
        members[0].raft.view().borrow().applied < applied.index,
        "the old version must not apply the entry"
    );

    network.other_version.lock().unwrap().insert(NodeId(1));
    for member in &members {
        member.raft.reset_backoff(NodeId(1));
        let view = member
            .wait_for_view(|view| view.applied >= applied.index)
            .await;
        assert_eq!(
            view.state.invitations.len(),
            11,
            "each proposal is applied once"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_command_is_not_appended() {
    let dir = tempfile::tempdir().unwrap();
    let (_network, members) = cluster(1, dir.path()).await;
    let last = members[0].raft.replication().borrow().last_log_index;
    let long = Command::CloseSession {
        sid: hamesh_state::command::SessionId(1),
        grants: vec![("x".repeat(MAX_COMMAND), hamesh_state::command::SessionId(1))],
    };
    assert_matches!(members[0].raft.propose(long).await, Err(ProposeError::TooLong(length)) if length > MAX_COMMAND
    );
    assert_eq!(members[0].raft.replication().borrow().last_log_index, last);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn isolated_follower_rejoins_without_election() {
    let dir = tempfile::tempdir().unwrap();
    let (network, members) = cluster(3, dir.path()).await;
    let leadership = members[0].wait_until_leader().await;
    network.isolate(NodeId(3));
    tokio::time::sleep(3 * TIMING.election_max).await;
    network.heal();
    let applied = members[0]
        .raft
        .propose_under(leadership, invite(1))
        .await
        .unwrap();
    members[2]
        .wait_for_view(|view| view.applied >= applied.index)
        .await;
    assert_eq!(
        members[2].raft.status().borrow().term,
        leadership.term,
        "pre-vote keeps the term unchanged"
    );
    members[0]
        .raft
        .propose_under(leadership, invite(2))
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reverted_follower_abstains_until_it_has_replaced_its_log() {
    let dir = tempfile::tempdir().unwrap();
    let (network, mut members) = cluster(3, dir.path()).await;
    let file = dir.path().join("3").join(crate::store::FILE);
    members.pop().unwrap().stop(&network).await;
    let snapshot = std::fs::read(&file).unwrap();

    let follower = start(&network, 3, dir.path()).await;
    let leader = &members[0];
    let lost = leader.raft.propose(invite(1)).await.unwrap();
    leader
        .wait_for_replication(|replication| replication.matched[&NodeId(3)] >= lost.index)
        .await;
    follower.stop(&network).await;
    std::fs::write(&file, snapshot).unwrap();

    let reverted = start(&network, 3, dir.path()).await;
    let unusable = LogStatus::Unusable(LogFault::Reverted);
    reverted
        .wait_for_view(|view| view.log_status == unusable)
        .await;
    let candidate = hamesh_state::entry::Vote {
        leadership: Leadership {
            term: 99,
            node: NodeId(2),
        },
        committed: false,
    };
    let last = Some(hamesh_state::entry::LogId {
        leadership: candidate.leadership,
        index: 99,
    });
    let request = codec::WIRE.encode(
        LEVELS.newest,
        &crate::RaftRequest::Vote {
            candidate,
            last,
            transfer: true,
        },
    );
    assert_matches!(
        reverted.raft.serve(NodeId(2), request.clone()).await,
        Err(ServeError::Rejoining)
    );
    reverted.stop(&network).await;

    let effective = || leader.raft.view().borrow().effective.clone();
    leader
        .raft
        .change_voters(ids(&[1, 2]), &effective())
        .await
        .unwrap();
    leader
        .raft
        .remove_learner(NodeId(3), &effective())
        .await
        .unwrap();
    let index = leader.raft.propose(invite(2)).await.unwrap().index;

    let demoted = start(&network, 3, dir.path()).await;
    assert_eq!(demoted.raft.view().borrow().log_status, unusable);
    leader.raft.fetch_snapshot(NodeId(3)).await.unwrap_err();
    let snapshot = demoted.raft.fetch_snapshot(NodeId(1)).await.unwrap();
    assert_eq!(snapshot.last.unwrap().index, index);
    let leadership = leader.wait_until_leader().await;
    demoted
        .raft
        .replace_log(snapshot, leadership)
        .await
        .unwrap();
    demoted.stop(&network).await;

    let returned = start(&network, 3, dir.path()).await;
    let added = leader.raft.add_learner(NodeId(3)).await.unwrap();
    let view = returned
        .wait_for_view(|view| view.applied >= added.index)
        .await;
    assert_eq!(view.state, leader.raft.view().borrow().state);
    assert!(returned.raft.serve(NodeId(2), request).await.is_ok());
}
