//! Runs the checks against well-behaved and hostile servers on the loopback interface.

use super::deadline::Deadline;
use super::{LateErrors, run, run_next};
use crate::DirectAccess;
use crate::health::{CheckResult, fixtures};
use hamesh_config::{
    BodyPattern, Check, CheckMethod, ConnectOptions, Disk, DnsRecordType, HttpCheck, HttpVersion,
    TimerRules, TlsConfig, TlsFiles, UdpReply,
};
use hamesh_testing::TIMEOUT;
use std::assert_matches;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, UdpSocket};
use tokio::time::timeout;

/// For checks that are expected to time out.
const SHORT_TIMEOUT: Duration = Duration::from_millis(500);

fn get() -> HttpCheck {
    HttpCheck {
        path: "/healthz".to_owned(),
        host: None,
        version: HttpVersion::Http11,
        status: vec![200..=299],
        digest: None,
        regex: None,
        no_regex: None,
        tls: None,
    }
}

fn http() -> CheckMethod {
    CheckMethod::Http(get())
}

/// Runs one attempt. The error is the reason shown to the operator.
async fn check(address: SocketAddr, method: &CheckMethod, timeout: Duration) -> Result<(), String> {
    check_with(address, method, &ConnectOptions::default(), timeout).await
}

async fn check_with(
    address: SocketAddr,
    method: &CheckMethod,
    options: &ConnectOptions,
    timeout: Duration,
) -> Result<(), String> {
    let check = Check {
        connect: options.clone(),
        timeout,
        ..fixtures::check(method.clone())
    };
    let result = tokio::time::timeout(timeout + TIMEOUT, run(DirectAccess, address, &check)).await;
    match result.expect("the check ignored its timeout").result {
        CheckResult::Up(_) => Ok(()),
        CheckResult::Down(reason) => Err(reason),
        CheckResult::Skipped(reason) => Err(format!("skipped: {reason}")),
    }
}

/// A listener with a full accept queue drops SYN packets, like an unreachable host.
#[tokio::test]
async fn connect_timeout_applies_only_to_handshake() {
    let listener =
        socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    listener
        .bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into())
        .unwrap();
    listener.listen(0).unwrap();
    let address = listener.local_addr().unwrap().as_socket().unwrap();
    let mut full = Vec::new();
    while let Ok(Ok(stream)) = timeout(SHORT_TIMEOUT, tokio::net::TcpStream::connect(address)).await
    {
        full.push(stream);
    }
    let options = ConnectOptions {
        timeout: Some(Duration::from_millis(100)),
        ..ConnectOptions::default()
    };
    assert_eq!(
        check_with(address, &http(), &options, TIMEOUT).await,
        Err("no connection within 100ms".to_owned())
    );
    let reason = check_with(address, &CheckMethod::Tcp, &options, TIMEOUT).await;
    assert_eq!(reason, Err("no connection within 100ms".to_owned()));
    // This server accepts immediately but never completes a response.
    let slow = server(b"", b"x").await;
    assert_eq!(
        check_with(slow, &CheckMethod::Tcp, &options, TIMEOUT).await,
        Ok(())
    );
    let reason = check_with(slow, &http(), &options, SHORT_TIMEOUT).await;
    assert_ne!(reason, Err("no connection within 100ms".to_owned()));
}

#[tokio::test]
async fn keepalived_connect_timeout_also_limits_the_wait_for_a_reply() {
    let hung = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    for method in [http(), CheckMethod::Smtp { helo: "lb".into() }] {
        let mut check = fixtures::check(method);
        check.timers = TimerRules::Keepalived;
        check.connect.timeout = Some(SHORT_TIMEOUT);
        check.timeout = 2 * TIMEOUT;

        let attempt = run(DirectAccess, hung.local_addr().unwrap(), &check);
        let report = timeout(TIMEOUT, attempt).await.unwrap();
        assert_eq!(
            report.result,
            CheckResult::Down("no response within 500ms".into())
        );
    }
}

/// Starts a server that sends `response`, then repeats `filler` until the client disconnects.
async fn server(response: &'static [u8], filler: &'static [u8]) -> SocketAddr {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut request = [0; 1024];
                let read = stream.read(&mut request).await.unwrap_or(0);
                // 0x16 starts a TLS handshake.
                if read > 0 && request[0] != 0x16 {
                    assert!(
                        request.starts_with(b"GET /healthz HTTP/1.1\r\n"),
                        "{:?}",
                        str::from_utf8(&request[..read])
                    );
                }
                let mut sent = stream.write_all(response).await;
                while sent.is_ok() && !filler.is_empty() {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                    sent = stream.write_all(filler).await;
                }
            });
        }
    });
    address
}

