//! The two tiers: the tagging hooks come and go, and the VIPs stay fenced.

use super::firewall::{bind, nft, transfer};
use super::*;

const DIRECT_HOOKS: [&str; 4] = ["input", "output", "postrouting", "prerouting"];

type Change<'a> = &'a dyn Fn(&mut Gate) -> Result<(), GateError>;

fn hooks(gate: &mut Gate) -> Vec<String> {
    let mut names = dump::base_chains(&mut gate.socket, Table::Inet).unwrap();
    names.sort();
    names
}

/// Holds all groups, and lets the gate remove its tagging hooks.
fn hold_all(gate: &mut Gate) {
    gate.hold(&groups()).unwrap();
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    gate.adapt().unwrap();
    assert_eq!(hooks(gate), DIRECT_HOOKS);
}

#[test]
#[ignore = "needs network namespaces"]
fn tagging_hooks_exist_only_while_a_vip_is_idle() {
    for install in [install, install_unprotected] {
        let lan = Lan::new();
        let mut gate = lan.director.run(install);
        let tagging_hooks = hooks(&mut gate);
        assert_eq!(tagging_hooks.len(), 8);

        gate.hold(&web()).unwrap();
        gate.adapt().unwrap();
        assert_eq!(hooks(&mut gate), tagging_hooks);

        let more = [groups(), vec![group(53, Ipv4Addr::new(10, 9, 0, 99))]].concat();
        let shrunk = GroupDefinition {
            addresses: Vec::new(),
            ..group(WEB, VIP)
        };
        let changes: [Change<'_>; 4] = [
            &|gate| gate.release(&web()),
            &|gate| gate.amend(&web(), std::slice::from_ref(&shrunk)),
            &Gate::close,
            &|gate| gate.reconfigure(&more, &config()),
        ];
        for change in changes {
            hold_all(&mut gate);
            change(&mut gate).unwrap();
            assert_eq!(hooks(&mut gate), tagging_hooks);
        }

        gate.reconfigure(&groups(), &config()).unwrap();
        gate.adapt().unwrap();
        assert_eq!(hooks(&mut gate), DIRECT_HOOKS);

        nft(&Lan::new().director, &nft(&lan.director, "list ruleset"));
    }
}

#[test]
#[ignore = "needs network namespaces"]
fn release_of_a_vip_without_tagging_closes_only_that_vip() {
    let lan = Lan::new();
    let mut gate = installed(&lan);
    hold_all(&mut gate);
    assert_eq!((lan.echoes(VIP), lan.echoes(OTHER_VIP)), (true, true));

    gate.release(&web()).unwrap();
    assert_eq!((lan.echoes(VIP), lan.echoes(OTHER_VIP)), (false, true));
}

#[test]
#[ignore = "needs network namespaces"]
fn expiry_without_tagging_fences_each_direction() {
    const REDIRECTED: u16 = 80;

    let lan = Lan::new();
    lan.director.ip("link set lo up");
    for hook in ["prerouting", "output"] {
        let rule = format!("udp dport {REDIRECTED} dnat to {DIRECTOR}:{ECHO}");
        let chain = format!("type nat hook {hook} priority -100; {rule}");
        let table = format!("table ip own {{ chain nat_{hook} {{ {chain}; }}; }}");
        nft(&lan.director, &table);
    }
    let client = bind(&lan.client, CLIENT, ECHO);
    let vip = bind(&lan.director, VIP, ECHO);
    let own = bind(&lan.director, DIRECTOR, ECHO);
    let paths = || {
        [
            transfer(&client, (VIP, ECHO), &vip),
            transfer(&client, (VIP, REDIRECTED), &own),
            transfer(&own, (VIP, REDIRECTED), &own),
            transfer(&vip, (CLIENT, ECHO), &client),
        ]
        .map(|source| source.is_some())
    };

    let mut gate = installed(&lan);
    hold_all(&mut gate);
    assert!(eventually(|| paths() == [true; 4]), "{:?}", paths());

    sleep_until(arm_briefly(&mut gate, || true));
    assert_eq!(paths(), [false; 4]);

    let adverts = ipv4::adverts_that_pass(&lan);
    gate.close().unwrap();
    assert_eq!(adverts, ipv4::adverts_that_pass(&lan));
}

