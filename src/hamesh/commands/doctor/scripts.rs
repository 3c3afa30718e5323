//! Whether the configured scripts can start, and whether a tracked one is failing. No script is
//! run.

use super::finding::{Finding, abbreviate, or_ok, quote};
use crate::admin::status::report::Status;
use hamesh_config::program::{Program, find_program};
use hamesh_config::{Check, Config, Probe, ProgramError, ScriptCommand};
use nix::unistd::Uid;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::Path;

/// The kernel reads this much of a `#!` line.
const MAX_INTERPRETER_LINE: u64 = 256;

/// A program, and the settings that decide whether it can start.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Invocation<'a> {
    name: &'a str,
    user: Option<&'a str>,
    protects_root: bool,
}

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
        if let Err(finding) = check_program(program.name, program.user, program.protects_root) {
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
    fn check_command(check: &Check) -> Option<&ScriptCommand> {
        if let Probe::Script { command, .. } = &check.probe {
            Some(command)
        } else {
            None
        }
    }

    let mut commands = Vec::new();
    for (name, script) in &config.scripts {
        commands.push((format!("track_script.{name}"), &script.command));
    }

    for (name, instance) in &config.instances {
        if instance.priority.is_none() {
            continue;
        }

        for command in instance.notify.scripts.values() {
            commands.push((format!("vip.{name}"), command));
        }
    }

    for (name, group) in &config.sync_groups {
        for command in group.notify.scripts.values() {
            commands.push((format!("sync.{name}"), command));
        }
    }

    for (name, service) in &config.services {
        let servers = service.servers.iter().flat_map(|server| {
            server
                .checks
                .iter()
                .filter_map(check_command)
                .chain(server.notify_scripts())
        });
        let all = servers
            .chain(&service.quorum_up)
            .chain(&service.quorum_down);
        commands.extend(all.map(|command| (format!("service.{name}"), command)));
    }

    let lifecycle = config
        .notify
        .startup
        .iter()
        .chain(&config.notify.shutdown)
        .map(|script| &script.command);
    let readers = config
        .notify
        .fifos
        .iter()
        .filter_map(|fifo| fifo.script.as_ref());
    for command in lifecycle.chain(readers) {
        commands.push(("notify".to_owned(), command));
    }

    commands
}

fn check_program(name: &str, user: Option<&str>, protects_root: bool) -> Result<(), Finding> {
    let is_root = Uid::effective().is_root();
    // Another user has neither the daemon's PATH nor its access to directories.
    let is_visible = |path: &Path| {
        !path
            .metadata()
            .is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
    };
    if !is_root && !find_program(name).is_ok_and(|path| is_visible(&path)) {
        return Err(Finding::skipped(format!("only root can check {name}")));
    }

    // The daemon starts scripts as root by default, so test for root even if another user runs
    // `hamesh doctor`.
    let user = if is_root { user } else { user.or(Some("root")) };
    let program = Program::resolve(name, user, protects_root).map_err(|error| describe(&error))?;
    program
        .check_executable()
        .map_err(|error| describe(&error))?;
    check_interpreter(&program.path)?;

    // Without keepalived's `enable_script_security`, an insecure script does run.
    match Program::resolve(name, user, true) {
        Err(ProgramError::InsecurePath(part)) => {
            let message = format!(
                "{name} runs as root, but other users can change {}",
                part.display()
            );
            Err(Finding::warning(message, "Let only root change it")
                .with_command(restrict_to_root(&part)))
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

fn describe(error: &ProgramError) -> Finding {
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
            .with_command(restrict_to_root(part))
        }
        ProgramError::NotRunnable(path, cause)
            if cause.kind() == ErrorKind::PermissionDenied && path.is_file() =>
        {
            Finding::failed(
                error,
                "Make it executable, and its directories accessible, for the script's user",
            )
            .with_command(format!("chmod a+rx {}", quote(path.display())))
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

fn restrict_to_root(path: &Path) -> String {
    format!("chown root {0} && chmod go-w {0}", quote(path.display()))
}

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
        return Err(finding.with_command(format!(r"sed -i 's/\r$//' {}", quote(name))));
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

fn failing_trackers(config: &Config, status: &Status) -> Vec<Finding> {
    let findings = config.scripts.iter().filter_map(|(name, script)| {
        let object = format!("script {name}");
        let mut trackers = status.vips.iter().flat_map(|vip| &vip.track);
        let tracker = trackers.find(|tracker| tracker.object == object && tracker.failing)?;

        let message = format!(
            "track_script.{name} is failing: {}",
            tracker.reason.as_deref().unwrap_or("no success yet")
        );
        let words: Vec<_> = script.command.argv.iter().map(quote).collect();
        let command = words.join(" ");
        let fix = format!("Repair the service that it tests. To see its output, run `{command}`");

        Some(if tracker.fault {
            Finding::failed(message, fix)
        } else {
            Finding::warning(message, fix)
        })
    });
    findings.collect()
}
