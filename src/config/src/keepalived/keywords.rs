//! Diagnostics for keywords that are unknown, or that hamesh ignores or rejects.

use super::lexer::Word;
use crate::diagnostic::{Diagnostic, ParseContext};
use Handling::{Ignored, Misplaced, Rejected};
use hamesh_model::text::name_misleading;
use std::collections::BTreeMap;
use std::sync::LazyLock;

/// Keywords separated by white space.
#[derive(Clone, Copy)]
pub(super) struct KeywordSet(pub &'static str);

impl KeywordSet {
    pub fn contains(self, keyword: &str) -> bool {
        self.iter().any(|known| known == keyword)
    }

    fn iter(self) -> impl Iterator<Item = &'static str> {
        self.0.split_ascii_whitespace()
    }
}

/// How a keyword in [`UNSUPPORTED`] is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Handling {
    /// A warning: hamesh does not need the keyword, or has an alternative.
    Ignored,
    /// A warning: keepalived also ignores the keyword in this block.
    ///
    /// It is built as an error, which the enclosing `ParseContext::recover` turns into a warning
    /// with a suffix such as "the line is ignored".
    Misplaced,
    /// An error: ignoring the keyword would change the effect on traffic.
    Rejected,
}

/// The keywords that keepalived knows and hamesh does not handle, at least in some blocks.
///
/// Each row has the handling, the keywords (separated by white space) and a help text.
#[rustfmt::skip]
const UNSUPPORTED: &[(Handling, &str, &str)] = &[
    (Ignored,
        "linkbeat_use_polling linkbeat_interfaces",
        "hamesh receives link state from netlink"),
    (Ignored, "child_wait_time", "hamesh has no subsystem processes to wait for"),
    (Ignored,
        "instance use_pid_dir process_names process_name vrrp_process_name checker_process_name
        lvs_process_name bfd_process_name",
        "hamesh runs as one process without a PID file"),
    (Ignored,
        "vrrp_priority vrrp_no_swap vrrp_cpu_affinity vrrp_rt_priority vrrp_rlimit_rttime
        vrrp_rlimit_rtime checker_priority checker_no_swap checker_cpu_affinity
        checker_rt_priority checker_rlimit_rttime checker_rlimit_rtime bfd_priority bfd_no_swap
        bfd_cpu_affinity bfd_rt_priority bfd_rlimit_rttime bfd_rlimit_rtime max_auto_priority
        min_auto_priority_delay",
        "the lease thread uses real-time priority and locked memory where permitted"),
    (Ignored,
        "enable_snmp_vrrp enable_snmp_checker enable_snmp_rfc enable_snmp_rfcv2 enable_snmp_rfcv3
        enable_snmp_keepalived enable_traps snmp_socket snmp_name snmp_vs_stats_update_interval
        snmp_rs_stats_update_interval enable_dbus dbus_service_name dbus_no_interface_name",
        "hamesh has no D-Bus interface and no traps; `hamesh snmp` serves the VRRP states to snmpd"),
    (Ignored,
        "vrrp_netlink_cmd_rcv_bufs vrrp_netlink_cmd_rcv_bufs_force vrrp_netlink_monitor_rcv_bufs
        vrrp_netlink_monitor_rcv_bufs_force lvs_netlink_cmd_rcv_bufs
        lvs_netlink_cmd_rcv_bufs_force lvs_netlink_monitor_rcv_bufs
        lvs_netlink_monitor_rcv_bufs_force process_monitor_rcv_bufs
        process_monitor_rcv_bufs_force vrrp_rx_bufs_policy vrrp_rx_bufs_multiplier
        kernel_rx_buf_size",
        "hamesh reads the kernel's state again after a buffer overflow"),
    (Ignored, "reload_check_config config_save_dir tmp_config_directory",
        "hamesh validates every reload, and keeps the running configuration on errors"),
    (Ignored,
        "nftables nftables_priority nftables_counters nftables_ifindex vrrp_iptables vrrp_ipsets",
        "hamesh uses its own nftables tables"),
    (Ignored,
        "checker_log_all_failures",
        "every server state change is logged with its reason; `hamesh service show` has the last \
        result"),
    (Ignored, "promote_secondaries", "hamesh always enables it on interfaces with VIPs"),
    (Ignored,
        "timer_expired_backup thread_timer_expired",
        "a delayed MASTER is fenced when its lease expires"),
    (Ignored, "nat_mask", "it is also obsolete in keepalived"),
    (Ignored,
        "debug hashed use_symlink_paths iproute_usr_dir iproute_etc_dir
        log_unknown_vrids random_seed lvs_flush_onstop namespace_with_ipsets",
        "it does not apply to hamesh"),
    (Rejected,
        "net_namespace_ipvs",
        "the gate fences IPVS services only in the namespace of the VIPs"),
    (Misplaced, "net_namespace", "it is valid only outside all blocks"),
    (Ignored, "no_track", "hamesh restores removed addresses, routes and rules without a failover"),
    (Ignored,
        "-nodad",
        "hamesh skips duplicate address detection, because the lease prevents duplicate owners"),
    (Misplaced, "track_group", "it is valid only for static addresses, routes and rules"),
    (Misplaced,
        "fwmark",
        "it is valid only in `virtual_server fwmark N`, `virtual_server_group`, checks and rules"),
    (Ignored, "old_unicast_checksum", "upgrade the peers to keepalived 1.3.7 or later"),
    (Ignored, "vrf", "an instance uses the VRF of its `interface`"),
    (Ignored,
        "disable_local_igmp",
        "a virtual MAC interface sends nothing, including IGMP, unless it holds its VIPs"),
    (Ignored,
        "use_ipvlan",
        "the VIPs are added to the parent interface, which has the same MAC address and sends the \
        advertisements"),
    (Ignored,
        "rs_init_notifies",
        "use `alpha`, which runs `notify_up` after a server's first successful check"),
    (Ignored, "reload_time_file reload_repeat reload_file",
        "run `hamesh reload` on each node; reloads need not be simultaneous"),
    (Ignored, "nftables_ipvs nftables_ipvs_priority nftables_ipvs_start_fwmark",
        "each `virtual_server` is a separate IPVS service"),
    (Ignored, "password", "decrypt the private key with `openssl pkey`"),
    (Ignored,
        "allow_empty_class alt_bsux dupnames firstline",
        "rewrite the `regex` without this option"),
    (Misplaced,
        "ip_family",
        "it is valid only in `virtual_server`; elsewhere the address determines the family"),
    (Misplaced, "vrrp_version", "it is valid only in `global_defs`; an instance has `version`"),
    (Misplaced, "lb_kind", "it is valid only in `virtual_server`; a real server has `lvs_method`"),
    (Misplaced, "nb_get_retry", "it is valid only in `HTTP_GET` and `SSL_GET`; use `retry`"),
    (Misplaced,
        "global_defs vrrp_instance vrrp_sync_group vrrp_script virtual_server real_server group
        authentication virtual_ipaddress unicast_peer track_script track_interface notify
        notify_master notify_backup notify_fault notify_stop",
        "check the braces above this line"),
];

