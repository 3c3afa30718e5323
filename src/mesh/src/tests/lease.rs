//! Datagrams on the lease endpoint.

use super::link::{EmulatedLink, start_proxy};
use super::*;
use crate::transport::{DATAGRAM_LIMIT, Datagram, MemberHandshake, SendError};
use bytes::Bytes;
use hamesh_state::log_choice::FollowedLog;
use tokio::sync::mpsc::Receiver;

fn timing() -> ConnectionTiming {
    ConnectionTiming {
        idle_timeout: TEST_TIMING.idle_timeout,
        connect_timeout: Duration::from_secs(1),
        ..ConnectionTiming::for_lease(Duration::from_secs(1))
    }
}

fn node(cluster: &TestCluster, id: u64) -> (LeaseEndpoint, Receiver<Datagram>) {
    let identity = cluster.identities[&NodeId(id)].clone();
    let (endpoint, datagrams) =
        LeaseEndpoint::bind(&cluster.address(id).into(), identity, 1, timing()).unwrap();
    endpoint.set_peers(cluster.members.clone());
    (endpoint, datagrams)
}

async fn echo(endpoint: LeaseEndpoint, mut datagrams: Receiver<Datagram>) {
    while let Some(datagram) = datagrams.recv().await {
        endpoint.reply(&datagram.via, datagram.bytes).ok();
    }
}

#[tokio::test(flavor = "current_thread")]
async fn datagram_and_reply_are_delivered() {
    let cluster = TestCluster::new(20, 2);
    let ((one, mut responses), (two, requests)) = (node(&cluster, 1), node(&cluster, 2));
    wait_for_peers(one.connectivity(), "connected", all_connected).await;
    tokio::spawn(echo(two.clone(), requests));
    one.send(NodeId(2), Bytes::from_static(b"renew")).unwrap();
    let reply = timeout(TIMEOUT, responses.recv()).await.unwrap().unwrap();
    assert_eq!((reply.from, &reply.bytes[..]), (NodeId(2), &b"renew"[..]));
    one.send(NodeId(2), vec![1; DATAGRAM_LIMIT].into()).unwrap();
    let reply = timeout(TIMEOUT, responses.recv()).await.unwrap().unwrap();
    assert_eq!(reply.bytes.len(), DATAGRAM_LIMIT);
    assert_eq!(
        one.send(NodeId(2), vec![1; DATAGRAM_LIMIT + 1].into()),
        Err(SendError::TooLong)
    );
    assert_eq!(
        one.send(NodeId(3), Bytes::new()),
        Err(SendError::NotConnected)
    );
    two.close().await;
    one.close().await;
}

#[tokio::test(flavor = "current_thread")]
async fn spaced_datagrams_share_their_acknowledgements() {
    const COUNT: u64 = 40;
    /// Longer than quinn's own limit for the delay of an acknowledgement.
    const SPACING: Duration = Duration::from_millis(40);

    let cluster = TestCluster::new(201, 2);
    let ((one, _responses), (two, mut requests)) = (node(&cluster, 1), node(&cluster, 2));
    wait_for_peers(one.connectivity(), "connected", all_connected).await;
    let count_acks = || one.stats(NodeId(2)).unwrap().frame_rx.acks;

    let before = count_acks();
    for _ in 0..COUNT {
        one.send(NodeId(2), Bytes::from_static(b"ping")).unwrap();
        timeout(TIMEOUT, requests.recv()).await.unwrap().unwrap();
        tokio::time::sleep(SPACING).await;
    }

    let acks = count_acks() - before;
    assert!((1..COUNT / 2).contains(&acks), "{acks} acknowledgements");
    two.close().await;
    one.close().await;
}

#[tokio::test(flavor = "current_thread")]
async fn accepting_side_keeps_an_idle_connection_alive() {
    let cluster = TestCluster::new(202, 2);
    let ((one, _), (two, _)) = (node(&cluster, 1), node(&cluster, 2));
    wait_for_peers(one.connectivity(), "connected", all_connected).await;
    let count_pings = || one.stats(NodeId(2)).unwrap().frame_rx.ping;

    let before = count_pings();
    wait_until("two keep-alives", async || count_pings() >= before + 2).await;
    two.close().await;
    one.close().await;
}

#[tokio::test(flavor = "current_thread")]
async fn new_datagram_displaces_unsent_ones() {
    let cluster = TestCluster::new(21, 2);
    let ((one, _responses), (two, mut requests)) = (node(&cluster, 1), node(&cluster, 2));
    wait_for_peers(one.connectivity(), "connected", all_connected).await;
    // On a single thread, nothing is sent until this task yields.
    for number in 0..100u8 {
        one.send(NodeId(2), vec![number; 300].into()).unwrap();
    }
    let first = timeout(TIMEOUT, requests.recv()).await.unwrap().unwrap();
    assert_eq!(first.bytes[0], 99);
    assert!(
        timeout(Duration::from_millis(100), requests.recv())
            .await
            .is_err(),
        "older datagrams were dropped"
    );
    two.close().await;
    one.close().await;
}

