//! Conversion from `keepalived.conf` to `cluster.toml`.

use super::*;
use crate::convert::document::read_changes;

/// Configurations that together use the supported keepalived features.
const EXAMPLES: &[&str] = &[
    // A minimal instance.
    "vrrp_instance VI_1 {\n state MASTER\n interface eth0\n virtual_router_id 51\n priority 100\n advert_int 1\n \
     virtual_ipaddress {\n 192.168.200.16\n 192.168.200.17/24\n }\n}\n",
    // A password, `nopreempt`, a sub-second interval, both families and the plain checksum.
    "global_defs {\n router_id x\n vrrp_version 3\n v3_checksum_as_v2\n}\n\
     vrrp_instance old.one { interface eth0\n version 2\n virtual_router_id 1\n advert_int 2\n nopreempt\n \
     authentication { auth_type PASS\n auth_pass secret\n }\n virtual_ipaddress { 10.0.0.1/24 } }\n\
     vrrp_instance new { interface eth0\n virtual_router_id 2\n advert_int 0.25\n priority 7\n virtual_ipaddress { 10.0.0.2/24 } }\n\
     vrrp_instance six { interface eth0\n virtual_router_id 2\n virtual_ipaddress { fe80::1/64\n 2001:db8::2/64 } }\n",
    // Real servers with weights, forwarding methods, and HTTP and TCP checks.
    "vrrp_instance v { interface eth0\n virtual_router_id 1\n virtual_ipaddress { 10.0.0.1/24 } }\n\
     virtual_server 10.0.0.1 80 {\n delay_loop 6\n lb_algo wrr\n lb_kind NAT\n protocol TCP\n persistence_timeout 50\n \
     quorum 3\n hysteresis 1\n virtualhost www\n sorry_server 10.1.0.9 80\n sorry_server_inhibit\n omega\n ha_suspend\n\
     real_server 10.1.0.1 80 {\n weight 3\n uthreshold 100\n lthreshold 50\n HTTP_GET {\n url { path /a\\b?c=d_e\n \
     status_code 200 301-302\n }\n connect_timeout 3\n retry 2\n delay_before_retry 1.5\n } }\n\
     real_server 10.1.0.2 8080 {\n inhibit_on_failure\n TCP_CHECK { connect_timeout 3 } }\n\
     real_server 10.1.0.3 80 {\n lvs_method DR\n }\n real_server 10.1.0.4 80 {\n lvs_method TUN type gue port 6080 remcsum\n }\n \
     real_server 10.1.0.5 80 {\n lvs_method TUN type gre csum\n } }\n",
    // UDP by default, tunnels, an IPv6 service, and a timeout longer than the interval.
    "vrrp_instance v { interface eth0\n virtual_router_id 1\n virtual_ipaddress { 10.0.0.1/24 } }\n\
     vrrp_instance w { interface eth0\n virtual_router_id 1\n virtual_ipaddress { 2001:db8::2/64 } }\n\
     virtual_server 10.0.0.1 53 {\n delay_loop 2\n lvs_method TUN\n real_server 10.1.0.1 53 { TCP_CHECK { } }\n \
     real_server 10.1.0.2 53 { DNS_CHECK {\n type A\n name x.org\n } }\n real_server 10.1.0.3 53 { SMTP_CHECK { } } }\n\
     virtual_server 2001:db8::2 443 {\n protocol TCP\n persistence_timeout\n inhibit_on_failure\n real_server 2001:db8:1::1 443 { } }\n",
    // Checkers with all their options.
    "global_defs { script_user root\n }\nSSL { ca /etc/x.pem\n }\nvrrp_track_file load { file /run/load\n weight -2\n init_file -3 overwrite\n }\n\
     vrrp_instance v { interface eth0\n virtual_router_id 1\n virtual_ipaddress { 10.0.0.1/24 } }\n\
     virtual_server 10.0.0.1 443 {\n protocol TCP\n delay_loop 5\n warmup 2\n real_server 10.1.0.1 443 {\n virtualhost www.x.org\n \
     SSL_GET {\n enable_sni\n http_protocol 1.1\n connect_ip 10.1.0.7\n connect_port 8443\n bindto 10.1.0.2\n bind_port 3000\n \
     bind_if eth1\n fwmark 7\n url { path /\n digest 0123456789abcdef0123456789ABCDEF\n status_code 200\n }\n \
     url { path /b\n virtualhost b.x.org\n regex \"is\\\\s+well\"\n regex_options caseless dotall\n regex_min_offset 3\n \
     regex_max_offset 40\n regex_no_match\n } }\n\
     MISC_CHECK {\n misc_path \"/bin/test -e '/run/a b'\"\n misc_timeout 2\n misc_dynamic\n user nobody\n }\n\
     PING_CHECK { retry 4\n }\n FILE_CHECK { track_file load\n }\n\
     UDP_CHECK {\n payload 00ff\n require_reply 0fXX\n min_reply_length 2\n max_reply_length 9\n }\n UDP_CHECK {\n require_reply\n } }\n\
     alpha\n quorum_up \"/bin/echo up\"\n quorum_down /bin/false\n lvs_sched mh\n mh-port\n flag-3\n persistence_timeout 9\n \
     persistence_granularity 255.255.255.0\n persistence_engine sip\n real_server 10.1.0.2 443 {\n notify_up \"/bin/echo a b\"\n \
     notify_down /bin/echo\n UDP_CHECK { }\n HTTP_GET { url { path /\n } }\n SMTP_CHECK { host { connect_port 2525\n }\n host { connect_ip 10.1.0.3\n } } } }\n",
    // Address ranges, firewall marks, port 0 and global IPVS settings.
    "global_defs {\n lvs_sync_daemon eth1 inst v id 9 maxlen 1400 port 8850 ttl 2 group 224.0.0.82\n \
     lvs_timeouts tcp 900 udp 30\n lvs_flush\n lvs_flush_on_stop VS\n }\n\
     vrrp_instance v { interface eth0\n virtual_router_id 1\n virtual_ipaddress { 10.0.0.3\n 10.0.0.4\n 10.0.0.5 } }\n\
     virtual_server_group all {\n 10.0.0.3-5 80\n 10.0.0.3 443\n 10.0.0.4/31 443\n }\n\
     virtual_server group all {\n protocol TCP\n real_server 10.1.0.1 80 { TCP_CHECK { } } }\n\
     virtual_server_group marks {\n fwmark 8\n fwmark 9 inet6\n fwmark 8 inet6\n 10.0.0.5 8080\n }\n\
     virtual_server group marks {\n protocol TCP\n lvs_method TUN\n real_server 10.1.0.1 { } }\n\
     virtual_server fwmark 11 {\n ip_family inet6\n lvs_method TUN\n real_server 10.1.0.1 { } }\n\
     virtual_server fwmark 7 {\n real_server 10.1.0.1 { TCP_CHECK { connect_port 22\n } } }\n\
     virtual_server 10.0.0.4 {\n protocol UDP\n real_server 10.1.0.1 { } }\n",
    // Tracked scripts and interfaces.
    "global_defs {\n script_user root\n enable_script_security\n}\n\
     vrrp_script chk {\n script \"/bin/test -e '/run/a b'\"\n interval 2\n timeout 1\n rise 3\n fall 2\n weight -20\n init_fail\n}\n\
     vrrp_script plain { script \"test -d /run\" }\n\
     vrrp_sync_group s { group { v\n w }\n track_script { plain } }\n\
     vrrp_instance w { interface eth0\n virtual_router_id 2\n track_script { plain }\n virtual_ipaddress { 10.0.0.2/24 } }\n\
     vrrp_instance v { interface eth0\n virtual_router_id 1\n track_interface { eth1 weight 5 }\n track_script { chk\n plain }\n \
     use_vmac\n vmac_xmit_base\n dont_track_primary\n virtual_ipaddress { 10.0.0.1/24 } }\n",
    // Notifications.
    "global_defs {\n router_id \"R 1\"\n notification_email {\n a@x.org\n b@x.org\n }\n notification_email_from k@x.org\n smtp_server ::1 2525\n \
     smtp_connect_timeout 5\n smtp_helo_name me\n no_email_faults\n smtp_alert\n vrrp_notify_fifo /run/f\n notify_fifo /run/g\n \
     script_user root\n startup_script \"/bin/echo a 'b c'\" nobody\n startup_script_timeout 7\n shutdown_script /bin/true\n vrrp_notify_fifo_script \"/bin/cat -x 'a b'\" nobody\n vrrp_notify_priority_changes on\n fifo_write_vrrp_states_on_reload\n}\n\
     vrrp_instance v { interface eth0\n virtual_router_id 1\n virtual_ipaddress { 10.0.0.1/24 }\n notify_master \"/bin/echo up 1 2\" nobody\n \
     notify_backup \"/bin/echo down\"\n notify_fault \"/bin/echo fault\"\n notify_stop \"/bin/echo stop\"\n notify_deleted \"/bin/echo gone\"\n notify_master_rx_lower_pri \"/bin/echo rx\"\n notify \"/bin/echo any x\"\n }\n\
     vrrp_instance w { interface eth0\n virtual_router_id 2\n virtual_ipaddress { 10.0.0.2/24 }\n smtp_alert off\n notify_priority_changes no\n }\n",
    // Timers and gratuitous ARP.
    "garp_group {\n garp_interval 0.02\n gna_interval 0.01\n interface eth0\n interfaces {\n eth1\n eth2\n }\n }\nglobal_defs {\n vrrp_garp_interval 0.0005\n vrrp_startup_delay 3\n vrrp_garp_master_refresh 0\n}\n\
     vrrp_instance v { interface eth0\n virtual_router_id 1\n preempt_delay 4.5\n down_timer_adverts 6\n lower_prio_no_advert\n \
     higher_prio_send_advert off\n garp_lower_prio_repeat 0\n virtual_ipaddress { 10.0.0.1/24 } }\n",
    // Unicast, AH and HMAC.
    "vrrp_instance v { interface eth0\n virtual_router_id 1\n unicast_src_ip 10.0.0.11\n unicast_ttl 9\n unicast_peer {\n 10.0.0.12\n \
     10.0.0.13 min_ttl 3 max_ttl 250\n }\n virtual_ipaddress { 10.0.0.1/24 } }\n\
     vrrp_instance old.one { interface eth0\n virtual_router_id 2\n mcast_src_ip 10.0.0.11\n mcast_dst_ip 224.0.0.77\n authentication { auth_type AH\n \
     auth_pass secret\n }\n virtual_ipaddress { 10.0.0.2/24 } }\n\
     vrrp_instance six { version 3\n interface eth0\n virtual_router_id 2\n virtual_ipaddress_excluded { 10.0.9.1/24 }\n unicast_peer { 2001:db8::12 }\n \
     auth_hmac { key 3 hex:000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f\n active_key 3\n mode permissive\n }\n virtual_ipaddress { 2001:db8::2/64 } }\n",
    // A sync group, and tracked files and processes.
    "vrrp_track_file busy { file /run/busy\n weight -254\n init_file\n }\n\
     vrrp_sync_group pair { group {\n a\n b\n }\n track_file { busy\n }\n notify_master \"/bin/echo up 1\" nobody\n }\n\
     vrrp_track_process cache { process varnishd -f \"/etc/a b\"\n param_match initial\n quorum 2\n quorum_max 9\n delay 1.5\n weight -7\n }\n\
     vrrp_instance b { interface eth0\n virtual_router_id 1\n track_process { cache\n }\n track_interface { eth5\n }\n virtual_ipaddress { 10.0.0.1/24 } }\n\
     vrrp_instance a { interface eth1\n virtual_router_id 1\n virtual_ipaddress { 10.1.0.1/24 } }\n",
    // BFD sessions for tracking and for checks.
    "bfd_instance up.1 { neighbour_ip 10.0.0.254\n source_ip 10.0.0.11\n min_rx 3.312\n min_tx 50\n idle_tx 1500\n multiplier 4\n passive\n \
     max_hops 2\n weight -30 reverse\n }\n\
     bfd_instance near { neighbor_ip fe80::1%eth4\n }\nbfd_instance six { neighbor_ip 2001:db8::1\n multihop\n max_hops -1\n }\nbfd_instance pool { neighbor_ip 10.1.0.1\n ttl 200\n checker\n }\n\
     vrrp_instance v { interface eth0\n virtual_router_id 1\n track_bfd { up.1\n six weight 9\n }\n virtual_ipaddress { 10.0.0.1/24 } }\n\
     virtual_server 10.0.0.1 80 {\n real_server 10.1.0.1 80 { BFD_CHECK { name pool\n alpha\n } }\n real_server 10.1.0.2 80 { BFD_CHECK { name six\n } } }\n",
    // Addresses with options, on other interfaces.
    "vrrp_instance v { interface eth0\n virtual_router_id 1\n virtual_ipaddress { 10.0.0.1/24 label eth0:1\n 10.1.0.1/24 brd + dev eth1 scope link }\n \
     virtual_ipaddress_excluded {\n 2001:db8::1/64 dev eth2 no_track preferred_lft 0 autojoin\n }\n }\n",
    // Separate virtual MACs and point-to-point addresses.
    "global_defs {\n vmac_addr_prefix vip\n }\nvrrp_instance v { interface eth0\n virtual_router_id 1\n use_vmac\n use_vmac_addr\n \
     virtual_ipaddress { 10.0.0.1/24\n 10.1.0.1/24 dev eth1 no_track }\n virtual_ipaddress_excluded {\n 2001:db8::1/64\n \
     10.2.0.1 peer 10.2.0.2 dev ppp0\n 10.3.0.1 peer 10.3.0.2/24 dev ppp1\n }\n }\n\
     vrrp_instance w { interface eth0\n virtual_router_id 2\n lvs_sync_daemon_interface eth1\n virtual_ipaddress { 10.0.0.2/24 dev eth0 use_vmac\n } }\n",
    // One link-local address on several interfaces.
    "vrrp_instance v { interface eth0\n virtual_router_id 1\n virtual_ipaddress { fe80::1/64 dev eth1\n fe80::1/64 dev eth2 no_track } }\n",
    // Strict mode and an address owner.
    "global_defs {\n vrrp_strict\n vrrp_mcast_group4 224.0.0.78\n }\nvrrp_instance v { interface eth0\n virtual_router_id 1\n priority 120\n virtual_ipaddress { 10.0.0.1/24 } }\n\
     vrrp_instance w { interface eth1\n virtual_router_id 1\n state MASTER\n virtual_ipaddress { 10.1.0.1/24 } }\n\
     vrrp_instance x { interface eth2\n virtual_router_id 1\n strict_mode off\n no_accept\n virtual_ipaddress { 10.2.0.1/24 } }\n",
    // An instance without addresses.
    "vrrp_instance v { interface eth0\n virtual_router_id 1\n no_virtual_ipaddress\n unicast_peer { 10.0.0.12\n } }\n",
    // Routes and rules.
    "vrrp_instance v { interface eth0\n virtual_router_id 1\n virtual_ipaddress { 10.0.0.1/24 }\n virtual_routes {\n \
     default via 10.0.0.254 src 10.0.0.1 table 100\n 10.5.0.0/16 dev eth5 metric 7 scope link\n to 10.6.0.9 via 10.0.0.2 onlink\n \
     10.9.0.0/16 via 10.0.0.2 or 10.0.0.3 dev eth0 realms 7/9 mtu lock 1400 rttvar 2s features ecn congctl reno\n \
     blackhole 10.7.1.9/16\n default6 dev eth5\n 2001:db8:5::/48 via inet6 fe80::1 dev eth0\n }\n virtual_rules {\n \
     from 10.0.0.0/24 lookup 100 priority 500\n not to 10.8.0.0/16 fwmark 0x10/0xff iif eth0 oif eth1 priority 501 prohibit\n \
     inet6 from all lookup main order 502\n from 10.9.0.0/16 table 9 realms 3 order 503\n } }\n",
    // Static entries and interface delays.
    "interface_up_down_delays {\n eth0 1.5\n eth5 2 0\n }\nglobal_defs {\n default_interface eth3\n }\nstatic_ipaddress {\n 10.5.0.1/24 label eth3:1 track_group near\n 2001:db8:5::1/64 dev eth4\n }\n\
     track_group near {\n group {\n v\n }\n }\nstatic_routes {\n 10.6.0.0/16 via 10.5.0.254 dev eth6 track_group near\n }\nstatic_rules {\n from 10.5.0.0/24 lookup 100 priority 500\n }\n\
     vrrp_instance v { interface eth0\n virtual_router_id 1\n virtual_ipaddress { 10.0.0.1/24 } }\n",
    // The preprocessor.
    "$VI= \\\n vrrp_instance vi_${N} { \\\n interface eth0 \\\n virtual_router_id ${N} \\\n @nobody priority 1 \\\n \
     virtual_ipaddress { 10.0.${N}.1 } \\\n }\n~SEQ(N,1,9) $VI\n",
];

