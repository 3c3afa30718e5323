//! Tests of `keepalived.conf`. This file has the shared helpers and covers instances and their
//! addresses.

mod advertisements;
mod control;
mod groups;
mod scripts;
mod services;
mod strict;
mod tolerance;
mod tracking;

use super::*;
use hamesh_model::address::{AddressAttributes, Label};

const NODE: &str =
    "[node]\nname = \"lb1\"\nlisten = \"10.0.0.11:7112\"\nkeepalived_config = \"k.conf\"\n";

/// An instance without its closing brace, so that tests can append lines.
const INSTANCE: &str = "vrrp_instance VI_1 {
    interface eth0
    virtual_router_id 51
    virtual_ipaddress {
        10.0.0.100
    }
";

/// Loads [`INSTANCE`] with `lines` appended. Returns the instance and the warnings.
fn load_instance(lines: &str) -> (InstanceConfig, Vec<String>) {
    let config = load_conf(&format!("{INSTANCE}{lines}\n}}\n"));
    (
        config.instances["VI_1"].clone(),
        config.warnings.iter().map(|w| w.message.clone()).collect(),
    )
}

/// Returns the errors in `text`, or else its warnings.
fn errors(text: &str) -> String {
    diagnostics(&[("k.conf", text)])
}

#[test]
fn basic_instances_have_keepalived_defaults() {
    let config = load_conf(
        r#"! Configuration File for keepalived
global_defs {
   router_id "LVS_DEVEL"   # a comment
   vrrp_skip_check_adv_addr
}

vrrp_instance VI_1
{
    state BACKUP
    interface eth0
    virtual_router_id 51
    priority 150
    advert_int 2
    nopreempt
    authentication { auth_type PASS
        auth_pass 1111
    }
    virtual_ipaddress {
        192.168.200.17/24 dev eth0 label "eth0:1" ! the first
        192.168.200.16 scope global
    }
}
vrrp_instance VI_2 {
    version 3
    interface "eth1"
    virtual_router_id 51
    advert_int 0.5
    v3_checksum_as_v2 yes
    virtual_ipaddress { 192.168.201.1/24 }
}"#,
    );
    let attributes = AddressAttributes {
        label: Label::new("eth0:1"),
        ..AddressAttributes::default()
    };
    let first = InstanceConfig {
        mode: VipMode::Vrrp,
        withdrawal_delay: Duration::ZERO,
        anycast_group: None,
        localnode: false,
        local_services: [].into(),
        interface: "eth0".into(),
        family: Family::V4,
        vrid: 51,
        virtual_mac: None,
        vmac_xmit_base: false,
        track_primary: true,
        version: Version::V2,
        interval: Duration::from_secs(2),
        addresses: vec![
            VipEntry {
                options: AddressOptions {
                    attributes,
                    ..AddressOptions::default()
                },
                ..entry("192.168.200.17/24")
            },
            entry("192.168.200.16/32"),
        ],
        excluded: Vec::new(),
        advertised_only: Vec::new(),
        priority: Some(150),
        accept: true,
        nopreempt: true,
        auth: Auth::Pass(Password::truncated("1111")),
        hmac: None,
        checksum: ChecksumMode::Pseudo,
        legacy_peers: LegacyPeers::Any,
        source: None,
        track_src_ip: true,
        unicast: None,
        multicast: None,
        timing: hamesh_vrrp::timing::Timing::default(),
        garp_group: None,
        track: Vec::new(),
        notify: InstanceNotify::default(),
        routing: hamesh_model::route::Routing::default(),
        sync_group: None,
        resources: Vec::new(),
        client_checks: Vec::new(),
        zoned_addresses: std::collections::BTreeSet::new(),
        serves_without_quorum: false,
        is_from_keepalived: true,
    };
    let second = InstanceConfig {
        interface: "eth1".into(),
        version: Version::V3,
        interval: Duration::from_millis(500),
        addresses: vec![entry("192.168.201.1/24")],
        priority: Some(100),
        nopreempt: false,
        auth: Auth::None,
        hmac: None,
        checksum: ChecksumMode::Plain,
        ..first.clone()
    };
    assert_eq!(
        config.instances,
        BTreeMap::from([("VI_1".to_owned(), first), ("VI_2".to_owned(), second)])
    );
    assert_eq!(config.warnings, []);
}

