//! Compares the running configuration with a newly loaded one.
//!
//! Before a reload, [`disruptive_change`] finds settings that need a new process, and
//! [`emptied_file`] and [`truncation`] find files that appear to be partly written. [`summary`]
//! describes what the reload changes.

use super::diagnostic::Diagnostic;
use super::schema::Config;
use super::source::SourceFile;
use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

/// A summary lists at most this many names of one kind. Beyond that it gives a count.
const MAX_LISTED_NAMES: usize = 8;

/// The procedure for changing `[lease]`. It works on every node, whether or not that holds a VIP.
pub const LEASE_ADVICE: &str = "Set the same [lease] on each node: in cluster.toml, or as `ttl` in \
    hamesh.toml on a node without that file. Then run `systemctl restart hamesh` on one node at a \
    time";

const LEASE_SECTION: &str = "[lease]";

/// Changed settings that the running daemon cannot apply, and the procedure that applies them.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum DisruptiveChange {
    /// The settings are part of the membership, so the node must join again.
    #[error(
        "{} cannot change after a node has joined. Undo the change, or stop the node, run `hamesh \
         node remove`, erase its data directory and join it again",
        .0.join(", ")
    )]
    Rejoin(Vec<&'static str>),
    /// The node must be stopped and started. After a restart in place (an exec), the new process
    /// could not take over the lease or the watchdog.
    #[error(
        "{} cannot change while hamesh runs. Run `systemctl restart hamesh`, which moves the VIPs",
        .0.join(", ")
    )]
    Stop(Vec<&'static str>),
    /// A reload of the node's own files applies these settings by restarting in place. A rollout
    /// cannot, because it would restart all nodes at once, and again to roll back.
    #[error(
        "{} cannot change in a revision. {}",
        .0.join(", "),
        restart_advice(.0)
    )]
    Restart(Vec<&'static str>),
}

fn restart_advice(settings: &[&str]) -> &'static str {
    if settings.contains(&LEASE_SECTION) {
        LEASE_ADVICE
    } else {
        "Edit cluster.toml on each node, and run `hamesh reload` there"
    }
}

/// Returns the most disruptive kind of change, or `None` if the running daemon can apply all.
pub fn disruptive_change(old: &Config, new: &Config) -> Option<DisruptiveChange> {
    // Another data directory can contain an identity that matches the new name and role.
    let same_identity = old.node.data_dir == new.node.data_dir;
    let rejoin = changed_names([
        ("node.name", same_identity && old.node.name != new.node.name),
        ("node.role", same_identity && old.node.role != new.node.role),
    ]);

    let stop = changed_names([
        ("node.data_dir", !same_identity),
        ("node.watchdog", old.node.watchdog != new.node.watchdog),
        ("net_namespace", old.net_namespace != new.net_namespace),
        (
            "the directory of admin.socket",
            old.admin.socket.parent() != new.admin.socket.parent(),
        ),
    ]);

    let same_listen = old.node.address.listen().eq(new.node.address.listen());
    let restart = changed_names([
        ("node.rack", old.node.rack != new.node.rack),
        ("node.listen", !same_listen),
        (
            "node.advertise",
            same_listen && old.node.address != new.node.address,
        ),
        ("admin.socket", old.admin.socket != new.admin.socket),
        ("admin.listen", old.admin.listen != new.admin.listen),
        (LEASE_SECTION, old.lease != new.lease),
        ("ipvs.flush", old.ipvs.flush != new.ipvs.flush),
    ]);

    if !rejoin.is_empty() {
        Some(DisruptiveChange::Rejoin(rejoin))
    } else if !stop.is_empty() {
        Some(DisruptiveChange::Stop(stop))
    } else if !restart.is_empty() {
        Some(DisruptiveChange::Restart(restart))
    } else {
        None
    }
}

/// Finds a file that had content and is now empty or missing.
pub fn emptied_file<'a>(old: &Config, new: &'a Config) -> Option<&'a Path> {
    if let Some(old_text) = old.cluster_text()
        && let Some(new_text) = new.cluster_text()
        && !old_text.trim().is_empty()
        && new_text.trim().is_empty()
    {
        return new.cluster_file.as_ref().map(|file| file.path.as_path());
    }

    for (path, &has_content) in &new.included {
        let had_content = old.included.get(path) == Some(&true);
        if had_content && !has_content {
            return Some(path);
        }
    }

    None
}

/// Finds a warning which suggests that a file was only partly written. A file that already had such
/// a warning may still be edited, as long as it does not become shorter.
pub fn truncation<'a>(old: &Config, new: &'a Config) -> Option<&'a Diagnostic> {
    let cluster_path = new.cluster_file.as_ref().map(|file| &file.path);

    truncation_warnings(new).find(|warning| {
        let file = &warning.span.file;
        // A truncated TOML file has syntax errors instead.
        let is_toml = cluster_path == Some(&file.path);
        !is_toml && !is_known_suspect(file, old)
    })
}

fn truncation_warnings(config: &Config) -> impl Iterator<Item = &Diagnostic> {
    config
        .warnings
        .iter()
        .filter(|warning| warning.suggests_truncation())
}

