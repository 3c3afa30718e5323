//! Limits the daemon to the scripts and files that its configuration names.

use hamesh_admin::status::host_check::FIREWALL_FILES;
use hamesh_config::{CheckMethod, Config, ScriptCommand, ScriptOrigin, ServiceConfig, TrackTarget};
use hamesh_state::command::Role;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The scripts that the daemon may have the supervisor run, and the files that it may have opened.
///
/// The default policy permits nothing.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// A command must match with all its arguments, its user and its input.
    commands: BTreeSet<ScriptCommand>,
    files: BTreeSet<PathBuf>,
}

impl Policy {
    /// Derives the policy from `config`. A witness may only read its `cluster.toml`.
    pub fn new(config: &Config) -> Self {
        let mut policy = Self::default();
        if let Some(file) = &config.cluster_file {
            policy.files.insert(file.path.clone());
        }
        if config.node.role == Role::Witness {
            return policy;
        }

        policy.permit_scripts(config);
        policy.permit_files(config);
        policy
    }

    fn permit_scripts(&mut self, config: &Config) {
        for script in config.all_scripts() {
            match script.origin {
                ScriptOrigin::Tracked(_)
                | ScriptOrigin::Service(_)
                | ScriptOrigin::Lifecycle
                | ScriptOrigin::PowerFencing => {
                    self.commands.insert(script.command.clone());
                }
                // The supervisor selects these itself, so the daemon never requests them.
                ScriptOrigin::Instance(_)
                | ScriptOrigin::Resource(_)
                | ScriptOrigin::SyncGroup(_)
                | ScriptOrigin::FifoReader => {}
            }
        }
    }

    fn permit_files(&mut self, config: &Config) {
        for instance in config.instances.values() {
            for track in &instance.track {
                if let TrackTarget::File(path) = &track.target {
                    self.files.insert(path.clone());
                }
            }
        }

        let servers = config
            .services
            .values()
            .flat_map(ServiceConfig::server_settings);
        for check in servers.flat_map(|server| server.checks.iter()) {
            if let CheckMethod::File { path, .. } = &check.method {
                self.files.insert(path.clone());
            }
        }

        if let Some(mail) = &config.notify.mail
            && let Some(login) = &mail.login
        {
            self.files.insert(login.password_file.clone());
        }

        self.files.extend(FIREWALL_FILES.map(PathBuf::from));
    }

    pub fn permits_command(&self, command: &ScriptCommand) -> bool {
        self.commands.contains(command)
    }

    pub fn permits_file(&self, path: &Path) -> bool {
        self.files.contains(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_testing::resolve_config;

    #[test]
    fn only_exact_copies_of_configured_commands_are_permitted() {
        let mut config = Config::clone(&resolve_config(
            "[notify]\nstartup = { command = ['/bin/echo', 'up'], user = 'nobody' }\n\
             [vip.web]\ninterface = 'eth0'\nvrid = 1\naddresses = ['203.0.113.10/24']\n",
        ));
        let (policy, command) = (
            Policy::new(&config),
            config.notify.startup.clone().unwrap().command,
        );
        assert!(policy.permits_command(&command));
        let changes: [fn(&mut ScriptCommand); 3] = [
            |command| command.user = None,
            |command| command.argv.push("x".into()),
            |command| command.input.push('x'),
        ];
        for change in changes {
            let mut changed = command.clone();
            change(&mut changed);
            assert!(!policy.permits_command(&changed), "{changed:?}");
        }
        assert!(!policy.permits_file(Path::new("/etc/shadow")));
        config.node.role = Role::Witness;
        assert!(!Policy::new(&config).permits_command(&command));
    }
}