#[test]
fn default_priority_depends_on_state() {
    assert_eq!(load_instance("").0.priority, Some(100));
    assert_eq!(load_instance("state BACKUP").0.priority, Some(100));
    assert_eq!(load_instance("state MASTER").0.priority, Some(255));
    assert_eq!(
        load_instance("state MASTER\npriority 120").0.priority,
        Some(120)
    );
}

#[test]
fn global_defs_apply_to_preceding_instances() {
    let globals = "global_defs {\nvrrp_version 3\nv3_checksum_as_v2\n}\n";
    let config = load_conf(&format!("{INSTANCE}}}\n{globals}"));
    let instance = &config.instances["VI_1"];
    assert_eq!(
        (instance.version, instance.checksum),
        (Version::V3, ChecksumMode::Plain)
    );
    let config = load_conf(&format!("{INSTANCE}version 2\n}}\n{globals}"));
    assert_eq!(config.instances["VI_1"].version, Version::V2);
}

#[test]
fn contradictory_settings_are_adjusted_with_a_warning() {
    let (rounded_v2, warnings) = load_instance("advert_int 2.5");
    assert_eq!(rounded_v2.interval, Duration::from_secs(3));
    assert_eq!(
        warnings,
        ["`advert_int` is rounded from 2.5s to 3s, as in keepalived"]
    );
    let (rounded_v3, warnings) = load_instance("version 3\nadvert_int 0.015");
    assert_eq!(rounded_v3.interval, Duration::from_millis(20));
    assert_eq!(
        warnings,
        ["`advert_int` is rounded from 15ms to 20ms, as in keepalived"]
    );
    for (text, milliseconds) in [
        ("advert_int 1.4", 1000),
        ("advert_int 0.3", 1000),
        ("version 3\nadvert_int 0.014", 10),
        ("version 3\nadvert_int 99", 40_950),
    ] {
        let (instance, _) = load_instance(text);
        assert_eq!(
            instance.interval,
            Duration::from_millis(milliseconds),
            "{text}"
        );
    }
    let many: String = (1..=90).map(|n| format!("fe80::{n:x}\n")).collect();
    let ipv6 = format!(
        "vrrp_instance six {{\ninterface eth0\nvirtual_router_id 6\nvirtual_ipaddress {{\n{many}}}\n}}\n"
    );
    let config = load_conf(&ipv6);
    let ipv6_instance = &config.instances["six"];
    assert_eq!(
        (ipv6_instance.addresses.len(), ipv6_instance.excluded.len()),
        (89, 1)
    );
    let (long_password, warnings) =
        load_instance("authentication {\nauth_type PASS\nauth_pass averylongpassword\n}");
    assert_eq!(
        long_password.auth,
        Auth::Pass(Password::truncated("averylon"))
    );
    assert_eq!(
        warnings,
        ["only the first 8 bytes of `auth_pass` are used, as in keepalived"]
    );
    let (v3_with_auth, warnings) =
        load_instance("version 3\nauthentication {\nauth_type PASS\nauth_pass x\n}");
    assert_eq!(v3_with_auth.auth, Auth::None);
    assert_eq!(
        warnings,
        ["`authentication` has no effect with VRRP version 3, as in keepalived"]
    );
    let (master, warnings) = load_instance("state MASTER\nnopreempt\npriority 150");
    assert!(!master.nopreempt);
    assert_eq!(
        warnings,
        ["`nopreempt` has no effect with `state MASTER`, as in keepalived"]
    );
    let (signed, _) = load_instance(
        "state MASTER\nnopreempt\npriority 150\nauthentication {\nauth_type AH\nauth_pass x\n}",
    );
    assert!(
        signed.nopreempt,
        "keepalived discards `state MASTER` with AH"
    );
    let (owner, warnings) = load_instance("nopreempt\npriority 255");
    assert!(!owner.nopreempt);
    assert_eq!(
        warnings,
        ["`nopreempt` has no effect with priority 255, as in keepalived"]
    );
    let (twice, warnings) = load_instance("priority 10\npriority 20");
    assert_eq!(twice.priority, Some(20));
    assert_eq!(warnings, ["duplicate `priority`; the last is used"]);
    let (master, warnings) = load_instance("state MASTER\nstate BACKUP");
    assert_eq!(master.priority, Some(255));
    assert_eq!(
        warnings,
        ["`state BACKUP` is ignored after `state MASTER`, as in keepalived"]
    );
    assert_eq!(
        load_instance("state BACKUP\nstate MASTER").0.priority,
        Some(255)
    );
}

