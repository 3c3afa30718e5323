//! Checks that the configured scripts can start, and that no tracked script is failing. No
//! script is run.

use super::finding::{Finding, abbreviate, or_ok};
use crate::setup::script_security::restrict_to_root;
use hamesh_admin::status::report::Status;
use hamesh_config::program::{Program, find_program};
use hamesh_config::{Config, ProgramError, ScriptCommand, ScriptOrigin};
use hamesh_model::text::{quote, quote_path};
use nix::unistd::Uid;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::Path;
use std::slice;

/// The kernel reads this much of a `#!` line.
const MAX_INTERPRETER_LINE: u64 = 256;

/// A program, and the settings that decide whether it can start.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Invocation<'a> {
    name: &'a str,
    user: Option<&'a str>,
    /// Whether the program is refused if it runs as root and other users can change it.
    protects_root: bool,
}

/// Checks each distinct program once. `status` is `None` if the daemon could not be queried.
pub fn check(config: &Config, status: Option<&Status>) -> Vec<Finding> {
    // Thousands of real servers can share one program.
    let mut programs: BTreeMap<_, BTreeSet<String>> = BTreeMap::new();
    for (section, command) in list_commands(config) {
        let Some(name) = command.argv.first() else {
            continue;
        };

        let invocation = Invocation {
            name,
            user: command.user.as_deref(),
            protects_root: command.rules.protects_root(),
        };
        programs.entry(invocation).or_default().insert(section);
    }

    if programs.is_empty() {
        return vec![Finding::ok("none is configured")];
    }

    let mut findings = Vec::new();
    for (program, sections) in &programs {
        if let Err(finding) = check_program(program) {
            let message = format!("{}: {}", abbreviate(sections), finding.message);
            findings.push(Finding { message, ..finding });
        }
    }

    match status {
        Some(status) => findings.extend(failing_trackers(config, status)),
        None if config.scripts.is_empty() => {}
        None => findings.push(Finding::skipped(
            "the results of tracked scripts need the daemon",
        )),
    }

    or_ok(
        findings,
        "all scripts are executable, and no tracked script is failing",
    )
}

/// Returns every command with the section that configures it.
fn list_commands(config: &Config) -> Vec<(String, &ScriptCommand)> {
    let mut commands = Vec::new();
    for script in config.all_scripts() {
        let section = match script.origin {
            ScriptOrigin::Tracked(name) => format!("track_script.{name}"),
            // This node never runs the scripts of an instance for which it has no priority.
            ScriptOrigin::Instance(name) | ScriptOrigin::Resource(name)
                if config.local_instance(name).is_none() =>
            {
                continue;
            }
            ScriptOrigin::Instance(name) | ScriptOrigin::Resource(name) => format!("vip.{name}"),
            ScriptOrigin::SyncGroup(name) => format!("sync.{name}"),
            ScriptOrigin::Service(name) => format!("service.{name}"),
            ScriptOrigin::Lifecycle | ScriptOrigin::FifoReader => "notify".to_owned(),
            ScriptOrigin::PowerFencing => continue,
        };
        commands.push((section, script.command));
    }

    commands
}

/// Checks that the daemon could start the program, and that doing so is safe.
fn check_program(invocation: &Invocation<'_>) -> Result<(), Finding> {
    let Invocation {
        name,
        user,
        protects_root,
    } = *invocation;

    let is_root = Uid::effective().is_root();
    // Another user has neither the daemon's PATH nor its access to directories.
    if !is_root && !is_visible(name) {
        return Err(Finding::skipped(format!("only root can check {name}")));
    }

    // The daemon starts scripts as root by default, so test for root even if another user runs
    // `hamesh doctor`.
    let user = if is_root { user } else { user.or(Some("root")) };
    let program =
        Program::resolve(name, user, protects_root).map_err(|error| start_failure(&error))?;
    program
        .check_executable()
        .map_err(|error| start_failure(&error))?;
    check_interpreter(&program.path)?;
    check_path_security(name, user)
}

