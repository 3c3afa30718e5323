//! Virtual and real servers, and their checks.

use super::*;
use hamesh_model::ipvs::Forwarding;

const VIRTUAL_SERVER: &str = "virtual_server 10.0.0.100 443 {
    delay_loop 6
    lvs_sched wrr
    lvs_method DR
    persistence_timeout 50
    protocol TCP
    quorum 2
    hysteresis 1
    sorry_server 10.0.5.9 443
    sorry_server_inhibit
    omega
    ha_suspend
    virtualhost www.example.org
    real_server 10.0.5.11 443 {
        weight 3
        inhibit_on_failure
        uthreshold 1000
        HTTP_GET {
            url { path /healthz
                status_code 200 204 300-302 }
            connect_timeout 3
            retry 2
        }
    }
    real_server 10.0.5.12 443 {
        lvs_method TUN type gue port 5555 csum
        TCP_CHECK { connect_timeout 1
            delay_before_retry 0.5 }
    }
    real_server 10.0.5.13 443 { weight 0 }
}
";

#[test]
fn virtual_server_becomes_a_service_of_the_instance_with_its_address() {
    use hamesh_model::ipvs::{Checksum, Forwarding, Protocol, Tunnel};
    let config = load_conf(&format!("{VIRTUAL_SERVER}{INSTANCE}}}\n"));
    assert_eq!(
        config.services.keys().collect::<Vec<_>>(),
        ["10.0.0.100:443/tcp"]
    );
    let service = &config.services["10.0.0.100:443/tcp"];
    assert_eq!(
        (service.vip.as_deref(), service.protocol, service.scheduler),
        (Some("VI_1"), Protocol::Tcp, "wrr")
    );
    assert_eq!(
        (service.quorum, service.hysteresis, service.persistence),
        (2, 1, Some(Duration::from_secs(50)))
    );
    assert_eq!(
        service.sorry_server,
        Some((([10, 0, 5, 9], 443).into(), Forwarding::Direct))
    );
    assert!(service.sorry_server_inhibit && service.omega && service.ha_suspend);
    let [first, second, third] = service.servers.as_slice() else {
        panic!("{service:?}")
    };
    assert_eq!(
        (
            first.weight,
            first.inhibit_on_failure,
            first.upper_threshold
        ),
        (3, true, 1000)
    );
    assert_eq!(first.forwarding, Forwarding::Direct);
    let method = CheckMethod::Http(HttpCheck {
        path: "/healthz".to_owned(),
        host: Some("www.example.org".to_owned()),
        version: HttpVersion::Http10,
        status: vec![200..=200, 204..=204, 300..=302],
        digest: None,
        regex: None,
        no_regex: None,
        tls: None,
    });
    // The connection and the response have 3 s each.
    let (interval, retry_interval, timeout) = (
        Duration::from_secs(6),
        Duration::from_secs(3),
        Duration::from_secs(6),
    );
    let (connect, warmup) = (ConnectOptions::default(), interval);
    let with_timeout = ConnectOptions {
        timeout: Some(Duration::from_secs(3)),
        ..ConnectOptions::default()
    };
    let check = Check {
        method,
        connect: with_timeout,
        interval,
        retry_interval,
        timeout,
        warmup,
        fall: 3,
        rise: 1,
        timers: TimerRules::Keepalived,
        slow: None,
        loss: None,
    };
    assert_eq!(*first.checks, [check]);
    let tunnel = Forwarding::Tunnel(Tunnel::Gue {
        port: 5555,
        checksum: Checksum::Full,
    });
    assert_eq!((second.weight, second.forwarding), (1, tunnel));
    let (retry_interval, timeout) = (Duration::from_millis(500), Duration::from_secs(1));
    let check = Check {
        method: CheckMethod::Tcp,
        connect,
        interval,
        retry_interval,
        timeout,
        warmup,
        fall: 2,
        rise: 1,
        timers: TimerRules::Keepalived,
        slow: None,
        loss: None,
    };
    assert_eq!(*second.checks, [check]);
    assert_eq!(
        (third.weight, third.checks.len()),
        (0, 0),
        "not checked, as in keepalived"
    );
    assert_eq!(config.warnings, []);
}