#[test]
fn first_of_two_trackers_with_one_name_is_used() {
    let script = |weight| format!("vrrp_script s {{\nscript /bin/true\nweight {weight}\n}}\n");
    let config = load_conf(&(script(10) + &script(-20) + INSTANCE + "track_script {\ns\n}\n}"));
    assert_eq!(config.instances["VI_1"].track[0].weight, 10);
    assert!(
        config
            .warnings
            .iter()
            .any(|warning| warning.message.contains("duplicate `vrrp_script s`"))
    );
}

#[test]
fn all_problems_are_reported_together_with_suggestions() {
    let text = "global_defs {
    ruter_id x
}
track_file chk {
    file \"/bin/true\"
}
vrrp_instanc VI_0 {
}
vrrp_instance VI_1 {
    interface eth0
    virtual_router_id 51
    priorty 3
    track_bfd {
        chk
    }
    virtual_ipaddress {
        10.0.0.100/24 dev eth1 brd + peer 10.0.0.100
        10.0.0.101/24 lable x
        fd00::1/64
    }
}
";
    assert_eq!(
        errors(text),
        "k.conf:2:5: warning: unknown keyword `ruter_id`; the line is ignored / did you mean `router_id`?\n\
         k.conf:7:1: warning: unknown keyword `vrrp_instanc`; the line is ignored / did you mean `vrrp_instance`?\n\
         k.conf:12:5: warning: unknown keyword `priorty`; the line is ignored / did you mean `priority`?\n\
         k.conf:14:9: warning: `bfd_instance chk` is not defined; the line is ignored\n\
         k.conf:17:43: warning: `10.0.0.100` is not a valid peer address for `10.0.0.100`; it is ignored\n\
         k.conf:18:23: warning: unknown keyword `lable`; the word is ignored / did you mean `label`?\n\
         k.conf:18:29: warning: unknown keyword `x`; the word is ignored\n\
         k.conf:19:9: warning: `fd00::1` has a different address family than the instance; the line is ignored / a VIP of the other family belongs in `virtual_ipaddress_excluded`\n"
    );
}

#[test]
fn ignored_address_options_produce_warnings() {
    let (parsed, warnings) = load_instance(
        "virtual_ipaddress_excluded {\n10.0.0.101/24 brd 10.0.0.255 no_track label eth0:1 -nodad scope global\n}",
    );
    assert_eq!(parsed.excluded[0].net.to_string(), "10.0.0.101/24");
    assert_eq!(
        warnings,
        [
            "`no_track` has no effect on `10.0.0.101`",
            "`-nodad` has no effect"
        ]
    );
}