/// The handling and the help text of each keyword in [`UNSUPPORTED`].
///
/// A linear search would be too slow, because `~SEQ` can repeat a bad keyword 500,000 times.
static BY_KEYWORD: LazyLock<BTreeMap<&str, (Handling, &str)>> = LazyLock::new(|| {
    let mut index = BTreeMap::new();
    for &(handling, keywords, help) in UNSUPPORTED {
        for keyword in KeywordSet(keywords).iter() {
            index.insert(keyword, (handling, help));
        }
    }

    index
});

/// Reports a keyword that the current block does not handle.
///
/// `expected` has the keywords that are valid here, for spelling suggestions.
pub(super) fn report_unexpected(word: &Word, expected: &[KeywordSet], cx: &ParseContext) {
    let Word {
        value: keyword,
        span,
    } = word;
    let error = |problem: &str| Diagnostic::error(span, format!("`{keyword}` {problem}"));

    // A keyword that looks right must not be skipped unnoticed, possibly with its whole block.
    if let Some(character) = keyword.chars().find_map(name_misleading) {
        let message = format!("unknown keyword `{keyword}`; the line is ignored");
        let help = format!("it contains {character}; type it again");
        cx.report_fault(Diagnostic::fault(span, message).help(help));
        return;
    }

    match BY_KEYWORD.get(keyword.as_str()) {
        Some((Ignored, help)) => {
            cx.report(Diagnostic::ignored(span, format!("`{keyword}` has no effect")).help(*help));
        }
        Some((Misplaced, help)) => cx.report(error("is not valid here").help(*help)),
        Some((Rejected, help)) => {
            cx.without_recovery(|| cx.report(error("is not supported").help(*help)));
        }
        None => cx.report(describe_unknown(word, expected, cx)),
    }
}

