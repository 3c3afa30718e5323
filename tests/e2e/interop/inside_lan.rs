//! A second LAN, called the inside LAN, that connects the directors and the peer and has its own
//! VIP.

use super::fixture::wait_sole_responder;
use anyhow::{Context, Result};
use hamesh_lab::PREFIX;
use hamesh_lab::observer::{Observer, PROBE_INTERVAL, observer};
use hamesh_lab::switch::Switch;
use hamesh_lab::topology::Topology;
use std::net::Ipv4Addr;

pub const INSIDE_NIC: &str = "inside";
pub const INSIDE_VIP: Ipv4Addr = Ipv4Addr::new(10, 79, 0, 100);

pub struct InsideLan {
    pub switch: Switch,
    pub observer: Observer,
}

impl InsideLan {
    pub fn attach(topology: &Topology) -> Result<Self> {
        let (observer, tap) = observer(INSIDE_VIP.into(), PROBE_INTERVAL);
        let switch = Switch::new("inside", 2, Some(tap)).context("creating the inside LAN")?;
        let routers = topology
            .directors
            .iter()
            .map(|director| &director.host)
            .chain([&topology.peer]);
        for (host, number) in routers.zip([11, 12, 13, 15]) {
            switch.attach(host, INSIDE_NIC, [2, 0, 10, 79, 0, number])?;
            host.add_address(INSIDE_NIC, Ipv4Addr::new(10, 79, 0, number), PREFIX)?;
        }
        Ok(Self { switch, observer })
    }

    /// Waits until `owner` is the only owner of the VIPs on both LANs.
    pub fn wait_owner_of_both(&self, topology: &Topology, owner: &str) -> Result<()> {
        wait_sole_responder(&self.observer, |host| host == owner)
            .with_context(|| format!("{owner} does not own the inside VIP"))?;
        topology.wait_owner(owner)
    }
}
