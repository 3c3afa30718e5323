//! Lists every script that a configuration names.

use super::{check::CheckMethod, notify::ScriptCommand, root::Config, service::ServiceConfig};

/// A script, and the part of the configuration that names it.
#[derive(Clone, Copy, Debug)]
pub struct ConfiguredScript<'a> {
    /// The purpose of the script.
    pub origin: ScriptOrigin<'a>,
    /// The program, its arguments and its user.
    pub command: &'a ScriptCommand,
}

/// The part of a configuration that names a script.
#[derive(Clone, Copy, Debug)]
pub enum ScriptOrigin<'a> {
    /// The tracked script with this name.
    Tracked(&'a str),
    /// A notify script of this instance.
    Instance(&'a str),
    /// A command of one of this instance's resources.
    Resource(&'a str),
    /// A notify script of this sync group.
    SyncGroup(&'a str),
    /// A health check or a notify script of this service, or of one of its real servers.
    Service(&'a str),
    /// `notify.startup` or `notify.shutdown`.
    Lifecycle,
    /// The script that reads a notification FIFO.
    FifoReader,
    /// A command of the fence agent.
    PowerFencing,
}

impl Config {
    /// Returns every script. A command appears once for each place that names it.
    pub fn all_scripts(&self) -> Vec<ConfiguredScript<'_>> {
        let mut scripts = Vec::new();
        let mut add = |origin, command| scripts.push(ConfiguredScript { origin, command });

        for (name, script) in &self.scripts {
            add(ScriptOrigin::Tracked(name), &script.command);
        }
        for (name, instance) in &self.instances {
            for command in instance.notify.scripts.values() {
                add(ScriptOrigin::Instance(name), command);
            }
            for resource in &instance.resources {
                for command in resource.agent.commands() {
                    add(ScriptOrigin::Resource(name), command);
                }
            }
        }
        for (name, group) in &self.sync_groups {
            for command in group.notify.scripts.values() {
                add(ScriptOrigin::SyncGroup(name), command);
            }
        }
        for (name, service) in &self.services {
            for command in service_scripts(service) {
                add(ScriptOrigin::Service(name), command);
            }
        }

        for script in self.notify.startup.iter().chain(&self.notify.shutdown) {
            add(ScriptOrigin::Lifecycle, &script.command);
        }
        for fifo in &self.notify.fifos {
            if let Some(command) = &fifo.script {
                add(ScriptOrigin::FifoReader, command);
            }
        }
        if let Some(fencing) = &self.power_fencing {
            add(ScriptOrigin::PowerFencing, &fencing.off.command);
            add(ScriptOrigin::PowerFencing, &fencing.status.command);
        }

        scripts
    }
}

fn service_scripts(service: &ServiceConfig) -> Vec<&ScriptCommand> {
    let mut commands = Vec::new();
    for server in service.server_settings() {
        for check in server.checks.iter() {
            if let CheckMethod::Script { command, .. } = &check.method {
                commands.push(command);
            }
        }
        commands.extend(server.notify_scripts());
    }

    commands.extend(&service.quorum_up);
    commands.extend(&service.quorum_down);
    commands
}
