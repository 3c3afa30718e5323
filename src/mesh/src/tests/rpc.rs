//! Admission, calls and reconnection on the mesh endpoint.

use super::*;
use crate::pki::identity::IdentityError;
use crate::pki::succession::MAX_ENDORSEMENTS;
use crate::transport::{CertifiedPeer, LocalLog, frame, handshake};
use hamesh_state::log_choice::Listing;
use std::assert_matches;
use tokio::runtime::Runtime;

const SECOND: Duration = Duration::from_secs(1);

fn start(cluster: &TestCluster, identity: Arc<Identity>, incarnation: u64) -> (Mesh, Arc<Echo>) {
    let echo = Arc::new(Echo::default());
    let listen = cluster.members[&identity.record.id].address.first().listen;
    let mesh = Mesh::bind(
        &listen.into(),
        identity,
        incarnation,
        TEST_TIMING,
        echo.clone(),
    )
    .unwrap();
    mesh.set_members(cluster.members.clone());
    (mesh, echo)
}

fn node(cluster: &TestCluster, id: u64) -> (Mesh, Arc<Echo>) {
    start(cluster, cluster.identities[&NodeId(id)].clone(), 1)
}

/// A child process of another test holds copies of this process's sockets between fork and exec.
async fn wait_until_unbound(address: SocketAddr) {
    let SocketAddr::V4(address) = address else {
        panic!("{address} is not IPv4")
    };
    // Testing with bind would create another socket for a child to inherit.
    let entry = format!(
        ": {:08X}:{:04X} ",
        u32::from_ne_bytes(address.ip().octets()),
        address.port()
    );
    wait_until("the port is free", async || {
        !std::fs::read_to_string("/proc/net/udp")
            .unwrap()
            .contains(&entry)
    })
    .await;
}

/// Connects `intruder` to node 1. Returns node 1's refusal and the intruder's error message.
async fn refusal(
    cluster: &TestCluster,
    intruder: Arc<Identity>,
    incarnation: u64,
    is_member: bool,
) -> (HandshakeRefusal, String) {
    let id = intruder.record.id;
    let (mesh, echo) = node(cluster, 1);
    let mut intruder_members = cluster.members.clone();
    intruder_members.insert(
        id,
        Peer {
            name: intruder.record.name.clone(),
            role: Role::Director,
            address: address().into(),
            key: intruder.credentials().key.hash(),
            incarnation: 0,
        },
    );
    let other_echo = Arc::new(Echo::default());
    let listen = intruder_members[&id].address.first().listen;
    let other = Mesh::bind(
        &listen.into(),
        intruder,
        incarnation,
        TEST_TIMING,
        other_echo.clone(),
    )
    .unwrap();
    other.set_members(intruder_members);
    let is_refused = |peers: &BTreeMap<NodeId, PeerConnectivity>| {
        let message = peers[&NodeId(1)].last_error.as_ref();
        message.is_some_and(|message| message.to_string().contains("refused by the peer"))
    };
    let peers = wait_for_peers(
        other.connectivity(),
        "the intruder receives the refusal",
        is_refused,
    )
    .await;
    let message = peers[&NodeId(1)].last_error.as_ref().unwrap().to_string();
    assert!(peers[&NodeId(1)].outgoing.is_none());
    let failed = other
        .call(NodeId(1), MessageKind::Raft, vec![1], TIMEOUT)
        .await;
    assert_matches!(failed, Err(CallError::NotConnected { .. }));
    other.send_message(NodeId(1), MessageKind::Gossip, vec![1]);
    let refused = mesh.refused().borrow()[&id].reason.clone();
    assert!(
        message.contains(&refused.to_string()),
        "both sides report the same reason: {message} / {refused}"
    );
    assert!(
        echo.received_nothing() && other_echo.received_nothing(),
        "no handler was called"
    );
    if is_member {
        let known = mesh.connectivity();
        let has_error =
            |peers: &BTreeMap<NodeId, PeerConnectivity>| peers[&id].last_error.is_some();
        wait_for_peers(known, "the error is reported for the member", has_error).await;
    }
    mesh.close().await;
    other.close().await;
    (refused, message)
}

