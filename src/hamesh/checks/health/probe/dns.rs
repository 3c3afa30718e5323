//! The DNS probe: one UDP query without EDNS (RFC 1035 section 4.1). Only the response code is
//! checked.

use super::error::ProbeError;
use super::socket::connect_udp;
use super::udp::udp_error;
use hamesh_config::{ConnectOptions, DnsRecordType};
use std::net::SocketAddr;

const HEADER_LEN: usize = 12;

pub(super) async fn query(
    address: SocketAddr,
    options: &ConnectOptions,
    name: &str,
    record: DnsRecordType,
) -> Result<(), ProbeError> {
    let id = fastrand::u16(..);
    let socket = connect_udp(address, options).await?;
    socket
        .send(&encode_query(id, name, record))
        .await
        .map_err(udp_error)?;

    loop {
        let mut response = [0; 512];
        let length = socket.recv(&mut response).await.map_err(udp_error)?;
        if let Some(result) = parse_response(id, &response[..length]) {
            return result;
        }
    }
}

/// Checks the response code. Returns `None` if the datagram is not a response to query `id`.
pub fn parse_response(id: u16, response: &[u8]) -> Option<Result<(), ProbeError>> {
    let [first, second, flags, code, ..] = *response else {
        return None;
    };
    if response.len() < HEADER_LEN || [first, second] != id.to_be_bytes() || flags & 0x80 == 0 {
        return None;
    }

    let code = match code & 0x0f {
        0 => return Some(Ok(())),
        2 => "SERVFAIL",
        3 => "NXDOMAIN",
        5 => "REFUSED",
        code => &code.to_string(),
    };
    Some(Err(ProbeError::Failed(format!("DNS response code {code}"))))
}

/// Recursion desired, one question, class IN.
fn encode_query(id: u16, name: &str, record: DnsRecordType) -> Vec<u8> {
    let mut bytes = id.to_be_bytes().to_vec();
    bytes.extend([0x01, 0, 0, 1, 0, 0, 0, 0, 0, 0]);

    for label in name.split('.').filter(|label| !label.is_empty()) {
        // The configuration rejects labels longer than 63 bytes.
        bytes.extend(u8::try_from(label.len()));
        bytes.extend(label.as_bytes());
    }

    bytes.push(0);
    bytes.extend((record as u16).to_be_bytes());
    bytes.extend([0, 1]);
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
