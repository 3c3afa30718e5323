//! Timers, gratuitous ARP, unicast and authentication.

use super::*;

fn timing(instance: &str, globals: &str) -> (hamesh_vrrp::timing::Timing, Vec<String>) {
    let config = load_conf(&format!(
        "global_defs {{\n{globals}\n}}\n{INSTANCE}{instance}\n}}\n"
    ));
    (
        config.instances["VI_1"].timing,
        config.warnings.iter().map(|w| w.message.clone()).collect(),
    )
}

#[test]
fn timers_and_garp_settings_match_keepalived() {
    use hamesh_vrrp::timing::{Garp, Timing};
    let second = Duration::from_secs(1);
    assert_eq!(timing("", ""), (Timing::default(), vec![]));
    let all_options = "garp_master_delay 7\ngarp_master_repeat 2\ngarp_master_refresh 30\ngarp_master_refresh_repeat 3\n\
         garp_lower_prio_delay 8\ngarp_lower_prio_repeat 0\ndown_timer_adverts 5\nlower_prio_no_advert\n\
         higher_prio_send_advert no\npreempt_delay 2.5";
    let expected = Timing {
        down_timer_adverts: 5,
        startup_delay: Duration::ZERO,
        delay_after_boot: Duration::ZERO,
        preempt_delay: second * 5 / 2,
        higher_prio_send_advert: false,
        lower_prio_no_advert: true,
        garp: Garp {
            repeat: 2,
            delay: 7 * second,
            refresh: 30 * second,
            refresh_repeat: 3,
            lower_prio_repeat: 0,
            lower_prio_delay: 8 * second,
            interval: Duration::ZERO,
        },
    };
    assert_eq!(timing(all_options, ""), (expected, vec![]));
    let globals = "vrrp_garp_master_delay 1\nvrrp_garp_interval 0.001\nvrrp_gna_interval 1\nvrrp_startup_delay 10\nvrrp_delay_after_boot 90\n\
         vrrp_down_timer_adverts 4\nvrrp_lower_prio_no_advert true";
    let (global, _) = timing("garp_master_repeat 0\nlower_prio_no_advert off", globals);
    assert_eq!(
        (global.startup_delay, global.down_timer_adverts),
        (10 * second, 4)
    );
    assert_eq!(global.delay_after_boot, 90 * second);
    assert!(
        !global.lower_prio_no_advert,
        "the instance overrides `global_defs`"
    );
    // The `lower_prio` settings follow the global `master` settings, not those of the instance.
    let garp = Garp {
        repeat: 1,
        delay: second,
        lower_prio_delay: second,
        ..Garp::default()
    };
    assert_eq!(
        global.garp,
        Garp {
            interval: Duration::from_millis(1),
            ..garp
        }
    );
    let (minimal, _) = timing("", "vrrp_min_garp");
    assert_eq!(
        (
            minimal.garp.repeat,
            minimal.garp.delay,
            minimal.garp.lower_prio_repeat
        ),
        (1, Duration::ZERO, 1)
    );
    assert!(minimal.garp.refresh.is_zero());
    let refresh = |instance: &str, globals: &str| timing(instance, globals).0.garp.refresh;
    let secondary = "virtual_ipaddress_excluded {\n10.1.0.1/24 dev eth1\n}\n";
    assert_eq!(
        refresh("", "vrrp_garp_extra_if all 10"),
        Garp::default().refresh,
        "no secondary interface"
    );
    assert_eq!(refresh(secondary, "vrrp_garp_extra_if all 10"), 10 * second);
    assert_eq!(
        refresh(
            &format!("{secondary}garp_extra_if 0"),
            "vrrp_garp_extra_if 10\nvrrp_min_garp"
        ),
        Duration::ZERO
    );
    let (many, warnings) = timing("garp_master_repeat 300", "");
    assert_eq!(
        (many.garp.repeat, warnings.as_slice()),
        (
            255,
            &["`garp_master_repeat` is reduced to the maximum of 255".to_owned()][..]
        )
    );
    for (with, reason) in [
        ("nopreempt", "`nopreempt`"),
        ("state MASTER", "`state MASTER`"),
        ("priority 255", "priority 255"),
    ] {
        let (without, warnings) = timing(&format!("preempt_delay 3\n{with}"), "");
        assert!(without.preempt_delay.is_zero());
        assert_eq!(
            warnings,
            [format!(
                "`preempt_delay` has no effect with {reason}, as in keepalived"
            )]
        );
    }
    assert!(!load_instance("nopreempt\npreempt").0.nopreempt);
}

