//! Finds the external VRRP routers that would not understand a new configuration.
//!
//! The running instances cannot tell: they may agree with such a router, or have another VRID. This
//! module therefore receives one advertisement itself.

use futures_util::future::join_all;
use hamesh_config::finding::{Code, Finding};
use hamesh_config::{Config, InstanceConfig, mismatch_advice};
use hamesh_director::DirectorStatus;
use hamesh_kernel::socket::{Encapsulation, VrrpSocket};
use hamesh_model::address::Interface;
use hamesh_vrrp::advert::{self, IpHeader};
use hamesh_vrrp::mismatch::Mismatch;
use nix::net::if_::if_nametoindex;
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::timeout;

/// How long to wait for an advertisement. The status reports a slower router after the change.
const LISTEN_TIMEOUT: Duration = Duration::from_millis(2500);
/// The most instances to listen for, which bounds the number of open sockets.
const MAX_INSTANCES: usize = 32;

/// Describes each router to which an instance of `new` would yield, with the settings that would
/// make the two agree.
///
/// It listens only for the instances that follow an external MASTER now, or whose new addresses are
/// `in_use`. That excludes the advertisements of members.
pub async fn find_incompatible_routers(
    new: &Config,
    director: &DirectorStatus,
    in_use: impl Fn(IpAddr) -> bool,
) -> Vec<Finding> {
    let may_have_router = |name: &str, instance: &InstanceConfig| {
        let running = director.instances.get(name);
        running.is_some_and(|status| status.vrrp.state.followed_master().is_some())
            || instance.entries().any(|vip| in_use(vip.addr()))
    };

    let searches = new
        .instances
        .iter()
        .filter(|(name, instance)| {
            instance.priority.is_some()
                && instance.yields_to_incompatible_routers()
                && may_have_router(name, instance)
        })
        .take(MAX_INSTANCES)
        .map(async |(name, instance)| {
            let (router, mismatch) = timeout(LISTEN_TIMEOUT, listen(instance)).await.ok()??;
            let message = format!(
                "vip.{name} would stay BACKUP, because the external router {router} has other \
                 VRRP settings. To agree with it, {}",
                mismatch_advice(mismatch)
            );
            Some(Finding::new(Code::IncompatibleRouter, name, message))
        });

    join_all(searches).await.into_iter().flatten().collect()
}

/// Waits for an advertisement with the VRID of `instance`, and returns its sender if that is
/// incompatible.
async fn listen(instance: &InstanceConfig) -> Option<(IpAddr, Mismatch)> {
    let interface = Interface {
        index: if_nametoindex(instance.interface.as_str()).ok()?,
        name: instance.interface.clone(),
    };
    let socket = VrrpSocket::open(&interface, instance.family, Encapsulation::Plain).ok()?;
    socket.join(instance.multicast_group()).ok()?;

    let mut buffer = vec![0; u16::MAX.into()];
    loop {
        let packet = socket.receive(&mut buffer).await.ok()?;
        if advert::vrid(packet.payload) != Some(instance.vrid) {
            continue;
        }

        let header = IpHeader {
            source: packet.source,
            destination: packet.destination,
            ttl: packet.ttl,
        };
        let decoded = instance.decode_incompatible(&header, packet.payload)?;
        return Some((header.source, decoded.mismatch));
    }
}