#[test]
fn address_may_be_on_another_interface() {
    let (parsed, warnings) = load_instance(
        "virtual_ipaddress_excluded {\n10.1.0.1/24 dev eth1 label eth1:9 brd + scope link\n10.1.0.2/32 brd 10.1.0.255 dev eth1 no_track\n\
         fd01::1/64 dev eth2 label x noprefixroute home preferred_lft forever no_track\n10.0.0.7/24 dev eth0\n}",
    );
    assert_eq!(warnings, ["`label` is ignored for IPv6 addresses"]);
    assert_eq!(
        parsed
            .secondary_interfaces()
            .into_iter()
            .collect::<Vec<_>>(),
        ["eth1", "eth2"]
    );
    let on = |name| {
        parsed
            .addresses_on(name)
            .map(|vip| format!("{vip}{}", vip.attributes))
            .collect::<Vec<_>>()
    };
    assert_eq!(
        on("eth0"),
        ["10.0.0.100/32", "10.0.0.7/24"],
        "with and without `dev`"
    );
    assert_eq!(
        on("eth1"),
        [
            "10.1.0.1/24 brd 10.1.0.255 scope 253 label eth1:9",
            "10.1.0.2/32 brd 10.1.0.255"
        ]
    );
    assert_eq!(
        on("eth2"),
        ["fd01::1/64 home noprefixroute preferred_lft forever"]
    );
    let untracked = parsed
        .entries()
        .filter(|entry| entry.options.untracked)
        .map(|entry| entry.addr().to_string());
    assert_eq!(untracked.collect::<Vec<_>>(), ["10.1.0.2", "fd01::1"]);
    for (line, expected) in [
        (
            "10.1.0.1/31 brd +",
            "`+` is not a valid broadcast address for `10.1.0.1/31`",
        ),
        ("10.1.0.1/24 dev eth/1", "invalid interface name `eth/1`"),
        (
            "10.1.0.1/24 label sixteen-letters-",
            "label `sixteen-letters-` is longer than 15 bytes",
        ),
        (
            "10.1.0.1/24 preferred_lft x",
            "`x` is not a number of seconds or `forever`",
        ),
        ("10.1.0.1/24 dev", "`dev` needs a value"),
    ] {
        let report = errors(&format!(
            "{INSTANCE}virtual_ipaddress_excluded {{\n{line}\n}}\n}}\n"
        ));
        assert!(report.contains(expected), "{line}: {report}");
    }
    let (without, warnings) =
        load_instance("virtual_ipaddress_excluded {\n10.1.0.1/24\nfd01::1/64 brd +\n}");
    assert_eq!(without.excluded.len(), 1);
    assert_eq!(
        warnings,
        ["`+` is not a valid broadcast address for `fd01::1/64`; the line is ignored"]
    );
}

/// An instance on eth0 with the `addresses`, which are separated by commas.
fn gateway(name: &str, vrid: u8, addresses: &str) -> String {
    let lines = addresses.replace(',', "\n");
    format!(
        "vrrp_instance {name} {{\ninterface eth0\nvirtual_router_id {vrid}\n\
         virtual_ipaddress {{\n{lines}\n}}\n}}\n"
    )
}

#[test]
fn link_local_address_may_be_on_each_interface_once() {
    let addresses =
        "fe80::1/64, fe80::1/64 dev eth1, fe80::1/10 dev eth2 use_vmac, fe80::1 dev eth0";
    let config = load_conf(&gateway("a", 7, addresses));
    let [warning] = &config.warnings[..] else {
        panic!("{:?}", config.warnings);
    };
    assert_eq!(
        warning.message,
        "`fe80::1` is listed twice; the first is used"
    );

    let instance = &config.instances["a"];
    let placed: Vec<_> = instance
        .entries()
        .map(|entry| format!("{} {}", entry.net, instance.device_of(entry)))
        .collect();
    assert_eq!(
        placed,
        ["fe80::1/64 eth0", "fe80::1/64 eth1", "fe80::1/10 vrrp.7"]
    );
    assert_eq!(instance.advert_codec().addresses.len(), 4, "as keepalived");
    assert_eq!(instance.definition().addresses.len(), 1);
}

#[test]
fn lease_of_a_shared_link_local_address_covers_each_of_its_interfaces() {
    let config = load_conf(&format!(
        "{}{}",
        gateway("a", 7, "fe80::1/64 dev eth2, fe80::1/64 dev eth1"),
        gateway("b", 8, "fe80::1/64 dev eth2, fe80::1/64 dev eth3"),
    ));
    let zones = |name: &str| -> Vec<String> {
        let zones = config.instances[name].definition().zones;
        zones.iter().map(ToString::to_string).collect()
    };

    assert_eq!(zones("a"), ["fe80::1%eth1", "fe80::1%eth2"]);
    assert_eq!(zones("b"), ["fe80::1%eth3"]);
}

