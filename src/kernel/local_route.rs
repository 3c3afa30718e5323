//! Routes in the `local` table. They let a director that is also a real server accept packets for a VIP held elsewhere.

use super::error::KernelError;
use super::netlink::{ROUTE_PROTOCOL, io_error, own_routes};
use hamesh_raft::command::Family;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteScope, RouteType};
use rtnetlink::Handle;
use std::net::IpAddr;

/// `RT_TABLE_LOCAL`.
pub(super) const LOCAL_TABLE: u8 = 255;
/// The index of `lo` in every network namespace.
const LOOPBACK_IFINDEX: u32 = 1;
/// Less preferred than the kernel's route for an assigned address, which has metric 0.
const METRIC: u32 = 7112;

/// A netlink client for the `local` routing table.
#[derive(Clone, Debug)]
pub struct LocalRoutes(Handle);

impl LocalRoutes {
    pub(super) fn new(handle: Handle) -> Self {
        Self(handle)
    }

    /// Adds a route for each of `addresses`, and removes all other local routes that hamesh added.
    pub async fn set(&self, addresses: &[IpAddr]) -> Result<(), KernelError> {
        for family in [Family::V4, Family::V6] {
            for route in own_routes(&self.0, family).await? {
                let is_needed =
                    addresses.iter().any(|ip| route.attributes.contains(&RouteAttribute::Destination((*ip).into())));
                if route.header.table == LOCAL_TABLE && !is_needed {
                    let removed = self.0.route().del(route).execute().await;
                    removed.map_err(|error| KernelError::new("remove a local route to a VIP", io_error(error)))?;
                }
            }
        }
        for address in addresses {
            let added = self.0.route().add(message(*address)).replace().execute().await;
            added.map_err(|error| KernelError::new(format_args!("add local {address} dev lo"), io_error(error)))?;
        }
        Ok(())
    }
}

fn message(address: IpAddr) -> RouteMessage {
    let mut message = RouteMessage::default();
    let (family, length, to) = match address {
        IpAddr::V4(ip) => (AddressFamily::Inet, 32, RouteAddress::Inet(ip)),
        IpAddr::V6(ip) => (AddressFamily::Inet6, 128, RouteAddress::Inet6(ip)),
    };
    message.header.address_family = family;
    message.header.destination_prefix_length = length;
    message.header.table = LOCAL_TABLE;
    message.header.protocol = ROUTE_PROTOCOL;
    message.header.scope = RouteScope::Host;
    message.header.kind = RouteType::Local;
    message.attributes =
        vec![RouteAttribute::Destination(to), RouteAttribute::Oif(LOOPBACK_IFINDEX), RouteAttribute::Priority(METRIC)];
    message
}
