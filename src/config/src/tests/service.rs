//! Virtual services, in both formats.

use super::*;

const INSTANCE: &str = "vrrp_instance v { interface eth0\n virtual_router_id 1\n virtual_ipaddress { 10.0.0.1\n 10.0.0.2 }\n \
                        virtual_ipaddress_excluded { 2001:db8::1/64 } }\n";

/// Returns the services and the warnings.
fn load_keepalived(text: &str) -> (BTreeMap<String, ServiceConfig>, Vec<String>) {
    let config = load_conf(&format!("{INSTANCE}{text}"));
    (
        config.services,
        config
            .warnings
            .iter()
            .map(|warning| warning.message.clone())
            .collect(),
    )
}

fn check_keepalived(text: &str) -> String {
    diagnostics(&[("k.conf", &format!("{INSTANCE}{text}"))])
}

fn check_toml(text: &str) -> String {
    diagnostics(&[("cluster.toml", &format!("{WEB}{text}"))])
}

#[test]
fn server_port_matches_service_port_unless_nat() {
    let servers = "protocol TCP\n lb_kind DR\n sorry_server 10.1.0.9\n real_server 10.1.0.1 { }\n real_server 10.1.0.2 8080 { }\n \
                   real_server 10.1.0.3 8080 { lvs_method NAT\n }\n";
    let (services, warnings) =
        load_keepalived(&format!("virtual_server 10.0.0.1 80 {{\n {servers} }}\n"));
    let service = &services["10.0.0.1:80/tcp"];
    let addresses = |service: &ServiceConfig| {
        service
            .servers
            .iter()
            .map(|s| s.address.to_string())
            .collect::<Vec<_>>()
    };
    assert_eq!(
        addresses(service),
        ["10.1.0.1:80", "10.1.0.2:80", "10.1.0.3:8080"]
    );
    assert_eq!(
        service
            .sorry_server
            .map(|sorry| sorry.0.to_string())
            .as_deref(),
        Some("10.1.0.9:80")
    );
    assert_eq!(
        warnings,
        ["only NAT can translate ports, so `10.1.0.2:8080` uses port 80, as in keepalived"]
    );
    let (marked, warnings) =
        load_keepalived(&format!("virtual_server fwmark 1 {{\n {servers} }}\n"));
    assert_eq!(
        addresses(&marked["fwmark 1"]),
        ["10.1.0.1:0", "10.1.0.2:0", "10.1.0.3:8080"],
        "keepalived clears the port too"
    );
    assert_eq!(warnings, Vec::<String>::new());
    let service = |method: &str| {
        check_toml(&format!(
            "[service.s]\nvip = \"web\"\nlisten = \"203.0.113.10:80\"\nforwarding = \"{method}\"\nserver = [{{ address = \"10.0.0.1:8080\" }}]\n"
        ))
    };
    assert_eq!(service("nat"), "");
    assert_eq!(
        service("direct"),
        "cluster.toml:9:23: `10.0.0.1:8080` would receive packets on port 80: only `nat` can change the port / write \"10.0.0.1:80\"; a check has its own `port`\n"
    );
}

#[test]
fn consecutive_servers_share_equal_checks() {
    let server = |n, port| {
        format!("real_server 10.1.0.{n} 80 {{ TCP_CHECK {{ connect_port {port}\n }} }}\n")
    };
    let servers = [server(1, 81), server(2, 81), server(3, 82)].concat();
    let (services, _) = load_keepalived(&format!(
        "virtual_server 10.0.0.1 80 {{\n protocol TCP\n {servers} }}\n"
    ));
    let servers = &services["10.0.0.1:80/tcp"].servers;
    assert!(Arc::ptr_eq(&servers[0].checks, &servers[1].checks));
    assert_eq!(
        servers
            .iter()
            .filter_map(|server| server.checks[0].connect.port)
            .collect::<Vec<_>>(),
        [81, 81, 82]
    );
}