#[test]
fn address_may_have_a_point_to_point_peer() {
    let (parsed, warnings) = load_instance(
        "virtual_ipaddress_excluded {\n10.1.0.1 peer 10.1.0.2 dev ppp0\nfd01::1 peer fd01::2/64 dev ppp0\n}",
    );
    assert_eq!(warnings, [""; 0]);
    let on: Vec<_> = parsed
        .addresses_on("ppp0")
        .map(|vip| format!("{vip}{}", vip.attributes))
        .collect();
    assert_eq!(
        on,
        [
            "10.1.0.1/32 peer 10.1.0.2",
            "fd01::1/64 peer fd01::2 preferred_lft forever"
        ]
    );
    let other = errors(&format!(
        "{INSTANCE}virtual_ipaddress_excluded {{\n10.1.0.1 peer fd01::2\n}}\n}}\n"
    ));
    assert!(
        other.contains("`fd01::2` is not a valid peer address for `10.1.0.1`"),
        "{other}"
    );
}

#[test]
fn addresses_get_separate_vmacs_on_request() {
    let excluded = "virtual_ipaddress_excluded {\n10.1.0.1/24 dev eth1\n10.1.0.2/24 dev eth1\nfd01::1/64 dev eth1\n10.2.0.1/24 dev eth2\n\
                    fd00::1/64\n}\n";
    let devices = |parsed: &InstanceConfig| {
        let vmacs = parsed
            .macvlans()
            .into_iter()
            .map(|vmac| format!("{}@{} {:x}", vmac.name, vmac.parent, vmac.mac[4]));
        vmacs.collect::<Vec<_>>()
    };
    let (parsed, warnings) = load_instance(&format!("use_vmac\nuse_vmac_addr\n{excluded}"));
    assert_eq!(warnings, [""; 0]);
    assert_eq!(
        devices(&parsed),
        [
            "vrrp.51@eth0 1",
            "vrrp1.51@eth1 1",
            "vrrp2.51@eth2 1",
            "vrrp3.51@eth0 2",
            "vrrp6.51@eth1 2"
        ]
    );
    assert_eq!(parsed.addresses_on("vrrp1.51").count(), 2);
    assert_eq!(
        parsed.required_interfaces().into_iter().collect::<Vec<_>>(),
        ["eth0", "eth1", "eth2"]
    );
    // `use_vmac` on an address works with and without `use_vmac` on the instance.
    let one = excluded
        .replace("eth2", "eth2 use_vmac")
        .replace("fd00::1/64", "10.0.0.7/24 dev eth0 use_vmac");
    assert_eq!(
        devices(&load_instance(&one).0),
        ["vrrp.51@eth2 1", "vrrp1.51@eth0 1"]
    );
    assert_eq!(
        devices(&load_instance(&format!("use_vmac\n{one}")).0),
        ["vrrp.51@eth0 1", "vrrp1.51@eth2 1"]
    );
    let (parsed, warnings) = load_instance("virtual_ipaddress_excluded {\n10.0.0.7/24 use_vmac\n}");
    assert_eq!(devices(&parsed), ["vrrp.51@eth0 1"]);
    assert!(warnings.is_empty(), "{warnings:?}");
}

#[test]
fn only_its_own_instance_may_use_a_vmac_interface() {
    let (parsed, warnings) = load_instance(
        "use_vmac\nvirtual_ipaddress_excluded {\n10.0.0.7/24 dev vrrp.51\n10.0.0.8/24 dev eth0\n}",
    );
    assert!(
        parsed.secondary_interfaces().is_empty() && warnings.is_empty(),
        "{parsed:?}"
    );
    let other = "vrrp_instance VI_2 {\ninterface eth1\nvirtual_router_id 1\nvirtual_ipaddress {\n10.0.0.8 dev vrrp.51\n}\n}\n";
    let report = errors(&format!("{INSTANCE}use_vmac\n}}\n{other}"));
    assert!(
        report.contains("the interface name `vrrp.51` is already in use"),
        "{report}"
    );
}