/// Converts the file at `path` for the node `lb1`, and keeps the scripts that this host lacks.
fn convert_for_lb1(path: &Path) -> String {
    let options = ConvertOptions {
        node: Some("lb1"),
        config_id: None,
        keeps_scripts: true,
    };
    convert(path, options).unwrap_or_else(|errors| panic!("{errors}"))
}

/// Formats `value` as if its scripts and checks had the native rules. The output of a conversion states that
/// difference.
fn with_native_rules(value: &impl std::fmt::Debug) -> String {
    let replace = |text: String, script_security| {
        text.replace(
            &format!("{:?}", ScriptRules::Keepalived { script_security }),
            "Native",
        )
    };
    [false, true]
        .into_iter()
        .fold(format!("{value:?}"), replace)
        .replace("timers: Keepalived", "timers: Native")
}

/// An example and its conversion, in a directory with the secrets and a node file for each.
struct Conversion {
    dir: tempfile::TempDir,
    text: String,
}

impl Conversion {
    fn new(example: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
        write("k.conf", example);
        write("old.one.pass", "secret\n");
        write(
            "six.3.key",
            "hex:000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f\n",
        );

        let head = "[node]\nname = \"lb1\"\nlisten = \"10.9.9.9:7112\"\n";
        write(
            "old.toml",
            &format!("{head}keepalived_config = \"k.conf\"\n"),
        );
        write("new.toml", &format!("{head}cluster = \"c.toml\"\n"));

        let text = convert_for_lb1(&dir.path().join("k.conf"));
        Self { dir, text }
    }