#[tokio::test]
async fn http_status_must_be_in_range() {
    let good = server(b"HTTP/1.1 204 No Content\r\n\r\n", b"").await;
    assert_eq!(check(good, &http(), TIMEOUT).await, Ok(()));
    let old = server(b"HTTP/1.0 200 OK\r\n\r\nhello", b"").await;
    assert_eq!(check(old, &http(), TIMEOUT).await, Ok(()));
    let bad = server(
        b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n",
        b"",
    )
    .await;
    assert_eq!(
        check(bad, &http(), TIMEOUT).await,
        Err("HTTP status 503".to_owned())
    );
    let redirect = server(
        b"HTTP/1.1 301 Moved\r\nlocation: http://203.0.113.1/\r\n\r\n",
        b"",
    )
    .await;
    assert_eq!(
        check(redirect, &http(), TIMEOUT).await,
        Err("HTTP status 301".to_owned())
    );
}

#[tokio::test]
async fn untidy_response_header_is_accepted() {
    for fields in [
        "X-Policy: first;\r\n  second\r\n".to_owned(),
        "Sat Jan  2 12:00:00 UTC 2027\n".to_owned(),
        "X-Name : value\r\n".to_owned(),
        "Content-Length: 1\r\n".to_owned(),
        "Set-Cookie: a=b\r\n".repeat(300),
        format!("X-Long: {}\r\n", "a".repeat(50_000)),
    ] {
        let response = format!("HTTP/1.1 200 OK\r\n{fields}\r\nwell");
        let address = server(response.leak().as_bytes(), b"").await;
        assert_eq!(
            check(address, &http(), TIMEOUT).await,
            Ok(()),
            "{fields:.40}"
        );
    }
}

#[tokio::test]
async fn response_that_precedes_the_request_is_accepted() {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let client = tokio::net::TcpStream::connect(address).await.unwrap();
    let (mut stream, _) = listener.accept().await.unwrap();
    stream.write_all(b"HTTP/1.1 204 OK\r\n\r\n").await.unwrap();
    client.readable().await.unwrap();

    let check = Check {
        timeout: TIMEOUT,
        ..fixtures::check(http())
    };
    let deadline = Deadline::new(tokio::time::Instant::now(), &check);
    assert_eq!(
        super::http::get(client, address, &get(), deadline).await,
        Ok(())
    );

    let mut request = String::new();
    stream.read_to_string(&mut request).await.unwrap();
    assert!(request.contains("\r\nHost: "), "{request}");
}

/// Thousands of these futures are allocated and moved every second.
#[test]
fn check_future_is_small() {
    let check = fixtures::check(http());
    let size = size_of_val(&run(DirectAccess, (Ipv4Addr::LOCALHOST, 80).into(), &check));
    assert!(size <= 1024, "{size} bytes");
}

#[tokio::test]
async fn server_sees_an_orderly_end_of_the_connection() {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let page = |status| {
        let body = "b".repeat(500_000);
        format!("HTTP/1.1 {status} X\r\nContent-Length: 500000\r\n\r\n{body}")
    };

    for (method, response) in [
        (CheckMethod::Tcp, String::new()),
        (http(), page(200)),
        (http(), page(503)),
    ] {
        let serve = async {
            let (mut stream, _) = listener.accept().await?;
            stream.write_all(response.as_bytes()).await?;
            stream.read_to_end(&mut Vec::new()).await
        };
        let (_, served) = tokio::join!(check(address, &method, TIMEOUT), serve);
        assert!(served.is_ok(), "{response:.12}: {served:?}");
    }
}

#[tokio::test]
async fn open_port_passes_and_closed_port_fails() {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    assert_eq!(check(address, &CheckMethod::Tcp, TIMEOUT).await, Ok(()));
    // Unlike closing, this also stops a copy that a child process of another test has inherited.
    socket2::SockRef::from(&listener)
        .shutdown(std::net::Shutdown::Both)
        .unwrap();
    for method in [CheckMethod::Tcp, http()] {
        assert_eq!(
            check(address, &method, TIMEOUT).await,
            Err("connection refused".to_owned())
        );
    }
}

