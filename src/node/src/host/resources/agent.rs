//! Runs one command of a resource, with the environment and the exit codes of its kind. Also tests
//! whether a resource is installed.

use super::command::{
    Completion, Description, ErrorClass, Invocation, Operation, Outcome, time_limit,
};
use super::ocf;
use super::unit::UnitProperties;
use hamesh_config::{Agent, AgentKind, ResourceConfig, ScriptCommand};
use hamesh_kernel::process::{self, Job, Output};
use hamesh_model::resource_status::{ResourceFailure, ResourceProblem};
use hamesh_model::text::quote_operand;
use std::fs;
use std::process::Command;
use std::time::Duration;

/// The exit code with which a `check` command reports that it has no answer; see sysexits.h(3head).
const EX_TEMPFAIL: i32 = 75;
/// The time limit for the action `meta-data`.
const METADATA_TIMEOUT: Duration = Duration::from_secs(10);

/// A reason why an agent will not, or may not, work as a resource.
pub enum AgentFlaw {
    /// A program cannot run, or systemd cannot load the unit.
    Unusable(String),
    /// The agent is installed, but may not work as expected.
    Hazard(String),
}

/// Returns the most serious flaw of `agent` on this host. Starts no resource, but blocks.
pub fn find_flaw(agent: &Agent) -> Option<AgentFlaw> {
    if let Some(error) = find_start_error(agent) {
        return Some(AgentFlaw::Unusable(error));
    }

    match &agent.kind {
        AgentKind::Unit(unit) => find_unit_flaw(agent, unit),
        AgentKind::Ocf(_) => find_ocf_flaw(agent),
        AgentKind::Commands => None,
    }
}

/// Returns why `agent` cannot start on this host. Unlike [`find_flaw`], this reads no agent's source.
pub fn find_start_error(agent: &Agent) -> Option<String> {
    for command in agent.commands() {
        if let Err(error) = process::check_runnable(command) {
            return Some(error.to_string());
        }
    }

    let AgentKind::Unit(unit) = &agent.kind else {
        return None;
    };
    UnitProperties::parse(&show_unit(agent)?).load_error(unit)
}

/// Returns the first of an instance's `resources` that is not installed on this host. Blocks.
pub(super) fn find_missing(resources: &[ResourceConfig]) -> Option<ResourceFailure> {
    for (index, resource) in resources.iter().enumerate() {
        // An operator's program may be on a file system that an earlier resource mounts.
        if index > 0 && resource.agent.kind == AgentKind::Commands {
            continue;
        }

        if let Some(error) = find_start_error(&resource.agent) {
            let resource = resource.name.clone();
            return Some(ResourceFailure { resource, error });
        }
    }
    None
}

/// Queries systemd about `unit`. Returns `None` if systemd does not answer.
fn find_unit_flaw(agent: &Agent, unit: &str) -> Option<AgentFlaw> {
    let output = show_unit(agent)?;
    let properties = UnitProperties::parse(&output);
    if !properties.description().is_enabled {
        return None;
    }

    let problem = ResourceProblem::UnitEnabled(unit.to_owned());
    Some(AgentFlaw::Hazard(format!(
        "{problem}. Run `systemctl disable {}`",
        quote_operand(unit)
    )))
}

/// Searches the source of an OCF agent for calls that need Pacemaker. The agent need not be
/// runnable on this host.
pub fn find_ocf_flaw(agent: &Agent) -> Option<AgentFlaw> {
    let source = fs::read_to_string(agent.start.argv.first()?).ok()?;
    let tools = ocf::find_pacemaker_tools(&source).join(", ");
    if tools.is_empty() {
        return None;
    }

    Some(AgentFlaw::Hazard(format!(
        "its agent can call {tools}, and those calls fail without Pacemaker. Try it with these \
         parameters, or use `start`, `check` and `stop` commands"
    )))
}

/// Returns the output of a unit's check, or `None` if systemd does not answer.
fn show_unit(agent: &Agent) -> Option<String> {
    let (program, arguments) = agent.check.argv.split_first()?;
    let output = Command::new(program)
        .args(arguments)
        .env_remove("NOTIFY_SOCKET")
        .output()
        .ok()?;

    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    output.status.success().then_some(text)
}

