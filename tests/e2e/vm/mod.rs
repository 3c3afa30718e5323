//! Tests that need a kernel of their own. Each test case boots a virtual machine, in which this
//! executable runs a list of checks and prints a line for each.
//!
//! The guests use [`Vm::virtual_time`]. A long lease alone would not protect them from a loaded
//! host, because hamesh closes its gate when one nftables update takes more than about 1% of the
//! lease.
//!
//! To run a single check: `src/lab/vm boot --virtual-time PROGRAM MODULE::CHECK`. `PROGRAM` is the
//! `e2e` binary below `target/debug/build/hamesh/`.

mod anycast;
mod clocks;
pub mod daemon;
mod dashboard;
mod deployment;
mod failed_server;
mod interfaces;
mod maintenance;
mod migration;
pub mod network;
mod nftables;
mod node;
mod pair;
mod pauses;
mod pool;
mod recipe;
mod schedulers;
mod sites;
mod standalone;
mod table;
mod tie_breaker;
mod traffic;
mod tunnels;

use crate::faults::resets;
use crate::harness::TestCase;
use crate::host::paths::{Fault, all_paths_are_fenced};
use crate::observe::demo;
use crate::package::{cached_deb, racks};
use anyhow::{Context, Result, ensure};
use hamesh_lab::gate_fixture;
use hamesh_lab::vm::{REQUIRED_PROGRAMS, Vm};
use hamesh_lab::workdir::{fresh_dir, print_log_tails};
use std::path::Path;
use std::time::Instant;

/// A function that runs in the guest. By default it receives an empty directory and builds its own
/// hosts.
struct Check<Body = fn(&Path) -> Result<()>> {
    name: &'static str,
    body: Body,
}

/// Ends a check that the guest's kernel cannot run. The text names the missing prerequisite.
#[derive(Debug, thiserror::Error)]
#[error("needs {0}")]
struct NotRun(&'static str);

/// Lists checks, each named after its function.
macro_rules! checks {
    ($($body:path),+ $(,)?) => { &[$(Check { name: stringify!($body), body: $body }),+] };
}
use checks;

/// One test case.
struct Boot {
    name: &'static str,
    vm: Vm,
    /// The installed programs that the checks start.
    programs: &'static [&'static str],
    checks: &'static [Check],
}

const GUEST: Vm = Vm {
    virtual_time: true,
    root_in_memory: false,
    kernel_arguments: "",
    debian_release: None,
};

const DEFAULT_BOOT: Boot = Boot {
    name: "vm::ipvs_forwards_traffic_under_a_lease",
    vm: GUEST,
    programs: &["ip", "ipvsadm"],
    checks: checks![
        table::written_table_matches_ipvsadm_output,
        table::table_restored_by_ipvsadm_reads_back_equal,
        table::updates_keep_foreign_services,
        table::rejected_change_is_reported_and_others_apply,
        table::timeouts_and_sync_daemons_read_back_equal,
        traffic::every_tunnel_type_balances_tcp,
        node::serves_only_under_a_lease,
    ],
};

/// Installs the package, which is built before the guest starts.
const PACKAGE_BOOT: Boot = Boot {
    name: "vm::tutorial_builds_directors_in_three_racks",
    vm: GUEST,
    programs: &["systemd-nspawn", "dh", "keepalived", "nginx", "curl"],
    checks: checks![racks::tutorial_is_followed],
};