    fn load_example(&self) -> Config {
        load(&self.dir.path().join("old.toml")).unwrap()
    }

    /// Loads `text` in place of the conversion. The result does not refer to the text.
    fn load_cluster_file(&self, text: &str) -> Result<Config, ConfigErrors> {
        std::fs::write(self.dir.path().join("c.toml"), text).unwrap();
        Ok(Config {
            cluster_file: None,
            warnings: Vec::new(),
            ..load(&self.dir.path().join("new.toml"))?
        })
    }
}

/// Returns each key in `value` at any depth, together with a copy of `value` that lacks it.
fn without_each_key(value: &::toml::Value) -> Vec<(String, ::toml::Value)> {
    let mut variants = Vec::new();
    for (key, inner) in value.as_table().into_iter().flatten() {
        let mut table = value.as_table().unwrap().clone();
        table.remove(key);
        variants.push((key.clone(), table.into()));

        for (removed, variant) in without_each_key(inner) {
            let mut copy = value.clone();
            copy[key] = variant;
            variants.push((removed, copy));
        }
    }

    for (index, inner) in value.as_array().into_iter().flatten().enumerate() {
        for (removed, variant) in without_each_key(inner) {
            let mut copy = value.clone();
            copy[index] = variant;
            variants.push((removed, copy));
        }
    }

    variants
}

