//! Prints what `hamesh migrate` will do to this host, and what will differ afterwards.

use crate::cli::config::{describe_warnings, host_warnings};
use crate::cli::joining::provision;
use crate::setup::check_trial::CheckTrial;
use crate::setup::dump_files::{Dump, DumpFiles};
use crate::setup::host::Host;
use crate::setup::keepalived_links::may_be_direct_cable;
use crate::setup::migration_order::find_displaced_lan;
use crate::setup::readiness::election_time;
use crate::setup::runtime::block_on;
use crate::setup::stand_in::PID_FILE;
use hamesh_admin::tie_breaker_choice::{Selection, TieBreakerError};
use hamesh_config::finding::Finding;
use hamesh_config::{Config, LeaseProfile, longest_vrrp_gap};
use hamesh_mesh::transport::lease_address;
use hamesh_node::host::keepalived::Keepalived;

pub fn print_trial(trial: &CheckTrial) {
    if trial.passed > 0 {
        println!("checks      pass for {} of the real servers", trial.passed);
    }
    for remark in &trial.remarks {
        println!("not passed  {remark}");
    }
    for server in &trial.dropped {
        println!("would drop  {server}");
    }
}

/// Prints what will be migrated, the warnings, and the effects on this host.
pub fn print_plan(
    keepalived: &Keepalived,
    config: &Config,
    warnings: &[Finding],
    creates_cluster: bool,
) {
    let id = keepalived
        .config_id
        .as_ref()
        .map(|id| format!(", ID {id}"))
        .unwrap_or_default();
    let state = if keepalived.pid.is_some() {
        "running"
    } else {
        "not running"
    };
    println!(
        "keepalived  {}{id} ({state})",
        keepalived.config_file.display()
    );
    provision::print_node(&config.node);

    let host = Host::inspect(&[]);
    let mut held = Vec::new();
    for (name, instance) in &config.instances {
        let is_held = instance
            .all_addresses()
            .any(|vip| host.interface_with(vip.addr()).is_some());
        let addresses: Vec<_> = instance
            .all_addresses()
            .map(|vip| vip.to_string())
            .collect();
        println!(
            "instance    {name}: {} on {}{}",
            addresses.join(" "),
            instance.interface,
            if is_held { " (MASTER)" } else { "" }
        );
        if is_held {
            held.push(name.as_str());
        }
    }
    println!("services    {}\n", config.services.len());

    for warning in &config.warnings {
        println!("{warning}");
    }
    for warning in describe_warnings(warnings).chain(host_warnings(config)) {
        println!("{warning}");
    }
    print_tracked_cables(&host, config);

    print_consequences(config, creates_cluster, &held);
    print_monitoring(keepalived);
}

/// Warns of the instances that enter FAULT together with their peer.
fn print_tracked_cables(host: &Host, config: &Config) {
    for (name, instance) in &config.instances {
        let interface = &instance.interface;
        if instance.track_primary && may_be_direct_cable(host, config, interface) {
            println!(
                "warning: if {interface} is a direct cable, it loses its carrier when the other host \
                 loses its power, and {name} then enters FAULT instead of taking over. Add \
                 `dont_track_primary` to {name} on both hosts"
            );
        }
    }
}

/// Prints the tie-breaker that a pair would try, or why it has none.
pub fn print_tie_breaker(selection: &Result<Selection, TieBreakerError>) {
    match selection {
        Ok(Selection {
            address, interface, ..
        }) => println!("A pair would try {address} on {interface} as its tie-breaker.\n"),
        Err(error) => println!("No tie-breaker qualifies for a pair: {error}.\n"),
    }
}

/// Prints how hamesh differs from keepalived on any host.
pub fn print_differences(config: &Config) {
    println!("What will differ:");
    println!(
        "- VIPs are served only with a quorum. A pair needs a witness, a tie-breaker or power \
         fencing."
    );
    print_ports(config);
    println!("- Each instance must have the same name on all hosts.");
    println!("- Split brain remains possible until keepalived is replaced on all hosts.");
    println!(
        "- Scripts run with the umask 0022 instead of keepalived's, which is 0177 by default."
    );
    println!();
}

