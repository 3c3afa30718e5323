//! Who reaches the ports of the mesh, and is no member.

use crate::faults::bench::{Bench, Measure, Seen};
use crate::faults::catalogue::{lease_of, seen};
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

/// On the director's own loopback: no switch of the laboratory is between, which would give way first.
const STRANGER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 66);
/// What each port speaks.
const PROTOCOLS: [&str; 2] = ["hamesh/1", "hamesh-lease/1"];
/// Handshakes at a time, with each port.
const AT_ONCE: usize = 64;
/// No lease moves; but who floods, who is flooded and who asks for the VIP share the processors of one machine.
const SWAMPED: Duration = Duration::from_millis(200);
/// How long one of them is waited for.
const PATIENCE: Duration = Duration::from_secs(1);
/// The first packet of a connection (RFC 9000 section 17.2.2), whose 1182 bytes of payload nobody has encrypted.
const PACKET: [u8; 1200] = {
    let mut packet = [0x5a; 1200];
    (packet[0], packet[1], packet[2], packet[3], packet[4]) = (0xc0, 0, 0, 0, 1);
    // Two connection ids, a token, and the length.
    (packet[5], packet[14], packet[15], packet[16], packet[17]) = (8, 0, 0, 0x44, 0x9e);
    packet
};

/// Somebody sends the holder as many packets as the machine takes, and shakes as many hands.
pub fn strangers(bench: &mut Bench, _: u32) -> Result<Seen> {
    let holder = bench.holder()?;
    let lease = lease_of(bench, holder)?;
    let host = &bench.scene.directors[holder].host;
    let ports = [MESH_PORT, MESH_PORT + 1].map(|port| SocketAddr::from((bench.scene.mesh_address(holder), port)));
    host.address("lo", STRANGER, 32)?;
    let (from, lasting) = (Instant::now(), bench.lasting(30));
    let flooded = host.netns().run(|| {
        thread::scope(|scope| {
            let packets = scope.spawn(|| flood(ports, lasting));
            let shaken = shake_hands(ports, lasting)?;
            Ok((packets.join().ok().context("the flood has panicked")??, shaken))
        })
    });
    host.remove_address("lo", STRANGER)?;
    let (packets, shaken) = flooded?;
    ensure!(packets > 0 && shaken > 0, "{packets} packets and {shaken} handshakes are no flood");
    let after = lease_of(bench, holder)?;
    ensure!(after == lease, "session and token were {lease:?} and are {after:?}");
    Ok(seen(from, Measure::Gap, SWAMPED, format!("{packets} packets and {shaken} handshakes in {lasting:?}")))
}

/// Packets of no connection, to both ports in turn. Returns how many.
fn flood(ports: [SocketAddr; 2], lasting: Duration) -> Result<u64> {
    let (socket, begun) = (UdpSocket::bind((STRANGER, 0))?, Instant::now());
    let mut sent = 0;
    while begun.elapsed() < lasting {
        for port in ports {
            // A full buffer is a flood too.
            sent += u64::from(socket.send_to(&PACKET, port).is_ok());
        }
    }
    Ok(sent)
}

/// Handshakes that the node has done its part of: it has signed, and whoever asked does not know its CA. Returns how many.
fn shake_hands(ports: [SocketAddr; 2], lasting: Duration) -> Result<u64> {
    let shaken = Arc::new(AtomicU64::new(0));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let endpoint = Endpoint::client((STRANGER, 0).into())?;
        let mut asking = JoinSet::new();
        for (port, protocol) in ports.into_iter().zip(PROTOCOLS) {
            let mut tls =
                rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
                    .with_protocol_versions(&[&rustls::version::TLS13])?
                    .with_root_certificates(RootCertStore::empty())
                    .with_no_client_auth();
            tls.alpn_protocols = vec![protocol.into()];
            let config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls)?));
            for _ in 0..AT_ONCE {
                let (endpoint, config, shaken) = (endpoint.clone(), config.clone(), shaken.clone());
                asking.spawn(async move {
                    while let Ok(connecting) = endpoint.connect_with(config.clone(), port, "n1.hamesh.internal") {
                        if let Ok(Err(ConnectionError::TransportError(_))) = timeout(PATIENCE, connecting).await {
                            shaken.fetch_add(1, Ordering::Relaxed);
                        }
                    }
                });
            }
        }
        sleep(lasting).await;
        anyhow::Ok(())
    })?;
    Ok(shaken.load(Ordering::Relaxed))
}