#[test]
fn converted_file_has_no_key_with_its_default_value() {
    // The table of priorities also selects the directors. A service's VIP group and a tracked
    // interface are written for the reader, even if an address implies them.
    const ALWAYS_WRITTEN: [&str; 3] = ["priority", "vip", "track"];

    let mut needless = Vec::new();
    for example in EXAMPLES {
        let conversion = Conversion::new(example);
        let load = |file: &::toml::Value| {
            conversion.load_cluster_file(&file.as_table().unwrap().to_string())
        };
        let file = ::toml::Value::Table(conversion.text.parse().unwrap());
        let complete = load(&file).unwrap();

        for (key, variant) in without_each_key(&file) {
            let is_unchanged = load(&variant).is_ok_and(|config| config == complete);
            if is_unchanged && !ALWAYS_WRITTEN.contains(&key.as_str()) {
                needless.push(key);
            }
        }
    }

    assert_eq!(needless, Vec::<String>::new());
}

#[test]
fn converted_file_loads_to_the_same_configuration() {
    for example in EXAMPLES {
        let conversion = Conversion::new(example);
        let converted = &conversion.text;
        let old = conversion.load_example();
        let mut new = conversion
            .load_cluster_file(converted)
            .unwrap_or_else(|errors| panic!("{errors}\n{converted}"));

        // Only a service in TOML accepts further servers at run time.
        for service in new.services.values_mut() {
            service.server_defaults = None;
            service.is_from_keepalived = true;
        }
        for instance in new.instances.values_mut() {
            instance.is_from_keepalived = true;
        }

        assert_eq!(
            with_native_rules(&old.instances),
            format!("{:?}", new.instances),
            "{converted}"
        );
        assert_eq!(
            with_native_rules(&old.sync_groups),
            format!("{:?}", new.sync_groups),
            "{converted}"
        );
        assert_eq!(
            with_native_rules(&old.services),
            format!("{:?}", new.services),
            "{converted}"
        );
        assert_eq!(
            with_native_rules(&old.scripts),
            format!("{:?}", new.scripts),
            "{converted}"
        );
        assert_eq!(old.bfd, new.bfd, "{converted}");
        assert_eq!(old.interface_delays, new.interface_delays, "{converted}");
        assert_eq!(old.statics, new.statics, "{converted}");
        assert_eq!(
            with_native_rules(&old.notify),
            format!("{:?}", new.notify),
            "{converted}"
        );
        assert_eq!(old.ipvs, new.ipvs, "{converted}");
        assert!(!old.instances.is_empty());
    }
}