#[tokio::test]
async fn hostile_http_server_cannot_stall_check() {
    let silent = server(b"", b"").await;
    assert!(check(silent, &http(), TIMEOUT).await.is_err());
    let garbage = server(b"\xff\xfe\x00 this is no HTTP at all\r\n\r\n", b"").await;
    assert!(check(garbage, &http(), TIMEOUT).await.is_err());
    let drips = server(b"HTTP/1.1 200 OK\r\nx", b"y").await;
    assert!(check(drips, &http(), SHORT_TIMEOUT).await.is_err());
    let endless_head = server(
        b"HTTP/1.1 200 OK\r\n",
        b"x-a: aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa\r\n",
    )
    .await;
    assert!(check(endless_head, &http(), SHORT_TIMEOUT).await.is_err());
}

#[tokio::test]
async fn slow_or_endless_body_passes_but_a_stalled_one_fails() {
    let slow = server(b"HTTP/1.1 200 OK\r\n\r\n", b"b").await;
    assert_eq!(check(slow, &http(), 4 * SHORT_TIMEOUT).await, Ok(()));
    let endless = server(b"HTTP/1.1 200 OK\r\n\r\n", &[b'b'; 1 << 16]).await;
    assert_eq!(check(endless, &http(), TIMEOUT).await, Ok(()));

    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let stall = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let response = b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nwe";
        stream.write_all(response).await.unwrap();
        stream
    };
    let method = http();
    let attempt = check(listener.local_addr().unwrap(), &method, 4 * SHORT_TIMEOUT);
    let (result, _stream) = tokio::join!(attempt, stall);
    assert_eq!(result, Err("the body stalled for 2s".to_owned()));
}

#[tokio::test]
async fn pattern_matches_at_the_end_of_the_first_mebibyte() {
    let response = format!("HTTP/1.1 200 OK\r\n\r\n{}well", "b".repeat((1 << 20) - 4));
    let address = server(response.leak().as_bytes(), b"").await;
    let regex = BodyPattern::new("well").ok();

    let method = CheckMethod::Http(HttpCheck { regex, ..get() });
    assert_eq!(check(address, &method, TIMEOUT).await, Ok(()));
}

/// Starts a server that responds to each datagram with the datagrams that `replies` returns.
async fn udp_server(replies: impl Fn(&[u8]) -> Vec<Vec<u8>> + Send + 'static) -> SocketAddr {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let mut request = [0; 1024];
        while let Ok((length, client)) = socket.recv_from(&mut request).await {
            for reply in replies(&request[..length]) {
                socket.send_to(&reply, client).await.unwrap();
            }
        }
    });
    address
}

#[tokio::test]
async fn udp_requires_reply_only_if_configured() {
    let any = UdpReply {
        prefix: String::new(),
        length: 0..=65_507,
    };
    let udp = |reply: bool| CheckMethod::Udp {
        payload: Some(b"ping".to_vec()),
        reply: reply.then(|| any.clone()),
    };
    let echo = udp_server(|request| vec![request.to_vec()]).await;
    assert_eq!(check(echo, &udp(true), TIMEOUT).await, Ok(()));
    let silent = udp_server(|_| Vec::new()).await;
    assert_eq!(check(silent, &udp(false), SHORT_TIMEOUT).await, Ok(()));
    assert_eq!(
        check(silent, &udp(true), SHORT_TIMEOUT).await,
        Err("no response within 500ms".to_owned())
    );
    let huge = udp_server(|_| vec![vec![0; 60_000]]).await;
    assert_eq!(check(huge, &udp(true), TIMEOUT).await, Ok(()));
    // A connected socket reserves the port, and the kernel rejects datagrams from other peers.
    let reserved = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    reserved.connect(silent).await.unwrap();
    let closed_port = reserved.local_addr().unwrap();
    assert_eq!(
        check(closed_port, &udp(false), TIMEOUT).await,
        Err("port unreachable".to_owned())
    );
    let pong = |prefix: &str| CheckMethod::Udp {
        payload: None,
        reply: Some(UdpReply {
            prefix: prefix.to_owned(),
            length: 0..=255,
        }),
    };
    let pong_server = udp_server(|request| vec![[b"pong", request].concat()]).await;
    assert_eq!(check(pong_server, &pong("706F6EXX"), TIMEOUT).await, Ok(()));
    assert_eq!(
        check(pong_server, &pong("706F6F"), TIMEOUT).await,
        Err("unexpected reply of 36 bytes".to_owned())
    );
}

