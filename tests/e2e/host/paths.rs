//! Every path by which a director can serve a VIP, checked with application traffic after it has
//! lost its lease.

use super::fixture::{Attachment, Director, Fixture, ROUTED_CONTAINER, check_no_vips, config};
use super::flow::{Endpoints, Flow, check_blocked};
use crate::harness::kernel_version;
use crate::vm::daemon::{Daemon, GROUPS};
use crate::vm::network::{
    CLIENT, DIRECTOR, DualStack, SERVERS, V4, V6, VIP, add_addresses, ip, mac_address, nft,
    socket_addr,
};
use anyhow::{Context, Result};
use hamesh_lab::host::Host;
use hamesh_lab::wait::wait_for;
use nix::sys::signal::Signal;
use std::path::Path;

// Each path has its own port. Only the reachability checks use ports from 2000.
const LOCAL: u16 = 1001;
const PUBLISHED: u16 = 1002;
const DNAT: u16 = 1003;
const HAIRPIN: u16 = 1004;
const REDIRECT: u16 = 1005;
const TPROXY: u16 = 1006;
const STATELESS: u16 = 1007;
const FORWARDED_SNAT: u16 = 1008;
const LOCAL_SNAT: u16 = 1009;
const LOCAL_DNAT: u16 = 1010;
const IPVS_NAT: u16 = 1011;
const IPVS_DIRECT: u16 = 1012;
const IPVS_TUNNEL: u16 = 1013;
const IPVS_LOCAL_CLIENT: u16 = 1014;
const IPVS_MARK: u16 = 1015;
const IPVS_MARK_WITHOUT_VIP: u16 = 1016;
const FROM_STANDBY: u16 = 2001;
const FROM_STANDBY_CONTAINER: u16 = 2002;

/// A flowtable for all forwarded connections.
const FLOWTABLE: &str = "table inet fast {
    flowtable fastpath { hook ingress priority 0; devices = { eth0, br0 }; }
    chain forward {
        type filter hook forward priority 0
        meta l4proto { tcp, udp } flow add @fastpath
    }
}";

#[derive(Clone, Copy, Debug)]
pub enum Fault {
    Partition,
    Freeze,
    Kill,
}

/// The paths that every kernel has.
pub fn netfilter_paths_are_fenced(dir: &Path, attachment: Attachment, fault: Fault) -> Result<()> {
    let mut fixture = Fixture::start(dir, attachment, &config())?;
    install_rules(&fixture)?;
    let flows = open_netfilter_flows(&fixture)?;
    check_fencing(&mut fixture, &flows, fault)
}

/// Also IPVS and flowtables, which need the VM's kernel.
pub fn all_paths_are_fenced(dir: &Path, fault: Fault) -> Result<()> {
    let mut fixture = Fixture::start(dir, Attachment::Routed, &(config() + &services_toml()))?;
    install_rules(&fixture)?;

    let fences_flowtables = kernel_version() >= [5, 16];
    if fences_flowtables {
        add_flowtable(&fixture.lb1.daemon.host)?;
        add_flowtable(&fixture.lb2.daemon.host)?;
    } else {
        check_flowtable_is_reported(&fixture.lb1.daemon)?;
    }

    let mut flows = open_netfilter_flows(&fixture)?;
    flows.extend(open_ipvs_flows(&fixture)?);
    if fences_flowtables {
        check_offloaded(&fixture.lb1.daemon.host)?;
    }

    check_fencing(&mut fixture, &flows, fault)
}

fn check_fencing(fixture: &mut Fixture, flows: &[Flow], fault: Fault) -> Result<()> {
    check_reaches_holder(&fixture.lb2, &fixture.lb1)?;
    let lb1 = &mut fixture.lb1.daemon;
    match fault {
        Fault::Partition => lb1.partition()?,
        Fault::Freeze => lb1.signal(Signal::SIGSTOP)?,
        Fault::Kill => lb1.kill()?,
    }
    fixture.lb2.daemon.wait_gate_open()?;
    check_blocked(flows).context("at the failover")?;
    wait_for("the addresses to expire", || check_no_vips(&lb1.host))?;
    check_blocked(flows).context("without the addresses")?;
    // Only a running process can release the VIPs. Until then, the gate drops all their packets.
    if let Fault::Partition = fault {
        check_reaches_holder(&fixture.lb1, &fixture.lb2)?;
    }
    // The addresses may have gone before the first check.
    add_addresses(&fixture.lb1.daemon.host, "eth0", &VIP)?;
    check_blocked(flows).context("with the addresses")
}

fn check_reaches_holder(standby: &Director, holder: &Director) -> Result<()> {
    let server = (&holder.container, holder.container_address);
    open(
        "standby",
        FROM_STANDBY,
        (&standby.daemon.host, VIP),
        server,
        true,
    )?;
    open(
        "standby",
        FROM_STANDBY_CONTAINER,
        (&standby.container, VIP),
        server,
        true,
    )
    .map(drop)
}