#[tokio::test(flavor = "current_thread")]
async fn other_cluster_and_other_epoch_are_refused() {
    let (cluster, mut other) = (TestCluster::new(22, 2), TestCluster::new(22, 2));
    other.members = cluster.members.clone();
    let (one, mut received) = node(&cluster, 1);
    let (outsider, _datagrams) = node(&other, 2);
    let is_refused =
        |peers: &BTreeMap<NodeId, PeerConnectivity>| peers[&NodeId(1)].last_error.is_some();
    wait_for_peers(outsider.connectivity(), "refused", is_refused).await;
    assert_eq!(
        outsider.send(NodeId(1), Bytes::from_static(b"x")),
        Err(SendError::NotConnected)
    );
    outsider.close().await;
    let mut other_epoch = TestCluster::new(22, 0);
    other_epoch.epoch.first_token = 9;
    other_epoch.authority = cluster.authority;
    other_epoch.identities = [(NodeId(2), other_epoch.identity(NodeId(2)))].into();
    other_epoch.members = cluster.members.clone();
    other_epoch.members.get_mut(&NodeId(2)).unwrap().address = address().into();
    let (other_epoch_node, _datagrams) = node(&other_epoch, 2);
    let is_refused = |peers: &BTreeMap<NodeId, PeerConnectivity>| {
        peers[&NodeId(1)]
            .last_error
            .as_ref()
            .is_some_and(|reason| reason.to_string().contains("were separated by"))
    };
    wait_for_peers(other_epoch_node.connectivity(), "refused", is_refused).await;
    assert!(received.try_recv().is_err());
    other_epoch_node.close().await;
    one.close().await;
}

#[tokio::test(flavor = "current_thread")]
async fn loss_and_delay_do_not_shrink_the_congestion_window() {
    let cluster = TestCluster::new(23, 2);
    let (two, requests) = node(&cluster, 2);
    tokio::spawn(echo(two.clone(), requests));
    // Node 1 reaches node 2 through a lossy link.
    let lossy = EmulatedLink::new(Duration::from_millis(50), 30, u32::MAX);
    let identity = cluster.identities[&NodeId(1)].clone();
    let (one, mut responses) =
        LeaseEndpoint::bind(&cluster.address(1).into(), identity, 1, timing()).unwrap();
    let mut members = cluster.members.clone();
    members.get_mut(&NodeId(2)).unwrap().address =
        start_proxy(cluster.address(2), &lossy, &lossy).await.into();
    one.set_peers(members);

    // Node 1 has a connection before node 2 ends its handshake. If losses make that handshake time
    // out, node 1 loses the connection and dials again.
    let mut replies = 0;
    wait_until("datagrams are both lost and answered", async || {
        if one.send(NodeId(2), vec![0; 400].into()) == Err(SendError::NotConnected) {
            return false;
        }
        while responses.try_recv().is_ok() {
            replies += 1;
        }

        let path = one.stats(NodeId(2)).unwrap().path;
        assert_eq!(path.cwnd, 1 << 20, "{path:?}");
        replies >= 20 && path.congestion_events >= 5
    })
    .await;
    one.close().await;
    two.close().await;
}

#[tokio::test(flavor = "current_thread")]
async fn clone_of_running_member_cannot_send() {
    let cluster = TestCluster::new(42, 2);
    let ((one, _), (original, _)) = (node(&cluster, 1), node(&cluster, 2));
    wait_for_peers(one.connectivity(), "connected", all_connected).await;
    let (clone, _) = LeaseEndpoint::bind(
        &address().into(),
        cluster.identities[&NodeId(2)].clone(),
        2,
        timing(),
    )
    .unwrap();
    clone.set_peers(cluster.members.clone());
    wait_for_peers(clone.connectivity(), "refused", |peers| {
        peers[&NodeId(1)]
            .last_error
            .as_ref()
            .is_some_and(|error| error.to_string().contains("is a clone"))
    })
    .await;
    assert_eq!(
        clone.send(NodeId(1), Bytes::new()),
        Err(SendError::NotConnected)
    );
    for endpoint in [one, original, clone] {
        endpoint.close().await;
    }
}

#[tokio::test(flavor = "current_thread")]
async fn refused_handshake_shows_the_other_log_to_both_members() {
    let cluster = TestCluster::new(203, 2);
    let bind = |id, epoch: ClusterEpoch| {
        let identity = cluster.identities[&NodeId(id)].clone();
        let address = cluster.address(id).into();
        let (endpoint, _) = LeaseEndpoint::bind(&address, identity, 1, timing()).unwrap();

        let origin = epoch.log_origin();
        let log = FollowedLog { origin, epoch };
        endpoint.set_log(log);
        let handshakes = endpoint.handshakes();
        (endpoint, log, handshakes)
    };
    let later_epoch = ClusterEpoch {
        counter: 2,
        first_token: 3,
    };
    let (one, first_log, mut handshakes_of_one) = bind(1, ClusterEpoch::FIRST);
    let (two, later_log, mut handshakes_of_two) = bind(2, later_epoch);

    // Only the first member reaches the other one's port.
    let mut members = cluster.members.clone();
    let mut closed_port = cluster.address(1);
    closed_port.set_port(closed_port.port() + 2);
    members.get_mut(&NodeId(1)).unwrap().address = closed_port.into();
    two.set_peers(members);
    one.set_peers(cluster.members.clone());

    for (handshakes, member, log) in [
        (&mut handshakes_of_one, NodeId(2), later_log),
        (&mut handshakes_of_two, NodeId(1), first_log),
    ] {
        let handshake = timeout(TIMEOUT, handshakes.recv()).await.unwrap();
        assert_eq!(handshake, Ok(MemberHandshake { member, log }));
    }
    two.close().await;
    one.close().await;
}