#[test]
fn vmac_names_use_vmac_prefix() {
    let instance = |name: &str, vmac: &str, vip: &str| {
        format!(
            "vrrp_instance {name} {{\ninterface eth0\nvirtual_router_id 51\nuse_vmac {vmac}\nvirtual_ipaddress {{\n{vip}\n}}\n}}\n"
        )
    };
    let all = instance("a", "", "10.0.0.1/24") + &instance("b", "", "2001:db8::1/64");
    let named = |text: &str| {
        let config = load_conf(text);
        config
            .instances
            .values()
            .filter_map(|instance| instance.virtual_mac.clone())
            .collect::<Vec<_>>()
    };
    assert_eq!(named(&all), ["vrrp.51", "vrrp6.51"]);
    let ipv6_first = instance("a", "", "2001:db8::1/64") + &instance("b", "", "10.0.0.1/24");
    assert_eq!(named(&ipv6_first), ["vrrp.51", "vrrp1.51"]);
    let globals = "global_defs {\nvmac_prefix vip\n}\n";
    assert_eq!(named(&format!("{globals}{all}")), ["vip.51", "vip6.51"]);
    for words in ["mine", "netlink_notify_msg name mine"] {
        assert_eq!(
            named(&format!("{globals}{}", instance("a", words, "10.0.0.1/24"))),
            ["mine"]
        );
    }
}

#[test]
fn first_top_level_net_namespace_is_used() {
    let namespace = |text: &str| load_conf(&format!("{INSTANCE}}}\n{text}")).net_namespace;

    let repeated = namespace("net_namespace blue\nnet_namespace red\n");
    assert_eq!(repeated.as_deref(), Some("blue"));
    assert_eq!(namespace("global_defs {\nnet_namespace blue\n}\n"), None);
}

#[test]
fn invalid_value_is_reported_at_its_position() {
    let instance = |lines: &str| errors(&format!("{INSTANCE}{lines}\n}}\n"));
    let cases = [
        (
            "priority 0",
            "10: warning: `priority` must be between 1 and 255",
        ),
        (
            "priority 300",
            "10: warning: `priority` must be between 1 and 255",
        ),
        ("priority", "1: `priority` needs a value"),
        ("priority 1 2", "12: warning: unexpected `2`"),
        ("version 4", "9: warning: `version` must be between 2 and 3"),
        (
            "advert_int 256",
            "12: warning: `advert_int` must be between 0.01 and 255 seconds",
        ),
        (
            "authentication { auth_type PASS }",
            "1: warning: `authentication` needs `auth_type` and `auth_pass`",
        ),
        (
            "v3_checksum_as_v2 maybe",
            "19: warning: `v3_checksum_as_v2` must be true or false",
        ),
        (
            "virtual_ipaddress { 10.0.0.1 dev }",
            "30: warning: `dev` needs a value",
        ),
        ("nopreempt \"x", "11: warning: unclosed quote"),
        (
            "use_vmac 02:00:00:00:00:01 vip0",
            "10: warning: a custom virtual MAC address is not supported",
        ),
        (
            "use_vmac name vip0 group 5",
            "20: warning: the interface `group` has no effect",
        ),
        (
            "use_vmac vip0 vip1",
            "15: warning: `use_vmac` takes one interface name",
        ),
        (
            "use_vmac a/b",
            "10: warning: the interface name `a/b` is invalid or in use",
        ),
    ];
    for (line, expected) in cases {
        let report = instance(line);
        assert!(
            report.contains(&format!("k.conf:7:{expected}")),
            "{line}: {report}"
        );
    }
    assert_eq!(
        errors("vrrp_instance VI_1 {\n}\n"),
        "k.conf:1:15: `vrrp_instance VI_1` needs `interface`\n\
         k.conf:1:15: `vrrp_instance VI_1` needs `virtual_router_id`\n"
    );
}

