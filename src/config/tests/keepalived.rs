//! keepalived.conf: what is taken over, and what is refused.

mod services;
mod speaking;
mod tracking;

use super::*;
use crate::config::AddressOptions;
use crate::model::address::{Label, AddressAttributes};

const NODE: &str = "[node]\nname = \"lb1\"\nlisten = \"10.0.0.11:7112\"\nkeepalived_config = \"k.conf\"\n";

const INSTANCE: &str = "vrrp_instance VI_1 {
    interface eth0
    virtual_router_id 51
    virtual_ipaddress {
        10.0.0.100
    }
";

fn read(text: &str) -> Config {
    load_files(&[("hamesh.toml", NODE), ("k.conf", text)])
}

/// One group, and the warnings.
fn group(lines: &str) -> (InstanceConfig, Vec<String>) {
    let config = read(&format!("{INSTANCE}{lines}\n}}\n"));
    (config.instances["VI_1"].clone(), config.warnings.iter().map(|w| w.message.clone()).collect())
}

/// Without the reasons why keywords are not served.
fn refused(text: &str) -> String {
    let faults = diagnostics(&[("k.conf", text)]);
    let cut = |line: &str| {
        let end = line
            .find("` is not supported by this version / ")
            .map(|at| at + "` is not supported by this version".len());
        line[..end.unwrap_or(line.len())].to_owned() + "\n"
    };
    faults.lines().map(cut).collect()
}