#[test]
fn check_timeout_may_exceed_the_interval() {
    let servers = "virtual_server 10.0.0.100 80 {
    delay_loop 2
    protocol TCP
    real_server 10.0.5.11 80 { TCP_CHECK { connect_timeout 9 } }
    real_server 10.0.5.12 80 { MISC_CHECK { misc_path /bin/true
        misc_timeout 30 } }
    real_server 10.0.5.13 80 { MISC_CHECK { misc_path /bin/true } }
    real_server 10.0.5.14 80 { SSL_GET { url { path / } } }
}
";
    let config = load_conf(&format!("{servers}{INSTANCE}}}\n"));
    let servers = &config.services["10.0.0.100:80/tcp"].servers;
    let times = servers.iter().map(|server| {
        let check = &server.checks[0];
        (
            check.interval.as_secs(),
            check.timeout.as_secs(),
            check.connect.timeout.map(|connect| connect.as_secs()),
        )
    });
    assert_eq!(
        times.collect::<Vec<_>>(),
        [(2, 9, None), (2, 30, None), (2, 2, None), (2, 15, Some(5))]
    );
}

#[test]
fn dns_and_smtp_checks_have_keepalived_defaults() {
    let servers = "virtual_server 10.0.0.100 53 {
    delay_loop 6
    protocol UDP
    real_server 10.0.5.11 53 { DNS_CHECK { type A
        name example.org } }
    real_server 10.0.5.12 53 { SMTP_CHECK { helo_name lb.example.org
        connect_timeout 2 } }
}
";
    let config = load_conf(&format!("{servers}{INSTANCE}}}\n"));
    let servers = &config.services["10.0.0.100:53/udp"].servers;
    let interval = Duration::from_secs(6);
    let dns = CheckMethod::Dns {
        name: "example.org".to_owned(),
        record: DnsRecordType::A,
    };
    let timeout = Duration::from_secs(5);
    let (connect, warmup) = (ConnectOptions::default(), interval);
    let check = Check {
        method: dns,
        connect: connect.clone(),
        interval,
        retry_interval: interval,
        timeout,
        warmup,
        fall: 4,
        rise: 1,
        timers: TimerRules::Keepalived,
        slow: None,
        loss: None,
    };
    assert_eq!(*servers[0].checks, [check]);
    let smtp = CheckMethod::Smtp {
        helo: "lb.example.org".to_owned(),
    };
    // The connection, the greeting and two replies have 2 s each.
    let (retry_interval, timeout) = (Duration::from_secs(1), Duration::from_secs(8));
    let connect = ConnectOptions {
        timeout: Some(Duration::from_secs(2)),
        ..connect
    };
    assert_eq!(
        *servers[1].checks,
        [Check {
            method: smtp,
            connect,
            interval,
            retry_interval,
            timeout,
            warmup,
            fall: 2,
            rise: 1,
            timers: TimerRules::Keepalived,
            slow: None,
            loss: None
        }]
    );
}

#[test]
fn virtual_server_is_standalone_unless_one_instance_has_all_its_traffic() {
    let vip_of = |before: &str, target: &str| {
        let config = load_conf(&format!(
            "{before}virtual_server {target} {{\n protocol TCP\n real_server 10.0.5.11 80 {{\n }}\n}}\n"
        ));
        config.services.into_values().next().unwrap().vip
    };
    let one = format!("{INSTANCE}}}\n");
    let other = INSTANCE
        .replace("VI_1", "VI_2")
        .replace("virtual_router_id 51", "virtual_router_id 52");
    let two = format!("{one}{}}}\n", other.replace("10.0.0.100", "10.0.0.110"));
    let synced = format!("{two}vrrp_sync_group all {{\n group {{\n VI_1\n VI_2\n }}\n}}\n");
    let spanning =
        format!("{two}virtual_server_group both {{\n 10.0.0.100 80\n 10.0.0.110 80\n}}\n");
    for (before, target, expected) in [
        ("", "10.0.0.101 80", None),
        ("", "fwmark 7", None),
        (&one, "10.0.0.101 80", None),
        (&one, "fwmark 7", Some("VI_1")),
        (&two, "10.0.0.110 80", Some("VI_2")),
        (&two, "fwmark 7", None),
        (&synced, "fwmark 7", Some("VI_1")),
        (&spanning, "group both", None),
    ] {
        assert_eq!(
            vip_of(before, target).as_deref(),
            expected,
            "{before}{target}"
        );
    }
}

