//! The gate beside the host's own firewall and users. The end-to-end tests cover each forwarding
//! path.

use super::*;
use std::process::Command;

const TCP: u8 = 6;
const UDP: u8 = 17;

pub(super) fn nft(host: &Host, script: &str) -> String {
    let mut command = Command::new("nft");
    command.arg(script);
    let output = host.run(move || command.output().unwrap());
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

pub(super) fn bind(host: &Host, address: impl Into<IpAddr>, port: u16) -> UdpSocket {
    let address = address.into();
    let socket = host.run(move || UdpSocket::bind((address, port)).unwrap());
    socket.set_read_timeout(Some(DROP_WINDOW)).unwrap();
    socket
}

/// Sends a datagram, and returns its source address as `receiver` sees it.
pub(super) fn transfer(
    sender: &UdpSocket,
    target: (Ipv4Addr, u16),
    receiver: &UdpSocket,
) -> Option<IpAddr> {
    sender.send_to(b"x", target).ok()?;
    Some(receiver.recv_from(&mut [0]).ok()?.1.ip())
}

/// An open gate with elements in every set that the daemon fills.
pub(super) fn populated_gate(lan: &Lan) -> Gate {
    let ipv6 = GroupDefinition {
        family: Family::V6,
        vrid: 200,
        addresses: vec!["fd09::10".parse().unwrap()],
        zones: Vec::new(),
    };
    let groups = [group(WEB, VIP), group(API, OTHER_VIP), ipv6.clone()];
    let config = GateConfig {
        virtual_macs: vec![VirtualMac {
            instance: ipv6.clone(),
            device: "vrrp.200".into(),
        }],
        mesh_endpoints: vec![(DIRECTOR, 7112).into(), "[fd09::1]:7112".parse().unwrap()],
        service_marks: [7].into(),
        service_endpoints: ["10.9.0.2:80", "10.9.0.3:0", "[fd09::2]:80", "[fd09::3]:0"]
            .map(|endpoint| ServiceEndpoint {
                protocol: UDP,
                address: endpoint.parse().unwrap(),
            })
            .into(),
        local_services: [OTHER_VIP.into(), ipv6.addresses[0]]
            .into_iter()
            .flat_map(|vip| [udp_service(vip, 0), udp_service(vip, ECHO)])
            .collect(),
        ..config()
    };
    let mut gate = lan
        .director
        .run(move || acquire().install(ID, &groups, &config).unwrap());
    gate.hold(&[group(WEB, VIP), ipv6.clone()]).unwrap();
    gate.set_director_macs(&[[2; 6]]).unwrap();
    gate.set_no_accept(&[OTHER_VIP.into(), ipv6.addresses[0]])
        .unwrap();
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    gate
}

#[test]
#[ignore = "needs network namespaces"]
fn saved_ruleset_loads_at_boot_and_stays_closed() {
    let lan = Lan::new();
    let mut gate = populated_gate(&lan);
    nft(&lan.director, "add table inet own");
    // The boot happens after the deadline, or with a clock that is a day behind. The timeout
    // restarts in both cases.
    let (now, day) = (WallClock::now(), SECOND * 86_400);
    for saved_at in [now - day, now + day] {
        write_slots(&mut gate, &plan(saved_at, SECOND), LONG_LEASE);
        let saved = nft(&lan.director, "list ruleset");
        assert!(
            saved.contains("\"vrrp.200\"") && saved.contains("typeof @th,8,8"),
            "{saved}"
        );
        assert!(
            saved.contains("update @slots { meta time timeout"),
            "nft 1.1 cannot load a key of another type: {saved}"
        );
        // Before Linux 6.9 the tables have no owner, and a loaded copy outlives nft.
        let unowned: Vec<_> = saved
            .lines()
            .filter(|line| !line.trim().starts_with("flags owner"))
            .collect();
        nft(&Lan::new().director, &saved);

        let booted = Lan::new();
        nft(&booted.director, &unowned.join("\n"));
        assert!(nft(&booted.director, "list tables").contains("table inet own"));
        assert_eq!(
            (
                booted.arp_replies(VIP),
                booted.echoes(VIP),
                booted.echoes(DIRECTOR)
            ),
            (0, false, true)
        );
        assert_eq!(
            booted.director.run(|| acquire().existing_gate()),
            None,
            "a copy must not be adopted"
        );
        installed(&booted).remove().unwrap();
        assert_eq!(nft(&booted.director, "list tables"), "table inet own\n");
    }
}

#[test]
#[ignore = "needs network namespaces"]
fn sole_vip_is_fenced_without_a_lookup() {
    let lan = Lan::new();
    let mut gate = installed(&lan);
    let echoes = || [lan.echoes(VIP), lan.echoes(OTHER_VIP)];

    gate.reconfigure(&web(), &config()).unwrap();
    assert_eq!(echoes(), [false, true], "idle");
    gate.hold(&web()).unwrap();
    gate.adapt().unwrap();
    assert_eq!(echoes(), [false, true], "held without a lease");

    let chain = lan.director.command("nft", "list chain inet hamesh input");
    let rules = String::from_utf8(chain.stdout).unwrap();
    assert!(rules.contains(&format!("{VIP} goto lease")), "{rules}");

    gate.reconfigure(&[group(API, OTHER_VIP)], &config())
        .unwrap();
    assert_eq!(echoes(), [true, false], "another sole VIP");
    gate.reconfigure(&groups(), &config()).unwrap();
    assert_eq!(echoes(), [false, false], "two VIPs");
}

#[test]
#[ignore = "needs network namespaces"]
fn deleted_set_without_a_rule_is_restored() {
    let lan = Lan::new();
    let mut gate = lan.director.run(install_unprotected);

    nft(&lan.director, "delete set inet hamesh vip6");
    assert!(!gate.is_intact().unwrap());
    gate.repair().unwrap();
    assert!(gate.is_intact().unwrap());
}

#[test]
#[ignore = "needs network namespaces"]
fn gate_does_not_enable_connection_tracking() {
    let lan = Lan::new();
    let _gate = populated_gate(&lan);
    let tracked = || {
        assert!(lan.echoes(VIP));
        lan.director
            .command("sysctl", "-n net.netfilter.nf_conntrack_count")
            .stdout
            != b"0\n"
    };
    assert!(!tracked());
    nft(
        &lan.director,
        "table ip own { chain c { ct state new accept; }; }",
    );
    assert!(tracked());
}

#[test]
#[ignore = "needs network namespaces"]
fn translation_to_a_held_vip_needs_the_lease_of_the_original() {
    let lan = Lan::new();
    let rule = format!("ip daddr {OTHER_VIP} dnat to {VIP}");
    nft(
        &lan.director,
        &format!(
            "table ip own {{ chain c {{ type nat hook prerouting priority -100; {rule}; }}; }}"
        ),
    );
    let mut gate = installed(&lan);
    gate.hold(&groups()).unwrap();
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    let (client, server) = (
        bind(&lan.client, CLIENT, ECHO),
        bind(&lan.director, VIP, ECHO),
    );
    let exchange = || {
        (
            transfer(&client, (OTHER_VIP, ECHO), &server),
            transfer(&server, (CLIENT, ECHO), &client),
        )
    };
    assert_eq!(exchange(), (Some(CLIENT.into()), Some(OTHER_VIP.into())));
    gate.release(&[group(API, OTHER_VIP)]).unwrap();
    assert_eq!(exchange(), (None, None));
}

#[test]
#[ignore = "needs network namespaces"]
fn mesh_bypasses_connection_tracking_only_after_source_nat_to_a_vip() {
    let lan = Lan::new();
    let _gate = populated_gate(&lan);
    let (mesh, other) = (
        bind(&lan.director, DIRECTOR, 7112),
        bind(&lan.director, DIRECTOR, 7114),
    );
    let receivers = [1, 2, 3].map(|port| bind(&lan.client, CLIENT, port));
    let source = |sender, port| transfer(sender, (CLIENT, port), &receivers[usize::from(port) - 1]);

    nft(
        &lan.director,
        "table ip strict { chain c { type filter hook output priority 0; ct state untracked drop; }; }",
    );
    assert_eq!(source(&mesh, 1), Some(DIRECTOR.into()));
    nft(&lan.director, "delete table ip strict");

    let chain = format!("type nat hook postrouting priority 100; snat to {VIP} random");
    nft(
        &lan.director,
        &format!("table ip own {{ chain c {{ {chain}; }}; }}"),
    );
    assert_eq!(
        [2, 2, 3].map(|port| source(&mesh, port)),
        [None, Some(DIRECTOR.into()), Some(DIRECTOR.into())]
    );
    assert_eq!(source(&other, 2), Some(VIP.into()));
}

#[test]
#[ignore = "needs network namespaces"]
fn services_outside_vip_groups_need_the_lease_only_for_their_own_traffic() {
    const MARKED_PORT: u16 = 83;
    for (network, prefix) in [("10.9.0.", "24"), ("fd09::", "64 nodad")] {
        let lan = Lan::new();
        let [client, exact, wildcard] =
            [20, 21, 22].map(|host| format!("{network}{host}").parse::<IpAddr>().unwrap());
        lan.director.ip("link set lo up");
        lan.client
            .ip(&format!("addr add {client}/{prefix} dev br0"));
        for address in [exact, wildcard] {
            lan.director
                .ip(&format!("addr add {address}/{prefix} dev eth0"));
        }
        for hook in ["prerouting", "output"] {
            let chain = format!(
                "type filter hook {hook} priority mangle; udp dport {MARKED_PORT} meta mark set 7"
            );
            nft(
                &lan.director,
                &format!("table inet own {{ chain mark_{hook} {{ {chain}; }}; }}"),
            );
        }
        let endpoints = [(UDP, exact, 80), (TCP, exact, 81), (UDP, wildcard, 0)];
        let config = GateConfig {
            service_endpoints: endpoints
                .map(|(protocol, ip, port)| ServiceEndpoint {
                    protocol,
                    address: (ip, port).into(),
                })
                .into(),
            service_marks: [7].into(),
            ..config()
        };
        let mut gate = lan
            .director
            .run(move || acquire().install(ID, &[], &config).unwrap());
        let servers = [
            (exact, 80),
            (wildcard, 5),
            (exact, MARKED_PORT),
            (exact, 81),
            (exact, 82),
        ]
        .map(|(ip, port)| bind(&lan.director, ip, port));
        let reachable_from = |sender: &UdpSocket| {
            let reaches = |server: &UdpSocket| {
                sender.send_to(b"x", server.local_addr().unwrap()).is_ok()
                    && server.recv(&mut [0]).is_ok()
            };
            servers.each_ref().map(reaches)
        };
        for sender in [bind(&lan.client, client, 0), bind(&lan.director, exact, 0)] {
            gate.arm(lease_now() + LONG_LEASE).unwrap();
            assert!(
                eventually(|| reachable_from(&sender) == [true; 5]),
                "{sender:?}"
            );
            sleep_until(arm_briefly(&mut gate, || true));
            assert_eq!(
                reachable_from(&sender),
                [false, false, false, true, true],
                "{sender:?}"
            );
        }
    }
}

#[test]
#[ignore = "needs network namespaces"]
fn lock_needs_privileges() {
    use rustix::thread::{CapabilitySet, CapabilitySets, set_capabilities};
    Host::new().run(|| {
        let unprivileged = thread::spawn(|| {
            let none = CapabilitySet::empty();
            set_capabilities(
                None,
                CapabilitySets {
                    effective: none,
                    permitted: none,
                    inheritable: none,
                },
            )
            .unwrap();
            Lock::take()
        });
        assert!(unprivileged.join().unwrap().is_err());
        Lock::take().unwrap();
    });
}