#[tokio::test]
async fn dns_requires_matching_response_without_error() {
    let dns = CheckMethod::Dns {
        name: "example.org".to_owned(),
        record: DnsRecordType::A,
    };
    let reply = |request: &[u8], flags: [u8; 2]| [&request[..2], &flags, &request[4..]].concat();
    let good = udp_server(move |request| vec![reply(request, [0x81, 0x80])]).await;
    assert_eq!(check(good, &dns, TIMEOUT).await, Ok(()));
    let refuses = udp_server(move |request| vec![reply(request, [0x81, 0x85])]).await;
    assert_eq!(
        check(refuses, &dns, TIMEOUT).await,
        Err("DNS response code REFUSED".to_owned())
    );
    // A truncated response, a wrong ID and an echo of the query are all ignored.
    let garbage = udp_server(|request| {
        vec![
            request[..2].to_vec(),
            [&[!request[0], request[1], 0x81, 0x80], &request[4..]].concat(),
            request.to_vec(),
        ]
    })
    .await;
    assert_eq!(
        check(garbage, &dns, SHORT_TIMEOUT).await,
        Err("no response within 500ms".to_owned())
    );
}

/// Starts a server with fixed replies for the greeting, HELO and QUIT.
async fn smtp_server(greeting: &'static str, helo: &'static str, quit: &'static str) -> SocketAddr {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(greeting.as_bytes()).await.unwrap();
        for (command, reply) in [("HELO lb.example.org\r\n", helo), ("QUIT\r\n", quit)] {
            let mut line = vec![0; command.len()];
            if stream.read_exact(&mut line).await.is_err() {
                return;
            }
            assert_eq!(str::from_utf8(&line).unwrap(), command);
            stream.write_all(reply.as_bytes()).await.unwrap();
        }
    });
    address
}

#[tokio::test]
async fn smtp_checks_each_reply() {
    let smtp = CheckMethod::Smtp {
        helo: "lb.example.org".to_owned(),
    };
    let good = smtp_server(
        "220-one moment\r\n220 mx ESMTP\r\n",
        "250 mx\r\n",
        "221 bye\r\n",
    )
    .await;
    assert_eq!(check(good, &smtp, TIMEOUT).await, Ok(()));
    let terse = smtp_server("220 mx\r\n", "250 mx\r\n", "250 ok\r\n").await;
    assert_eq!(check(terse, &smtp, TIMEOUT).await, Ok(()));
    let busy = smtp_server("421 busy\r\n", "", "").await;
    assert_eq!(
        check(busy, &smtp, TIMEOUT).await,
        Err("SMTP code 421 at the greeting".to_owned())
    );
    let strict = smtp_server("220 mx\r\n", "550 who?\r\n", "").await;
    assert_eq!(
        check(strict, &smtp, TIMEOUT).await,
        Err("SMTP code 550 at HELO".to_owned())
    );
    let other = smtp_server("SSH-2.0-x\r\n", "", "").await;
    assert_eq!(
        check(other, &smtp, TIMEOUT).await,
        Err("invalid SMTP reply".to_owned())
    );
    let slow = smtp_server("220 m", "", "").await;
    assert_eq!(
        check(slow, &smtp, SHORT_TIMEOUT).await,
        Err("no response within 500ms".to_owned())
    );
    let chatty = smtp_server(
        Box::leak("220-more\r\n".repeat(1000).into_boxed_str()),
        "",
        "",
    )
    .await;
    assert_eq!(
        check(chatty, &smtp, TIMEOUT).await,
        Err("SMTP reply too long at the greeting".to_owned())
    );
}