/// Returns the error for a word that is no keyword at all, with a hint at the likely cause.
fn describe_unknown(word: &Word, expected: &[KeywordSet], cx: &ParseContext) -> Diagnostic {
    let keyword = &word.value;
    let error = Diagnostic::error(&word.span, format!("unknown keyword `{keyword}`"));

    // The search for a similar keyword is expensive.
    if cx.has_too_many_diagnostics() {
        return error;
    }

    let candidates = expected
        .iter()
        .flat_map(|set| set.iter())
        .chain(BY_KEYWORD.keys().copied());
    error.did_you_mean(keyword, candidates)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check;

    /// The keywords of keepalived 2.2.7 to 2.4.3, including undocumented ones, by enclosing block.
    const KEYWORDS: &[(&str, &str)] = &[
        (
            "",
            "net_namespace net_namespace_ipvs namespace_with_ipsets instance use_pid_dir linkbeat_use_polling
             child_wait_time interface_up_down_delays linkbeat_interfaces garp_group track_group global_defs
             vrrp_instance vrrp_sync_group vrrp_script track_file vrrp_track_file vrrp_track_process static_ipaddress
             static_routes static_rules virtual_server virtual_server_group bfd_instance SSL",
        ),
        (
            "global_defs",
            "router_id notification_email notification_email_from smtp_server smtp_connect_timeout smtp_helo_name
             smtp_alert smtp_alert_vrrp smtp_alert_checker no_email_faults no_checker_emails vrrp_version
             vrrp_mcast_group4 vrrp_mcast_group6 default_interface vrrp_garp_master_delay vrrp_garp_master_repeat
             vrrp_garp_master_refresh vrrp_garp_master_refresh_repeat vrrp_garp_lower_prio_delay
             vrrp_garp_lower_prio_repeat vrrp_garp_interval vrrp_gna_interval vrrp_min_garp vrrp_garp_extra_if
             vrrp_vmac_garp_intvl vrrp_down_timer_adverts vrrp_lower_prio_no_advert vrrp_higher_prio_send_advert
             v3_checksum_as_v2 vrrp_check_unicast_src vrrp_skip_check_adv_addr vrrp_strict vrrp_notify_priority_changes
             fifo_write_vrrp_states_on_reload vrrp_owner_ignore_adverts nftables nftables_priority nftables_counters
             nftables_ifindex vrrp_iptables vrrp_ipsets nftables_ipvs nftables_ipvs_priority nftables_ipvs_start_fwmark
             disable_local_igmp lvs_sync_daemon lvs_timeouts lvs_flush lvs_flush_on_stop vrrp_priority vrrp_no_swap
             vrrp_cpu_affinity vrrp_rt_priority vrrp_rlimit_rttime checker_priority checker_no_swap checker_cpu_affinity
             checker_rt_priority checker_rlimit_rttime bfd_priority bfd_no_swap bfd_cpu_affinity bfd_rt_priority
             bfd_rlimit_rttime max_auto_priority min_auto_priority_delay enable_script_security script_user
             use_symlink_paths set_supplementary_groups startup_script startup_script_timeout shutdown_script
             shutdown_script_timeout notify_fifo notify_fifo_script vrrp_notify_fifo vrrp_notify_fifo_script
             lvs_notify_fifo lvs_notify_fifo_script enable_snmp_vrrp enable_snmp_checker enable_snmp_rfc
             enable_snmp_rfcv2 enable_snmp_rfcv3 enable_traps snmp_socket snmp_vs_stats_update_interval
             snmp_rs_stats_update_interval enable_dbus dbus_service_name dbus_no_interface_name dynamic_interfaces
             vrrp_netlink_cmd_rcv_bufs vrrp_netlink_monitor_rcv_bufs lvs_netlink_cmd_rcv_bufs
             lvs_netlink_monitor_rcv_bufs process_monitor_rcv_bufs vrrp_rx_bufs_policy vrrp_rx_bufs_multiplier
             rs_init_notifies checker_log_all_failures vrrp_startup_delay vrrp_delay_after_boot log_unknown_vrids
             vmac_prefix vmac_addr_prefix random_seed reload_check_config include_check reload_time_file reload_repeat
             reload_file config_save_dir tmp_config_directory process_names process_name vrrp_process_name
             checker_process_name bfd_process_name data_use_instance state_dump_file stats_dump_file json_dump_file
             json_version iproute_usr_dir iproute_etc_dir umask bfd_rlimit_rtime checker_rlimit_rtime
             enable_snmp_keepalived lvs_flush_onstop lvs_netlink_cmd_rcv_bufs_force lvs_netlink_monitor_rcv_bufs_force
             lvs_process_name process_monitor_rcv_bufs_force vrrp_netlink_cmd_rcv_bufs_force
             vrrp_netlink_monitor_rcv_bufs_force vrrp_rlimit_rtime",
        ),
        (
            "vrrp_instance V",
            "state interface vrf virtual_router_id priority advert_int version authentication auth_hmac unicast_src_ip
             mcast_src_ip track_src_ip unicast_peer unicast_ttl unicast_fault_no_peer check_unicast_src mcast_dst_ip
             old_unicast_checksum v3_checksum_as_v2 nopreempt preempt preempt_delay garp_master_delay garp_master_repeat
             garp_master_refresh garp_master_refresh_repeat garp_lower_prio_delay garp_lower_prio_repeat garp_extra_if
             lower_prio_no_advert higher_prio_send_advert down_timer_adverts timer_expired_backup skip_check_adv_addr
             strict_mode owner_ignore_adverts virtual_ipaddress virtual_ipaddress_excluded no_virtual_ipaddress
             virtual_routes virtual_rules use_vmac use_vmac_addr vmac_xmit_base use_ipvlan dont_track_primary
             track_interface track_script track_file track_process track_bfd accept no_accept promote_secondaries
             native_ipv6 linkbeat_use_polling debug kernel_rx_buf_size notify notify_master notify_backup notify_fault
             notify_stop notify_deleted notify_master_rx_lower_pri notify_priority_changes smtp_alert
             lvs_sync_daemon_interface vmac_garp_intvl thread_timer_expired",
        ),
        (
            "vrrp_sync_group G",
            "group track_interface track_script track_file track_process track_bfd notify notify_master notify_backup
             notify_fault notify_stop notify_deleted notify_priority_changes smtp_alert sync_group_tracking_weight
             global_tracking",
        ),
        (
            "bfd_instance B",
            "neighbor_ip neighbour_ip source_ip min_rx min_tx idle_tx multiplier passive ttl hoplimit max_hops multihop
             weight vrrp checker",
        ),
        ("vrrp_script S", "script interval timeout weight rise fall user init_fail"),
        ("track_file F", "file weight init_file"),
        (
            "vrrp_track_process P",
            "process param_match weight quorum quorum_max fork_delay terminate_delay delay full_command",
        ),
        ("vrrp_instance V {\nauthentication", "auth_type auth_pass"),
        ("vrrp_instance V {\nauth_hmac", "key active_key anti_replay time_window mode"),
        ("vrrp_instance V {\nunicast_peer {\n10.0.0.2", "min_ttl max_ttl"),
        (
            "vrrp_instance V {\nvirtual_ipaddress {\n10.0.0.1/24",
            "dev scope label brd broadcast peer home -nodad mngtmpaddr noprefixroute autojoin no_track preferred_lft
             use_vmac",
        ),
        (
            "vrrp_instance V {\nvirtual_routes {\n10.5.0.0/16",
            "via dev src table metric priority preference scope onlink no_track to tos dsfield protocol mtu hoplimit
             advmss rtt rttvar reordering window cwnd ssthresh realms rto_min initcwnd initrwnd features quickack
             congctl encap expires fastopen_no_cookie ttl-propagate pref nexthop or gw append track_group",
        ),
        (
            "vrrp_instance V {\nvirtual_rules {\nto 10.5.0.0/16",
            "from tos dsfield fwmark iif dev oif priority preference order table lookup realms goto nop l3mdev uidrange
             ipproto sport dport protocol type tunnel-id suppress_prefixlength sup_pl suppress_ifgroup sup_group not
             inet inet6 no_track track_group",
        ),
        (
            "virtual_server 10.0.0.1 80",
            "ip_family retry delay_before_retry warmup connect_timeout delay_loop inhibit_on_failure lb_algo lvs_sched
             hashed ops flag-1 flag-2 flag-3 sh-port sh-fallback mh-port mh-fallback lb_kind lvs_method
             persistence_engine persistence_timeout persistence_granularity protocol ha_suspend smtp_alert virtualhost
             snmp_name alpha omega quorum_up quorum_down quorum hysteresis weight sorry_server sorry_server_inhibit
             sorry_server_lvs_method real_server",
        ),
        (
            "virtual_server 10.0.0.1 80 {\nreal_server 10.1.0.1 80",
            "weight lvs_method uthreshold lthreshold inhibit_on_failure notify_up notify_down alpha retry
             delay_before_retry warmup connect_timeout delay_loop smtp_alert virtualhost snmp_name TCP_CHECK HTTP_GET
             SSL_GET SMTP_CHECK DNS_CHECK MISC_CHECK UDP_CHECK PING_CHECK BFD_CHECK FILE_CHECK",
        ),
        (
            "virtual_server 10.0.0.1 80 {\nreal_server 10.1.0.1 80 {\nTCP_CHECK",
            "connect_ip connect_port bindto bind_port bind_if connect_timeout fwmark retry delay_before_retry warmup
             delay_loop alpha log_all_failures",
        ),
        (
            "virtual_server 10.0.0.1 80 {\nreal_server 10.1.0.1 80 {\nPING_CHECK",
            "connect_ip connect_port bindto bind_port bind_if connect_timeout fwmark retry delay_before_retry warmup
             delay_loop alpha log_all_failures",
        ),
        (
            "virtual_server 10.0.0.1 80 {\nreal_server 10.1.0.1 80 {\nSMTP_CHECK",
            "helo_name host connect_ip connect_port bindto bind_port bind_if connect_timeout fwmark retry
             delay_before_retry warmup delay_loop alpha log_all_failures",
        ),
        (
            "virtual_server 10.0.0.1 80 {\nreal_server 10.1.0.1 80 {\nSMTP_CHECK {\nhost",
            "connect_ip connect_port bindto bind_port bind_if connect_timeout fwmark retry delay_before_retry warmup
             delay_loop alpha log_all_failures",
        ),
        (
            "virtual_server 10.0.0.1 80 {\nreal_server 10.1.0.1 80 {\nDNS_CHECK",
            "type name connect_ip connect_port bindto bind_port bind_if connect_timeout fwmark retry delay_before_retry
             warmup delay_loop alpha log_all_failures",
        ),
        (
            "virtual_server 10.0.0.1 80 {\nreal_server 10.1.0.1 80 {\nUDP_CHECK",
            "payload require_reply min_reply_length max_reply_length connect_ip connect_port bindto bind_port bind_if
             connect_timeout fwmark retry delay_before_retry warmup delay_loop alpha log_all_failures",
        ),
        (
            "virtual_server 10.0.0.1 80 {\nreal_server 10.1.0.1 80 {\nMISC_CHECK",
            "misc_path misc_timeout misc_dynamic user retry delay_before_retry warmup delay_loop alpha
             log_all_failures",
        ),
        ("virtual_server 10.0.0.1 80 {\nreal_server 10.1.0.1 80 {\nBFD_CHECK", "name alpha"),
        ("virtual_server 10.0.0.1 80 {\nreal_server 10.1.0.1 80 {\nFILE_CHECK", "track_file weight"),
        (
            "virtual_server 10.0.0.1 80 {\nreal_server 10.1.0.1 80 {\nHTTP_GET",
            "nb_get_retry virtualhost http_protocol fast_recovery url connect_ip connect_port bindto bind_port bind_if
             connect_timeout fwmark retry delay_before_retry warmup delay_loop alpha log_all_failures",
        ),
        (
            "virtual_server 10.0.0.1 80 {\nreal_server 10.1.0.1 80 {\nSSL_GET",
            "nb_get_retry virtualhost http_protocol enable_sni fast_recovery tls_compliant url connect_ip connect_port
             bindto bind_port bind_if connect_timeout fwmark retry delay_before_retry warmup delay_loop alpha
             log_all_failures",
        ),
        (
            "virtual_server 10.0.0.1 80 {\nreal_server 10.1.0.1 80 {\nHTTP_GET {\nurl",
            "path digest status_code virtualhost regex regex_no_match regex_options regex_min_offset regex_max_offset
             regex_stack tls_compliant",
        ),
        ("virtual_server_group G", "fwmark"),
        ("SSL", "password ca certificate key"),
    ];

    fn diagnostics(text: &str) -> Vec<Diagnostic> {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("k.conf");
        std::fs::write(&file, format!("! a keepalived.conf\n{text}")).unwrap();
        match check(&file, None) {
            Ok(report) => report.config.warnings,
            Err(errors) => errors.iter().cloned().collect(),
        }
    }

    #[test]
    fn every_keepalived_keyword_is_supported_or_explained() {
        let mut unknown = Vec::new();
        for (block, words) in KEYWORDS {
            // The options of an address, route or rule are on its line.
            let inline = block
                .lines()
                .last()
                .is_some_and(|line| line.contains('/') || line.starts_with("10."));
            for word in words.split_whitespace() {
                let depth = block.lines().count();
                let text = match depth {
                    0 => format!("{word}\n"),
                    _ if inline => format!("{block} {word} 1\n{}", "}\n".repeat(depth - 1)),
                    _ => format!("{block} {{\n{word}\n{}", "}\n".repeat(depth)),
                };
                for Diagnostic { message, help, .. } in diagnostics(&text) {
                    if message.contains("unknown keyword") && !message.contains("`1`") {
                        unknown.push(format!("{word} in {block}: {message}"));
                    }
                    let is_rejected = message == format!("`{word}` is not supported");
                    assert!(
                        !is_rejected || help.is_some(),
                        "{word} in {block} has no help text"
                    );
                    assert!(
                        !message.starts_with(&format!("`{word}` is not valid here")),
                        "{word} is valid in {block}"
                    );
                }
            }
        }
        assert!(unknown.is_empty(), "{unknown:#?}");
    }

    #[test]
    fn ignored_keywords_produce_warnings() {
        let text = "global_defs {\n enable_dbus\n process_names\n}\n";
        let describe =
            |warning: &Diagnostic| format!("{}: {}", warning.span.line_column().0, warning.message);
        let warnings: Vec<_> = diagnostics(text).iter().map(describe).collect();
        assert_eq!(
            warnings,
            [
                "3: `enable_dbus` has no effect",
                "4: `process_names` has no effect"
            ]
        );
    }

    #[test]
    fn manual_lists_every_unsupported_keyword() {
        let manual = include_str!("../../../../deploy/docs/reference/keepalived.md");
        let (_, lists) = manual
            .split_once("## Rejected keywords")
            .expect("a section of rejected keywords");
        let (rejected, ignored) = lists
            .split_once("## Ignored keywords")
            .expect("a section of ignored keywords");
        for (handling, words, _) in UNSUPPORTED
            .iter()
            .filter(|(handling, ..)| *handling != Misplaced)
        {
            let section = if *handling == Ignored {
                ignored
            } else {
                rejected
            };
            for word in words.split_whitespace() {
                assert!(
                    section.contains(&format!("`{word}`")),
                    "the manual omits the keyword `{word}`"
                );
            }
        }
        for (word, _) in crate::syntax::UNSUPPORTED_ROUTE_OPTIONS {
            assert!(
                lists.contains(&format!("`{word}`")),
                "the manual omits the route option `{word}`"
            );
        }
    }
}
