//! The `[lease]`, `[vip.NAME]` and `[service.NAME]` sections of `cluster.toml`.

use super::*;

fn check_cluster(text: &str) -> String {
    diagnostics(&[("cluster.toml", text)])
}

/// Checks `WEB` with `lines` added. They replace existing lines with the same keys.
fn check_web_with(lines: &str) -> String {
    let key = |line: &str| line.split('=').next().unwrap_or_default().trim().to_owned();
    let replaced: Vec<_> = lines.lines().map(key).collect();
    let kept = WEB.lines().filter(|line| !replaced.contains(&key(line)));
    check_cluster(&format!(
        "{}\n{lines}\n",
        kept.collect::<Vec<_>>().join("\n")
    ))
}

#[test]
fn invalid_lease_is_rejected() {
    let lease = |lines: &str| check_cluster(&format!("[lease]\n{lines}\n"));
    assert_eq!(lease("ttl = \"1s\"\ndamping = \"0s\""), "");
    assert_eq!(
        lease("damping = \"17m\""),
        "cluster.toml:2:11: `damping` is longer than 1000s\n"
    );
    assert_eq!(
        lease("ttl = \"120ms\""),
        "cluster.toml:2:7: a lease of 120ms is too short / the gate needs a safety margin: use 125ms or more\n"
    );
    assert_eq!(
        lease("ttl = \"61s\""),
        "cluster.toml:2:7: a lease of 61s is too long / VIPs are unreachable for this long after a crash; the maximum is 60s\n"
    );
    assert_eq!(
        lease("profile = \"wan\"\nttl = \"2s\""),
        "cluster.toml:3:7: `lease.profile` and `lease.ttl` are mutually exclusive\n"
    );
    assert_eq!(
        lease("ttl = \"1000\""),
        "cluster.toml:2:7: `lease.ttl` is not a duration: time unit needed, for example 1000sec or 1000ms / write \"1s\", \"200ms\", \"1.5s\" or \"2m\"\n"
    );
    assert_eq!(
        lease("ttl = 1"),
        "cluster.toml:2:7: `lease.ttl` must be a duration such as \"1s\" or \"200ms\"\n"
    );
    assert_eq!(
        lease("ttk = \"1s\""),
        "cluster.toml:2:1: unknown key `lease.ttk` / did you mean `ttl`?\n"
    );
    assert_eq!(lease("ttl = \"1s 500ms\""), "");
    for huge in [
        "600y",
        "99999999999999999999h",
        "18446744073.9s",
        "18446744073709551615s 1000ms",
    ] {
        assert_eq!(
            lease(&format!("ttl = \"{huge}\"")),
            "cluster.toml:2:7: `lease.ttl` is too long\n"
        );
    }
    for invalid in ["s", ".5s", "1.s", "-1s", "+1s", "1.2.3s", "1e3s"] {
        assert!(
            lease(&format!("ttl = \"{invalid}\"")).contains("is not a duration"),
            "{invalid}"
        );
    }
}

