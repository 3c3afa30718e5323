//! Two directors, each with a container and NAT rules, and a witness. This runs on the host's
//! kernel and in the VM.

use crate::vm::daemon::{Daemon, vips_toml};
use crate::vm::network::{
    DIRECTOR, DualStack, Network, ROUTER, SECOND_DIRECTOR, V4, VIP, configure_eth0, ip,
    mac_address, nft,
};
use anyhow::{Context, Result, ensure};
use hamesh_lab::host::Host;
use std::os::fd::AsRawFd;
use std::path::Path;

const WITNESS: DualStack = ["10.5.0.14", "fd05::14"];

/// How a container is connected to its director.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attachment {
    /// On a private, masqueraded bridge, as with Docker.
    Routed,
    /// On the LAN, through a bridge that also has the VIPs and passes frames to netfilter.
    Bridged,
}

pub struct Director {
    pub daemon: Daemon,
    pub container: Host,
    pub container_address: DualStack,
}

pub struct Fixture {
    pub network: Network,
    /// The preferred director.
    pub lb1: Director,
    pub lb2: Director,
    pub witness: Daemon,
}

/// One VIP group for each family.
pub fn config() -> String {
    vips_toml("{ lb1 = 200, lb2 = 100 }")
}

impl Fixture {
    /// Returns when lb1 holds the VIPs and lb2 could take over.
    pub fn start(dir: &Path, attachment: Attachment, cluster_toml: &str) -> Result<Self> {
        let network = Network::for_direct_routing(dir)?;
        let lb2_host = network.add_host("lb2", SECOND_DIRECTOR)?;
        let (container, container_address) = add_container(
            dir,
            &network.director,
            DIRECTOR,
            attachment,
            ["10.5.0.51", "fd05::51"],
        )?;
        let daemon = Daemon::bootstrap(&network.director, "", cluster_toml)?;
        let lb1 = Director {
            daemon,
            container,
            container_address,
        };
        let (container, container_address) = add_container(
            dir,
            &lb2_host,
            SECOND_DIRECTOR,
            attachment,
            ["10.5.0.52", "fd05::52"],
        )?;
        let daemon = Daemon::configure(&lb2_host, SECOND_DIRECTOR[V4], "")?;
        let mut lb2 = Director {
            daemon,
            container,
            container_address,
        };
        let mut witness = Daemon::configure(
            &network.add_host("witness", WITNESS)?,
            WITNESS[V4],
            "role = \"witness\"",
        )?;

        lb1.daemon.admit(&mut lb2.daemon, &mut witness)?;
        lb1.daemon.wait_gate_open()?;
        lb1.daemon.wait_status("a standby", |status| {
            status.vips.iter().all(|vip| vip.candidates.len() == 2)
        })?;
        Ok(Self {
            network,
            lb1,
            lb2,
            witness,
        })
    }

    /// Makes the clients' router send all VIP traffic to lb1, as if it missed every announcement.
    pub fn pin_clients_to_lb1(&self) -> Result<()> {
        let mac = mac_address(&self.lb1.daemon.host, "eth0")?;
        let commands =
            VIP.map(|vip| format!("neigh replace {vip} lladdr {mac} dev lan nud permanent"));
        ip(&self.network.router, &commands.join("; ")).map(drop)
    }
}

pub const ROUTED_CONTAINER: DualStack = ["172.17.0.2", "fd17::2"];

fn add_container(
    dir: &Path,
    host: &Host,
    host_address: DualStack,
    attachment: Attachment,
    lan_address: DualStack,
) -> Result<(Host, DualStack)> {
    let container = Host::new(&format!("{}-container", host.name()), dir)?;
    let (bridge, address, gateway) = match attachment {
        Attachment::Routed => {
            ip(
                host,
                "link add br0 up type bridge; addr add 172.17.0.1/24 dev br0; addr add fd17::1/64 dev br0",
            )?;
            // Only client ports. A masqueraded reply of a server would forward its port from the
            // host's own address.
            let chain = "type nat hook postrouting priority 110; iifname br0 oifname eth0 th sport > 9999 masquerade";
            nft(
                host,
                &format!("table inet runtime {{ chain out {{ {chain}; }}; }}"),
            )?;
            ("br0", ROUTED_CONTAINER, ["172.17.0.1", "fd17::1"])
        }
        Attachment::Bridged => {
            let mac = mac_address(host, "eth0")?;
            ip(
                host,
                "addr flush dev eth0; link set eth0 down; link set eth0 name uplink",
            )?;
            ip(
                host,
                &format!("link add eth0 address {mac} type bridge; link set uplink master eth0 up"),
            )?;
            configure_eth0(host, host_address, ROUTER)?;
            host.bash("echo 1 | tee /proc/sys/net/bridge/bridge-nf-call-ip{,6}tables")?;
            ("eth0", lan_address, ROUTER)
        }
    };
    let netns = format!(
        "/proc/{}/fd/{}",
        std::process::id(),
        container.netns().as_raw_fd()
    );
    ip(
        host,
        &format!("link add veth0 master {bridge} up type veth peer name eth0 netns {netns}"),
    )?;
    configure_eth0(&container, address, gateway)?;
    Ok((container, address))
}

/// Fails if `host` has a VIP.
pub fn check_no_vips(host: &Host) -> Result<()> {
    let addresses = ip(host, "address show")?;
    ensure!(
        !VIP.iter().any(|vip| addresses.contains(vip)),
        "{} has a VIP: {addresses}",
        host.name()
    );
    Ok(())
}

/// Fails if `host` has a VIP or a table of the gate.
pub fn check_clean(host: &Host) -> Result<()> {
    let tables = nft(host, "list tables").context("listing the tables")?;
    ensure!(
        !tables.contains("hamesh"),
        "{} has the tables {tables}",
        host.name()
    );
    check_no_vips(host)
}
