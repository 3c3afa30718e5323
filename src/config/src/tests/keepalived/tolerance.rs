//! Mistakes that keepalived 2.2.7 tolerates have the same effect, and produce a warning at their
//! line.

use super::*;
use crate::diff::truncation;
use hamesh_model::ipvs::Forwarding;
use std::assert_matches;

const VIP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 100));

/// Returns the warnings as `LINE: MESSAGE`.
fn warnings(config: &Config) -> Vec<String> {
    config
        .warnings
        .iter()
        .map(|warning| format!("{}: {}", warning.span.line_column().0, warning.message))
        .collect()
}

fn instance_block(name: &str, vrid: u8, address: &str) -> String {
    format!(
        "vrrp_instance {name} {{\ninterface eth0\nvirtual_router_id {vrid}\nvirtual_ipaddress {{\n{address}\n}}\n}}\n"
    )
}

fn service_block(lines: &str) -> String {
    format!("virtual_server 10.0.0.100 80 {{\nprotocol TCP\n{lines}\n}}\n")
}

fn load_service(lines: &str) -> ServiceConfig {
    load_conf(&service_block(lines)).services["10.0.0.100:80/tcp"].clone()
}

#[test]
fn ignored_line_leaves_the_instance_unchanged() {
    let unchanged = load_instance("").0;
    for (lines, expected) in [
        (
            "advert_intervall 3",
            "7: unknown keyword `advert_intervall`; the line is ignored",
        ),
        (
            "\u{a0}nopreempt",
            "7: unknown keyword `\u{a0}nopreempt`; the line is ignored",
        ),
        (
            "vrrp_version 3",
            "7: `vrrp_version` is not valid here; the line is ignored",
        ),
        (
            "priority 90;",
            "7: `priority` must be between 1 and 255; 100 is used, as in keepalived",
        ),
        (
            "advert_int 3s",
            "7: `advert_int` must be between 0.01 and 255 seconds; 1s is used, as in keepalived",
        ),
        (
            "}",
            "8: unmatched `}`; it is ignored outside a block, as in keepalived",
        ),
        (
            "track_script { alive }",
            "7: `vrrp_script alive` is not defined; the line is ignored",
        ),
        (
            "virtual_ipaddress { 10.0.0.300/24 }",
            "7: `10.0.0.300` is not an IP address; the line is ignored",
        ),
        (
            "virtual_rules { from 10.0.0.0/8 }",
            "7: a rule needs a table or an action; the line is ignored",
        ),
        (
            "unicast_src_ip fd00::1",
            "7: `fd00::1` has a different address family than the instance; the line is ignored",
        ),
        (
            "authentication { auth_type pass }",
            "7: `auth_type` must be one of PASS, AH; the line is ignored",
        ),
    ] {
        let config = load_conf(&format!("{INSTANCE}{lines}\n}}\n"));
        assert_eq!(config.instances["VI_1"], unchanged, "{lines}");
        assert!(
            warnings(&config).contains(&expected.to_owned()),
            "{lines}: {:?}",
            warnings(&config)
        );
    }
}

#[test]
fn text_after_a_value_is_ignored() {
    let (instance, _) =
        load_instance("priority 150 // the master\nversion 3;\ngarp_master_repeat 2x");
    assert_eq!(
        (
            instance.priority,
            instance.version,
            instance.timing.garp.repeat
        ),
        (Some(150), Version::V3, 2)
    );
    let (instance, warnings) =
        load_instance("unicast_src_ip 10.0.0.2/24\nunicast_peer {\n10.0.0.3\n}");
    assert_eq!(instance.source, Some([10, 0, 0, 2].into()));
    assert_eq!(
        warnings,
        ["`10.0.0.2/24` is not a single address; 10.0.0.2 is used, as in keepalived"]
    );
    let (instance, _) =
        load_instance("virtual_ipaddress_excluded {\n10.0.0.1/24; x\n10.0.0.2/255.255.255.0\n}");
    assert_eq!(instance.excluded, ["10.0.0.1/24", "10.0.0.2/32"].map(entry));
}

#[test]
fn script_weight_out_of_range_does_not_cause_fault() {
    let script = "vrrp_script s {\nscript /bin/true\nweight -300\n}\n";
    let config = load_conf(&format!("{script}{INSTANCE}track_script {{ s }}\n}}\n"));
    assert_eq!(config.instances["VI_1"].track[0].weight, -253);
}

#[test]
fn closing_brace_of_an_unknown_block_ends_the_enclosing_block() {
    let config = load_conf(&format!(
        "{INSTANCE}tuning {{\nnopreempt\n}}\npriority 150\n}}\n"
    ));
    let instance = &config.instances["VI_1"];
    assert_eq!((instance.nopreempt, instance.priority), (true, Some(100)));
    assert_eq!(
        warnings(&config),
        [
            "7: unknown keyword `tuning`; the line is ignored",
            "7: unexpected `{`; the next `}` ends `vrrp_instance`, as in keepalived",
            "10: unknown keyword `priority`; the line is ignored",
        ]
    );
}

