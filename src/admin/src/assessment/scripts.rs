//! Tests whether the scripts of this director can start. No script is run.

use super::script_security::restrict_to_root;
use hamesh_config::finding::{Code, Finding, introduced};
use hamesh_config::{Config, ScriptOrigin, TrackTarget};
use hamesh_model::text::{list_first, quote_path};
use hamesh_trust::program::ProgramError;
use hamesh_trust::program::{Program, find_program, hide_arguments};
use nix::unistd::Uid;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::Path;
use std::slice;

const MAX_LISTED_SECTIONS: usize = 3;
/// The kernel reads this much of a `#!` line.
const MAX_INTERPRETER_LINE: u64 = 256;

/// A program, and the settings that decide whether it can start.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Invocation {
    name: String,
    user: Option<String>,
    /// Whether the program is refused if it runs as root and other users can change it.
    protects_root: bool,
}

/// The programs that a director would run, each with the sections that name it. Thousands of real
/// servers can share one.
pub struct Programs(BTreeMap<Invocation, BTreeSet<String>>);

impl Programs {
    /// Lists the programs of `config`.
    pub fn of(config: &Config) -> Self {
        let mut programs: BTreeMap<_, BTreeSet<String>> = BTreeMap::new();
        for script in config.all_scripts() {
            let command = script.command;
            if let Some(name) = command.argv.first()
                && let Some(section) = find_local_section(config, script.origin)
            {
                let invocation = Invocation {
                    name: name.clone(),
                    user: command.user.clone(),
                    protects_root: command.rules.protects_root(),
                };
                programs.entry(invocation).or_default().insert(section);
            }
        }
        Self(programs)
    }

    /// Tests each program once. This blocks.
    pub fn find_unrunnable(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (program, sections) in &self.0 {
            if let Err(mut finding) = program.check() {
                let sections = list_first(MAX_LISTED_SECTIONS, sections);
                finding.message = format!("{sections}: {}", finding.message);
                findings.push(finding);
            }
        }
        findings
    }

    /// The results of [`Self::find_unrunnable`] that `running` lacks.
    pub fn find_new_unrunnable(&self, running: &Self) -> Vec<Finding> {
        introduced(&running.find_unrunnable(), self.find_unrunnable())
    }
}

/// Names the section of a script, unless this node never runs it.
fn find_local_section(config: &Config, origin: ScriptOrigin<'_>) -> Option<String> {
    let is_local = |name: &str| config.local_instance(name).is_some();
    match origin {
        ScriptOrigin::Tracked(name) => {
            let target = TrackTarget::Script(name.to_owned());
            let local = config.instances.values().filter(|it| it.priority.is_some());
            let mut tracks = local.flat_map(|instance| &instance.track);
            let is_tracked = tracks.any(|track| track.target == target);
            is_tracked.then(|| format!("track_script.{name}"))
        }
        ScriptOrigin::Instance(name) => is_local(name).then(|| format!("vip.{name}")),
        ScriptOrigin::SyncGroup(name) => {
            let has_member = config.instances_of(name).iter().any(|it| is_local(it));
            has_member.then(|| format!("sync.{name}"))
        }
        ScriptOrigin::Service(name) => Some(format!("service.{name}")),
        ScriptOrigin::Lifecycle | ScriptOrigin::FifoReader => Some("notify".to_owned()),
        ScriptOrigin::PowerFencing => Some("power_fencing.agent".to_owned()),
        // The program may be on a file system that an earlier resource mounts.
        ScriptOrigin::Resource(_) => None,
    }
}

impl Invocation {
    fn check(&self) -> Result<(), Finding> {
        let name = self.name.as_str();
        let is_root = Uid::effective().is_root();
        // Another user has neither the daemon's PATH nor its access to directories.
        if !is_root && !is_visible(name) {
            return Err(self.untested(format!("only root can check {}", hide_arguments(name))));
        }

        // The daemon starts scripts as root by default, so another user tests for root.
        let user = self.user.as_deref().or((!is_root).then_some("root"));
        let program = Program::resolve(name, user, self.protects_root)
            .and_then(|program| program.check_executable().map(|()| program))
            .map_err(|error| self.explain(&error))?;
        self.check_interpreter(&program.path)
    }

