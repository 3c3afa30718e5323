//! The SMTP probe (RFC 5321): reads the greeting, then sends HELO and QUIT.

use super::error::ProbeError;
use super::socket::connect_tcp;
use hamesh_config::ConnectOptions;
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The limit in bytes for all lines of one reply.
const MAX_REPLY_LEN: usize = 4096;

pub(super) async fn greet(
    address: SocketAddr,
    options: &ConnectOptions,
    helo: &str,
) -> Result<(), ProbeError> {
    let mut stream = connect_tcp(address, options).await?;
    expect(&mut stream, "the greeting", 220).await?;

    stream
        .write_all(format!("HELO {helo}\r\n").as_bytes())
        .await?;
    expect(&mut stream, "HELO", 250).await?;

    stream.write_all(b"QUIT\r\n").await?;
    expect(&mut stream, "QUIT", 221).await
}

/// Reads a complete reply and checks its code. `stage` names the step in errors.
async fn expect(stream: &mut TcpStream, stage: &str, expected: u16) -> Result<(), ProbeError> {
    let mut reply = Vec::new();
    loop {
        let mut buffer = [0; 512];
        let length = stream.read(&mut buffer).await?;
        if length == 0 {
            return Err(ProbeError::Failed(format!("connection closed at {stage}")));
        }
        reply.extend_from_slice(&buffer[..length]);

        let reason = match parse_reply_code(&reply) {
            Some(Some(code)) if code == expected => return Ok(()),
            Some(Some(code)) => format!("SMTP code {code} at {stage}"),
            Some(None) => "invalid SMTP reply".to_owned(),
            None if reply.len() > MAX_REPLY_LEN => format!("SMTP reply too long at {stage}"),
            None => continue,
        };
        return Err(ProbeError::Failed(reason));
    }
}

/// Returns the code of the last line of a reply (RFC 5321 section 4.2.1).
///
/// The result is `None` if the reply is incomplete, and `Some(None)` if a line has no code.
pub fn parse_reply_code(reply: &[u8]) -> Option<Option<u16>> {
    let complete_lines = reply
        .split_inclusive(|byte| *byte == b'\n')
        .filter(|line| line.ends_with(b"\n"));

    for line in complete_lines {
        let code = line
            .get(..3)
            .filter(|code| code.iter().all(u8::is_ascii_digit))
            .and_then(|code| str::from_utf8(code).ok()?.parse().ok());
        if code.is_none() || line.get(3) != Some(&b'-') {
            return Some(code);
        }
    }

    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_ends_at_first_line_without_hyphen() {
        let replies: [(&[u8], _); 7] = [
            (b"220 a\r\n", Some(Some(220))),
            (b"220-a\r\n250 b\r\n", Some(Some(250))),
            (b"220\n", Some(Some(220))),
            (b"220-a\r\n220", None),
            (b"", None),
            (b"22\n", Some(None)),
            (b"\xff\xfe\n220 a\n", Some(None)),
        ];
        for (reply, expected) in replies {
            assert_eq!(
                parse_reply_code(reply),
                expected,
                "{}",
                reply.escape_ascii()
            );
        }
    }
}