#[test]
fn invalid_values_are_corrected_only_in_keepalived_format() {
    let checked = "HTTP_GET { url { status_code 200\n }\n url { path /\n } }";
    let server = format!("real_server 10.1.0.1 80 {{ weight 3\n {checked}\n }}\n");
    let lines = "protocol TCP\n ops\n quorum 9\n hysteresis 3\n";
    let (services, warnings) = load_keepalived(&format!(
        "virtual_server 10.0.0.1 80 {{\n {lines} {server} {server} }}\n"
    ));
    let service = &services["10.0.0.1:80/tcp"];
    assert_eq!(
        (
            service.quorum,
            service.hysteresis,
            service.one_packet,
            service.servers.len()
        ),
        (3, 2, false, 1)
    );
    assert_eq!(service.servers[0].checks.len(), 1);
    assert_eq!(
        warnings,
        [
            "`ops` has no effect unless the protocol is UDP, as in keepalived",
            "`quorum` is changed from 9 to 3",
            "`hysteresis` is reduced from 3 to 2, as in keepalived",
            "a `url` without `path` is ignored, as in keepalived",
            "server `10.1.0.1:80` is listed twice; the first is used, as in keepalived",
        ]
    );
    let (services, warnings) = load_keepalived(
        "virtual_server 10.0.0.1 80 {\n protocol TCP\n quorum 0\n real_server 10.1.0.1 { HTTP_GET { } } }\n",
    );
    assert_eq!(services["10.0.0.1:80/tcp"].quorum, 1);
    assert_eq!(
        warnings,
        [
            "`quorum` is changed from 0 to 1",
            "`HTTP_GET` without a `url` is ignored, as in keepalived",
        ]
    );
    let extra = "server = [{ address = \"10.0.0.1:80\" }, { address = \"10.0.0.1:80\" }]\nquorum = 2\nhysteresis = 2\none_packet = true\n";
    let service = format!(
        "[service.s]\nvip = \"web\"\nlisten = \"203.0.113.10:80\"\nforwarding = \"nat\"\n{extra}"
    );
    assert_eq!(
        check_toml(&service),
        "cluster.toml:5:10: `hysteresis` (2) must be less than `quorum` (2)\n\
         cluster.toml:5:10: `one_packet` is only valid for UDP\n\
         cluster.toml:9:52: server `10.0.0.1:80` is listed twice\n"
    );
    let underweight = service.replace(
        extra,
        "server = [{ address = \"10.0.0.1:80\" }]\nquorum = 2\n",
    );
    assert_eq!(
        check_toml(&underweight),
        "cluster.toml:5:10: warning: `quorum` (2) exceeds the total weight of the servers (1)\n"
    );
}

#[test]
fn unusable_servers_and_checks_are_reported() {
    let service = "[service.s]\nvip = \"web\"\nlisten = \"203.0.113.10:0\"\npersistence = \"5m\"\nforwarding = \"nat\"\n";
    let servers = |address: &str, extra: &str| {
        check_toml(&format!(
            "{service}server = [{{ address = \"10.0.0.1:0\" }}, {{ address = \"{address}\" }}]\n{extra}"
        ))
    };
    assert_eq!(
        servers(
            "10.0.0.2:0",
            "check = { tcp = {}, port = 80 }\nmin_up = 1\n"
        ),
        ""
    );
    assert_eq!(
        servers("0.0.0.0:0", ""),
        "cluster.toml:10:51: invalid server address `0.0.0.0`\n"
    );
    assert_eq!(
        servers("224.0.0.1:0", ""),
        "cluster.toml:10:51: invalid server address `224.0.0.1`\n"
    );
    assert_eq!(
        servers("10.0.0.2:80", "check = { tcp = {} }\nmin_up = 2\n"),
        "cluster.toml:5:10: warning: with `min_up` 2 and 2 servers, failed servers are never removed\n\
         cluster.toml:10:23: warning: a check of `10.0.0.1:0` would connect to port 0 / give the check a `port`\n"
    );
}

#[test]
fn unknown_sync_vip_without_instances_is_rejected_only_on_directors() {
    let cluster = "[ipvs]\nsync = { interface = 'eth0', vip = 'v' }\n";
    let check = |node: &str| diagnostics(&[("hamesh.toml", node), ("cluster.toml", cluster)]);
    assert_eq!(
        check(NODE),
        "cluster.toml:1:2: IPVS connection sync refers to the unknown VIP group `v`\n"
    );
    assert_eq!(check(&format!("{NODE}role = 'witness'\n")), "");
    assert_eq!(diagnostics(&[("cluster.toml", cluster)]), "");

    let config = load_conf("global_defs {\n lvs_sync_daemon eth0 v\n}\n");
    assert_eq!(config.ipvs.sync, None);
}

#[test]
fn ipvs_sync_with_empty_interface_is_rejected() {
    assert_eq!(
        check_toml("[ipvs.sync]\ninterface = ''\n"),
        "cluster.toml:6:13: invalid interface name ``\n"
    );
}

