//! The route and rule syntax.

use super::*;
use crate::diagnostic::Spanned;
use crate::syntax::{parse_route, parse_rule};

fn words(text: &str) -> Vec<Spanned<String>> {
    let file = Arc::new(SourceFile {
        path: "x".into(),
        text: String::new(),
    });
    text.split_whitespace()
        .map(|word| Spanned {
            value: word.to_owned(),
            span: Span::whole_file(&file),
        })
        .collect()
}

fn messages(cx: ParseContext) -> Vec<String> {
    cx.diagnostics()
        .into_iter()
        .map(|diagnostic| diagnostic.message)
        .collect()
}

#[test]
fn routes_and_rules_round_trip_through_display() {
    for (text, canonical) in [
        ("default via 10.0.0.1", "unicast 0.0.0.0/0 via 10.0.0.1"),
        (
            "default via fe80::1 dev eth0",
            "unicast ::/0 via fe80::1 dev eth0",
        ),
        (
            "10.1.2.3/16 dev eth1 scope link table main",
            "unicast 10.1.0.0/16 dev eth1 scope 253",
        ),
        (
            "10.1.2.3 dev eth1 src 10.0.0.9 preference 4 onlink",
            "unicast 10.1.2.3/32 dev eth1 src 10.0.0.9 metric 4 onlink",
        ),
        (
            "unreachable 2001:db8::/32 table 9",
            "unreachable 2001:db8::/32 table 9",
        ),
        (
            "local 0.0.0.0/0 dev lo table 100",
            "local 0.0.0.0/0 dev lo table 100",
        ),
        (
            "throw 10.0.0.0/8 table 9 tos 0x10",
            "throw 10.0.0.0/8 tos 16 table 9",
        ),
        (
            "10.0.0.0/8 gw 10.1.0.1 hoplimit 9 mtu 1400 quickack on rto_min 1s",
            "unicast 10.0.0.0/8 via 10.1.0.1 mtu 1400 hoplimit 9 quickack 1 rto_min 1000",
        ),
        (
            "2001:db8::/32 via fe80::1 dev eth0 pref high",
            "unicast 2001:db8::/32 via fe80::1 dev eth0 pref high",
        ),
        (
            "10.0.0.0/8 via 10.1.0.1 or 10.1.0.2 dev eth1",
            "unicast 10.0.0.0/8 nexthop via 10.1.0.1 dev eth1 weight 1 nexthop via 10.1.0.2 dev eth1 weight 1",
        ),
        ("inet6 default dev eth0 prepend", "unicast ::/0 dev eth0"),
        (
            "10.0.0.0/8 oif eth0 realms 0x10/7 mtu lock 1400 rtt 100ms rttvar lock 2s features ecn congctl lock bbr no_track",
            "unicast 10.0.0.0/8 dev eth0 realms 16/7 mtu lock 1400 rtt 800 rttvar lock 8000 features 1 congctl lock bbr no_track",
        ),
        (
            "default metric 7 nexthop via 10.0.0.1 nexthop via 10.0.0.2 dev eth1 realms 7 weight 2 onlink",
            "unicast 0.0.0.0/0 metric 7 nexthop via 10.0.0.1 weight 1 nexthop via 10.0.0.2 dev eth1 realms 0/7 weight 2 onlink",
        ),
    ] {
        let cx = ParseContext::new(Disk);
        let parsed = parse_route(&words(text), &cx).unwrap();
        assert_eq!(parsed.to_string(), canonical);
        assert_eq!(parse_route(&words(canonical), &cx), Some(parsed));
        assert!(messages(cx).is_empty());
    }
    for (text, canonical) in [
        (
            "from 10.0.0.7/24 table 5 preference 9",
            "from 10.0.0.0/24 lookup 5 priority 9",
        ),
        (
            "to 2001:db8::/32 dev eth0 lookup 5 priority 9",
            "from ::/0 to 2001:db8::/32 iif eth0 lookup 5 priority 9",
        ),
        (
            "tos 8 ipproto tcp sport 7 dport 80-90 uidrange 1-9 tunnel-id 3 l3mdev sup_pl 0 sup_group 4 priority 9",
            "from 0.0.0.0/0 tos 8 ipproto 6 sport 7-7 dport 80-90 uidrange 1-9 tunnel-id 3 l3mdev suppress_prefixlength 0 \
             suppress_ifgroup 4 priority 9",
        ),
        (
            "no_track table 5 realms 3 priority 9",
            "from 0.0.0.0/0 lookup 5 realms 0/3 priority 9 no_track",
        ),
        (
            "to 10.0.0.0/8 type prohibit priority 9",
            "from 0.0.0.0/0 to 10.0.0.0/8 prohibit priority 9",
        ),
        ("goto 50 priority 9", "from 0.0.0.0/0 goto 50 priority 9"),
        ("inet6 nop priority 9", "from ::/0 nop priority 9"),
        (
            "not fwmark 16 blackhole priority 9",
            "not from 0.0.0.0/0 fwmark 0x10/0xffffffff blackhole priority 9",
        ),
    ] {
        let cx = ParseContext::new(Disk);
        let parsed = parse_rule(&words(text), None, &cx).unwrap();
        assert_eq!(parsed.to_string(), canonical);
        assert_eq!(parse_rule(&words(canonical), None, &cx), Some(parsed));
        assert!(messages(cx).is_empty());
    }
}

