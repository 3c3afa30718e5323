//! The notification keywords of `global_defs`: FIFOs, mail, and the startup and shutdown scripts.

use crate::diagnostic::{ParseContext, Spanned};
use crate::keepalived::command::{self, Scripts};
use crate::keepalived::keywords::KeywordSet;
use crate::keepalived::lexer::{Statement, Word};
use crate::keepalived::value;
use crate::schema::{
    FifoConfig, FifoTopic, InstanceNotify, LIFECYCLE_SCRIPT_TIMEOUT, LifecycleScript, MailConfig,
    NotifyConfig, ScriptCommand,
};
use crate::syntax::{is_smtp_word, smtp_server_address};
use std::path::PathBuf;
use std::time::Duration;

const MAX_LIFECYCLE_TIMEOUT_SECS: u64 = 1000;

pub(super) const KEYWORDS: KeywordSet = KeywordSet(
    "router_id startup_script startup_script_timeout shutdown_script \
     shutdown_script_timeout notify_fifo
     notify_fifo_script vrrp_notify_fifo vrrp_notify_fifo_script lvs_notify_fifo \
     lvs_notify_fifo_script
     fifo_write_vrrp_states_on_reload vrrp_notify_priority_changes notification_email \
     notification_email_from
     smtp_server smtp_connect_timeout smtp_helo_name smtp_alert smtp_alert_vrrp \
     smtp_alert_checker no_email_faults
     no_checker_emails",
);

/// The notification settings that have been read so far. [`Self::build`] checks and completes them.
#[derive(Default)]
pub struct NotifyOptions {
    fifo: FifoOptions,
    vrrp_fifo: FifoOptions,
    lvs_fifo: FifoOptions,
    fifo_on_reload: bool,
    priority_changes: bool,
    startup: LifecycleOptions,
    shutdown: LifecycleOptions,
    mail: MailOptions,
}

impl NotifyOptions {
    /// Parses a line with one of [`KEYWORDS`].
    pub(super) fn parse_line(&mut self, line: &Statement, scripts: &Scripts, cx: &ParseContext) {
        match line.keyword() {
            "notify_fifo" | "notify_fifo_script" => self.fifo.parse_line(line, scripts, cx),
            "vrrp_notify_fifo" | "vrrp_notify_fifo_script" => {
                self.vrrp_fifo.parse_line(line, scripts, cx);
            }
            "lvs_notify_fifo" | "lvs_notify_fifo_script" => {
                self.lvs_fifo.parse_line(line, scripts, cx);
            }
            "startup_script" | "startup_script_timeout" => {
                self.startup.parse_line(line, scripts, cx);
            }
            "shutdown_script" | "shutdown_script_timeout" => {
                self.shutdown.parse_line(line, scripts, cx);
            }
            "fifo_write_vrrp_states_on_reload" => self.fifo_on_reload = value::flag(line, cx),
            "vrrp_notify_priority_changes" => self.priority_changes = value::flag(line, cx),
            _ => self.mail.parse_line(line, cx),
        }
    }

    /// The value of `router_id`.
    pub fn router_id(&self) -> Option<String> {
        self.mail.router_id.clone()
    }

    /// The default notification settings of instances and sync groups.
    pub fn instance_defaults(&self) -> InstanceNotify {
        InstanceNotify {
            priority_changes: self.priority_changes,
            mail: self
                .mail
                .alert_setting(self.mail.smtp_alert_vrrp)
                .unwrap_or(false),
            ..InstanceNotify::default()
        }
    }

    /// The default of `smtp_alert` in a `virtual_server`.
    pub fn virtual_server_alert(&self) -> bool {
        self.mail
            .alert_setting(self.mail.smtp_alert_checker)
            .unwrap_or(false)
    }

    /// The default of `smtp_alert` in a `real_server`.
    pub fn real_server_alert(&self) -> bool {
        self.mail
            .alert_setting(self.mail.smtp_alert_checker)
            .unwrap_or(true)
    }

    /// Returns the final settings, and reports those that lack a setting which they depend on.
    pub fn build(self, cx: &ParseContext) -> NotifyConfig {
        let mail = self.mail.build(cx);
        let fifos = [
            self.fifo.build(None, cx),
            self.vrrp_fifo.build(Some(FifoTopic::Vips), cx),
            self.lvs_fifo.build(Some(FifoTopic::Services), cx),
        ];

        NotifyConfig {
            fifos: fifos.into_iter().flatten().collect(),
            fifo_on_reload: self.fifo_on_reload,
            startup: self.startup.build("startup_script", cx),
            shutdown: self.shutdown.build("shutdown_script", cx),
            mail,
            ..NotifyConfig::default()
        }
    }
}

/// The mail settings. Most fields are named after their keywords.
#[derive(Default)]
struct MailOptions {
    router_id: Option<String>,
    recipients: Option<Spanned<Vec<String>>>,
    sender: Option<String>,
    smtp_server: Option<String>,
    smtp_helo_name: Option<String>,
    smtp_timeout: Option<Duration>,
    smtp_alert: Option<bool>,
    smtp_alert_vrrp: Option<bool>,
    smtp_alert_checker: Option<bool>,
    no_email_faults: bool,
}

