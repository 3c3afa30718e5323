use super::line::{Line, lead};
use super::*;
use crate::net::mesh::{Mesh, exchange, post, serve_member};
use crate::net::tls;

/// A caller's connection, and the callee's end of it, which takes `window` bytes of a question at first.
async fn connected(paper: &Paper, window: u32) -> (quinn::Connection, quinn::Connection) {
    let (one, two) = (&paper.identities[&NodeId(1)], &paper.identities[&NodeId(2)]);
    let mut transport = tls::transport(&SLOW).unwrap();
    transport.stream_receive_window(window.into());
    let server = tls::server(one, &[tls::MEMBER], tls::Clients::Members, transport).unwrap();
    let callee = quinn::Endpoint::server(server, "127.0.0.1:0".parse().unwrap()).unwrap();
    let transport = Arc::new(tls::transport(&SLOW).unwrap());
    let caller = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let name = crate::net::authority::node_name(NodeId(1), paper.cluster);
    let client = tls::client(two, tls::MEMBER, transport).unwrap();
    let dialed = caller.connect_with(client, callee.local_addr().unwrap(), &name).unwrap();
    let (to, from) = tokio::join!(dialed, async { callee.accept().await.unwrap().await });
    (to.unwrap(), from.unwrap())
}

#[tokio::test]
async fn what_was_not_sent_of_a_question_that_was_given_up_is_not_sent() {
    // A callee that takes a little of a question and no more, as a line that is full.
    let (to, from) = connected(&Paper::new(41, 2), 1024).await;
    let body = vec![7; 1 << 16];
    let asked = timeout(Duration::from_millis(200), exchange(&to, MessageKind::Raft, &body)).await;
    assert!(asked.is_err(), "nobody answers");
    let (_send, mut recv) = timeout(TIMEOUT, from.accept_bi()).await.unwrap().unwrap();
    let reset = timeout(TIMEOUT, recv.received_reset()).await.expect("it is still being sent");
    assert!(reset.unwrap().is_some(), "it was sent to its end");
}

#[tokio::test]
async fn a_message_is_its_packet_and_nothing_is_said_of_its_stream() {
    let (to, from) = connected(&Paper::new(43, 2), 1 << 20).await;
    let echo = Arc::new(Echo::default());
    let service: Arc<dyn MeshHandler> = echo.clone();
    let serving = tokio::spawn(async move { serve_member(NodeId(2), &from, &service).await });
    for _ in 0..10 {
        assert_eq!(exchange(&to, MessageKind::Raft, b"question").await.unwrap().1, b"question");
        post(&to, MessageKind::Gossip, b"told").await.unwrap();
    }
    let told = async {
        while echo.tells.lock().unwrap().len() < 10 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(TIMEOUT, told).await.expect("what was told has arrived");
    exchange(&to, MessageKind::Raft, b"what was to be said has been said").await.unwrap();
    let (said, heard) = (to.stats().frame_tx, to.stats().frame_rx);
    assert_eq!((said.stop_sending, heard.stop_sending, said.reset_stream, heard.reset_stream), (0, 0, 0, 0));
    serving.abort();
}

#[tokio::test]
async fn a_line_whose_answers_take_longer_than_the_first_try_is_connected_too() {
    let paper = Paper::new(42, 2);
    let start = |id: u64, members: BTreeMap<NodeId, Peer>| {
        let (identity, echo) = (paper.identities[&NodeId(id)].clone(), Arc::new(Echo::default()));
        let mesh = Mesh::bind(paper.address(id), identity, 1, ConnectionTiming::MESH, echo).unwrap();
        mesh.set_members(members);
        mesh
    };
    // A handshake and a hello are two round trips, of 300 ms each.
    let far = Line::new(Duration::from_millis(150), 0, u32::MAX);
    let mut members = paper.members.clone();
    members.get_mut(&NodeId(2)).unwrap().address = lead(paper.address(2), &far, &far).await;
    let (one, two) = (start(1, members), start(2, paper.members.clone()));
    until(one.connectivity(), "the far member is connected", |reach| reach[&NodeId(2)].outgoing.is_some()).await;
    one.close().await;
    two.close().await;
}