#[tokio::test]
async fn three_members_exchange_calls_and_messages() {
    let cluster = TestCluster::new(1, 3);
    let nodes = [node(&cluster, 1), node(&cluster, 2), node(&cluster, 3)];
    for (mesh, _) in &nodes {
        let peers = wait_for_peers(mesh.connectivity(), "a full mesh", all_connected).await;
        assert_eq!(peers.len(), 2);
        for peers in peers.values() {
            assert_eq!(peers.last_error, None);
        }
    }
    for (from, (mesh, _)) in (1..).zip(&nodes) {
        for (to, (_, echo)) in (1..).zip(&nodes).filter(|(to, _)| *to != from) {
            let response = mesh
                .call(NodeId(to), MessageKind::Raft, b"hi".to_vec(), TIMEOUT)
                .await
                .unwrap();
            assert_eq!(response, b"hi");
            assert_eq!(
                echo.calls.lock().unwrap().last(),
                Some(&(NodeId(from), MessageKind::Raft, 2))
            );
            mesh.send_message(NodeId(to), MessageKind::Gossip, vec![9; 60_000]);
        }
    }
    for (_, echo) in &nodes {
        wait_until("both messages arrive", async || {
            echo.messages.lock().unwrap().len() == 2
        })
        .await;
    }
    let big = vec![7; 5 << 20];
    assert_eq!(
        nodes[0]
            .0
            .call(NodeId(2), MessageKind::Raft, big.clone(), TIMEOUT)
            .await
            .unwrap(),
        big
    );
    for (mesh, _) in nodes {
        mesh.close().await;
    }
}

#[tokio::test]
async fn failed_call_reports_cause() {
    let cluster = TestCluster::new(2, 3);
    let ((one, _), (two, echo)) = (node(&cluster, 1), node(&cluster, 2));
    let second = NodeId(2);
    wait_for_peers(one.connectivity(), "node 2 connected", |peers| {
        peers[&second].outgoing.is_some()
    })
    .await;
    let call = |to, kind, body: &[u8], deadline| one.call(to, kind, body.to_vec(), deadline);
    let remote = call(second, MessageKind::Request, b"fail", TIMEOUT)
        .await
        .unwrap_err();
    assert_matches!(&remote, CallError::Remote(reason) if reason == "no such thing",
        "{remote}"
    );
    // A call that times out may never reach the service, so the counts below exclude its kind.
    let received = || {
        echo.calls
            .lock()
            .unwrap()
            .iter()
            .filter(|(_, kind, _)| *kind != MessageKind::Raft)
            .count()
    };
    let late = call(second, MessageKind::Raft, b"sleep", SECOND / 10)
        .await
        .unwrap_err();
    assert_matches!(late, CallError::Timeout { .. }, "{late}");
    let long = call(
        second,
        MessageKind::Gossip,
        &vec![0; MessageKind::Gossip.limit() + 1],
        TIMEOUT,
    )
    .await
    .unwrap_err();
    assert_matches!(long, CallError::TooLong { .. }, "{long}");
    assert_eq!(received(), 1);
    wait_for_peers(one.connectivity(), "an error for node 3", |peers| {
        peers[&NodeId(3)].last_error.is_some()
    })
    .await;
    let absent = call(NodeId(3), MessageKind::Request, b"", TIMEOUT)
        .await
        .unwrap_err()
        .to_string();
    assert!(absent.starts_with("lb3 is not connected (127."), "{absent}");
    let outsider = call(NodeId(9), MessageKind::Request, b"", TIMEOUT)
        .await
        .unwrap_err()
        .to_string();
    assert_eq!(outsider, "an unknown node is not connected");
    let waiting = call(second, MessageKind::Request, b"sleep", TIMEOUT);
    let stopping = async {
        wait_until("the call arrives", async || received() == 2).await;
        two.close().await;
    };
    let (lost, ()) = tokio::join!(waiting, stopping);
    let lost = lost.unwrap_err().to_string();
    assert!(lost.contains("this node is stopping"), "{lost}");
    one.close().await;
}

#[tokio::test]
async fn failure_names_the_process_at_the_address_of_a_member() {
    let cluster = TestCluster::new(30, 5);
    let (one, _) = node(&cluster, 1);

    // Nothing listens at the address of node 2. Node 5 has that of node 3, and a node of another
    // cluster has that of node 4.
    let bind = |address: SocketAddr, identity| {
        let handler = Arc::new(Echo::default());
        Mesh::bind(&address.into(), identity, 1, TEST_TIMING, handler).unwrap()
    };
    let member = bind(cluster.address(3), cluster.identities[&NodeId(5)].clone());
    let other_cluster = TestCluster::new(31, 1);
    let outsider = bind(cluster.address(4), other_cluster.identity(NodeId(1)));

    // Node 5 also runs at an unregistered address, and connects from there.
    let elsewhere = SocketAddr::from(([127, 0, 0, 1], 0));
    let moved = bind(elsewhere, cluster.identities[&NodeId(5)].clone());
    moved.set_members(cluster.members.clone());

    let has_causes = |peers: &BTreeMap<NodeId, PeerConnectivity>| {
        let cause = |node| Some(&peers[&NodeId(node)].last_error.as_ref()?.cause);
        cause(2) == Some(&FailureCause::PortClosed)
            && cause(3) == Some(&FailureCause::OtherMember)
            && cause(4) == Some(&FailureCause::OtherCluster)
            && matches!(cause(5), Some(FailureCause::Moved(_)))
    };
    wait_for_peers(one.connectivity(), "all causes", has_causes).await;

    for mesh in [one, member, outsider, moved] {
        mesh.close().await;
    }
}