/// Installs the NAT rules of all paths on both directors, and keeps the clients on lb1.
/// Needs root, because recent kernels do not permit stateless NAT in a user namespace.
pub fn install_rules(fixture: &Fixture) -> Result<()> {
    for director in [&fixture.lb1, &fixture.lb2] {
        nft(
            &director.daemon.host,
            &[V4, V6]
                .map(|family| rules(family, director.container_address))
                .concat(),
        )?;
    }
    let lb1 = &fixture.lb1.daemon.host;
    lb1.bash(
        "for v in -4 -6; do ip $v rule add fwmark 1 lookup 9; ip $v route add local default dev lo table 9; done",
    )?;
    // Without the VIPs, lb1 routes stale clients to lb2. Its replies would end the connections
    // under test.
    let rule = format!(
        "ether saddr {} th dport 1000-1999 drop",
        mac_address(lb1, "eth0")?
    );
    let chain =
        format!("type filter hook prerouting priority -400; meta l4proto {{ tcp, udp }} {rule}");
    nft(
        &fixture.lb2.daemon.host,
        &format!("table inet stale {{ chain pre {{ {chain}; }}; }}"),
    )?;
    fixture.pin_clients_to_lb1()
}

fn rules(family: usize, container: DualStack) -> String {
    let (ip, vip, container, server) = (
        ["ip", "ip6"][family],
        VIP[family],
        container[family],
        SERVERS[0][family],
    );
    let (l4, proxy) = ("meta l4proto { tcp, udp }", socket_addr(vip, TPROXY));
    format!(
        "table {ip} site {{
            chain untracked {{
                type filter hook prerouting priority raw
                {l4} {ip} daddr {vip} th dport {STATELESS} {ip} daddr set {container} notrack
                {l4} th sport {STATELESS} notrack
            }}
            chain marks {{
                type filter hook prerouting priority mangle
                {l4} th dport {DNAT} meta priority set 1:10
                {l4} th dport {TPROXY} tproxy to {proxy} meta mark set 1
                {l4} th dport {IPVS_MARK} meta mark set {IPVS_MARK}
                {l4} th dport {IPVS_MARK_WITHOUT_VIP} meta mark set {IPVS_MARK_WITHOUT_VIP}
            }}
            chain inbound {{
                type nat hook prerouting priority -100
                {l4} fib daddr type local th dport {{ {PUBLISHED}, {FROM_STANDBY}, {FROM_STANDBY_CONTAINER} }} dnat to {container}
                {l4} {ip} daddr {vip} th dport {DNAT} dnat to {container}
                {l4} {ip} daddr {vip} th dport {HAIRPIN} dnat to {server}
                {l4} {ip} daddr {vip} th dport {REDIRECT} redirect
            }}
            chain own {{
                type nat hook output priority -100
                {l4} {ip} daddr {vip} th dport {LOCAL_DNAT} dnat to {container}
            }}
            chain outbound {{
                type nat hook postrouting priority 100
                {l4} th dport {HAIRPIN} masquerade
                {l4} th dport {{ {FORWARDED_SNAT}, {LOCAL_SNAT} }} snat to {vip}
            }}
            chain rewrite {{
                type filter hook postrouting priority 500
                {l4} th sport {STATELESS} {ip} saddr set {vip}
            }}
        }}\n"
    )
}

/// Opens TCP and UDP flows over IPv4 and IPv6.
fn open(
    name: &'static str,
    port: u16,
    (client, target): (&Host, DualStack),
    (server, listen): (&Host, DualStack),
    fenced_replies: bool,
) -> Result<Vec<Flow>> {
    let mut flows = Vec::new();
    for family in [V4, V6] {
        let [target, listen] = [target, listen].map(|address| socket_addr(address[family], port));
        let (client, server) = (client.clone(), server.clone());
        flows.extend(Flow::open_both(&Endpoints {
            name,
            client,
            target,
            server,
            listen,
            fenced_replies,
        })?);
    }
    Ok(flows)
}

/// Opens flows to a container port that is published on every local address, as Docker does it.
pub fn open_published_flows(fixture: &Fixture) -> Result<Vec<Flow>> {
    let container = (&fixture.lb1.container, fixture.lb1.container_address);
    open(
        "published port",
        PUBLISHED,
        (&fixture.network.client, VIP),
        container,
        true,
    )
}