#[test]
fn output_omits_passwords_and_includes_warnings() {
    let (text, dir) = in_temp_dir(&[("k.conf", EXAMPLES[1])], |dir| {
        convert_for_lb1(&dir.join("k.conf"))
    });
    assert!(!text.contains("secret"), "{text}");
    assert!(text.contains("pass_file = \"old.one.pass\""), "{text}");
    let (text, _) = in_temp_dir(&[("k.conf", EXAMPLES[3])], |dir| {
        convert(&dir.join("k.conf"), ConvertOptions::default()).unwrap()
    });
    assert!(
        text.contains("without `protocol` this is a UDP service, as in keepalived\n"),
        "{dir}: {text}"
    );
}

#[test]
fn toml_input_is_rejected() {
    let convert = |text| {
        in_temp_dir(&[("k.conf", text)], |dir| {
            convert(&dir.join("k.conf"), ConvertOptions::default())
        })
        .0
    };
    let errors = convert(WEB).unwrap_err();
    assert_eq!(
        (
            errors.iter().count(),
            errors.to_string().contains("not a keepalived.conf")
        ),
        (1, true),
        "{errors}"
    );
    assert!(convert("! of = ours\nvrrp_instance v {\n interface eth0\n virtual_router_id 1\n virtual_ipaddress {\n 10.0.0.1\n }\n}\n").is_ok());
}