#[test]
fn invalid_routes_and_rules_are_rejected() {
    for (text, expected) in [
        ("10.0.0.0/33 dev eth0", "`10.0.0.0/33` is not a network"),
        ("10.0.0.0/8", "a route needs `via`, `dev` or `nexthop`"),
        ("via 10.0.0.1", "a route needs a destination"),
        (
            "10.0.0.0/8 via fe80::1",
            "`fe80::1` has a different address family than the route's destination",
        ),
        ("10.0.0.0/8 via", "`via` needs a value"),
        (
            "10.0.0.0/8 dev eth0 expires 14",
            "unsupported route option `expires`",
        ),
        ("10.0.0.0/8 dev eth0 mtu lock", "`mtu` needs a value"),
        (
            "2001:db8::/32 dev eth0 realms 7",
            "`realms` is only valid for IPv4",
        ),
        (
            "2001:db8::/32 nexthop dev eth0 realms 7",
            "`realms` is only valid for IPv4",
        ),
        (
            "10.0.0.0/8 dev eth0 table x",
            "`x` is not a table number or a name in /etc/iproute2/rt_tables",
        ),
        (
            "10.0.0.0/8 via 10.0.0.1 nexthop dev eth0",
            "`nexthop` cannot follow `via`, `dev` or a route type",
        ),
        (
            "10.0.0.0/8 nexthop via 10.0.0.1 weight 257",
            "`257` is not a weight from 1 to 256",
        ),
    ] {
        let cx = ParseContext::new(Disk);
        assert_eq!(parse_route(&words(text), &cx), None, "{text}");
        assert_eq!(messages(cx), [expected]);
    }
    for (text, expected) in [
        (
            "from 10.0.0.0/8 lookup 5",
            "a rule needs a `priority` of at least 1",
        ),
        (
            "from 10.0.0.0/8 priority 5",
            "a rule needs a table or an action",
        ),
        (
            "from 10.0.0.0/8 lookup 5 priority 5 realms x",
            "`x` is not a realm number or a name in /etc/iproute2/rt_realms",
        ),
        (
            "from 10.0.0.0/8 lookup 5 priority 5 expires 7",
            "unsupported rule option `expires`",
        ),
    ] {
        let cx = ParseContext::new(Disk);
        assert_eq!(parse_rule(&words(text), None, &cx), None, "{text}");
        assert_eq!(messages(cx), [expected]);
    }
}

#[test]
fn table_names_are_looked_up_in_rt_tables() {
    let names = "#\n255\tlocal\n 7  uplink # the other\n#8 off\n";
    let cx = ParseContext::new(MemoryFiles::from_iter([("/etc/iproute2/rt_tables", names)]));
    let table =
        |name| Some(parse_route(&words(&format!("default dev eth0 table {name}")), &cx)?.table);
    assert_eq!(table("uplink"), Some(7));
    assert_eq!(table("off"), None);
}

#[test]
fn keepalived_rules_get_descending_default_priorities() {
    let instance = "vrrp_instance v {\n interface eth0\n virtual_router_id 1\n virtual_rules {\n from 10.1.0.0/16 table 7\n \
                    to 10.2.0.0/16 table 7 priority 5\n from 10.3.0.0/16 table 7\n }\n virtual_ipaddress {\n 10.0.0.1/24\n }\n}\n";
    let static_rules = "static_rules {\n from 10.0.0.0/8 table 5\n}\n";
    let config = load_conf(&format!("{static_rules}{instance}"));
    let priorities: Vec<_> = config.instances["v"]
        .routing
        .rules
        .iter()
        .map(|rule| rule.priority)
        .collect();
    assert_eq!(
        (config.statics.routing.rules[0].priority, &priorities[..]),
        (16_384, &[16_383, 5, 16_382][..])
    );
    assert!(config.warnings.iter().any(|warning| warning.message
        == "this rule has no `priority` and is assigned 16383, as in keepalived"));
}