#[test]
fn mistakes_that_keepalived_tolerates_are_warnings() {
    let (parsed, warnings) = load_instance("state master");
    assert_eq!(
        warnings,
        ["unknown state `master` is treated as BACKUP, as in keepalived"]
    );
    assert_eq!(parsed.priority, Some(100));
    let (parsed, warnings) = load_instance("track_interface {\neth1 weight 5\neth1\n}");
    assert_eq!(
        warnings,
        ["duplicate `eth1`; the first is used, as in keepalived"]
    );
    assert_eq!(
        parsed
            .track
            .iter()
            .map(|track| track.weight)
            .collect::<Vec<_>>(),
        [5]
    );
    let text = format!(
        "{INSTANCE}}}\nvirtual_server 10.0.0.100 53 {{\n protocol UDP\n nat_mask 255.0.0.0\n persistence_timeout 0\n real_server 10.1.0.1 {{ }}\n}}\n"
    );
    let config = load_conf(&text);
    assert_eq!(config.services["10.0.0.100:53/udp"].persistence, None);
    let warnings: Vec<_> = config
        .warnings
        .iter()
        .map(|warning| warning.message.as_str())
        .collect();
    assert_eq!(
        warnings,
        [
            "`nat_mask` has no effect",
            "`persistence_timeout 0` has no effect"
        ]
    );
}

#[test]
fn error_in_a_repeated_line_is_reported_once() {
    let report = errors("~SEQ(N, 5000) vrrp_instanc ${N}\nglobal_defs {\n}\n");
    assert_eq!(
        report,
        "k.conf:1:15: warning: unknown keyword `vrrp_instanc`; the line is ignored / did you mean `vrrp_instance`?\n"
    );
}

#[test]
fn parameters_generate_instances_and_errors_point_to_the_reference() {
    let text = r"$IF=eth0
        $VI= \
            vrrp_instance VI_${N} { \
                interface $IF \
                virtual_router_id ${N} \
                virtual_ipaddress { 10.0.0.${N} } \
            }
        ~SEQ(N, 51, 52) $VI
";
    let config = load_conf(text);
    assert_eq!(
        config.instances.keys().collect::<Vec<_>>(),
        ["VI_51", "VI_52"]
    );
    assert_eq!(config.instances["VI_52"].addresses, [entry("10.0.0.52/32")]);
    let report = errors(
        "$PRIO=300\nvrrp_instance VI_1 {\n  interface eth0\n  virtual_router_id 1\n  priority ${PRIO}\n  virtual_ipaddress { 10.0.0.1 }\n}\n",
    );
    assert_eq!(
        report,
        "k.conf:5:12: warning: `priority` must be between 1 and 255; 100 is used, as in keepalived\n"
    );
}

proptest::proptest! {
    #![proptest_config(hamesh_testing::proptest_config())]

    #[test]
    fn parsers_never_panic(text in "([a-z_ ]|[{}\\[\\]=\"'#!$@~.,0-9\n]|vrrp_instance |virtual_ipaddress |\\[vip.a\\]\n|é){0,80}") {
        use crate::keepalived::parse;
        let cx = ParseContext::new(Disk);
        let file = Arc::new(SourceFile { path: "x".into(), text });
        parse(&file, Some("lb1"), &cx);
        toml::parse_cluster(&file, &cx);
        toml::parse_node(&file, &cx);
        if let Err(errors) = cx.finish(|_| None::<()>) {
            proptest::prop_assert!(errors.iter().all(|error| !error.to_string().is_empty()));
        }
    }
}

#[test]
fn excluded_addresses_are_leased_but_not_advertised() {
    let (parsed, warnings) =
        load_instance("virtual_ipaddress_excluded {\n10.0.0.101/24\n2001:db8::1/64 dev eth0\n}");
    assert_eq!(
        (parsed.addresses.len(), parsed.excluded.len(), warnings),
        (1, 2, vec![])
    );
    assert_eq!(
        parsed.advert_codec().addresses,
        [IpAddr::from([10, 0, 0, 100])]
    );
    assert_eq!(
        parsed.definition().addresses.len(),
        3,
        "the lease covers all addresses"
    );
    let twice = errors(&format!(
        "{INSTANCE}virtual_ipaddress_excluded {{\n10.0.0.100\n}}\n}}\n"
    ));
    assert!(twice.contains("`10.0.0.100` is listed twice"), "{twice}");
}