#[test]
fn invalid_instance_is_rejected() {
    assert_eq!(
        check_cluster("[vip.web]\n"),
        "cluster.toml:1:6: `vip.web` needs `interface`\n\
         cluster.toml:1:6: `vip.web` needs `vrid`\n\
         cluster.toml:1:6: `vip.web` needs `addresses`\n"
    );
    let name = WEB.replace("web", "\"we b\"");
    assert_eq!(
        check_cluster(&name),
        "cluster.toml:1:6: invalid group name `we b` / use up to 64 letters, digits, `-`, `_` and `.`\n"
    );
    let cases = [
        ("vrid = 0", "8: `vip.web.vrid` must be between 1 and 255"),
        ("vrid = \"51\"", "8: `vip.web.vrid` must be a whole number"),
        (
            "interface = \"averylonginterface\"",
            "13: invalid interface name `averylonginterface`",
        ),
        (
            "interface = \"eth0:1\"",
            "13: invalid interface name `eth0:1`",
        ),
        (
            "version = 4",
            "11: `vip.web.version` must be between 2 and 3",
        ),
        (
            "priority = 0",
            "12: `vip.web.priority` must be between 1 and 255",
        ),
        (
            "priority = { lb1 = 256 }",
            "20: `vip.web.priority.lb1` must be between 1 and 255",
        ),
        (
            "nopreempt = \"yes\"",
            "13: `vip.web.nopreempt` must be true or false",
        ),
        (
            "addresses = \"203.0.113.10\"",
            "13: `vip.web.addresses` must be a list",
        ),
        (
            "addresses = [5]",
            "14: `vip.web.addresses[0]` must be a string",
        ),
        (
            "addresses = [\"203.0.113.300\"]",
            "14: `203.0.113.300` is not an address / for example \"203.0.113.10/24\"",
        ),
        (
            "addresses = [\"203.0.113.1/33\"]",
            "14: prefix length `33` is not between 1 and 32 / for example \"203.0.113.10/24\"",
        ),
        (
            "addresses = [\"224.0.0.18\"]",
            "14: `224.0.0.18` cannot be a virtual address / for example \"203.0.113.10/24\"",
        ),
        (
            "addresses = [\"203.0.113.1\", \"203.0.113.1/24\"]",
            "29: `203.0.113.1` is listed twice / remove the duplicate on every router, because routers compare their address lists",
        ),
        (
            "advertisement_interval = \"5ms\"",
            "26: invalid advertisement interval 5ms / VRRP version 3 takes 10ms to 40.95s in steps of 10ms",
        ),
        (
            "advertisement_interval = \"41s\"",
            "26: invalid advertisement interval 41s / VRRP version 3 takes 10ms to 40.95s in steps of 10ms",
        ),
        (
            "advertisement_interval = \"15ms\"",
            "26: invalid advertisement interval 15ms / VRRP version 3 takes 10ms to 40.95s in steps of 10ms",
        ),
        (
            "checksum = \"plian\"",
            "12: `vip.web.checksum` cannot be \"plian\" / did you mean `plain`?",
        ),
        (
            "legacy_peers = [\"lb9\"]",
            "17: `vip.web.legacy_peers[0]` is not an address / for example \"10.0.0.12\"",
        ),
        (
            "prioriti = 3",
            "1: unknown key `vip.web.prioriti` / did you mean `priority`?",
        ),
    ];
    for (line, expected) in cases {
        let output = check_web_with(line);
        let after_line_number = output
            .split_once(':')
            .and_then(|(_, rest)| rest.split_once(':'))
            .map(|(_, rest)| rest);
        assert_eq!(
            after_line_number,
            Some(format!("{expected}\n").as_str()),
            "{line}"
        );
    }
    let many: Vec<_> = (0..=255).map(|host| format!("\"10.1.1.{host}\"")).collect();
    let output = check_web_with(&format!("addresses = [{}]", many.join(", ")));
    assert!(
        output.ends_with("an advertisement holds at most 255 addresses\n"),
        "{output}"
    );
}

#[test]
fn delays_and_garp_settings_are_parsed() {
    use hamesh_vrrp::timing::{Garp, Timing};
    let second = Duration::from_secs(1);
    let lines = "down_timer_adverts = 5\nstartup_delay = \"10s\"\ndelay_after_boot = \"2m\"\npreempt_delay = \"1m\"\nhigher_prio_send_advert = false\n\
         lower_prio_no_advert = true\ngarp = { delay = \"1s\", repeat = 2, refresh = \"0s\", interval = \"5ms\" }\n";
    let config = load_cluster(&format!("{WEB}{lines}"));
    let garp = Garp {
        delay: second,
        repeat: 2,
        refresh: Duration::ZERO,
        lower_prio_delay: second,
        ..Garp::default()
    };
    let expected = Timing {
        down_timer_adverts: 5,
        startup_delay: 10 * second,
        delay_after_boot: 120 * second,
        preempt_delay: 60 * second,
        higher_prio_send_advert: false,
        lower_prio_no_advert: true,
        garp: Garp {
            lower_prio_repeat: 2,
            interval: Duration::from_millis(5),
            ..garp
        },
    };
    assert_eq!(config.instances["web"].timing, expected);
    assert_eq!(
        check_web_with(
            "nopreempt = true\npreempt_delay = \"1s\"\nstartup_delay = \"1001s\"\ngarp = { repeat = 0, dely = \"1s\" }"
        ),
        "cluster.toml:6:17: `preempt_delay` has no effect with `nopreempt` / remove one of them\n\
         cluster.toml:7:17: `startup_delay` is longer than 1000s\n\
         cluster.toml:8:19: `vip.web.garp.repeat` must be between 1 and 255\n\
         cluster.toml:8:22: unknown key `vip.web.garp.dely` / did you mean `delay`?\n"
    );
}