#[test]
fn services_cannot_share_address_or_mark() {
    let server = |listen: &str| {
        format!("virtual_server {listen} {{\n protocol TCP\n real_server 10.1.0.1 {{ }}\n }}\n")
    };
    let twice = |first: &str, second: &str| {
        check_keepalived(&format!("{}{}", server(first), server(second)))
    };
    let help = "merge the two services";
    let merged = "warning: duplicate virtual server; its real servers are added to the first, as in keepalived";
    assert_eq!(
        twice("10.0.0.1 80", "10.0.0.1 80"),
        format!("k.conf:10:16: {merged}\n")
    );
    assert_eq!(
        twice("fwmark 7", "fwmark 7"),
        format!("k.conf:10:23: {merged}\n")
    );
    let grouped = format!(
        "virtual_server_group g {{\n 10.0.0.1-2 80\n 10.0.0.2 80\n}}\n{}",
        server("group g")
    );
    assert_eq!(
        check_keepalived(&grouped),
        "",
        "a service may repeat its own address"
    );
    assert!(
        check_keepalived(&(grouped + &server("10.0.0.2 80")))
            .contains("use only the real servers of the first")
    );
    assert_eq!(twice("10.0.0.1 80", "10.0.0.1 443"), "");
    let service = |name: &str| {
        format!(
            "[service.{name}]\nvip = \"web\"\nlisten = \"203.0.113.10:80\"\nforwarding = \"nat\"\nserver = []\n"
        )
    };
    assert_eq!(
        check_toml(&(service("a") + &service("b"))),
        format!(
            "cluster.toml:12:10: `TCP 203.0.113.10:80` is already used by another service / {help}\n"
        )
    );
    let (result, _) = in_temp_dir(
        &[(
            "cluster.toml",
            &format!("{WEB}{}{}", service("a"), service("b")),
        )],
        |dir| check(&dir.join("cluster.toml"), None),
    );
    let rendered = result.unwrap_err().to_string();
    assert!(
        rendered.contains("listen = \"203.0.113.10:80\"") && rendered.contains("here"),
        "both places: {rendered}"
    );
}

#[test]
fn real_servers_inherit_service_weight() {
    let lines = "protocol TCP\n real_server 10.1.0.1 { }\n real_server 10.1.0.2 { weight 0\n }\n weight 5\n quorum 5\n";
    let (services, warnings) =
        load_keepalived(&format!("virtual_server 10.0.0.1 80 {{\n {lines} }}\n"));
    let weights: Vec<u32> = services["10.0.0.1:80/tcp"]
        .servers
        .iter()
        .map(|server| server.weight)
        .collect();
    assert_eq!((weights, warnings), (vec![5, 0], vec![]));
}

#[test]
fn fwmark_service_supports_one_packet_scheduling() {
    let (services, warnings) =
        load_keepalived("virtual_server fwmark 7 {\n ops\n real_server 10.1.0.1 { }\n }\n");
    let service = &services["fwmark 7"];
    assert_eq!(
        (service.one_packet, service.protocol),
        (true, hamesh_model::ipvs::Protocol::Udp)
    );
    assert_eq!(warnings, Vec::<String>::new());
}

#[test]
fn certificate_or_key_alone_warns() {
    let warnings = |lines: &str| load_keepalived(&format!("SSL {{\n {lines} }}\n")).1;
    let expected = "a client certificate is used only if both `certificate` and `key` are set";
    assert_eq!(warnings("certificate /etc/x.pem\n"), [expected]);
    assert_eq!(warnings("key /etc/x.key\n"), [expected]);
    assert_eq!(
        warnings("key /etc/x.key\n certificate /etc/x.pem\n"),
        Vec::<String>::new()
    );
}

