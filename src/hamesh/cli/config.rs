//! `hamesh config`: validates and converts configuration files.
//!
//! The subcommands that change the configuration of the cluster are in [`super::revisions`].

use super::allow::AllowArgs;
use super::edit;
use super::exit::Failure;
use super::merge::MergeArgs;
use super::revisions::{ApplyOptions, RevisionCommand};
use hamesh_admin::status::catalogue::forwarding_problem;
use hamesh_config::{
    AgentKind, CheckMethod, CheckReport, Config, ConvertOptions, LeaseProfile, LocalService,
    ResourceConfig, ServiceConfig,
};
use hamesh_fencing::pace::tolerated_gap;
use hamesh_gate::{Gate, GateError, MAX_CHAIN_DEVICES};
use hamesh_kernel::process::check_runnable;
use hamesh_node::host::resources::{AgentFlaw, find_flaw, find_ocf_flaw};
use hamesh_process::daemon::format_check::is_upgrade_check;
use hamesh_state::command::Role;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

#[derive(clap::Subcommand)]
pub enum ConfigCommand {
    /// Change the cluster.toml of all nodes in $VISUAL or $EDITOR.
    ///
    /// Shows the differences and their effects, and after a confirmation acts as `hamesh config
    /// apply`. A text that does not take effect is kept beside hamesh.toml.
    #[command(after_help = "Examples:
  hamesh config edit
  hamesh config edit --confirm-within 5m")]
    Edit(ApplyOptions),
    #[command(flatten)]
    Revision(RevisionCommand),
    /// Let a cluster.toml run its scripts and open its files here.
    ///
    /// A director refuses a revision with a new or changed command, unit, OCF agent or file, until
    /// root on that host has allowed it. `hamesh config apply` does so for its own host.
    #[command(after_help = "Examples:
  hamesh config allow new.toml
  ssh lb2 hamesh config allow - < new.toml")]
    Allow(AllowArgs),
    /// Validate a hamesh.toml, cluster.toml or keepalived.conf.
    #[command(after_help = "Examples:
  hamesh config check /etc/hamesh/hamesh.toml
  hamesh config check /etc/keepalived/keepalived.conf")]
    Check {
        #[command(flatten)]
        input: InputArgs,
        /// Fail if there are warnings.
        #[arg(long)]
        strict: bool,
    },
    /// Print a keepalived.conf as an equivalent cluster.toml.
    #[command(after_help = "Examples:
  hamesh config convert /etc/keepalived/keepalived.conf --node lb1 > cluster.toml")]
    Convert {
        #[command(flatten)]
        input: InputArgs,
        /// The node that receives the file's priorities. Defaults to the short host name.
        #[arg(long, value_name = "NAME")]
        node: Option<String>,
        /// Keep the scripts that cannot run on this host, and that keepalived would ignore here.
        #[arg(long)]
        keep_scripts: bool,
    },
    /// Print one cluster.toml for the keepalived.conf files of all directors, or switch to it.
    #[command(after_help = "Examples:
  hamesh config merge
  hamesh config merge --install  # on each director")]
    Merge(MergeArgs),
}

#[derive(clap::Args)]
pub struct InputArgs {
    /// The file to read.
    file: PathBuf,
    /// Selects the `@` lines of a keepalived.conf, like `keepalived -i`. Defaults to the short host
    /// name.
    #[arg(long, short)]
    id: Option<String>,
}

impl ConfigCommand {
    pub fn run(self) -> Result<(), Failure> {
        match self {
            Self::Edit(options) => edit::run(&options)?,
            Self::Revision(command) => command.run()?,
            Self::Allow(args) => args.run()?,
            Self::Check { input, strict } => check(&input.file, input.id.as_deref(), strict)?,
            Self::Convert {
                input,
                node,
                keep_scripts,
            } => {
                let options = ConvertOptions {
                    node: node.as_deref(),
                    config_id: input.id.as_deref(),
                    keeps_scripts: keep_scripts,
                };
                print!("{}", hamesh_config::convert(&input.file, options)?);
            }
            Self::Merge(args) => args.run()?,
        }
        Ok(())
    }
}