#[test]
fn service_can_listen_on_excluded_address() {
    let lines = "excluded_addresses = [\"203.0.113.11/24\", \"2001:db8::11/64\"]\n";
    let service = "[service.dns]\nvip = \"web\"\nlisten = \"[2001:db8::11]:53\"\nprotocol = \"udp\"\nforwarding = \"nat\"\n\
         server = [{ address = \"[2001:db8::5]:53\" }]\n";
    let config = load_cluster(&format!("{WEB}{lines}{service}"));
    let web = &config.instances["web"];
    assert_eq!(
        (
            web.excluded.len(),
            web.advert_codec().addresses.len(),
            web.definition().addresses.len()
        ),
        (2, 1, 3)
    );
    assert!(
        check_web_with("excluded_addresses = [\"203.0.113.10/24\"]")
            .contains("`203.0.113.10` is listed twice")
    );
}

#[test]
fn unicast_peers_and_source_are_parsed() {
    use hamesh_vrrp::unicast::{Peer, Unicast};
    let ip = |last| IpAddr::from([10, 0, 0, last]);
    let lines = "source = { lb1 = \"10.0.0.1\", lb2 = \"10.0.0.2\" }\n\
         unicast = { peers = [\"10.0.0.1\", { address = \"10.0.0.2\", min_ttl = 254 }] }\n";
    let config = load_cluster(&format!("{WEB}{lines}"));
    let peers = [
        Peer::from(ip(1)),
        Peer {
            min_ttl: 254,
            ..Peer::from(ip(2))
        },
    ];
    let expected = Unicast {
        peers: peers.to_vec(),
        check_source: true,
        ttl: 255,
    };
    assert_eq!(
        (
            config.instances["web"].source,
            &config.instances["web"].unicast
        ),
        (Some(ip(1)), &Some(expected))
    );
    let lines = lines
        .replace("lb1", "lb3")
        .replace("] }", "], check_source = false, ttl = 9 }");
    let config = load_cluster(&format!("{WEB}{lines}"));
    let unicast = config.instances["web"].unicast.clone().unwrap();
    assert_eq!(
        (
            config.instances["web"].source,
            unicast.check_source,
            unicast.ttl
        ),
        (None, false, 9)
    );
    assert_eq!(
        check_web_with(
            "source = \"fe80::1\"\nunicast = { peers = [\"203.0.113.10\", { adress = \"10.0.0.2\" }], tll = 1 }"
        ),
        "cluster.toml:5:10: `fe80::1` has a different address family than the group\n\
         cluster.toml:6:11: `203.0.113.10` is a VIP of this group / use the routers' own addresses\n\
         cluster.toml:6:38: `vip.web.unicast.peers[1]` needs `address`\n\
         cluster.toml:6:40: unknown key `vip.web.unicast.peers[1].adress` / did you mean `address`?\n\
         cluster.toml:6:64: unknown key `vip.web.unicast.tll` / did you mean `ttl`?\n"
    );
}

#[test]
fn version_2_rejects_version_3_options() {
    let interval = "version = 2\nadvertisement_interval = \"1.5s\"";
    assert_eq!(
        check_web_with(interval),
        "cluster.toml:6:26: invalid advertisement interval 1.5s / VRRP version 2 takes whole seconds \
         from 1s to 255s\n"
    );
    assert_eq!(
        check_web_with("version = 2\nchecksum = \"plain\""),
        "cluster.toml:6:12: `checksum` only applies to VRRP version 3 over IPv4 / remove `checksum`\n"
    );
}

#[test]
fn password_is_read_from_file() {
    let instance = format!("{WEB}version = 2\nauthentication = {{ pass_file = \"pass\" }}\n");
    let check_with =
        |pass: &str| diagnostics(&[("cluster.toml", instance.as_str()), ("pass", pass)]);
    assert_eq!(check_with("hunter22\n"), "");
    assert_eq!(
        check_with("\n"),
        "cluster.toml:6:32: the password is empty\n"
    );
    assert_eq!(
        check_with("hunter222"),
        "cluster.toml:6:32: the password has 9 bytes and VRRP sends only 8\n"
    );
    assert_eq!(
        diagnostics(&[("cluster.toml", instance.as_str())]),
        "cluster.toml:6:32: cannot read the password: No such file or directory (os error 2)\n"
    );
    let inline = format!("{WEB}version = 2\nauthentication = {{ pass = \"hunter22\" }}\n");
    assert_eq!(
        check_cluster(&inline),
        "cluster.toml:6:18: `authentication` needs either `pass_file`, `ah_file` or `hmac_files`\n\
         cluster.toml:6:20: unknown key `vip.web.authentication.pass`\n"
    );
    let version_3 = instance.replace("version = 2", "version = 3");
    assert_eq!(
        diagnostics(&[("cluster.toml", version_3.as_str()), ("pass", "x")]),
        "cluster.toml:6:18: VRRP version 3 has no authentication (RFC 9568 section 9) / \
         remove `authentication`, set version = 2, or use `hmac_files`\n"
    );
}