#[test]
fn fwmark_family_is_inferred_from_servers() {
    let family = |lines: &str| {
        let (services, _) = load_keepalived(&format!("virtual_server fwmark 7 {{\n {lines} }}\n"));
        services.values().next().unwrap().listen[0].family()
    };
    let ipv6_server = "real_server 2001:db8:1::1 { }\n";
    let tunnelled = "real_server 10.1.0.1 { lvs_method TUN\n }\n";
    assert_eq!(family("real_server 10.1.0.1 { }\n"), Family::V4);
    assert_eq!(family(ipv6_server), Family::V6);
    assert_eq!(
        family(&format!("{tunnelled}{ipv6_server}")),
        Family::V6,
        "tunnelled servers do not decide the family"
    );
    assert_eq!(
        family(&format!("lvs_method TUN\n {ipv6_server}")),
        Family::V6
    );
    assert_eq!(
        family(&format!("lvs_method TUN\n {tunnelled}{ipv6_server}")),
        Family::V4,
        "as in keepalived"
    );
    assert_eq!(
        family(&format!("ip_family inet6\n {tunnelled}")),
        Family::V6
    );
    let one =
        |family, server| format!("virtual_server fwmark 7 {{\n ip_family {family}\n {server} }}\n");
    let (both, _) =
        load_keepalived(&(one("inet", "real_server 10.1.0.1 { }\n") + &one("inet6", ipv6_server)));
    assert_eq!(
        both.keys().collect::<Vec<_>>(),
        ["fwmark 7", "fwmark 7 inet6"]
    );
    let group = "virtual_server_group g {\n fwmark 7\n 2001:db8::1 80\n}\n";
    let (services, _) = load_keepalived(&format!(
        "{group}virtual_server group g {{\n protocol TCP\n {tunnelled} }}\n"
    ));
    assert!(
        services["g"]
            .listen
            .iter()
            .all(|key| key.family() == Family::V6),
        "marks follow the listen addresses"
    );
}

#[test]
fn unsupported_family_combinations_are_reported() {
    let server = |listen: &str, lines: &str| {
        check_keepalived(&format!(
            "virtual_server {listen} {{\n protocol TCP\n {lines} }}\n"
        ))
    };
    let ignored =
        "has a different address family than the service and needs a tunnel; the server is ignored";
    let report = server("10.0.0.1 80", "real_server 2001:db8:1::1 80 { }\n");
    assert!(
        report.contains(&format!("k.conf:8:14: warning: `2001:db8:1::1` {ignored}")),
        "{report}"
    );
    assert_eq!(
        server(
            "10.0.0.1 80",
            "real_server 2001:db8:1::1 80 { lvs_method TUN\n }\n"
        ),
        ""
    );
    let report = server("2001:db8::1 80", "sorry_server 10.1.0.1 80\n");
    assert!(
        report.contains(&format!("k.conf:8:15: warning: `10.1.0.1` {ignored}")),
        "{report}"
    );
    let toml = "[service.s]\nlisten = '203.0.113.10:80'\nforwarding = 'nat'\nserver = [{ address = '[fd00::1]:80' }]\n";
    let report = check_toml(toml);
    assert!(
        report.contains("needs a tunnel") && !report.contains("warning"),
        "{report}"
    );
    let both = "virtual_server_group g {\n 10.0.0.1 80\n 2001:db8::1 80\n}\n";
    let grouped = |lines: &str| {
        check_keepalived(&format!(
            "{both}virtual_server group g {{\n protocol TCP\n lvs_method TUN\n {lines} }}\n"
        ))
    };
    assert!(
        grouped("lvs_method NAT\n real_server 10.1.0.1 { }\n").contains("warning: only tunnels")
    );
    assert_eq!(
        grouped("real_server 10.1.0.1 { }\n persistence_timeout 9\n"),
        ""
    );
    assert_eq!(
        grouped("real_server 10.1.0.1 { }\n persistence_granularity 255.255.255.0\n"),
        "k.conf:10:22: `persistence_granularity` must be a netmask for IPv4 and a prefix length for IPv6 / use a separate service for each family\n"
    );
}

#[test]
fn sync_daemon_id_defaults_to_vrid() {
    let sync_daemon = |words: &str| {
        let instance = INSTANCE.replace("virtual_router_id 1", "virtual_router_id 51");
        let text = format!("global_defs {{\n lvs_sync_daemon eth1 {words}\n}}\n{instance}");
        let sync = load_conf(&text).ipvs.sync.unwrap();
        (sync.vip.unwrap_or_default(), sync.id)
    };
    assert_eq!(sync_daemon("v"), ("v".to_owned(), 51));
    assert_eq!(sync_daemon("inst v"), ("v".to_owned(), 51));
    assert_eq!(sync_daemon("inst v id 0"), ("v".to_owned(), 0));
    assert_eq!(
        sync_daemon("v 9"),
        ("v".to_owned(), 9),
        "legacy positional syntax"
    );
    assert_eq!(sync_daemon(""), (String::new(), 0));
}

