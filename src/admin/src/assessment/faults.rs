//! Predicts whether a reload would put a group that this director serves into FAULT.
//!
//! A reload has no trial and no rollback, and configuration management may run it on all hosts at
//! once. The holder therefore cannot rely on a standby, and must refuse a typing error itself.

use super::trackers::{running_position, test_interface, test_tracker};
use futures_util::future::join_all;
use hamesh_config::finding::{Code, Finding};
use hamesh_config::{Config, InstanceConfig, Track, TrackTarget};
use hamesh_director::{InterfaceStatus, predict_interface_status};
use hamesh_model::InstanceName;
use hamesh_model::link::Link;
use hamesh_node::checks::track::priority_delta;
use hamesh_node::host::privsep::PrivilegedTests;
use std::collections::{BTreeMap, BTreeSet};

/// The interfaces and trackers that a new configuration gives to the served instances.
pub struct ServedChanges<'a> {
    new: &'a Config,
    instances: Vec<&'a str>,
    /// Each interface, with the name of its instance.
    interfaces: Vec<(&'a str, &'a str)>,
    /// Each tracker, with the name of its instance.
    tracks: Vec<(&'a str, &'a Track)>,
}

impl<'a> ServedChanges<'a> {
    /// Compares `old` and `new` for the `served` instances, which `new` may have renamed.
    pub fn between(old: &Config, new: &'a Config, served: &[InstanceName]) -> Self {
        let mut changes = Self {
            new,
            instances: Vec::new(),
            interfaces: Vec::new(),
            tracks: Vec::new(),
        };

        let mut served_names = BTreeMap::new();
        for name in served {
            for net in old.instances[name].all_addresses() {
                served_names.insert(net.addr(), name);
            }
        }

        for (name, instance) in &new.instances {
            let by_address = || {
                let mut addresses = instance.all_addresses();
                addresses.find_map(|net| served_names.get(&net.addr()).copied())
            };
            let predecessor = served.contains(name).then_some(name).or_else(by_address);

            if let Some(predecessor) = predecessor
                && instance.priority.is_some()
            {
                changes.instances.push(name);
                changes.add_instance(old, predecessor, name, instance);
            }
        }

        changes
    }

    /// Adds what the instance `name` has, and its `predecessor` in `old` lacks.
    fn add_instance(
        &mut self,
        old: &Config,
        predecessor: &str,
        name: &'a str,
        instance: &'a InstanceConfig,
    ) {
        let tests_interfaces = !(instance.is_from_keepalived && self.new.dynamic_interfaces);
        if tests_interfaces {
            let running = &old.instances[predecessor];
            let known = running.tracked_interfaces();
            for interface in instance.tracked_interfaces() {
                let is_changed =
                    interface != running.interface || instance.source != running.source;
                let is_new_primary = interface == instance.interface && is_changed;
                if is_new_primary || !known.contains(interface) {
                    self.interfaces.push((name, interface));
                }
            }
        }

        for track in &instance.track {
            // Of all trackers, keepalived refuses only one for an unknown interface.
            let is_tested = match track.target {
                TrackTarget::Interface(_) => tests_interfaces,
                TrackTarget::Script(_)
                | TrackTarget::File(_)
                | TrackTarget::Bfd(_)
                | TrackTarget::Process(_)
                | TrackTarget::Check(_)
                | TrackTarget::Service(_) => !instance.is_from_keepalived,
            };
            let is_new = running_position(old, self.new, predecessor, track).is_none();
            if is_tested && is_new && !track.is_role {
                self.tracks.push((name, track));
            }
        }
    }

