//! The DNS check: one UDP query without EDNS (RFC 1035 section 4.1). Only the response code is
//! checked.

use super::error::CheckError;
use super::socket::connect_udp;
use super::udp::udp_error;
use hamesh_config::{ConnectOptions, DnsRecordType};
use std::net::SocketAddr;

const HEADER_LEN: usize = 12;
/// The largest UDP message without EDNS.
const MAX_MESSAGE_LEN: usize = 512;
/// The QR bit, which marks a response, in the first byte of the flags.
const FLAG_RESPONSE: u8 = 0x80;
/// The RD bit in the first byte of the flags.
const FLAG_RECURSION_DESIRED: u8 = 0x01;
/// The RCODE field in the second byte of the flags.
const RESPONSE_CODE_MASK: u8 = 0x0f;
const CLASS_IN: u16 = 1;

/// Queries the server at `address` for `name`, and succeeds if it reports no error.
///
/// Unrelated datagrams are ignored. The caller enforces the timeout.
pub(super) async fn query(
    address: SocketAddr,
    options: &ConnectOptions,
    name: &str,
    record: DnsRecordType,
) -> Result<(), CheckError> {
    let id = fastrand::u16(..);
    let socket = connect_udp(address, options).await?;
    socket
        .send(&encode_query(id, name, record))
        .await
        .map_err(udp_error)?;

    loop {
        let mut response = [0; MAX_MESSAGE_LEN];
        let length = socket.recv(&mut response).await.map_err(udp_error)?;
        if let Some(result) = parse_response(id, &response[..length]) {
            return result;
        }
    }
}

/// Checks the response code. Returns `None` if the datagram is not a response to query `id`.
pub fn parse_response(id: u16, response: &[u8]) -> Option<Result<(), CheckError>> {
    let [id_high, id_low, flags, code, ..] = *response else {
        return None;
    };
    if response.len() < HEADER_LEN
        || [id_high, id_low] != id.to_be_bytes()
        || flags & FLAG_RESPONSE == 0
    {
        return None;
    }

    let code = match code & RESPONSE_CODE_MASK {
        0 => return Some(Ok(())),
        2 => "SERVFAIL",
        3 => "NXDOMAIN",
        5 => "REFUSED",
        code => &code.to_string(),
    };
    Some(Err(CheckError::Failed(format!("DNS response code {code}"))))
}

/// Encodes a recursive query with one question of class IN.
fn encode_query(id: u16, name: &str, record: DnsRecordType) -> Vec<u8> {
    let mut bytes = id.to_be_bytes().to_vec();
    bytes.extend([FLAG_RECURSION_DESIRED, 0]);
    bytes.extend(1_u16.to_be_bytes()); // QDCOUNT
    bytes.resize(HEADER_LEN, 0); // The other sections are empty.

    for label in name.split('.').filter(|label| !label.is_empty()) {
        // The configuration rejects labels longer than 63 bytes.
        bytes.extend(u8::try_from(label.len()));
        bytes.extend(label.as_bytes());
    }

    bytes.push(0); // The root label ends the name.
    bytes.extend((record as u16).to_be_bytes());
    bytes.extend(CLASS_IN.to_be_bytes());
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_matches_rfc_1035() {
        let root = b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x00\x00\x06\x00\x01";
        assert_eq!(encode_query(0x1234, ".", DnsRecordType::Soa), root);
        let name = encode_query(0, "example.org.", DnsRecordType::Aaaa);
        assert_eq!(
            name[HEADER_LEN..],
            *b"\x07example\x03org\x00\x00\x1c\x00\x01"
        );
    }
}