#[test]
fn toml_marks_accept_lists_and_families() {
    use hamesh_model::ipvs::ServiceKey;
    let service = |mark: &str| {
        format!(
            "[service.s]\nvip = \"web\"\nmark = {mark}\nforwarding = \"tunnel\"\nserver = [{{ address = \"10.0.0.1:80\" }}]\n"
        )
    };
    let read = |mark: &str| {
        let config = load_cluster(&format!("{WEB}{}", service(mark)));
        config.services["s"].listen.clone()
    };
    let key = |mark: u32, family| ServiceKey::Mark(mark.try_into().unwrap(), family);
    assert_eq!(read("7"), [key(7, Family::V4)]);
    assert_eq!(read("{ inet6 = 7 }"), [key(7, Family::V6)]);
    assert_eq!(
        read("[7, { inet6 = 7, inet = 8 }]"),
        [key(7, Family::V4), key(8, Family::V4), key(7, Family::V6)]
    );
    assert_eq!(
        check_toml(&service("[0]")),
        "cluster.toml:7:9: `service.s.mark[0]` must be between 1 and 4294967295\n"
    );
    let unknown = check_toml(&service("{ inet5 = 7 }"));
    assert!(
        unknown.contains("unknown key `service.s.mark.inet5`"),
        "{unknown}"
    );
}

#[test]
fn dns_check_supports_dnssec_record_types() {
    let parse_method = |record: &str| {
        let server = format!("real_server 10.1.0.1 {{ DNS_CHECK {{\n type {record}\n }}\n }}\n");
        let (services, _) = load_keepalived(&format!(
            "virtual_server 10.0.0.1 53 {{\n protocol UDP\n {server} }}\n"
        ));
        services["10.0.0.1:53/udp"].servers[0].checks[0]
            .method
            .clone()
    };
    let dns_method = |record| CheckMethod::Dns {
        name: ".".to_owned(),
        record,
    };
    assert_eq!(
        (parse_method("RRSIG"), parse_method("DNSKEY")),
        (
            dns_method(DnsRecordType::Rrsig),
            dns_method(DnsRecordType::Dnskey)
        )
    );
    assert_eq!(
        (DnsRecordType::Rrsig as u16, DnsRecordType::Dnskey as u16),
        (46, 48)
    );
}

#[test]
fn granularity_enables_persistence() {
    let lines = "protocol TCP\n persistence_granularity 255.255.255.0\n";
    let (services, _) = load_keepalived(&format!(
        "virtual_server 10.0.0.1 80 {{\n {lines} real_server 10.1.0.1 {{ }}\n }}\n"
    ));
    assert_eq!(
        services["10.0.0.1:80/tcp"].persistence,
        Some(Duration::from_mins(6))
    );
}

#[test]
fn empty_listen_lists_and_duplicate_server_groups_are_reported() {
    let group = |lines: &str| format!("virtual_server_group g {{\n{lines}}}\n");
    assert!(
        check_keepalived(&group(""))
            .starts_with("k.conf:6:22: warning: `virtual_server_group g` is empty")
    );
    let twice = group("10.0.0.1 80\n") + &group("10.0.0.2 80\n");
    assert!(
        check_keepalived(&twice)
            .starts_with("k.conf:9:22: warning: duplicate `virtual_server_group g`")
    );
    for key in ["listen", "mark"] {
        let service =
            format!("[service.s]\nvip = \"web\"\n{key} = []\nforwarding = \"nat\"\nserver = []\n");
        let column = key.len() + 4;
        let expected = format!(
            "cluster.toml:7:{column}: `service.s.{key}` must be a value or a non-empty list\n"
        );
        assert_eq!(check_toml(&service), expected);
    }
}

