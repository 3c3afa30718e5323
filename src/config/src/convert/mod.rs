//! Converts a `keepalived.conf` into an equivalent `cluster.toml`.
//!
//! The file is parsed and validated as usual, and the validated configuration is then written out,
//! without the keys that have their default value.
//!
//! [`vrrp`], [`service`] and [`notify`] build one [`table`] for each part of the configuration.
//! [`document`] collects these tables, and prints them. `merge` combines the results of several
//! hosts.

mod changes;
pub(crate) mod document;
mod merge;
mod notify;
mod service;
mod table;
mod vrrp;

use super::diagnostic::{ConfigErrors, Diagnostic, ParseContext, Span};
use super::format::{BLANK_FILE, FileFormat};
use super::keepalived;
use super::schema::{Config, LeaseProfile, NodeConfig, longest_vrrp_gap};
use super::snapshot::ConfigSnapshot;
use super::validate::validate;
use changes::{describe_advertisements, describe_first_failure, describe_rename, describe_timers};
use document::{Document, comment_line, render_changes};
use hamesh_state::command::to_hex;
use hamesh_vrrp::Auth;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::Path;
use table::Table;

pub use merge::{Merged, merge};

/// The comment that lists the edits which the operator must make to the output.
const INSTRUCTIONS: &str = "\
# This output describes one host. `hamesh config merge` combines those of a migrated cluster.
# Otherwise, before you use it on all nodes:
# - add the other nodes to each `priority`, `source` and unicast `peers` setting;
# - remove host-specific values: the `source` of checks, and the `name` and `helo` of mail;
# - for an existing cluster, remove any lease section, so that the nodes keep their lease.
";

/// Starts the names of the [`secret_files`]. It distinguishes them from the files of the operator,
/// so that a purge of the package can delete them.
const MERGED_SECRET_PREFIX: &str = "merged-";

/// The options of [`convert`].
#[derive(Clone, Copy, Debug, Default)]
pub struct ConvertOptions<'a> {
    /// The node for which priorities and other per-node values are written. Defaults to the short
    /// host name.
    pub node: Option<&'a str>,
    /// Selects the `@id` lines. Defaults to the short host name.
    pub config_id: Option<&'a str>,
    /// Whether to keep the scripts that keepalived ignores because they cannot run on this host.
    pub keeps_scripts: bool,
}

/// Returns the text of a `cluster.toml`, with the parser's warnings as comments.
///
/// Passwords and keys are replaced by the names of files that the operator must create.
///
/// # Errors
/// The file cannot be read, is not a `keepalived.conf`, or is invalid.
pub fn convert(path: &Path, options: ConvertOptions<'_>) -> Result<String, ConfigErrors> {
    let mut cx = ParseContext::with_script_scan(ConfigSnapshot::new(path, None));
    cx.is_converting = true;
    cx.keeps_unusable_scripts = options.keeps_scripts;

    let Some(file) = cx.open(path) else {
        return cx.finish(|_| None);
    };
    if FileFormat::is_blank(&file) {
        cx.error(&Span::whole_file(&file), BLANK_FILE);
        return cx.finish(|_| None);
    }
    if FileFormat::detect(&file) != FileFormat::Keepalived {
        let error = Diagnostic::error(
            &Span::whole_file(&file),
            "this is a hamesh TOML file, not a keepalived.conf",
        );
        cx.report(error.help("it needs no conversion; validate it with `hamesh config check`"));
        return cx.finish(|_| None);
    }

    let node = match options.node {
        Some(node) => node.to_owned(),
        None => cx.files.short_host_name().to_lowercase(),
    };

    let raw = keepalived::parse(&file, options.config_id, &cx);
    let namespace = raw.net_namespace.clone();
    // A `keepalived.conf` has no mesh address, and the output does not need one.
    let node = NodeConfig::new(&node, (Ipv4Addr::UNSPECIFIED, 0).into());
    let mut config = validate(raw, None, &[], &cx).into_config(node);
    config.lease = LeaseProfile::for_vrrp_gap(longest_vrrp_gap(&config.instances));

    cx.finish(|warnings| {
        let document = build_document(&config, "");

        let mut output = render_header(path, &warnings, namespace.as_deref());
        output += INSTRUCTIONS;
        output += document.script_notice();
        output += &render_changes(conversion_changes(&config));
        output += &document.to_string();

        Some(output)
    })
}

