//! Many virtual routers on four LANs, configured alike for hamesh and keepalived. Each LAN is one
//! veth pair.

use anyhow::{Context, Result};
use futures_util::TryStreamExt;
use hamesh_lab::host::{Host, Process};
use hamesh_lab::keepalived;
use rtnetlink::Handle;
use rtnetlink::packet_route::address::AddressMessage;
use std::fs;
use std::net::Ipv4Addr;
use std::time::Duration;

/// A VRID has eight bits, so more virtual routers need more LANs.
const ROUTERS_PER_LAN: u16 = 250;
pub const LANS: u16 = 4;

/// A set of at most 1,000 virtual routers.
#[derive(Clone, Copy, Debug)]
pub struct Routers {
    pub count: u16,
    pub addresses_each: u8,
    /// The advertisement interval.
    pub interval: Duration,
}

impl Routers {
    pub fn addresses(self) -> usize {
        usize::from(self.count) * usize::from(self.addresses_each)
    }

    /// All VIPs, in the order of the configuration.
    pub fn vips(self) -> impl Iterator<Item = Ipv4Addr> {
        self.all()
            .flat_map(move |(lan, vrid)| self.vips_of(lan, vrid))
    }

    /// The `[vip]` sections of a `cluster.toml`. `priorities` starts with lb1.
    pub fn cluster_toml(self, priorities: &[u8]) -> String {
        let priorities = (1..)
            .zip(priorities)
            .map(|(node, priority)| format!("lb{node} = {priority}"))
            .collect::<Vec<_>>();
        let section = |(number, vrid)| {
            format!(
                "[vip.v{number}-{vrid}]\ninterface = \"{}\"\nvrid = {vrid}\nadvertisement_interval = \"{}ms\"\n\
                 addresses = [{}]\npriority = {{ {} }}\n",
                lan(number),
                self.interval.as_millis(),
                self.vips_of(number, vrid)
                    .map(|vip| format!("\"{vip}/32\""))
                    .collect::<Vec<_>>()
                    .join(", "),
                priorities.join(", "),
            )
        };
        self.all().map(section).collect()
    }

    /// Writes the host's `keepalived.conf`, and starts keepalived's VRRP subsystem.
    pub fn start_keepalived(self, host: &Host, priority: u8) -> Result<Process> {
        let instance = |(number, vrid)| {
            format!(
                "vrrp_instance v{number}-{vrid} {{\n state BACKUP\n interface {}\n virtual_router_id {vrid}\n \
                 priority {priority}\n advert_int {}\n virtual_ipaddress {{\n{} }}\n}}\n",
                lan(number),
                self.interval.as_secs_f64(),
                self.vips_of(number, vrid)
                    .map(|vip| format!("  {vip}/32\n"))
                    .collect::<String>(),
            )
        };
        let text = format!(
            "global_defs {{\n vrrp_version 3\n}}\n{}",
            self.all().map(instance).collect::<String>()
        );
        let file = keepalived::config_path(host);
        fs::write(&file, text).with_context(|| file.display().to_string())?;
        keepalived::run_vrrp_only(host, &keepalived::program()?)
    }

    /// The LAN and the VRID of each virtual router.
    fn all(self) -> impl Iterator<Item = (u16, u8)> {
        (0..self.count).filter_map(|n| {
            Some((
                n / ROUTERS_PER_LAN,
                u8::try_from(n % ROUTERS_PER_LAN + 1).ok()?,
            ))
        })
    }

    fn vips_of(self, lan: u16, vrid: u8) -> impl Iterator<Item = Ipv4Addr> {
        (1..=self.addresses_each).map(move |number| address(lan, number, vrid))
    }
}

/// The name of a LAN's interface on both hosts.
pub fn lan(number: u16) -> String {
    format!("lan{number}")
}

/// The addresses that [`connect`] gives its two hosts on a LAN.
pub fn host_addresses(lan: u16) -> [Ipv4Addr; 2] {
    [address(lan, 0, 1), address(lan, 0, 2)]
}

fn address(lan: u16, third: u8, fourth: u8) -> Ipv4Addr {
    Ipv4Addr::new(
        10,
        100 + u8::try_from(lan).unwrap_or_default(),
        third,
        fourth,
    )
}

/// Creates all LANs between two hosts.
pub fn connect(first: &Host, second: &Host) -> Result<()> {
    for number in 0..LANS {
        first.connect(&lan(number), second, &lan(number))?;
        for (host, address) in [first, second].into_iter().zip(host_addresses(number)) {
            host.add_address(&lan(number), address, 16)?;
        }
    }
    Ok(())
}

/// The number of VIPs that are configured on the host's interfaces.
pub fn vip_count(host: &Host) -> Result<usize> {
    host.netns()
        .netlink(|handle| async move { Ok(list_vips(&handle).await?.len()) })
}

/// Uses netlink directly, because `ip` also dumps the links and then blocks while addresses are
/// being added.
pub async fn list_vips(handle: &Handle) -> Result<Vec<AddressMessage>> {
    let all: Vec<_> = handle.address().dump().execute().try_collect().await?;
    Ok(all
        .into_iter()
        .filter(|message| message.header.prefix_len == 32)
        .collect())
}