#[test]
fn invalid_timers_and_garp_settings_are_reported() {
    for (line, expected) in [
        ("preempt_delay 1001", "`preempt_delay` is longer than 1000s"),
        (
            "preempt_delay soon",
            "`preempt_delay` must be a number of seconds",
        ),
        (
            "down_timer_adverts 101",
            "`down_timer_adverts` must be between 0 and 100",
        ),
        (
            "lower_prio_no_advert maybe",
            "`lower_prio_no_advert` must be true or false",
        ),
        ("garp_master_repeat 5 {\n}", "unexpected `{`"),
        ("garp_master_repeat x", "`x` is not a whole number"),
        (
            "garp_master_repeet 5",
            "unknown keyword `garp_master_repeet`; the line is ignored / did you mean `garp_master_repeat`?",
        ),
    ] {
        let report = errors(&format!("{INSTANCE}{line}\n}}\n"));
        assert!(report.contains(expected), "{line}: {report}");
    }
}

#[test]
fn unicast_and_source_settings_match_keepalived() {
    use hamesh_vrrp::unicast::{Peer, Unicast};
    let ip = |last| IpAddr::from([10, 0, 0, last]);
    let (parsed, warnings) =
        load_instance("unicast_src_ip 10.0.0.1\nunicast_peer {\n10.0.0.2\n10.0.0.3\n}");
    let peers = vec![Peer::from(ip(2)), Peer::from(ip(3))];
    let unicast = Unicast {
        peers,
        check_source: false,
        ttl: 255,
    };
    assert_eq!(
        (parsed.source, parsed.unicast, warnings),
        (Some(ip(1)), Some(unicast.clone()), vec![])
    );
    assert!(
        !parsed.track_src_ip
            && load_instance("mcast_src_ip 10.0.0.9\ntrack_src_ip")
                .0
                .track_src_ip
    );
    let (bounded, _) = load_instance(
        "unicast_ttl 64\nunicast_peer {\n10.0.0.2 min_ttl 250 max_ttl 254\n}\ntrack_src_ip",
    );
    let peers = vec![Peer {
        address: ip(2),
        min_ttl: 250,
        max_ttl: 254,
    }];
    assert_eq!(
        bounded.unicast,
        Some(Unicast {
            peers,
            check_source: true,
            ttl: 64
        }),
        "TTL bounds imply the check"
    );
    assert_eq!(bounded.source, None);
    let peer_block = "unicast_peer {\n10.0.0.2\n10.0.0.3\n}\n";
    assert!(
        load_instance(&format!("{peer_block}check_unicast_src"))
            .0
            .unicast
            .unwrap()
            .check_source
    );
    let globally = load_conf(&format!(
        "global_defs {{\nvrrp_check_unicast_src\n}}\n{INSTANCE}{peer_block}}}\n"
    ));
    assert_eq!(
        globally.instances["VI_1"].unicast,
        Some(Unicast {
            check_source: true,
            ..unicast
        })
    );
    assert_eq!(load_instance("mcast_src_ip 10.0.0.9").0.source, Some(ip(9)));
    let (without_peers, warnings) = load_instance("unicast_src_ip 10.0.0.1");
    assert_eq!(
        (without_peers.source, without_peers.unicast),
        (Some(ip(1)), None)
    );
    assert_eq!(
        warnings,
        ["without `unicast_peer`, advertisements are sent by multicast, as in keepalived"]
    );
    for (line, expected) in [
        ("unicast_peer", "`unicast_peer` has no `{`"),
        ("unicast_peer { lb2 }", "`lb2` is not an IP address"),
        (
            "unicast_peer { 10.0.0.2 min_ttl x }",
            "expected `min_ttl` or `max_ttl` and a number",
        ),
        (
            "unicast_peer { 10.0.0.2 min_tll 1 }",
            "expected `min_ttl` or `max_ttl` and a number",
        ),
        (
            "unicast_peer { fe80::1 }",
            "`fe80::1` has a different address family than the instance",
        ),
        (
            "unicast_peer { 10.0.0.100 }",
            "`10.0.0.100` is a VIP of this instance; the peer is ignored",
        ),
        ("unicast_src_ip x", "`x` is not an IP address"),
        ("unicast_fault_no_peer", "this node never becomes MASTER"),
        (
            "unicast_fault_no_peer\nunicast_src_ip 10.0.0.1",
            "this node never becomes MASTER",
        ),
    ] {
        let report = errors(&format!("{INSTANCE}{line}\n}}\n"));
        assert!(report.contains(expected), "{line}: {report}");
    }
}