#[test]
fn keepalived_alternative_spellings_are_accepted() {
    let server = |lines: &str| {
        let text = format!(
            "virtual_server 10.0.0.1 53 {{\n protocol udp\n real_server 10.1.0.1 {{\n {lines} }}\n }}\n"
        );
        load_keepalived(&text).0["10.0.0.1:53/udp"].servers[0].clone()
    };
    assert!(
        server("inhibit_on_failure\n").inhibit_on_failure
            && !server("inhibit_on_failure no\n").inhibit_on_failure
    );
    assert!(
        server("TCP_CHECK { alpha\n }\n").alpha && !server("TCP_CHECK { alpha off\n }\n").alpha
    );
    assert_eq!(server("weight 2147483647\n").weight, 2_147_483_647);
    let method = |lines: &str| server(lines).checks[0].method.clone();
    assert_eq!(
        method("DNS_CHECK { type a\n }\n"),
        method("DNS_CHECK { type A\n }\n")
    );
    let CheckMethod::Udp { payload, reply } =
        method("UDP_CHECK { payload Ab12f 3 456 546443123\n require_reply x 0fX\n }\n")
    else {
        panic!("expected a UDP check")
    };
    assert_eq!(
        payload,
        Some(vec![
            0xab, 0x12, 0x0f, 0x03, 0x45, 0x06, 0x54, 0x64, 0x43, 0x12, 0x03
        ])
    );
    assert_eq!(reply.unwrap().prefix, "0X0F0X");
}

#[test]
fn unsupported_regex_option_is_reported_with_help() {
    let check_option = |option: &str| {
        let url = format!("url {{ path /\n regex x\n regex_options caseless {option}\n }}");
        check_keepalived(&format!(
            "virtual_server 10.0.0.1 80 {{\n protocol TCP\n real_server 10.1.0.1 {{ HTTP_GET {{ {url}\n }}\n }}\n }}\n"
        ))
    };
    assert_eq!(check_option("no_auto_capture"), "");
    assert_eq!(
        check_option("firstline"),
        "k.conf:10:25: warning: `firstline` has no effect / rewrite the `regex` without this option\n"
    );
}

#[test]
fn service_without_vip_key_finds_its_group_or_is_standalone() {
    use crate::{ClusterConfig, NodeConfig};
    let vip_of = |listen: &str, protocol: &str| {
        let cluster = ClusterConfig::from_toml(&format!(
            "[vip.web]\ninterface = \"eth0\"\nvrid = 1\naddresses = [\"203.0.113.10/24\"]\n\
             [service.s]\nlisten = \"{listen}\"\nprotocol = \"{protocol}\"\npersistence = \"5m\"\n\
             forwarding = \"nat\"\nserver = []\n"
        ));
        let node = NodeConfig::new("lb1", "10.0.0.1:7112".parse().unwrap());
        cluster
            .unwrap()
            .resolve(&node)
            .map(|config| config.services["s"].vip.clone())
            .map_err(|error| error.to_string())
    };
    assert_eq!(vip_of("203.0.113.10:80", "tcp"), Ok(Some("web".to_owned())));
    assert_eq!(vip_of("10.0.0.1:53", "udp"), Ok(None));
    assert_eq!(vip_of("10.0.0.1:0", "tcp"), Ok(None));
    for listen in ["10.0.0.1:0", "10.0.0.1:7112", "10.0.0.1:7113"] {
        assert!(
            vip_of(listen, "udp")
                .unwrap_err()
                .contains("would receive the node's mesh traffic"),
            "{listen}"
        );
    }
}

const ANYCAST_SERVICE: &str = r#"[vip.web]
mode = "anycast"
addresses = ["203.0.113.10/32"]
[service.web]
listen = "203.0.113.10:80"
"#;

#[test]
fn backup_servers_are_weighed_separately_against_the_quorum() {
    let text = |primary, backup| {
        format!(
            "{ANYCAST_SERVICE}forwarding = 'direct'\nquorum = 2\n\
             server = [{{ address = '10.0.5.11:80', weight = {primary} }}, \
             {{ address = '10.0.5.12:80', weight = {backup}, backup = true }}]\n"
        )
    };
    let warnings = |primary, backup| diagnostics(&[("cluster.toml", &text(primary, backup))]);

    let servers = &load_cluster(&text(2, 2)).services["web"].servers;
    assert!(!servers[0].is_backup && servers[1].is_backup);
    assert_eq!(warnings(2, 2), "");
    assert!(warnings(1, 2).contains("weight of the servers (1)"));
    assert!(warnings(2, 1).contains("weight of the backup servers (1)"));
}

#[test]
fn anycast_service_uses_maglev_and_keeps_failed_servers() {
    let text = format!(
        "{ANYCAST_SERVICE}forwarding = \"direct\"\nserver = [{{ address = \"10.0.5.11:80\" }}]\n"
    );
    let service = &load_cluster(&text).services["web"];
    assert_eq!(service.scheduler, "mh");
    assert!(service.anycast && service.flags.first && service.servers[0].inhibit_on_failure);
    let service = &load_cluster(&text.replace("anycast", "routed")).services["web"];
    assert_eq!(
        (service.scheduler, service.anycast, service.flags.first),
        ("wlc", false, false)
    );
}

