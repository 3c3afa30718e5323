//! LVS sites from the LVS HOWTO and keepalived's samples, each under keepalived and under hamesh.
//!
//! A [`Site`] is an unchanged `keepalived.conf`, the set-up of its hosts, and its clients. The
//! clients connect before lb1's cables are pulled, after the failover, and after the failback. Both
//! programs must give the results in this table. [`lab`] runs a row.

mod clients;
mod lab;

use super::Check;
use super::network::Network;
use anyhow::Result;
use clients::Client::{self, Director, Persistent, Tcp, Udp};
use std::path::Path;

/// One row of the table.
struct Site {
    /// Uses `$PRIORITY` for the priority of the director, and `$PEER` for the other's IPv4 address.
    config: &'static str,
    network: fn(&Path) -> Result<Network>,
    /// The commands that set up the router, each director and each real server. `$N` is the last
    /// number of the host's address. A director's `eth1` leads to the router's port `lbN-second`.
    router: &'static str,
    director: &'static str,
    server: &'static str,
    /// The commands that revert the effects of the notify scripts on a director.
    undo_scripts: &'static str,
    /// Whether the directors run the real servers' application too.
    directors_are_servers: bool,
    clients: &'static [Expectation],
}

/// The results of a client before the failover, after it, and after the failback.
type Results = [&'static str; 3];

struct Expectation {
    client: Client,
    results: Results,
    difference: Option<Difference>,
}

/// Other results under hamesh.
struct Difference {
    results: Results,
    /// A part of the reason in the manual's list of differences.
    reason: &'static str,
}

const fn expect(client: Client, results: Results) -> Expectation {
    Expectation {
        client,
        results,
        difference: None,
    }
}

const BALANCED: Results = ["s1 s1 s2 s2"; 3];
const ON_DIRECTORS: Results = ["lb1 lb1 lb2 lb2", "lb2 lb2 lb2 lb2", "lb1 lb1 lb2 lb2"];
const UNDISTURBED: Results = ["6 connections, 6 bindings"; 3];

const WEB: &str = "10.5.0.100:80";
const WEB6: &str = "[fd05::100]:80";

macro_rules! rows {
    ($($site:ident),+ $(,)?) => {
        &[$(Check {
            name: concat!("sites::", stringify!($site)),
            body: |dir| lab::compare(&$site, dir),
        }),+]
    };
}

pub(super) const CHECKS: &[Check] = rows![
    DIRECT_ROUTING,
    NAT_ON_ONE_NETWORK,
    NAT_ON_TWO_NETWORKS,
    TUNNELS,
    FIREWALL_MARKS,
    DIRECTORS_REDIRECT,
    DIRECTORS_MARK,
    VLAN_ON_A_BOND,
];

/// The values that most rows share.
const PLAIN: Site = Site {
    config: "",
    network: Network::for_direct_routing,
    router: "",
    director: "",
    server: "",
    undo_scripts: "",
    directors_are_servers: false,
    clients: &[],
};

const DIRECT_ROUTING: Site = Site {
    config: include_str!("direct_routing.conf"),
    // The replies to the holder's own connections come from one of its addresses.
    director: "echo 1 >/proc/sys/net/ipv4/conf/all/accept_local",
    clients: &[
        expect(Tcp(WEB), BALANCED),
        expect(Tcp(WEB6), BALANCED),
        expect(Director(WEB), BALANCED),
        expect(Director(WEB6), BALANCED),
    ],
    ..PLAIN
};

const NAT_ON_ONE_NETWORK: Site = Site {
    config: include_str!("nat_on_one_network.conf"),
    network: Network::for_nat,
    server: "ip route replace default via 10.5.0.101
        ip route replace default via fd05::101",
    clients: &[
        expect(Tcp(WEB), BALANCED),
        expect(Tcp(WEB6), BALANCED),
        expect(Udp("10.5.0.100:53"), BALANCED),
        expect(Udp("[fd05::100]:53"), BALANCED),
    ],
    ..PLAIN
};

const NAT_ON_TWO_NETWORKS: Site = Site {
    config: include_str!("nat_on_two_networks.conf"),
    network: Network::for_nat,
    router: "ip link add inside up type bridge
        for port in lb1-second lb2-second s1 s2; do ip link set $port master inside up; done",
    director: "ip addr add 10.7.0.$N/24 dev eth1
        ip link set eth1 up",
    server: "ip addr flush dev eth0
        ip addr add 10.7.0.$N/24 dev eth0
        ip route replace default via 10.7.0.100",
    clients: &[
        expect(Tcp("10.5.0.100:8080"), BALANCED),
        expect(Persistent(["10.5.0.100:443"; 2]), UNDISTURBED),
    ],
    ..PLAIN
};

const TUNNELS: Site = Site {
    config: include_str!("tunnels.conf"),
    router: "modprobe -a ipip ip6_tunnel",
    server: "ip link set tunl0 up
        ip link set ip6tnl0 up",
    clients: &[
        expect(Tcp(WEB), BALANCED),
        expect(Tcp(WEB6), BALANCED),
        expect(Persistent(["10.5.0.101:80"; 2]), UNDISTURBED),
    ],
    ..PLAIN
};

const FIREWALL_MARKS: Site = Site {
    config: include_str!("firewall_marks.conf"),
    director: "nft 'add table inet site
        add chain inet site marks { type filter hook prerouting priority mangle; }
        add rule inet site marks ip daddr { 10.5.0.101, 10.5.0.102 } tcp dport 80 meta mark set 7
        add rule inet site marks ip daddr 10.5.0.103 tcp dport 80 meta mark set 9
        add rule inet site marks ip6 daddr fd05::100 tcp dport 80 meta mark set 8'",
    clients: &[
        expect(Tcp(WEB), BALANCED),
        expect(Persistent(["10.5.0.101:80", "10.5.0.102:80"]), UNDISTURBED),
        expect(Persistent([WEB6; 2]), UNDISTURBED),
        expect(Persistent(["10.5.0.103:80"; 2]), UNDISTURBED),
    ],
    ..PLAIN
};

const DIRECTORS_REDIRECT: Site = Site {
    config: include_str!("directors_redirect.conf"),
    director: "nft 'add table inet site
        add chain inet site redirection { type nat hook prerouting priority dstnat; }'",
    undo_scripts: "nft flush chain inet site redirection",
    directors_are_servers: true,
    clients: &[
        expect(Tcp(WEB), ON_DIRECTORS),
        expect(Tcp(WEB6), ON_DIRECTORS),
        expect(Tcp("10.5.0.101:80"), ON_DIRECTORS),
    ],
    ..PLAIN
};

const DIRECTORS_MARK: Site = Site {
    config: include_str!("directors_mark.conf"),
    director: "echo 1 >/proc/sys/net/ipv4/conf/all/arp_ignore
        echo 2 >/proc/sys/net/ipv4/conf/all/arp_announce
        ip addr add 10.5.0.100/32 dev lo
        ip addr add fd05::100/128 dev lo preferred_lft 0
        nft 'add table inet site
        add chain inet site marks { type filter hook prerouting priority mangle; }
        add rule inet site marks ether saddr != 02:00:00:00:00:fe accept
        add rule inet site marks ip daddr 10.5.0.100 tcp dport 80 meta mark set 7
        add rule inet site marks ip6 daddr fd05::100 tcp dport 80 meta mark set 8'",
    directors_are_servers: true,
    clients: &[
        expect(Tcp(WEB), ON_DIRECTORS),
        expect(Tcp(WEB6), ON_DIRECTORS),
        Expectation {
            client: Director(WEB),
            results: ["lb2"; 3],
            difference: Some(Difference {
                results: ["-", "lb2", "-"],
                reason: "its own programs cannot connect to that VIP",
            }),
        },
    ],
    ..PLAIN
};

const VLAN_ON_A_BOND: Site = Site {
    config: include_str!("vlan_on_a_bond.conf"),
    router: "ip link add trunk up type bridge
        for port in lb1 lb2 lb1-second lb2-second; do ip link set $port master trunk up; done
        ip link add link trunk name trunk.10 master lan up type vlan id 10",
    director: "ip addr flush dev eth0
        ip link add bond0 up type bond mode active-backup miimon 100
        for port in eth0 eth1; do ip link set $port down; ip link set $port master bond0; done
        ip link add link bond0 name bond0.10 up type vlan id 10
        ip addr add 10.5.0.$N/24 dev bond0.10
        ip route replace default via 10.5.0.254",
    clients: &[expect(Tcp(WEB), BALANCED)],
    ..PLAIN
};
