//! The SMTP check (RFC 5321): reads the greeting, then sends HELO and QUIT.

use super::deadline::Deadline;
use super::error::CheckError;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The limit in bytes for all lines of one reply.
const MAX_REPLY_LEN: usize = 4096;
/// Holds the longest reply line (RFC 5321 section 4.5.3.1.5).
const READ_BUFFER_LEN: usize = 512;
/// The number of digits in a reply code.
const CODE_LEN: usize = 3;

// The reply codes of RFC 5321 section 4.2.3.
const SERVICE_READY: u16 = 220;
const ACTION_COMPLETED: u16 = 250;

/// The result of parsing the bytes of a reply that have arrived so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParsedReply {
    /// The last line has arrived, and starts with this code.
    Complete(u16),
    /// The last line has not arrived yet.
    Incomplete,
    /// A line does not start with a three-digit code.
    Invalid,
}

/// Runs an SMTP session without sending mail. `helo` is the host name to send with HELO.
pub(super) async fn greet(
    mut stream: TcpStream,
    helo: &str,
    deadline: Deadline,
) -> Result<(), CheckError> {
    let greeting = expect(&mut stream, "the greeting", SERVICE_READY);
    deadline.limit(greeting).await??;

    stream
        .write_all(format!("HELO {helo}\r\n").as_bytes())
        .await?;
    let reply = expect(&mut stream, "HELO", ACTION_COMPLETED);
    deadline.limit(reply).await??;

    // Like keepalived, accept any reply to QUIT.
    stream.write_all(b"QUIT\r\n").await?;
    let mut buffer = [0; READ_BUFFER_LEN];
    match deadline.limit(stream.read(&mut buffer)).await?? {
        0 => Err(CheckError::failed("connection closed at QUIT")),
        _ => Ok(()),
    }
}

/// Reads a complete reply and checks its code. `stage` names the step in errors.
async fn expect(stream: &mut TcpStream, stage: &str, expected: u16) -> Result<(), CheckError> {
    let mut reply = Vec::new();
    loop {
        let mut buffer = [0; READ_BUFFER_LEN];
        let length = stream.read(&mut buffer).await?;
        if length == 0 {
            return Err(CheckError::Failed(format!("connection closed at {stage}")));
        }
        reply.extend_from_slice(&buffer[..length]);

        let reason = match parse_reply_code(&reply) {
            ParsedReply::Complete(code) if code == expected => return Ok(()),
            ParsedReply::Complete(code) => format!("SMTP code {code} at {stage}"),
            ParsedReply::Invalid => "invalid SMTP reply".to_owned(),
            ParsedReply::Incomplete if reply.len() > MAX_REPLY_LEN => {
                format!("SMTP reply too long at {stage}")
            }
            ParsedReply::Incomplete => continue,
        };
        return Err(CheckError::Failed(reason));
    }
}

/// Finds the code in the last line of a reply (RFC 5321 section 4.2.1).
pub fn parse_reply_code(reply: &[u8]) -> ParsedReply {
    let complete_lines = reply
        .split_inclusive(|byte| *byte == b'\n')
        .filter(|line| line.ends_with(b"\n"));

    for line in complete_lines {
        let Some(code) = line_code(line) else {
            return ParsedReply::Invalid;
        };

        // A hyphen after the code announces another line.
        if line.get(CODE_LEN) != Some(&b'-') {
            return ParsedReply::Complete(code);
        }
    }

    ParsedReply::Incomplete
}

/// Parses the code at the start of `line`.
fn line_code(line: &[u8]) -> Option<u16> {
    let digits = line.get(..CODE_LEN)?;
    if !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }

    str::from_utf8(digits).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_ends_at_first_line_without_hyphen() {
        let replies: [(&[u8], _); 7] = [
            (b"220 a\r\n", ParsedReply::Complete(220)),
            (b"220-a\r\n250 b\r\n", ParsedReply::Complete(250)),
            (b"220\n", ParsedReply::Complete(220)),
            (b"220-a\r\n220", ParsedReply::Incomplete),
            (b"", ParsedReply::Incomplete),
            (b"22\n", ParsedReply::Invalid),
            (b"\xff\xfe\n220 a\n", ParsedReply::Invalid),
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