/// Whether `file` already appeared truncated in the `running` configuration, and has not become
/// shorter since then.
fn is_known_suspect(file: &SourceFile, running: &Config) -> bool {
    truncation_warnings(running)
        .map(|warning| &warning.span.file)
        .any(|old| old.path == file.path && !is_shorter(&file.text, &old.text))
}

/// Whether `new` has fewer lines than `old`, or is a proper prefix of it.
fn is_shorter(new: &str, old: &str) -> bool {
    let new = new.trim_end();
    let old = old.trim_end();
    new.lines().count() < old.lines().count() || (new != old && old.starts_with(new))
}

/// Whether `instance` joins or leaves a sync group, or its sync group gains or loses a member.
pub fn sync_group_changed(old: &Config, new: &Config, instance: &str) -> bool {
    let sync_group = |config: &Config| {
        let name = config.instances.get(instance)?.sync_group.clone()?;
        Some((config.instances_of(&name), name))
    };
    sync_group(old) != sync_group(new)
}

/// The reloadable changes. `Display` gives a text such as `vip.web added, [notify] changed`.
pub struct Changes(Vec<String>);

impl Changes {
    /// Whether the configurations are equal.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Display for Changes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() {
            return f.write_str("no changes");
        }
        f.write_str(&self.0.join(", "))
    }
}

/// Lists the reloadable changes.
pub fn summary(old: &Config, new: &Config) -> Changes {
    let sections = changed_names([
        ("[admin]", old.admin != new.admin),
        ("[power_fencing]", old.power_fencing != new.power_fencing),
        ("[ipvs]", old.ipvs != new.ipvs),
        ("[notify]", old.notify != new.notify),
        ("[health]", old.health != new.health),
        ("[static]", old.statics != new.statics),
    ]);

    let changes = [
        table_changes("vip", &old.instances, &new.instances),
        table_changes("sync", &old.sync_groups, &new.sync_groups),
        table_changes("service", &old.services, &new.services),
        table_changes("track_script", &old.scripts, &new.scripts),
        table_changes("bfd", &old.bfd, &new.bfd),
        table_changes("interface", &old.interface_delays, &new.interface_delays),
        sections
            .iter()
            .map(|name| format!("{name} changed"))
            .collect(),
    ]
    .concat();
    Changes(changes)
}

/// Describes the added, changed and removed `[table.NAME]` sections.
fn table_changes<T: PartialEq>(
    table: &str,
    old: &BTreeMap<String, T>,
    new: &BTreeMap<String, T>,
) -> Vec<String> {
    let added = new.keys().filter(|name| !old.contains_key(*name)).collect();
    let changed = new
        .keys()
        .filter(|name| old.get(*name).is_some_and(|entry| *entry != new[*name]))
        .collect();
    let removed = old.keys().filter(|name| !new.contains_key(*name)).collect();

    let describe = |names: Vec<&String>, verb| match names.len() {
        0..=MAX_LISTED_NAMES => names
            .iter()
            .map(|name| format!("{table}.{name} {verb}"))
            .collect(),
        count => vec![format!("{count} [{table}] entries {verb}")],
    };
    [
        describe(added, "added"),
        describe(changed, "changed"),
        describe(removed, "removed"),
    ]
    .concat()
}

/// Takes pairs of a name and whether that setting has changed, and returns the changed names.
fn changed_names<const N: usize>(settings: [(&'static str, bool); N]) -> Vec<&'static str> {
    settings
        .into_iter()
        .filter_map(|(name, changed)| changed.then_some(name))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterConfig, NodeConfig};

    fn config(name: &str, port: u16, extra: &str) -> Config {
        let text = format!(
            "[vip.web]\ninterface = 'eth0'\nvrid = 1\naddresses = ['203.0.113.10/24']\n{extra}"
        );
        ClusterConfig::from_toml(&text)
            .unwrap()
            .resolve(&NodeConfig::new(name, ([10, 0, 0, 1], port).into()))
            .unwrap()
    }

    #[test]
    fn renamed_node_needs_a_rejoin_instead_of_a_restart() {
        let change = |name| disruptive_change(&config("lb1", 7112, ""), &config(name, 7200, ""));
        assert_eq!(
            change("lb1"),
            Some(DisruptiveChange::Restart(vec!["node.listen"]))
        );
        assert_eq!(
            change("lb2"),
            Some(DisruptiveChange::Rejoin(vec!["node.name"]))
        );
    }

    #[test]
    fn changed_lease_timing_needs_a_restart() {
        for setting in ["[lease]\nttl = '2s'", "[lease]\ndamping = '0s'"] {
            assert_eq!(
                disruptive_change(&config("lb1", 7112, ""), &config("lb1", 7112, setting)),
                Some(DisruptiveChange::Restart(vec!["[lease]"]))
            );
        }
    }

    #[test]
    fn sync_groups_and_interface_delays_are_reloadable() {
        let old = config("lb1", 7112, "");
        let new = config(
            "lb1",
            7112,
            "[sync.all]\nvips = ['web']\n[interface.eth0]\ndown_delay = '1s'",
        );
        assert_eq!(disruptive_change(&old, &new), None);
        assert_eq!(
            summary(&old, &new).to_string(),
            "vip.web changed, sync.all added, interface.eth0 added"
        );
        assert!(sync_group_changed(&old, &new, "web") && !sync_group_changed(&new, &new, "web"));
    }
}
