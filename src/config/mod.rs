//! Configuration: text to types, once, at the door. Everything that is wrong is reported at the same time, each with
//! its file, line and column, and nothing starts until all of it is right.
//!
//! `hamesh.toml` ([`node`]) describes this node and names `cluster.toml`, the same on every node, or
//! a `keepalived.conf` (used unmodified), or both. The only I/O is reading the files that are named.

pub mod address;
pub mod bfd;
pub mod check;
pub mod diagnostic;
pub mod fixed;
pub mod group;
mod hmac;
pub mod ipvs;
pub mod node;
pub mod notify;
pub mod profile;
pub mod service;
pub mod sync;
pub mod track;

mod cluster;
mod convert;
mod duration;
mod forwarding;
mod keepalived;
mod reader;
mod route;
mod timing;

pub use convert::convert;
use diagnostic::{Diagnostic, ConfigErrors, ParseContext, Span, SourceFile};
pub use group::{Macvlan, InstanceConfig};
pub use ipvs::IpvsConfig;
pub use node::{AdminConfig, NodeConfig};
pub use profile::LeaseProfile;
pub use service::{HealthConfig, ServiceConfig};
pub use sync::SyncGroup;

use hamesh_raft::command::{GroupDefinition, GroupName, Role};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// A valid configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// `[node]`.
    pub node: NodeConfig,
    /// `[admin]`.
    pub admin: AdminConfig,
    /// `[lease]`.
    pub lease: LeaseProfile,
    /// Every VIP group, of both kinds of file.
    pub instances: BTreeMap<GroupName, InstanceConfig>,
    /// The groups of them that move together, by the names of their leases.
    pub sync_groups: BTreeMap<GroupName, SyncGroup>,
    /// Every service.
    pub services: BTreeMap<String, ServiceConfig>,
    /// The scripts that groups track.
    pub scripts: BTreeMap<String, track::TrackScript>,
    /// The sessions that groups and checks go by.
    pub bfd: BTreeMap<String, bfd::BfdConfig>,
    /// How long changes of interfaces must last.
    pub interface_delays: BTreeMap<String, track::UpDownDelays>,
    /// What is there while hamesh runs.
    pub statics: fixed::StaticConfig,
    /// Who is told of states.
    pub notify: notify::NotifyConfig,
    /// How servers are watched.
    pub health: HealthConfig,
    /// What IPVS does beside.
    pub ipvs: IpvsConfig,
    /// Where `cluster.toml` is, or is to be.
    pub cluster_file: Option<ClusterFile>,
    /// What keepalived.conf includes, files and what names them, and whether that says something.
    pub included: BTreeMap<PathBuf, bool>,
    /// What works and may not be meant.
    pub warnings: Vec<Diagnostic>,
}

impl Config {
    /// Every group's definition, served here or not.
    pub fn definitions(&self) -> Vec<GroupDefinition> {
        self.instances.values().map(InstanceConfig::definition).collect()
    }

    /// A group, if this node serves it.
    pub fn local_instance(&self, name: &str) -> Option<&InstanceConfig> {
        self.instances.get(name).filter(|group| group.priority.is_some())
    }

    /// The name of the lease that a group moves with; that of a group which is not configured here is its own.
    pub fn group_of<'a>(&'a self, group: &'a str) -> &'a str {
        self.instances.get(group).map_or(group, |config| config.group_name(group))
    }

    /// The groups that move with the lease `name`, in the order of their sync group. One that moves with another lease is none of its own.
    pub fn instances_of(&self, name: &str) -> Vec<GroupName> {
        match self.sync_groups.get(name) {
            Some(sync) => sync.instances.clone(),
            None => self
                .instances
                .get(name)
                .filter(|group| group.sync_group.is_none())
                .map(|_| name.to_owned())
                .into_iter()
                .collect(),
        }
    }

    /// How long interfaces must be otherwise to count, and the devices with virtual MACs on them, which go down with them. A device
    /// that is made anew comes up at once: its interface is waited for already.
    pub fn link_delays(&self) -> BTreeMap<String, track::UpDownDelays> {
        let devices = self.instances.values().flat_map(InstanceConfig::macvlans);
        let delayed = devices.filter_map(|device| {
            let delays = track::UpDownDelays { up: Duration::ZERO, ..*self.interface_delays.get(device.parent)? };
            Some((device.name.to_owned(), delays))
        });
        delayed.chain(self.interface_delays.clone()).collect()
    }

    /// Whether IPVS is to know who holds a group: there are services behind it, or its holder tells others of connections.
    pub fn uses_ipvs(&self, group: &str) -> bool {
        let tells = self.ipvs.sync.as_ref().and_then(|sync| sync.vip.as_deref());
        tells == Some(group) || self.services.values().any(|service| service.vip == group)
    }
}

