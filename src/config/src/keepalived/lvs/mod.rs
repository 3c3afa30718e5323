//! The blocks of keepalived's LVS subsystem: virtual servers, their real servers and health checks.
//!
//! [`virtual_server`] parses each service, with the help of [`addresses`] for the traffic that it
//! matches and [`real_server`] for its servers. [`check`] parses the health checks of a server,
//! which inherit their [`check_options`] from both enclosing blocks.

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
use addresses::ServiceAddresses;

/// Returns one service per `virtual_server`.
///
/// `config` must already contain the instances and sync groups.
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

    let mut services = Vec::new();
    for block in with_keyword(statements, "virtual_server") {
        let addresses = cx.recover(BLOCK_IGNORED, || {
            cx.read_address(|| ServiceAddresses::parse(block, &groups, cx))
        });
        let Some(addresses) = addresses else {
            continue;
        };

        let service = virtual_server::parse(block, addresses, &definitions, config, cx);
        services.push(service);
    }

    services
}