#[test]
fn a_plain_configuration_is_taken_over_with_keepaliveds_meaning() {
    let config = read(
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
    let look = AddressAttributes { label: Label::new("eth0:1"), ..AddressAttributes::default() };
    let first = InstanceConfig {
        localnode: false,
        interface: "eth0".into(),
        family: Family::V4,
        vrid: 51,
        virtual_mac: None,
        vmac_xmit_base: false,
        track_primary: true,
        version: Version::V2,
        interval: Duration::from_secs(2),
        addresses: vec![IpNet::new_assert(IpAddr::from([192, 168, 200, 17]), 24), IpNet::new_assert(IpAddr::from([192, 168, 200, 16]), 32)],
        excluded: Vec::new(),
        address_options: BTreeMap::from([([192, 168, 200, 17].into(), AddressOptions { attributes: look, ..AddressOptions::default() })]),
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
        timing: crate::vrrp::timing::Timing::default(),
        garp_group: None,
        track: Vec::new(),
        notify: InstanceNotify::default(),
        routing: crate::model::route::Routing::default(),
        sync_group: None,
        unfenced_after: None,
    };
    let second = InstanceConfig {
        interface: "eth1".into(),
        version: Version::V3,
        interval: Duration::from_millis(500),
        addresses: vec![IpNet::new_assert(IpAddr::from([192, 168, 201, 1]), 24)],
        address_options: BTreeMap::new(),
        priority: Some(100),
        nopreempt: false,
        auth: Auth::None,
        hmac: None,
        checksum: ChecksumMode::Plain,
        ..first.clone()
    };
    assert_eq!(config.instances, BTreeMap::from([("VI_1".to_owned(), first), ("VI_2".to_owned(), second)]));
    assert_eq!(config.warnings, []);
}

#[test]
fn without_a_priority_the_state_decides_it() {
    assert_eq!(group("").0.priority, Some(100));
    assert_eq!(group("state BACKUP").0.priority, Some(100));
    assert_eq!(group("state MASTER").0.priority, Some(255));
    assert_eq!(group("state MASTER\npriority 120").0.priority, Some(120));
}

#[test]
fn globals_hold_for_every_instance_wherever_they_stand() {
    let globals = "global_defs {\nvrrp_version 3\nv3_checksum_as_v2\n}\n";
    let config = read(&format!("{INSTANCE}}}\n{globals}"));
    let group = &config.instances["VI_1"];
    assert_eq!((group.version, group.checksum), (Version::V3, ChecksumMode::Plain));
    let config = read(&format!("{INSTANCE}version 2\n}}\n{globals}"));
    assert_eq!(config.instances["VI_1"].version, Version::V2);
}

#[test]
fn what_keepalived_bends_is_bent_with_a_warning() {
    let (half, warnings) = group("advert_int 2.5");
    assert_eq!(half.interval, Duration::from_secs(3));
    assert_eq!(warnings, ["an advert_int of 2.5s becomes 3s, as with keepalived"]);
    let (fine, warnings) = group("version 3\nadvert_int 0.015");
    assert_eq!(fine.interval, Duration::from_millis(20));
    assert_eq!(warnings, ["an advert_int of 15ms becomes 20ms, as with keepalived"]);
    for (text, milliseconds) in [
        ("advert_int 1.4", 1000),
        ("advert_int 0.3", 1000),
        ("version 3\nadvert_int 0.014", 10),
        ("version 3\nadvert_int 99", 40_950),
    ] {
        let (group, _) = group(text);
        assert_eq!(group.interval, Duration::from_millis(milliseconds), "{text}");
    }
    let many: String = (1..=90).map(|n| format!("fe80::{n:x}\n")).collect();
    let six =
        format!("vrrp_instance six {{\ninterface eth0\nvirtual_router_id 6\nvirtual_ipaddress {{\n{many}}}\n}}\n");
    let config = read(&six);
    let group_six = &config.instances["six"];
    assert_eq!((group_six.addresses.len(), group_six.excluded.len()), (89, 1));
    let (cut, warnings) = group("authentication {\nauth_type PASS\nauth_pass averylongpassword\n}");
    assert_eq!(cut.auth, Auth::Pass(Password::truncated("averylon")));
    assert_eq!(warnings, ["only the first 8 bytes of `auth_pass` are used, as by keepalived"]);
    let (new, warnings) = group("version 3\nauthentication {\nauth_type PASS\nauth_pass x\n}");
    assert_eq!(new.auth, Auth::None);
    assert_eq!(warnings, ["VRRP version 3 has no authentication: it is ignored, as by keepalived"]);
    let (master, warnings) = group("state MASTER\nnopreempt\npriority 150");
    assert!(!master.nopreempt);
    assert_eq!(warnings, ["`nopreempt` has no effect with `state MASTER`, as in keepalived"]);
    let (signed, _) = group("state MASTER\nnopreempt\npriority 150\nauthentication {\nauth_type AH\nauth_pass x\n}");
    assert!(signed.nopreempt, "keepalived forgets the state where it is to hear sequence numbers first");
    let (owner, warnings) = group("nopreempt\npriority 255");
    assert!(!owner.nopreempt);
    assert_eq!(warnings, ["`nopreempt` has no effect with priority 255, as in keepalived"]);
    let (twice, warnings) = group("priority 10\npriority 20");
    assert_eq!(twice.priority, Some(20));
    assert_eq!(warnings, ["`priority` is given twice, the last one counts"]);
    let (master, warnings) = group("state MASTER\nstate BACKUP");
    assert_eq!(master.priority, Some(255));
    assert_eq!(warnings, ["`state` is MASTER already: this does not count, as with keepalived"]);
    assert_eq!(group("state BACKUP\nstate MASTER").0.priority, Some(255));
}

#[test]
fn of_two_trackers_with_one_name_the_first_counts() {
    let script = |weight| format!("vrrp_script s {{\nscript /bin/true\nweight {weight}\n}}\n");
    let config = read(&(script(10) + &script(-20) + INSTANCE + "track_script {\ns\n}\n}"));
    assert_eq!(config.instances["VI_1"].track[0].weight, 10);
    assert!(config.warnings.iter().any(|warning| warning.message.contains("there are two `vrrp_script s`")));
}

#[test]
fn what_this_version_cannot_do_is_refused_all_at_once_and_typos_get_a_suggestion() {
    let text = "global_defs {
    reload_repeat
    ruter_id x
}
track_file chk {
    file \"/bin/true\"
}
virtual_server_group 10.0.0.100 80 {
    real_server 10.0.0.1 80 {
    }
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
        refused(text),
        "k.conf:2:5: `reload_repeat` is not supported by this version\n\
         k.conf:3:5: unknown keyword `ruter_id` / did you mean `router_id`?\n\
         k.conf:8:33: `virtual_server_group` takes one value\n\
         k.conf:12:1: unknown keyword `vrrp_instanc` / did you mean `vrrp_instance`?\n\
         k.conf:17:5: unknown keyword `priorty` / did you mean `priority`?\n\
         k.conf:19:9: there is no `bfd_instance chk`\n\
         k.conf:22:43: `10.0.0.100` cannot be at the other end of `10.0.0.100`\n\
         k.conf:23:23: unknown keyword `lable` / did you mean `label`?\n\
         k.conf:24:9: `fd00::1` has a different address family than the group / use a separate group for each family; both may have the same vrid\n"
    );
}

