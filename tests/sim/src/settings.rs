//! The parts of a node's configuration that schedules vary.

use hamesh_config::{
    AddressOptions, ClusterConfig, Config, LeaseProfile, NodeConfig, Track, TrackTarget, VipEntry,
    VipMode,
};
use hamesh_state::command::{GroupDefinition, GroupName, NodeId, anycast_group};
use hamesh_vrrp::LegacyPeers;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

/// A schedule uses the first one, two or three VRRP instances.
pub const INSTANCES: [&str; 3] = ["api", "dns", "web"];
pub const INTERFACES: [&str; 3] = ["eth0", "eth1", "eth2"];
/// Contains the first two instances, if it is configured.
pub const SYNC_GROUP: &str = "edge";
/// A keepalived outside the cluster.
pub const LEGACY_PEER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 200));
const STANDALONE_SERVICE: &str = "standalone";
const FIRST_VRID: u8 = 51;

/// Has every instance, service and sync group. Editing a copy is much faster than parsing.
static TEMPLATE: LazyLock<Config> = LazyLock::new(|| {
    let mut toml = format!("[sync.{SYNC_GROUP}]\nvips = {:?}\n", &INSTANCES[..2]);
    toml += "[ipvs]\nsync = { interface = \"eth0\" }\n";
    toml += &format!(
        "[service.{STANDALONE_SERVICE}]\nlisten = \"10.5.0.1:80\"\nforwarding = \"nat\"\nserver = []\n"
    );
    for (name, vrid) in INSTANCES.into_iter().zip(FIRST_VRID..) {
        toml += &format!(
            r#"
            [vip.{name}]
            interface = "eth0"
            vrid = {vrid}
            version = 3
            addresses = ["10.1.{vrid}.0/32"]
            priority = 100

            [service.{name}]
            vip = "{name}"
            listen = "10.1.{vrid}.0:80"
            forwarding = "nat"
            server = [{{ address = "10.2.0.1:80" }}]
            "#
        );
    }
    let node = NodeConfig::new("lb", (Ipv4Addr::new(10, 3, 0, 1), 7112).into());
    ClusterConfig::from_toml(&toml)
        .and_then(|cluster| cluster.resolve(&node))
        .expect("the template is valid")
});

#[derive(Clone, Debug)]
pub struct Settings {
    pub node: NodeId,
    pub profile: LeaseProfile,
    pub advert_interval: Duration,
    pub legacy_peers: LegacyPeers,
    /// Anycast instances have `quorum_loss = "serve"`.
    pub serves_without_quorum: bool,
    pub has_sync_group: bool,
    pub has_standalone_service: bool,
    /// Otherwise each instance has its own interface.
    pub shared_interface: bool,
    pub instances: Vec<InstanceSettings>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct InstanceSettings {
    /// In the sync group, anycast counts as routed. The VRID stays, because the models identify
    /// instances by it.
    pub mode: VipMode,
    pub priority: u8,
    pub preempt: bool,
    pub has_service: bool,
    pub has_virtual_mac: bool,
    pub has_tracker: bool,
    /// How many of its three addresses are moved to the previous instance: 0 to 2. Those of the
    /// first are dropped.
    pub moved_addresses: u8,
    /// Replaces all of its addresses.
    pub renumbered: bool,
    /// Omits the instance, unless it is in the sync group.
    pub deleted: bool,
    /// Names an interface that does not exist.
    pub has_mistyped_interface: bool,
}

impl Settings {
    pub fn random(rng: &mut fastrand::Rng, profile: LeaseProfile) -> Self {
        let legacy_peers = if rng.u8(0..3) == 0 {
            vec![LEGACY_PEER]
        } else {
            Vec::new()
        };
        let intervals: &[u64] = if legacy_peers.is_empty() {
            &[100, 300, 1000]
        } else {
            &[100, 300]
        };
        let instances = (0..rng.usize(1..=INSTANCES.len())).map(|_| InstanceSettings {
            priority: 100,
            has_service: rng.bool(),
            has_virtual_mac: rng.u8(0..4) == 0,
            has_tracker: rng.u8(0..3) == 0,
            ..InstanceSettings::default()
        });
        Self {
            node: NodeId::default(),
            instances: instances.collect(),
            profile,
            advert_interval: Duration::from_millis(intervals[rng.usize(..intervals.len())]),
            legacy_peers: LegacyPeers::Only(legacy_peers),
            serves_without_quorum: false,
            has_sync_group: rng.u8(0..3) == 0,
            has_standalone_service: rng.u8(0..3) == 0,
            shared_interface: rng.bool(),
        }
    }

