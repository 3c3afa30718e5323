//! BFD sessions, in both formats.

use super::*;

const SERVICE: &str = "[service.web]\nvip = \"web\"\nlisten = \"203.0.113.10:80\"\nforwarding = \"nat\"\nserver = [{ address = \"10.0.5.11:80\" }]\n";

#[test]
fn toml_session_is_parsed_with_defaults() {
    let text = format!(
        "{WEB}track = [{{ bfd = \"up\", weight = -20 }}]\n[bfd.up]\nneighbour = \"10.0.0.254\"\nsource = {{ lb1 = \"10.0.0.11\", lb2 = \"10.0.0.12\" }}\n\
         [bfd.far]\nneighbour = \"2001:db8::1\"\nmultihop = true\nmin_tx = \"50ms\"\nmultiplier = 5\n{SERVICE}check = {{ bfd = \"far\" }}\n"
    );
    let config = load_cluster(&text);
    let interval = Duration::from_millis(300);
    let up = BfdConfig {
        neighbour: [10, 0, 0, 254].into(),
        interface: None,
        source: Some([10, 0, 0, 11].into()),
        min_tx: interval,
        min_rx: interval,
        idle_tx: Duration::from_secs(1),
        multiplier: 3,
        passive: false,
        ttl: 255,
        max_hops: 0,
        multihop: false,
    };
    assert_eq!(config.bfd["up"], up);
    let far = BfdConfig {
        neighbour: "2001:db8::1".parse().unwrap(),
        source: None,
        min_tx: Duration::from_millis(50),
        multiplier: 5,
        max_hops: 255,
        multihop: true,
        ..up
    };
    assert_eq!(config.bfd["far"], far);
    assert_eq!(
        config.instances["web"].track,
        [Track {
            target: TrackTarget::Bfd("up".to_owned()),
            weight: -20,
            reverse: false,
            is_role: false,
        }]
    );
    let check = &config.services["web"].servers[0].checks[0];
    assert_eq!(
        (&check.method, check.fall, check.rise),
        (&CheckMethod::Bfd("far".to_owned()), 1, 1)
    );
}

#[test]
fn link_local_neighbour_keeps_its_interface() {
    let text = format!(
        "{WEB}[bfd.up]\nneighbour = \"fe80::1%eth1\"\n[bfd.there]\nneighbour = \"fe80::1%eth2\"\n"
    );
    let config = load_cluster(&text);
    let neighbour = |name: &str| {
        (
            config.bfd[name].neighbour.to_string(),
            config.bfd[name].interface.clone(),
        )
    };
    assert_eq!(
        neighbour("up"),
        ("fe80::1".to_owned(), Some("eth1".to_owned()))
    );
    assert_eq!(
        neighbour("there"),
        ("fe80::1".to_owned(), Some("eth2".to_owned()))
    );
}

#[test]
fn invalid_toml_session_is_rejected() {
    let session = "[bfd.up]\nneighbour = \"10.0.0.254\"\n";
    let cases = [
        ("[bfd.up]\n".to_owned(), "`bfd.up` needs `neighbour`"),
        (
            format!("{session}min_tx = \"900\"\n"),
            "`bfd.up.min_tx` is not a duration",
        ),
        (
            format!("{session}min_tx = \"900us\"\n"),
            "`min_tx` must be between 1ms and 4294s",
        ),
        (
            format!("{session}min_rx = \"0.5ms\"\n"),
            "`min_rx` must be between 1ms and 4294s",
        ),
        (
            format!("{session}idle_tx = \"999ms\"\n"),
            "`idle_tx` must be between 1s and 4294s",
        ),
        (
            format!("{session}multiplier = 0\n"),
            "`bfd.up.multiplier` must be between 1 and 255",
        ),
        (
            format!("{session}ttl = 0\n"),
            "`bfd.up.ttl` must be between 1 and 255",
        ),
        (
            format!("{session}ttl = 9\nmax_hops = 10\n"),
            "`max_hops` exceeds `ttl`",
        ),
        (
            format!("{session}source = \"2001:db8::9\"\n"),
            "the source and the neighbour have different address families",
        ),
        (
            format!("{session}[bfd.twin]\nneighbour = \"10.0.0.254\"\n"),
            "`twin`: `up` has the same endpoints",
        ),
        (
            format!("{session}echo = true\n"),
            "unknown key `bfd.up.echo`",
        ),
        (
            "[bfd.up]\nneighbour = \"fe80::1\"\n".to_owned(),
            "needs an interface, as in `fe80::1%eth0`",
        ),
        (
            "[bfd.up]\nneighbour = \"10.0.0.1%eth0\"\n".to_owned(),
            "remove `%eth0`",
        ),
        (
            "[bfd.up]\nneighbour = \"fe80::1%\"\n".to_owned(),
            "invalid interface name ``",
        ),
        (
            "[bfd.up]\nneighbour = \"fe80::1%eth0\"\nmultihop = true\n".to_owned(),
            "`multihop` cannot be used with a link-local neighbour",
        ),
        (
            "[bfd.up]\nneighbour = \"2001:db8::1\"\nsource = \"fe80::2\"\n".to_owned(),
            "a link-local source needs a link-local neighbour",
        ),
        (
            format!("{session}{SERVICE}check = {{ bfd = \"pu\" }}\n"),
            "there is no section [bfd.pu] / did you mean `up`?",
        ),
    ];
    for (text, expected) in cases {
        let output = diagnostics(&[("cluster.toml", &format!("{WEB}{text}"))]);
        assert!(output.contains(expected), "{text}: {output}");
    }
    let output = diagnostics(&[(
        "cluster.toml",
        &format!("{WEB}track = [{{ bfd = \"x\" }}]\n"),
    )]);
    assert!(output.contains("there is no section [bfd.x]"), "{output}");
}

