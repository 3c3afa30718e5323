//! The UDP check.

use super::error::CheckError;
use super::socket::connect_udp;
use hamesh_config::{ConnectOptions, UdpReply};
use std::io::{Error, ErrorKind};
use std::net::SocketAddr;

/// The length of the datagram that is sent if the check configures no payload.
const RANDOM_PAYLOAD_LEN: usize = 32;

/// Sends `payload`, or else random bytes, and waits for a reply or an ICMP error.
///
/// If `reply` is set, the received datagram must match it. The caller applies the timeout.
pub(super) async fn exchange(
    address: SocketAddr,
    options: &ConnectOptions,
    payload: Option<&[u8]>,
    reply: Option<&UdpReply>,
) -> Result<(), CheckError> {
    let socket = connect_udp(address, options).await?;
    let random: [u8; RANDOM_PAYLOAD_LEN] = std::array::from_fn(|_| fastrand::u8(..));
    socket
        .send(payload.unwrap_or(&random))
        .await
        .map_err(udp_error)?;

    let mut datagram = vec![0; usize::from(u16::MAX)];
    let length = socket.recv(&mut datagram).await.map_err(udp_error)?;
    if reply.is_some_and(|reply| !matches_reply(reply, &datagram[..length])) {
        let reason = format!("unexpected reply of {length} bytes");
        return Err(CheckError::Failed(reason));
    }

    Ok(())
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