const FULL_BOOTS: &[Boot] = &[
    Boot {
        name: "vm::lvs_sites_serve_as_under_keepalived",
        vm: GUEST,
        programs: &["ip", "nft", "keepalived"],
        checks: sites::CHECKS,
    },
    Boot {
        name: "vm::migration_compares_checks_with_keepalived",
        vm: GUEST,
        programs: &["ip", "ipvsadm", "keepalived"],
        checks: checks![migration::dropped_server_blocks_a_migration_without_force],
    },
    Boot {
        name: "vm::service_options_control_scheduling",
        vm: GUEST,
        programs: &["ip", "nft"],
        checks: checks![
            traffic::nat_balances_sctp,
            schedulers::each_scheduler_follows_its_policy,
            schedulers::twos_uses_both_servers,
            schedulers::thresholds_limit_connections,
            schedulers::persistence_granularity_groups_clients,
            schedulers::one_packet_schedules_each_datagram,
        ],
    },
    Boot {
        name: "vm::node_maintains_its_ipvs_table",
        vm: GUEST,
        programs: &["ip", "ipvsadm"],
        checks: checks![
            node::reload_changes_services_and_keeps_connections,
            node::memory_is_locked_again_after_a_reload,
            node::heaps_get_no_huge_pages,
            node::restart_in_place_keeps_a_dead_server_out,
            node::start_after_kill_removes_stale_services,
            node::large_table_is_complete_before_the_gate_opens,
        ],
    },
    Boot {
        name: "vm::clients_leave_a_failed_server",
        vm: GUEST,
        programs: &["ip"],
        checks: checks![
            failed_server::udp_flows_leave_a_failed_server,
            failed_server::persistent_clients_leave_a_failed_server_but_not_a_drained_one,
        ],
    },
    Boot {
        name: "vm::pool_keeps_connections_through_dns_changes",
        vm: GUEST,
        programs: &["ip", "dnsmasq"],
        checks: checks![pool::healthy_servers_are_never_traded_for_none],
    },
    Boot {
        name: "vm::deployment_waits_for_clients_and_checks",
        vm: GUEST,
        programs: &["ip"],
        checks: checks![
            deployment::rolling_deployment_loses_no_request,
            deployment::unfinished_drain_reports_its_clients,
        ],
    },
    Boot {
        name: "vm::deployment_keeps_states_and_counts_clients",
        vm: GUEST,
        programs: &["ip", "nft"],
        checks: checks![
            deployment::script_leaves_a_disabled_server_disabled,
            deployment::drain_ends_after_moves_under_load,
            deployment::drain_counts_the_udp_flows_of_a_mark,
        ],
    },
    Boot {
        name: "vm::deployment_is_safe_with_every_scheduler",
        vm: GUEST,
        programs: &["ip"],
        checks: checks![deployment::no_scheduler_refuses_a_client],
    },
    Boot {
        name: "vm::gate_and_watchdog_fence_a_frozen_node",
        vm: GUEST,
        programs: &["ip", "nft"],
        checks: checks![
            nftables::gate_outlasts_a_flush,
            nftables::flushed_gate_is_restored_without_a_renewal,
            nftables::saved_ruleset_is_replaced,
            interfaces::vips_on_vlan_vrf_and_ipvlan_are_fenced,
            node::watchdog_fires_only_while_frozen,
        ],
    },
    Boot {
        name: "vm::tunnels_carry_vips",
        vm: GUEST,
        programs: &["ip", "wg"],
        checks: checks![tunnels::vips_on_wireguard_and_gre_are_served_and_fenced],
    },
    Boot {
        name: "vm::services_fail_over_between_two_directors",
        vm: GUEST,
        programs: &["ip", "ipvsadm", "nft"],
        checks: checks![pair::services_follow_the_lease],
    },
    Boot {
        name: "vm::services_fail_over_with_a_tie_breaker",
        vm: GUEST,
        programs: &["ip"],
        checks: checks![tie_breaker::services_follow_a_takeover],
    },
    Boot {
        name: "vm::standalone_services_run_on_every_director",
        vm: GUEST,
        programs: &["ip", "nft"],
        checks: checks![standalone::every_director_with_a_lease_serves],
    },
    Boot {
        name: "vm::anycast_connections_survive_director_changes",
        vm: GUEST,
        programs: &["ip", "ipvsadm", "bird"],
        checks: checks![
            anycast::direct_routing_survives_director_changes,
            anycast::tunnels_survive_director_changes,
            anycast::route_follows_the_quorum_of_a_tracked_service,
        ],
    },
    Boot {
        name: "vm::lvs_direct_routing_recipe_balances_and_fails_over",
        vm: GUEST,
        programs: &["ip", "sysctl", "nginx"],
        checks: checks![recipe::direct_routing_balances_and_fails_over],
    },
    Boot {
        name: "vm::maintenance_recipe_loses_no_request",
        vm: GUEST,
        programs: &["ip", "nginx", "haproxy"],
        checks: checks![maintenance::both_hosts_reboot_without_a_lost_request],
    },
    Boot {
        name: "vm::dashboard_graphs_real_traffic",
        vm: GUEST,
        programs: &["ip", "nginx", "chromium", "chromedriver"],
        checks: checks![dashboard::graphs_follow_the_traffic],
    },
    Boot {
        name: "vm::demo_balances_requests",
        vm: GUEST,
        programs: &[],
        checks: checks![demo::demo_balances_with_ipvs],
    },
    Boot {
        name: "vm::every_forwarding_path_is_fenced",
        vm: GUEST,
        programs: &["ip", "nft"],
        checks: &[
            Check {
                name: "paths::partition",
                body: |dir| all_paths_are_fenced(dir, Fault::Partition),
            },
            Check {
                name: "paths::freeze",
                body: |dir| all_paths_are_fenced(dir, Fault::Freeze),
            },
            Check {
                name: "paths::kill",
                body: |dir| all_paths_are_fenced(dir, Fault::Kill),
            },
        ],
    },
    Boot {
        name: "vm::linux_5_10_fences_and_resets",
        vm: Vm {
            debian_release: Some("bullseye"),
            ..GUEST
        },
        programs: &["ip", "nft", "ss"],
        checks: &[
            Check {
                name: "paths::freeze",
                body: |dir| all_paths_are_fenced(dir, Fault::Freeze),
            },
            Check {
                name: "resets::beside_closed_connections",
                body: resets::beside_closed_connections,
            },
        ],
    },
    Boot {
        name: "vm::clock_changes_and_suspend_do_not_extend_a_lease",
        vm: Vm {
            root_in_memory: true,
            ..GUEST
        },
        programs: &[],
        // Suspend comes last, because the kernel cannot load modules afterwards.
        checks: checks![
            clocks::stepped_clock_does_not_extend_a_lease,
            clocks::small_backward_step_leaves_no_slot_beyond_the_deadline,
            clocks::slewed_clock_does_not_extend_a_lease,
            clocks::suspend_does_not_extend_a_lease,
        ],
    },
    Boot {
        name: "vm::kernel_without_nf_tables_is_rejected",
        vm: Vm {
            kernel_arguments: "module_blacklist=nf_tables",
            ..GUEST
        },
        programs: &["ip"],
        checks: checks![nftables::start_without_nf_tables_fails],
    },
];