/// Whether this user can find the program `name`, and may access its directory.
fn is_visible(name: &str) -> bool {
    let Ok(path) = find_program(name) else {
        return false;
    };

    match path.metadata() {
        Ok(_) => true,
        Err(error) => error.kind() != ErrorKind::PermissionDenied,
    }
}

/// Warns if other users can change a program that runs as root. Such a program does run if a
/// `keepalived.conf` lacks `enable_script_security`.
fn check_path_security(name: &str, user: Option<&str>) -> Result<(), Finding> {
    let protects_root = true;
    match Program::resolve(name, user, protects_root) {
        Err(ProgramError::InsecurePath(part)) => {
            let message = format!(
                "{name} runs as root, but other users can change {}",
                part.display()
            );
            Err(Finding::warning(message, "Let only root change it")
                .with_command(restrict_to_root(&[part])))
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Turns the reason why a program cannot start into a finding with a fix.
fn start_failure(error: &ProgramError) -> Finding {
    match error {
        ProgramError::InsecurePath(part) => {
            let message = format!(
                "hamesh does not run it as root, because other users can change {}",
                part.display()
            );
            Finding::failed(
                message,
                "Set `user` for the script, or let only root change it",
            )
            .with_command(restrict_to_root(slice::from_ref(part)))
        }
        ProgramError::NotRunnable(path, cause)
            if cause.kind() == ErrorKind::PermissionDenied && path.is_file() =>
        {
            Finding::failed(
                error,
                "Make it executable, and its directories accessible, for the script's user",
            )
            .with_command(format!("chmod a+rx {}", quote_path(path)))
        }
        ProgramError::NotRunnable(..) | ProgramError::NotInPath(_) => Finding::failed(
            error,
            "Install the program, or correct its path in the configuration",
        ),
        ProgramError::UnknownUser(_) | ProgramError::UnknownGroup(_) | ProgramError::Lookup(..) => {
            Finding::failed(
                error,
                "Create the account, or correct `user` in the configuration",
            )
        }
    }
}

/// Checks the `#!` line of `script`, if it has one.
fn check_interpreter(script: &Path) -> Result<(), Finding> {
    let name = script.display();
    let mut start = Vec::new();
    File::open(script)
        .and_then(|file| file.take(MAX_INTERPRETER_LINE).read_to_end(&mut start))
        .map_err(|error| Finding::skipped(format!("cannot read {name}: {error}")))?;

    let start = String::from_utf8_lossy(&start);
    let Some(line) = start
        .strip_prefix("#!")
        .and_then(|text| text.split('\n').next())
    else {
        return Ok(());
    };

    if line.ends_with('\r') {
        let finding = Finding::failed(
            format!("{name} has DOS line endings"),
            "Remove the carriage returns",
        );
        return Err(finding.with_command(format!(r"sed -i 's/\r$//' {}", quote_path(script))));
    }

    let words: Vec<_> = line.split_whitespace().collect();
    let interpreter = match words[..] {
        [env, program] if env.ends_with("/env") && !program.starts_with('-') => program,
        [program, ..] => program,
        [] => return Ok(()),
    };
    if find_program(interpreter).is_ok_and(|path| path.is_file()) {
        return Ok(());
    }

    let message = format!("{name} needs the interpreter {interpreter}, which does not exist");
    Err(Finding::failed(
        message,
        "Install the interpreter, or correct the script's first line",
    ))
}

/// One finding for each tracked script that the daemon reports as failing.
fn failing_trackers(config: &Config, status: &Status) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (name, script) in &config.scripts {
        let object = format!("script {name}");
        let mut trackers = status.vips.iter().flat_map(|vip| &vip.track);
        let Some(tracker) = trackers.find(|tracker| tracker.object == object && tracker.failing)
        else {
            continue;
        };

        let message = format!(
            "track_script.{name} is failing: {}",
            tracker.reason.as_deref().unwrap_or("no success yet")
        );
        let words: Vec<_> = script.command.argv.iter().map(quote).collect();
        let command = words.join(" ");
        let fix = format!("Repair the service that it tests. To see its output, run `{command}`");

        findings.push(if tracker.fault {
            Finding::failed(message, fix)
        } else {
            Finding::warning(message, fix)
        });
    }
    findings
}
