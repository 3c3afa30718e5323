//! The parser for `keepalived.conf`.
//!
//! [`lexer`] turns the file and its includes into a tree of statements. The other modules interpret
//! the statements with keepalived's defaults. Rules that also apply to TOML files are checked
//! later, by [`super::validate`].
//!
//! A file that keepalived 2.2.7 runs has the same effect here. The statements are interpreted
//! within [`ParseContext::recover`], so an error becomes a warning that ends in "the line is
//! ignored". Code that has another fallback, such as a default value or skipping a whole block,
//! names it in a nested call. [`reconcile`] then resolves conflicts between blocks, so that
//! validation, which is strict, accepts the result.
//!
//! [`ParseContext::refuse`] reports the errors that remain: keepalived would not start, or hamesh
//! cannot have the same effect on traffic.

mod command;
mod control;
mod dumps;
mod globals;
mod keywords;
mod lexer;
mod lvs;
mod reconcile;
mod timing;
mod trackers;
mod value;
mod vrrp;

pub use dumps::{DumpOptions, parse_umask};
pub(super) use lexer::is_top_level_block;

use super::diagnostic::{Diagnostic, ParseContext, Span, find_similar};
use super::finding::Code;
use super::raw::RawConfig;
use super::source::{Disk, SourceFile};
use super::syntax::check_free_name;
use globals::Globals;
use keywords::{KeywordSet, report_unexpected};
use lexer::{ESSENTIAL_BLOCKS, Statement, with_keyword};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use trackers::Trackers;

const KEYWORDS: KeywordSet = KeywordSet(
    "global_defs vrrp_instance vrrp_sync_group virtual_server virtual_server_group SSL \
     vrrp_script vrrp_track_process
     track_file vrrp_track_file bfd_instance track_group garp_group \
     interface_up_down_delays static_ipaddress
     static_routes static_rules net_namespace",
);

/// Parses `file` and its includes. Invalid parts are reported to `cx` and omitted from the result.
///
/// `config_id` selects `@id` lines, like keepalived's `--config-id`, and defaults to the host name
/// up to its first dot.
pub(super) fn parse(
    file: &Arc<SourceFile>,
    config_id: Option<&str>,
    cx: &ParseContext,
) -> RawConfig {
    if file.text.trim().is_empty() {
        // The loss would go unnoticed if cluster.toml also defines VIPs.
        let error = Diagnostic::error(
            &Span::at(file, 0..0),
            "the file is empty and may be truncated",
        );
        cx.report(error.help("add a comment line if this is intended"));
    }

    let config_id = config_id.map_or_else(|| cx.files.short_host_name(), str::to_owned);
    let mut statements = lexer::parse(file, &config_id, cx);
    check_understood(file, &statements, cx);
    vrrp::remove_forward_references(&mut statements, cx);

    check_block_names(&statements, cx);
    cx.recover("the line is ignored", || interpret(&statements, cx))
}

/// Reports a file that has contents, of which nothing would take effect.
fn check_understood(file: &Arc<SourceFile>, statements: &[Statement], cx: &ParseContext) {
    let span = Span::whole_file(file);
    if !cx.require_line_feeds(file) {
        return;
    }

    let is_known = |statement: &Statement| is_top_level_keyword(statement.keyword());
    if !statements.is_empty() && !statements.iter().any(is_known) {
        let fault = Diagnostic::fault(&span, "the file has no block of a keepalived.conf");
        cx.report_fault(fault.help("if it is TOML, give it a name that ends in `.toml`"));
    }
}

fn is_top_level_keyword(word: &str) -> bool {
    KEYWORDS.contains(word) || is_top_level_block(word)
}

/// Returns `path`, followed by the files and patterns that this `keepalived.conf` includes. Ignores
/// errors in the files.
///
/// `config_id` selects `@id` lines, and defaults to the short host name.
pub fn keepalived_files(path: &Path, config_id: Option<&str>) -> Vec<PathBuf> {
    let cx = ParseContext::new(Disk);

    // Most files include nothing, and a large one is expensive to expand.
    if let Some(file) = cx.open(path)
        && file.text.contains("include")
    {
        let config_id = config_id.map_or_else(|| cx.files.short_host_name(), str::to_owned);
        lexer::parse(&file, &config_id, &cx);
    }

    let mut files = vec![path.to_owned()];
    files.extend(cx.included().into_keys());
    files
}

/// Builds the configuration from the top-level statements.
fn interpret(statements: &[Statement], cx: &ParseContext) -> RawConfig {
    for statement in statements {
        if !KEYWORDS.contains(statement.keyword()) {
            report_stray_line(statement, cx);
        }
    }

    // Each step depends on the ones before it, whatever the order of the blocks in the file.
    let mut config = RawConfig {
        net_namespace: parse_net_namespace(statements, cx),
        ..RawConfig::default()
    };
    let globals = Globals::parse(statements, cx);
    let trackers = Trackers::parse(statements, &globals.scripts, &mut config, cx);

    vrrp::parse(statements, &globals, &trackers, &mut config, cx);
    config.ipvs = globals.ipvs.build(&config.instances, cx);
    reconcile::vrrp(&mut config, cx);

    let services = lvs::parse(statements, &globals, &trackers, &config, cx);
    config.services = reconcile::services(services, cx);
    reconcile::prefer_ipv6_vips(&mut config);

    config.dynamic_interfaces = globals.dynamic_interfaces;
    config.router_id = globals.notify.router_id();
    config.notify = globals.notify.build(cx);

    if cx.scans_scripts {
        let has_services = !config.services.is_empty();
        control::report(&globals.scripts.accepted(), has_services, cx);
    }

    config
}

/// Reports a top-level line that hamesh does not use. If it was meant to open an essential block,
/// that whole block is lost.
fn report_stray_line(line: &Statement, cx: &ParseContext) {
    let report = || report_unexpected(&line.head, &[KEYWORDS], cx);

    let keyword = line.keyword();
    let is_misspelt =
        !ESSENTIAL_BLOCKS.contains(&keyword) && find_similar(keyword, ESSENTIAL_BLOCKS).is_some();
    let is_split = line.arguments.first().is_some_and(|word| {
        ESSENTIAL_BLOCKS.contains(&format!("{keyword}_{}", word.value).as_str())
    });

    if is_misspelt || is_split {
        cx.with_code(Code::BrokenBlock, report);
    } else {
        report();
    }
}

/// Rejects control characters in the names that hamesh uses unchanged. The names of instances and
/// sync groups are encoded instead.
fn check_block_names(statements: &[Statement], cx: &ParseContext) {
    for keyword in ["vrrp_script", "bfd_instance", "virtual_server_group"] {
        for name in with_keyword(statements, keyword).filter_map(|block| block.arguments.first()) {
            check_free_name(name, cx);
        }
    }
}

/// Returns the first `net_namespace`, and reports any further ones.
fn parse_net_namespace(statements: &[Statement], cx: &ParseContext) -> Option<String> {
    let mut names = with_keyword(statements, "net_namespace")
        .filter_map(|line| value::optional_argument(line, cx));
    let first = names.next()?;

    for name in names {
        let message = format!("`net_namespace` is already set to `{}`", first.value);
        cx.error(&name.span, message);
    }

    Some(first.value)
}
