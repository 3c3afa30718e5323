//! Guard mode parses only the parts of `keepalived.conf` that affect leases.

use super::*;

const GUARD: &str = r#"[node]
name = "lb1"
listen = "10.0.0.11:7112"
guard = true
keepalived_config = "keepalived.conf"
"#;

const KEEPALIVED: &str = "global_defs {
    vrrp_version 3
    enable_snmp_vrrp
    no_such_keyword
}
vrrp_sync_group all {
    group {
        web
        api
    }
    track_process {
        anything
    }
}
vrrp_script insecure {
    script /tmp/anything
}
static_routes {
    198.51.100.0/24 via 203.0.113.1
}
vrrp_instance web {
    interface eth0
    virtual_router_id 51
    priority 150
    nopreempt
    use_vmac
    vmac_xmit_base
    track_bfd {
        peer
    }
    virtual_ipaddress {
        203.0.113.10/24 broadcast 203.0.113.255 dev eth0 label eth0:1
        203.0.113.11/24 label x:1 dev eth2 -nodad no_track
    }
    virtual_routes {
        0.0.0.0/0 via 203.0.113.1
    }
}
vrrp_instance api {
    interface eth1
    virtual_router_id 52
    virtual_ipaddress {
        192.0.2.10/24
    }
}
virtual_server 198.51.100.1 80 {
    real_server 10.0.5.11 80 {
        ANY_CHECK
    }
}
";

#[test]
fn statements_unrelated_to_leases_are_skipped() {
    let config = load_files(&[("hamesh.toml", GUARD), ("keepalived.conf", KEEPALIVED)]);
    assert!(config.node.guard && config.services.is_empty() && config.scripts.is_empty());
    let web = &config.instances["web"];
    assert_eq!(
        (web.vrid, web.priority, web.nopreempt, web.version),
        (51, Some(150), true, Version::V3)
    );
    assert_eq!(
        web.addresses,
        ["203.0.113.10/24", "203.0.113.11/24"].map(|vip| vip.parse().unwrap())
    );
    let options = AddressOptions {
        device: Some("eth2".to_owned()),
        untracked: true,
        ..AddressOptions::default()
    };
    assert_eq!(
        web.address_options,
        BTreeMap::from([([203, 0, 113, 11].into(), options)])
    );
    assert_eq!(web.virtual_mac(), Some(("vrrp.51", [0, 0, 0x5e, 0, 1, 51])));
    assert!(web.track.is_empty());
    assert_eq!(
        (config.group_of("web"), config.group_of("api")),
        ("all", "all")
    );
    assert_eq!(config.warnings, []);
}

#[test]
fn settings_that_would_bypass_the_guard_are_rejected() {
    let with_line = |line: &str| KEEPALIVED.replace("    vmac_xmit_base\n", line);
    for (line, expected) in [
        ("    use_ipvlan\n", "use_ipvlan"),
        (
            "    use_vmac_addr\n",
            "separate virtual MAC for `203.0.113.11`",
        ),
        (
            "    use_vmac 02:00:00:00:00:01\n",
            "a custom virtual MAC address",
        ),
    ] {
        let report = diagnostics(&[
            ("hamesh.toml", GUARD),
            ("keepalived.conf", &with_line(line)),
        ]);
        assert!(
            report.contains(expected) && !report.contains("warning"),
            "{report}"
        );
    }
}

#[test]
fn guard_uses_the_first_top_level_net_namespace() {
    let namespace =
        |text: &str| load_files(&[("hamesh.toml", GUARD), ("keepalived.conf", text)]).net_namespace;
    assert_eq!(
        namespace(&format!(
            "net_namespace blue\n{KEEPALIVED}net_namespace red\n"
        ))
        .as_deref(),
        Some("blue")
    );
    assert_eq!(
        namespace(&KEEPALIVED.replace("    no_such_keyword\n", "    net_namespace blue\n")),
        None
    );
}

#[test]
fn guard_fences_the_vips_that_keepalived_finds_in_a_malformed_file() {
    let text = KEEPALIVED
        .replace("vrrp_instance api {", "}\nvrrp_instance api")
        .replace("192.0.2.10/24", "192.0.2.10/99 x");
    let config = load_files(&[("hamesh.toml", GUARD), ("keepalived.conf", &text)]);
    assert_eq!(
        config.instances["api"].addresses,
        ["192.0.2.10/32".parse().unwrap()]
    );
}

#[test]
fn guard_needs_keepalived_config_and_no_toml_vips() {
    let report = diagnostics(&[
        (
            "hamesh.toml",
            &GUARD.replace("keepalived_config", "cluster"),
        ),
        ("keepalived.conf", WEB),
    ]);
    assert!(
        report.contains("guard mode needs the role `director` and a `keepalived_config`"),
        "{report}"
    );
    let both = format!("{GUARD}cluster = \"cluster.toml\"\n");
    let files = [
        ("hamesh.toml", both.as_str()),
        ("keepalived.conf", KEEPALIVED),
        ("cluster.toml", WEB),
    ];
    let report = diagnostics(&files);
    assert!(
        report.contains("guard mode does not support VIP groups in cluster.toml"),
        "{report}"
    );
    let leases = [
        files[0],
        files[1],
        ("cluster.toml", "[lease]\nprofile = \"fast\"\n"),
    ];
    assert_eq!(load_files(&leases).lease.ttl, Duration::from_millis(125));
}

#[test]
fn vmac_names_match_keepalived() {
    let instance = |name: &str, interface: &str, vmac: &str, vip: &str| {
        format!(
            "vrrp_instance {name} {{
    interface {interface}
    virtual_router_id 51
    version 3
    use_vmac {vmac}
    virtual_ipaddress {{
        {vip}
    }}
}}
"
        )
    };
    let named = |instances: &[String]| {
        let config = load_files(&[
            ("hamesh.toml", GUARD),
            ("keepalived.conf", &instances.concat()),
        ]);
        let devices = config
            .instances
            .values()
            .filter_map(|instance| instance.virtual_mac.clone());
        devices.collect::<Vec<_>>()
    };
    let ipv6 = |name| instance(name, "eth0", "", "2001:db8::10");
    assert_eq!(named(&[ipv6("a")]), ["vrrp.51"]);
    let ipv4 = |name, interface| {
        instance(
            name,
            interface,
            "",
            &format!("203.0.113.1{name}").replace(['a', 'b', 'c'], "1"),
        )
    };
    assert_eq!(
        named(&[ipv4("a", "eth0"), ipv6("b")]),
        ["vrrp.51", "vrrp6.51"]
    );
    assert_eq!(
        named(&[ipv6("a"), ipv4("b", "eth0")]),
        ["vrrp.51", "vrrp1.51"]
    );
    let prefix = "global_defs {\nvmac_prefix vip\n}\n".to_owned();
    assert_eq!(
        named(&[prefix, ipv4("a", "eth0"), ipv6("b")]),
        ["vip.51", "vip6.51"]
    );
    let explicit = instance("a", "eth0", "mine", "203.0.113.10");
    assert_eq!(
        named(&[explicit, ipv4("b", "eth1"), ipv6("c")]),
        ["mine", "vrrp.51", "vrrp6.51"]
    );
}