/// The file that is the same on every node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterFile {
    /// Where.
    pub path: PathBuf,
    /// What it says. `None`: nothing is there yet; the groups are those of keepalived.conf, if any.
    pub text: Option<String>,
}

/// Reads and checks the configuration of a node from its `hamesh.toml`.
pub fn load(path: &Path) -> Result<Config, ConfigErrors> {
    load_node(path, true)
}

/// A duration as the command line and the files have it: `"1s"`, `"200ms"`, `"2h"`.
///
/// # Errors
/// What is wrong with it.
pub fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    duration::parse(text)
}

/// Like [`load`], for a node that joins: `cluster.toml` may be absent, the join copies it there.
pub fn load_for_join(path: &Path) -> Result<Config, ConfigErrors> {
    load_node(path, false)
}

/// What a `hamesh.toml` says of the node itself and its daemon, whatever is wrong in the files that it names.
pub fn load_node_settings(path: &Path) -> Result<(NodeConfig, AdminConfig), ConfigErrors> {
    let log = ParseContext::default();
    match SourceFile::read(path) {
        Ok(source) => {
            let draft = node::read(&source, &log);
            log.finish(|_| draft?.build())
        }
        Err(error) => unreadable(path, &error, log),
    }
}

/// Checks a `hamesh.toml` with what it names, a `cluster.toml` or a `keepalived.conf`, told apart by their content.
/// Returns the warnings. `id` is what the `@` lines of a keepalived.conf are compared with, keepalived's `-i`; `None`: the first part
/// of this machine's name.
pub fn check(path: &Path, id: Option<&str>) -> Result<Vec<Diagnostic>, ConfigErrors> {
    let log = ParseContext::default();
    let source = match SourceFile::read(path) {
        Ok(source) => source,
        Err(error) => return unreadable(path, &error, log),
    };
    let groups = match kind(&source.text) {
        Kind::Node => return load(path).map(|config| config.warnings),
        Kind::Cluster => {
            let cluster = cluster::read(&source, None, &log);
            let parts = |cluster: cluster::Cluster| {
                let more = (cluster.notify, cluster.ipvs, cluster.syncs, (cluster.bfd, cluster.fixed, cluster.delays));
                (cluster.groups, cluster.services, cluster.scripts, more)
            };
            cluster.map(parts).unwrap_or_default()
        }
        Kind::Keepalived => keepalived::read(&source, &keepalived::ParseOptions::new(id, false), &log),
    };
    let (mut groups, services, _, (notify, ipvs, syncs, (_, fixed, _))) = groups;
    sync::apply(syncs, &mut groups, &log);
    group::check(&groups, None, &log);
    group::check_mail(&groups, &notify, &log);
    ipvs::check(&ipvs, &groups, &log);
    fixed::check(&fixed, &groups, &log);
    service::build(services, &groups, &notify, &log);
    log.finish(Some)
}

fn unreadable<T>(path: &Path, error: &std::io::Error, log: ParseContext) -> Result<T, ConfigErrors> {
    let source = Arc::new(SourceFile { path: path.to_owned(), text: String::new() });
    log.report(Diagnostic::error(&Span::whole_file(&source), format!("cannot read the file: {error}")));
    log.finish(|_| None)
}