#[tokio::test]
async fn http_body_must_match_digest_and_patterns() {
    let page = server(b"HTTP/1.0 200 OK\r\n\r\nall is well\n", b"").await;
    let digest = md5::compute(b"all is well\n").0;
    let with = async |http: HttpCheck| check(page, &CheckMethod::Http(http), TIMEOUT).await;
    assert_eq!(
        with(HttpCheck {
            digest: Some(digest),
            ..get()
        })
        .await,
        Ok(())
    );
    let reason = with(HttpCheck {
        digest: Some([0; 16]),
        ..get()
    })
    .await
    .unwrap_err();
    assert_eq!(
        reason,
        format!("unexpected digest {:032x}", u128::from_be_bytes(digest))
    );
    let pattern = |text: &str| Some(BodyPattern::new(text).unwrap());
    assert_eq!(
        with(HttpCheck {
            regex: pattern("is +well"),
            ..get()
        })
        .await,
        Ok(())
    );
    assert_eq!(
        with(HttpCheck {
            regex: pattern("^is"),
            ..get()
        })
        .await,
        Err("the body does not match".to_owned())
    );
    assert_eq!(
        with(HttpCheck {
            no_regex: pattern("ill"),
            ..get()
        })
        .await,
        Ok(())
    );
    let forbidden = with(HttpCheck {
        no_regex: pattern("well"),
        digest: Some(digest),
        ..get()
    })
    .await;
    assert_eq!(
        forbidden,
        Err("the body matches a forbidden pattern".to_owned())
    );
}

#[tokio::test]
async fn endless_body_is_read_only_up_to_limit() {
    let endless = server(b"HTTP/1.1 200 OK\r\n\r\nwell", &[b'b'; 4096]).await;
    let pattern = |text: &str| Some(BodyPattern::new(text).unwrap());
    let matching = HttpCheck {
        regex: pattern("well"),
        ..get()
    };
    let mismatching = HttpCheck {
        regex: pattern("ill"),
        ..get()
    };
    assert_eq!(
        check(endless, &CheckMethod::Http(matching), TIMEOUT).await,
        Ok(())
    );
    assert_eq!(
        check(endless, &CheckMethod::Http(mismatching), TIMEOUT).await,
        Err("the body does not match".to_owned())
    );
    let digest = HttpCheck {
        digest: Some([0; 16]),
        ..get()
    };
    assert_eq!(
        check(endless, &CheckMethod::Http(digest), 4 * SHORT_TIMEOUT).await,
        Err("the body is incomplete at the timeout".to_owned())
    );
    // The body is shorter than its Content-Length.
    let short = server(b"HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\nwell", b"").await;
    let matching = HttpCheck {
        regex: pattern("well"),
        ..get()
    };
    assert_eq!(
        check(short, &CheckMethod::Http(matching), TIMEOUT).await,
        Ok(())
    );
}

#[tokio::test]
async fn connection_reset_fails_check() {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            socket2::SockRef::from(&stream)
                .set_linger(Some(Duration::ZERO))
                .unwrap();
            let mut request = [0; 1024];
            assert!(stream.read(&mut request).await.unwrap_or(0) <= request.len());
            stream
                .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nwe")
                .await
                .ok();
        }
    });
    let well = HttpCheck {
        regex: Some(BodyPattern::new("well").unwrap()),
        ..get()
    };
    for method in [
        CheckMethod::Http(well),
        CheckMethod::Smtp {
            helo: "lb".to_owned(),
        },
    ] {
        assert!(
            check(address, &method, SHORT_TIMEOUT).await.is_err(),
            "{method:?}"
        );
    }
}

