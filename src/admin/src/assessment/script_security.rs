//! Finds the scripts through which another user could become root.
//!
//! keepalived runs such a script unless its file has `enable_script_security`, and so does hamesh.
//! Only a migration refuses it, because at a start that would take the VIPs of all hosts down.

use hamesh_config::finding::{Code, Finding};
use hamesh_config::{Config, ScriptCommand};
use hamesh_model::text::quote_path;
use hamesh_trust::program::{find_program, find_user};
use hamesh_trust::trusted_path;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The programs that run the file in their first argument, without a version such as `3.11`.
const INTERPRETERS: [&str; 9] = [
    "sh", "bash", "dash", "ksh", "zsh", "python", "perl", "ruby", "php",
];

/// The programs that run a command from their later arguments.
const WRAPPERS: [&str; 9] = [
    "timeout", "env", "nice", "ionice", "chrt", "taskset", "flock", "nohup", "setsid",
];

/// Finds each file that root runs, and that another user can change.
pub(super) fn find_insecure(config: &Config) -> Vec<Finding> {
    // Thousands of real servers can share one script.
    let scripts = config.all_scripts();
    let commands: BTreeSet<_> = scripts.iter().map(|script| script.command).collect();
    let files: BTreeSet<_> = commands.into_iter().flat_map(files_run_as_root).collect();

    let mut findings = Vec::new();
    for file in files {
        let parts = Vec::from_iter(trusted_path::find_untrusted_parts(&file));
        if !parts.is_empty() {
            let name = file.display();
            let message = format!("root runs {name}, but another user can change it");
            let finding = Finding::new(Code::InsecureScript, name, message)
                .advice("Move it, set its `user`, or let only root change it");
            findings.push(finding.command(restrict_to_root(&parts)));
        }
    }
    findings
}

/// The shell command after which only root can change `paths`.
pub(super) fn restrict_to_root(paths: &[PathBuf]) -> String {
    let words: Vec<_> = paths.iter().map(quote_path).collect();
    // Without this option, chown changes the target of a link.
    let option = if paths.iter().any(|path| path.is_symlink()) {
        " -h"
    } else {
        ""
    };

    format!("chown{option} root {0} && chmod go-w {0}", words.join(" "))
}

/// Returns the program of `command` and the script that it interprets, if root runs them.
fn files_run_as_root(command: &ScriptCommand) -> Vec<PathBuf> {
    let user = command.user.as_deref().unwrap_or("root");
    if !find_user(user).is_ok_and(|account| account.uid.is_root()) {
        return Vec::new();
    }

    // With that protection, hamesh refuses to start the program itself, which is the last file.
    let mut files = find_executed_files(&command.argv);
    if command.rules.protects_root() {
        files.pop();
    }
    files
}

fn find_executed_files(argv: &[String]) -> Vec<PathBuf> {
    let Some(program) = argv.first().and_then(|it| find_program(it).ok()) else {
        return Vec::new();
    };

    let is_wrapper = WRAPPERS.iter().any(|name| program.ends_with(name));
    let mut files = if is_wrapper {
        let mut commands = (1..argv.len()).map(|start| find_executed_files(&argv[start..]));
        commands.find(|files| !files.is_empty()).unwrap_or_default()
    } else {
        Vec::from_iter(find_interpreted_script(&program, &argv[1..]))
    };
    files.push(program);
    files
}

fn find_interpreted_script(program: &Path, arguments: &[String]) -> Option<PathBuf> {
    let name = program.file_name()?.to_str()?;
    let name = name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');
    if !INTERPRETERS.contains(&name) {
        return None;
    }

    // After `-c`, the operand is a command line. Scripts run in the root directory.
    let operand = arguments.iter().find(|word| !word.starts_with('-'))?;
    let mut paths = [operand, operand.split_whitespace().next()?]
        .map(|word| Path::new("/").join(word))
        .into_iter();
    paths.find(|path| path.is_file())
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_config::Loader;
    use hamesh_trust::program::Program;
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{PermissionsExt, chown};
    use std::process::Command;

    #[test]
    #[ignore = "needs root"]
    fn printed_command_secures_a_script_of_another_user_as_root() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let script = path("a user/check");
        fs::create_dir(path("a user")).unwrap();
        fs::write(&script, "#!/bin/sh\n").unwrap();
        for (part, mode) in [("", 0o755), ("a user", 0o777), ("a user/check", 0o755)] {
            fs::set_permissions(path(part), Permissions::from_mode(mode)).unwrap();
        }
        chown(&script, Some(65534), None).unwrap();

        let blockers = |notify: &str| {
            let notify = notify.replace("SCRIPT", &format!("'{}'", script.display()));
            let conf = format!(
                "vrrp_instance web {{\ninterface eth0\nvirtual_router_id 1\n\
                 virtual_ipaddress {{\n10.7.0.1/24\n}}\nnotify {notify}\n}}\n"
            );
            fs::write(path("k.conf"), conf).unwrap();
            let node =
                "[node]\nname = 'a'\nlisten = '192.0.2.1:7112'\nkeepalived_config = 'k.conf'";
            find_insecure(
                &Loader::new(&path("hamesh.toml"))
                    .draft(node)
                    .load()
                    .unwrap(),
            )
        };

        assert_eq!(blockers(r#""SCRIPT" nobody"#), []);
        assert_eq!(blockers(r#""/bin/echo SCRIPT" root"#), []);
        let reasons = blockers(r#""SCRIPT" root"#);
        assert_eq!(blockers(r#""/bin/sh -e SCRIPT" root"#), reasons);
        assert_eq!(blockers(r#""/bin/timeout 5 sh SCRIPT" root"#), reasons);

        let command = reasons[0].command.as_ref().unwrap();
        let status = Command::new("sh").args(["-c", command]).status().unwrap();
        assert!(status.success(), "{command}");
        assert_eq!(blockers(r#""SCRIPT" root"#), []);
        Program::resolve(script.to_str().unwrap(), None, true).unwrap();
    }
}
