use super::line::{Line, lead};
use super::*;
use crate::net::lease::{DATAGRAM_LIMIT, Datagram, LeaseEndpoint, SendError};
use bytes::Bytes;
use tokio::sync::mpsc::Receiver;

const TIMING: ConnectionTiming = ConnectionTiming { idle_timeout: SLOW.idle_timeout, connect_timeout: Duration::from_secs(1), ..ConnectionTiming::LEASE };

fn node(paper: &Paper, id: u64) -> (LeaseEndpoint, Receiver<Datagram>) {
    let identity = paper.identities[&NodeId(id)].clone();
    let (plane, datagrams) = LeaseEndpoint::bind(paper.address(id), identity, 1, TIMING).unwrap();
    plane.set_peers(paper.members.clone());
    (plane, datagrams)
}

/// Answers each datagram with itself, on the connection that it came on.
async fn echo(plane: LeaseEndpoint, mut datagrams: Receiver<Datagram>) {
    while let Some(datagram) = datagrams.recv().await {
        plane.reply(&datagram.via, datagram.bytes).ok();
    }
}

#[tokio::test(flavor = "current_thread")]
async fn a_datagram_goes_there_and_its_reply_comes_back_on_the_same_connection() {
    let paper = Paper::new(20, 2);
    let ((one, mut answers), (two, asked)) = (node(&paper, 1), node(&paper, 2));
    until(one.connectivity(), "linked", all_linked).await;
    tokio::spawn(echo(two.clone(), asked));
    one.send(NodeId(2), Bytes::from_static(b"renew")).unwrap();
    let back = timeout(TIMEOUT, answers.recv()).await.unwrap().unwrap();
    assert_eq!((back.from, &back.bytes[..]), (NodeId(2), &b"renew"[..]));
    one.send(NodeId(2), vec![1; DATAGRAM_LIMIT].into()).unwrap();
    let back = timeout(TIMEOUT, answers.recv()).await.unwrap().unwrap();
    assert_eq!(back.bytes.len(), DATAGRAM_LIMIT);
    assert_eq!(one.send(NodeId(2), vec![1; DATAGRAM_LIMIT + 1].into()), Err(SendError::TooLong));
    assert_eq!(one.send(NodeId(3), Bytes::new()), Err(SendError::NotConnected));
    two.close().await;
    one.close().await;
}

#[tokio::test(flavor = "current_thread")]
async fn of_what_could_not_be_sent_yet_only_the_newest_is_kept() {
    let paper = Paper::new(21, 2);
    let ((one, _answers), (two, mut asked)) = (node(&paper, 1), node(&paper, 2));
    until(one.connectivity(), "linked", all_linked).await;
    // On one thread nothing is sent before this task waits.
    for number in 0..100u8 {
        one.send(NodeId(2), vec![number; 300].into()).unwrap();
    }
    let first = timeout(TIMEOUT, asked.recv()).await.unwrap().unwrap();
    assert_eq!(first.bytes[0], 99);
    assert!(timeout(Duration::from_millis(100), asked.recv()).await.is_err(), "and nothing else");
    two.close().await;
    one.close().await;
}

#[tokio::test(flavor = "current_thread")]
async fn strangers_and_other_lineages_are_not_heard() {
    let (paper, mut other) = (Paper::new(22, 2), Paper::new(22, 2));
    other.members = paper.members.clone();
    let (one, mut heard) = node(&paper, 1);
    let (stranger, _theirs) = node(&other, 2);
    let told = |reach: &BTreeMap<NodeId, PeerConnectivity>| reach[&NodeId(1)].last_error.is_some();
    until(stranger.connectivity(), "refused", told).await;
    assert_eq!(stranger.send(NodeId(1), Bytes::from_static(b"x")), Err(SendError::NotConnected));
    stranger.close().await;
    let mut late = Paper::new(22, 0);
    late.lineage.counter = 9;
    late.authority = paper.authority;
    late.identities = [(NodeId(2), late.identity(NodeId(2)))].into();
    late.members = paper.members.clone();
    late.members.get_mut(&NodeId(2)).unwrap().address = address();
    let (behind, _theirs) = node(&late, 2);
    let told = |reach: &BTreeMap<NodeId, PeerConnectivity>| {
        reach[&NodeId(1)].last_error.as_ref().is_some_and(|why| why.contains("another lineage"))
    };
    until(behind.connectivity(), "refused", told).await;
    assert!(heard.try_recv().is_err());
    behind.close().await;
    one.close().await;
}

#[tokio::test(flavor = "current_thread")]
async fn loss_and_delay_do_not_shrink_the_congestion_window() {
    let paper = Paper::new(23, 2);
    let (two, asked) = node(&paper, 2);
    tokio::spawn(echo(two.clone(), asked));
    // Node 1 sees node 2 behind the bad path.
    let bad = Line::new(Duration::from_millis(50), 30, u32::MAX);
    let identity = paper.identities[&NodeId(1)].clone();
    let (one, mut answers) = LeaseEndpoint::bind(paper.address(1), identity, 1, TIMING).unwrap();
    let mut members = paper.members.clone();
    members.get_mut(&NodeId(2)).unwrap().address = lead(paper.address(2), &bad, &bad).await;
    one.set_peers(members);
    let up = |reach: &BTreeMap<NodeId, PeerConnectivity>| reach[&NodeId(2)].outgoing.is_some();
    until(one.connectivity(), "linked over the bad path", up).await;
    let mut replies = 0;
    wait_until("datagrams are both lost and answered", async || {
        one.send(NodeId(2), vec![0; 400].into()).unwrap();
        while answers.try_recv().is_ok() {
            replies += 1;
        }
        let path = one.path_stats(NodeId(2)).unwrap();
        assert_eq!(path.cwnd, 1 << 20, "{path:?}");
        replies >= 20 && path.congestion_events >= 5
    })
    .await;
    one.close().await;
    two.close().await;
}

#[tokio::test(flavor = "current_thread")]
async fn clone_of_running_member_cannot_send() {
    let paper = Paper::new(42, 2);
    let ((one, _), (original, _)) = (node(&paper, 1), node(&paper, 2));
    until(one.connectivity(), "linked", all_linked).await;
    let (clone, _) = LeaseEndpoint::bind(address(), paper.identities[&NodeId(2)].clone(), 2, TIMING).unwrap();
    clone.set_peers(paper.members.clone());
    until(clone.connectivity(), "refused", |reach| {
        reach[&NodeId(1)].last_error.as_ref().is_some_and(|error| error.contains("is a clone"))
    })
    .await;
    assert_eq!(clone.send(NodeId(1), Bytes::new()), Err(SendError::NotConnected));
    for plane in [one, original, clone] {
        plane.close().await;
    }
}
