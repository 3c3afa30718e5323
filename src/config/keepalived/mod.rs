//! The parser for `keepalived.conf`.
//!
//! [`lexer`] turns the file and its includes into a tree of statements. The other modules interpret the statements
//! with keepalived's defaults. Rules that also apply to TOML files are checked later, by [`super::validate`].
//!
//! An unsupported feature is an error, because a director that skipped part of its configuration would appear healthy.
//! A mistake that keepalived tolerates has the same effect here and produces a warning.

mod command;
mod globals;
mod guard;
mod keywords;
mod lexer;
mod lvs;
mod timing;
mod trackers;
mod value;
mod vrrp;

use super::diagnostic::{Diagnostic, ParseContext, Span};
use super::raw::RawConfig;
use super::source::SourceFile;
use globals::Globals;
use keywords::{KeywordSet, report_unexpected};
use std::sync::Arc;
use trackers::Trackers;

const KEYWORDS: KeywordSet = KeywordSet(
    "global_defs vrrp_instance vrrp_sync_group virtual_server virtual_server_group SSL vrrp_script vrrp_track_process
     track_file vrrp_track_file bfd_instance track_group garp_group interface_up_down_delays static_ipaddress
     static_routes static_rules",
);

/// The node's settings that affect parsing.
#[derive(Clone, Debug)]
pub(super) struct ParseOptions {
    /// Selects `@id` lines, like keepalived's `--config-id`.
    config_id: String,
    /// Parse only the statements that guard mode needs.
    guard: bool,
}

impl ParseOptions {
    /// As in keepalived, `config_id` defaults to the short host name.
    pub fn new(config_id: Option<&str>, guard: bool) -> Self {
        Self { config_id: config_id.map_or_else(short_host_name, str::to_owned), guard }
    }
}

/// Returns the host name up to its first dot.
pub(super) fn short_host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().split('.').next().unwrap_or_default().to_owned()
}

/// Parses `file` and its includes. Invalid parts are reported to `cx` and omitted from the result.
pub(super) fn parse(file: &Arc<SourceFile>, options: &ParseOptions, cx: &ParseContext) -> RawConfig {
    if file.text.trim().is_empty() {
        // The loss would go unnoticed if cluster.toml also defines VIPs.
        let error = Diagnostic::error(&Span::at(file, 0..0), "the file is empty and may be truncated");
        cx.report(error.help("add a comment line if this is intended"));
    }
    let mut statements = lexer::parse(file, &options.config_id, cx);
    if options.guard {
        guard::retain_relevant(&mut statements);
    }
    for statement in statements.iter().filter(|statement| !KEYWORDS.contains(statement.keyword())) {
        report_unexpected(&statement.head, &[KEYWORDS], cx);
    }

    // Each step depends on the ones before it, whatever the order of the blocks in the file.
    let mut config = RawConfig::default();
    let globals = Globals::parse(&statements, cx);
    let trackers = Trackers::parse(&statements, globals.script_user(), &mut config, cx);
    vrrp::parse(&statements, &globals, &trackers, &mut config, cx);
    if options.guard {
        guard::reject_address_vmacs(&config.instances, cx);
    }
    config.services = lvs::parse(&statements, &globals, &trackers, &config, cx);
    config.ipvs = globals.ipvs.build(&config.instances);
    config.notify = globals.notify.build(cx);
    config
}
