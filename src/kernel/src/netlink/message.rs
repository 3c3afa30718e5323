//! Decodes route netlink messages without the attributes that the library rejects.
//!
//! The library drops a whole message for one such attribute, such as an alias that is not UTF-8 or
//! a structure that a newer kernel has extended.

use netlink_packet_core::{
    DecodeError, DefaultNla, EmitWriter, Emitable, EncodeError, NetlinkDeserializable,
    NetlinkHeader, NetlinkMessagePayload, Nla, NlasIterator,
};
use netlink_packet_route::RouteNetlinkMessage;

/// A request or a reply. `None` is a reply whose header cannot be decoded.
#[derive(Clone, Debug)]
pub(crate) struct Message(pub Option<RouteNetlinkMessage>);

impl NetlinkDeserializable for Message {
    fn deserialize(header: &NetlinkHeader, payload: &[u8]) -> Result<Self, DecodeError> {
        let complete = RouteNetlinkMessage::deserialize(header, payload).ok();
        Ok(Self(
            complete.or_else(|| decode_valid_attributes(header, payload)),
        ))
    }
}

impl NetlinkMessagePayload for Message {
    fn message_type(&self) -> u16 {
        self.0
            .as_ref()
            .map_or(0, NetlinkMessagePayload::message_type)
    }
}

impl Emitable for Message {
    fn emit_value(&self, out: &mut EmitWriter<'_>) -> Result<(), EncodeError> {
        match &self.0 {
            Some(message) => message.emit_value(out),
            None => Ok(()),
        }
    }
}

/// Adds one attribute after another, because the meaning of some depends on earlier ones.
fn decode_valid_attributes(header: &NetlinkHeader, payload: &[u8]) -> Option<RouteNetlinkMessage> {
    let (fixed, attributes) = payload.split_at_checked(fixed_length(header.message_type)?)?;
    let mut kept = fixed.to_vec();

    for attribute in NlasIterator::new(attributes).ok()? {
        let start = kept.len();
        let copy = DefaultNla::new(attribute.kind(), attribute.value().to_vec());
        copy.emit(&mut kept).ok()?;

        if RouteNetlinkMessage::deserialize(header, &kept).is_err() {
            kept.truncate(start);
        }
    }

    RouteNetlinkMessage::deserialize(header, &kept).ok()
}

/// The size of the structure that precedes the attributes (rtnetlink(7)).
fn fixed_length(message_type: u16) -> Option<usize> {
    Some(match message_type {
        libc::RTM_NEWLINK | libc::RTM_DELLINK => 16,
        libc::RTM_NEWADDR | libc::RTM_DELADDR => 8,
        libc::RTM_NEWROUTE | libc::RTM_DELROUTE => 12,
        libc::RTM_NEWRULE | libc::RTM_DELRULE => 12,
        libc::RTM_NEWNEIGH => 12,
        libc::RTM_NEWTFILTER => 20,
        _ => return None,
    })
}
