//! The Ethernet frame that carries a [`Tag`] to the other directors on a LAN.
//!
//! The frame is neither ARP nor IP. A switch that answers ARP itself forwards it nevertheless, ARP
//! inspection does not count it, and no IP firewall drops it.

use crate::neighbour::{NeighbourMessage, Tag};
use hamesh_model::address::Mac;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::Range;

/// Local Experimental EtherType 1 (IEEE 802-2014 section 9.2.3).
pub const ETHERTYPE: u16 = 0x88b5;
/// The shortest Ethernet frame, without its checksum.
const FRAME_LEN: usize = 60;
/// Distinguishes the frame from others with this EtherType. The last byte is a version.
const PROTOCOL_ID: [u8; 8] = *b"hamesh\0\x01";

// The positions of the fields in the frame.
const DESTINATION: Range<usize> = 0..6;
const SOURCE: Range<usize> = 6..12;
const FRAME_TYPE: Range<usize> = 12..14;
const PROTOCOL: Range<usize> = 14..22;
const TAG: Range<usize> = 22..28;

/// Builds a broadcast frame from `mac`.
pub fn frame(mac: Mac, tag: Tag) -> [u8; FRAME_LEN] {
    let mut frame = [0; FRAME_LEN];
    frame[DESTINATION].fill(0xff);
    frame[SOURCE].copy_from_slice(&mac);
    frame[FRAME_TYPE].copy_from_slice(&ETHERTYPE.to_be_bytes());
    frame[PROTOCOL].copy_from_slice(&PROTOCOL_ID);
    frame[TAG].copy_from_slice(&tag);
    frame
}

/// Parses a [`frame`]. It claims no IP address, so the addresses of the result are 0.0.0.0.
pub fn parse(frame: &[u8]) -> Option<NeighbourMessage> {
    let frame = frame.get(..TAG.end)?;
    if frame[FRAME_TYPE] != ETHERTYPE.to_be_bytes() || frame[PROTOCOL] != PROTOCOL_ID {
        return None;
    }

    let unspecified = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
    Some(NeighbourMessage {
        sender: unspecified,
        claimed: unspecified,
        mac: frame[SOURCE].try_into().ok()?,
        reply_to: None,
        request_for: None,
        tag: Some(frame[TAG].try_into().ok()?),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_frame_of_this_protocol_is_parsed() {
        let mut bytes = frame([2; 6], [7; 6]);
        let message = parse(&bytes).unwrap();
        assert_eq!((message.mac, message.tag), ([2; 6], Some([7; 6])));

        assert_eq!(parse(&bytes[..TAG.end - 1]), None);
        bytes[PROTOCOL.end - 1] += 1;
        assert_eq!(parse(&bytes), None);
    }
}