#[tokio::test]
async fn another_cluster_with_the_same_names_is_refused() {
    let (cluster, mut other) = (TestCluster::new(3, 2), TestCluster::new(3, 2));
    other.members = cluster.members.clone();
    let (mesh, echo) = node(&cluster, 1);
    let (outsider, other_echo) = node(&other, 2);
    wait_for_peers(
        outsider.connectivity(),
        "TLS rejects the certificate",
        |peers| {
            peers[&NodeId(1)]
                .last_error
                .as_ref()
                .is_some_and(|failure| failure.cause == FailureCause::OtherCa)
        },
    )
    .await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert!(echo.received_nothing() && other_echo.received_nothing());
    assert!(
        outsider.connectivity().borrow()[&NodeId(1)]
            .outgoing
            .is_none()
    );
    assert!(mesh.connectivity().borrow()[&NodeId(2)].incoming.is_none());
    mesh.close().await;
    outsider.close().await;
}

#[tokio::test]
async fn epoch_mismatch_is_reported_on_both_sides() {
    let cluster = TestCluster::new(4, 2);
    let own = &cluster.identities[&NodeId(2)];
    let record = own.record.in_new_log(ClusterEpoch {
        counter: 2,
        first_token: 3,
    });
    let found = LocalLog::new(&record).summary;
    let (reason, message) = refusal(
        &cluster,
        Arc::new(Identity::new(
            record,
            Credentials::clone(&own.credentials()),
        )),
        1,
        true,
    )
    .await;
    let expected = LocalLog::new(&own.record).summary;
    assert_eq!(
        reason,
        HandshakeRefusal::OtherLog {
            expected,
            found,
            listing: Listing::Member
        }
    );
    assert!(message.contains("were separated by"), "{message}");
}

#[tokio::test]
async fn stale_incarnation_is_refused() {
    let mut cluster = TestCluster::new(5, 2);
    cluster.members.get_mut(&NodeId(2)).unwrap().incarnation = 7;
    let (reason, _) = refusal(&cluster, cluster.identities[&NodeId(2)].clone(), 6, true).await;
    assert_eq!(
        reason,
        HandshakeRefusal::Stale {
            node: "lb2".into(),
            found: 6,
            known: 7
        }
    );
}

#[tokio::test]
async fn valid_certificate_without_registered_key_is_refused() {
    let cluster = TestCluster::new(6, 2);
    let (reason, _) = refusal(&cluster, cluster.identity(NodeId(9)), 1, false).await;
    assert_eq!(reason, HandshakeRefusal::Unknown);
    let cluster = TestCluster::new(6, 2);
    let (reason, _) = refusal(&cluster, cluster.identity(NodeId(2)), 1, true).await;
    assert_eq!(
        reason,
        HandshakeRefusal::KeyMismatch("lb2".into()),
        "the right name with another key"
    );
}

#[tokio::test]
async fn rotated_key_is_accepted_by_outdated_peer_and_old_key_is_refused() {
    let mut cluster = TestCluster::new(40, 2);
    let (rotated, dir) = (
        cluster.identities[&NodeId(2)].clone(),
        tempfile::tempdir().unwrap(),
    );
    let stolen = Arc::new(Identity::new(
        rotated.record.clone(),
        Credentials::clone(&rotated.credentials()),
    ));
    // More rotations would discard the endorsement by the registered key.
    for _ in 0..MAX_ENDORSEMENTS {
        let next = cluster.identity(NodeId(2)).credentials();
        let replace = |credentials: &mut Credentials| {
            credentials.replace_key(next.key.clone(), next.certificate.clone())
        };
        rotated
            .update(dir.path(), |credentials| {
                replace(credentials).map_err(IdentityError::from)
            })
            .unwrap();
    }
    let ((one, _), (two, _)) = (node(&cluster, 1), node(&cluster, 2));
    wait_for_peers(one.connectivity(), "connected", all_connected).await;
    let key = rotated.credentials().key.hash();
    assert_eq!(
        one.certified(NodeId(2)),
        Some(CertifiedPeer {
            role: Role::Director,
            key
        })
    );
    one.close().await;
    two.close().await;

    cluster.members.get_mut(&NodeId(1)).unwrap().address = address().into();
    cluster.members.get_mut(&NodeId(2)).unwrap().key = key;
    assert_eq!(
        refusal(&cluster, stolen, 1, true).await.0,
        HandshakeRefusal::KeyMismatch("lb2".into())
    );
}

