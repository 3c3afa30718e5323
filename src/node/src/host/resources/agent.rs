//! Runs one command of a resource, with the environment and the exit codes of its kind. Also tests
//! whether a resource is installed.

use super::group::{Invocation, Operation, Outcome};
use hamesh_config::{Agent, AgentKind, OCF_ROOT, OcfAgent};
use hamesh_kernel::process::{self, Completion, Job, Output};
use std::io;
use std::path::Path;
use std::process::Command;
use tokio::fs;

/// Contains a file `INSTANCE.env` for each instance with a unit, because a unit inherits no
/// variables from `systemctl`. Only root may write here: the files set variables for services.
const TOKEN_DIRECTORY: &str = "/run/hamesh-tokens";
/// The exit code of an OCF agent's `monitor` for a resource that is cleanly stopped.
const OCF_NOT_RUNNING: i32 = 7;
/// The exit code of an OCF agent's `monitor` for a resource that runs, but may soon fail.
const OCF_DEGRADED: i32 = 190;
/// The exit code with which a `check` command reports that it has no answer; see sysexits.h(3head).
const EX_TEMPFAIL: i32 = 75;

/// Fails if a program of `agent` cannot run, or if systemd cannot load its unit. Starts no
/// resource, but blocks.
pub fn check_installed(agent: &Agent) -> Result<(), String> {
    for command in agent.commands() {
        process::check_runnable(command).map_err(|error| error.to_string())?;
    }

    let AgentKind::Unit(unit) = &agent.kind else {
        return Ok(());
    };
    match query_load_state(unit).as_deref() {
        None | Some("loaded") => Ok(()),
        Some("not-found") => Err(format!("the unit {unit} does not exist")),
        Some(state) => Err(format!("the unit {unit} cannot be loaded ({state})")),
    }
}

/// Returns the `LoadState` of `unit`, or `None` if systemd does not answer.
fn query_load_state(unit: &str) -> Option<String> {
    let output = Command::new("systemctl")
        .args(["show", "--value", "--property=LoadState", "--", unit])
        .env_remove("NOTIFY_SOCKET")
        .output()
        .ok()?;

    let state = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    (output.status.success() && !state.is_empty()).then_some(state)
}

/// Runs a command for a resource of `instance`. Dropping the future kills it.
pub(super) async fn run(instance: &str, invocation: &Invocation) -> Outcome {
    let Invocation {
        resource,
        operation,
        token,
    } = invocation;
    let agent = &resource.agent;

    if matches!(agent.kind, AgentKind::Unit(_))
        && *operation == Operation::Start
        && let Err(error) = write_token_file(instance, token.unwrap_or_default()).await
    {
        // Most units do not read the file. One that requires it fails to start.
        tracing::warn!(%instance, %error, "cannot write the token file of a resource");
    }

    let command = match operation {
        Operation::Start => &agent.start,
        Operation::Check | Operation::Probe => &agent.check,
        Operation::Stop => &agent.stop,
    };
    let job = Job::new(command.clone(), resource.timeout, Output::Capture);
    let completion = process::run_with(&job, &variables(instance, invocation)).await;

    interpret(&agent.kind, *operation, &completion)
}

async fn write_token_file(instance: &str, token: u64) -> io::Result<()> {
    fs::create_dir_all(TOKEN_DIRECTORY).await?;
    let path = Path::new(TOKEN_DIRECTORY).join(format!("{instance}.env"));
    fs::write(path, format!("HAMESH_TOKEN={token}\n")).await
}

/// The environment variables that the command receives.
fn variables(instance: &str, invocation: &Invocation) -> Vec<(String, String)> {
    let mut variables = vec![("HAMESH_VIP".to_owned(), instance.to_owned())];
    if let Some(token) = invocation.token {
        variables.push(("HAMESH_TOKEN".to_owned(), token.to_string()));
    }
    if let AgentKind::Ocf(agent) = &invocation.resource.agent.kind {
        variables.extend(ocf_variables(instance, agent, invocation));
    }

    variables
}

/// The variables of the OCF Resource Agent API 1.1, and those of Pacemaker that agents rely on.
fn ocf_variables(instance: &str, agent: &OcfAgent, call: &Invocation) -> Vec<(String, String)> {
    let resource = &call.resource;
    // An agent recognises a probe by an interval of 0.
    let interval = match call.operation {
        Operation::Check => resource.interval.as_millis(),
        Operation::Start | Operation::Probe | Operation::Stop => 0,
    };

    let standard = [
        ("ROOT", OCF_ROOT.to_owned()),
        ("RA_VERSION_MAJOR", "1".to_owned()),
        ("RA_VERSION_MINOR", "1".to_owned()),
        ("RESOURCE_INSTANCE", format!("{instance}.{}", resource.name)),
        ("RESOURCE_PROVIDER", agent.provider.clone()),
        ("RESOURCE_TYPE", agent.name.clone()),
        ("RESKEY_CRM_meta_interval", interval.to_string()),
        (
            "RESKEY_CRM_meta_timeout",
            resource.timeout.as_millis().to_string(),
        ),
    ];
    let standard = standard.map(|(name, value)| (format!("OCF_{name}"), value));

    let parameters = agent.parameters.iter();
    parameters
        .map(|(name, value)| (format!("OCF_RESKEY_{name}"), value.clone()))
        .chain(standard)
        .collect()
}

fn interpret(kind: &AgentKind, operation: Operation, completion: &Completion) -> Outcome {
    let description = completion.to_string();
    let process::Outcome::Exited(code) = completion.outcome else {
        return Outcome::Failure(description);
    };

    let is_check = matches!(operation, Operation::Check | Operation::Probe);
    match (kind, code) {
        (_, 0) => Outcome::Success,
        _ if !is_check => Outcome::Failure(description),
        (AgentKind::Ocf(_), OCF_DEGRADED) => Outcome::Success,
        (AgentKind::Ocf(_), OCF_NOT_RUNNING) => Outcome::NotRunning(description),
        (AgentKind::Ocf(_), _) => Outcome::Failure(description),
        (AgentKind::Commands, EX_TEMPFAIL) => Outcome::Inconclusive(description),
        (AgentKind::Commands | AgentKind::Unit(_), _) => Outcome::NotRunning(description),
    }
}
