//! Reads the `[power_fencing]` section of `hamesh.toml`, and the secrets that it refers to.
//!
//! A fence agent is a program that switches the peer's power off. It reads one `name=value` per
//! line from its standard input (ClusterLabs, "FenceAgentAPI"). [`read_power_fencing`] collects
//! these options, and [`load_power_fencing`] adds the secrets and the action.

use super::reader::{Section, Value};
use crate::diagnostic::{Diagnostic, ParseContext, Spanned};
use crate::raw::RawPowerFencing;
use crate::schema::{PowerFencingConfig, ScriptCommand, TrackScript};
use crate::syntax::read_secret;
use std::path::PathBuf;
use std::time::Duration;

/// The default of `delay`: how much longer than a lease the peer must be unreachable.
const DEFAULT_DELAY: Duration = Duration::from_secs(1);
/// The default of `timeout`, which limits one run of the agent. Agents log in to the device, and
/// then wait up to 20 s for the power state to change.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// The upper limit of `delay` and `timeout`.
const MAX_DURATION: Duration = Duration::from_mins(10);
/// The agent options that select the action, which hamesh sets itself. `option` is the old name.
const RESERVED_OPTIONS: [&str; 2] = ["action", "option"];
/// The agent options that hold credentials. They are only accepted in `secret_files`.
const SECRET_OPTIONS: [&str; 4] = ["password", "passwd", "snmp_priv_passwd", "community"];

/// Reads the section's keys. Returns `None` if `peer` or `agent` is missing or not a string.
pub(super) fn read_power_fencing(section: &Section<'_>) -> Option<RawPowerFencing> {
    let options = read_agent_options(section, "options", |name, value| {
        read_inline_value(name, value, section.cx)
    });
    let secret_files = read_agent_options(section, "secret_files", |_, value| value.path());

    let delay = section
        .duration_up_to("delay", MAX_DURATION)
        .unwrap_or(DEFAULT_DELAY);
    let timeout = section
        .duration_up_to("timeout", MAX_DURATION)
        .unwrap_or(DEFAULT_TIMEOUT);
    if timeout.is_zero() {
        section.error("`power_fencing.timeout` cannot be zero");
    }

    let peer = section.required("peer").and_then(Value::string);
    let agent = section.required("agent").and_then(Value::string);
    Some(RawPowerFencing {
        peer: peer?,
        agent: agent?.value,
        options,
        secret_files,
        delay,
        timeout,
    })
}

/// Reads the table `key`, whose keys are agent options, into `(name, value)` pairs in file order.
///
/// An entry is left out if its name is invalid, or if `read_value` rejects its value.
fn read_agent_options<T>(
    section: &Section<'_>,
    key: &'static str,
    read_value: impl Fn(&Spanned<String>, Value<'_>) -> Option<T>,
) -> Vec<(String, T)> {
    let entries = section.get(key).and_then(Value::entries);

    let mut options = Vec::new();
    for (name, value) in entries.unwrap_or_default() {
        if let Some(help) = invalid_name_help(&name.value) {
            let message = format!("invalid agent option `{}`", name.value);
            section
                .cx
                .report(Diagnostic::error(&name.span, message).help(help));
            continue;
        }

        if let Some(value) = read_value(&name, value) {
            options.push((name.value, value));
        }
    }

    options
}

/// Returns a help text if `name` cannot be configured as an agent option.
fn invalid_name_help(name: &str) -> Option<&'static str> {
    if RESERVED_OPTIONS.contains(&name) {
        return Some("hamesh chooses the action");
    }

    let is_name_char = |c: char| c.is_alphanumeric() || matches!(c, '_' | '-');
    if !name.starts_with(char::is_alphabetic) || !name.chars().all(is_name_char) {
        return Some("use a name from STDIN PARAMETERS in the agent's manual page");
    }

    None
}

/// Reads the value of an option that is written in `hamesh.toml`, and so must not be a secret.
fn read_inline_value(
    name: &Spanned<String>,
    value: Value<'_>,
    cx: &ParseContext,
) -> Option<String> {
    let Spanned { value: name, span } = name;
    if SECRET_OPTIONS.contains(&name.as_str()) {
        let error = Diagnostic::error(span, format!("`{name}` must not be in hamesh.toml"));
        return cx.reject(error.help(format!("use secret_files = {{ {name} = \"FILE\" }}")));
    }

    require_single_line(value.string()?, cx)
}

/// Reads the secret files, and builds the agent's `off` and `status` commands.
pub fn load_power_fencing(raw: RawPowerFencing, cx: &ParseContext) -> PowerFencingConfig {
    let mut option_lines = String::new();
    for (name, value) in &raw.options {
        option_lines.push_str(&option_line(name, value));
    }

    let mut secrets = Vec::new();
    for (name, file) in raw.secret_files {
        if let Some(secret) = load_secret(file, cx) {
            option_lines.push_str(&option_line(&name, &secret));
            secrets.push(secret);
        }
    }

    PowerFencingConfig {
        peer: raw.peer.value,
        delay: raw.delay,
        off: agent_script(&raw.agent, &option_lines, "off", raw.timeout),
        status: agent_script(&raw.agent, &option_lines, "status", raw.timeout),
        secrets,
    }
}

/// Formats one line of an agent's standard input.
fn option_line(name: &str, value: &str) -> String {
    format!("{name}={value}\n")
}

/// Describes a run of `agent` that receives `option_lines` and `action` on its standard input.
fn agent_script(agent: &str, option_lines: &str, action: &str, timeout: Duration) -> TrackScript {
    let command = ScriptCommand {
        input: format!("{option_lines}action={action}\n"),
        ..ScriptCommand::new([agent])
    };

    // The agent runs on demand, so only `command` and `timeout` are used.
    TrackScript {
        command,
        interval: timeout,
        timeout,
        rise: 1,
        fall: 1,
        init_fail: false,
    }
}

/// Reads the value of a secret option from `file`.
fn load_secret(file: Spanned<PathBuf>, cx: &ParseContext) -> Option<String> {
    let Spanned { value: path, span } = file;
    match read_secret(&path, cx) {
        Ok(value) => require_single_line(Spanned { value, span }, cx),
        Err(error) => {
            // The path is not quoted, because it may be the secret itself.
            let error = Diagnostic::error(&span, format!("cannot read the secret: {error}"));
            cx.reject(error.help("give the path of a file that contains the secret"))
        }
    }
}

/// Rejects a value with control characters, because a line break would start another option.
fn require_single_line(text: Spanned<String>, cx: &ParseContext) -> Option<String> {
    if text.value.contains(char::is_control) {
        return cx.fail(&text.span, "an agent option must be a single line");
    }

    Some(text.value)
}