#[test]
fn unclosed_block_hides_the_blocks_after_it() {
    let config = load_conf(&format!(
        "{INSTANCE}{}",
        service_block("real_server 10.1.0.1 80 {\n}")
    ));
    assert_eq!((config.instances.len(), config.services.len()), (1, 0));
    assert_eq!(
        warnings(&config)[0],
        "1: unclosed block; it includes the rest of the file, as in keepalived"
    );
    // The VRRP process of keepalived skips `global_defs` by counting braces, so it never finds the
    // instance.
    assert!(
        load_conf(&format!("global_defs {{\nx {{\n}}\n{INSTANCE}}}\n"))
            .instances
            .is_empty()
    );
}

#[test]
fn block_without_opening_brace_extends_to_the_next_closing_brace() {
    let config = load_conf(&(INSTANCE.replacen('{', "", 1) + "}\n"));
    assert_eq!(config.instances["VI_1"], load_instance("").0);
    let expected =
        "1: `vrrp_instance` has no `{`; its block extends to the next `}`, as in keepalived";
    assert_eq!(warnings(&config)[0], expected);
}

#[test]
fn stray_text_before_the_first_block_is_skipped() {
    for prefix in ["[root@lb1 ~]# cat keepalived.conf\n", "a = b\n"] {
        let report = errors(&format!("{prefix}{INSTANCE}}}\n"));
        assert!(
            report.starts_with("k.conf:1:1: warning: unknown keyword")
                && report.lines().count() == 1,
            "{report}"
        );
    }
}

#[test]
fn duplicate_address_is_assigned_once_and_advertised_twice() {
    let config = load_conf(&format!(
        "{INSTANCE}virtual_ipaddress {{ 10.0.0.100 }}\n}}\n"
    ));
    let instance = &config.instances["VI_1"];
    assert_eq!(
        (
            instance.definition().addresses,
            instance.advert_codec().addresses
        ),
        (vec![VIP], vec![VIP, VIP])
    );
    assert_eq!(
        warnings(&config),
        ["7: `10.0.0.100` is listed twice; the first is used"]
    );
}

#[test]
fn address_in_two_instances_has_one_lease_in_any_order() {
    let (a, b) = (
        instance_block("a", 1, "10.0.0.100"),
        instance_block("b", 2, "10.0.0.100"),
    );
    for text in [format!("{a}{b}"), format!("{b}{a}")] {
        let config = load_conf(&text);
        let leased: Vec<_> = config
            .definitions()
            .into_iter()
            .map(|definition| definition.addresses)
            .collect();
        assert_eq!(leased, [vec![VIP], vec![]]);
        assert_eq!(config.instances["b"].advert_codec().addresses, [VIP]);
    }
}

#[test]
fn second_instance_with_a_name_is_ignored() {
    let config =
        load_conf(&(instance_block("a", 1, "10.0.0.1") + &instance_block("a", 2, "10.0.0.2")));
    assert_eq!(config.instances["a"].vrid, 1);
    assert_eq!(
        warnings(&config),
        ["8: `vrrp_instance a` is already defined; the block is ignored, as in keepalived"]
    );
}

#[test]
fn sync_groups_keep_their_valid_members_and_get_valid_names() {
    let groups =
        "vrrp_sync_group b {\ngroup {\nVI:1 x\n}\n}\nvrrp_sync_group c {\ngroup {\nVI:1\n}\n}\n";
    let config = load_conf(
        &(instance_block("VI:1", 1, "10.0.0.1") + &instance_block("b", 2, "10.0.0.2") + groups),
    );
    assert_eq!(config.sync_groups.keys().collect::<Vec<_>>(), ["b.group"]);
    assert_eq!(config.sync_groups["b.group"].instances, ["VI_3a1"]);
}

#[test]
fn invalid_service_settings_keep_the_inherited_values() {
    let service = load_service(
        "lb_algo RR\nlb_kind dr\ndelay_loop 6\nreal_server 10.1.0.1 80 {\nlb_kind DR\nweight 3;\ndelay_loop x
         TCP_CHECK {\nnb_get_retry 5\n}\n}\nreal_server backend 80 {\n}\nreal_server fd00::1 80 {\n}",
    );
    let [server] = service.servers.as_slice() else {
        panic!("{service:?}")
    };
    assert_eq!(
        (service.scheduler, server.forwarding, server.weight),
        ("wlc", Forwarding::Nat, 3)
    );
    assert_eq!(
        (server.checks[0].interval, server.checks[0].fall),
        (Duration::from_secs(6), 2)
    );
}

