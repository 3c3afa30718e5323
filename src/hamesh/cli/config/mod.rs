//! `hamesh config`: validates and converts configuration files.
//!
//! The subcommands that change the configuration of the cluster are in [`revisions`].

mod allow;
mod apply_report;
mod edit;
mod merge;
pub mod revisions;

use super::exit::Failure;
use allow::AllowArgs;
use hamesh_admin::assessment::assess_file;
use hamesh_admin::status::catalogue::forwarding_problem;
use hamesh_config::finding::{Assessor, Finding};
use hamesh_config::{CheckReport, Config, ConvertOptions, LeaseProfile, LocalService};
use hamesh_fencing::pace::{tolerated_gap, tolerated_lan_gap};
use hamesh_gate::{Gate, GateError};
use hamesh_model::private_text::remove_marks;
use hamesh_process::daemon::format_check::is_upgrade_check;
use hamesh_state::command::Role;
use merge::MergeArgs;
use revisions::{ApplyOptions, RevisionCommand};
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
    let config = &report.config;

    let findings = if check_host {
        assess_file(&report)
    } else {
        Vec::new()
    };
    let decision = Assessor::Check.decide(findings, false);

    let mut warnings: Vec<_> = config.warnings.iter().map(ToString::to_string).collect();
    warnings.extend(describe_warnings(&decision.warnings));
    if check_host && report.is_node_file && config.node.role == Role::Director {
        warnings.extend(host_warnings(config));
    }
    for warning in &warnings {
        println!("{}", remove_marks(warning));
    }

    match decision.errors.first() {
        Some(error) if error.code.is_from_parser() => {
            return Err(format!("{} has errors", file.display()).into());
        }
        Some(error) => return Err(error.to_string().into()),
        None if strict && !warnings.is_empty() => {
            let file = file.display();
            return Err(format!("{file} has warnings, which --strict treats as errors").into());
        }
        None => {}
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

    let mut lines = vec![format!(
        "The lease is {ttl:?}, so a network gap or a pause of up to {gap:?} causes no transition."
    )];

    let lan_gap = tolerated_lan_gap(ttl, 2);
    if lan_gap > gap {
        lines.push(format!(
            "With two mesh links, a gap in only one network may last up to {lan_gap:?}."
        ));
    }

    lines.push("Trackers, health checks, BFD and keepalived peers keep their own timers.".into());
    if let Some(vrrp_gap) = vrrp_gap {
        lines.push(format!(
            "With these VRRP timers, keepalived tolerates a gap of {vrrp_gap:?}."
        ));
    }
    lines
}

/// Formats `findings`, except those that are printed with an excerpt of the file.
pub fn describe_warnings(findings: &[Finding]) -> impl Iterator<Item = String> {
    let others = findings.iter().filter(|it| !it.code.is_from_parser());
    others.map(|finding| remove_marks(&finding.to_warning()))
}

/// Describes what the kernel of this host lacks for `config`.
pub fn host_warnings(config: &Config) -> Vec<String> {
    let mut warnings =
        Vec::from_iter(forwarding_problem(config).map(|it| format!("warning: {it}")));

    // An unprivileged user cannot query nf_tables, and gets no warning.
    if matches!(Gate::is_supported(), Ok(false)) {
        warnings.push(format!("warning: {}", GateError::NoNfTables));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_testing::resolve_config;

    #[test]
    fn two_links_are_named_only_if_they_tolerate_a_longer_gap() {
        let describe = |millis| {
            let lease = LeaseProfile {
                ttl: Duration::from_millis(millis),
                ..LeaseProfile::default()
            };
            describe_gaps(lease, None).join(" ")
        };

        assert!(describe(1000).contains("only one network may last up to 2s"));
        for millis in [125, 2400] {
            assert!(!describe(millis).contains("links"), "{millis}");
        }
    }

    #[test]
    fn check_names_the_tolerated_gap() {
        let describe = |sets_lease| {
            let report = CheckReport {
                config: Config::clone(&resolve_config("")),
                is_node_file: sets_lease,
                lease: LeaseProfile::default(),
                sets_lease,
                vrrp_gap: Some(Duration::from_secs(6)),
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
}
