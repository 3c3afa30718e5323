//! Two directors joined by four LANs, and the configuration of both programs.

use super::capture::{AdvertStats, OwnerTracker};
use anyhow::{Context, Result};
use futures_util::TryStreamExt;
use hamesh_lab::cluster::Cluster;
use hamesh_lab::host::{Host, Process, link_index};
use hamesh_lab::keepalived;
use hamesh_lab::topology::Topology;
use rtnetlink::packet_route::address::AddressMessage;
use rtnetlink::{Handle, LinkUnspec, LinkVeth};
use std::fmt::Write;
use std::fs;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::Duration;

/// A VRID has eight bits: more virtual routers need more LANs.
const ROUTERS_PER_LAN: u16 = 250;
pub const LANS: u16 = 4;
pub const VIPS_PER_ROUTER: u8 = 4;
/// The advertisement intervals at which hamesh uses the lease profile `fast`.
const FAST_INTERVALS: Range<Duration> = Duration::from_millis(100)..Duration::from_secs(1);
const PRIORITIES: [u8; 2] = [150, 100];

#[derive(Clone, Copy, Debug)]
pub struct Size {
    pub routers: u16,
    pub interval: Duration,
}

impl Size {
    pub fn addresses(self) -> usize {
        usize::from(self.routers) * usize::from(VIPS_PER_ROUTER)
    }

    /// LAN and VRID of each virtual router.
    fn all(self) -> impl Iterator<Item = (u16, u8)> {
        (0..self.routers).filter_map(|n| Some((n / ROUTERS_PER_LAN, u8::try_from(n % ROUTERS_PER_LAN + 1).ok()?)))
    }
}

pub fn lan(number: u16) -> String {
    format!("lan{number}")
}

fn address(lan: u16, third: u8, fourth: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 100 + u8::try_from(lan).unwrap_or_default(), third, fourth)
}

fn vips(lan: u16, vrid: u8) -> impl Iterator<Item = Ipv4Addr> {
    (1..=VIPS_PER_ROUTER).map(move |number| address(lan, number, vrid))
}

/// Uses netlink directly, because `ip` also dumps the links and then blocks while addresses are being added.
async fn list_vips(handle: &Handle) -> Result<Vec<AddressMessage>> {
    let all: Vec<_> = handle.address().get().execute().try_collect().await?;
    Ok(all.into_iter().filter(|message| message.header.prefix_len == 32).collect())
}

pub struct Network {
    topology: Topology,
}

impl Network {
    pub fn new(dir: &Path) -> Result<Self> {
        let network = Self { topology: Topology::new(dir, 1)? };
        for number in 0..LANS {
            network.connect(0, 1, number)?;
            // lb3 is not a candidate, but shares the configuration and therefore needs the interfaces.
            network.connect(2, 3, number)?;
        }
        Ok(network)
    }

    fn connect(&self, one: usize, other: usize, number: u16) -> Result<()> {
        let (one, other) = (self.host(one), self.host(other));
        let target = other.netns().as_raw_fd();
        one.netns().netlink(|handle| async move {
            handle
                .link()
                .add(LinkVeth::new(&lan(number), "far").build())
                .execute()
                .await
                .context("creating a veth pair")?;
            let far = LinkUnspec::new_with_index(link_index(&handle, "far").await?);
            let moved = far.name(lan(number)).setns_by_fd(target).build();
            handle.link().change(moved).execute().await.context("moving the veth peer")
        })?;
        for (host, fourth) in [(one, 1), (other, 2)] {
            host.set_link_up(&lan(number), true)?;
            host.add_address(&lan(number), address(number, 0, fourth), 16)?;
        }
        Ok(())
    }

    fn host(&self, number: usize) -> &Host {
        self.topology.directors.get(number).map_or(&self.topology.witness, |director| &director.host)
    }

    pub fn vip_count(&self, number: usize) -> Result<usize> {
        self.host(number).netns().netlink(|handle| async move { Ok(list_vips(&handle).await?.len()) })
    }

    /// A crashed machine reboots without its VIPs.
    pub fn remove_vips(&self, number: usize) -> Result<()> {
        self.host(number).netns().netlink(|handle| async move {
            for message in list_vips(&handle).await? {
                handle.address().del(message).execute().await?;
            }
            Ok(())
        })
    }

    /// The shortest intervals overload the machine, so the 125 ms lease of the profile `fast` would expire.
    pub fn cluster(&self, size: Size, profile: Option<&str>) -> Result<Cluster> {
        let default_profile = if FAST_INTERVALS.contains(&size.interval) { "fast" } else { "default" };
        let profile = profile.unwrap_or(default_profile);
        let mut toml = format!("[lease]\nprofile = \"{profile}\"\n");
        for (number, vrid) in size.all() {
            let addresses: Vec<String> = vips(number, vrid).map(|vip| format!("\"{vip}/32\"")).collect();
            write!(
                toml,
                "[vip.v{number}-{vrid}]\ninterface = \"{}\"\nvrid = {vrid}\nadvertisement_interval = \"{}ms\"\n\
                 addresses = [{}]\npriority = {{ lb1 = {}, lb2 = {} }}\n",
                lan(number),
                size.interval.as_millis(),
                addresses.join(", "),
                PRIORITIES[0],
                PRIORITIES[1]
            )?;
        }
        let hamesh = Path::new(env!("CARGO_BIN_EXE_hamesh"));
        Cluster::form(&self.topology, hamesh, &toml, |_| {})
    }

    pub fn keepalived(&self, number: usize, size: Size) -> Result<Process> {
        let program = keepalived::program()?;
        let mut text = "global_defs {\n vrrp_version 3\n}\n".to_owned();
        for (lan_number, vrid) in size.all() {
            let addresses: String = vips(lan_number, vrid).map(|vip| format!("  {vip}/32\n")).collect();
            write!(
                text,
                "vrrp_instance v{lan_number}-{vrid} {{\n state BACKUP\n interface {}\n virtual_router_id {vrid}\n priority {}\n \
                 advert_int {}\n virtual_ipaddress {{\n{addresses} }}\n}}\n",
                lan(lan_number),
                PRIORITIES[number],
                size.interval.as_secs_f64()
            )?;
        }
        let host = self.host(number);
        let file = keepalived::config_path(host);
        fs::write(&file, text).with_context(|| file.display().to_string())?;
        keepalived::run_vrrp_only(host, &program)
    }

    pub fn capture_adverts(&self, window: Duration, size: Size) -> Result<AdvertStats> {
        AdvertStats::capture(self.host(0), self.host(1), window, size.interval)
    }

    pub fn watch_owners(&self) -> Result<OwnerTracker> {
        OwnerTracker::watch([self.host(0), self.host(1)])
    }
}
