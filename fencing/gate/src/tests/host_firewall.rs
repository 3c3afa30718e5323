//! The prediction of whether the host's firewall drops the FINs of direct routing.

use super::firewall::nft;
use super::*;
use crate::{ClientTraffic, find_fin_dropper, find_translated};

/// The rules of an input chain with the policy `drop`, and the chain that drops the FINs.
const CASES: [(&str, Option<&str>); 15] = [
    ("ct state invalid drop; tcp dport 80 accept", Some("input")),
    ("tcp dport 80 accept; ct state invalid drop", None),
    ("tcp dport { 80, 443 } accept; ct state invalid drop", None),
    (
        "tcp dport { 22, 443 } accept; ct state invalid drop",
        Some("input"),
    ),
    (
        "tcp dport { 22, 70-90 } accept; ct state invalid drop",
        None,
    ),
    (
        "iifname \"eth0\" tcp dport 70-90 accept; ct state invalid drop",
        None,
    ),
    (
        "iif \"lo\" accept; ct state invalid counter log drop; accept",
        Some("input"),
    ),
    (
        "ct state vmap { established : accept, invalid : drop }; accept",
        Some("input"),
    ),
    ("tcp dport 80 ct state new accept", Some("input")),
    ("jump strict; tcp dport 80 accept", Some("strict")),
    (
        "ip daddr 10.0.0.0/8 accept; ip6 daddr fd00::/8 accept; goto strict",
        None,
    ),
    (
        "tcp dport 80 ct state new limit rate 100/second accept",
        Some("input"),
    ),
    (
        "fib daddr type local tcp dport 80 accept; ct state invalid drop",
        None,
    ),
    (
        "fib daddr type local ct state invalid drop; accept",
        Some("input"),
    ),
    // The port is closed, which is another fault.
    ("tcp dport 22 accept", None),
];

fn find_dropper(lan: &Lan, service: &str) -> Option<String> {
    let traffic = ClientTraffic {
        service: service.parse().unwrap(),
        interface: "eth0",
    };
    let chain = lan.director.run(move || find_fin_dropper(traffic).unwrap());
    chain.map(|chain| chain.name)
}

fn load_rules(lan: &Lan, rules: &str) {
    let table = format!(
        "add table inet host; delete table inet host; table inet host {{ \
         chain strict {{ ct state invalid drop; }}; \
         chain input {{ type filter hook input priority 0; policy drop; {rules}; }}; }}"
    );
    nft(&lan.director, &table);
}

#[test]
#[ignore = "needs network namespaces"]
fn chain_that_drops_only_invalid_packets_is_found() {
    let lan = Lan::new();
    let _gate = installed(&lan);
    assert_eq!(find_dropper(&lan, "10.0.0.100:80"), None);

    for (rules, expected) in CASES {
        load_rules(&lan, rules);
        for service in ["10.0.0.100:80", "[fd00::100]:80"] {
            assert_eq!(find_dropper(&lan, service).as_deref(), expected, "{rules}");
        }
    }
}

#[test]
#[ignore = "needs network namespaces"]
fn untracked_port_has_no_invalid_packets() {
    let lan = Lan::new();
    load_rules(&lan, "ct state invalid drop; accept");
    let raw = "add chain inet host raw { type filter hook prerouting priority raw; }; \
               add rule inet host raw tcp dport 80 notrack";
    nft(&lan.director, raw);

    assert_eq!(find_dropper(&lan, "10.0.0.100:80"), None);
    assert!(find_dropper(&lan, "10.0.0.100:443").is_some());
}

#[test]
#[ignore = "needs network namespaces"]
fn port_counts_as_translated_unless_each_rule_excludes_it() {
    let lan = Lan::new();
    let _gate = installed(&lan);

    for (rule, is_translated) in [
        ("tcp dport 80 redirect", true),
        (
            "ether saddr != 02:00:00:00:00:01 ip daddr 10.0.0.100 tcp dport 70-90 redirect",
            true,
        ),
        (
            "ip saddr 192.0.2.0/24 tcp dport { 80, 443 } dnat ip to 172.17.0.2",
            true,
        ),
        ("tcp dport 8080 redirect", false),
        ("ip daddr 10.0.1.0/25 dnat ip to 172.17.0.2", false),
        ("tcp dport 80 accept", false),
    ] {
        let table = format!(
            "add table inet host; delete table inet host; table inet host {{ \
             chain translate {{ type nat hook prerouting priority dstnat; {rule}; }}; }}"
        );
        nft(&lan.director, &table);

        let services = ["10.0.0.100:80".parse().unwrap()].into();
        let found = lan
            .director
            .run(move || find_translated(&services).unwrap());
        assert_eq!(!found.is_empty(), is_translated, "{rule}");
    }
}