#[test]
fn tolerated_mistakes_become_comments() {
    let text = "vrrp_instance VI:1 {\ninterface eth0\nvirtual_router_id 1\npriority x\nvirtual_ipaddress {\n10.0.0.1\n10.0.0.1\n";
    let (toml, _) = in_temp_dir(&[("k.conf", text)], |dir| {
        convert_for_lb1(&dir.join("k.conf"))
    });
    assert!(
        toml.contains("k.conf:4:10: `priority` must be between 1 and 255; 100 is used"),
        "{toml}"
    );
    assert_eq!(
        load_cluster(&toml).definitions(),
        load_conf(text).definitions()
    );
}

/// Returns the changes that `config convert` reports for `text`, which `config merge` must repeat.
fn reported_changes(text: &str) -> Vec<String> {
    let conversion = Conversion::new(text);
    let changes: Vec<_> = read_changes(&conversion.text).map(str::to_owned).collect();

    let config = conversion.load_example();
    assert_eq!(conversion_changes(&config), changes);

    let exported = convert_loaded(&config);
    let texts = ["lb1", "lb2"].map(|node| (node.to_owned(), exported.clone()));
    let merged = merge(&texts.into()).unwrap();
    assert_eq!(read_changes(&merged.text).collect::<Vec<_>>(), changes);

    changes
}

