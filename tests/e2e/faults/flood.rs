//! A non-member floods the mesh ports of the holder with packets and handshakes.

use super::fixture::{FAULT_DURATION, Fixture, LB1, harmless_scenario};
use crate::harness::TestCase;
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::MESH_PORT;
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ClientConfig, ConnectionError, Endpoint};
use rustls::RootCertStore;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// The flood comes from the director's loopback interface, because the user-space switch would
/// limit its rate.
const ATTACKER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 66);
/// The ALPN protocols of the two ports.
const PROTOCOLS: [&str; 2] = ["hamesh/1", "hamesh-lease/1"];
const HANDSHAKES_PER_PORT: usize = 64;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_PACKETS: u64 = 5_000_000;
/// A QUIC Initial packet (RFC 9000 section 17.2.2) whose 1,182 bytes of payload cannot be
/// decrypted.
const PACKET: [u8; 1200] = {
    let mut packet = [0x5a; 1200];
    (packet[0], packet[1], packet[2], packet[3], packet[4]) = (0xc0, 0, 0, 0, 1);
    // Two connection ids, a token, and the length.
    (packet[5], packet[14], packet[15], packet[16], packet[17]) = (8, 0, 0, 0x44, 0x9e);
    packet
};

pub fn cases() -> Vec<TestCase> {
    vec![harmless_scenario("overload_by_non_member_flood_moves_no_vip", flood_holder).full()]
}

fn flood_holder(fixture: &mut Fixture) -> Result<()> {
    let host = fixture.host(LB1);
    let ports = [MESH_PORT, MESH_PORT + 1]
        .map(|port| SocketAddr::from((fixture.topology.mesh_address(LB1), port)));
    host.add_address("lo", ATTACKER, 32)?;
    let (packets, handshakes) = host.netns().run(|| {
        thread::scope(|scope| {
            let packets = scope.spawn(|| send_packets(ports));
            let handshakes = start_handshakes(ports)?;
            Ok((
                packets.join().ok().context("the sender panicked")??,
                handshakes,
            ))
        })
    })?;
    ensure!(
        packets > 0 && handshakes > 0,
        "the flood had only {packets} packets and {handshakes} handshakes"
    );
    Ok(())
}

/// Returns the number of packets sent.
fn send_packets(ports: [SocketAddr; 2]) -> Result<u64> {
    let (socket, start) = (UdpSocket::bind((ATTACKER, 0))?, Instant::now());
    let mut sent = 0;
    while start.elapsed() < FAULT_DURATION && sent < MAX_PACKETS {
        for port in ports {
            sent += u64::from(socket.send_to(&PACKET, port).is_ok());
        }
    }
    Ok(sent)
}

/// Returns the number of handshakes in which the node sent its certificate, which the client then
/// rejected.
fn start_handshakes(ports: [SocketAddr; 2]) -> Result<u64> {
    let answered = Arc::new(AtomicU64::new(0));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let endpoint = Endpoint::client((ATTACKER, 0).into())?;
        let mut clients = JoinSet::new();
        for (port, protocol) in ports.into_iter().zip(PROTOCOLS) {
            let mut tls =
                rustls::ClientConfig::builder_with_provider(hamesh_config::crypto_provider())
                    .with_protocol_versions(&[&rustls::version::TLS13])?
                    .with_root_certificates(RootCertStore::empty())
                    .with_no_client_auth();
            tls.alpn_protocols = vec![protocol.into()];
            let config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls)?));
            for _ in 0..HANDSHAKES_PER_PORT {
                let (endpoint, config, answered) =
                    (endpoint.clone(), config.clone(), answered.clone());
                clients.spawn(async move {
                    while let Ok(connecting) =
                        endpoint.connect_with(config.clone(), port, "n1.hamesh.internal")
                    {
                        if let Ok(Err(ConnectionError::TransportError(_))) =
                            timeout(HANDSHAKE_TIMEOUT, connecting).await
                        {
                            answered.fetch_add(1, Ordering::Relaxed);
                        }
                    }
                });
            }
        }
        sleep(FAULT_DURATION).await;
        anyhow::Ok(())
    })?;
    Ok(answered.load(Ordering::Relaxed))
}
