//! Limits the daemon to the scripts and files that its configuration names.

use crate::api::host_check::FIREWALL_FILES;
use crate::config::{Config, Probe, ScriptCommand, TrackTarget};
use hamesh_raft::command::Role;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

#[derive(Debug, Default)]
pub struct Policy {
    /// A command must match with all its arguments, its user and its input.
    commands: BTreeSet<ScriptCommand>,
    files: BTreeSet<PathBuf>,
}

impl Policy {
    pub fn new(config: &Config) -> Self {
        let mut policy = Self::default();
        policy
            .files
            .extend(config.cluster_file.iter().map(|file| file.path.clone()));
        if config.node.role == Role::Witness {
            return policy;
        }
        policy
            .commands
            .extend(config.scripts.values().map(|script| script.command.clone()));
        let fence_agent = config
            .power_fencing
            .iter()
            .flat_map(|fencing| [&fencing.off, &fencing.status]);
        policy
            .commands
            .extend(fence_agent.map(|script| script.command.clone()));
        let lifecycle = config.notify.startup.iter().chain(&config.notify.shutdown);
        policy
            .commands
            .extend(lifecycle.map(|script| script.command.clone()));
        for service in config.services.values() {
            policy.commands.extend(
                service
                    .quorum_up
                    .iter()
                    .chain(&service.quorum_down)
                    .cloned(),
            );
            for server in &service.servers {
                policy.commands.extend(server.notify_scripts().cloned());
                server
                    .checks
                    .iter()
                    .for_each(|check| policy.permit_probe(&check.probe));
            }
        }
        for track in config
            .instances
            .values()
            .flat_map(|instance| &instance.track)
        {
            if let TrackTarget::File(path) = &track.target {
                policy.files.insert(path.clone());
            }
        }
        let login = config
            .notify
            .mail
            .as_ref()
            .and_then(|mail| mail.login.as_ref());
        policy
            .files
            .extend(login.map(|login| login.password_file.clone()));
        policy.files.extend(FIREWALL_FILES.map(PathBuf::from));
        policy
    }

    fn permit_probe(&mut self, probe: &Probe) {
        if let Probe::Script { command, .. } = probe {
            self.commands.insert(command.clone());
        } else if let Probe::File { path, .. } = probe {
            self.files.insert(path.clone());
        }
    }

    /// The notify scripts of VIPs are not included: the supervisor selects those itself.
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
    use crate::testing::resolve_config;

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