#[tokio::test]
async fn removed_member_is_disconnected() {
    let mut cluster = TestCluster::new(7, 2);
    let ((one, _), (two, _)) = (node(&cluster, 1), node(&cluster, 2));
    wait_for_peers(one.connectivity(), "connected", all_connected).await;
    wait_for_peers(two.connectivity(), "connected", all_connected).await;
    cluster.members.remove(&NodeId(2));
    one.set_members(cluster.members.clone());
    assert!(one.connectivity().borrow().is_empty());
    let disconnected =
        |peers: &BTreeMap<NodeId, PeerConnectivity>| peers[&NodeId(1)].outgoing.is_none();
    wait_for_peers(two.connectivity(), "disconnected", disconnected).await;
    let has_reason = |peers: &BTreeMap<NodeId, PeerConnectivity>| {
        peers[&NodeId(1)]
            .last_error
            .as_ref()
            .is_some_and(|reason| reason.to_string().contains("the node is not a member"))
    };
    wait_for_peers(two.connectivity(), "the reason is reported", has_reason).await;
    one.close().await;
    two.close().await;
}

#[tokio::test]
async fn revoked_key_of_removed_member_confirms_its_removal() {
    let mut cluster = TestCluster::new(7, 2);
    let (one, _) = node(&cluster, 1);
    let (two, _) = node(&cluster, 2);
    wait_for_peers(two.connectivity(), "connected", all_connected).await;

    let removed = cluster.members.remove(&NodeId(2)).unwrap();
    one.set_log(LocalLog {
        last_node: NodeId(2),
        ..LocalLog::new(&cluster.identities[&NodeId(1)].record)
    });
    one.set_removed_keys([removed.key].into());
    one.set_members(cluster.members.clone());

    timeout(TIMEOUT, two.refused_as_non_member()).await.unwrap();
    let refusal = two.refused_by().borrow()[&NodeId(1)].reason.clone();
    assert_matches!(refusal, HandshakeRefusal::RevokedKey(_));
    one.close().await;
    two.close().await;
}

#[tokio::test]
async fn format_version_mismatch_is_reported() {
    let cluster = TestCluster::new(19, 2);
    let (mesh, echo) = node(&cluster, 1);
    let member = connect_raw(&cluster).await;
    let (mut send, _recv) = member.open_bi().await.unwrap();
    frame::write(&mut send, 1, &[hamesh_state::codec::FIRST_LEVEL + 1, 0, 0])
        .await
        .unwrap();
    let message = quic::describe(&timeout(TIMEOUT, member.closed()).await.unwrap());
    let expected = format!(
        "format version {}, expected",
        hamesh_state::codec::FIRST_LEVEL + 1
    );
    assert!(message.contains(&expected), "{message}");
    let has_error = |peers: &BTreeMap<NodeId, PeerConnectivity>| {
        peers[&NodeId(2)]
            .last_error
            .as_ref()
            .is_some_and(|reason| reason.to_string().contains(&expected))
    };
    wait_for_peers(
        mesh.connectivity(),
        "the error is reported for the member",
        has_error,
    )
    .await;
    assert!(echo.received_nothing());
    mesh.close().await;
}

/// Connects to node 1 with node 2's certificate, without the membership handshake.
async fn connect_raw(cluster: &TestCluster) -> quinn::Connection {
    let transport = Arc::new(quic::transport_config(&TEST_TIMING).unwrap());
    let client = tls::client(&cluster.identities[&NodeId(2)], tls::ALPN_MEMBER, transport).unwrap();
    let endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let name = authority::node_name(NodeId(1), cluster.id);
    endpoint
        .connect_with(client, cluster.address(1), &name)
        .unwrap()
        .await
        .unwrap()
}