#[test]
fn changed_name_in_notifications_is_reported() {
    let text = "vrrp_instance shop/web {\ninterface eth0\nvirtual_router_id 1\n\
                virtual_ipaddress {\n10.0.0.1\n}\n}\n\
                vrrp_sync_group z:1 {\ngroup {\nshop/web\n}\n}\n";

    assert_eq!(
        reported_changes(text),
        [
            "notify scripts, FIFOs, mail and SNMP use the name `shop_2fweb` instead of `shop/web`",
            "notify scripts, FIFOs, mail and SNMP use the name `z_3a1` instead of `z:1`",
        ]
    );
    assert_eq!(reported_changes(EXAMPLES[0]), [""; 0]);
}

#[test]
fn address_that_is_no_longer_advertised_is_reported() {
    for (address, consequence) in [("fe80::10", "over IPv4"), ("10.0.0.1", "may discard")] {
        let instance = |name, vrid| {
            format!(
                "vrrp_instance {name} {{\ninterface eth0\nvirtual_router_id {vrid}\n\
                 virtual_ipaddress {{\n{address}\n}}\n}}\n"
            )
        };

        let changes = reported_changes(&(instance("first", 1) + &instance("second", 2)));
        assert_eq!(changes.len(), 1, "{changes:?}");
        assert!(changes[0].starts_with(&format!("`second` no longer advertises {address}")));
        assert!(changes[0].contains(consequence), "{changes:?}");
    }
}

#[test]
fn later_removal_of_a_server_that_is_dead_at_startup_is_reported() {
    for (alpha, retry, is_reported) in [("", 3, true), ("", 0, false), ("alpha", 3, false)] {
        let changes = reported_changes(&format!(
            "virtual_server 10.0.0.1 80 {{\nprotocol TCP\n{alpha}\n\
             real_server 10.1.0.1 80 {{\nTCP_CHECK {{\nretry {retry}\n}}\n}}\n}}\n"
        ));

        let is_found = changes.iter().any(|change| change.contains("dead server"));
        assert_eq!(is_found, is_reported, "{alpha} {retry}: {changes:?}");
    }
}

#[test]
fn other_meaning_of_the_timers_is_reported_once() {
    let service = |port| {
        format!(
            "virtual_server 10.0.0.1 {port} {{\nprotocol TCP\nalpha\n\
             real_server 10.1.0.1 80 {{\nTCP_CHECK {{\n}}\n}}\n}}\n"
        )
    };

    let changes = reported_changes(&(service(80) + &service(81)));
    assert_eq!(changes.len(), 1, "{changes:?}");
    assert!(changes[0].contains("from the start"), "{changes:?}");
}