#[test]
fn hmac_keys_are_read_from_files() {
    let check_with = |extra: &str| {
        let instance = format!(
            "{WEB}authentication = {{ hmac_files = {{ 1 = \"a.key\", 2 = \"b.key\" }}, {extra} }}\n"
        );
        let (plain, hex) = ("k".repeat(64), format!("hex:{}\n", "0f".repeat(32)));
        let files = [
            ("hamesh.toml", NODE),
            ("cluster.toml", &instance),
            ("a.key", &plain),
            ("b.key", &hex),
        ];
        let (result, _) = in_temp_dir(&files, |dir| load(&dir.join("hamesh.toml")));
        let hmac = result.map(|config| config.instances["web"].hmac.clone().unwrap());
        hmac.map_err(|errors| {
            errors
                .iter()
                .map(|error| error.message.clone())
                .collect::<Vec<_>>()
                .join("; ")
        })
    };
    let plain = check_with("active_key = 2").unwrap();
    assert_eq!(
        (plain.active, plain.mode, plain.window),
        (2, Mode::Enforce, Some(Duration::from_secs(5)))
    );
    assert_eq!(plain.keys[&2].0, [0x0f; 32]);
    let other = check_with("active_key = 1, mode = \"receive-only\", window = \"0s\"").unwrap();
    assert_eq!((other.mode, other.window), (Mode::ReceiveOnly, None));
    for (extra, expected) in [
        ("active_key = 3", "the active key 3 is not defined"),
        (
            "active_key = 1, window = \"1.5s\"",
            "`window` must be 1s to 300s in whole seconds, or 0s to disable the clock check",
        ),
        (
            "mode = \"enforce\"",
            "`vip.web.authentication` needs `active_key`",
        ),
    ] {
        assert_eq!(check_with(extra).unwrap_err(), expected);
    }
    let short = format!(
        "{WEB}authentication = {{ hmac_files = {{ 0 = \"a\", 1 = \"a\", 2 = \"b\" }}, active_key = 1 }}\n"
    );
    let output = diagnostics(&[("cluster.toml", &short), ("a", "short"), ("b", "hex:0")]);
    for expected in [
        "a key ID must be between 1 and 255",
        "the key has 5 bytes: 32 to 64",
        "pairs of hexadecimal digits",
        "the active key 1 is not defined",
    ] {
        assert!(output.contains(expected), "{expected}: {output}");
    }
}

#[test]
fn instances_cannot_share_vrid_address_or_name() {
    let mail = WEB.replace("web", "mail");
    assert_eq!(
        check_cluster(&format!("{WEB}{mail}")),
        "cluster.toml:7:8: VRID 51 is used twice on `eth0` / use another VRID, or give the two groups different unicast peers\n\
         cluster.toml:8:14: `203.0.113.10` is in two VIP groups / only one lease can cover an address: remove it from one group\n"
    );
    let moved = mail.replace("eth0", "eth1").replace(".10/", ".11/");
    assert_eq!(check_cluster(&format!("{WEB}{moved}")), "");
    let instance = "vrrp_instance web {\n interface eth1\n virtual_router_id 51\n virtual_ipaddress {\n 203.0.113.11\n }\n}\n";
    let node = format!("{NODE}keepalived_config = \"keepalived.conf\"\n");
    let files = [
        ("hamesh.toml", node.as_str()),
        ("cluster.toml", WEB),
        ("keepalived.conf", instance),
    ];
    assert_eq!(
        diagnostics(&files),
        "keepalived.conf:1:15: duplicate VIP group `web`\n"
    );
    let renamed = instance.replace("web", "VI_1");
    let config = load_files(&[files[0], files[1], ("keepalived.conf", &renamed)]);
    assert_eq!(config.instances.keys().collect::<Vec<_>>(), ["VI_1", "web"]);
}

