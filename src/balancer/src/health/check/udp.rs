//! The UDP check.

use super::deadline::Deadline;
use super::error::CheckError;
use super::socket::connect_udp;
use hamesh_config::{ConnectOptions, UdpReply};
use std::io::{Error, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::time::Instant;

/// The length of the datagram that is sent if the check configures no payload.
const RANDOM_PAYLOAD_LEN: usize = 32;
/// The longest time from a datagram to its ICMP error. Linux gives up ARP and neighbour discovery
/// after 3 s.
const MAX_ERROR_DELAY: Duration = Duration::from_secs(4);

/// The state that a UDP check without `reply` passes from one attempt to the next.
///
/// The ICMP error for a server without power arrives after the usual timeout.
#[derive(Default)]
pub struct LateErrors {
    /// The socket of the latest attempts, if they have ended in silence.
    silent: Option<SilentSocket>,
    /// The latest error, until a reply or a long silence shows that it has ended.
    error: Option<String>,
}

struct SilentSocket {
    socket: UdpSocket,
    first_sent: Instant,
}

impl LateErrors {
    /// Whether the next attempt does not need this value.
    pub fn is_empty(&self) -> bool {
        self.silent.is_none() && self.error.is_none()
    }

    /// Returns the socket of the previous attempt, unless it has received an error since.
    fn take_socket(&mut self) -> Option<SilentSocket> {
        let silent = self.silent.take()?;
        let Ok(Some(error)) = silent.socket.take_error() else {
            return Some(silent);
        };

        self.error = Some(udp_error(error).to_string());
        None
    }
}

/// The way in which a server has passed a check that requires no reply.
pub(super) enum Response {
    Reply,
    Silence,
}

/// Sends `payload`, and fails if the reply does not match `reply`. The caller applies the timeout.
pub(super) async fn expect_reply(
    address: SocketAddr,
    options: &ConnectOptions,
    payload: Option<&[u8]>,
    reply: &UdpReply,
) -> Result<(), CheckError> {
    let socket = connect_udp(address, options).await?;
    let datagram = exchange(&socket, payload).await.map_err(udp_error)?;
    if !matches_reply(reply, &datagram) {
        let reason = format!("unexpected reply of {} bytes", datagram.len());
        return Err(CheckError::Failed(reason));
    }

    Ok(())
}

/// Sends `payload`, and fails if this datagram or that of an earlier attempt causes an ICMP error.
pub(super) async fn expect_no_error(
    address: SocketAddr,
    options: &ConnectOptions,
    payload: Option<&[u8]>,
    deadline: Deadline,
    late: &mut LateErrors,
) -> Result<Response, CheckError> {
    let silent = match late.take_socket() {
        Some(silent) => silent,
        None => SilentSocket {
            socket: connect_udp(address, options).await?,
            first_sent: Instant::now(),
        },
    };
    if silent.first_sent.elapsed() >= MAX_ERROR_DELAY {
        late.error = None;
    }
    let earlier_error = late.error.take();

    // keepalived ignores late errors. Other checks can need a fixed source port between attempts.
    let detects_late_errors = !deadline.follows_keepalived() && options.source_port == 0;

    match deadline.limit(exchange(&silent.socket, payload)).await {
        Ok(Ok(_)) => Ok(Response::Reply),
        Ok(Err(error)) => {
            // The next error of a failed address resolution can be late again.
            let may_recur_late = detects_late_errors && error.kind() == ErrorKind::HostUnreachable;
            let error = udp_error(error);
            late.error = may_recur_late.then(|| error.to_string());
            Err(error)
        }
        Err(_) => {
            late.silent = detects_late_errors.then_some(silent);
            late.error.clone_from(&earlier_error);
            match earlier_error {
                Some(error) => Err(CheckError::Unreachable(error)),
                None => Ok(Response::Silence),
            }
        }
    }
}

/// Sends `payload`, or else random bytes, and waits for a reply or an ICMP error.
async fn exchange(socket: &UdpSocket, payload: Option<&[u8]>) -> Result<Vec<u8>, Error> {
    let random: [u8; RANDOM_PAYLOAD_LEN] = std::array::from_fn(|_| fastrand::u8(..));
    socket.send(payload.unwrap_or(&random)).await?;

    let mut datagram = vec![0; usize::from(u16::MAX)];
    let length = socket.recv(&mut datagram).await?;
    datagram.truncate(length);
    Ok(datagram)
}

/// Whether `datagram` has the length and the prefix that `reply` expects.
///
/// The prefix is a string of hexadecimal digits, in which `X` matches any digit. As in keepalived,
/// only the length can reject a datagram that ends within the prefix.
fn matches_reply(reply: &UdpReply, datagram: &[u8]) -> bool {
    let fits = u16::try_from(datagram.len()).is_ok_and(|length| reply.length.contains(&length));
    if !fits {
        return false;
    }

    let nibbles = datagram.iter().flat_map(|byte| [byte >> 4, byte & 0x0f]);
    for (pattern, nibble) in reply.prefix.chars().zip(nibbles) {
        if let Some(expected) = pattern.to_digit(16)
            && expected != u32::from(nibble)
        {
            return false;
        }
    }

    true
}

/// Converts the error of a UDP socket, on which `ECONNREFUSED` means ICMP "port unreachable".
pub(super) fn udp_error(error: Error) -> CheckError {
    if error.kind() == ErrorKind::ConnectionRefused {
        CheckError::Unreachable("port unreachable".to_owned())
    } else {
        error.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_must_match_prefix_and_length() {
        let reply = |prefix: &str, length| UdpReply {
            prefix: prefix.to_owned(),
            length,
        };
        assert!(matches_reply(&reply("", 0..=255), b""));
        assert!(matches_reply(&reply("706FX7", 0..=255), b"poggle"));
        assert!(!matches_reply(&reply("706FX8", 0..=255), b"poggle"));
        assert!(matches_reply(&reply("706F", 0..=255), b"p"));
        assert!(!matches_reply(&reply("706F", 2..=255), b"p"));
        assert!(
            !matches_reply(&reply("70", 4..=5), b"pon")
                && matches_reply(&reply("70", 4..=5), b"pong")
                && !matches_reply(&reply("70", 4..=5), b"ponggg")
        );
    }
}