#[tokio::test]
async fn client_without_certificate_can_only_join() {
    let cluster = TestCluster::new(8, 1);
    let (mesh, echo) = node(&cluster, 1);
    let transport = || Arc::new(quic::transport_config(&TEST_TIMING).unwrap());
    let pin = cluster.members[&NodeId(1)].key;
    let endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    for alpn in [tls::ALPN_MEMBER, tls::ALPN_JOIN] {
        let client = tls::pinned_client(vec![pin], alpn, transport()).unwrap();
        let dialed = endpoint
            .connect_with(client, cluster.address(1), "any.hamesh.internal")
            .unwrap()
            .await
            .unwrap();
        let frame = |kind: u8, body: &[u8]| {
            [&[kind, 0, 0, 0, u8::try_from(body.len()).unwrap()], body].concat()
        };
        // A Raft call from an unauthenticated client.
        let (mut send, mut recv) = dialed.open_bi().await.unwrap();
        send.write_all(&frame(MessageKind::Raft.byte(), b"vote for me"))
            .await
            .ok();
        send.finish().ok();
        assert!(recv.read_to_end(64).await.is_err());
        let closed = timeout(TIMEOUT, dialed.closed()).await.unwrap().to_string();
        assert!(
            closed.contains("certificate") || closed.contains("kind 16"),
            "{closed}"
        );
        assert!(echo.received_nothing(), "{}", String::from_utf8_lossy(alpn));
    }
    let client = tls::pinned_client(vec![pin], tls::ALPN_JOIN, transport()).unwrap();
    let dialed = endpoint
        .connect_with(client, cluster.address(1), "any.hamesh.internal")
        .unwrap()
        .await
        .unwrap();
    let (mut send, mut recv) = dialed.open_bi().await.unwrap();
    send.write_all(&[32, 0, 0, 0, 2, b'm', b'e']).await.unwrap();
    assert_eq!(
        recv.read_to_end(64).await.unwrap(),
        [&[32, 0, 0, 0, 6], b"answer".as_slice()].concat()
    );
    assert_eq!(*echo.joins.lock().unwrap(), [b"me".to_vec()]);
    assert!(echo.calls.lock().unwrap().is_empty());
    mesh.close().await;
}

#[tokio::test]
async fn oversized_or_unknown_frame_is_rejected_by_header() {
    let cluster = TestCluster::new(9, 2);
    let (mesh, echo) = node(&cluster, 1);
    let member = connect_raw(&cluster).await;
    let hello = handshake::Hello {
        levels: hamesh_state::codec::LEVELS,
        cluster: cluster.id,
        log: LocalLog::new(&cluster.identities[&NodeId(1)].record).summary,
        log_fault: None,
        voters: None,
        node: NodeId(2),
        incarnation: 1,
    };
    handshake::initiate(&member, &hello, |_| Ok(()))
        .await
        .unwrap();
    for (header, reason) in [
        (
            [MessageKind::Gossip.byte(), 0, 1, 0, 1],
            "message of 65537 bytes exceeds the limit of 65536",
        ),
        (
            [MessageKind::Raft.byte(), 255, 255, 255, 255],
            "message of 4294967295 bytes exceeds the limit of 67108864",
        ),
        ([99, 0, 0, 0, 1], "unexpected message kind 99"),
    ] {
        let (mut send, mut recv) = member.open_bi().await.unwrap();
        send.write_all(&header).await.unwrap();
        let response = timeout(TIMEOUT, recv.read_to_end(200))
            .await
            .unwrap()
            .unwrap();
        assert_eq!(response[0], 1, "failed");
        assert_eq!(String::from_utf8_lossy(&response[5..]), reason);
        assert!(
            send.stopped().await.unwrap().is_some(),
            "the stream is stopped"
        );
    }
    let mut one_way = member.open_uni().await.unwrap();
    one_way
        .write_all(&[MessageKind::Gossip.byte(), 0, 1, 0, 1])
        .await
        .unwrap();
    assert!(one_way.stopped().await.unwrap().is_some());
    assert!(echo.received_nothing());
    assert!(
        member.close_reason().is_none(),
        "one bad message does not end a member's connection"
    );
    mesh.close().await;
}

