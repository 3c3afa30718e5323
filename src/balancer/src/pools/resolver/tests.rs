use super::*;
use hickory_resolver::proto::rr::RData;
use hickory_resolver::proto::rr::rdata::A;
use std::time::Duration;

/// The behaviour of a simulated name server.
#[derive(Clone, Copy)]
enum Server {
    /// Replies with this many addresses, after this many milliseconds.
    Answers(u8, u64),
    /// Rejects a query with EDNS.
    LacksEdns,
    /// Also omits the question from that rejection.
    LacksEdnsAndQuestion,
    Fails(ResponseCode),
    /// Has an address for each name in `wildcard`, and replies with this code for any other.
    HasWildcard(ResponseCode),
    Silent,
}

/// Like Consul, gives a query without EDNS three addresses, and no sign of truncation.
async fn serve(socket: UdpSocket, server: Server) {
    let mut buffer = [0; 512];
    loop {
        let (length, client) = socket.recv_from(&mut buffer).await.unwrap();
        let mut reply = Message::from_vec(&buffer[..length])
            .unwrap()
            .into_response();

        let has_edns = reply.edns.take().is_some();
        let is_wildcard = reply.queries[0].name().to_string().ends_with(".wildcard.");
        let (code, count) = match server {
            Server::HasWildcard(_) if is_wildcard => (ResponseCode::NoError, 1),
            Server::Silent => continue,
            Server::Fails(code) | Server::HasWildcard(code) => (code, 0),
            _ if !has_edns => (ResponseCode::NoError, 3),
            Server::LacksEdns => (ResponseCode::FormErr, 0),
            Server::LacksEdnsAndQuestion => {
                reply.queries.clear();
                (ResponseCode::FormErr, 0)
            }
            Server::Answers(count, delay) => {
                tokio::time::sleep(Duration::from_millis(delay)).await;
                (ResponseCode::NoError, count)
            }
        };

        reply.metadata.response_code = code;
        for octet in 1..=count {
            let name = reply.queries[0].name().clone();
            reply.add_answer(Record::from_rdata(
                name,
                0,
                RData::A(A::new(10, 0, 5, octet)),
            ));
        }

        socket
            .send_to(&reply.to_vec().unwrap(), client)
            .await
            .unwrap();
    }
}

/// Searches for `web` in the domains `prod` and `wildcard`.
async fn search(servers: &[Server]) -> Result<Vec<Record>, LookupError> {
    let mut settings = Settings::parse(b"search prod wildcard\noptions timeout:2", "lb1");
    settings.servers.clear();
    for server in servers {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        settings.servers.push(socket.local_addr().unwrap());
        tokio::spawn(serve(socket, *server));
    }

    let name = "web".parse().unwrap();
    Resolver(settings).search(&name, &[RecordType::A]).await
}

async fn count_addresses(servers: &[Server]) -> usize {
    search(servers).await.unwrap().len()
}

#[tokio::test]
async fn query_uses_edns_although_the_system_does_not() {
    assert_eq!(count_addresses(&[Server::Answers(6, 0)]).await, 6);
}

#[tokio::test]
async fn query_is_repeated_without_edns_if_the_server_rejects_it() {
    assert_eq!(count_addresses(&[Server::LacksEdns]).await, 3);
    assert_eq!(count_addresses(&[Server::LacksEdnsAndQuestion]).await, 3);
}

#[tokio::test]
async fn answer_of_the_first_server_applies_although_the_second_is_faster() {
    let second = Server::Answers(2, 0);
    assert_eq!(count_addresses(&[Server::Answers(1, 50), second]).await, 1);

    let unknown_name = Server::Fails(ResponseCode::NXDomain);
    assert_eq!(count_addresses(&[unknown_name, second]).await, 0);
}

#[tokio::test]
async fn next_server_is_queried_after_a_failure_or_a_timeout() {
    for first in [
        Server::Fails(ResponseCode::ServFail),
        Server::Fails(ResponseCode::Refused),
        // An empty reply from a server without recursion.
        Server::Fails(ResponseCode::NoError),
        Server::Silent,
    ] {
        let servers = [first, Server::Answers(1, 50), Server::Answers(2, 0)];
        assert_eq!(count_addresses(&servers).await, 1);
    }
}

#[tokio::test]
async fn failure_of_all_servers_does_not_reach_a_wildcard() {
    let failing = Server::HasWildcard(ResponseCode::ServFail);

    let error = search(&[failing, failing]).await.unwrap_err().to_string();
    assert!(
        error.contains("all name servers fail for web.prod."),
        "{error}"
    );
    assert_eq!(count_addresses(&[failing, Server::Answers(2, 0)]).await, 2);

    let lacks_name = Server::HasWildcard(ResponseCode::NXDomain);
    assert_eq!(count_addresses(&[lacks_name]).await, 1);
}
