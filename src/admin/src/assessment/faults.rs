//! Predicts whether the instances of this director would enter FAULT.
//!
//! A reload, the plan of `config apply` and the trial of a revision all use
//! [`Dependencies::predict`]. They differ only in the dependencies that they list. Throughout, `old`
//! is the running configuration and `new` is the proposed one.

use super::trackers::{TestedInterface, TestedTracker, test_interface, test_tracker};
use futures_util::future::join_all;
use hamesh_config::finding::{Code, Finding};
use hamesh_config::{Config, InstanceConfig, Track, TrackTarget};
use hamesh_director::{DirectorStatus, InterfaceStatus, predict_interface_status};
use hamesh_model::InstanceName;
use hamesh_model::link::Link;
use hamesh_node::checks::track::{TrackHandle, priority_delta};
use hamesh_node::host::privsep::PrivilegedTests;
use hamesh_vrrp::router::StateKind;
use std::collections::{BTreeMap, BTreeSet};

/// The interfaces and trackers on which instances of a configuration depend.
pub struct Dependencies<'a> {
    config: &'a Config,
    instances: BTreeMap<&'a str, InstanceDependencies<'a>>,
}

#[derive(Default)]
struct InstanceDependencies<'a> {
    /// The interfaces to test.
    interfaces: BTreeSet<&'a str>,
    /// The trackers that have no result yet.
    new_tracks: Vec<&'a Track>,
    /// The trackers that keep their result, by their index in the running instance.
    running_tracks: Vec<usize>,
}

/// The result of [`Dependencies::predict`].
pub struct Prediction<'a> {
    config: &'a Config,
    /// The sum of the trackers' priority adjustments, by instance. It can be negative.
    priority_deltas: BTreeMap<&'a str, i64>,
    /// A reason for the FAULT of a whole sync group, by the name of that group.
    faults: BTreeMap<&'a str, Fault<'a>>,
}

struct Fault<'a> {
    instance: &'a str,
    reason: String,
}

impl<'a> Dependencies<'a> {
    /// Lists the trackers of each instance that this node takes part in, and its new interfaces.
    pub fn of(old: &Config, new: &'a Config) -> Self {
        let mut instances = BTreeMap::new();
        for (name, instance) in &new.instances {
            if instance.priority.is_some() {
                let running = old.local_instance(name);
                let dependencies = InstanceDependencies::between(old, new, running, instance);
                instances.insert(name.as_str(), dependencies);
            }
        }

        Self {
            config: new,
            instances,
        }
    }

    /// Lists what `new` adds to the `served` instances, which it may have renamed.
    ///
    /// A reload has no trial and no rollback, and configuration management may run it on all hosts at
    /// once. The holder therefore cannot rely on a standby, and must refuse a typing error itself.
    pub fn added_to_served(old: &Config, new: &'a Config, served: &[InstanceName]) -> Self {
        let mut served_names = BTreeMap::new();
        for name in served {
            for net in old.instances[name].all_addresses() {
                served_names.insert(net.addr(), name);
            }
        }

        let mut instances = BTreeMap::new();
        for (name, instance) in &new.instances {
            let by_address = || {
                let mut addresses = instance.all_addresses();
                addresses.find_map(|net| served_names.get(&net.addr()).copied())
            };
            let predecessor = served.contains(name).then_some(name).or_else(by_address);

            if let Some(predecessor) = predecessor
                && instance.priority.is_some()
            {
                let running = Some(&old.instances[predecessor]);
                let mut added = InstanceDependencies::between(old, new, running, instance);
                added.restrict_to_mistakes(new, instance);
                instances.insert(name.as_str(), added);
            }
        }

        Self {
            config: new,
            instances,
        }
    }

    /// Adds all interfaces of each instance that is in FAULT. Those of the others are known to work.
    #[must_use]
    pub fn with_doubtful_interfaces(mut self, director: &DirectorStatus) -> Self {
        let config = self.config;
        for (&name, dependencies) in &mut self.instances {
            let running = director.instances.get(name);
            if running.is_none_or(|it| it.vrrp.state.kind() == StateKind::Fault) {
                dependencies.interfaces = config.instances[name].tracked_interfaces();
            }
        }
        self
    }

