//! Converts a `keepalived.conf` into an equivalent `cluster.toml`.
//!
//! The file is parsed and validated as usual, and the validated configuration is then written out.
//! [`table`] is the TOML builder. [`vrrp`], [`service`] and [`notify`] use it to build one table
//! for each part of the configuration, and [`render_body`] joins these tables.

mod notify;
mod service;
mod table;
mod vrrp;

use super::diagnostic::{ConfigErrors, Diagnostic, ParseContext, Span};
use super::format::FileFormat;
use super::keepalived::{self, ParseMode};
use super::source::Disk;
use super::validate::{Validated, validate};
use std::path::Path;
use table::Table;

/// The comment that lists the edits which the operator must make to the output.
const INSTRUCTIONS: &str = "\
# This output describes one host. Before you use it on all nodes:
# - add the other nodes to each `priority`, `source` and unicast `peers` setting;
# - remove host-specific values: the `source` of checks, and the `name` and `helo` of mail.
";

/// The comment that is added if the output has scripts, which run under different rules when they
/// are defined in TOML (see `ScriptRules`).
const SCRIPT_DIFFERENCES: &str = "\
# Scripts follow stricter rules than in keepalived.conf:
# - the notify scripts of one VIP group, service or server run one after another;
# - a track script that cannot be run counts as failed;
# - root runs no script that another user can change.
";

/// Returns the text of a `cluster.toml`, with the parser's warnings as comments.
///
/// Per-node values such as priorities are written for `node`, and `config_id` selects `@id` lines.
/// Both default to the short host name. Passwords and keys are replaced by the names of files that
/// the operator must create.
///
/// # Errors
/// The file cannot be read, is not a `keepalived.conf`, or is invalid.
pub fn convert(
    path: &Path,
    node: Option<&str>,
    config_id: Option<&str>,
) -> Result<String, ConfigErrors> {
    let mut cx = ParseContext::with_script_scan(Disk);
    cx.is_converting = true;

    let Some(file) = cx.open(path) else {
        return cx.finish(|_| None);
    };
    if FileFormat::detect(&file.text) != FileFormat::Keepalived {
        let error = Diagnostic::error(
            &Span::whole_file(&file),
            "this is a hamesh TOML file, not a keepalived.conf",
        );
        cx.report(error.help("it needs no conversion; validate it with `hamesh config check`"));
        return cx.finish(|_| None);
    }

    let node = match node {
        Some(node) => node.to_owned(),
        None => cx.files.short_host_name().to_lowercase(),
    };

    let raw = keepalived::parse(&file, config_id, ParseMode::Full, &cx);
    let namespace = raw.net_namespace.clone();
    let config = validate(raw, None, &[], &cx);

    cx.finish(|warnings| {
        let body = render_body(&config, &node);
        let has_scripts = body.contains("command = [");

        let mut output = render_header(path, &warnings, namespace.as_deref());
        output += INSTRUCTIONS;
        if has_scripts {
            output += SCRIPT_DIFFERENCES;
        }
        output += &body;

        Some(output)
    })
}

/// Returns the leading comment: the source file, the parser's warnings, and how to replace
/// `net_namespace` if the file sets it.
fn render_header(path: &Path, warnings: &[Diagnostic], namespace: Option<&str>) -> String {
    let mut header = format!("# Converted from {}.\n", path.display());
    for Diagnostic { span, message, .. } in warnings {
        let (line, column) = span.line_column();
        let file = span.file.path.display();
        header += &format!("# {file}:{line}:{column}: {message}\n");
    }

    if let Some(name) = namespace {
        header += &format!(
            "# TOML has no `net_namespace`: \
             set `NetworkNamespacePath=/run/netns/{name}` in the unit.\n"
        );
    }

    header
}

/// Returns all sections of the `cluster.toml`. Per-node values are written for `node`.
fn render_body(config: &Validated, node: &str) -> String {
    let mut body = notify::global(&config.notify).section(&["notify"]);

    for (name, instance) in &config.instances {
        body += &vrrp::instance(name, instance, node).section(&["vip", name]);
    }
    for (name, group) in &config.sync_groups {
        body += &vrrp::sync_group(group).section(&["sync", name]);
    }

    for (name, script) in &config.scripts {
        body += &vrrp::track_script(script).section(&["track_script", name]);
    }
    for (name, session) in &config.bfd {
        body += &vrrp::bfd(session, node).section(&["bfd", name]);
    }

    for (name, service) in &config.services {
        body += &service::service(service).section(&["service", name]);
    }

    for (name, delays) in &config.interface_delays {
        let table = Table::with("down_delay", delays.down).set("up_delay", delays.up);
        body += &table.section(&["interface", name]);
    }
    body += &vrrp::statics(&config.statics).section(&["static", node]);
    body += &service::ipvs(&config.ipvs).section(&["ipvs"]);

    body
}