    /// A copy for one node, with random priorities.
    pub fn for_node(&self, rng: &mut fastrand::Rng, node: NodeId, profile: LeaseProfile) -> Self {
        let mut settings = Self {
            node,
            profile,
            ..self.clone()
        };
        for instance in &mut settings.instances {
            (instance.priority, instance.preempt) = (rng.u8(50..250), rng.bool());
        }
        settings
    }

    pub fn group_of(&self, instance: usize) -> &'static str {
        let is_possible = self.instances.len() >= 2;
        if self.has_sync_group && is_possible && instance < 2 {
            SYNC_GROUP
        } else {
            INSTANCES[instance]
        }
    }

    pub fn groups(&self) -> Vec<GroupName> {
        let mut groups: Vec<_> = (0..self.instances.len())
            .map(|index| self.group_of(index).to_owned())
            .collect();
        groups.dedup();
        groups
    }

    pub fn instances_of(&self, group: &str) -> Vec<usize> {
        (0..self.instances.len())
            .filter(|index| self.group_of(*index) == group)
            .collect()
    }

    pub fn interface_of(&self, instance: usize) -> &'static str {
        INTERFACES[if self.shared_interface { 0 } else { instance }]
    }

    /// How long a router may wait for a legacy MASTER before it requests the lease.
    pub fn legacy_wait(&self) -> Duration {
        if self.legacy_peers.is_empty() {
            Duration::ZERO
        } else {
            self.advert_interval * 4
        }
    }

    pub fn to_config(&self) -> Arc<Config> {
        let mut config = Config {
            lease: self.profile,
            ..TEMPLATE.clone()
        };
        if !self.has_standalone_service {
            config.services.remove(STANDALONE_SERVICE);
        }
        config
            .sync_groups
            .retain(|name, _| name == self.group_of(0));
        for (index, name) in INSTANCES.into_iter().enumerate() {
            let is_synced = self.group_of(index) == SYNC_GROUP;
            let settings = self
                .instances
                .get(index)
                .filter(|settings| is_synced || !settings.deleted);
            if !settings.is_some_and(|settings| settings.has_service) {
                config.services.remove(name);
            }
            let (Some(settings), Some(instance)) = (settings, config.instances.get_mut(name))
            else {
                config.instances.remove(name);
                continue;
            };
            let network = if settings.renumbered { 4 } else { 1 };
            let own =
                (0..3 - settings.moved_addresses).map(|host| [10, network, instance.vrid, host]);
            let received = self
                .instances
                .get(index + 1)
                .map_or(0, |next| next.moved_addresses);
            let received = (3 - received..3).map(|host| [10, 1, instance.vrid + 1, host]);
            instance.addresses = own
                .chain(received)
                .map(|octets| VipEntry {
                    net: IpAddr::from(octets).into(),
                    options: AddressOptions::default(),
                })
                .collect();
            instance.interface = if settings.has_mistyped_interface {
                "eht0"
            } else {
                self.interface_of(index)
            }
            .into();
            instance.interval = self.advert_interval;
            instance.legacy_peers = self.legacy_peers.clone();
            instance.sync_group.take_if(|_| !is_synced);
            (instance.priority, instance.nopreempt) = (Some(settings.priority), !settings.preempt);
            instance.mode = if is_synced && settings.mode == VipMode::Anycast {
                VipMode::Routed
            } else {
                settings.mode
            };
            instance.anycast_group = (instance.mode == VipMode::Anycast)
                .then(|| anycast_group(name, &self.node.to_string()));
            instance.serves_without_quorum =
                self.serves_without_quorum && instance.mode == VipMode::Anycast;
            instance.withdrawal_delay = if instance.uses_vrrp() {
                Duration::ZERO
            } else {
                self.profile.ttl / 8
            };
            instance.virtual_mac = (settings.has_virtual_mac && instance.uses_vrrp())
                .then(|| format!("vrrp.{}", instance.vrid));
            if settings.has_tracker {
                instance.track.push(Track {
                    target: TrackTarget::Script(name.to_owned()),
                    weight: 0,
                    reverse: false,
                    is_role: false,
                });
            }
        }
        Arc::new(config)
    }
}

/// The position in [`INSTANCES`] of the instance with this VRID.
pub fn instance_index(vrid: u8) -> usize {
    usize::from(vrid - FIRST_VRID)
}

pub fn instance_name(definition: &GroupDefinition) -> &'static str {
    INSTANCES[instance_index(definition.vrid)]
}