    fn failure(&self, message: impl ToString, advice: &str) -> Finding {
        Finding::new(Code::ScriptCannotRun, &self.name, message).advice(advice)
    }

    fn untested(&self, reason: impl ToString) -> Finding {
        Finding::new(Code::ScriptNotTested, &self.name, reason)
    }

    fn explain(&self, error: &ProgramError) -> Finding {
        match error {
            ProgramError::InsecurePath(part) => {
                let message = format!(
                    "hamesh does not run it as root, because other users can change {}",
                    part.display()
                );
                self.failure(
                    message,
                    "Set `user` for the script, or let only root change it",
                )
                .command(restrict_to_root(slice::from_ref(part)))
            }
            ProgramError::NotRunnable(path, cause)
                if cause.kind() == ErrorKind::PermissionDenied && path.is_file() =>
            {
                let advice =
                    "Make it executable, and its directories accessible, for the script's user";
                self.failure(error, advice)
                    .command(format!("chmod a+rx {}", quote_path(path)))
            }
            ProgramError::NotRunnable(..) | ProgramError::NotInPath(_) => self.failure(
                error,
                "Install the program, or correct its path in the configuration",
            ),
            ProgramError::UnknownUser(_) | ProgramError::UnknownGroup(_) => self.failure(
                error,
                "Create the account, or correct `user` in the configuration",
            ),
            ProgramError::Lookup(..) => self.untested(error),
        }
    }

    /// Checks the `#!` line of `script`, if it has one.
    fn check_interpreter(&self, script: &Path) -> Result<(), Finding> {
        let name = script.display();
        let mut start = Vec::new();
        File::open(script)
            .and_then(|file| file.take(MAX_INTERPRETER_LINE).read_to_end(&mut start))
            .map_err(|error| self.untested(format!("cannot read {name}: {error}")))?;

        let start = String::from_utf8_lossy(&start);
        let line = start
            .strip_prefix("#!")
            .and_then(|it| it.split('\n').next());
        let line = line.unwrap_or_default();
        if line.ends_with('\r') {
            let message = format!("{name} has DOS line endings");
            let command = format!(r"sed -i 's/\r$//' {}", quote_path(script));
            return Err(self
                .failure(message, "Remove the carriage returns")
                .command(command));
        }

        let words: Vec<_> = line.split_whitespace().collect();
        let interpreter = match words[..] {
            [env, program] if env.ends_with("/env") && !program.starts_with('-') => program,
            [program, ..] => program,
            [] => return Ok(()),
        };
        let may_be_hidden = !Uid::effective().is_root() && !is_visible(interpreter);
        if may_be_hidden || find_program(interpreter).is_ok_and(|path| path.is_file()) {
            return Ok(());
        }

        Err(self.failure(
            format!("{name} needs the interpreter {interpreter}, which does not exist"),
            "Install the interpreter, or correct the script's first line",
        ))
    }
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

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_testing::resolve_config;

    fn programs(priority: &str, script: &str) -> Programs {
        Programs::of(&resolve_config(&format!(
            "[vip.web]\ninterface = 'lo'\nvrid = 1\naddresses = ['10.7.0.1/24']\n\
             priority = {priority}\nnotify = {{ master = {{ command = ['{script}'] }} }}"
        )))
    }

    #[test]
    fn missing_notify_script_is_found_where_it_would_run_and_only_once() {
        let old = programs("100", "/bin/true");
        let new = programs("100", "/missing/program");

        let findings = new.find_new_unrunnable(&old);
        assert_eq!(findings.len(), 1, "{findings:?}");
        assert!(
            findings[0]
                .message
                .starts_with("vip.web: cannot run /missing/program")
        );

        let later = programs("50", "/missing/program");
        assert_eq!(later.find_new_unrunnable(&new), []);

        let elsewhere = programs("{ other = 100 }", "/missing/program");
        assert_eq!(elsewhere.find_unrunnable(), []);
    }
}