const INSTANCE: &str =
    "vrrp_instance v {\ninterface eth0\nvirtual_router_id 1\nvirtual_ipaddress {\n10.0.0.1/24\n}\n";
const SERVER: &str = "virtual_server 10.0.0.1 80 {\nprotocol TCP\nreal_server 10.1.0.1 80 {\n";

#[test]
fn keepalived_session_has_keepalived_defaults() {
    let text = format!(
        "bfd_instance six {{\nneighbor_ip 2001:db8::1\n}}\nbfd_instance four {{\nneighbour_ip 10.0.0.254\nmin_rx 3.312\nweight 7 reverse\n}}\n\
         {INSTANCE}track_bfd {{\nfour\nsix\n}}\n}}\n{SERVER}BFD_CHECK {{\nname six\n}}\n}}\n}}\n"
    );
    let node =
        "[node]\nname = \"lb1\"\nlisten = \"10.9.9.9:7112\"\nkeepalived_config = \"k.conf\"\n";
    let config = load_files(&[("hamesh.toml", node), ("k.conf", &text)]);
    let interval = Duration::from_millis(10);
    let four = BfdConfig {
        neighbour: [10, 0, 0, 254].into(),
        interface: None,
        source: None,
        min_tx: interval,
        min_rx: Duration::from_micros(3312),
        idle_tx: Duration::from_secs(1),
        multiplier: 5,
        passive: false,
        ttl: 255,
        max_hops: 0,
        multihop: false,
    };
    assert_eq!(config.bfd["four"], four);
    let six = BfdConfig {
        neighbour: "2001:db8::1".parse().unwrap(),
        min_rx: interval,
        ttl: 64,
        ..four
    };
    assert_eq!(config.bfd["six"], six);
    let track = |name: &str, weight, reverse| Track {
        target: TrackTarget::Bfd(name.to_owned()),
        weight,
        reverse,
        is_role: false,
    };
    assert_eq!(
        config.instances["v"].track,
        [track("four", 7, true), track("six", 0, false)]
    );
    let check = &config.services["10.0.0.1:80/tcp"].servers[0].checks[0];
    assert_eq!(
        (&check.method, check.fall, check.rise),
        (&CheckMethod::Bfd("six".to_owned()), 1, 1)
    );
}

#[test]
fn invalid_keepalived_session_is_reported() {
    let with = |lines: &str| format!("bfd_instance b {{\nneighbor_ip 10.0.0.9\n{lines}\n}}\n");
    let cases = [
        (
            "bfd_instance b {\nmin_rx 10\n}\n".to_owned(),
            "k.conf:1:14: warning: `bfd_instance b` needs `neighbor_ip`",
        ),
        (
            with("min_rx 0.9"),
            "k.conf:3:8: warning: `min_rx` must be between 1ms and 4294s",
        ),
        (
            with("idle_tx 900"),
            "k.conf:3:9: warning: `idle_tx` must be between 1s and 4294s",
        ),
        (
            with("min_tx ten"),
            "k.conf:3:8: warning: `min_tx` must be a number of milliseconds",
        ),
        (
            with("multiplier 256"),
            "k.conf:3:12: warning: `multiplier` must be between 1 and 255",
        ),
        (
            with("max_hops 256"),
            "k.conf:3:10: warning: `max_hops` must be between -1 and 255",
        ),
        (
            with("weight 255"),
            "k.conf:3:8: warning: `weight` must be between -254 and 254",
        ),
        (
            with("minrx 10"),
            "k.conf:3:1: warning: unknown keyword `minrx`; the line is ignored / did you mean `min_rx`?",
        ),
        (
            with("") + INSTANCE + "track_bfd {\nc\n}\n}\n",
            "`bfd_instance c` is not defined",
        ),
        (
            with("checker") + INSTANCE + "track_bfd {\nb\n}\n}\n",
            "`bfd_instance b` is for checkers only",
        ),
        (
            with("vrrp") + INSTANCE + "}\n" + SERVER + "BFD_CHECK {\nname b\n}\n}\n}\n",
            "`bfd_instance b` is for VRRP only",
        ),
        (
            with("") + INSTANCE + "}\n" + SERVER + "BFD_CHECK {\nname bb\n}\n}\n}\n",
            "`bfd_instance bb` is not defined",
        ),
        (
            with("") + INSTANCE + "}\n" + SERVER + "BFD_CHECK {\nalpha\n}\n}\n}\n",
            "`BFD_CHECK` needs `name`",
        ),
    ];
    for (text, expected) in cases {
        let output = diagnostics(&[("k.conf", &text)]);
        assert!(output.contains(expected), "{text}: {output}");
    }
}
