//! Durability when the process is killed at a random time.

use super::{NoopObserver, SINGLE_NODE_TIMING, TestTransport, invite, start_on};
use crate::Raft;
use crate::store::{Store, wait_for_flush};
use hamesh_state::command::NodeId;
use hamesh_state::entry::{EntryPayload, Vote};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command as Process, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const DIR: &str = "HAMESH_RAFT_CRASH_DIR";
const RUNS: u64 = 30;

/// The process that [`run_and_kill`] starts. It proposes commands in a loop and prints each
/// acknowledgement.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn child() {
    let Ok(dir) = std::env::var(DIR) else { return };
    let store = Store::open(Path::new(&dir)).unwrap();
    store.save_incarnation(store.incarnation() + 1).unwrap();
    println!("\nincarnation {} 0", store.incarnation());
    let (me, first) = (NodeId(1), store.is_blank());
    let transport = Arc::new(TestTransport {
        me,
        network: Arc::default(),
    });
    let raft = Raft::start(
        me,
        store,
        SINGLE_NODE_TIMING,
        transport,
        Arc::new(NoopObserver),
    )
    .await
    .unwrap();
    if first {
        raft.bootstrap().await.unwrap();
    }
    let mut status = raft.status();
    let term = status
        .wait_for(|status| status.leading.is_some())
        .await
        .unwrap()
        .term;
    println!("term {term} 0");
    let next = Arc::new(AtomicU64::new(term << 32));
    for _ in 0..8 {
        let (raft, next) = (raft.clone(), next.clone());
        tokio::spawn(async move {
            loop {
                let id = next.fetch_add(1, Ordering::Relaxed);
                let index = raft.propose(invite(id)).await.unwrap().index;
                println!("entry {index} {id}");
            }
        });
    }
    // Exit even if the parent has died.
    tokio::time::sleep(Duration::from_secs(20)).await;
}

/// Kills the child `lifetime` after its first report. Returns its reports, each a keyword and two
/// numbers.
fn run_and_kill(dir: &Path, lifetime: Duration) -> Vec<(String, u64, u64)> {
    let mut child = Process::new(std::env::current_exe().unwrap())
        .args([
            "--exact",
            "tests::crash::child",
            "--nocapture",
            "--test-threads=1",
        ])
        .env(DIR, dir)
        .stdout(Stdio::piped())
        .stderr(Stdio::inherit())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let parse = |line: &str| {
        let mut words = line.split(' ');
        let (kind, first, second) = (
            words.next()?,
            words.next()?.parse().ok()?,
            words.next()?.parse().ok()?,
        );
        Some((kind.to_owned(), first, second))
    };
    let first = lines
        .by_ref()
        .find_map(|line| parse(&line.unwrap()))
        .expect("the child prints a report");
    let killer = std::thread::spawn(move || {
        std::thread::sleep(lifetime);
        child.kill().unwrap();
        child.wait().unwrap();
    });
    // The kill may have truncated the last line, so it is dropped.
    let mut reports = vec![first];
    reports.extend(lines.map_while(Result::ok).filter_map(|line| parse(&line)));
    killer.join().unwrap();
    reports.pop();
    reports
}

/// A crash can end a bootstrap after any of its writes, and before the first commit is stored.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_bootstrap_is_completed_after_restart() {
    let dir = tempfile::tempdir().unwrap();
    let network = Arc::default();
    let complete = Store::open(&dir.path().join("complete")).unwrap();
    let node = start_on(&network, 1, complete.clone(), SINGLE_NODE_TIMING).await;
    node.raft.bootstrap().await.unwrap();
    node.wait_until_leader().await;
    node.stop(&network).await;

    let log = complete.entries(..);
    for stored in 1..=log.len() {
        let store = Store::open(&dir.path().join(stored.to_string())).unwrap();
        let entries = log[..stored].to_vec();
        let vote = Vote {
            leadership: entries[stored - 1].leadership,
            committed: true,
        };
        store.append(entries, Box::new(drop)).unwrap();
        wait_for_flush(|done| store.save_vote(vote, done))
            .await
            .unwrap();

        let node = start_on(&network, 1, store, SINGLE_NODE_TIMING).await;
        node.wait_until_leader().await;
        node.raft.propose(invite(1)).await.unwrap();
        node.stop(&network).await;
    }
}

#[test]
#[ignore = "slow"]
fn acknowledged_entries_and_votes_survive_sigkill() {
    let dir = tempfile::tempdir().unwrap();
    let seed = std::time::SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap()
        .subsec_nanos();
    let mut entries = BTreeMap::new();
    let (mut vote, mut incarnation) = (None, 0);
    // A slow machine needs more runs to acknowledge enough entries.
    for run in 0..RUNS * 10 {
        if run >= RUNS && entries.len() > 100 {
            break;
        }
        let lifetime = Duration::from_micros((u64::from(seed) / (run + 1)) % 900_000);
        let mut term = 0;
        for (kind, first, second) in run_and_kill(dir.path(), lifetime) {
            match kind.as_str() {
                "incarnation" => incarnation = first,
                "term" => term = first,
                "entry" => assert_eq!(
                    entries.insert(first, second),
                    None,
                    "two entries at {first}"
                ),
                other => panic!("unexpected report {other}"),
            }
        }
        let store = Store::open(dir.path()).unwrap();
        assert!(
            store.incarnation() >= incarnation,
            "run {run}: the incarnation decreased"
        );
        let stored = store.vote();
        assert!(
            stored >= vote || vote.is_none(),
            "run {run}: {stored:?} after {vote:?}"
        );
        assert!(
            stored.map_or(0, |stored: Vote| stored.leadership.term) >= term,
            "run {run}: lost the vote of term {term}"
        );
        vote = stored;
        let first_index = store
            .log_bounds()
            .purged
            .map_or(0, |purged| purged.index + 1);
        let log = store.entries(..);
        for (index, id) in entries.range(first_index..) {
            let entry = log.iter().find(|entry| entry.index == *index);
            let expected = EntryPayload::Command(Arc::new(invite(*id)));
            assert_eq!(
                entry.map(|entry| &entry.payload),
                Some(&expected),
                "run {run}: entry {index} after {lifetime:?}"
            );
        }
        let snapshot = store
            .snapshot()
            .and_then(|snapshot| snapshot.last)
            .map_or(0, |last| last.index);
        assert!(
            first_index <= snapshot + 1,
            "run {run}: the log begins at {first_index}, the snapshot ends at {snapshot}"
        );
    }
    println!(
        "{} entries acknowledged, incarnation {incarnation}, vote {vote:?}",
        entries.len()
    );
    assert!(
        entries.len() > 100,
        "only {} entries were acknowledged",
        entries.len()
    );
}