#[test]
#[ignore = "needs network namespaces"]
fn check_uses_configured_source_and_interface() {
    hamesh_testing::veth::with_veth_pair(async |_| {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let address: SocketAddr = ([127, 0, 0, 1], port).into();
        let from_source = |source: [u8; 4]| ConnectOptions {
            source: Some(source.into()),
            mark: std::num::NonZeroU32::new(7),
            ..ConnectOptions::default()
        };
        assert_eq!(
            check_with(
                address,
                &CheckMethod::Tcp,
                &from_source([127, 0, 0, 9]),
                TIMEOUT
            )
            .await,
            Ok(())
        );
        assert_eq!(
            listener.accept().await.unwrap().1.ip(),
            Ipv4Addr::new(127, 0, 0, 9)
        );
        let foreign_source = check_with(
            address,
            &CheckMethod::Tcp,
            &from_source([203, 0, 113, 77]),
            TIMEOUT,
        )
        .await;
        assert!(
            foreign_source.unwrap_err().starts_with("skipped: "),
            "the source address is not local"
        );
        let missing_interface = ConnectOptions {
            interface: Some("no-such-if".to_owned()),
            ..ConnectOptions::default()
        };
        assert!(
            check_with(address, &CheckMethod::Tcp, &missing_interface, TIMEOUT)
                .await
                .unwrap_err()
                .starts_with("skipped: ")
        );
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn udp_check_can_use_link_local_source() {
    hamesh_testing::veth::with_veth_pair(async |_| {
        hamesh_testing::veth::add_ipv6_address("fe80::9").await;
        let link: std::net::IpAddr = "fe80::9".parse().unwrap();
        let options = ConnectOptions {
            source: Some(link),
            interface: Some("eth0".to_owned()),
            ..ConnectOptions::default()
        };
        for method in [
            CheckMethod::Udp {
                payload: None,
                reply: None,
            },
            CheckMethod::Dns {
                name: "example.org".to_owned(),
                record: DnsRecordType::A,
            },
        ] {
            let result = check_with(SocketAddr::new(link, 9), &method, &options, TIMEOUT).await;
            assert_eq!(result, Err("port unreachable".to_owned()));
        }
    });
}

/// Starts an HTTPS server that echoes the SNI name. Also returns its self-signed certificate for
/// `lb.example.org`.
async fn tls_server(
    versions: &[&'static rustls::SupportedProtocolVersion],
) -> (SocketAddr, String) {
    let params = rcgen::CertificateParams::new(["lb.example.org".to_owned()]).unwrap();
    tls_server_with(versions, &params).await
}

async fn tls_server_with(
    versions: &[&'static rustls::SupportedProtocolVersion],
    params: &rcgen::CertificateParams,
) -> (SocketAddr, String) {
    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = params.self_signed(&key).unwrap();
    let key = rustls_pki_types::PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    let provider = hamesh_config::crypto_provider();
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(versions)
        .unwrap();
    let config = config
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], key)
        .unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(std::sync::Arc::new(config));
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let acceptor = acceptor.clone();
            tokio::spawn(async move {
                let Ok(mut stream) = acceptor.accept(stream).await else {
                    return;
                };
                let sni = stream
                    .get_ref()
                    .1
                    .server_name()
                    .unwrap_or("no-sni")
                    .to_owned();
                let mut request = [0; 1024];
                assert!(stream.read(&mut request).await.unwrap_or(0) <= request.len());
                // Sends neither Content-Length nor close_notify.
                stream
                    .write_all(format!("HTTP/1.0 200 OK\r\n\r\nfor {sni}").as_bytes())
                    .await
                    .unwrap();
                stream.flush().await.unwrap();
            });
        }
    });
    (address, certificate.pem())
}

#[tokio::test]
async fn ca_certificate_on_the_server_is_explained() {
    let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let (address, pem) = tls_server_with(&[&rustls::version::TLS13], &params).await;

    let ca = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&ca, pem).unwrap();
    let files = TlsFiles {
        ca: Some(ca.path().into()),
        client: None,
    };
    let tls = Some(TlsConfig::load(None, files, &Disk).unwrap());

    let method = CheckMethod::Http(HttpCheck { tls, ..get() });
    let reason = check(address, &method, TIMEOUT).await.unwrap_err();
    assert!(reason.contains("CA:FALSE"), "{reason}");
}

#[tokio::test]
async fn certificate_outside_its_dates_fails_only_a_client_check() {
    for (first_year, last_year, expected) in [
        (2020, 4096, None),
        (2020, 2021, Some("expired on Jan  1 00:00:00 2021")),
        (4000, 4096, Some("not valid until Jan  1 00:00:00 4000")),
    ] {
        let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        params.not_before = rcgen::date_time_ymd(first_year, 1, 1);
        params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
        let (address, _) = tls_server_with(&[&rustls::version::TLS13], &params).await;

        let run = async |checks_dates| {
            let tls = Some(TlsConfig {
                checks_dates,
                ..TlsConfig::load(None, TlsFiles::default(), &Disk).unwrap()
            });
            check(
                address,
                &CheckMethod::Http(HttpCheck { tls, ..get() }),
                TIMEOUT,
            )
            .await
        };
        assert_eq!(run(false).await, Ok(()));

        let result = run(true).await;
        match expected {
            Some(phrase) => assert!(result.unwrap_err().contains(phrase), "{phrase}"),
            None => assert_eq!(result, Ok(())),
        }
    }
}