#[test]
fn invalid_virtual_servers_are_reported() {
    let errors_with_instance = |text: &str| errors(&format!("{INSTANCE}}}\n{text}"));
    assert_eq!(
        errors_with_instance(
            "virtual_server group x {\n}\nvirtual_server_group y {\n 10.0.0.9-3 80\n 10.0.0.9/29 80\n}\n"
        ),
        "k.conf:8:22: warning: `virtual_server_group x` is not defined; the block is ignored, as in keepalived\n\
         k.conf:10:22: warning: `virtual_server_group y` is empty; the block is ignored, as in keepalived\n\
         k.conf:11:2: warning: invalid address range `10.0.0.9-3`; the line is ignored / use the form 10.0.0.3-10 or 10.0.0.8/29\n\
         k.conf:12:2: warning: invalid address range `10.0.0.9/29`; the line is ignored / use the form 10.0.0.3-10 or 10.0.0.8/29\n"
    );
    assert_eq!(
        errors_with_instance(
            "virtual_server 10.0.0.100 80 {
 lb_algo wrrr
 lb_kind TUN type gue
 protokol TCP
 rs_init_notifies
 protocol TCP
 real_server 10.0.5.11 80 {
  weight -1
  SSL_GET { url { path / } }
  TCP_CHECK { connect_porc 81 }
 }
 real_server 10.0.5.11 80 {
  HTTP_GET { url { path /
   status_code 99 } }
 }
}
"
        ),
        "k.conf:9:10: warning: `lb_algo` must be one of rr, wrr, lc, wlc, lblc, lblcr, dh, sh, mh, sed, nq, fo, ovf, twos; wlc is used, as in keepalived / did you mean `wrr`?\n\
         k.conf:10:10: warning: expected `TUN [type ipip|gue port N|gre] [nocsum|csum|remcsum]`; ipip is used, as in keepalived\n\
         k.conf:11:2: warning: unknown keyword `protokol`; the line is ignored / did you mean `protocol`?\n\
         k.conf:12:2: warning: `rs_init_notifies` has no effect / use `alpha`, which runs `notify_up` after a server's first successful check\n\
         k.conf:15:10: warning: `weight` must be between 0 and 2147483647; the line is ignored\n\
         k.conf:17:15: warning: unknown keyword `connect_porc`; the line is ignored / did you mean `connect_port`?\n\
         k.conf:19:14: warning: server `10.0.5.11:80` is listed twice; the first is used, as in keepalived\n\
         k.conf:21:16: warning: `99` is not an HTTP status code or range; the word is ignored / for example 200 or 200-299\n"
    );
}

#[test]
fn virtual_server_has_keepalived_defaults() {
    let config = load_conf(&format!(
        "{INSTANCE}}}\nvirtual_server 10.0.0.100 53 {{\n persistence_timeout\n real_server 10.1.0.1 {{ }}\n}}\n"
    ));
    let service = &config.services["10.0.0.100:53/udp"];
    assert_eq!(
        (service.scheduler, service.persistence),
        ("wlc", Some(Duration::from_mins(6)))
    );
    let warnings: Vec<&str> = config
        .warnings
        .iter()
        .map(|warning| warning.message.as_str())
        .collect();
    assert_eq!(
        warnings,
        ["without `protocol` this is a UDP service, as in keepalived"]
    );
}