    /// The scripts whose outcomes [`Self::predict`] needs. Only the supervisor can run them.
    pub fn scripts(&self) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for target in self.new_targets() {
            if let TrackTarget::Script(name) = target {
                names.insert(name.clone());
            }
        }
        names
    }

    /// Tests each interface and each new tracked object once. A running tracker contributes its
    /// state in `trackers`, and a test that cannot be completed causes no FAULT.
    pub async fn predict(&self, tests: &PrivilegedTests, trackers: &TrackHandle) -> Prediction<'a> {
        let (interfaces, targets) = tokio::join!(self.test_interfaces(), self.test_targets(tests));

        let config = self.config;
        let mut prediction = Prediction {
            config,
            priority_deltas: BTreeMap::new(),
            faults: BTreeMap::new(),
        };
        for (&name, dependencies) in &self.instances {
            if let Some(reason) = tests.resource_faults.get(name) {
                prediction.add_fault(name, reason.clone());
            }

            let is_usable = |link: &Link| is_usable(config, &config.instances[name], link);
            for interface in &dependencies.interfaces {
                if let Some(tested) = interfaces.get(interface)
                    && let Some(reason) = tested.find_fault(is_usable)
                {
                    prediction.add_fault(name, reason);
                }
            }

            for track in &dependencies.new_tracks {
                if let Some(tested) = targets.get(&track.target) {
                    prediction.add_tested(name, track, tested);
                }
            }
            prediction.add_running(name, &dependencies.running_tracks, trackers);
        }

        prediction
    }

    /// Several instances can track the same object.
    #[expect(
        clippy::mutable_key_type,
        reason = "the cache inside a regular expression does not affect the order"
    )]
    fn new_targets(&self) -> BTreeSet<&'a TrackTarget> {
        let tracks = self.instances.values().flat_map(|it| &it.new_tracks);
        tracks.map(|&track| &track.target).collect()
    }

    async fn test_targets(
        &self,
        tests: &PrivilegedTests,
    ) -> BTreeMap<&'a TrackTarget, TestedTracker> {
        let results = self.new_targets().into_iter().map(async |target| {
            let tested = test_tracker(self.config, target, &tests.scripts).await?;
            Some((target, tested))
        });
        join_all(results).await.into_iter().flatten().collect()
    }

    async fn test_interfaces(&self) -> BTreeMap<&'a str, TestedInterface> {
        let mut names = BTreeSet::<&str>::new();
        for dependencies in self.instances.values() {
            names.extend(&dependencies.interfaces);
        }

        let mut interfaces = BTreeMap::new();
        for name in names {
            if let Some(tested) = test_interface(name).await {
                interfaces.insert(name, tested);
            }
        }
        interfaces
    }
}

impl<'a> InstanceDependencies<'a> {
    /// Compares an `instance` of `new` with its `running` predecessor in `old`.
    fn between(
        old: &Config,
        new: &Config,
        running: Option<&InstanceConfig>,
        instance: &'a InstanceConfig,
    ) -> Self {
        let mut dependencies = Self {
            interfaces: instance.tracked_interfaces(),
            ..Self::default()
        };
        let Some(running) = running else {
            dependencies.new_tracks.extend(&instance.track);
            return dependencies;
        };

        let known = running.tracked_interfaces();
        dependencies.interfaces.retain(|it| !known.contains(it));
        if instance.interface != running.interface || instance.source != running.source {
            dependencies.interfaces.insert(&instance.interface);
        }

        for track in &instance.track {
            let is_redefined = matches!(
                &track.target,
                TrackTarget::Script(name) if old.scripts.get(name) != new.scripts.get(name)
            );
            match running.track.iter().position(|known| known == track) {
                Some(index) if !is_redefined => dependencies.running_tracks.push(index),
                Some(_) | None => dependencies.new_tracks.push(track),
            }
        }

        dependencies
    }

    /// Keeps only the new dependencies whose failure can cause FAULT, and cannot be intended.
    fn restrict_to_mistakes(&mut self, config: &Config, instance: &InstanceConfig) {
        let may_lack_interfaces = instance.is_from_keepalived && config.dynamic_interfaces;
        if may_lack_interfaces {
            self.interfaces.clear();
        }

        self.running_tracks.clear();
        self.new_tracks.retain(|track| match track.target {
            _ if track.is_role => false,
            TrackTarget::Interface(_) => !may_lack_interfaces,
            // Of all trackers, keepalived refuses only one for an unknown interface.
            _ if instance.is_from_keepalived => false,
            TrackTarget::Script(_) => track.weight == 0,
            TrackTarget::File(_)
            | TrackTarget::Bfd(_)
            | TrackTarget::Process(_)
            | TrackTarget::Check(_)
            | TrackTarget::Service(_) => true,
        });
    }
}

