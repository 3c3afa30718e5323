//! One long-lived TCP connection, which a move of its VIP resets.

use super::client::Worker;
use super::host::Host;
use super::lock;
use super::wait::{TIMEOUT, wait_until};
use anyhow::{Context, Result};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::Duration;

const SEND_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    sent: usize,
    echoed: usize,
    is_reset: bool,
}

/// Both ends of a connection. The client sends a byte every 10 ms, and the server echoes it.
#[derive(Debug)]
pub struct BusyConnection {
    progress: Arc<Mutex<Progress>>,
    #[expect(dead_code, reason = "held for its drop")]
    worker: Worker,
}

impl BusyConnection {
    /// Connects `client` to `vip`, which `holder` must be serving.
    ///
    /// # Errors
    /// The connection cannot be established.
    pub fn open(client: &Host, holder: &Host, vip: IpAddr) -> Result<Self> {
        let listener = holder.netns().run(|| Ok(TcpListener::bind((vip, 0))?))?;
        let address = listener.local_addr()?;
        let client_end = client
            .netns()
            .run(|| Ok(TcpStream::connect_timeout(&address, TIMEOUT)?))
            .with_context(|| format!("connecting to {address}"))?;
        let (server_end, _) = listener.accept()?;
        for stream in [&client_end, &server_end] {
            stream.set_nodelay(true)?;
            stream.set_nonblocking(true)?;
        }

        let progress = Arc::new(Mutex::new(Progress::default()));
        let shared = Arc::clone(&progress);
        let worker = Worker::repeat(client, move || {
            sleep(SEND_INTERVAL);
            let mut progress = lock(&shared);
            let result = exchange(&client_end, &server_end, &mut progress);
            progress.is_reset |= result.is_err();
        })?;
        Ok(Self { progress, worker })
    }

    /// Waits for a reset or for the echo of the next byte, and returns whether there was a reset.
    ///
    /// # Errors
    /// Neither happens within [`TIMEOUT`].
    pub fn was_reset(&self) -> Result<bool> {
        let sent = lock(&self.progress).sent;
        wait_until("an echo or a reset of the TCP connection", || {
            let progress = lock(&self.progress);
            progress.is_reset || progress.echoed > sent
        })?;
        Ok(lock(&self.progress).is_reset)
    }
}

fn exchange(
    mut client: &TcpStream,
    mut server: &TcpStream,
    progress: &mut Progress,
) -> io::Result<()> {
    let mut buffer = [0; 1024];
    progress.sent += zero_if_blocked(client.write(&[0]))?;

    // The server consumes only the bytes that it could echo.
    let pending = zero_if_blocked(server.peek(&mut buffer))?;
    let written = zero_if_blocked(server.write(&buffer[..pending]))?;
    server.read_exact(&mut buffer[..written])?;

    progress.echoed += zero_if_blocked(client.read(&mut buffer))?;
    Ok(())
}

fn zero_if_blocked(result: io::Result<usize>) -> io::Result<usize> {
    match result {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(0),
        other => other,
    }
}