/// Validates `file`, and prints its warnings and its timing. With `strict`, a warning is an error.
///
/// `id` selects the `@` lines of a keepalived.conf.
fn check(file: &Path, id: Option<&str>, strict: bool) -> Result<(), Failure> {
    // The daemon runs this command to validate an upgrade. It ignores warnings, so the slow host
    // checks are skipped in that case.
    let check_host = !is_upgrade_check().map_err(Failure::refused)?;
    let report = hamesh_config::check(file, id)?;
    let mut warnings: Vec<_> = report.warnings.iter().map(ToString::to_string).collect();

    // Only a hamesh.toml passes `load`, and is compared with this host. Other files may be meant
    // for another host.
    if check_host
        && let Ok(config) = hamesh_config::load(file)
        && config.node.role == Role::Director
    {
        for warning in host_warnings(&config) {
            warnings.push(format!("warning: {warning}"));
        }
    }

    // An agent calls the same tools on every host.
    for (name, resource) in &report.resources {
        if matches!(resource.agent.kind, AgentKind::Ocf(_))
            && let Some(flaw) = find_ocf_flaw(&resource.agent)
        {
            warnings.push(format!("warning: {}", describe_flaw(name, resource, &flaw)));
        }
    }

    for warning in &warnings {
        println!("{warning}");
    }

    // The daemon runs such a file, because its other parts work.
    if check_host && report.warnings.iter().any(|warning| warning.is_fault()) {
        return Err(format!("{} has errors", file.display()).into());
    }
    if check_host && let Some(server) = report.blocked_servers.first() {
        return Err(server.with_advice().into());
    }

    // The daemon runs such a file on a kernel that has no egress hook, or that omits missing
    // interfaces, so an upgrade must not fail here.
    if check_host && report.gate_devices > MAX_CHAIN_DEVICES {
        return Err(format!(
            "{} needs {} network devices, but {}",
            file.display(),
            report.gate_devices,
            GateError::TooManyDevices
        )
        .into());
    }

    if strict && !warnings.is_empty() {
        return Err(format!(
            "{} has warnings, which --strict treats as errors",
            file.display()
        )
        .into());
    }

    if check_host && !report.local_services.is_empty() {
        println!("{}", describe_localnode(&report.local_services).join("\n"));
    }
    println!("{}", describe_timing(&report).join("\n"));
    println!("{}: ok", file.display());
    Ok(())
}

/// The lines about the `services` for which this host is a real server.
pub(super) fn describe_localnode(services: &[LocalService]) -> Vec<String> {
    let mut vips = BTreeSet::new();
    let mut marked = BTreeSet::new();
    for service in services {
        vips.insert(service.vip);
        if service.protocol.is_none() {
            marked.insert(service.vip);
        }
    }
    let list = |vips: &BTreeSet<IpAddr>| {
        let vips: Vec<_> = vips.iter().map(IpAddr::to_string).collect();
        vips.join(", ")
    };

    let mut lines = vec![
        format!(
            "This host is also a real server, so `localnode` applies to {}.",
            list(&vips)
        ),
        "Its own programs can connect to those addresses only while it is MASTER.".to_owned(),
    ];
    if !marked.is_empty() {
        lines.push(format!(
            "A firewall mark can select any port, so other directors always reach all ports of \
             {} here.",
            list(&marked)
        ));
    }
    lines
}

/// The lines about the lease that `hamesh config check` prints.
fn describe_timing(report: &CheckReport) -> Vec<String> {
    let mut lines = describe_gaps(report.lease, report.vrrp_gap);
    if !report.sets_lease {
        lines.push("This applies to a new cluster. For an existing one, check hamesh.toml.".into());
    }
    lines
}

/// Describes the gaps that `lease` tolerates, and compares them with the `vrrp_gap` that keepalived
/// would.
pub fn describe_gaps(lease: LeaseProfile, vrrp_gap: Option<Duration>) -> Vec<String> {
    let ttl = lease.ttl;
    let gap = tolerated_gap(ttl);

    let mut lines = vec![
        format!(
            "The lease is {ttl:?}, so a network gap or a pause of up to {gap:?} causes no transition."
        ),
        "Trackers, health checks, BFD and keepalived peers keep their own timers.".to_owned(),
    ];
    if let Some(vrrp_gap) = vrrp_gap {
        lines.push(format!(
            "With these VRRP timers, keepalived tolerates a gap of {vrrp_gap:?}."
        ));
    }
    lines
}

/// Finds the parts of `config` that will not work on this host, such as missing
/// interfaces or scripts.
pub fn host_warnings(config: &Config) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, interface) in hamesh_config::missing_interfaces(config) {
        warnings.push(format!(
            "vip.{name} will be in FAULT: interface {interface} does not exist"
        ));
    }

    for (name, script) in &config.scripts {
        if let Err(error) = check_runnable(&script.command) {
            warnings.push(format!("track_script.{name} will fail: {error}"));
        }
    }

    warnings.extend(resource_warnings(config));

    if let Some(fencing) = &config.power_fencing
        && let Err(error) = check_runnable(&fencing.off.command)
    {
        warnings.push(format!("power_fencing.agent will fail: {error}"));
    }

    for (name, service) in &config.services {
        for error in check_script_errors(service) {
            warnings.push(format!(
                "service.{name} has a check script that cannot run: {error}"
            ));
        }
    }

    warnings.extend(forwarding_problem(config).map(|warning| warning.to_string()));

    // An unprivileged user cannot query nf_tables, and gets no warning.
    if matches!(Gate::is_supported(), Ok(false)) {
        warnings.push(GateError::NoNfTables.to_string());
    }

    warnings
}

