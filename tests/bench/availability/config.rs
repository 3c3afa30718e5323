//! One configuration, written as `cluster.toml` and as `keepalived.conf`.

use hamesh_lab::{ADVERT_SECONDS, GROUP, LAN_NIC, VRID};
use std::net::Ipv4Addr;

/// The priorities of lb1 and lb2. They minimise VRRP's skew time, which is keepalived's best case.
const PRIORITIES: [u8; 2] = [254, 253];

/// The VIP with its prefix length.
pub const ADDRESS: &str = "10.77.0.100/24";
/// The LAN address of the witness's host.
pub const TIE_BREAKER: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 14);
/// Those of lb1, lb2 and the witness's host.
pub const LAN_ADDRESSES: [Ipv4Addr; 3] = [
    Ipv4Addr::new(10, 77, 0, 11),
    Ipv4Addr::new(10, 77, 0, 12),
    TIE_BREAKER,
];
/// The path of [`Config::script`] on each host.
pub const SCRIPT: &str = "/run/script";

/// The settings that shorten keepalived's outages. hamesh runs with its defaults.
///
/// With `reload_check_config`, warnings are fatal too, such as those about script security.
const KEEPALIVED_GLOBAL_DEFS: &str = "\
global_defs {
    vrrp_version 3
    vrrp_rt_priority 20
    vrrp_rlimit_rttime 1000000
    vrrp_no_swap
    vrrp_garp_master_refresh 1
    vrrp_higher_prio_send_advert true
    reload_check_config
    enable_script_security
    script_user root
}
";

/// How hamesh's two directors survive the failure of either.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arbiter {
    Witness,
    /// The witness's host runs no daemon, and is the tie-breaker.
    TieBreaker,
    /// With `fence_dummy`, which is instant.
    PowerFencing,
}

/// The networks that carry hamesh's mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mesh {
    /// A network of its own.
    Separate,
    /// The LAN of the VIP.
    Lan,
    /// A network of its own, and the LAN as its second link.
    Both,
}

/// The disks that hold hamesh's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Storage {
    /// The file system of the benchmark.
    Shared,
    /// Small disks whose flushes can be delayed.
    Faulty,
    /// File systems that can be frozen.
    Ext4,
}

#[derive(Clone, Copy, Debug)]
pub struct Config {
    pub arbiter: Arbiter,
    pub group: &'static str,
    pub interface: &'static str,
    pub vrid: u8,
    pub addresses: &'static [&'static str],
    pub mesh: Mesh,
    /// Whether lb1 is a virtual machine with idle connections. It supports no step but a pause.
    pub holder_is_guest: bool,
    /// Whether each director runs a process that hamesh tracks.
    pub tracks_process: bool,
    pub lease_profile: &'static str,
    pub storage: Storage,
    /// Whether to measure a [`super::rating::Disruption`]. A notify script must then append each
    /// new state to `/run/transitions`.
    pub measures_disruption: bool,
    /// The text of an executable file at [`SCRIPT`].
    pub script: Option<&'static str>,
    /// Appended to the group's section in `cluster.toml`. It can start further sections.
    pub cluster_toml: &'static str,
    /// Inserted into the `vrrp_instance`.
    pub keepalived_options: &'static str,
    /// Inserted before the `vrrp_instance`.
    pub keepalived_blocks: &'static str,
}

impl Config {
    pub const DEFAULT: Self = Self {
        arbiter: Arbiter::Witness,
        group: GROUP,
        interface: LAN_NIC,
        vrid: VRID,
        addresses: &[ADDRESS],
        mesh: Mesh::Separate,
        holder_is_guest: false,
        tracks_process: false,
        lease_profile: "default",
        storage: Storage::Shared,
        measures_disruption: false,
        script: None,
        cluster_toml: "",
        keepalived_options: "",
        keepalived_blocks: "",
    };

    /// The set-up that the README teaches, but with a witness.
    pub const ONE_NETWORK: Self = Self {
        mesh: Mesh::Lan,
        tracks_process: true,
        ..Self::DEFAULT
    };

    pub fn to_cluster_toml(self) -> String {
        let Self {
            group,
            interface,
            vrid,
            addresses,
            lease_profile,
            cluster_toml,
            ..
        } = self;
        let [lb1, lb2] = PRIORITIES;
        format!(
            "[lease]
profile = {lease_profile:?}

[vip.{group}]
interface = {interface:?}
vrid = {vrid}
version = 3
advertisement_interval = \"{ADVERT_SECONDS}s\"
addresses = {addresses:?}
priority = {{ lb1 = {lb1}, lb2 = {lb2} }}
{cluster_toml}
"
        )
    }

    /// `director` is 0 for lb1 and 1 for lb2.
    pub fn to_keepalived_conf(self, director: usize) -> String {
        let Self {
            group,
            interface,
            vrid,
            keepalived_options,
            keepalived_blocks,
            ..
        } = self;
        let priority = PRIORITIES[director];
        let addresses = self.addresses.join("\n        ");
        format!(
            "{KEEPALIVED_GLOBAL_DEFS}{keepalived_blocks}
vrrp_instance {group} {{
    state BACKUP
    interface {interface}
    virtual_router_id {vrid}
    priority {priority}
    advert_int {ADVERT_SECONDS}
    virtual_ipaddress {{
        {addresses}
    }}
    {keepalived_options}
}}
"
        )
    }
}