#[test]
fn restarted_peer_reconnects_before_idle_timeout() {
    let cluster = TestCluster::new(10, 2);
    let (runtime, peer_runtime) = (Runtime::new().unwrap(), Runtime::new().unwrap());
    let bind = |id: u64, incarnation| {
        let echo = Arc::new(Echo::default());
        let identity = cluster.identities[&NodeId(id)].clone();
        let mesh = Mesh::bind(
            &cluster.address(id).into(),
            identity,
            incarnation,
            TEST_TIMING,
            echo,
        )
        .unwrap();
        mesh.set_members(cluster.members.clone());
        mesh
    };
    let one = runtime.block_on(async { bind(1, 1) });
    let two = peer_runtime.block_on(async { bind(2, 1) });
    runtime.block_on(wait_for_peers(
        one.connectivity(),
        "connected",
        all_connected,
    ));
    // Like SIGKILL, this sends no close packet.
    drop(two);
    peer_runtime.shutdown_timeout(TIMEOUT);
    runtime.block_on(wait_until_unbound(cluster.address(2)));
    let restarted_runtime = Runtime::new().unwrap();
    let two = restarted_runtime.block_on(async { bind(2, 2) });
    let new = |peers: &BTreeMap<NodeId, PeerConnectivity>| {
        peers[&NodeId(2)]
            .outgoing
            .is_some_and(|link| link.incarnation == 2)
    };
    runtime.block_on(wait_for_peers(
        one.connectivity(),
        "the second incarnation",
        new,
    ));
    assert_eq!(
        runtime
            .block_on(one.call(NodeId(2), MessageKind::Raft, b"hi".to_vec(), TIMEOUT))
            .unwrap(),
        b"hi"
    );
    restarted_runtime.block_on(two.close());
    runtime.block_on(one.close());
}

#[test]
fn restarted_peer_sends_stateless_reset() {
    let cluster = TestCluster::new(11, 2);
    let (runtime, peer_runtime) = (Runtime::new().unwrap(), Runtime::new().unwrap());
    let bind = |id: u64, incarnation, members| {
        let identity = cluster.identities[&NodeId(id)].clone();
        let mesh = Mesh::bind(
            &cluster.address(id).into(),
            identity,
            incarnation,
            TEST_TIMING,
            Arc::new(Echo::default()),
        )
        .unwrap();
        mesh.set_members(members);
        mesh
    };
    let one = runtime.block_on(async { bind(1, 1, cluster.members.clone()) });
    let two = peer_runtime.block_on(async { bind(2, 1, cluster.members.clone()) });
    runtime.block_on(wait_for_peers(
        one.connectivity(),
        "connected",
        all_connected,
    ));
    drop(two);
    peer_runtime.shutdown_timeout(TIMEOUT);
    runtime.block_on(wait_until_unbound(cluster.address(2)));
    let restarted_runtime = Runtime::new().unwrap();
    let two = restarted_runtime.block_on(async { bind(2, 2, BTreeMap::new()) });
    let reset = |peers: &BTreeMap<NodeId, PeerConnectivity>| {
        peers[&NodeId(2)].outgoing.is_none() && peers[&NodeId(2)].last_error.is_some()
    };
    runtime.block_on(wait_for_peers(one.connectivity(), "reset", reset));
    restarted_runtime.block_on(two.close());
    runtime.block_on(one.close());
}

#[tokio::test]
async fn name_constraint_is_enforced() {
    let cluster = TestCluster::new(12, 2);
    let (mesh, echo) = node(&cluster, 1);
    let ca = cluster.authority.certificate().clone();
    let elsewhere = Authority::restore(
        ClusterId(99 << 64),
        ca,
        cluster
            .authority
            .export_key(Role::Director)
            .unwrap()
            .import()
            .unwrap(),
    )
    .unwrap();
    let own = &cluster.identities[&NodeId(2)];
    let certificate = elsewhere
        .sign_own(&own.credentials().key, NodeId(2), Role::Director)
        .unwrap();
    let identity = Identity::new(
        own.record.clone(),
        Credentials {
            certificate,
            ..Credentials::clone(&own.credentials())
        },
    );
    let (other, _) = start(&cluster, Arc::new(identity), 1);
    let refused = |peers: &BTreeMap<NodeId, PeerConnectivity>| {
        peers[&NodeId(1)]
            .last_error
            .as_ref()
            .is_some_and(|reason| reason.to_string().contains("certificate"))
    };
    let peers = wait_for_peers(other.connectivity(), "refused", refused).await;
    println!("{:?}", peers[&NodeId(1)].last_error);
    assert!(echo.received_nothing() && mesh.connectivity().borrow()[&NodeId(2)].incoming.is_none());
    mesh.close().await;
    other.close().await;
}

#[tokio::test]
async fn member_reconnects_after_address_change() {
    let mut cluster = TestCluster::new(13, 2);
    let ((one, _), (two, _)) = (node(&cluster, 1), node(&cluster, 2));
    wait_for_peers(one.connectivity(), "connected", all_connected).await;
    two.close().await;
    cluster.members.get_mut(&NodeId(2)).unwrap().address = address().into();
    let (moved, _) = start(&cluster, cluster.identities[&NodeId(2)].clone(), 2);
    one.set_members(cluster.members.clone());
    wait_for_peers(one.connectivity(), "connected again", |peers| {
        all_connected(peers)
            && peers[&NodeId(2)]
                .outgoing
                .is_some_and(|link| link.incarnation == 2)
    })
    .await;
    assert_eq!(
        one.call(NodeId(2), MessageKind::Request, b"hi".to_vec(), TIMEOUT)
            .await
            .unwrap(),
        b"hi"
    );
    one.close().await;
    moved.close().await;
}