/// Describes each resource of this node that is not installed, or may not work as expected.
fn resource_warnings(config: &Config) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut earlier: Vec<(&str, &ResourceConfig)> = Vec::new();
    for name in config.instances.keys() {
        let Some(instance) = config.local_instance(name) else {
            continue;
        };

        for resource in &instance.resources {
            if let Some(flaw) = find_flaw(&resource.agent) {
                warnings.push(describe_flaw(name, resource, &flaw));
            }

            if !resource.agent.names_its_object()
                && let Some((other, _)) = earlier.iter().find(|(_, it)| it.is_same_as(resource))
            {
                let subject = describe_resource(name, resource);
                warnings.push(format!(
                    "{subject} is the same as in vip.{other}, and so keeps running while a node \
                     holds either. If they are separate, give one of them another `name`"
                ));
            }
            earlier.push((name, resource));
        }
    }

    warnings
}

fn describe_flaw(vip: &str, resource: &ResourceConfig, flaw: &AgentFlaw) -> String {
    let subject = describe_resource(vip, resource);
    match flaw {
        AgentFlaw::Unusable(error) => format!("{subject} will fail: {error}"),
        AgentFlaw::Hazard(hazard) => format!("{subject}: {hazard}"),
    }
}

fn describe_resource(vip: &str, resource: &ResourceConfig) -> String {
    format!("resource {} of vip.{vip}", resource.name)
}

/// Returns the distinct reasons why the check scripts of `service` cannot run.
fn check_script_errors(service: &ServiceConfig) -> BTreeSet<String> {
    let mut errors = BTreeSet::new();
    for server in service.server_settings() {
        for check in server.checks.iter() {
            if let CheckMethod::Script { command, .. } = &check.method
                && let Err(error) = check_runnable(command)
            {
                errors.insert(error.to_string());
            }
        }
    }

    errors
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_config::{Loader, MemoryFiles};

    const NODE: &str = "[node]\nname = 'lb1'\nlisten = '10.0.0.11:7112'\ncluster = 'cluster.toml'";

    /// The warnings on lb1 about a missing OCF agent, for a VIP that only `candidate` may hold.
    fn agent_warnings(candidate: &str) -> Vec<String> {
        let cluster = format!(
            "[vip.web]\ninterface = 'lo'\nvrid = 1\naddresses = ['10.0.0.100/24']\n\
             priority = {{ {candidate} = 100 }}\nresources = [{{ ocf = 'none:missing' }}]"
        );
        let files = MemoryFiles::from_iter([
            ("/etc/hamesh/hamesh.toml", NODE),
            ("/etc/hamesh/cluster.toml", cluster.as_str()),
        ]);
        let config = Loader::new(Path::new("/etc/hamesh/hamesh.toml"))
            .files(files)
            .load()
            .unwrap();

        let mut warnings = host_warnings(&config);
        warnings.retain(|warning| warning.starts_with("resource "));
        warnings
    }

    #[test]
    fn check_names_the_tolerated_gap() {
        let describe = |sets_lease| {
            let report = CheckReport {
                warnings: Vec::new(),
                lease: LeaseProfile::default(),
                sets_lease,
                vrrp_gap: Some(Duration::from_secs(6)),
                resources: Vec::new(),
                blocked_servers: Vec::new(),
                gate_devices: 0,
                local_services: Vec::new(),
            };
            describe_timing(&report).join(" ")
        };

        let configured = describe(true);
        for phrase in ["lease is 2.4s", "up to 2s", "gap of 6s"] {
            assert!(configured.contains(phrase), "{configured}");
        }

        assert!(!configured.contains("check hamesh.toml"));
        assert!(describe(false).contains("check hamesh.toml"));
    }

    #[test]
    fn missing_resource_agent_causes_a_warning_only_on_a_candidate() {
        let expected = "resource missing of vip.web will fail: cannot run \
                        /usr/lib/ocf/resource.d/none/missing: No such file or directory \
                        (os error 2)";
        assert_eq!(agent_warnings("lb1"), [expected]);
        assert_eq!(agent_warnings("lb2"), Vec::<String>::new());
    }
}
