//! A persistent connection to a node's admin socket, for tests that send too many requests to start
//! the CLI for each.

use anyhow::{Context, Result};
use hamesh_lab::wait::TIMEOUT;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

/// The connection closes when the daemon exits or restarts, so all its responses come from one run
/// of the daemon.
pub struct AdminConnection(BufReader<UnixStream>);

impl AdminConnection {
    pub fn open(socket: &Path) -> Result<Self> {
        let stream = UnixStream::connect(socket)
            .with_context(|| format!("connecting to {}", socket.display()))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        Ok(Self(BufReader::new(stream)))
    }

    /// Returns the HTTP status code and the body of the response.
    pub fn request(&mut self, method: &str, path: &str, json: &str) -> Result<(u16, String)> {
        let headers = format!(
            "host: hamesh\r\ncontent-type: application/json\r\ncontent-length: {}",
            json.len()
        );
        self.0
            .get_mut()
            .write_all(format!("{method} {path} HTTP/1.1\r\n{headers}\r\n\r\n{json}").as_bytes())?;

        let lines = self
            .0
            .by_ref()
            .lines()
            .take_while(|line| !line.as_ref().is_ok_and(String::is_empty));
        let head = lines.collect::<Result<Vec<_>, _>>()?;
        let code = head
            .first()
            .and_then(|line| line.split(' ').nth(1))
            .context("no status line")?
            .parse()?;
        let length = head
            .iter()
            .find_map(|line| line.strip_prefix("content-length: "))
            .context("no content length")?;
        let mut body = vec![0; length.parse()?];
        self.0.read_exact(&mut body)?;
        Ok((code, String::from_utf8(body)?))
    }
}