impl<'a> Prediction<'a> {
    /// Why the instance `name`, or another one of its sync group, would be in FAULT.
    pub fn fault(&self, name: &str) -> Option<&str> {
        let fault = self.faults.get(self.config.group_of(name))?;
        Some(&fault.reason)
    }

    /// The amount that its trackers would add to the priority of the instance `name`.
    pub fn priority_delta(&self, name: &str) -> i64 {
        self.priority_deltas.get(name).copied().unwrap_or_default()
    }

    /// Describes the first fault, for the result of [`Dependencies::added_to_served`].
    pub fn describe_served_fault(&self) -> Option<Finding> {
        let Fault { instance, reason } = self.faults.values().next()?;
        let message = format!("this node serves vip.{instance}, which would enter FAULT: {reason}");
        Some(Finding::new(Code::EntersFault, instance, message))
    }

    fn add_fault(&mut self, instance: &'a str, reason: String) {
        let group = self.config.group_of(instance);
        self.faults
            .entry(group)
            .or_insert(Fault { instance, reason });
    }

    fn add_tested(&mut self, instance: &'a str, track: &Track, tested: &TestedTracker) {
        match priority_delta(track, tested.state) {
            Some(delta) => *self.priority_deltas.entry(instance).or_default() += delta,
            None => self.add_fault(instance, tested.reason.clone()),
        }
    }

    fn add_running(&mut self, instance: &'a str, indices: &[usize], trackers: &TrackHandle) {
        let statuses = trackers.status(instance);
        for status in indices.iter().filter_map(|&index| statuses.get(index)) {
            *self.priority_deltas.entry(instance).or_default() += status.priority_delta;
            if status.fault {
                self.add_fault(instance, format!("{} is {}", status.object, status.state));
            }
        }
    }
}

/// Whether an `instance` of `config` could use `link`.
fn is_usable(config: &Config, instance: &InstanceConfig, link: &Link) -> bool {
    let interface = &link.interface.name;
    if *interface != instance.interface {
        return link.up;
    }

    // The same change may add the source address.
    let gains_address = config.statics.addresses.contains_key(interface);
    predict_interface_status(instance, link) == InterfaceStatus::Up || (link.up && gains_address)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_config::{Loader, MemoryFiles};
    use hamesh_testing::resolve_config;
    use hamesh_testing::veth::{ip, with_veth_pair};
    use std::path::Path;

    const VIP: &str = "[vip.web]\ninterface = 'lo'\nvrid = 1\naddresses = ['10.7.0.1/24']\n";
    const SCRIPT: &str = "[track_script.app]\ncommand = ['/bin/false']\n";

    async fn find_fault(old: &Config, new: &Config, served: &[&str]) -> Option<String> {
        let served: Vec<_> = served.iter().map(|&name| name.to_owned()).collect();
        let changes = Dependencies::added_to_served(old, new, &served);

        let scripts = changes.scripts().into_iter();
        let outcomes = scripts.map(|name| (name, Err("exit 1".to_owned())));
        let tests = PrivilegedTests {
            scripts: outcomes.collect(),
            ..PrivilegedTests::default()
        };
        let prediction = changes.predict(&tests, &TrackHandle::default()).await;
        let message = prediction.describe_served_fault()?.message;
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

    #[test]
    #[ignore = "needs network namespaces"]
    fn reload_plan_and_trial_agree_on_an_interface_that_is_down() {
        with_veth_pair(async |_| {
            ip("link add spare0 type veth peer name spare1");
            let vip = VIP.replace("'lo'", "'eth0'");
            let db = vip.replace("web", "db").replace("vrid = 1", "vrid = 2");
            let db = db.replace("10.7.0.1", "10.7.0.2");
            let others = format!("{db}[sync.all]\nvips = ['web', 'db']\n");

            let old = resolve_config(&format!("{vip}{others}"));
            let vip = vip.replace("/24'", "/24', '10.8.0.1/24 dev spare0'");
            let new = resolve_config(&format!("{vip}{others}"));

            for dependencies in [
                Dependencies::added_to_served(&old, &new, &["web".to_owned()]),
                Dependencies::of(&old, &new),
                Dependencies::of(&new, &new).with_doubtful_interfaces(&DirectorStatus::default()),
            ] {
                let tests = PrivilegedTests::default();
                let prediction = dependencies.predict(&tests, &TrackHandle::default()).await;
                assert_eq!(prediction.fault("web"), Some("interface spare0 is down"));
                assert_eq!(prediction.fault("db"), prediction.fault("web"));
            }
        });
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
