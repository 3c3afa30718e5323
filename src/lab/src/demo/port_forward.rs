//! Forwards TCP connections from outside the sandbox to a host of the test network.

use crate::host::Host;
use anyhow::Result;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};

/// The pause after a failed `accept`, for example because no file descriptor is free.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Forwards until it is dropped.
pub(super) struct PortForward(#[expect(dead_code, reason = "held for its drop")] Runtime);

impl PortForward {
    /// Connects each client of `listener` to `target` on `host`. If that fails, the client's
    /// connection is closed.
    pub(super) fn start(
        listener: std::net::TcpListener,
        host: &Host,
        target: SocketAddr,
    ) -> Result<Self> {
        // The worker thread inherits the network namespace of its creator.
        let runtime = host.netns().run(|| {
            Ok(Builder::new_multi_thread()
                .worker_threads(1)
                .enable_all()
                .build()?)
        })?;
        listener.set_nonblocking(true)?;
        let listener = runtime.block_on(async { TcpListener::from_std(listener) })?;
        runtime.spawn(async move {
            loop {
                match listener.accept().await {
                    Ok((client, _)) => drop(tokio::spawn(forward(client, target))),
                    Err(_) => tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await,
                }
            }
        });
        Ok(Self(runtime))
    }
}

async fn forward(mut client: TcpStream, target: SocketAddr) -> io::Result<()> {
    let mut server = TcpStream::connect(target).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    copy_bidirectional(&mut client, &mut server).await.map(drop)
}