#[test]
fn duplicate_virtual_server_adds_its_real_servers() {
    let first = service_block("lb_algo rr\nreal_server 10.1.0.1 80 {\n}");
    let second =
        service_block("lb_algo sh\nreal_server 10.1.0.1 80 {\n}\nreal_server 10.1.0.2 80 {\n}");
    let service = &load_conf(&(first + &second)).services["10.0.0.100:80/tcp"];
    assert_eq!((service.scheduler, service.servers.len()), ("rr", 2));
}

#[test]
fn http_path_is_converted_to_origin_form() {
    for (path, expected) in [
        ("index.html", "/index.html"),
        ("http://a/b?c", "/b?c"),
        ("\"/a b\"", "/a%20b"),
    ] {
        let service = load_service(&format!(
            "real_server 10.1.0.1 80 {{ HTTP_GET {{ url {{ path {path} }} }} }}"
        ));
        assert_matches!(&service.servers[0].checks[0].method, CheckMethod::Http(http) if http.path == expected,
            "{path}"
        );
    }
}

#[test]
fn errors_remain_if_keepalived_refuses_or_the_effect_would_differ() {
    let with = |lines: &str| format!("{INSTANCE}{lines}\n}}\n");
    let lookahead = "real_server 10.1.0.1 80 { HTTP_GET { url { path /\nregex (?=a) } } }";
    for (text, expected) in [
        (with("priority"), "`priority` needs a value"),
        (
            instance_block("a", 0, "10.0.0.1"),
            "`vrrp_instance a` needs `virtual_router_id`",
        ),
        (
            with("") + &instance_block("a", 51, "10.0.0.1"),
            "VRID 51 is used twice",
        ),
        (
            with("") + &instance_block("a", 1, "10.0.0.100 dev eth1"),
            "`10.0.0.100` is in two VIP groups",
        ),
        (
            with("virtual_ipaddress { 10.0.0.1 dev eth1\n10.0.0.1 dev eth2 }"),
            "`10.0.0.1` is listed twice",
        ),
        (
            with("virtual_routes { 10.1.0.0/16 dev eth1 vrf blue }"),
            "unsupported route option `vrf`",
        ),
        (with("auth_hmac { active_key 1\nkey 1 short }"), "key"),
        (service_block(lookahead), "invalid regular expression"),
        (
            "virtual_server_group g {\n10.0.0.0/19 80\n}\n".to_owned(),
            "more than 4096 addresses",
        ),
    ] {
        let report = errors(&text);
        assert!(
            report.contains(expected) && !report.contains("warning"),
            "{text}: {report}"
        );
    }
}

#[test]
fn reload_detects_every_truncation_within_a_block() {
    let load = |text: &str| {
        Loader::new(Path::new("n.toml"))
            .files(MemoryFiles::from_iter([("n.toml", NODE), ("k.conf", text)]))
            .load()
    };
    let first = instance_block("a", 1, "10.0.0.1");
    let second =
        format!("{INSTANCE}authentication {{\nauth_type PASS\nauth_pass x\n}}\npriority 150\n");
    let (unclosed, complete) = (format!("{first}{second}"), format!("{first}{second}}}\n"));
    for text in [&complete, &unclosed] {
        let old = load(text).unwrap();
        for length in first.len() + 1..text.trim_end().len() {
            let rejected =
                load(&text[..length]).map_or(true, |new| truncation(&old, &new).is_some());
            assert!(rejected, "{}", &text[..length]);
        }
        let edited = load(&text.replace("priority 150", "priority 90")).unwrap();
        assert_eq!(truncation(&old, &edited), None);
    }
}

#[test]
fn text_after_a_group_port_or_garp_delay_is_ignored() {
    let group = "virtual_server_group web {\n10.0.0.100 80;\n}\n";
    let config = load_conf(&format!(
        "{group}virtual_server group web {{\nprotocol TCP\nreal_server 10.0.5.11 80 {{\n}}\n}}\n"
    ));
    let keys = config
        .services
        .values()
        .flat_map(|service| &service.listen)
        .map(ToString::to_string);
    assert_eq!(keys.collect::<Vec<_>>(), ["TCP 10.0.0.100:80"]);
    assert_eq!(
        load_instance("garp_master_delay 10;").0.timing.garp.delay,
        Duration::from_secs(10)
    );
}

#[test]
fn tracked_file_keeps_its_first_path_and_weight() {
    let file = "track_file f {\nfile /a\nweight 2\nfile /b\nweight 3\n}\n";
    let config = load_conf(&format!("{file}{INSTANCE}track_file {{\nf\n}}\n}}\n"));
    let expected = Track {
        target: TrackTarget::File("/a".into()),
        weight: 2,
        reverse: false,
        is_role: false,
    };
    assert_eq!(config.instances["VI_1"].track, [expected]);
}
