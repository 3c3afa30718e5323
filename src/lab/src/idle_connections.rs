//! TCP connections to the echo server of a [guest](crate::guest) that send nothing until they are
//! tested.

use super::client::ECHO_PORT;
use super::host::Host;
use super::wait::TIMEOUT;
use anyhow::{Context, Result};
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

/// A connection without an echo after this long counts as lost.
const ECHO_TIMEOUT: Duration = Duration::from_secs(5);

/// The clients' ends of [`Self::COUNT`] connections.
#[derive(Debug)]
pub struct IdleConnections(Vec<TcpStream>);

impl IdleConnections {
    /// The number of connections.
    pub const COUNT: usize = 20;

    /// Connects `client` to `vip`.
    ///
    /// # Errors
    /// A connection cannot be established.
    pub fn open(client: &Host, vip: IpAddr) -> Result<Self> {
        let address = SocketAddr::new(vip, ECHO_PORT);
        let connect = |_| {
            let stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
            stream.set_read_timeout(Some(ECHO_TIMEOUT))?;
            exchange_byte(&stream)?;
            Ok(stream)
        };

        let streams = client
            .netns()
            .run(|| (0..Self::COUNT).map(connect).collect());
        streams
            .map(Self)
            .with_context(|| format!("connecting to {address}"))
    }

    /// Sends a byte on each connection, and returns the number of echoes.
    #[must_use]
    pub fn count_working(&self) -> usize {
        let results = self.0.iter().map(exchange_byte);
        results.filter(Result::is_ok).count()
    }
}

fn exchange_byte(mut stream: &TcpStream) -> io::Result<()> {
    stream.write_all(&[0])?;
    stream.read_exact(&mut [0])
}