#[test]
fn rack_weight_is_added_to_priority() {
    let priority = |lines: &str| {
        let node = NODE.replace("name = \"lb1\"", "name = \"lb1\"\nrack = \"r1\"");
        let cluster = format!("{WEB}{lines}\n");
        let (result, dir) = in_temp_dir(
            &[("hamesh.toml", &node), ("cluster.toml", &cluster)],
            |dir| load(&dir.join("hamesh.toml")),
        );
        result
            .map(|config| config.instances["web"].priority)
            .map_err(|errors| errors.to_string().replace(&dir, ""))
    };
    for (weights, sum) in [
        ("r1 = 50, r2 = -20", 150),
        ("r1 = -99", 1),
        ("r1 = 154", 254),
        ("r2 = 20", 100),
        ("", 100),
    ] {
        assert_eq!(
            priority(&format!("priority = 100\nrack_weight = {{ {weights} }}")),
            Ok(Some(sum)),
            "{weights}"
        );
    }
    assert_eq!(
        priority("priority = 255\nrack_weight = { r1 = -20 }"),
        Ok(Some(255)),
        "an address owner ignores rack weights"
    );
    assert_eq!(
        priority("priority = { lb2 = 100 }\nrack_weight = { r1 = 50 }"),
        Ok(None),
        "never a candidate"
    );
    for (weight, sum) in [(155, 255), (-100, 0)] {
        let error = priority(&format!(
            "priority = 100\nrack_weight = {{ r1 = {weight} }}"
        ))
        .unwrap_err();
        assert!(
            error.contains(&format!(
                "the weight of rack `r1` changes this node's priority to {sum}"
            )),
            "{error}"
        );
    }
    let error = check_web_with("rack_weight = { r1 = 300 }");
    assert!(
        error.ends_with("`vip.web.rack_weight.r1` must be between -254 and 254\n"),
        "{error}"
    );
}

#[test]
fn absent_and_empty_legacy_peers_differ() {
    let load = |peers: &str| {
        let cluster = format!("{WEB}{peers}\n");
        load_cluster(&cluster).instances["web"].legacy_peers.clone()
    };
    assert_eq!(load(""), LegacyPeers::Any);
    assert_eq!(load("legacy_peers = []"), LegacyPeers::Only(vec![]));
}

#[test]
fn instance_converts_to_lease_and_vrrp_parameters() {
    let cluster = WEB.replace(
        "[\"203.0.113.10/24\"]",
        "[\"203.0.113.12/24\", \"203.0.113.10\"]",
    );
    let config = load_cluster(&format!("{cluster}nopreempt = true\n"));
    let web = &config.instances["web"];
    let [low, high] = [
        IpAddr::from([203, 0, 113, 10]),
        IpAddr::from([203, 0, 113, 12]),
    ];
    assert_eq!(
        web.addresses,
        [IpNet::new_assert(high, 24), IpNet::new_assert(low, 32)].map(VipEntry::from)
    );
    assert_eq!(web.definition().addresses, [low, high], "sorted");
    assert_eq!(web.advert_codec().addresses, [high, low], "as configured");
    let parameters = web.router_parameters(IpAddr::from([10, 0, 0, 11])).unwrap();
    assert_eq!((parameters.priority, parameters.preempt), (100, false));
}

#[test]
fn only_the_preferred_node_is_the_initial_master() {
    for (lines, is_master) in [
        ("", false),
        ("priority = { lb1 = 150, lb2 = 100 }", true),
        ("priority = { lb1 = 150, lb2 = 150 }", false),
        ("priority = { lb1 = 100, lb2 = 150 }", false),
        (
            "priority = { lb1 = 150, lb2 = 100 }\nnopreempt = true",
            false,
        ),
    ] {
        let config = load_cluster(&format!("{WEB}{lines}\n"));
        assert_eq!(config.initial_masters.contains("web"), is_master, "{lines}");
    }
}

#[test]
fn ipv4_and_ipv6_instances_can_share_vrid() {
    let ipv6 = "[vip.web6]\ninterface = \"eth0\"\nvrid = 51\naddresses = [\"fe80::51/64\", \"2001:db8::10\"]\n\
               legacy_peers = [\"fe80::1\"]\n";
    let config = load_cluster(&format!("{WEB}{ipv6}"));
    let web = &config.instances["web6"];
    assert_eq!((web.family, web.version), (Family::V6, Version::V3));
    let [link, global] =
        ["fe80::51", "2001:db8::10"].map(|address| address.parse::<IpAddr>().unwrap());
    assert_eq!(
        web.addresses,
        [IpNet::new_assert(link, 64), IpNet::new_assert(global, 128)].map(VipEntry::from)
    );
    assert_eq!(
        web.definition(),
        GroupDefinition {
            family: Family::V6,
            vrid: 51,
            addresses: vec![global, link],
            zones: Vec::new(),
        }
    );
    assert_eq!(
        (web.advert_codec().family, web.advert_codec().addresses),
        (Family::V6, vec![link, global])
    );
    assert_eq!(config.instances["web"].family, Family::V4);
}

