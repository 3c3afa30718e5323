//! Helpers for route netlink requests.

use super::error::KernelError;
use futures_util::StreamExt;
use hamesh_state::command::Family;
use netlink_packet_core::{ErrorMessage, NLM_F_ACK, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use netlink_packet_route::route::RouteProtocol;
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::Handle;
use std::io;

/// Marks the routes and rules that hamesh added. 112 is the IP protocol number of VRRP.
pub(super) const ROUTE_PROTOCOL: RouteProtocol = RouteProtocol::Other(112);

/// Sends `message` and waits for the acknowledgement. `operation` describes the request in errors.
pub(super) async fn request(
    handle: &Handle,
    message: RouteNetlinkMessage,
    flags: u16,
    operation: String,
) -> Result<(), KernelError> {
    let mut request = NetlinkMessage::from(message);
    request.header.flags = NLM_F_REQUEST | NLM_F_ACK | flags;
    let mut replies = handle
        .clone()
        .request(request)
        .map_err(|error| KernelError::new(&operation, io_error(error)))?;

    while let Some(reply) = replies.next().await {
        if let NetlinkPayload::Error(ErrorMessage {
            code: Some(code), ..
        }) = reply.payload
        {
            return Err(KernelError::new(
                &operation,
                io::Error::from_raw_os_error(-code.get()),
            ));
        }
    }

    Ok(())
}

/// Converts an rtnetlink error, preserving its errno.
pub(super) fn io_error(error: rtnetlink::Error) -> io::Error {
    if let rtnetlink::Error::NetlinkError(ErrorMessage {
        code: Some(code), ..
    }) = error
    {
        io::Error::from_raw_os_error(-code.get())
    } else {
        io::Error::other(error)
    }
}

pub(super) fn address_family(family: Family) -> AddressFamily {
    match family {
        Family::V4 => AddressFamily::Inet,
        Family::V6 => AddressFamily::Inet6,
    }
}