#[test]
fn words_of_an_address_that_change_nothing_are_said_and_passed_over() {
    let (given, warnings) = group(
        "virtual_ipaddress_excluded {\n10.0.0.101/24 brd 10.0.0.255 no_track label eth0:1 -nodad scope global\n}",
    );
    assert_eq!(given.excluded, [IpNet::new_assert([10, 0, 0, 101].into(), 24)]);
    assert_eq!(warnings, ["`no_track` has no effect on `10.0.0.101`", "`-nodad` changes nothing"]);
}

#[test]
fn an_address_may_be_on_another_interface() {
    let (given, warnings) = group(
        "virtual_ipaddress_excluded {\n10.1.0.1/24 dev eth1 label eth1:9 brd + scope link\n10.1.0.2/32 brd 10.1.0.255 dev eth1 no_track\n\
         fd01::1/64 dev eth2 label x noprefixroute home preferred_lft forever no_track\n10.0.0.7/24 dev eth0\n}",
    );
    assert_eq!(warnings, ["an IPv6 address has no `label`: it is ignored, as by keepalived"]);
    assert_eq!(given.secondary_interfaces().into_iter().collect::<Vec<_>>(), ["eth1", "eth2"]);
    let on = |name| given.addresses_on(name).map(|vip| format!("{vip}{}", vip.attributes)).collect::<Vec<_>>();
    assert_eq!(on("eth0"), ["10.0.0.100/32", "10.0.0.7/24"], "its own, said or not");
    assert_eq!(on("eth1"), ["10.1.0.1/24 brd 10.1.0.255 scope 253 label eth1:9", "10.1.0.2/32 brd 10.1.0.255"]);
    assert_eq!(on("eth2"), ["fd01::1/64 home noprefixroute preferred_lft forever"]);
    let untracked =
        given.address_options.iter().filter(|(_, placing)| placing.untracked).map(|(address, _)| address.to_string());
    assert_eq!(untracked.collect::<Vec<_>>(), ["10.1.0.2", "fd01::1"]);
    for (line, fault) in [
        ("10.1.0.1/31 brd +", "`+` is no broadcast address of `10.1.0.1/31`"),
        ("10.1.0.1/24 dev eth/1", "invalid interface name `eth/1`"),
        ("10.1.0.1/24 label sixteen-letters-", "`sixteen-letters-` is longer than the 15 bytes of a label"),
        ("10.1.0.1/24 preferred_lft x", "`x` is no number of seconds, and not `forever`"),
        ("10.1.0.1/24 dev", "`dev` needs a value"),
    ] {
        let found = refused(&format!("{INSTANCE}virtual_ipaddress_excluded {{\n{line}\n}}\n}}\n"));
        assert!(found.contains(fault), "{line}: {found}");
    }
    let (without, warnings) = group("virtual_ipaddress_excluded {\n10.1.0.1/24\nfd01::1/64 brd +\n}");
    assert_eq!(without.excluded.len(), 1);
    assert_eq!(warnings, ["an IPv6 address has no `brd`: this one is left out, as by keepalived"]);
}

#[test]
fn an_address_may_be_one_end_of_a_link() {
    let (given, warnings) =
        group("virtual_ipaddress_excluded {\n10.1.0.1 peer 10.1.0.2 dev ppp0\nfd01::1 peer fd01::2/64 dev ppp0\n}");
    assert_eq!(warnings, [""; 0]);
    let on: Vec<_> = given.addresses_on("ppp0").map(|vip| format!("{vip}{}", vip.attributes)).collect();
    assert_eq!(on, ["10.1.0.1/32 peer 10.1.0.2", "fd01::1/64 peer fd01::2 preferred_lft forever"]);
    let other = refused(&format!("{INSTANCE}virtual_ipaddress_excluded {{\n10.1.0.1 peer fd01::2\n}}\n}}\n"));
    assert!(other.contains("`fd01::2` cannot be at the other end of `10.1.0.1`"), "{other}");
}