#[test]
fn virtual_mac_gets_unique_interface() {
    let device = |lines: &str| {
        let config = load_cluster(&format!("{WEB}{lines}"));
        config.instances["web"]
            .virtual_mac()
            .map(|(device, mac)| (device.to_owned(), mac))
    };
    assert_eq!(device(""), None);
    assert_eq!(device("virtual_mac = false\n"), None);
    assert_eq!(
        device("virtual_mac = true\n"),
        Some(("vrrp.51".to_owned(), [0, 0, 0x5e, 0, 1, 51]))
    );
    assert_eq!(
        device("virtual_mac = \"web0\"\n"),
        Some(("web0".to_owned(), [0, 0, 0x5e, 0, 1, 51]))
    );
    let ipv6 = "addresses = [\"2001:db8::10\"]\nvirtual_mac = true";
    assert_eq!(check_web_with(ipv6), "");
    let same_name = "virtual_mac = \"vrrp.7\"\n[vip.b]\ninterface = \"eth1\"\nvrid = 7\naddresses = [\"10.0.7.1\"]\nvirtual_mac = true";
    let same_name = check_cluster(&format!("{WEB}{same_name}\n"));
    assert!(
        same_name.contains("two virtual MAC interfaces are named `vrrp.7`"),
        "{same_name}"
    );
    let same_mac = "excluded_addresses = [\"10.1.0.1 dev a@eth1\"]\n[vip.b]\ninterface = \"eth1\"\nvrid = 51\naddresses = [\"10.0.7.1\"]\nvirtual_mac = true";
    let same_mac = check_cluster(&format!("{WEB}{same_mac}\n"));
    assert!(
        same_mac.contains("the virtual MAC of VRID 51 is used twice on `eth1`"),
        "{same_mac}"
    );
    let same = "excluded_addresses = [\"10.1.0.1 dev a@eth1\", \"10.1.0.2 dev a@eth2\"]";
    assert!(
        check_web_with(same).contains("two virtual MAC interfaces are named `a`"),
        "{}",
        check_web_with(same)
    );
    let taken = check_web_with("virtual_mac = \"eth0\"");
    assert!(
        taken.contains("the interface name `eth0` is already in use"),
        "{taken}"
    );
    let long = check_web_with("virtual_mac = \"a-name-that-is-too-long\"");
    assert!(long.contains("invalid interface name"), "{long}");
}

#[test]
fn gate_devices_are_counted_for_the_node_that_needs_most() {
    let mut text = String::new();
    for (vrid, node) in [(1, "lb1"), (2, "lb2"), (3, "lb2")] {
        text += &format!(
            "[vip.g{vrid}]\ninterface = 'eth0'\nvrid = {vrid}\naddresses = ['10.1.{vrid}.1']\n\
             virtual_mac = true\npriority = {{ {node} = 100 }}\n"
        );
    }

    let files = [("hamesh.toml", NODE), ("cluster.toml", &text)];
    for (file, count) in [("hamesh.toml", 2), ("cluster.toml", 3)] {
        let (report, _) = in_temp_dir(&files, |dir| check(&dir.join(file), None));
        assert_eq!(report.unwrap().gate_devices, count, "{file}");
    }
}