#[test]
fn anycast_service_rejects_options_that_depend_on_one_director() {
    for (forwarding, service, server, option) in [
        ("nat", "", "", "NAT"),
        ("direct", "", ", forwarding = \"nat\"", "NAT"),
        (
            "nat",
            "sorry_server = \"10.0.5.99:80\"",
            ", forwarding = \"tunnel\"",
            "NAT",
        ),
        ("direct", "scheduler = \"wlc\"", "", "the scheduler `wlc`"),
        ("direct", "persistence = \"5m\"", "", "`persistence`"),
        ("direct", "slow_start = \"5s\"", "", "`slow_start`"),
        ("direct", "drain_timeout = \"5s\"", "", "`drain_timeout`"),
        (
            "direct",
            "quorum = 2\nhysteresis = 1",
            ", weight = 3",
            "`hysteresis`",
        ),
        ("direct", "ha_suspend = true", "", "`ha_suspend`"),
        ("direct", "", ", upper_threshold = 9", "`upper_threshold`"),
        (
            "direct",
            "check = { file = { path = \"/run/down\" } }",
            "",
            "a file or process check",
        ),
        (
            "direct",
            "check = { process = { name = \"nginx\" } }",
            "",
            "a file or process check",
        ),
    ] {
        let text = format!(
            "{ANYCAST_SERVICE}forwarding = \"{forwarding}\"\nserver = [{{ address = \"10.0.5.11:80\"{server} }}]\n{service}\n"
        );
        let errors = diagnostics(&[("cluster.toml", &text)]);
        assert!(
            errors.contains(&format!("an anycast service cannot use {option}: ")),
            "{text}{errors}"
        );
        assert_eq!(errors.lines().count(), 1, "{errors}");
        assert_eq!(
            diagnostics(&[("cluster.toml", &text.replace("anycast", "routed"))]),
            ""
        );
    }
}

#[test]
fn only_an_anycast_group_tracks_a_service_and_only_its_own() {
    let errors = |mode, tracked| {
        let text = format!(
            "[vip.web]\nmode = '{mode}'\naddresses = ['203.0.113.10']\n\
             track = [{{ service = '{tracked}' }}]\n\
             [service.own]\nlisten = '203.0.113.10:80'\nforwarding = 'direct'\n\
             [service.other]\nlisten = '203.0.113.11:80'\nforwarding = 'direct'\n"
        );
        diagnostics(&[("cluster.toml", &text)])
    };

    assert_eq!(errors("anycast", "own"), "");
    assert!(errors("anycast", "other").contains("not in this VIP group"));
    assert!(errors("anycast", "missing").contains("no such service"));
    assert!(errors("routed", "own").contains("needs mode = \"anycast\""));
}

#[test]
fn ipvs_sync_cannot_follow_an_anycast_group() {
    let text = format!(
        "{ANYCAST_SERVICE}forwarding = \"direct\"\nserver = [{{ address = \"10.0.5.11:80\" }}]\n"
    );
    let check = |vip| {
        diagnostics(&[(
            "cluster.toml",
            &format!("{text}[ipvs.sync]\ninterface = \"eth0\"\n{vip}"),
        )])
    };
    assert!(check("vip = \"web\"").contains("cannot follow the anycast group `web`"));
    assert_eq!(check(""), "");
}

#[test]
fn server_at_run_time_needs_a_unicast_address_and_the_port_of_the_service() {
    let config = load_cluster(&format!(
        "{WEB}[service.s]\nlisten = \"203.0.113.10:80\"\nforwarding = \"direct\"\n"
    ));
    let service = &config.services["s"];
    let forwarding = service.server_defaults.as_ref().unwrap().forwarding;

    for (address, expected) in [
        ("10.0.5.11:80", Ok(())),
        ("255.255.255.255:80", Err(UnusableServer::NotUnicast)),
        ("224.0.0.1:80", Err(UnusableServer::NotUnicast)),
        ("0.0.0.0:80", Err(UnusableServer::NotUnicast)),
        ("[2001:db8::1]:80", Err(UnusableServer::OtherFamily)),
        ("10.0.5.11:8080", Err(UnusableServer::OtherPort(80))),
    ] {
        let result = service.check_server(address.parse().unwrap(), forwarding);
        assert_eq!(result, expected, "{address}");
    }
}