#[test]
fn addresses_elsewhere_have_virtual_macs_too_where_that_is_said() {
    let excluded = "virtual_ipaddress_excluded {\n10.1.0.1/24 dev eth1\n10.1.0.2/24 dev eth1\nfd01::1/64 dev eth1\n10.2.0.1/24 dev eth2\n\
                    fd00::1/64\n}\n";
    let devices = |given: &InstanceConfig| {
        let shown = given.macvlans().into_iter().map(|made| format!("{}@{} {:x}", made.name, made.parent, made.mac[4]));
        shown.collect::<Vec<_>>()
    };
    let (given, warnings) = group(&format!("use_vmac\nuse_vmac_addr\n{excluded}"));
    assert_eq!(warnings, [""; 0]);
    assert_eq!(
        devices(&given),
        ["vrrp.51@eth0 1", "vrrp1.51@eth1 1", "vrrp2.51@eth2 1", "vrrp3.51@eth0 2", "vrrp6.51@eth1 2"]
    );
    assert_eq!(given.addresses_on("vrrp1.51").count(), 2);
    assert_eq!(given.required_interfaces().into_iter().collect::<Vec<_>>(), ["eth0", "eth1", "eth2"]);
    // One by itself, whether the instance has one or not.
    let one = excluded.replace("eth2", "eth2 use_vmac").replace("fd00::1/64", "10.0.0.7/24 dev eth0 use_vmac");
    assert_eq!(devices(&group(&one).0), ["vrrp.51@eth2 1", "vrrp1.51@eth0 1"]);
    assert_eq!(devices(&group(&format!("use_vmac\n{one}")).0), ["vrrp.51@eth0 1", "vrrp1.51@eth2 1"]);
    let (given, warnings) = group("virtual_ipaddress_excluded {\n10.0.0.7/24 use_vmac\n}");
    assert!(given.macvlans().is_empty());
    assert_eq!(warnings, ["`use_vmac` of an address changes nothing"]);
}

#[test]
fn the_device_of_a_virtual_mac_is_no_other_interface() {
    let (given, warnings) =
        group("use_vmac\nvirtual_ipaddress_excluded {\n10.0.0.7/24 dev vrrp.51\n10.0.0.8/24 dev eth0\n}");
    assert!(given.address_options.is_empty() && warnings.is_empty(), "{given:?}");
    let other =
        "vrrp_instance VI_2 {\ninterface eth1\nvirtual_router_id 1\nvirtual_ipaddress {\n10.0.0.8 dev vrrp.51\n}\n}\n";
    let found = refused(&format!("{INSTANCE}use_vmac\n}}\n{other}"));
    assert!(found.contains("the interface name `vrrp.51` is already in use"), "{found}");
}

#[test]
fn the_devices_of_virtual_macs_have_the_prefix_of_the_file() {
    let instance = |name: &str, vmac: &str, vip: &str| {
        format!(
            "vrrp_instance {name} {{\ninterface eth0\nvirtual_router_id 51\nuse_vmac {vmac}\nvirtual_ipaddress {{\n{vip}\n}}\n}}\n"
        )
    };
    let all = instance("a", "", "10.0.0.1/24") + &instance("b", "", "2001:db8::1/64");
    let named = |text: &str| {
        let config = read(text);
        config.instances.values().filter_map(|group| group.virtual_mac.clone()).collect::<Vec<_>>()
    };
    assert_eq!(named(&all), ["vrrp.51", "vrrp6.51"]);
    let globals = "global_defs {\nvmac_prefix vip\n}\n";
    assert_eq!(named(&format!("{globals}{all}")), ["vip.51", "vip6.51"]);
    for words in ["mine", "netlink_notify_msg name mine"] {
        assert_eq!(named(&format!("{globals}{}", instance("a", words, "10.0.0.1/24"))), ["mine"]);
    }
}

