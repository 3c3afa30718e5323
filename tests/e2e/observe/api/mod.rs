//! The HTTP API of real daemons.

mod access;
mod client;
mod health_urls;
mod schema;
mod streams;

use crate::harness::TestCase;
use anyhow::Result;
use std::path::Path;

pub fn cases() -> Vec<TestCase> {
    let case = |name: &str, body: fn(&Path) -> Result<()>| {
        TestCase::new(format!("observe::api::{name}"), body)
    };
    vec![
        case("group_can_read_but_not_command", access::group_access)
            .needs_root()
            .needs(&["setpriv"]),
        case("commands_over_tcp_need_the_token", access::token),
        case("tls_serves_commands_off_loopback", access::tls)
            .full()
            .needs(&["curl"]),
        case("responses_contain_no_secret", access::secrets),
        case(
            "script_output_needs_the_socket_or_the_token",
            access::script_output,
        ),
        case(
            "busy_default_port_does_not_stop_the_daemon",
            access::busy_port,
        )
        .full(),
        case(
            "health_urls_fail_while_the_vip_is_down",
            health_urls::unserved_vip,
        )
        .full()
        .needs(&["nft"]),
        case(
            "streams_are_bounded_and_block_nothing",
            streams::bounded_streams,
        )
        .full(),
        case("events_are_followed_across_a_restart", streams::follow).full(),
        case("schemathesis_finds_no_server_error", schema::schemathesis)
            .full()
            .needs(&["schemathesis"]),
    ]
}