/// Returns the sections of a `cluster.toml` for `config`, which comes from a `keepalived.conf`.
pub fn convert_loaded(config: &Config) -> String {
    let document = build_document(config, MERGED_SECRET_PREFIX);
    render_changes(conversion_changes(config)) + &document.to_string()
}

/// Describes the changes of behaviour that the conversion of `config` causes.
pub fn conversion_changes(config: &Config) -> Vec<String> {
    let mut changes = Vec::new();
    for (name, instance) in &config.instances {
        changes.extend(describe_rename(name, &instance.notify));
        changes.extend(describe_advertisements(name, instance));
    }
    for (name, group) in &config.sync_groups {
        changes.extend(describe_rename(name, &group.notify));
    }
    for (name, service) in &config.services {
        changes.extend(describe_first_failure(name, service));
    }
    changes.extend(config.services.values().find_map(describe_timers));
    changes
}

/// Returns the contents of the password and key files that the conversion of `config` names.
pub fn secret_files(config: &Config) -> BTreeMap<String, Vec<u8>> {
    let mut files = BTreeMap::new();
    for (name, instance) in &config.instances {
        let stem = format!("{MERGED_SECRET_PREFIX}{name}");
        if let Auth::Pass(password) | Auth::Ah(password) = &instance.auth {
            let unpadded = password.bytes().iter().take_while(|byte| **byte != 0);
            files.insert(vrrp::password_file(&stem), unpadded.copied().collect());
        }

        for (id, key) in instance.hmac.iter().flat_map(|hmac| &hmac.keys) {
            let digits = to_hex(&key.0);
            files.insert(vrrp::key_file(&stem, *id), format!("hex:{digits}").into());
        }
    }

    files
}

/// Returns the leading comment: the source file, the parser's warnings, and how to replace
/// `net_namespace` if the file sets it.
fn render_header(path: &Path, warnings: &[Diagnostic], namespace: Option<&str>) -> String {
    let mut header = comment_line(&format!("Converted from {}.", path.display()));
    for warning in warnings {
        let (line, column) = warning.span.line_column();
        let file = warning.span.file.path.display();
        header += &comment_line(&format!("{file}:{line}:{column}: {}", warning.title()));
    }

    if let Some(name) = namespace {
        header += &comment_line(&format!(
            "TOML has no `net_namespace`: \
             set `NetworkNamespacePath=/run/netns/{name}` in the unit."
        ));
    }

    header
}

/// Builds all sections of the `cluster.toml`. Per-node values are written for the node of `config`,
/// and the names of password and key files start with `secret_prefix`.
fn build_document(config: &Config, secret_prefix: &str) -> Document {
    let node = &config.node.name;
    let lease = Table::default().set_unless("ttl", config.lease.ttl, LeaseProfile::default().ttl);
    let mut document = Document::default();
    document.add("lease", lease);
    document.add("notify", notify::global(&config.notify));

    for (name, instance) in &config.instances {
        let secret_stem = format!("{secret_prefix}{name}");
        document.add_named("vip", name, vrrp::instance(instance, node, &secret_stem));
    }
    for (name, group) in &config.sync_groups {
        document.add_named("sync", name, vrrp::sync_group(group));
    }

    for (name, script) in &config.scripts {
        document.add_named("track_script", name, vrrp::track_script(script));
    }
    for (name, session) in &config.bfd {
        document.add_named("bfd", name, vrrp::bfd(session, node));
    }

    for (name, service) in &config.services {
        document.add_named("service", name, service::service(service));
    }

    for (name, delays) in &config.interface_delays {
        let table =
            Table::with("down_delay", delays.down).set_unless("up_delay", delays.up, delays.down);
        document.add_named("interface", name, table);
    }
    document.add_named("static", node, vrrp::statics(&config.statics));
    document.add("ipvs", service::ipvs(&config.ipvs));

    document
}
