//! Reads the `resources` list of `[vip.NAME]`.

use super::notify::{read_script, read_script_duration};
use super::reader::{Section, Value};
use crate::diagnostic::Diagnostic;
use crate::privileged_item::PrivilegedItem;
use crate::schema::{Agent, AgentKind, OcfAgent, ResourceConfig};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

const DEFAULT_INTERVAL: Duration = Duration::from_secs(10);
/// The provider of the agents in the package `resource-agents`.
const DEFAULT_PROVIDER: &str = "heartbeat";

/// Reads the `resources` of an instance, in the order in which they start.
pub fn read_resources(instance: &Section<'_>) -> Vec<ResourceConfig> {
    let mut resources: Vec<ResourceConfig> = Vec::new();
    for item in instance.list("resources") {
        let span = item.span.clone();
        let Some(resource) = item.read_table(read_resource) else {
            continue;
        };

        if resources.iter().any(|other| other.name == resource.name) {
            let message = format!("two resources are named `{}`", resource.name);
            let error = Diagnostic::error(&span, message).help("give each its own `name`");
            instance.cx.report(error);
        }
        resources.push(resource);
    }

    resources
}

fn read_resource(section: &Section<'_>) -> Option<ResourceConfig> {
    let name = section.get("name").and_then(read_name);
    let interval = read_script_duration(section, "interval").unwrap_or(DEFAULT_INTERVAL);
    let timeout = read_script_duration(section, "timeout");

    let kinds = (
        section.get("unit"),
        section.get("ocf"),
        section.get("start"),
    );
    let (default_name, agent) = match kinds {
        (Some(unit), None, None) => read_unit(unit)?,
        (None, Some(ocf), None) => read_ocf(ocf, section)?,
        (None, None, Some(_)) => read_commands(section)?,
        _ => {
            // Reading these keys keeps them from being reported as unknown.
            for key in ["parameters", "check", "stop", "user"] {
                section.get(key);
            }
            let message = "a resource needs exactly one of `unit`, `ocf` and `start`";
            let error = Diagnostic::error(&section.span, message)
                .help("for example { unit = \"haproxy.service\" }");
            return section.cx.reject(error);
        }
    };

    let resource = ResourceConfig {
        name: name.unwrap_or(default_name),
        agent,
        interval,
        timeout,
    };
    record_agent(&resource, section);
    Some(resource)
}

/// Records the unit or the OCF agent of `resource` as a [`PrivilegedItem`].
fn record_agent(resource: &ResourceConfig, section: &Section<'_>) {
    let item = match &resource.agent.kind {
        AgentKind::Unit(unit) => PrivilegedItem::Unit { name: unit.clone() },
        AgentKind::Ocf(ocf) => PrivilegedItem::Ocf {
            agent: format!("{}:{}", ocf.provider, ocf.name),
            name: resource.name.clone(),
            parameters: ocf.parameters.clone(),
        },
        // Each command has been recorded as it was read.
        AgentKind::Commands => return,
    };

    section.cx.record_privileged(item);
}

/// Reads a name, which OCF agents use in the names of their state files.
fn read_name(value: Value<'_>) -> Option<String> {
    let description = "a name of letters, digits, `-`, `_` and `.`";
    let name = value.parse_with(description, "eip", parse_plain_name)?;
    Some(name.value)
}

fn read_unit(value: Value<'_>) -> Option<(String, Agent)> {
    let unit = value.parse_with("a unit name", "haproxy.service", parse_unit_name)?;
    let agent = Agent::unit(&unit.value);
    Some((unit.value, agent))
}

/// Reads `ocf = "[ocf:][PROVIDER:]AGENT"` and its `parameters`.
fn read_ocf(value: Value<'_>, section: &Section<'_>) -> Option<(String, Agent)> {
    let parameters = section.get("parameters");
    let parameters = parameters.map(|table| table.read_map(Value::scalar_text));

    let agent = value.parse_with("an OCF agent", "heartbeat:awseip", parse_ocf_agent)?;
    let ocf = OcfAgent {
        parameters: parameters.unwrap_or_default(),
        ..agent.value
    };
    Some((ocf.name.clone(), Agent::ocf(ocf)))
}

/// Reads `start`, `check`, `stop` and `user`. The default name is that of the first program.
fn read_commands(section: &Section<'_>) -> Option<(String, Agent)> {
    let user = section.string("user");
    let [start, check, stop] =
        ["start", "check", "stop"].map(|key| read_script(section, key, user.clone(), &[]));

    let agent = Agent {
        kind: AgentKind::Commands,
        start: start?,
        check: check?,
        stop: stop?,
    };

    // The name is public, and a command line that is written as one word may have a password.
    let mut words = agent.start.argv.first()?.split_whitespace();
    let program = words.find(|word| !word.contains('=')).unwrap_or("command");
    let program = Path::new(program).file_name()?;
    Some((program.to_string_lossy().into_owned(), agent))
}

/// Accepts a name that is safe as a part of a path.
fn parse_plain_name(text: &str) -> Option<String> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let is_valid = !text.is_empty() && !text.starts_with('.') && text.chars().all(is_plain);
    is_valid.then(|| text.to_owned())
}

/// Accepts the name of one systemd unit, which is not a pattern; see systemd.unit(5).
fn parse_unit_name(text: &str) -> Option<String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || ":-_.\\@".contains(c);
    let is_valid = !text.is_empty() && text.chars().all(is_allowed);
    is_valid.then(|| text.to_owned())
}

/// Parses an OCF agent in Pacemaker's notation. The result has no parameters.
fn parse_ocf_agent(text: &str) -> Option<OcfAgent> {
    let text = text.trim_prefix("ocf:");
    let (provider, name) = text.split_once(':').unwrap_or((DEFAULT_PROVIDER, text));
    Some(OcfAgent {
        provider: parse_plain_name(provider)?,
        name: parse_plain_name(name)?,
        parameters: BTreeMap::new(),
    })
}