impl MailOptions {
    fn parse_line(&mut self, line: &Statement, cx: &ParseContext) {
        let first = line.arguments.first();
        match line.keyword() {
            "router_id" => self.router_id = first.map(|word| word.value.clone()),
            "notification_email" => {
                let to: Vec<_> = value::names(line)
                    .iter()
                    .filter_map(|to| smtp_word(to, cx))
                    .collect();
                self.recipients = (!to.is_empty()).then(|| line.spanned(to));
            }
            "notification_email_from" => self.sender = first.and_then(|from| smtp_word(from, cx)),
            "smtp_server" => self.smtp_server = parse_smtp_server(line, cx),
            "smtp_helo_name" => self.smtp_helo_name = first.and_then(|name| smtp_word(name, cx)),
            "smtp_connect_timeout" => self.smtp_timeout = value::seconds(line, cx),
            "smtp_alert" => self.smtp_alert = value::boolean(line, cx),
            "smtp_alert_vrrp" => self.smtp_alert_vrrp = value::boolean(line, cx),
            "smtp_alert_checker" => self.smtp_alert_checker = value::boolean(line, cx),
            "no_email_faults" => self.no_email_faults = value::flag(line, cx),
            // `no_checker_emails`: hamesh sends mail about real servers, never about single checks.
            _ => {}
        }
    }

    /// Whether mail is sent for a subsystem whose own `smtp_alert_*` setting is `subsystem`.
    /// Returns `None` if mail can be delivered, but no setting enables or disables it.
    fn alert_setting(&self, subsystem: Option<bool>) -> Option<bool> {
        if self.recipients.is_none() || self.smtp_server.is_none() {
            return Some(false);
        }

        subsystem.or(self.smtp_alert)
    }

    /// Returns `None` unless both the recipients and the server are set.
    fn build(self, cx: &ParseContext) -> Option<MailConfig> {
        let recipients = self.recipients?;
        let Some(server) = self.smtp_server else {
            cx.warn(
                &recipients.span,
                "no mail is sent without `smtp_server`, as in keepalived",
            );
            return None;
        };

        let defaults = MailConfig::new(recipients.value);
        Some(MailConfig {
            server,
            name: self.router_id,
            helo: self.smtp_helo_name,
            from: self.sender,
            timeout: self.smtp_timeout.unwrap_or(defaults.timeout),
            faults: !self.no_email_faults,
            ..defaults
        })
    }
}

/// A notification FIFO and the script that reads it.
#[derive(Default)]
struct FifoOptions {
    path: Option<PathBuf>,
    owner: Option<String>,
    script: Option<Spanned<ScriptCommand>>,
}

impl FifoOptions {
    fn parse_line(&mut self, line: &Statement, scripts: &Scripts, cx: &ParseContext) {
        if line.keyword().ends_with("_script") {
            self.script = scripts
                .parse_notify(line, cx)
                .map(|script| line.spanned(script));
        } else if let [path, owner @ ..] = line.arguments.as_slice() {
            self.path = Some(PathBuf::from(&path.value));
            self.owner = command::user_spec(owner).or_else(|| scripts.default_user(line));
        } else {
            cx.error(line.span(), format!("`{}` needs a path", line.keyword()));
        }
    }

    fn build(self, topic: Option<FifoTopic>, cx: &ParseContext) -> Option<FifoConfig> {
        if self.path.is_none()
            && let Some(script) = &self.script
        {
            cx.error(&script.span, "no FIFO is configured for this script");
        }

        Some(FifoConfig {
            path: self.path?,
            user: self.owner,
            topic,
            script: self.script.map(|script| script.value),
        })
    }
}

/// A startup or shutdown script and its timeout.
#[derive(Default)]
struct LifecycleOptions {
    command: Option<ScriptCommand>,
    timeout: Option<Spanned<Duration>>,
}

impl LifecycleOptions {
    fn parse_line(&mut self, line: &Statement, scripts: &Scripts, cx: &ParseContext) {
        if line.keyword().ends_with("_timeout") {
            self.timeout = value::number(line, 1..=MAX_LIFECYCLE_TIMEOUT_SECS, cx)
                .map(|seconds| line.spanned(Duration::from_secs(seconds)));
        } else {
            self.command = scripts.parse_notify(line, cx);
        }
    }

    fn build(self, keyword: &str, cx: &ParseContext) -> Option<LifecycleScript> {
        if self.command.is_none()
            && let Some(timeout) = &self.timeout
        {
            cx.error(
                &timeout.span,
                format!("`{keyword}_timeout` needs `{keyword}`"),
            );
        }

        let timeout = self
            .timeout
            .map_or(LIFECYCLE_SCRIPT_TIMEOUT, |timeout| timeout.value);
        Some(LifecycleScript {
            command: self.command?,
            timeout,
        })
    }
}

/// Parses `HOST [PORT]`.
fn parse_smtp_server(line: &Statement, cx: &ParseContext) -> Option<String> {
    let Some(host) = line.arguments.first() else {
        // This reports the missing argument.
        return value::string(line, cx);
    };

    let port = match line.arguments.get(1) {
        Some(word) => Some(value::port(word, cx)?),
        None => None,
    };
    value::ignore_surplus(line, 2, cx);

    Some(smtp_server_address(&smtp_word(host, cx)?, port))
}

/// Returns the text of `word` if it is a valid mail address or host name.
fn smtp_word(word: &Word, cx: &ParseContext) -> Option<String> {
    if !is_smtp_word(&word.value) {
        return cx.fail(
            &word.span,
            format!("`{}` is not a valid mail address or host name", word.value),
        );
    }

    Some(word.value.clone())
}