#[test]
fn what_is_wrong_with_a_value_is_said_at_the_value() {
    let instance = |lines: &str| refused(&format!("{INSTANCE}{lines}\n}}\n"));
    let cases = [
        ("priority 0", "10: `priority` must be between 1 and 255"),
        ("priority 300", "10: `priority` must be between 1 and 255"),
        ("priority", "1: `priority` needs a value"),
        ("priority 1 { x }", "1: `priority` has no block"),
        ("nopreempt { x }", "1: `nopreempt` has no block"),
        ("priority 1 2", "12: `priority` takes one value"),
        ("version 4", "9: `version` is 2 or 3"),
        ("advert_int 1s", "12: `advert_int` is not a number of seconds: it has no number"),
        (
            "advert_int 256",
            "12: invalid advertisement interval 256s / VRRP version 2 takes whole seconds from 1s to 255s",
        ),
        ("authentication", "1: `authentication` needs a block in braces"),
        ("authentication { auth_type PASS }", "1: `authentication` needs `auth_type` and `auth_pass`"),
        ("v3_checksum_as_v2 maybe", "19: `v3_checksum_as_v2` is true or false"),
        ("virtual_ipaddress { 10.0.0.1 dev }", "30: `dev` needs a value"),
        (
            "virtual_ipaddress { 10.0.0.100 }",
            "21: `10.0.0.100` is listed twice / remove the duplicate on every router, because routers compare their address lists",
        ),
        ("interface \"eth0", "11: this quote is never closed"),
        (
            "use_vmac 02:00:00:00:00:01",
            "10: a virtual MAC other than RFC 9568's is not supported by this version / leave it out on every router of the VRID: they take turns with one MAC",
        ),
        (
            "use_vmac 02:00:00:00:00:01 vip0",
            "10: a virtual MAC other than RFC 9568's is not supported by this version / leave it out on every router of the VRID: they take turns with one MAC",
        ),
        ("use_vmac name vip0 group 5", "20: a group for the device is not supported by this version"),
        ("use_vmac vip0 vip1", "15: more than the name of the device is not supported by this version"),
    ];
    for (line, expected) in cases {
        let faults = instance(line);
        assert!(faults.contains(&format!("k.conf:7:{expected}\n")), "{line}: {faults}");
    }
    let typo = instance("authentication {\nauth_type A\nauth_pass x\n}");
    assert_eq!(typo, "k.conf:8:11: `auth_type` is PASS or AH / did you mean `AH`?\n");
    assert_eq!(
        refused("vrrp_instance VI_1 {\n}\n"),
        "k.conf:1:15: `vrrp_instance VI_1` needs `interface`\n\
         k.conf:1:15: `vrrp_instance VI_1` needs `virtual_router_id`\n"
    );
}

#[test]
fn what_keepalived_complains_of_and_runs_with_is_a_warning() {
    let (given, warnings) = group("state master");
    assert_eq!(warnings, ["`master` is neither MASTER nor BACKUP: it counts as BACKUP, as with keepalived"]);
    assert_eq!(given.priority, Some(100));
    let (given, warnings) = group("track_interface {\neth1 weight 5\neth1\n}");
    assert_eq!(warnings, ["`eth1` is tracked twice: the first counts, as with keepalived"]);
    assert_eq!(given.track.iter().map(|track| track.weight).collect::<Vec<_>>(), [5]);
    let text = format!(
        "{INSTANCE}}}\nvirtual_server 10.0.0.100 53 {{\n protocol UDP\n nat_mask 255.0.0.0\n persistence_timeout 0\n}}\n"
    );
    let config = read(&text);
    assert_eq!(config.services["10.0.0.100:53/udp"].persistence, None);
    let said: Vec<_> = config.warnings.iter().map(|said| said.message.as_str()).collect();
    assert_eq!(said, ["`nat_mask` changes nothing", "`persistence_timeout 0` changes nothing"]);
}

#[test]
fn braces_are_checked() {
    assert_eq!(refused("global_defs {\n"), "k.conf:1:13: this block is never closed\n");
    assert_eq!(refused("global_defs {\n}\n}\n"), "k.conf:3:1: nothing is open here to be closed\n");
    assert_eq!(refused("{\n}\n"), "k.conf:1:1: a block without a keyword\n");
    let deep = "a {\n".repeat(100_000);
    assert_eq!(refused(&format!("! x\n{deep}")), "k.conf:10:3: blocks are nested too deeply\n");
}

#[test]
fn what_is_wrong_in_a_line_that_is_repeated_is_said_once() {
    let wrong = refused("~SEQ(N, 5000) vrrp_instanc ${N}\n");
    assert_eq!(wrong, "k.conf:1:15: unknown keyword `vrrp_instanc` / did you mean `vrrp_instance`?\n");
}

#[test]
fn definitions_and_conditions_make_up_instances_and_errors_point_through_them() {
    let text = r"$IF=eth0
        $VI= \
            vrrp_instance VI_${N} { \
                interface $IF \
                virtual_router_id ${N} \
                virtual_ipaddress { 10.0.0.${N} } \
            }
        ~SEQ(N, 51, 52) $VI
";
    let config = read(text);
    assert_eq!(config.instances.keys().collect::<Vec<_>>(), ["VI_51", "VI_52"]);
    assert_eq!(config.instances["VI_52"].addresses, [IpNet::new_assert(IpAddr::from([10, 0, 0, 52]), 32)]);
    let wrong = refused(
        "$PRIO=300\nvrrp_instance VI_1 {\n  interface eth0\n  virtual_router_id 1\n  priority ${PRIO}\n  virtual_ipaddress { 10.0.0.1 }\n}\n",
    );
    assert_eq!(wrong, "k.conf:5:12: `priority` must be between 1 and 255\n");
}