fn open_netfilter_flows(fixture: &Fixture) -> Result<Vec<Flow>> {
    let Fixture { network, lb1, .. } = fixture;
    let (host, client, remote) = (
        &lb1.daemon.host,
        (&network.client, VIP),
        (&network.client, CLIENT),
    );
    let container = (&lb1.container, lb1.container_address);
    let mut flows = vec![
        open("local socket", LOCAL, client, (host, VIP), true)?,
        open_published_flows(fixture)?,
        open("DNAT", DNAT, client, container, true)?,
        // REDIRECT selects the oldest IPv4 address and the newest IPv6 address.
        open(
            "REDIRECT",
            REDIRECT,
            client,
            (host, [DIRECTOR[V4], VIP[V6]]),
            true,
        )?,
        open("TPROXY", TPROXY, client, (host, VIP), true)?,
        open("stateless NAT", STATELESS, client, container, true)?,
        open(
            "SNAT",
            FORWARDED_SNAT,
            (&lb1.container, CLIENT),
            remote,
            true,
        )?,
        open("SNAT", LOCAL_SNAT, (host, CLIENT), remote, true)?,
        open("DNAT", LOCAL_DNAT, (host, VIP), container, false)?,
    ];
    // A bridge does not send a translated frame back through the port on which it arrived.
    if lb1.container_address == ROUTED_CONTAINER {
        flows.push(open(
            "DNAT to the LAN",
            HAIRPIN,
            client,
            (&network.servers[0], SERVERS[0]),
            true,
        )?);
    }
    Ok(flows.into_iter().flatten().collect())
}

/// Adds the [`FLOWTABLE`], and waits until the gate has noticed it.
fn add_flowtable(host: &Host) -> Result<()> {
    nft(host, FLOWTABLE)?;

    wait_for("the gate's chains for the flowtable", || {
        host.bash("nft list chain netdev hamesh flow_egress")
    })
    .map(drop)
}

/// Adds the [`FLOWTABLE`], requires a warning about it, and removes the flowtable.
fn check_flowtable_is_reported(daemon: &Daemon) -> Result<()> {
    nft(&daemon.host, FLOWTABLE)?;
    daemon.wait_warning("flowtable fastpath are not fenced")?;
    nft(&daemon.host, "delete table inet fast").map(drop)
}

/// Fails unless the flowtable forwards connections that are translated from and to each VIP.
fn check_offloaded(host: &Host) -> Result<()> {
    for port in [DNAT, FORWARDED_SNAT] {
        for family in ["ipv4", "ipv6"] {
            let connection = format!("^{family} .* dport={port} .*OFFLOAD");
            host.bash(&format!("grep '{connection}' /proc/net/nf_conntrack"))
                .with_context(|| format!("no {family} flow to port {port} is in the flowtable"))?;
        }
    }

    Ok(())
}

fn services_toml() -> String {
    let services = [
        (IPVS_NAT, "nat", ROUTED_CONTAINER),
        (IPVS_DIRECT, "direct", SERVERS[0]),
        (IPVS_TUNNEL, "tunnel", SERVERS[1]),
        (IPVS_LOCAL_CLIENT, "nat", ROUTED_CONTAINER),
        (IPVS_MARK, "direct", SERVERS[0]),
        (IPVS_MARK_WITHOUT_VIP, "nat", ROUTED_CONTAINER),
    ];
    let mut text = String::new();
    for (port, forwarding, server) in services {
        for family in [V4, V6] {
            let listen = |protocol| {
                format!(
                    "listen = \"{}\"\nprotocol = \"{protocol}\"",
                    socket_addr(VIP[family], port)
                )
            };
            let keys = if port >= IPVS_MARK {
                vec![format!("mark = {port}")]
            } else {
                vec![listen("tcp"), listen("udp")]
            };
            let (group, server) = (GROUPS[family], socket_addr(server[family], port));
            for (index, key) in keys.iter().enumerate() {
                text += &format!(
                    "[service.{group}-{port}-{index}]\nvip = \"{group}\"\n{key}\nforwarding = \"{forwarding}\"\n\
                     server = [{{ address = \"{server}\" }}]\n"
                );
            }
        }
    }
    text
}

fn open_ipvs_flows(fixture: &Fixture) -> Result<Vec<Flow>> {
    let Fixture { network, lb1, .. } = fixture;
    let (client, container) = ((&network.client, VIP), (&lb1.container, ROUTED_CONTAINER));
    let [direct, tunnel] = network.servers.each_ref().map(|server| (server, VIP));
    tunnel.0.bash("modprobe -a ipip ip6_tunnel")?;
    ip(tunnel.0, "link set tunl0 up; link set ip6tnl0 up")?;
    let flows = [
        open("IPVS NAT", IPVS_NAT, client, container, true)?,
        open("IPVS direct routing", IPVS_DIRECT, client, direct, false)?,
        open("IPVS tunnel", IPVS_TUNNEL, client, tunnel, false)?,
        open(
            "IPVS NAT",
            IPVS_LOCAL_CLIENT,
            (&lb1.daemon.host, VIP),
            container,
            false,
        )?,
        open("IPVS mark", IPVS_MARK, client, direct, false)?,
        open(
            "IPVS mark",
            IPVS_MARK_WITHOUT_VIP,
            (&network.client, DIRECTOR),
            container,
            false,
        )?,
    ];
    Ok(flows.into_iter().flatten().collect())
}
