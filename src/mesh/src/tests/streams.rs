//! The use of QUIC streams, and connection timeouts.

use super::link::{EmulatedLink, start_proxy};
use super::*;
use crate::transport::rpc::{call_on, send_on, serve_member};

/// Returns both ends of a connection. The server has a stream receive window of `window` bytes.
async fn connected(cluster: &TestCluster, window: u32) -> (quinn::Connection, quinn::Connection) {
    let (one, two) = (
        &cluster.identities[&NodeId(1)],
        &cluster.identities[&NodeId(2)],
    );
    let mut transport = quic::transport_config(&TEST_TIMING).unwrap();
    transport.stream_receive_window(window.into());
    let server = tls::server(one, &[tls::ALPN_MEMBER], transport).unwrap();
    let callee = quinn::Endpoint::server(server, "127.0.0.1:0".parse().unwrap()).unwrap();
    let transport = Arc::new(quic::transport_config(&TEST_TIMING).unwrap());
    let caller = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let name = authority::node_name(NodeId(1), cluster.id);
    let client = tls::client(two, tls::ALPN_MEMBER, transport).unwrap();
    let dialed = caller
        .connect_with(client, callee.local_addr().unwrap(), &name)
        .unwrap();
    let (outgoing, incoming) = tokio::join!(dialed, async { callee.accept().await.unwrap().await });
    (outgoing.unwrap(), incoming.unwrap())
}

#[tokio::test]
async fn cancelled_call_resets_its_stream() {
    // A small window that the server never reads behaves like a saturated link.
    let (outgoing, incoming) = connected(&TestCluster::new(41, 2), 1024).await;
    let body = vec![7; 1 << 16];
    let result = timeout(
        Duration::from_millis(200),
        call_on(&outgoing, MessageKind::Raft, &body),
    )
    .await;
    assert!(result.is_err(), "the call times out");
    let (_send, mut recv) = timeout(TIMEOUT, incoming.accept_bi())
        .await
        .unwrap()
        .unwrap();
    let reset = timeout(TIMEOUT, recv.received_reset())
        .await
        .expect("the stream ends");
    assert!(reset.unwrap().is_some(), "the stream is reset");
}

#[tokio::test]
async fn completed_streams_need_no_stop_or_reset_frames() {
    let (outgoing, incoming) = connected(&TestCluster::new(43, 2), 1 << 20).await;
    let echo = Arc::new(Echo::default());
    let handler: Arc<dyn MeshHandler> = echo.clone();
    let serving = tokio::spawn(async move { serve_member(NodeId(2), &incoming, &handler).await });
    for _ in 0..10 {
        assert_eq!(
            call_on(&outgoing, MessageKind::Raft, b"request")
                .await
                .unwrap()
                .body,
            b"request"
        );
        send_on(&outgoing, MessageKind::Gossip, b"message")
            .await
            .unwrap();
    }
    let delivered = async {
        while echo.messages.lock().unwrap().len() < 10 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(TIMEOUT, delivered)
        .await
        .expect("all messages arrive");
    call_on(&outgoing, MessageKind::Raft, b"flush pending frames")
        .await
        .unwrap();
    let (sent, received) = (outgoing.stats().frame_tx, outgoing.stats().frame_rx);
    assert_eq!(
        (
            sent.stop_sending,
            received.stop_sending,
            sent.reset_stream,
            received.reset_stream
        ),
        (0, 0, 0, 0)
    );
    serving.abort();
}

#[tokio::test]
async fn connect_timeout_grows_on_high_latency_link() {
    let cluster = TestCluster::new(42, 2);
    let start = |id: u64, members: BTreeMap<NodeId, Peer>| {
        let (identity, echo) = (
            cluster.identities[&NodeId(id)].clone(),
            Arc::new(Echo::default()),
        );
        let mesh = Mesh::bind(
            &cluster.address(id).into(),
            identity,
            1,
            ConnectionTiming::MESH,
            echo,
        )
        .unwrap();
        mesh.set_members(members);
        mesh
    };
    // The TLS and membership handshakes take two round trips of 300 ms.
    let far = EmulatedLink::new(Duration::from_millis(150), 0, u32::MAX);
    let mut members = cluster.members.clone();
    members.get_mut(&NodeId(2)).unwrap().address =
        start_proxy(cluster.address(2), &far, &far).await.into();
    let (one, two) = (start(1, members), start(2, cluster.members.clone()));
    wait_for_peers(one.connectivity(), "the far member is connected", |peers| {
        peers[&NodeId(2)].outgoing.is_some()
    })
    .await;
    one.close().await;
    two.close().await;
}
