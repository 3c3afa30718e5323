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

/// Parses `file` and its includes. Invalid parts are reported to `cx` and omitted from the result.
///
/// `config_id` selects `@id` lines, like keepalived's `--config-id`, and defaults to the short host name. With
/// `guard_mode`, only the statements that guard mode needs are parsed.
pub(super) fn parse(file: &Arc<SourceFile>, config_id: Option<&str>, guard_mode: bool, cx: &ParseContext) -> RawConfig {
    if file.text.trim().is_empty() {
        // The loss would go unnoticed if cluster.toml also defines VIPs.
        let error = Diagnostic::error(&Span::at(file, 0..0), "the file is empty and may be truncated");
        cx.report(error.help("add a comment line if this is intended"));
    }
    let config_id = config_id.map_or_else(|| cx.files.short_host_name(), str::to_owned);
    let mut statements = lexer::parse(file, &config_id, cx);
    if guard_mode {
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
    if guard_mode {
        guard::reject_address_vmacs(&config.instances, cx);
    }
    config.services = lvs::parse(&statements, &globals, &trackers, &config, cx);
    config.ipvs = globals.ipvs.build(&config.instances);
    config.notify = globals.notify.build(cx);
    config
}