#[tokio::test]
async fn tls_verifies_certificate_only_with_ca() {
    let dir = tempfile::tempdir().unwrap();
    for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
        let (address, pem) = tls_server(&[version]).await;
        let ca = dir.path().join("ca.pem");
        let other = dir.path().join("other.pem");
        std::fs::write(&ca, pem).unwrap();
        std::fs::write(&other, tls_server(&[version]).await.1).unwrap();
        let with = async |name: Option<&str>, ca: Option<&std::path::Path>, expected_sni: &str| {
            let files = TlsFiles {
                ca: ca.map(Into::into),
                client: None,
            };
            let tls = Some(TlsConfig::load(name.map(str::to_owned), files, &Disk).unwrap());
            let regex = Some(BodyPattern::new(&format!("^for {expected_sni}$")).unwrap());
            check(
                address,
                &CheckMethod::Http(HttpCheck {
                    tls,
                    regex,
                    ..get()
                }),
                TIMEOUT,
            )
            .await
        };
        assert_eq!(with(None, None, "no-sni").await, Ok(()));
        assert_eq!(
            with(Some("www.example.org"), None, "www.example.org").await,
            Ok(()),
            "the name is not verified"
        );
        assert_eq!(
            with(Some("lb.example.org"), Some(&ca), "lb.example.org").await,
            Ok(())
        );
        for (name, ca) in [
            (Some("www.example.org"), &ca),
            (None, &ca),
            (Some("lb.example.org"), &other),
        ] {
            let reason = with(name, Some(ca), "").await.unwrap_err();
            assert!(
                reason.starts_with("TLS: invalid peer certificate"),
                "{reason}"
            );
        }
    }
    let plain = server(b"HTTP/1.1 200 OK\r\n\r\n", b"").await;
    let tls = Some(TlsConfig::load(None, TlsFiles::default(), &Disk).unwrap());
    assert!(
        check(
            plain,
            &CheckMethod::Http(HttpCheck { tls, ..get() }),
            TIMEOUT
        )
        .await
        .unwrap_err()
        .starts_with("TLS: ")
    );
}

/// The raw socket needs `CAP_NET_RAW`.
#[test]
#[ignore = "needs network namespaces"]
fn ping_succeeds_on_loopback_and_times_out_on_unused_address() {
    hamesh_testing::veth::with_veth_pair(async |_| {
        let ping = async |ip: &str, interface: Option<&str>, timeout| {
            let options = ConnectOptions {
                interface: interface.map(str::to_owned),
                ..ConnectOptions::default()
            };
            check_with(
                SocketAddr::new(ip.parse().unwrap(), 0),
                &CheckMethod::Ping,
                &options,
                timeout,
            )
            .await
        };
        for ip in ["127.0.0.1", "127.9.9.9", "::1"] {
            assert_eq!(ping(ip, None, TIMEOUT).await, Ok(()), "{ip}");
        }
        assert!(
            ping("127.0.0.1", Some("no-such-if"), TIMEOUT)
                .await
                .unwrap_err()
                .starts_with("skipped: ")
        );
        // Binding to `lo` keeps the request on this host, where the address is unassigned.
        assert_eq!(
            ping("192.0.2.1", Some("lo"), SHORT_TIMEOUT).await,
            Err("no response within 500ms".to_owned())
        );
    });
}

#[test]
#[ignore = "needs network namespaces and nft"]
fn only_replies_connection_timeouts_and_icmp_errors_are_path_evidence() {
    const FILTER: &str =
        "add table inet t; add chain inet t c { type filter hook input priority 0; };
        add rule inet t c th dport 1 drop;
        add rule inet t c th dport 2 reject;
        add rule inet t c th dport 3 reject with icmpx host-unreachable";

    hamesh_testing::veth::with_veth_pair(async |_| {
        let status = std::process::Command::new("nft").arg(FILTER).status();
        assert!(status.unwrap().success());
        let busy = server(b"HTTP/1.1 503 Busy\r\n\r\n", b"").await.to_string();
        let _hung = TcpListener::bind("127.0.0.1:5").await.unwrap();
        let udp = || CheckMethod::Udp {
            payload: None,
            reply: None,
        };
        let udp_with_reply = CheckMethod::Udp {
            payload: None,
            reply: Some(UdpReply {
                prefix: String::new(),
                length: 0..=255,
            }),
        };
        let dns = CheckMethod::Dns {
            name: ".".to_owned(),
            record: DnsRecordType::Soa,
        };

        for (address, method, timeout, expected) in [
            (&*busy, CheckMethod::Tcp, TIMEOUT, false),
            (&*busy, http(), TIMEOUT, false),
            ("127.0.0.1:5", http(), SHORT_TIMEOUT, false),
            ("127.0.0.1:1", http(), SHORT_TIMEOUT, true),
            ("127.0.0.1:2", http(), TIMEOUT, true),
            ("[::1]:2", CheckMethod::Tcp, TIMEOUT, true),
            ("127.0.0.1:3", CheckMethod::Tcp, TIMEOUT, true),
            ("127.0.0.1:3", udp(), TIMEOUT, true),
            ("[::1]:3", udp(), TIMEOUT, true),
            ("127.0.0.1:1", udp_with_reply, SHORT_TIMEOUT, true),
            ("127.0.0.1:1", dns, SHORT_TIMEOUT, true),
            ("203.0.113.1:80", CheckMethod::Ping, TIMEOUT, true),
            ("127.0.0.1:4", CheckMethod::Tcp, TIMEOUT, false),
            ("127.0.0.1:1", udp(), SHORT_TIMEOUT, false),
        ] {
            let check = Check {
                timeout,
                ..fixtures::check(method)
            };
            let report = run(DirectAccess, address.parse().unwrap(), &check).await;
            assert_eq!(report.is_unreachable, expected, "{address}: {report:?}");
        }
    });
}