#[tokio::test]
async fn idle_non_member_is_disconnected() {
    let cluster = TestCluster::new(14, 1);
    let (mesh, echo) = node(&cluster, 1);
    let pin = cluster.members[&NodeId(1)].key;
    let client = tls::pinned_client(
        vec![pin],
        tls::ALPN_JOIN,
        Arc::new(quic::transport_config(&TEST_TIMING).unwrap()),
    )
    .unwrap();
    let endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let dialed = endpoint
        .connect_with(client, cluster.address(1), "any.hamesh.internal")
        .unwrap()
        .await
        .unwrap();
    let closed = timeout(TIMEOUT, dialed.closed()).await.unwrap().to_string();
    assert!(closed.contains("no join request in time"), "{closed}");
    assert!(echo.received_nothing());
    mesh.close().await;
}

#[tokio::test]
async fn stalled_handshakes_do_not_block_members() {
    let cluster = TestCluster::new(15, 3);
    // No incoming handshake times out during the test, so the member can only use a reserved slot.
    let (timing, echo) = (
        ConnectionTiming {
            connect_timeout: TIMEOUT * 3,
            ..TEST_TIMING
        },
        Arc::new(Echo::default()),
    );
    let mesh = Mesh::bind(
        &cluster.address(1).into(),
        cluster.identities[&NodeId(1)].clone(),
        1,
        timing,
        echo.clone(),
    )
    .unwrap();
    mesh.set_members(cluster.members.clone());
    // 64 clients from a non-member address connect and never send a hello.
    let client = tls::client(
        &cluster.identities[&NodeId(2)],
        tls::ALPN_MEMBER,
        Arc::new(quic::transport_config(&TEST_TIMING).unwrap()),
    );
    let client = client.unwrap();
    let endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let name = authority::node_name(NodeId(1), cluster.id);
    let dial = || {
        endpoint
            .connect_with(client.clone(), cluster.address(1), &name)
            .unwrap()
    };
    let dials: Vec<_> = (0..64).map(|_| tokio::spawn(dial())).collect();
    let connected = || dials.iter().filter(|dial| dial.is_finished()).count();
    wait_until("the unreserved slots are taken", async || connected() >= 32).await;
    tokio::time::sleep(SECOND / 2).await;
    assert_eq!(connected(), 32, "the other half is reserved for members");
    let (member, _) = node(&cluster, 3);
    wait_for_peers(member.connectivity(), "the member connects", |peers| {
        peers[&NodeId(1)].outgoing.is_some()
    })
    .await;
    assert!(echo.received_nothing());
    mesh.close().await;
    member.close().await;
}

#[tokio::test]
async fn gossip_runs_over_the_mesh() {
    use hamesh_gossip::Gossip;
    use std::sync::OnceLock;

    struct GossipHandler(OnceLock<Gossip>);
    impl MeshHandler for GossipHandler {
        fn handle_call(
            &self,
            _: NodeId,
            _: MessageKind,
            _: Vec<u8>,
        ) -> BoxFuture<'static, Result<Vec<u8>, HandlerError>> {
            Box::pin(std::future::ready(Err("unsupported".into())))
        }
        fn handle_message(&self, from: NodeId, kind: MessageKind, body: Vec<u8>) {
            assert_eq!(kind, MessageKind::Gossip);
            if let Some(gossip) = self.0.get() {
                gossip.receive(from, body);
            }
        }
        fn handle_join(&self, _: SocketAddr, _: Vec<u8>) -> BoxFuture<'static, Vec<u8>> {
            Box::pin(std::future::ready(Vec::new()))
        }
    }

    let cluster = TestCluster::new(16, 3);
    let mut nodes = Vec::new();
    for (id, identity) in &cluster.identities {
        let handler = Arc::new(GossipHandler(OnceLock::new()));
        let mesh = Mesh::bind(
            &cluster.members[id].address,
            identity.clone(),
            1,
            TEST_TIMING,
            handler.clone(),
        )
        .unwrap();
        mesh.set_members(cluster.members.clone());
        let members = cluster.members.keys().copied().collect();
        let transport = Arc::new(mesh.clone());
        let gossip = Gossip::start(
            *id,
            1,
            "edge",
            members,
            transport,
            Duration::from_millis(100),
        )
        .await
        .unwrap();
        gossip.set_fact("h/1", id.to_string());
        assert!(handler.0.set(gossip).is_ok());
        nodes.push((mesh, handler));
    }
    for (_, handler) in &nodes {
        let mut facts = handler.0.get().unwrap().facts();
        let all = facts.wait_for(|facts| {
            cluster.members.keys().all(|id| {
                facts.get(id).is_some_and(|facts| {
                    facts.alive && facts.values.get("h/1") == Some(&id.to_string().into())
                })
            })
        });
        assert!(timeout(TIMEOUT, all).await.is_ok());
    }

    let (last, _) = nodes.pop().unwrap();
    last.close().await;
    for (_, handler) in &nodes {
        let mut facts = handler.0.get().unwrap().facts();
        let dead = facts.wait_for(|facts| !facts[&NodeId(3)].alive);
        assert!(timeout(TIMEOUT, dead).await.is_ok());
    }
    for (mesh, _) in &nodes {
        mesh.close().await;
    }
}