/// Prints the effects of the switch on this host, including its outages. `held` are the instances
/// for which it is MASTER.
fn print_consequences(config: &Config, creates_cluster: bool, held: &[&str]) {
    if creates_cluster {
        println!(
            "- This host creates a new cluster. If another host has been migrated, pass a token \
             from that host."
        );
    }
    print_order(config);
    print_lease(config);
    print_localnode(config);

    if !held.is_empty() {
        println!(
            "- This host is MASTER. Its VIPs move to a BACKUP while keepalived stops and hamesh \
             starts."
        );
        println!(
            "  Without a healthy BACKUP, they are down for about {} s.",
            election_time(config).as_secs() + 1
        );
        print_failback(config, held);
    }
    if config
        .services
        .values()
        .any(|service| service.vip.is_none())
    {
        println!(
            "- Virtual servers without a VRRP instance are down on this host until hamesh has \
             started."
        );
    }
    println!();
}

/// Prints the order of the hosts, if it differs from the usual one.
fn print_order(config: &Config) {
    if let Ok(Some(interface)) = block_on(find_displaced_lan(config)) {
        println!(
            "- Migrate the MASTER first. With `use_vmac`, keepalived's route wins over that of \
             {interface}, so the other hosts cannot reach a keepalived MASTER.\n  Each later host must be BACKUP \
             when you migrate it. With `nopreempt`, restart its keepalived just before."
        );
    }
}

/// Prints the gaps that the lease tolerates, and a shorter lease if the VRRP timers allow one.
fn print_lease(config: &Config) {
    let vrrp_gap = longest_vrrp_gap(&config.instances);
    let gaps = crate::cli::config::describe_gaps(config.lease, vrrp_gap);
    println!("- {}", gaps.join("\n  "));

    if let Some(shortest) = vrrp_gap.map(LeaseProfile::shortest_ttl)
        && shortest < config.lease.ttl
    {
        println!(
            "  For a faster failover, set `ttl = \"{}\"` under [lease] in hamesh.toml, on all hosts. \
             Below 1 s, an upgrade can move the VIPs, and a tie-breaker is no faster.",
            humantime::format_duration(shortest)
        );
    }
}

/// Prints which of the `held` instances may return to this host.
fn print_failback(config: &Config, held: &[&str]) {
    let preempting: Vec<_> = held
        .iter()
        .copied()
        .filter(|name| !config.instances[*name].nopreempt)
        .collect();
    if preempting.is_empty() {
        println!("  With `nopreempt`, they stay on that BACKUP.");
        return;
    }

    println!(
        "  If this host has the highest priority for {}, a failback follows once hamesh runs. The \
         notify scripts of both hosts then run twice, usually within seconds.",
        preempting.join(", ")
    );
}

/// Prints what the site's monitoring keeps, and what it loses.
fn print_monitoring(keepalived: &Keepalived) {
    let files = DumpFiles::of(keepalived);
    let paths = Dump::ALL.into_iter().flat_map(|dump| files.paths(dump));
    let paths: Vec<_> = paths.map(|path| path.display().to_string()).collect();

    println!("Monitoring:");
    println!(
        "- keepalived's signals still write {}. These dumps have only the fields that the \
         Prometheus exporters read, and their counters start again.",
        paths.join(", ")
    );
    println!("- There are no dumps of the virtual servers or of BFD.");
    println!(
        "- The log of keepalived.service keeps the lines such as \"Entering MASTER STATE\". All \
         other messages differ, and are in `journalctl -u hamesh`."
    );
    println!(
        "- Only one process is called keepalived. Its ID is in {PID_FILE}, the only PID file."
    );
    println!("- SNMP needs `hamesh snmp`, and has no traps. There is no D-Bus interface.\n");
}

/// Prints the consequences if this host is also a real server.
fn print_localnode(config: &Config) {
    let services: Vec<_> = config.local_services().copied().collect();
    if services.is_empty() {
        return;
    }

    println!(
        "- {}",
        crate::cli::config::describe_localnode(&services).join("\n  ")
    );
    println!(
        "  While a keepalived host is MASTER, the connections that it forwards to this host hang. \
         Migrate the host with the highest priority first, or stop the server here until then."
    );
}

/// Prints the ports that keepalived does not have, and who can use them.
fn print_ports(config: &Config) {
    let mesh = config.node.address.first().listen;
    let lease = lease_address(mesh).port();
    println!(
        "- hamesh listens on UDP ports {} and {lease} for its members.",
        mesh.port()
    );

    if let Some(api) = config.admin.listen {
        println!("- Any user who can connect to {api} can read the status, without script output.");
    }
}