    /// The scripts whose outcomes [`Self::find_fault`] needs. Only the supervisor can run them.
    pub fn scripts(&self) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for (_, track) in &self.tracks {
            if let TrackTarget::Script(name) = &track.target
                && track.weight == 0
            {
                names.insert(name.clone());
            }
        }
        names
    }

    /// Tests each resource, interface and tracker once, and returns the first that would cause FAULT.
    pub async fn find_fault(&self, tests: &PrivilegedTests) -> Option<Finding> {
        let fault = |name: &str, reason: String| {
            let message = format!("this node serves vip.{name}, which would enter FAULT: {reason}");
            Finding::new(Code::EntersFault, name, message)
        };

        for &name in &self.instances {
            if let Some(reason) = tests.resource_faults.get(name) {
                return Some(fault(name, reason.clone()));
            }
        }

        for &(name, interface) in &self.interfaces {
            let is_usable = |link: &Link| self.is_usable(name, link);
            if let Some(reason) = test_interface(interface, is_usable).await {
                return Some(fault(name, reason));
            }
        }

        let results = self.tracks.iter().map(async |&(name, track)| {
            let tested = test_tracker(self.new, &track.target, &tests.scripts).await?;
            let is_fault = priority_delta(track, tested.state).is_none();
            is_fault.then(|| fault(name, tested.reason))
        });
        join_all(results).await.into_iter().flatten().next()
    }

    /// Whether the instance `name` could use `link`.
    fn is_usable(&self, name: &str, link: &Link) -> bool {
        let instance = &self.new.instances[name];
        let interface = &link.interface.name;
        if *interface != instance.interface {
            return link.up;
        }

        // The same reload may add the source address.
        let gains_address = self.new.statics.addresses.contains_key(interface);
        predict_interface_status(instance, link) == InterfaceStatus::Up
            || (link.up && gains_address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_config::{Loader, MemoryFiles};
    use hamesh_testing::resolve_config;
    use std::path::Path;

    const VIP: &str = "[vip.web]\ninterface = 'lo'\nvrid = 1\naddresses = ['10.7.0.1/24']\n";
    const SCRIPT: &str = "[track_script.app]\ncommand = ['/bin/false']\n";

    async fn find_fault(old: &Config, new: &Config, served: &[&str]) -> Option<String> {
        let served: Vec<_> = served.iter().map(|&name| name.to_owned()).collect();
        let changes = ServedChanges::between(old, new, &served);

        let scripts = changes.scripts().into_iter();
        let outcomes = scripts.map(|name| (name, Err("exit 1".to_owned())));
        let tests = PrivilegedTests {
            scripts: outcomes.collect(),
            ..PrivilegedTests::default()
        };
        let message = changes.find_fault(&tests).await?.message;
        Some(message.split_once("FAULT: ")?.1.to_owned())
    }

    #[tokio::test]
    async fn only_the_holder_refuses_a_change_that_causes_fault() {
        let old = resolve_config(VIP);
        let missing = Some("interface eht0 does not exist");
        let tracked = |keys: &str| format!("{VIP}track = [{{ script = 'app'{keys} }}]\n{SCRIPT}");

        for (text, expected) in [
            (VIP.replace("'lo'", "'eht0'"), missing),
            (VIP.replace("'lo'", "'eht0'").replace("web", "www"), missing),
            (VIP.replace("/24'", "/24', '10.8.0.1/24 dev eht0'"), missing),
            (format!("{VIP}track = [{{ interface = 'eht0' }}]"), missing),
            (tracked(""), Some("script app fails: exit 1")),
            (tracked(", role = true"), None),
            (tracked(", weight = -10"), None),
            (format!("{VIP}priority = 7"), None),
        ] {
            let new = resolve_config(&text);
            let fault = find_fault(&old, &new, &["web"]).await;
            assert_eq!(fault.as_deref(), expected, "{text}");

            assert_eq!(find_fault(&old, &new, &[]).await, None, "{text}");
        }

        let running = resolve_config(&tracked(""));
        assert_eq!(find_fault(&running, &running, &["web"]).await, None);
    }

    #[tokio::test]
    async fn keepalived_conf_is_tested_only_for_interfaces_that_are_not_dynamic() {
        let load = |globals: &str, lines: &str| {
            let node = "[node]\nname = 'lb1'\nlisten = '192.0.2.1:7112'\nkeepalived_config = 'k'";
            let conf = format!(
                "global_defs {{\n{globals}\n}}\n\
                 vrrp_track_process app {{\nprocess missing\n}}\n\
                 vrrp_instance web {{\n{lines}\nvirtual_router_id 1\n\
                 virtual_ipaddress {{\n10.7.0.1/24\n}}\n}}\n"
            );
            let files = MemoryFiles::from_iter([("hamesh.toml", node), ("k", &conf)]);
            let loader = Loader::new(Path::new("hamesh.toml")).files(files);
            loader.load().unwrap()
        };
        let old = load("", "interface lo");

        for (globals, lines, is_refused) in [
            ("", "interface eht0", true),
            ("", "interface lo\ntrack_interface {\neht0\n}", true),
            ("", "interface lo\ntrack_process {\napp\n}", false),
            ("dynamic_interfaces", "interface eht0", false),
        ] {
            let fault = find_fault(&old, &load(globals, lines), &["web"]).await;
            assert_eq!(fault.is_some(), is_refused, "{globals} {lines}");
        }
    }
}
