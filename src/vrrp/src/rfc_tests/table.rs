//! Maps each requirement of RFC 9568 and RFC 3768 to its test.
//!
//! Where the RFCs differ, hamesh follows RFC 9568: a MASTER responds to a lower priority
//! immediately (section 6.4.3), and a different address list is logged instead of discarded
//! (section 7.1). It deviates from both as follows:
//! - Even the address owner needs the lease to enter MASTER. It processes advertisements from a
//!   second owner.
//! - An advertisement that shares no address with the instance is discarded as a VRID collision.
//! - `Accept_Mode` defaults to true, because a load balancer must accept packets sent to its VIPs.
//! - The virtual MAC requires `virtual_mac = true`. Priority 0 is always sent from the interface's
//!   MAC, because the gate of the virtual MAC device is already closed.
//! - The IPv4 checksum includes a pseudo-header unless `checksum = "plain"` is set. Both modes are
//!   accepted.
//! - An instance without addresses sends and accepts an empty address list.
//! - Proxy ARP (section 8.1.3) is left to the kernel, and must be enabled on the virtual MAC
//!   device.
//! - An IPv6 instance needs no link-local VIP. The Router flag is set only if the host forwards
//!   IPv6.
//! - The target hardware address of gratuitous ARP is the broadcast address, as in keepalived.
//! - Unicast accepts any TTL unless `min_ttl` is set.
//! - The adopted interval is limited to 3 s or three local intervals, whichever is longer.
//! - Conflict probes use the interface's MAC, also for IPv6 (section 8.2.2).
//! - hamesh sends no router advertisements (section 8.2.3).

use std::fs;
use std::path::Path;

/// The section of RFC 9568, the section of RFC 3768, the requirement, the file and the test.
type Row = (
    &'static str,
    &'static str,
    &'static str,
    &'static str,
    &'static str,
);

