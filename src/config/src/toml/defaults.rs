//! Default values of `cluster.toml`. The parser applies them, and a conversion omits them.

use crate::schema::{ANY_HOPS, ArgumentMatch, CheckMethod};
use std::ops::RangeInclusive;
use std::time::Duration;

pub const CHECK_INTERVAL: Duration = Duration::from_secs(2);
pub const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// The HTTP status codes that a check accepts.
pub const HTTP_STATUS: RangeInclusive<u16> = 200..=299;
pub const SMTP_HELO: &str = "hamesh.invalid";
/// The port of a `dns` check that has no real server.
pub const DNS_PORT: u16 = 53;

/// The defaults that depend on the purpose of a check.
pub struct CheckDefaults {
    pub timeout: Duration,
    pub http_status: RangeInclusive<u16>,
    /// See [`crate::TlsConfig::checks_dates`].
    pub checks_dates: bool,
}

/// The checks of real servers and of trackers, which request a page that is made for them.
pub const HEALTH_CHECK: CheckDefaults = CheckDefaults {
    timeout: CHECK_TIMEOUT,
    http_status: HTTP_STATUS,
    checks_dates: false,
};

/// Client checks, which request a site's front page. That may be slow or redirect, and a browser
/// refuses an expired certificate.
pub const CLIENT_CHECK: CheckDefaults = CheckDefaults {
    timeout: Duration::from_secs(5),
    http_status: 200..=399,
    checks_dates: true,
};

/// Weighted least connections.
pub const SCHEDULER: &str = "wlc";

/// The weight of a tracked file, which adds the number in the file to the priority.
pub const FILE_WEIGHT: i16 = 1;
pub const SCRIPT_INTERVAL: Duration = Duration::from_secs(1);

/// A BFD session's `min_tx` and `min_rx`, as on many hardware routers.
pub const BFD_INTERVAL: Duration = Duration::from_millis(300);
/// The number of lost packets after which a BFD session is down.
pub const BFD_MULTIPLIER: u8 = 3;

/// The number of consecutive failures of `method` that mark a server down.
pub fn fall(method: Option<&CheckMethod>) -> u8 {
    if is_bfd(method) { 1 } else { 3 }
}

/// The number of consecutive successes of `method` that mark a server up.
pub fn rise(method: Option<&CheckMethod>) -> u8 {
    if is_bfd(method) { 1 } else { 2 }
}

/// BFD already tolerates lost packets through its multiplier.
fn is_bfd(method: Option<&CheckMethod>) -> bool {
    matches!(method, Some(CheckMethod::Bfd(_)))
}

/// The TLS server name for the HTTP `host`, which is that host without its port or brackets.
pub fn server_name(host: &str) -> &str {
    if let Some((address, _)) = host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        return address;
    }

    host.split(':').next().unwrap_or_default()
}

/// How the arguments of the tracked process `command` are compared.
pub fn argument_match(command: &[String]) -> ArgumentMatch {
    if command.len() > 1 {
        ArgumentMatch::Exact
    } else {
        ArgumentMatch::Any
    }
}

pub fn bfd_max_hops(multihop: bool) -> u8 {
    if multihop { ANY_HOPS } else { 0 }
}

/// The length of the hexadecimal `prefix` in bytes.
pub fn min_reply_length(prefix: &str) -> u16 {
    u16::try_from(prefix.len().div_ceil(2)).unwrap_or(u16::MAX)
}