impl Boot {
    /// `prepare` runs on this machine, before the boot.
    fn test_case(&'static self, prepare: fn(&Path) -> Result<()>) -> TestCase {
        let names: Vec<&str> = self.checks.iter().map(|check| check.name).collect();
        let body = move |dir: &Path| {
            prepare(dir)?;
            self.vm.run_current_exe(&names)
        };

        TestCase::new(self.name, body)
            .needs(REQUIRED_PROGRAMS)
            .needs(self.programs)
    }
}

pub fn cases() -> Vec<TestCase> {
    let package_case = PACKAGE_BOOT.test_case(|dir| cached_deb(dir).map(drop));
    FULL_BOOTS
        .iter()
        .map(|boot| boot.test_case(|_| Ok(())).full())
        .chain([package_case.full(), DEFAULT_BOOT.test_case(|_| Ok(()))])
        .chain(pauses::cases())
        .collect()
}

/// The entry point inside the guest. The arguments are the names of the checks to run.
pub fn guest_main() -> Result<()> {
    let names: Vec<String> = std::env::args().skip(1).collect();
    if names.first().context("expected the names of checks")? == gate_fixture::CHILD_ARGUMENT {
        return gate_fixture::run_child();
    }
    let mut failed = Vec::new();
    for name in names {
        let mut checks = FULL_BOOTS
            .iter()
            .chain([&DEFAULT_BOOT, &PACKAGE_BOOT])
            .flat_map(|boot| boot.checks);
        let check = checks
            .find(|check| check.name == name)
            .with_context(|| format!("no check is named {name}"))?;
        let dir = fresh_dir("vm")?;
        if let Err(error) = run_and_report(&name, || (check.body)(&dir)) {
            println!("{error:#}");
            print_log_tails(&dir);
            failed.push(name);
        }
    }
    ensure!(failed.is_empty(), "failed checks: {}", failed.join(", "));
    Ok(())
}

fn run_and_report(name: &str, body: impl FnOnce() -> Result<()>) -> Result<()> {
    let start = Instant::now();
    let result = body();
    if let Err(error) = &result
        && error.is::<NotRun>()
    {
        // `tests/run` repeats this line if .config/nextest.toml shows the output of the test case.
        println!("NOT RUN: {name}: {error}");
        return Ok(());
    }

    println!(
        "{name}: {} ({:.1} s)",
        if result.is_ok() { "ok" } else { "FAILED" },
        start.elapsed().as_secs_f32()
    );
    result
}