#[test]
fn pattern_matches_bytes_unless_it_enables_unicode() {
    let is_match = |pattern| {
        BodyPattern::new(pattern)
            .unwrap()
            .is_match("Größe".as_bytes())
    };
    assert!(is_match("Größe") && is_match(r"Gr\b"));
    assert!(!is_match(r"(?u)Gr\b"));
}

#[tokio::test]
async fn body_that_ends_early_fails_only_no_regex_in_toml() {
    let pattern = |text: &str| Some(BodyPattern::new(text).unwrap());
    let forbidding = CheckMethod::Http(HttpCheck {
        no_regex: pattern("error"),
        ..get()
    });
    let requiring = CheckMethod::Http(HttpCheck {
        regex: pattern("status"),
        ..get()
    });

    let responses: [&[u8]; 2] = [
        b"HTTP/1.1 200 OK\r\nContent-Length: 500\r\n\r\nstatus: ",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n8\r\nstatus: \r\n",
    ];
    for response in responses {
        let page = server(response, b"").await;
        let result = check(page, &forbidding, TIMEOUT).await;
        assert_eq!(result, Err("the body ends early".to_owned()));
        assert_eq!(check(page, &requiring, TIMEOUT).await, Ok(()));
        assert_eq!(check(page, &http(), TIMEOUT).await, Ok(()));

        let keepalived = Check {
            timers: TimerRules::Keepalived,
            timeout: TIMEOUT,
            ..fixtures::check(forbidding.clone())
        };
        let report = run(DirectAccess, page, &keepalived).await;
        assert_matches!(report.result, CheckResult::Up(_), "{report:?}");
    }
}

/// Runs attempts of a UDP check without `reply`, and returns whether each has passed.
async fn repeat_udp_check(address: SocketAddr, timers: TimerRules, count: usize) -> Vec<bool> {
    let check = Check {
        timers,
        timeout: SHORT_TIMEOUT,
        ..fixtures::check(CheckMethod::Udp {
            payload: None,
            reply: None,
        })
    };

    let mut late = LateErrors::default();
    let mut results = Vec::new();
    for _ in 0..count {
        let report = run_next(DirectAccess, address, &check, &mut late).await;
        results.push(matches!(report.result, CheckResult::Up(_)));
        tokio::time::sleep(SHORT_TIMEOUT + SHORT_TIMEOUT / 2).await;
    }
    results
}

/// ARP fails after 3 s, between two attempts. The later attempts must not pass in silence.
#[test]
#[ignore = "needs network namespaces"]
fn udp_check_keeps_failing_for_a_host_that_answers_no_arp() {
    hamesh_testing::veth::with_veth_pair(async |_| {
        let silent = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let absent = SocketAddr::from(([10, 9, 0, 77], 53));
        let (silent, absent, keepalived) = tokio::join!(
            repeat_udp_check(silent.local_addr().unwrap(), TimerRules::Native, 7),
            repeat_udp_check(absent, TimerRules::Native, 7),
            repeat_udp_check(absent, TimerRules::Keepalived, 7),
        );

        assert_eq!(silent, [true; 7]);
        assert_eq!(absent[3..], [false; 4]);
        assert!(keepalived[3..].contains(&true), "{keepalived:?}");
    });
}
