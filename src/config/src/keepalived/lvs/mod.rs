//! The blocks of keepalived's LVS subsystem: virtual servers, their real servers and health checks.

mod addresses;
mod check;
mod check_options;
mod http_check;
mod real_server;
mod virtual_server;

use super::globals::Globals;
use super::lexer::{Statement, with_keyword};
use super::trackers::Trackers;
use super::value::BLOCK_IGNORED;
use crate::diagnostic::ParseContext;
use crate::raw::{RawConfig, RawService};

/// Returns one service per `virtual_server`. `config` must already contain the instances and sync
/// groups.
pub(super) fn parse(
    statements: &[Statement],
    globals: &Globals,
    trackers: &Trackers,
    config: &RawConfig,
    cx: &ParseContext,
) -> Vec<RawService> {
    let definitions = check::Definitions {
        globals,
        trackers,
        tls_files: http_check::parse_ssl(statements, cx),
    };
    let groups = addresses::parse_groups(statements, cx);

    let parse_service = |block| {
        let addresses = cx.recover(BLOCK_IGNORED, || {
            addresses::ServiceAddresses::parse(block, &groups, cx)
        })?;
        Some(virtual_server::parse(
            block,
            addresses,
            &definitions,
            config,
            cx,
        ))
    };
    with_keyword(statements, "virtual_server")
        .filter_map(parse_service)
        .collect()
}