#[rustfmt::skip]
const TABLE: &[Row] = &[
    ("5.1.1.1", "5.2.1", "the IPv4 source is the primary address of the interface", "src/kernel/src/socket/tests.rs", "ipv4_header_matches_keepalived"),
    ("5.1.1.2", "5.2.2", "the IPv4 destination is 224.0.0.18", "src/kernel/src/socket/tests.rs", "ipv4_header_matches_keepalived"),
    ("5.1.1.3", "5.2.3", "the TTL must be 255", "src/vrrp/src/rfc_tests.rs", "ttl_other_than_255_is_discarded"),
    ("5.1.1.4", "5.2.4", "the IP protocol is 112", "src/kernel/src/socket/tests.rs", "ipv4_header_matches_keepalived"),
    ("5.1.2.1", "-", "the IPv6 source is link-local", "src/kernel/src/tests.rs", "ipv6_source_excludes_vips_and_tentative_addresses"),
    ("5.1.2.2", "-", "the IPv6 destination is ff02::12", "src/kernel/src/socket/tests.rs", "ipv6_header_matches_keepalived"),
    ("5.1.2.3", "-", "the hop limit must be 255", "src/vrrp/src/rfc_tests.rs", "hop_limit_other_than_255_is_discarded"),
    ("5.2.1", "5.3.1", "the version must match", "src/vrrp/src/rfc_tests.rs", "wrong_version_is_discarded"),
    ("5.2.2", "5.3.2", "an unknown type is discarded", "src/vrrp/src/rfc_tests.rs", "unknown_type_is_discarded"),
    ("5.2.3", "5.3.3", "the VRID is 1 to 255", "src/config/src/tests/cluster.rs", "invalid_instance_is_rejected"),
    ("5.2.4", "5.3.4", "the owner has priority 255, other routers 1 to 254", "src/config/src/tests/keepalived.rs", "invalid_value_is_reported_at_its_position"),
    ("5.2.5", "-", "an empty address list is discarded", "src/vrrp/src/rfc_tests.rs", "empty_address_list_is_discarded"),
    ("5.2.6", "-", "reserved bits are sent as zero and ignored", "src/vrrp/src/rfc_tests.rs", "reserved_bits_are_sent_as_zero_and_ignored"),
    ("5.2.8", "5.3.8", "the IPv4 checksum covers only the message", "src/vrrp/src/rfc_tests.rs", "ipv4_checksum_covers_only_message"),
    ("5.2.8", "-", "the IPv6 checksum covers a pseudo-header", "src/vrrp/src/rfc_tests.rs", "ipv6_checksum_covers_pseudo_header"),
    ("5.2.9", "-", "the link-local IPv6 address comes first", "src/config/src/tests/cluster.rs", "invalid_ipv6_instance_is_reported"),
    ("-", "5.3.6", "the authentication type must match", "src/vrrp/src/rfc_tests.rs", "wrong_authentication_type_is_discarded"),
    ("-", "5.3.10", "authentication data is sent as zero and ignored", "src/vrrp/src/rfc_tests.rs", "authentication_data_is_sent_as_zero_and_ignored"),
    ("6.1", "6.1", "the skew time and master down interval follow the formula", "src/vrrp/src/router/tests.rs", "rfc_section_6_1_master_down_interval"),
    ("6.1", "6.1", "the owner always preempts", "src/vrrp/src/router/tests.rs", "owner_always_preempts"),
    ("6.4.1", "6.4.1", "the owner starts as MASTER", "src/vrrp/src/rfc_tests.rs", "owner_starts_as_master"),
    ("6.4.1", "6.4.1", "other routers start as BACKUP", "src/vrrp/src/rfc_tests.rs", "non_owner_starts_as_backup"),
    ("6.4.2", "6.4.2", "a BACKUP ignores ARP and IP packets for a VIP", "fencing/gate/src/tests/ipv4.rs", "closed_gate_blocks_vips"),
    ("6.4.2", "-", "a BACKUP ignores neighbour solicitations for a VIP", "fencing/gate/src/tests/ipv6.rs", "vip_answers_only_while_held_and_armed"),
    ("6.4.2", "6.4.2", "a BACKUP discards frames sent to the virtual MAC", "fencing/gate/src/tests/virtual_mac.rs", "closed_gate_blocks_input_of_virtual_mac"),
    ("6.4.2", "6.4.2", "on timeout, a BACKUP advertises, announces and enters MASTER", "src/vrrp/src/rfc_tests.rs", "backup_takes_over_on_timeout"),
    ("6.4.2", "6.4.2", "priority 0 sets the timer to the skew time", "src/vrrp/src/rfc_tests.rs", "priority_zero_sets_timer_to_skew_time"),
    ("6.4.2", "6.4.2", "an equal or higher priority restarts the timer", "src/vrrp/src/rfc_tests.rs", "equal_or_higher_priority_restarts_timer"),
    ("6.4.2", "-", "a BACKUP adopts the MASTER's interval", "src/vrrp/src/rfc_tests.rs", "v3_backup_adopts_master_interval"),
    ("6.4.2", "6.4.2", "a BACKUP discards a lower priority", "src/vrrp/src/rfc_tests.rs", "backup_discards_lower_priority"),
    ("6.4.2", "6.4.2", "without preemption, any priority restarts the timer", "src/vrrp/src/rfc_tests.rs", "any_priority_restarts_timer_without_preemption"),
    ("6.4.2", "6.4.2", "a stopping BACKUP sends nothing", "src/vrrp/src/rfc_tests.rs", "stopping_backup_sends_nothing"),
    ("6.4.3", "6.4.3", "a MASTER responds for the VIPs", "fencing/gate/src/tests/ipv4.rs", "vip_answers_only_while_held_and_armed"),
    ("6.4.3", "6.4.3", "a MASTER advertises periodically", "src/vrrp/src/rfc_tests.rs", "master_advertises_periodically"),
    ("6.4.3", "6.4.3", "a stopping MASTER sends priority 0", "src/vrrp/src/rfc_tests.rs", "stopping_master_sends_priority_zero"),
    ("6.4.3", "6.4.3", "a MASTER responds to priority 0 immediately", "src/vrrp/src/rfc_tests.rs", "master_responds_to_priority_zero"),
    ("6.4.3", "6.4.3", "a MASTER yields to a higher priority", "src/vrrp/src/rfc_tests.rs", "master_yields_to_higher_priority"),
    ("6.4.3", "6.4.3", "a MASTER yields to an equal priority from a higher address", "src/vrrp/src/rfc_tests.rs", "master_yields_to_equal_priority_from_higher_address"),
    ("6.4.3", "-", "a yielding MASTER adopts the sender's interval", "src/vrrp/src/rfc_tests.rs", "yielding_master_adopts_sender_interval"),
    ("6.4.3", "-", "a MASTER responds to a lower priority immediately", "src/vrrp/src/rfc_tests.rs", "master_responds_to_lower_priority"),
    ("6.4.3", "-", "a MASTER responds to an equal priority from a lower address", "src/vrrp/src/rfc_tests.rs", "master_responds_to_equal_priority_from_lower_address"),
    ("6.4.3", "-", "packets for a VIP are accepted only in Accept_Mode", "fencing/gate/src/tests/accept_mode.rs", "no_accept_vip_answers_arp_but_drops_packets"),
    ("6.4.3", "-", "neighbour discovery works without Accept_Mode", "fencing/gate/src/tests/ipv6.rs", "no_accept_vip_takes_part_in_neighbour_discovery"),
    ("6.4.3", "6.4.3", "a MASTER forwards frames sent to the virtual MAC", "fencing/gate/src/tests/virtual_mac.rs", "closed_gate_blocks_input_of_virtual_mac"),
    ("7.1", "7.1", "a truncated packet is discarded", "src/vrrp/src/rfc_tests.rs", "truncated_advert_is_discarded"),
    ("7.1", "7.1", "the checksum must be valid", "src/vrrp/src/rfc_tests.rs", "wrong_checksum_is_discarded"),
    ("7.1", "7.1", "the VRID must match", "src/vrrp/src/rfc_tests.rs", "wrong_vrid_is_discarded"),
    ("7.1", "7.1", "the VRID must be configured on the receiving interface", "src/director/src/tests.rs", "vrid_is_scoped_to_its_interface_and_family"),
    ("7.1", "7.1", "the owner yields only to another owner", "src/vrrp/src/rfc_tests.rs", "owner_yields_only_to_another_owner"),
    ("-", "7.1", "the VRRPv2 interval must match", "src/vrrp/src/rfc_tests.rs", "wrong_v2_interval_is_discarded"),
    ("7.1", "-", "a VRRPv3 interval of zero is discarded", "src/vrrp/src/advert/tests.rs", "each_defect_has_its_own_discard_reason"),
    ("7.1", "-", "a different address list is accepted", "src/vrrp/src/rfc_tests.rs", "different_address_list_is_accepted"),
    ("7.1", "7.1", "a discarded packet changes no state and no timer", "tests/e2e/interop/hostile.rs", "ensure_flood_is_ignored"),
    ("7.2", "7.2", "every field is filled in", "src/vrrp/src/rfc_tests.rs", "encoder_fills_every_field"),
    ("7.2", "7.2", "advertisements are sent from the virtual MAC", "tests/e2e/interop/election.rs", "check_advert_source_mac"),
    ("7.3", "7.3", "the virtual MAC is 00-00-5e-00-01-VRID, or -02-VRID for IPv6", "src/config/src/tests/cluster.rs", "virtual_mac_gets_unique_interface"),
    ("7.4", "-", "no IPv6 address is derived from the virtual MAC", "src/kernel/src/tests.rs", "ipv6_vip_on_macvlan_reaches_link_local_client"),
    ("8.1.2", "8.2", "ARP replies carry the virtual MAC", "tests/e2e/interop/vmac_addr.rs", "arp_uses_virtual_mac"),
    ("8.1.2", "8.2", "IPv4 VIPs are announced by gratuitous ARP", "src/kernel/src/socket/tests.rs", "announcements_match_keepalived_captures"),
    ("8.1.2", "8.2", "announcements wait until the virtual MAC is active", "fencing/gate/src/tests/virtual_mac.rs", "closed_gate_blocks_all_output_of_virtual_mac"),
    ("8.2.2", "-", "solicited neighbour advertisements carry the virtual MAC", "tests/e2e/interop/election.rs", "check_neighbour_advertisements"),
    ("8.2.2", "-", "IPv6 VIPs are announced by unsolicited neighbour advertisements", "src/kernel/src/socket/tests.rs", "announcements_match_keepalived_captures"),
];

#[test]
fn every_requirement_has_a_test() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    for (rfc_9568, rfc_3768, requirement, file, test) in TABLE {
        let text = fs::read_to_string(root.join(file)).unwrap_or_default();
        assert!(
            text.contains(&format!("fn {test}(")),
            "{rfc_9568} / {rfc_3768}, {requirement}: no {test} in {file}"
        );
    }

    // Conversely, every test in the parent module must be listed.
    let source = fs::read_to_string(root.join("src/vrrp/src/rfc_tests.rs")).unwrap_or_default();
    let tests = source
        .split("#[test]\nfn ")
        .skip(1)
        .filter_map(|rest| rest.split('(').next());
    for test in tests {
        assert!(
            TABLE.iter().any(|(.., listed)| *listed == test),
            "{test} is missing from the table"
        );
    }
}