#[test]
fn invalid_ipv6_instance_is_reported() {
    let cases = [
        (
            "addresses = [\"2001:db8::10/129\"]",
            "prefix length `129` is not between 1 and 128 / for example \"203.0.113.10/24\"",
        ),
        (
            "addresses = [\"::ffff:203.0.113.10\"]",
            "`::ffff:203.0.113.10` cannot be a virtual address / for example \"203.0.113.10/24\"",
        ),
        (
            "addresses = [\"ff02::12\"]",
            "`ff02::12` cannot be a virtual address / for example \"203.0.113.10/24\"",
        ),
        (
            "addresses = [\"2001:db8::10\", \"203.0.113.10\"]",
            "`203.0.113.10` has a different address family than the group / use a separate group for each family; both may have the same vrid",
        ),
        (
            "addresses = [\"2001:db8::10\", \"fe80::1\"]",
            "warning: the link-local address `fe80::1` is not the group's first address / list it first on every router (RFC 9568 section 5.2.9)",
        ),
        (
            "addresses = [\"2001:db8::10\"]\nversion = 2",
            "VRRP version 2 does not support IPv6 / use version 3",
        ),
        (
            "addresses = [\"2001:db8::10\"]\nchecksum = \"plain\"",
            "`checksum` only applies to VRRP version 3 over IPv4 / remove `checksum`",
        ),
        (
            "addresses = [\"2001:db8::10\"]\nlegacy_peers = [\"2001:db8::2\"]",
            "advertisements for this group cannot come from `2001:db8::2` / use the link-local IPv6 address that the peer sends from",
        ),
        (
            "legacy_peers = [\"fe80::1\"]",
            "advertisements for this group cannot come from `fe80::1` / use the IPv4 address that the peer sends from",
        ),
    ];
    for (lines, expected) in cases {
        let output = check_web_with(lines);
        let message = output.splitn(4, ':').nth(3).map(|message| message.trim());
        assert_eq!(message, Some(expected), "{lines}: {output}");
    }
}

