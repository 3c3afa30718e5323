//! The timing and connection options that all checkers share.
//!
//! keepalived repeats a failed check `retry` times and accepts the first success, which gives
//! `fall = retry + 1` and `rise = 1`. It applies `connect_timeout` to the connection and again to
//! each later step. hamesh also limits the whole attempt to the sum of these timeouts.

use crate::diagnostic::ParseContext;
use crate::keepalived::keywords::{KeywordSet, report_unexpected};
use crate::keepalived::lexer::Statement;
use crate::keepalived::value;
use crate::schema::{Check, CheckMethod, ConnectOptions, TimerRules};
use std::time::Duration;

const DEFAULT_DELAY_LOOP: Duration = Duration::from_mins(1);
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const DEFAULT_RETRY_DELAY: Duration = Duration::from_secs(1);
const DEFAULT_RETRIES: u8 = 1;
/// The delay that is used for `delay_before_retry 0`.
const IMMEDIATE_RETRY_DELAY: Duration = Duration::from_millis(10);
const MAX_RETRIES: u8 = 99;

/// The keywords that are valid in a virtual server, a real server and a checker.
pub(super) const TIMING_KEYWORDS: KeywordSet =
    KeywordSet("delay_loop retry delay_before_retry connect_timeout warmup");
/// The keywords that are valid only in a checker.
const CHECKER_KEYWORDS: KeywordSet =
    KeywordSet("alpha connect_ip connect_port bindto bind_if bind_port fwmark log_all_failures");

/// Options that pass from a virtual server to its real servers, and from those to their checkers.
#[derive(Clone, Default)]
pub(super) struct CheckOptions {
    pub retry: Option<u8>,
    pub delay_before_retry: Option<Duration>,
    pub connect_timeout: Option<Duration>,
    pub virtualhost: Option<String>,
    delay_loop: Option<Duration>,
    warmup: Option<Duration>,
    connect: ConnectOptions,
}

impl CheckOptions {
    /// Parses a line with one of [`TIMING_KEYWORDS`]. Returns false for any other keyword.
    pub fn parse_timing(&mut self, line: &Statement, cx: &ParseContext) -> bool {
        match line.keyword() {
            "delay_loop" => self.delay_loop = value::positive_seconds(line, cx).or(self.delay_loop),
            "retry" => {
                self.retry = value::number_ignoring_zero(line, u32::MAX, cx)
                    .map(|count| limit_retries(count, line, cx))
                    .or(self.retry);
            }
            "delay_before_retry" => {
                self.delay_before_retry = value::seconds(line, cx).or(self.delay_before_retry);
            }
            "connect_timeout" => match value::positive_seconds(line, cx) {
                Some(timeout) if timeout > value::MAX_TIMEOUT => {
                    cx.error(
                        line.span(),
                        format!("`connect_timeout` must be at most {:?}", value::MAX_TIMEOUT),
                    );
                }
                timeout => self.connect_timeout = timeout.or(self.connect_timeout),
            },
            "warmup" => self.warmup = value::seconds(line, cx).or(self.warmup),
            _ => return false,
        }

        true
    }

    /// Parses a line of a checker as one of the shared options, and reports any other keyword.
    /// `specific` has the checker's own keywords, for spelling suggestions.
    pub fn parse_line(&mut self, line: &Statement, specific: KeywordSet, cx: &ParseContext) {
        match line.keyword() {
            "connect_ip" => {
                self.connect.address = value::ip_address(line, cx).map(|address| address.value);
            }
            "connect_port" => {
                self.connect.port = value::number(line, 1..=u16::MAX, cx).or(self.connect.port);
            }
            "bindto" => {
                self.connect.source = value::ip_address(line, cx).map(|address| address.value);
            }
            "bind_port" => {
                self.connect.source_port = value::number(line, 0..=u16::MAX, cx).unwrap_or(0);
            }
            "bind_if" => self.connect.interface = value::string(line, cx),
            "fwmark" => self.connect.mark = value::parse(line, "a non-zero firewall mark", cx),
            "retry" => self.parse_retries(line, cx),
            // `hamesh service show` always has the last failure, and `real_server` parses `alpha`.
            "log_all_failures" | "alpha" => {}
            _ => {
                let is_known = self.parse_timing(line, cx);
                if !is_known {
                    let expected = [specific, TIMING_KEYWORDS, CHECKER_KEYWORDS];
                    report_unexpected(&line.head, &expected, cx);
                }
            }
        }
    }

    /// Parses `retry` or `nb_get_retry` in a checker. Only there may the count be 0.
    pub fn parse_retries(&mut self, line: &Statement, cx: &ParseContext) {
        self.retry = value::number(line, 0..=u32::MAX, cx)
            .map(|count| limit_retries(count, line, cx))
            .or(self.retry);
    }

    /// The time between two checks (`delay_loop`).
    pub fn interval(&self) -> Duration {
        self.delay_loop.unwrap_or(DEFAULT_DELAY_LOOP)
    }

    /// Combines `method` with these options, and applies keepalived's defaults to the unset ones.
    pub fn build(&self, method: CheckMethod) -> Check {
        let steps_after_connect = if let CheckMethod::Http(http) = &method {
            1 + u32::from(http.tls.is_some()) // response, TLS handshake
        } else if matches!(method, CheckMethod::Smtp { .. }) {
            3 // greeting, HELO, QUIT
        } else {
            0
        };

        let interval = self.interval();
        let step_timeout = self.connect_timeout.unwrap_or(DEFAULT_CONNECT_TIMEOUT);
        let retry_delay = self.delay_before_retry.unwrap_or(DEFAULT_RETRY_DELAY);
        let retry_delay = if retry_delay.is_zero() {
            IMMEDIATE_RETRY_DELAY
        } else {
            retry_delay
        };

        Check {
            method,
            connect: ConnectOptions {
                timeout: (steps_after_connect > 0).then_some(step_timeout),
                ..self.connect.clone()
            },
            interval,
            retry_interval: retry_delay,
            timeout: step_timeout * (1 + steps_after_connect),
            timers: TimerRules::Keepalived,
            warmup: self.warmup.unwrap_or(interval),
            fall: self.retry.unwrap_or(DEFAULT_RETRIES) + 1,
            rise: 1,
            slow: None,
            loss: None,
        }
    }
}

/// Reduces `count` to [`MAX_RETRIES`], with a warning, if it is larger.
fn limit_retries(count: u32, line: &Statement, cx: &ParseContext) -> u8 {
    if let Ok(count) = u8::try_from(count)
        && count <= MAX_RETRIES
    {
        return count;
    }

    let message = format!(
        "`{}` is reduced to the maximum of {MAX_RETRIES}",
        line.keyword()
    );
    cx.warn(line.span(), message);
    MAX_RETRIES
}
