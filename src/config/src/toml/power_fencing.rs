//! Reads the `[power_fencing]` section of `hamesh.toml`, and the secrets that it refers to.
//!
//! A fence agent reads one `name=value` per line from its standard input (ClusterLabs,
//! "FenceAgentAPI").

use super::reader::{Section, Value};
use crate::diagnostic::{Diagnostic, ParseContext, Spanned};
use crate::raw::RawPowerFencing;
use crate::schema::{PowerFencingConfig, ScriptCommand, TrackScript};
use crate::syntax::read_secret;
use std::path::PathBuf;
use std::time::Duration;

const DEFAULT_DELAY: Duration = Duration::from_secs(1);
/// The agents wait up to 20 s for the power state to change, after they have logged in.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_DURATION: Duration = Duration::from_secs(600);
/// `option` is an old name of `action`.
const RESERVED_OPTIONS: [&str; 2] = ["action", "option"];
const SECRET_OPTIONS: [&str; 4] = ["password", "passwd", "snmp_priv_passwd", "community"];

pub(super) fn read_power_fencing(section: &Section<'_>) -> Option<RawPowerFencing> {
    let cx = section.cx;
    let entries = |key| {
        section
            .get(key)
            .and_then(Value::entries)
            .unwrap_or_default()
            .into_iter()
    };

    let options = entries("options")
        .filter(|(name, _)| check_name(name, cx))
        .filter_map(|(name, value)| read_option(name, value, cx))
        .collect();
    let secret_files = entries("secret_files")
        .filter(|(name, _)| check_name(name, cx))
        .filter_map(|(name, value)| Some((name.value, value.path()?)))
        .collect();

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

fn read_option(
    name: Spanned<String>,
    value: Value<'_>,
    cx: &ParseContext,
) -> Option<(String, String)> {
    let Spanned { value: name, span } = name;
    if SECRET_OPTIONS.contains(&name.as_str()) {
        let error = Diagnostic::error(&span, format!("`{name}` must not be in hamesh.toml"));
        return cx.reject(error.help(format!("use secret_files = {{ {name} = \"FILE\" }}")));
    }

    Some((name, check_value(value.string()?, cx)?))
}

/// Reads the secret files, and builds the agent's commands.
pub fn load_power_fencing(raw: RawPowerFencing, cx: &ParseContext) -> PowerFencingConfig {
    let RawPowerFencing {
        peer,
        agent,
        options,
        secret_files,
        delay,
        timeout,
    } = raw;

    let secrets: Vec<_> = secret_files
        .into_iter()
        .filter_map(|(name, file)| Some((name, load_secret(file, cx)?)))
        .collect();
    let lines: String = options
        .iter()
        .chain(&secrets)
        .map(|(name, value)| format!("{name}={value}\n"))
        .collect();

    let agent_script = |action: &str| {
        let command = ScriptCommand {
            input: format!("{lines}action={action}\n"),
            ..ScriptCommand::new([&agent])
        };
        TrackScript {
            command,
            interval: timeout,
            timeout,
            rise: 1,
            fall: 1,
            init_fail: false,
        }
    };

    PowerFencingConfig {
        peer: peer.value,
        delay,
        off: agent_script("off"),
        status: agent_script("status"),
        secrets: secrets.into_iter().map(|(_, value)| value).collect(),
    }
}

fn load_secret(file: Spanned<PathBuf>, cx: &ParseContext) -> Option<String> {
    let Spanned { value: path, span } = file;
    match read_secret(&path, cx) {
        Ok(value) => check_value(Spanned { value, span }, cx),
        Err(error) => cx.fail(&span, format!("cannot read {}: {error}", path.display())),
    }
}

fn check_name(Spanned { value: name, span }: &Spanned<String>, cx: &ParseContext) -> bool {
    let allowed = |c: char| c.is_alphanumeric() || "_-".contains(c);
    let help = if RESERVED_OPTIONS.contains(&name.as_str()) {
        "hamesh chooses the action"
    } else if name.starts_with(char::is_alphabetic) && name.chars().all(allowed) {
        return true;
    } else {
        "use a name from STDIN PARAMETERS in the agent's manual page"
    };

    cx.report(Diagnostic::error(span, format!("invalid agent option `{name}`")).help(help));
    false
}

fn check_value(Spanned { value, span }: Spanned<String>, cx: &ParseContext) -> Option<String> {
    if value.contains(char::is_control) {
        cx.fail(&span, "an agent option must be a single line")
    } else {
        Some(value)
    }
}