/// Starts a second process with the identity of node 2 at a new address.
fn start_clone(cluster: &TestCluster, incarnation: u64) -> (Mesh, SocketAddr) {
    let (listen, identity) = (address(), cluster.identities[&NodeId(2)].clone());
    let mesh = Mesh::bind(
        &listen.into(),
        identity,
        incarnation,
        TEST_TIMING,
        Arc::new(Echo::default()),
    )
    .unwrap();
    mesh.set_members(cluster.members.clone());
    (mesh, listen)
}

#[tokio::test]
async fn clone_of_running_member_is_refused_with_any_incarnation() {
    let mut cluster = TestCluster::new(40, 2);
    cluster.members.get_mut(&NodeId(2)).unwrap().incarnation = 1;
    let ((one, _), (original, _)) = (node(&cluster, 1), node(&cluster, 2));
    wait_for_peers(original.connectivity(), "connected", all_connected).await;
    let before = wait_for_peers(one.connectivity(), "connected", all_connected).await;
    for incarnation in [0, 2, 100] {
        let (clone, listen) = start_clone(&cluster, incarnation);
        wait_until("the clone is refused", async || {
            refusal_of(&clone).is_some()
        })
        .await;
        let expected = HandshakeRefusal::Duplicate {
            node: "lb2".into(),
            original: cluster.address(2),
            clone: listen,
        };
        assert_eq!(refusal_of(&clone), Some(expected));
        assert_eq!(one.recent_clones()[&NodeId(2)], listen);
        clone.close().await;
    }
    assert_eq!(*one.connectivity().borrow(), before);
    original.close().await;
    one.close().await;
}

#[tokio::test]
async fn member_has_moved_only_if_its_key_answers_at_the_new_address_alone() {
    let cluster = TestCluster::new(42, 3);
    let (one, _) = node(&cluster, 1);
    let (moved, listen) = start_clone(&cluster, 2);
    let bind = |listen: SocketAddr, identity| {
        let echo = Arc::new(Echo::default());
        Mesh::bind(&listen.into(), identity, 1, TEST_TIMING, echo).unwrap()
    };
    let other_listen = address();
    let other_key = bind(other_listen, cluster.identity(NodeId(2)));

    let results = tokio::join!(
        one.has_moved_to(NodeId(2), listen),
        one.has_moved_to(NodeId(3), listen),
        one.has_moved_to(NodeId(2), other_listen),
    );
    assert_eq!(results, (true, false, false));

    // Without a member list, the original refuses every connection. It still answers.
    let original = bind(cluster.address(2), cluster.identities[&NodeId(2)].clone());
    assert!(!one.has_moved_to(NodeId(2), listen).await);

    for mesh in [one, moved, other_key, original] {
        mesh.close().await;
    }
}

#[tokio::test]
async fn unregistered_clone_does_not_lock_out_returning_original() {
    let cluster = TestCluster::new(41, 2);
    let ((one, _), (clone, _)) = (node(&cluster, 1), start_clone(&cluster, 100));
    wait_for_peers(clone.connectivity(), "accepted", |peers| {
        peers[&NodeId(1)].outgoing.is_some()
    })
    .await;
    let (original, _) = node(&cluster, 2);
    wait_until("the clone is refused", async || {
        refusal_of(&clone).is_some()
    })
    .await;
    wait_for_peers(original.connectivity(), "connected", all_connected).await;
    assert_eq!(refusal_of(&original), None);
    for mesh in [one, clone, original] {
        mesh.close().await;
    }
}