#[test]
fn initial_state_follows_state_or_else_ownership() {
    for (lines, is_master) in [
        ("", false),
        ("state MASTER\npriority 100", true),
        ("priority 255", true),
        ("state BACKUP\npriority 255", false),
        ("state MASTER\npriority 100\nstrict_mode", false),
    ] {
        let config = load_conf(&format!("{INSTANCE}{lines}\n}}\n"));
        assert_eq!(
            config.initial_masters.contains("VI_1"),
            is_master,
            "{lines}"
        );
    }
}

#[test]
fn instance_may_have_no_address() {
    let text = |line: &str| {
        format!("vrrp_instance v {{\ninterface eth0\nvirtual_router_id 1\n{line}\n}}\n")
    };
    let load_conf = |line: &str| load_conf(&text(line)).instances["v"].clone();
    let ipv4 = load_conf("no_virtual_ipaddress");
    assert_eq!(
        (ipv4.family, ipv4.version, ipv4.addresses.len()),
        (Family::V4, Version::V2, 0)
    );
    let ipv6 = load_conf("no_virtual_ipaddress\nunicast_peer {\n2001:db8::2\n}");
    assert_eq!((ipv6.family, ipv6.version), (Family::V6, Version::V3));
    let native = load_conf("no_virtual_ipaddress\nnative_ipv6");
    assert_eq!((native.family, native.version), (Family::V6, Version::V3));
    let contradicted = load_conf("native_ipv6\nvirtual_ipaddress {\n10.0.0.1\n}");
    assert_eq!(contradicted.family, Family::V4);
    assert_eq!(
        load_conf("virtual_ipaddress {\n}").addresses.len(),
        0,
        "keepalived only warns"
    );
    assert!(
        errors(&text("no_virtual_ipaddress\nstrict_mode"))
            .contains("`v` is in strict mode: `virtual_ipaddress` is required")
    );
}

#[test]
fn keepalived_id_selects_conditional_lines() {
    let text = format!("{INSTANCE}@high priority 200\n@low priority 50\n}}\n");
    let node = format!("{NODE}keepalived_id = \"low\"\n");
    let files = [("hamesh.toml", node.as_str()), ("k.conf", &text)];
    assert_eq!(load_files(&files).instances["VI_1"].priority, Some(50));
}

#[test]
fn empty_file_is_rejected() {
    let node = format!("{NODE}cluster = \"c.toml\"\n");
    let cluster = "[vip.web]\ninterface = \"eth0\"\nvrid = 1\naddresses = [\"10.0.0.9/24\"]\npriority = { lb1 = 100 }\n";
    for (text, rejected) in [("", true), ("\n \n", true), ("! nothing\n", false)] {
        let files = [
            ("hamesh.toml", node.as_str()),
            ("c.toml", cluster),
            ("k.conf", text),
        ];
        let (config, _) = in_temp_dir(&files, |dir| load(&dir.join("hamesh.toml")));
        let report = config.map_or_else(|errors| errors.to_string(), |_| String::new());
        assert_eq!(
            report.contains("the file is empty"),
            rejected,
            "{text:?}: {report}"
        );
    }
}

#[test]
fn includes_are_recorded_with_whether_they_have_content() {
    let text = format!("include {{a,b}}*\ninclude none\n{INSTANCE}}}\n");
    let files = [
        ("hamesh.toml", NODE),
        ("k.conf", text.as_str()),
        ("a1", "! nothing\n"),
        ("a2", "\n"),
    ];
    let included = load_files(&files).included;
    let report: Vec<_> = included
        .iter()
        .map(|(path, has_content)| (path.file_name().unwrap().to_str().unwrap(), *has_content))
        .collect();
    assert_eq!(
        report,
        [
            ("a*", true),
            ("a1", true),
            ("a2", false),
            ("b*", false),
            ("none", false)
        ]
    );
}
