//! `vrrp_strict`, `strict_mode`, `accept` and `owner_ignore_adverts`.

use super::*;
use hamesh_vrrp::timing::Timing;

fn instance(lines: &str, address: &str) -> String {
    format!(
        "vrrp_instance v {{\ninterface eth0\nvirtual_router_id 1\n{lines}\nvirtual_ipaddress {{\n{address}\n}}\n}}\n"
    )
}

/// Returns the instance and the warnings.
fn load_with_globals(globals: &str, lines: &str, address: &str) -> (InstanceConfig, Vec<String>) {
    let text = format!(
        "global_defs {{\n{globals}\n}}\n{}",
        instance(lines, address)
    );
    let config = load_conf(&text);
    (
        config.instances["v"].clone(),
        config
            .warnings
            .iter()
            .map(|warning| warning.message.clone())
            .collect(),
    )
}

#[test]
fn strict_mode_overrides_settings_beyond_the_rfc() {
    let globals = "vrrp_strict\nvrrp_garp_lower_prio_repeat 3\nvrrp_higher_prio_send_advert\nvrrp_down_timer_adverts 5";
    let lines = "state MASTER\npriority 200\nnopreempt\npreempt_delay 9\nauthentication {\nauth_type PASS\nauth_pass x\n}\n\
                 use_vmac\nvmac_xmit_base";
    let (strict, warnings) = load_with_globals(globals, lines, "10.0.0.1");
    assert!(
        !strict.accept && strict.nopreempt && !strict.vmac_xmit_base,
        "{strict:?}"
    );
    assert_eq!(
        (strict.auth, strict.legacy_peers),
        (Auth::None, LegacyPeers::Any)
    );
    let mut timing = Timing {
        higher_prio_send_advert: false,
        lower_prio_no_advert: true,
        ..Timing::default()
    };
    (timing.garp.lower_prio_repeat, timing.garp.lower_prio_delay) = (0, Duration::ZERO);
    assert_eq!(strict.timing, timing);
    assert_eq!(
        warnings,
        [
            "`v` is in strict mode: `state` is derived from the priority, as in keepalived",
            "`v` is in strict mode: `authentication` is ignored, as in keepalived",
            "`v` is in strict mode: `vmac_xmit_base` is ignored, as in keepalived",
            "`preempt_delay` has no effect in strict mode, as in keepalived",
        ]
    );
    let (exempt, _) = load_with_globals(globals, "strict_mode no\npriority 200", "10.0.0.1");
    assert!(
        exempt.accept && exempt.timing.higher_prio_send_advert,
        "an instance can opt out: {exempt:?}"
    );
}

#[test]
fn accept_mode_depends_on_strict_mode_version_and_priority() {
    for (globals, lines, accepts) in [
        ("", "", true),
        ("", "no_accept", false),
        ("vrrp_strict", "", false),
        ("vrrp_strict", "accept\nversion 3", true),
        ("vrrp_strict", "accept\nversion 2", false),
        ("vrrp_strict", "priority 255", true),
        ("", "no_accept\npriority 255", true),
        ("", "strict_mode", false),
    ] {
        assert_eq!(
            load_with_globals(globals, lines, "10.0.0.1")
                .0
                .accepts_packets(),
            accepts,
            "{globals}, {lines}"
        );
    }
    let toml = |lines: &str| {
        let text = format!("{WEB}{lines}");
        load_cluster(&text).instances["web"].accepts_packets()
    };
    assert!(toml("") && !toml("accept = false\n") && toml("accept = false\npriority = 255\n"));
}

#[test]
fn service_with_no_accept_is_reported() {
    let server = "virtual_server 10.0.0.1 80 {\nprotocol TCP\nreal_server 10.1.0.1 80 {\n}\n}\n";
    let report = diagnostics(&[("k.conf", &(instance("no_accept", "10.0.0.1") + server))]);
    assert!(
        report.contains("this service receives no traffic: `v` drops packets sent to its VIPs"),
        "{report}"
    );
}

#[test]
fn only_the_address_owner_may_ignore_adverts() {
    let legacy_peers =
        |globals, lines| load_with_globals(globals, lines, "10.0.0.1").0.legacy_peers;
    for (globals, lines, ignores) in [
        ("vrrp_owner_ignore_adverts", "priority 255", true),
        ("", "priority 255\nowner_ignore_adverts", true),
        ("vrrp_strict", "priority 255", true),
        ("", "priority 255", false),
        ("vrrp_owner_ignore_adverts", "priority 254", false),
        ("", "priority 254\nowner_ignore_adverts", false),
    ] {
        let expected = if ignores {
            LegacyPeers::Only(Vec::new())
        } else {
            LegacyPeers::Any
        };
        assert_eq!(legacy_peers(globals, lines), expected, "{globals}, {lines}");
    }
}

#[test]
fn strict_mode_warns_about_unicast_and_adjusts_ipv6() {
    let report = diagnostics(&[(
        "k.conf",
        &instance("strict_mode\nunicast_peer {\n10.0.0.2\n}", "10.0.0.1"),
    )]);
    assert!(
        report.contains("`v` is in strict mode: `unicast_peer` is used nevertheless"),
        "{report}"
    );
    let (ipv6, warnings) = load_with_globals("", "strict_mode\nversion 2", "2001:db8::1");
    assert_eq!(ipv6.version, Version::V3);
    assert_eq!(
        warnings,
        [
            "`v` is in strict mode: version 3 is used for IPv6, as in keepalived",
            "`v` is in strict mode: the first address should be link-local, as in keepalived"
        ]
    );
    assert_eq!(
        load_with_globals("", "strict_mode", "fe80::1/64").1,
        [] as [&str; 0]
    );
}