/// Runs a command for a resource of `instance`. Dropping the future kills it.
pub(super) async fn run(instance: &str, invocation: &Invocation) -> Completion {
    let resource = &invocation.resource;
    let agent = &resource.agent;
    let operation = invocation.operation;

    if operation.is_check()
        && let AgentKind::Unit(unit) = &agent.kind
    {
        return check_unit(unit, invocation).await;
    }

    let description = match invocation.description {
        Some(description) => Some(description),
        None => describe(instance, invocation).await,
    };
    let limit = time_limit(resource, description, operation);

    let command = match operation {
        Operation::Start => &agent.start,
        Operation::Check | Operation::Inspect => &agent.check,
        Operation::Stop => &agent.stop,
    };
    let job = Job::new(command.clone(), limit, Output::Capture);
    let completion = process::run_with(&job, &variables(instance, invocation, limit)).await;

    // The job of a unit continues without `systemctl`, and the unit may have extended its timeout.
    if let AgentKind::Unit(unit) = &agent.kind
        && resource.timeout.is_none()
        && matches!(completion.outcome, process::Outcome::Aborted(_))
    {
        let check = check_unit(unit, invocation).await;
        return Completion {
            outcome: interpret_aborted_job(operation, &completion, check.outcome),
            description: check.description.or(description),
        };
    }

    Completion {
        outcome: interpret(&agent.kind, operation, &completion),
        description,
    }
}

/// The outcome of a unit's start or stop, from the `check` that followed the `aborted` command.
fn interpret_aborted_job(
    operation: Operation,
    aborted: &process::Completion,
    check: Outcome,
) -> Outcome {
    match (operation, check) {
        (Operation::Start, Outcome::Success) | (Operation::Stop, Outcome::NotRunning(_)) => {
            Outcome::Success
        }
        (_, Outcome::Changing(state)) => Outcome::Changing(format!("{aborted}; {state}")),
        _ => Outcome::Error(ErrorClass::Soft, aborted.to_string()),
    }
}

/// Reads the state and the description of a unit.
async fn check_unit(unit: &str, invocation: &Invocation) -> Completion {
    let resource = &invocation.resource;
    let limit = time_limit(resource, None, Operation::Check);

    match process::read_output(&resource.agent.check, &[], limit).await {
        Ok(output) => {
            let properties = UnitProperties::parse(&output);
            Completion {
                outcome: properties.outcome(unit),
                description: Some(properties.description()),
            }
        }
        Err(failed) => Completion {
            outcome: interpret(&resource.agent.kind, invocation.operation, &failed),
            description: None,
        },
    }
}

/// Queries the unit or the agent. Returns `None` if a later attempt may succeed.
async fn describe(instance: &str, invocation: &Invocation) -> Option<Description> {
    let resource = &invocation.resource;
    match &resource.agent.kind {
        AgentKind::Unit(unit) => check_unit(unit, invocation).await.description,
        AgentKind::Ocf(_) if resource.timeout.is_none() => {
            let program = resource.agent.start.argv.first()?;
            let command = ScriptCommand::new([program.as_str(), "meta-data"]);
            let variables = variables(instance, invocation, METADATA_TIMEOUT);

            match process::read_output(&command, &variables, METADATA_TIMEOUT).await {
                Ok(output) => Some(ocf::parse_metadata(&output).unwrap_or_default()),
                Err(failed) => {
                    let has_exited = matches!(failed.outcome, process::Outcome::Exited(_));
                    has_exited.then(Description::default)
                }
            }
        }
        AgentKind::Ocf(_) | AgentKind::Commands => None,
    }
}

/// The environment variables that the command receives.
fn variables(instance: &str, invocation: &Invocation, limit: Duration) -> Vec<(String, String)> {
    let mut variables = vec![("HAMESH_VIP".to_owned(), instance.to_owned())];
    if let Some(token) = invocation.token {
        variables.push(("HAMESH_TOKEN".to_owned(), token.to_string()));
    }
    if let AgentKind::Ocf(agent) = &invocation.resource.agent.kind {
        variables.extend(ocf::variables(agent, invocation, limit));
    }

    variables
}

fn interpret(kind: &AgentKind, operation: Operation, completion: &process::Completion) -> Outcome {
    /// The exit code of `systemctl` for a unit that is not installed.
    const UNIT_NOT_FOUND: i32 = 5;

    let description = completion.to_string();
    let code = match completion.outcome {
        process::Outcome::Exited(0) => return Outcome::Success,
        process::Outcome::Exited(code) => code,
        process::Outcome::Aborted(_) => return Outcome::Error(ErrorClass::Soft, description),
        process::Outcome::NotStarted(_) => return Outcome::Error(ErrorClass::Hard, description),
    };

    let is_check = operation.is_check();
    match (kind, code) {
        (AgentKind::Ocf(_), _) => ocf::interpret(code, operation, completion),
        (AgentKind::Commands, EX_TEMPFAIL) if is_check => Outcome::Inconclusive(description),
        (AgentKind::Commands, _) if is_check => Outcome::NotRunning(description),
        (AgentKind::Unit(_), UNIT_NOT_FOUND) => Outcome::Error(ErrorClass::Hard, description),
        (AgentKind::Commands | AgentKind::Unit(_), _) => {
            Outcome::Error(ErrorClass::Soft, description)
        }
    }
}
