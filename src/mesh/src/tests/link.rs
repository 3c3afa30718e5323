//! A UDP proxy that emulates delay, loss and limited bandwidth.

use super::address;
use crate::transport::lease_address;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::net::UdpSocket;
use tokio::time::sleep_until;

/// A datagram that would queue for longer is dropped.
const MAX_QUEUE_DELAY: Duration = Duration::from_millis(500);
/// The Ethernet, IP and UDP headers.
const HEADER_BYTES: usize = 42;

/// One direction of a link. All flows on it share the bandwidth.
#[derive(Debug)]
pub struct EmulatedLink {
    pub delay: Duration,
    pub loss_percent: u8,
    pub bytes_per_second: u32,
    busy_until: Mutex<Instant>,
}

impl EmulatedLink {
    pub fn new(delay: Duration, loss_percent: u8, bytes_per_second: u32) -> Arc<Self> {
        Arc::new(Self {
            delay,
            loss_percent,
            bytes_per_second,
            busy_until: Mutex::new(Instant::now()),
        })
    }

    /// Queues a datagram and returns its arrival time, or `None` if it is dropped.
    fn arrival(&self, length: usize) -> Option<Instant> {
        let (mut busy_until, now) = (self.busy_until.lock().unwrap(), Instant::now());
        let start = now.max(*busy_until);
        if fastrand::u8(..100) < self.loss_percent || start - now > MAX_QUEUE_DELAY {
            return None;
        }
        *busy_until = start
            + Duration::from_secs(1) * u32::try_from(length + HEADER_BYTES).unwrap()
                / self.bytes_per_second;
        Some(*busy_until + self.delay)
    }

    async fn transmit(self: Arc<Self>, bytes: Vec<u8>, socket: Arc<UdpSocket>, to: SocketAddr) {
        if let Some(arrival) = self.arrival(bytes.len()) {
            sleep_until(arrival.into()).await;
            socket.send_to(&bytes, to).await.ok();
        }
    }
}

/// Starts a proxy for one client to the mesh and lease ports of `to`. Returns the proxy's mesh
/// address.
pub async fn start_proxy(
    to: SocketAddr,
    forward: &Arc<EmulatedLink>,
    reverse: &Arc<EmulatedLink>,
) -> SocketAddr {
    let proxy = address();
    for (proxy, to) in [(proxy, to), (lease_address(proxy), lease_address(to))] {
        let frontend = Arc::new(UdpSocket::bind(proxy).await.unwrap());
        let backend = Arc::new(
            UdpSocket::bind(SocketAddr::new(proxy.ip(), 0))
                .await
                .unwrap(),
        );
        let (forward, reverse) = (forward.clone(), reverse.clone());
        tokio::spawn(async move {
            let (mut client, mut request, mut response) = (None, [0; 2048], [0; 2048]);
            loop {
                tokio::select! {
                    Ok((length, from)) = frontend.recv_from(&mut request) => {
                        client = Some(from);
                        tokio::spawn(forward.clone().transmit(request[..length].to_vec(), backend.clone(), to));
                    }
                    Ok((length, _)) = backend.recv_from(&mut response) => {
                        let Some(client) = client else { continue };
                        tokio::spawn(reverse.clone().transmit(response[..length].to_vec(), frontend.clone(), client));
                    }
                }
            }
        });
    }
    proxy
}