#[test]
fn invalid_service_is_rejected() {
    let service = |lines: &str| check_cluster(&format!("{WEB}[service.s]\n{lines}\n"));
    let valid = "vip = \"web\"\nlisten = \"203.0.113.10:80\"\nforwarding = \"nat\"\nserver = [{ address = \"10.0.0.1:80\" }]\n";
    assert_eq!(service(valid), "");
    let invalid = r#"vip = "wbe"
listen = "203.0.113.10:80"
forwarding = "route"
scheduler = "wrrr"
protocol = "icmp"
server = [{ address = "10.0.0.1:80", weight = -1 }, { adress = "10.0.0.1:80" }]
check = { http = { path = "healthz", status = "600" }, timeout = "0s", fall = 0, connect_timeout = "2s" }"#;
    assert_eq!(
        service(invalid),
        "cluster.toml:6:7: there is no VIP group `wbe` / did you mean `web`?\n\
         cluster.toml:8:14: `service.s.forwarding` cannot be \"route\"\n\
         cluster.toml:9:13: `service.s.scheduler` cannot be \"wrrr\" / did you mean `wrr`?\n\
         cluster.toml:10:12: `service.s.protocol` cannot be \"icmp\"\n\
         cluster.toml:11:47: `service.s.server[0].weight` must be between 0 and 2147483647\n\
         cluster.toml:11:53: `service.s.server[1]` needs `address`\n\
         cluster.toml:11:55: unknown key `service.s.server[1].adress` / did you mean `address`?\n\
         cluster.toml:12:9: a check's `interval` and `timeout` must be above 0\n\
         cluster.toml:12:9: a check's `connect_timeout` must be above 0 and not above its `timeout`\n\
         cluster.toml:12:27: the HTTP path must start with `/`\n\
         cluster.toml:12:47: invalid HTTP status range `600` / for example \"200-299\" or \"200, 204\"\n\
         cluster.toml:12:79: `service.s.check.fall` must be between 1 and 100\n"
    );
    let extra = "hysteresis = 2\nquorum = 2\npersistence = \"1500ms\"\nsorry_server = \"10.0.0.9\"\nmin_up = -1\n";
    assert_eq!(
        service(&format!("{valid}{extra}")),
        "cluster.toml:5:10: `hysteresis` (2) must be less than `quorum` (2)\n\
         cluster.toml:12:15: `persistence` must be whole seconds, at least 1s\n\
         cluster.toml:13:16: `service.s.sorry_server` is not an address and port / for example \"10.0.5.99:80\"\n\
         cluster.toml:14:10: `service.s.min_up` must be between 0 and 65535\n"
    );
    let check_forwarding = |method: &str| service(&valid.replace("\"nat\"", method));
    assert_eq!(
        check_forwarding("{ gue = { port = 6080, checksum = \"remote\" } }"),
        ""
    );
    assert_eq!(check_forwarding("{ gre = {} }"), "");
    assert_eq!(
        check_forwarding("{ gue = {} }"),
        "cluster.toml:8:22: `service.s.forwarding.gue` needs `port`\n"
    );
    assert_eq!(
        check_forwarding("{}"),
        "cluster.toml:8:14: a tunnel needs either `gue` or `gre` / for example { gue = { port = 6080 } }; IP in IP is \"tunnel\"\n"
    );
    assert_eq!(
        check_forwarding("{ gre = { checksum = \"remote\", port = 1 } }"),
        "cluster.toml:8:35: `service.s.forwarding.gre.checksum` cannot be \"remote\"\n\
         cluster.toml:8:45: unknown key `service.s.forwarding.gre.port`\n"
    );
    let health = "[health]\nobservers = 1\nmin_agreement = 2\n";
    assert_eq!(
        check_cluster(&format!("{WEB}{health}")),
        "cluster.toml:5:2: `min_agreement` (2) exceeds `observers` (1)\n"
    );
    let moved = valid.replace("203.0.113.10:80", "203.0.113.11:80");
    assert_eq!(
        service(&moved),
        "cluster.toml:7:10: `203.0.113.11` is not an address of VIP group `web`\n"
    );
    let check = format!("{valid}check = {{ interval = \"2s\" }}");
    assert_eq!(
        service(&check),
        "cluster.toml:10:9: a check needs one of `tcp`, `http`, `https`, `udp`, `dns`, `smtp`, `ping`, `script`, `file`, `process` and `bfd`\n"
    );
    let with_check = |options: &str| service(&format!("{valid}check = {{ {options} }}"));
    assert_eq!(
        with_check("dns = { name = \"example.org\", type = \"AAAA\" }"),
        ""
    );
    assert_eq!(with_check("udp = { payload = \"00fF\", reply = true }"), "");
    assert_eq!(with_check("smtp = {}"), "");
    assert_eq!(with_check("tcp = {}, slow = \"300ms\""), "");
    assert_eq!(
        with_check("tcp = {}, slow = { threshold = \"300ms\", weight_percent = 50 }"),
        ""
    );
    assert_eq!(
        with_check("tcp = {}, slow = { threshold = \"300ms\", weight_percent = 100 }"),
        "cluster.toml:10:68: `service.s.check.slow.weight_percent` must be between 1 and 99\n"
    );
    assert_eq!(
        with_check("udp = { payload = \"0g\" }"),
        "cluster.toml:10:29: the payload must be up to 512 pairs of hexadecimal digits / for example \"70696e67\"\n"
    );
    assert_eq!(
        with_check("dns = { name = \"a..b\", type = \"PTR\" }"),
        "cluster.toml:10:26: invalid domain name `a..b` / for example \"example.org\", or \".\" for the root\n\
         cluster.toml:10:41: `service.s.check.dns.type` cannot be \"PTR\"\n"
    );
    assert_eq!(
        with_check("smtp = { helo = \"lb\\r\\nRSET\" }"),
        "cluster.toml:10:27: invalid HELO name `lb\\r\\nRSET` / for example \"lb.example.org\"\n"
    );
    assert_eq!(
        with_check("smtp = {}, tcp = {}"),
        "cluster.toml:10:9: a check needs one of `tcp`, `http`, `https`, `udp`, `dns`, `smtp`, `ping`, `script`, `file`, `process` and `bfd`\n"
    );
}

#[test]
fn name_with_a_control_character_is_rejected() {
    let node = format!("{NODE}rack = \"a\\u001b\"\n");
    let check =
        "[service.s]\nlisten = '10.0.0.1:80'\ncheck.http = { path = '/', host = \"a\\u001b\" }";

    for (file, text) in [
        ("cluster.toml", r#"[service."a\u001b"]"#),
        ("cluster.toml", r#"[track_script."a\u001b"]"#),
        ("cluster.toml", r#"[bfd."a\u001b"]"#),
        ("cluster.toml", check),
        ("hamesh.toml", &node),
        ("k.conf", "vrrp_script a\x1b {\nscript /bin/true\n}\n"),
    ] {
        let output = diagnostics(&[(file, text)]);
        let expected = r": the name `a\u{1b}` contains a control character";
        assert!(output.contains(expected), "{text}: {output}");
    }
}

#[test]
fn name_with_the_syntax_of_a_shell_is_accepted() {
    let config = load_cluster(&format!(
        "{WEB}[service.'-web shop; echo $(id)']\nlisten = '203.0.113.10:80'\nforwarding = 'nat'\n"
    ));
    assert!(config.services.contains_key("-web shop; echo $(id)"));
}
