//! Converts a `keepalived.conf` into an equivalent `cluster.toml`, by writing out the validated
//! configuration.

mod notify;
mod service;
mod table;
mod vrrp;

use super::diagnostic::{ConfigErrors, Diagnostic, ParseContext, Span};
use super::format::FileFormat;
use super::keepalived;
use super::source::Disk;
use super::validate::{Validated, validate};
use std::path::Path;
use table::{Table, sections};

const INSTRUCTIONS: &str = "\
# This output describes one host. Before you use it on all nodes:
# - add the other nodes to each `priority`, `source` and unicast `peers` setting;
# - remove host-specific values: the `source` of checks, and the `name` and `helo` of mail.
";

/// The differences between the two variants of `ScriptRules`.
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
    let mut cx = ParseContext::new(Disk);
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

    let node = node.map_or_else(|| cx.files.short_host_name().to_lowercase(), str::to_owned);
    let raw = keepalived::parse(&file, config_id, false, &cx);
    let namespace = raw.net_namespace.clone();
    let config = validate(raw, &[], &cx);

    cx.finish(|warnings| {
        let header = render_header(path, &warnings, namespace.as_deref());
        let body = render(&config, &node);
        let differences = if body.contains("command = [") {
            SCRIPT_DIFFERENCES
        } else {
            ""
        };

        Some(header + INSTRUCTIONS + differences + &body)
    })
}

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

fn render(config: &Validated, node: &str) -> String {
    [
        notify::global(&config.notify).section(&["notify"]),
        sections("vip", &config.instances, |name, instance| {
            vrrp::instance(name, instance, node)
        }),
        sections("sync", &config.sync_groups, |_, group| {
            vrrp::sync_group(group)
        }),
        sections("track_script", &config.scripts, |_, script| {
            vrrp::track_script(script)
        }),
        sections("bfd", &config.bfd, |_, session| vrrp::bfd(session, node)),
        sections("service", &config.services, |_, config| {
            service::service(config)
        }),
        sections("interface", &config.interface_delays, |_, delays| {
            Table::with("down_delay", delays.down).set("up_delay", delays.up)
        }),
        vrrp::statics(&config.statics).section(&["static", node]),
        service::ipvs(&config.ipvs).section(&["ipvs"]),
    ]
    .concat()
}