#[test]
#[ignore = "needs network namespaces"]
fn translation_to_a_held_vip_is_fenced_in_both_tiers() {
    for held in [web(), groups()] {
        let lan = Lan::new();
        let mut gate = installed(&lan);
        gate.hold(&held).unwrap();
        gate.arm(lease_now() + LONG_LEASE).unwrap();
        gate.adapt().unwrap();

        // A dead or frozen daemon cannot adapt the gate to a new rule.
        let rule = format!("ip daddr {DIRECTOR} dnat to {VIP}");
        let chain = format!("type nat hook prerouting priority -100; {rule}");
        nft(
            &lan.director,
            &format!("table ip own {{ chain c {{ {chain}; }}; }}"),
        );

        let client = bind(&lan.client, CLIENT, ECHO);
        let server = bind(&lan.director, VIP, ECHO);
        let is_served = || transfer(&client, (DIRECTOR, ECHO), &server).is_some();
        assert!(eventually(is_served));

        sleep_until(arm_briefly(&mut gate, || true));
        assert!(!is_served());
    }
}

#[test]
#[ignore = "needs network namespaces"]
fn options_add_their_rules_without_tagging() {
    let lan = Lan::new();
    let member = lan.client.packet_socket("br0", ETH_P_ALL).mac;
    let mut gate = installed(&lan);
    hold_all(&mut gate);

    gate.set_no_accept(&[VIP.into()]).unwrap();
    assert_eq!((lan.echoes(VIP), lan.echoes(OTHER_VIP)), (false, true));
    gate.set_no_accept(&[]).unwrap();
    assert_eq!(hooks(&mut gate), DIRECT_HOOKS);

    set_localnode(&mut gate, &[VIP.into()], &[member]);
    sleep_until(arm_briefly(&mut gate, || true));
    assert_eq!((lan.echoes(VIP), lan.echoes(OTHER_VIP)), (true, false));
}

/// The flowtable chains need no flowtable, which only the kernel of the VM tests has. The `inet`
/// table is deleted instead, so that packets bypass it as they would in one.
#[test]
#[ignore = "needs network namespaces"]
fn flowtable_chains_fence_without_the_inet_table_and_can_be_saved() {
    let lan = Lan::new();
    let mut gate = installed(&lan);
    let mut devices = Devices::default();
    devices.flow_ingress = vec!["eth0".to_owned(), "eth1".to_owned()];
    devices.flow_egress = devices.flow_ingress.clone();
    gate.commit(&requests::create_device_chains(gate.features, &devices))
        .unwrap();
    gate.hold(&web()).unwrap();
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    nft(&Lan::new().director, &nft(&lan.director, "list ruleset"));

    let client = bind(&lan.client, CLIENT, ECHO);
    let vip = bind(&lan.director, VIP, ECHO);
    let paths = || {
        [
            transfer(&client, (VIP, ECHO), &vip),
            transfer(&vip, (CLIENT, ECHO), &client),
        ]
        .map(|source| source.is_some())
    };
    gate.commit(&[requests::delete_table(Table::Inet)]).unwrap();
    assert!(eventually(|| paths() == [true; 2]));

    gate.commit(&requests::disarm(Table::Netdev)).unwrap();
    assert_eq!(paths(), [false; 2]);
}

#[test]
#[ignore = "needs network namespaces"]
fn closing_the_gate_of_a_dead_process_lets_the_host_reach_the_next_holder() {
    let lan = Lan::new();
    let mut gate = installed(&lan);
    hold_all(&mut gate);
    sleep_until(arm_briefly(&mut gate, || true));
    drop(gate);

    lan.director.ip(&format!("addr del {VIP}/24 dev eth0"));
    lan.client.ip(&format!("addr add {VIP}/24 dev br0"));
    let own = bind(&lan.director, DIRECTOR, ECHO);
    let holder = bind(&lan.client, VIP, ECHO);
    let reaches_holder = || transfer(&own, (VIP, ECHO), &holder).is_some();
    assert!(!reaches_holder());

    lan.director.run(|| acquire().close().unwrap());
    assert!(eventually(reaches_holder));
    assert!(!lan.echoes(OTHER_VIP));
}