proptest::proptest! {
    #![proptest_config(crate::testing::proptest_config())]

    #[test]
    fn no_text_makes_either_parser_panic(text in "([a-z_ ]|[{}\\[\\]=\"'#!$@~.,0-9\n]|vrrp_instance |virtual_ipaddress |\\[vip.a\\]\n|é){0,80}") {
        let log = ParseContext::default();
        let source = Arc::new(SourceFile { path: "x".into(), text });
        super::super::keepalived::parse(
            &source,
            &super::super::keepalived::ParseOptions { config_id: "lb1".to_owned(), guard: false },
            &log,
        );
        toml::parse_cluster(&source, &log);
        toml::parse_node(&source, &log);
        if let Err(errors) = log.finish(|_| None::<()>) {
            proptest::prop_assert!(errors.iter().all(|error| !error.to_string().is_empty()));
        }
    }
}

#[test]
fn excluded_addresses_move_along_and_are_not_advertised() {
    let (given, warnings) = group("virtual_ipaddress_excluded {\n10.0.0.101/24\n2001:db8::1/64 dev eth0\n}");
    assert_eq!((given.addresses.len(), given.excluded.len(), warnings), (1, 2, vec![]));
    assert_eq!(given.advert_format().addresses, [IpAddr::from([10, 0, 0, 100])]);
    assert_eq!(given.definition().addresses.len(), 3, "all of them are guarded, and the cluster compares all");
    let twice = refused(&format!("{INSTANCE}virtual_ipaddress_excluded {{\n10.0.0.100\n}}\n}}\n"));
    assert!(twice.contains("`10.0.0.100` is listed twice"), "{twice}");
}

#[test]
fn an_instance_may_have_no_address() {
    let text = |line: &str| format!("vrrp_instance v {{\ninterface eth0\nvirtual_router_id 1\n{line}\n}}\n");
    let read = |line: &str| read(&text(line)).instances["v"].clone();
    let four = read("no_virtual_ipaddress");
    assert_eq!((four.family, four.version, four.addresses.len()), (Family::V4, Version::V2, 0));
    let six = read("no_virtual_ipaddress\nunicast_peer {\n2001:db8::2\n}");
    assert_eq!((six.family, six.version), (Family::V6, Version::V3));
    assert_eq!(read("virtual_ipaddress {\n}").addresses.len(), 0, "keepalived finds one sensible, and goes on without");
    assert!(
        refused(&text("no_virtual_ipaddress\nstrict_mode")).contains("`v` is strict, and needs `virtual_ipaddress`")
    );
}

#[test]
fn conditional_lines_go_by_the_id_that_keepalived_is_given() {
    let text = format!("{INSTANCE}@high priority 200\n@low priority 50\n}}\n");
    let node = format!("{NODE}keepalived_id = \"low\"\n");
    let files = [("hamesh.toml", node.as_str()), ("k.conf", &text)];
    assert_eq!(load_files(&files).instances["VI_1"].priority, Some(50));
}

#[test]
fn an_empty_file_is_no_configuration() {
    let node = format!("{NODE}cluster = \"c.toml\"\n");
    let cluster =
        "[vip.web]\ninterface = \"eth0\"\nvrid = 1\naddresses = [\"10.0.0.9/24\"]\npriority = { lb1 = 100 }\n";
    for (text, is_wrong) in [("", true), ("\n \n", true), ("! nothing\n", false)] {
        let files = [("hamesh.toml", node.as_str()), ("c.toml", cluster), ("k.conf", text)];
        let (config, _) = in_temp_dir(&files, |dir| load(&dir.join("hamesh.toml")));
        let said = config.map_or_else(|errors| errors.to_string(), |_| String::new());
        assert_eq!(said.contains("the file is empty"), is_wrong, "{text:?}: {said}");
    }
}

#[test]
fn what_is_included_is_known_and_whether_it_says_something() {
    let text = format!("include {{a,b}}*\ninclude none\n{INSTANCE}}}\n");
    let files = [("hamesh.toml", NODE), ("k.conf", text.as_str()), ("a1", "! nothing\n"), ("a2", "\n")];
    let included = load_files(&files).included;
    let said: Vec<_> =
        included.iter().map(|(path, says)| (path.file_name().unwrap().to_str().unwrap(), *says)).collect();
    assert_eq!(said, [("a*", true), ("a1", true), ("a2", false), ("b*", false), ("none", false)]);
}
