//! Notifications of ruleset changes.

use super::*;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

fn is_readable(monitor: &RulesetMonitor) -> bool {
    poll(
        &mut [PollFd::new(monitor, PollFlags::IN)],
        Some(&Timespec::default()),
    )
    .unwrap()
        > 0
}

fn monitored_gate(lan: &Lan) -> (Gate, RulesetMonitor) {
    lan.director
        .run(|| (install_unprotected(), RulesetMonitor::new().unwrap()))
}

#[test]
#[ignore = "needs network namespaces"]
fn monitor_reports_only_changes_by_other_processes() {
    let lan = Lan::new();
    let (mut gate, mut monitor) = monitored_gate(&lan);
    gate.hold(&web()).unwrap();
    assert!(!monitor.drain(&gate));
    for damage in [
        "flush ruleset",
        "flush chain arp hamesh lease",
        "add element inet hamesh held4 { 10.9.0.11 }",
    ] {
        gate.arm(lease_now() + LONG_LEASE).unwrap();
        assert!(
            !is_readable(&monitor),
            "the gate's own transactions must be filtered out"
        );
        assert!(lan.director.command("nft", damage).status.success());
        assert!(is_readable(&monitor) && monitor.drain(&gate), "{damage}");
        assert!(!gate.is_intact().unwrap(), "{damage}");
        gate.repair().unwrap();
    }
    assert!(!monitor.drain(&gate));
}

#[test]
#[ignore = "needs network namespaces"]
fn monitor_reports_lost_notifications() {
    let lan = Lan::new();
    let (mut gate, mut monitor) = monitored_gate(&lan);
    rustix::net::sockopt::set_socket_recv_buffer_size(&monitor, 0).unwrap();
    // Before the first drain, the gate's own transactions are queued too.
    for _ in 0..20 {
        gate.close().unwrap();
    }
    assert!(monitor.drain(&gate));
    assert!(!is_readable(&monitor) && !monitor.drain(&gate));
}
