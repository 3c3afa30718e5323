//! Deletes the NAT mappings of VIPs.

use super::netlink::{deserialize, encode, is_errno, request, split_messages};
use libc::NETLINK_NETFILTER;
use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP, NetlinkPayload, Nla};
use netlink_packet_netfilter::conntrack::{ConntrackAttribute, ConntrackMessage, IPTuple, Tuple};
use netlink_packet_netfilter::{NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily};
use netlink_sys::Socket;
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

/// Deletes each tracked connection that has DNAT from one of `vips`, or SNAT to one.
///
/// Call this before removing the gate. A mapping outlives the address, so its connection would
/// otherwise resume beside the new holder. This reads the whole connection table, which can take
/// seconds.
///
/// # Errors
/// A netlink request failed. A kernel without connection tracking is not an error.
pub fn delete_nat_mappings(vips: &BTreeSet<IpAddr>) -> io::Result<()> {
    let reader = Socket::new(NETLINK_NETFILTER)?;
    let writer = Socket::new(NETLINK_NETFILTER)?;

    let query = ConntrackMessage::Get(Vec::new());
    let query = encode(NetfilterProtoFamily::Unspec, 0, query, NLM_F_DUMP);
    reader.send(&query, 0)?;

    loop {
        let (datagram, _) = reader.recv_from_full()?;
        for message in split_messages(&datagram)? {
            match deserialize(&message)?.payload {
                NetlinkPayload::InnerMessage(entry) => delete_if_mapped(&writer, entry, vips)?,
                // `EINVAL` means that the kernel has no connection tracking.
                NetlinkPayload::Error(error) if !is_errno(&error.to_io(), Errno::INVAL) => {
                    return Err(error.to_io());
                }
                NetlinkPayload::Done(done) if done.code < 0 => {
                    return Err(io::Error::from_raw_os_error(-done.code));
                }
                NetlinkPayload::Error(_) | NetlinkPayload::Done(_) => return Ok(()),
                NetlinkPayload::Noop | NetlinkPayload::Overrun(_) | _ => {}
            }
        }
    }
}

/// Deletes the connection in `entry` if it translates one of `vips`.
fn delete_if_mapped(
    socket: &Socket,
    entry: NetfilterMessage,
    vips: &BTreeSet<IpAddr>,
) -> io::Result<()> {
    const CTA_ZONE: u16 = 18;

    let NetfilterMessageInner::Conntrack(ConntrackMessage::New(mut attributes)) = entry.inner
    else {
        return Ok(());
    };
    if !maps_vip(&attributes, vips) {
        return Ok(());
    }

    // The original tuple and the zone identify the connection.
    attributes
        .retain(|key| matches!(key, ConntrackAttribute::CtaTupleOrig(_)) || key.kind() == CTA_ZONE);
    let deletion = ConntrackMessage::Delete(attributes);
    let deletion = encode(entry.header.family, 0, deletion, NLM_F_ACK);

    match request(socket, &deletion) {
        // The connection has ended since it was listed.
        Err(error) if is_errno(&error, Errno::NOENT) => Ok(()),
        result => result,
    }
}

/// Whether a connection has DNAT from one of `vips`, or SNAT to one.
fn maps_vip(attributes: &[ConntrackAttribute], vips: &BTreeSet<IpAddr>) -> bool {
    let mut original = None;
    let mut reply = None;
    for attribute in attributes {
        if let ConntrackAttribute::CtaTupleOrig(tuple) = attribute {
            original = addresses(tuple);
        } else if let ConntrackAttribute::CtaTupleReply(tuple) = attribute {
            reply = addresses(tuple);
        }
    }

    let Some(original) = original else {
        return false;
    };
    let Some(reply) = reply else {
        return false;
    };

    // Without translation, the reply has the addresses of the original packet in reverse.
    let has_dnat = original.destination != reply.source;
    let has_snat = original.source != reply.destination;

    (has_dnat && vips.contains(&original.destination))
        || (has_snat && vips.contains(&reply.destination))
}

struct AddressPair {
    source: IpAddr,
    destination: IpAddr,
}

/// The addresses in a conntrack tuple, which describes one direction of a connection.
fn addresses(tuple: &[Tuple]) -> Option<AddressPair> {
    tuple.iter().find_map(|part| {
        let Tuple::Ip(addresses) = part else {
            return None;
        };
        let [
            IPTuple::SourceAddress(source),
            IPTuple::DestinationAddress(destination),
        ] = addresses[..]
        else {
            return None;
        };

        Some(AddressPair {
            source,
            destination,
        })
    })
}