fn load_node(path: &Path, complete: bool) -> Result<Config, ConfigErrors> {
    let log = ParseContext::default();
    let source = match SourceFile::read(path) {
        Ok(source) => source,
        Err(error) => return unreadable(path, &error, log),
    };
    let Some(draft) = node::read(&source, &log) else {
        return log.finish(|_| None);
    };
    if draft.guard && (draft.role == Role::Witness || draft.keepalived.is_none()) {
        let error = Diagnostic::error(&draft.place, "a guard is a director with a `keepalived_config`");
        log.report(error.help("name the file that the keepalived on this host is started with"));
    } else if draft.role == Role::Director && draft.cluster.is_none() && draft.keepalived.is_none() {
        let error = Diagnostic::error(&draft.place, "a director needs `cluster`, `keepalived_config` or both");
        log.report(error.help("for example cluster = \"/etc/hamesh/cluster.toml\""));
    }

    let (mut lease, mut groups, mut services) = (LeaseProfile::default(), Vec::new(), Vec::new());
    let (mut health, mut ipvs) = (HealthConfig::default(), IpvsConfig::default());
    let (mut scripts, mut bfd) = (BTreeMap::new(), BTreeMap::new());
    let (mut fixed, mut delays) = (fixed::StaticConfig::default(), BTreeMap::new());
    let mut notify = notify::NotifyConfig::default();
    let mut syncs = Vec::new();
    let mut cluster_file = None;
    if let Some(file) = &draft.cluster {
        let text = SourceFile::read(&file.value);
        let present = !text.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound);
        let said = text.as_ref().ok().map(|source| source.text.clone());
        cluster_file = Some(ClusterFile { path: file.value.clone(), text: said });
        match text {
            Ok(source) => {
                let name = draft.name.as_ref().filter(|_| draft.role == Role::Director);
                let director = name.map(|name| cluster::Director { name: &name.value, rack: &draft.rack });
                if let Some(cluster) = cluster::read(&source, director, &log) {
                    (lease, groups, services) = (cluster.lease, cluster.groups, cluster.services);
                    (health, scripts, notify) = (cluster.health, cluster.scripts, cluster.notify);
                    (ipvs, syncs, bfd) = (cluster.ipvs, cluster.syncs, cluster.bfd);
                    (fixed, delays) = (cluster.fixed, cluster.delays);
                }
            }
            Err(_) if !present && !complete => {}
            Err(error) => {
                let message = format!("cannot read {}: {error}", file.value.display());
                log.report(Diagnostic::error(&file.span, message));
            }
        }
    }
    if let Some(group) = groups.first().filter(|_| draft.guard) {
        let error = Diagnostic::error(&group.name.span, "a guard holds no VIP but those of its keepalived");
        log.report(error.help("leave no more than `[lease]` in cluster.toml, the same on every node"));
    }
    if let Some(file) = &draft.keepalived {
        match SourceFile::read(&file.value) {
            Ok(source) => {
                let setting = keepalived::ParseOptions::new(draft.keepalived_id.as_deref(), draft.guard);
                let (mut instances, servers, more, (told, global, synced, (sessions, still, later))) =
                    keepalived::read(&source, &setting, &log);
                if let Some(twin) = more.keys().find(|name| scripts.contains_key(*name)) {
                    let message = format!("script `{twin}` is in cluster.toml and in keepalived.conf");
                    log.report(Diagnostic::error(&file.span, message).help("give it another name in one of them"));
                }
                if ipvs == IpvsConfig::default() {
                    ipvs = global;
                }
                scripts.extend(more);
                if let Some(twin) = sessions.keys().find(|name| bfd.contains_key(*name)) {
                    let message = format!("bfd session `{twin}` is in cluster.toml and in keepalived.conf");
                    log.report(Diagnostic::error(&file.span, message).help("give it another name in one of them"));
                }
                bfd.extend(sessions);
                delays.extend(later);
                if draft.role == Role::Director {
                    fixed.extend(still);
                }
                if notify == notify::NotifyConfig::default() {
                    notify = told;
                } else if told != notify::NotifyConfig::default() {
                    let message = "who is told of states is in cluster.toml and in keepalived.conf";
                    log.report(Diagnostic::error(&file.span, message).help("leave it in one of them"));
                }
                if draft.role == Role::Witness {
                    instances.iter_mut().for_each(|group| group.priority = None);
                }
                groups.extend(instances);
                syncs.extend(synced);
                services.extend(servers);
            }
            Err(error) => {
                let message = format!("cannot read {}: {error}", file.value.display());
                log.report(Diagnostic::error(&file.span, message));
            }
        }
    }
    let syncs = sync::apply(syncs, &mut groups, &log);
    group::check(&groups, draft.listen.as_ref(), &log);
    group::check_mail(&groups, &notify, &log);
    ipvs::check(&ipvs, &groups, &log);
    fixed::check(&fixed, &groups, &log);
    let services = service::build(services, &groups, &notify, &log);
    let groups = groups.into_iter().filter_map(group::RawInstance::build).collect();
    let (parts, included) = (draft.build(), log.included());
    log.finish(|warnings| {
        let (node, admin) = parts?;
        Some(Config {
            node,
            admin,
            lease,
            instances: groups,
            sync_groups: syncs,
            services,
            scripts,
            bfd,
            statics: fixed,
            interface_delays: delays,
            notify,
            health,
            ipvs,
            cluster_file,
            included,
            warnings,
        })
    })
}

enum Kind {
    Node,
    Cluster,
    Keepalived,
}

/// keepalived.conf has neither `[sections]` nor assignments outside of braces, and TOML has no bare words.
fn kind(text: &str) -> Kind {
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with(['#', '!']));
    let toml = |line: &str| {
        let brace = line.find('{').unwrap_or(line.len());
        line.starts_with('[') || line[..brace].contains('=')
    };
    let Some(first) = lines.clone().next() else { return Kind::Node };
    // `$NAME=` is a definition of keepalived's, `@id` a condition.
    if !toml(first) || first.starts_with(['$', '@', '~']) {
        return Kind::Keepalived;
    }
    let mut named = |names: &[&str]| {
        let heads = |line: &str| {
            let head = line.trim_start_matches('[').split(['.', ']', '=', ' ']).next().unwrap_or_default();
            names.contains(&head)
        };
        lines.any(heads)
    };
    if named(&["node", "admin"]) { Kind::Node } else { Kind::Cluster }
}

#[cfg(test)]
mod tests;
