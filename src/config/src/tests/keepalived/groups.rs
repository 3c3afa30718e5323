//! `track_group`, `garp_group`, and the implicit tracking of route and rule interfaces.

use super::*;

const GROUPS: &str = "track_group near {\ngroup {\na\nb\n}\n}\ntrack_group far {\ngroup {\nb\n}\n}\n\
    vrrp_instance a {\ninterface eth0\nvirtual_router_id 1\ntrack_interface {\neth2 weight 5\n}\nvirtual_ipaddress {\n10.0.0.1/24\n}\n}\n\
    vrrp_instance b {\ninterface eth1\nvirtual_router_id 1\nvirtual_ipaddress {\n10.1.0.1/24\n}\n}\n";

#[test]
fn track_group_members_track_the_interfaces_of_static_entries() {
    let text = format!(
        "{GROUPS}static_ipaddress {{\n10.2.0.1/24 dev eth2 track_group near\n10.1.0.9/24 track_group near dev eth1\n}}\n\
         static_routes {{\n10.5.0.0/16 via 10.3.0.2 dev eth3 track_group far\n}}\nstatic_rules {{\nfrom 10.5.0.0/16 iif eth4 lookup 5 priority 9 track_group far\n}}\n"
    );
    let config = load_conf(&text);
    let tracked = |name: &str| {
        let interface = |track: &Track| {
            let TrackTarget::Interface(name) = &track.target else {
                return format!("{:?}", track.target);
            };
            format!("{name} {}", track.weight)
        };
        config.instances[name]
            .track
            .iter()
            .map(interface)
            .collect::<Vec<_>>()
    };
    assert_eq!(
        tracked("a"),
        ["eth2 0", "eth1 0"],
        "the weight of eth2 is discarded"
    );
    assert_eq!(
        tracked("b"),
        ["eth2 0", "eth3 0", "eth4 0"],
        "the primary interface is not listed"
    );
    assert_eq!(
        (
            config.statics.addresses.len(),
            config.statics.routing.routes.len()
        ),
        (2, 1)
    );
    assert!(config.warnings.is_empty(), "{:?}", config.warnings);
}

#[test]
fn instance_tracks_the_interfaces_of_its_routes_and_rules() {
    let tracked = |lines: &str| {
        let text = format!(
            "vrrp_instance a {{\ninterface eth0\nuse_vmac\nvirtual_router_id 1\ntrack_interface {{\neth3 weight 5\n}}\n{lines}\n\
             virtual_ipaddress {{\n10.0.0.1/24\n}}\n}}\n"
        );
        let config = load_conf(&text);
        assert!(
            config
                .warnings
                .iter()
                .all(|warning| warning.message.contains("`priority`")),
            "{:?}",
            config.warnings
        );
        config.instances["a"]
            .track
            .iter()
            .map(|track| (track.target.clone(), track.weight))
            .collect::<Vec<_>>()
    };
    let on = |name: &str, weight| (TrackTarget::Interface(name.to_owned()), weight);
    let own = "virtual_routes {\n10.5.0.0/16 dev eth0\n10.6.0.0/16 dev vrrp.1\n10.7.0.0/16 dev eth4 no_track\n}";
    assert_eq!(
        tracked(own),
        [on("eth3", 5)],
        "the primary interface is not listed"
    );
    let others = "virtual_routes {\n10.5.0.0/16 dev eth3\n}\nvirtual_rules {\niif eth4 oif eth5 lookup 5\niif eth6 lookup 5 no_track\n}";
    assert_eq!(
        tracked(others),
        [on("eth3", 0), on("eth4", 0), on("eth5", 0)]
    );
}

#[test]
fn invalid_track_groups_are_reported() {
    for (blocks, expected) in [
        (
            "static_ipaddress {\n10.2.0.1/24 dev eth2 track_group neer\n}\n",
            "`track_group neer` is not defined; the option is ignored / did you mean `near`?",
        ),
        (
            "static_ipaddress {\n10.2.0.1/24 dev eth2 track_group\n}\n",
            "`track_group` needs a value",
        ),
        (
            "static_routes {\n10.5.0.0/16 via 10.3.0.2 track_group near\n}\n",
            "warning: this entry has no interface to track",
        ),
        (
            "track_group none {\n}\n",
            "`track_group none` has no instances",
        ),
        (
            "track_group x {\ngroup {\nc\n}\n}\n",
            "`vrrp_instance c` is not defined",
        ),
        (
            "track_group x {\ngruop {\na\n}\n}\n",
            "unknown keyword `gruop`; the line is ignored / did you mean `group`?",
        ),
    ] {
        let report = diagnostics(&[("k.conf", &format!("{GROUPS}{blocks}"))]);
        assert!(report.contains(expected), "{blocks}: {report}");
    }
}

#[test]
fn garp_group_interfaces_share_a_rate_limit() {
    let text = format!(
        "{GROUPS}global_defs {{\nvrrp_garp_interval 0.5\n}}\ngarp_group {{\ngarp_interval 0.1\ninterfaces {{\neth0\neth1\n}}\n}}\n"
    );
    let config = load_conf(&text);
    for name in ["a", "b"] {
        let instance = &config.instances[name];
        assert_eq!(
            (
                instance.timing.garp.interval,
                instance.garp_group.as_deref()
            ),
            (Duration::from_millis(100), Some("eth0+eth1"))
        );
    }
    let text = text.replace(
        "garp_interval 0.1\ninterfaces {\neth0\neth1\n}",
        "gna_interval 0.1\ninterface eth0",
    );
    let config = load_conf(&text);
    let rate_limit = |name: &str| {
        (
            config.instances[name].timing.garp.interval,
            config.instances[name].garp_group.clone(),
        )
    };
    assert_eq!(
        rate_limit("a"),
        (Duration::ZERO, None),
        "the group has no `garp_interval`"
    );
    assert_eq!(
        rate_limit("b"),
        (Duration::from_millis(500), None),
        "inherited from `global_defs`"
    );
    for (block, expected) in [
        (
            "interface eth0",
            "`garp_group` needs `garp_interval` or `gna_interval`",
        ),
        ("garp_interval 1", "`garp_group` needs `interfaces`"),
        (
            "garp_interval 1\ninterface eth0\ninterface eth0",
            "`eth0` is already in a `garp_group`",
        ),
    ] {
        let report = diagnostics(&[("k.conf", &format!("{GROUPS}garp_group {{\n{block}\n}}\n"))]);
        assert!(report.contains(expected), "{block}: {report}");
    }
}