#[test]
fn zero_is_ignored_in_virtual_server_and_checker_options_override() {
    let text = format!(
        "{INSTANCE}}}\nvirtual_server 10.0.0.100 80 {{\n protocol TCP\n weight 0\n retry 0\n alpha\n\
         real_server 10.0.0.11 80 {{\n TCP_CHECK {{\n alpha no\n }}\n }}\n\
         real_server 10.0.0.12 80 {{\n HTTP_GET {{\n retry 0\n url {{\n path /\n regex \"a|b\"\n regex_min_offset 10\n }}\n }}\n }}\n}}\n"
    );
    let config = load_conf(&text);
    let servers = &config.services["10.0.0.100:80/tcp"].servers;
    assert_eq!([servers[0].weight, servers[1].weight], [1, 1]);
    assert_eq!([servers[0].alpha, servers[1].alpha], [false, true]);
    assert_eq!(
        [servers[0].checks[0].fall, servers[1].checks[0].fall],
        [2, 1]
    );
    let CheckMethod::Http(http) = &servers[1].checks[0].method else {
        panic!()
    };
    assert!(format!("{http:?}").contains("(?:a|b)"), "{http:?}");
    let ignored_zeros = config
        .warnings
        .iter()
        .filter(|warning| warning.message.contains("0` is ignored in this block"))
        .count();
    assert_eq!(ignored_zeros, 2);
}

#[test]
fn ipv6_vip_is_no_source_address_if_the_real_servers_have_it() {
    let preferred = |option: &str, method: &str| {
        let config = load_conf(&format!(
            "vrrp_instance web {{\ninterface eth0\nvirtual_router_id 1\n\
             virtual_ipaddress {{\nfd00::1/64 {option}\n}}\n}}\n\
             virtual_server fd00::1 80 {{\nprotocol TCP\nlb_kind {method}\n\
             real_server fd00::2 80 {{\nweight 1\n}}\n}}\n"
        ));
        config.instances["web"].addresses[0]
            .options
            .attributes
            .preferred
    };

    assert_eq!(preferred("", "NAT"), Some(true));
    assert_eq!(preferred("", "DR"), None);
    assert_eq!(preferred("", "TUN"), None);
    assert_eq!(preferred("preferred_lft forever", "DR"), Some(true));
}

#[test]
fn persistence_that_the_kernel_cannot_synchronise_is_reported() {
    for (method, port, is_reported) in [("NAT", 80, true), ("NAT", 0, false), ("DR", 80, false)] {
        let config = load_conf(&format!(
            "global_defs {{\nlvs_sync_daemon eth0\n}}\n\
             virtual_server fwmark 7 {{\nlb_kind {method}\npersistence_timeout 60\n\
             real_server 10.0.0.2 {port} {{\nweight 1\n}}\n}}\n"
        ));

        let mut warnings = config.warnings.iter();
        let is_found = warnings.any(|it| it.message.contains("persistent clients"));
        assert_eq!(is_found, is_reported, "{:?}", config.warnings);
    }
}

#[test]
fn server_of_a_mark_has_its_port_only_in_checks() {
    let config = load_conf(
        "virtual_server fwmark 7 {\nlb_kind DR\nreal_server 10.0.0.2 80 {\nTCP_CHECK {\n}\n}\n}\n",
    );

    let server = &config.services["fwmark 7"].servers[0];
    assert_eq!(server.address.port(), 0);
    assert_eq!(server.checks[0].connect.port, Some(80));
}

#[test]
fn server_uses_the_method_before_it_or_else_the_last() {
    let server = |host| format!("real_server 10.0.0.{host} 80 {{\nweight 1\n}}\n");
    let config = load_conf(&format!(
        "virtual_server 10.0.1.1 80 {{\nprotocol TCP\n{}lb_kind NAT\n{}lb_kind DR\n{}}}\n",
        server(1),
        server(2),
        server(3)
    ));

    let servers = &config.services["10.0.1.1:80/tcp"].servers;
    let methods: Vec<_> = servers.iter().map(|server| server.forwarding).collect();
    assert_eq!(
        methods,
        [Forwarding::Direct, Forwarding::Nat, Forwarding::Direct]
    );
}