#[test]
fn ah_uses_the_truncated_password_as_its_key() {
    let (parsed, warnings) =
        load_instance("authentication {\nauth_type AH\nauth_pass averylongpassword\n}");
    assert_eq!(parsed.auth, Auth::Ah(Password::truncated("averylon")));
    assert_eq!(
        warnings,
        ["only the first 8 bytes of `auth_pass` are used, as in keepalived"]
    );
}

#[test]
fn auth_hmac_is_parsed_and_validated() {
    let key = "0123456789abcdef0123456789abcdef";
    let one_key = format!("key 7 {key}\nactive_key 7");
    let hmac = |lines: &str| {
        let (instance, warnings) = load_instance(&format!("version 3\nauth_hmac {{\n{lines}\n}}"));
        assert_eq!(warnings, Vec::<String>::new());
        instance.hmac.unwrap()
    };
    let plain = hmac(&one_key);
    assert_eq!(
        (plain.active, plain.mode, plain.window),
        (7, Mode::Enforce, Some(Duration::from_secs(5)))
    );
    assert_eq!(plain.keys[&7].0, key.as_bytes());
    let all = hmac(&format!(
        "key 1 hex:{}\n{one_key}\nmode receive-only\nanti_replay monotonic",
        "00ff".repeat(16)
    ));
    assert_eq!(
        (all.keys.len(), &all.keys[&1].0[..2], all.mode, all.window),
        (2, &[0, 0xff][..], Mode::ReceiveOnly, None)
    );
    assert_eq!(
        hmac(&format!("{one_key}\ntime_window 300")).window,
        Some(Duration::from_mins(5))
    );
    let (both, warnings) = load_instance(&format!(
        "authentication {{\nauth_type PASS\nauth_pass x\n}}\nauth_hmac {{\n{one_key}\n}}"
    ));
    assert_eq!((both.auth, both.hmac.is_some()), (Auth::None, true));
    assert_eq!(
        warnings,
        ["`authentication` has no effect with `auth_hmac`, as in keepalived"]
    );
    for (lines, expected) in [
        ("active_key 7".to_owned(), "the active key 7 is not defined"),
        (format!("key 7 {key}"), "`auth_hmac` needs `active_key`"),
        (
            format!("key 0 {key}"),
            "the key ID must be between 1 and 255",
        ),
        (format!("{one_key}\nkey 7 {key}"), "duplicate key ID 7"),
        (
            "key 7 short".to_owned(),
            "the key has 5 bytes: 32 to 64 are needed",
        ),
        (
            "key 7 file:/no/such/key".to_owned(),
            "cannot read the key: No such file",
        ),
        ("key 7".to_owned(), "expected `key ID VALUE`"),
        (
            format!("{one_key}\ntime_window 301"),
            "`time_window` must be between 1 and 300",
        ),
        (
            format!("{one_key}\nanti_replay never"),
            "`anti_replay` must be one of time, monotonic",
        ),
        (
            format!("{one_key}\nmode strict"),
            "`mode` must be one of enforce, permissive, receive-only",
        ),
        (
            format!("{one_key}\nkeys 1"),
            "unknown keyword `***` / did you mean `key`?",
        ),
    ] {
        let report = errors(&format!("{INSTANCE}auth_hmac {{\n{lines}\n}}\n}}\n"));
        assert!(report.contains(expected), "{lines}: {report}");
    }
}
