//! Before a director joins in: the gate of this network namespace, and what an earlier run has left.
//!
//! A killed predecessor is resumed when its may-act record and the gate found here belong together, and the times and the
//! recorded groups are still the configured ones. Otherwise the gate is shut first, then the addresses go, and the next `Open` supersedes
//! its session at once, because it names the gate that was found and shut.

use crate::lvs::Lvs;
use super::claim::Hands;
use super::director::{Director, Occurred, Silence, Site};
use super::fault_injection;
use super::interfaces::Interfaces;
use super::lans;
use super::lease_tracker::LeaseTracker;
use super::memory::Memory;
use super::restart;
use super::served::Served;
use super::voice::{make_devices, outlet};
use crate::config::{Config, InstanceConfig};
use crate::kernel::address::Addresses;
use crate::model::address::{Interface, Vip};
use crate::kernel::link::{self, Links};
use crate::kernel::routing::Routes;
use crate::mesh::pki::authority::random;
use anyhow::{Context, bail};
use hamesh_fencing::clock::{MAX_CLOSE_DELAY, LeaseInstant, promise_duration};
use hamesh_fencing::gate::{GateConfig, Gate, GateError, LockedRuleset};
use hamesh_fencing::holder::{Holder, Identity, LeaseTiming};
use hamesh_fencing::record::{LeaseRecord, RecordFile};
use hamesh_raft::command::{GroupDefinition, GateId, GroupName, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::sleep;

/// Packets that wait for the lane: a thousand virtual routers may be heard at once. What comes beyond is dropped, as a full socket would.
const QUEUE: usize = 1024;
/// Why there is no guard, and no gate that would keep the VIPs dark for want of one.
const NO_EGRESS: &str = "a guard needs Linux 5.16 or newer, with nftables' egress hook: on this kernel the announcements of a keepalived \
    that is MASTER behind a shut gate would pass it, and draw the traffic of its VIPs. keepalived is left as it is, unguarded";

/// A director that has put its house in order.
pub(super) struct Prepared {
    site: Site,
    gate: GateId,
    terms: LeaseTiming,
    resumed: Option<LeaseRecord>,
}

impl Prepared {
    /// # Errors
    /// What is wrong with the gate, an interface, or the record.
    pub(super) async fn new(config: Arc<Config>, balance: Lvs) -> anyhow::Result<Self> {
        let definitions = config.definitions();
        let all: Vec<IpAddr> = lans::vips(&config).into_iter().collect();
        let directory = config.admin.socket.parent().context("the admin socket is in no directory")?;
        std::fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
        let record_file = RecordFile::in_directory(directory);
        let record = record_file.read().context("cannot read the may-act record")?;
        let memory = Memory::in_directory(directory);
        let (links, addresses) = link::connect()?;
        // First: an interface may have no other address of its own. What is missing yet is said by who keeps it up.
        super::fixed::put(&config.statics, &links, &addresses).await;
        super::fixed::write(&config.statics);
        let mut found = BTreeMap::new();
        for interface in lans::interfaces(&config) {
            // One that is not there may come.
            let link = links.get(&interface, &all).await?;
            found.extend(link.map(|link| (interface, link)));
        }
        let guard = config.node.guard;
        let made = make_devices(&links, &config, &found).await?;
        let devices = lans::gate_devices(&[&config]);
        let (mut gate, resumed) = take_gate(&config, record, &definitions, &devices, &addresses, &links).await?;
        if let Some(gate) = gate.take_if(|gate| guard && !gate.fences_packet_sockets()) {
            gate.remove()?;
            bail!(NO_EGRESS);
        }
        let local = config.instances.values().filter(|group| group.localnode && group.priority.is_some());
        let local: Vec<IpAddr> = local.flat_map(|group| group.definition().addresses).collect();
        links.local_routes().set(&local).await.context("cannot serve as a real server of other directors")?;
        // Not before the gate guards them: what they said first would teach switches the virtual MAC.
        for (_, device) in &made {
            links.set_up(device).await?;
        }
        let id = match &gate {
            Some(gate) => gate.id(),
            None => GateId(u128::from_be_bytes(random()?)),
        };
        let ttl = config.lease.ttl;
        let terms = LeaseTiming { ttl, promise: promise_duration(ttl, MAX_CLOSE_DELAY), renew_interval: config.lease.renew };
        if resumed.is_none() {
            record_file.write(None).context("cannot remove the may-act record")?;
        }
        let pairs = resumed.iter().flat_map(|record| &record.grants);
        balance.start(&config, pairs.flat_map(|(lease, _)| config.instances_of(lease)).collect())?;
        let keeps = |name: &str| {
            let lease = config.group_of(name);
            resumed.iter().flat_map(|record| &record.grants).any(|(kept, _)| kept == lease)
        };
        // By place: of a thousand groups in one it is asked once what is there.
        let mut left: BTreeMap<&str, (&Interface, BTreeSet<IpAddr>)> = BTreeMap::new();
        for (name, group) in config.instances.iter().filter(|(name, _)| !guard && !keeps(name)) {
            let places = group.required_interfaces().into_iter().filter_map(|name| found.get(name)).map(|link| &link.interface);
            let devices = made.iter().filter(|(of, _)| of == name).map(|(_, device)| device);
            for place in places.chain(devices) {
                left.entry(&place.name).or_insert((place, BTreeSet::new())).1.extend(group.definition().addresses);
            }
        }
        for (place, ours) in left.values() {
            remove_leftovers(&addresses, ours, place).await?;
        }
        let mut kept = config.statics.routing.clone();
        for (_, group) in config.instances.iter().filter(|(name, _)| keeps(name)) {
            kept.routes.extend(group.routing.routes.iter().cloned());
            kept.rules.extend(group.routing.rules.iter().cloned());
        }
        Routes::new(links.clone()).remove_all_except(&kept).await?;
        let (tell, occurrences) = mpsc::channel(QUEUE);
        if let Some(gate) = &gate {
            watch_wall_clock(gate, tell.clone())?;
        }
        let lans = lans::open(&config, &lans::names(&config), &tell).await?;
        let now = LeaseInstant::now();
        let (mut groups, mut known) = (BTreeMap::new(), memory.recall());
        for (name, group) in &config.instances {
            let devices = made.iter().filter(|(of, _)| of == name);
            let outlets: Vec<_> = devices.map(|(_, device)| outlet(device, group)).collect::<Result<_, _>>()?;
            let outlet = outlets.into_iter().flatten().next();
            let Some(mut served) = Served::new(name, &config, &lans, outlet) else { continue };
            if restart::is_restarted_in_place() {
                served.router.skip_startup_delay();
            }
            // What goes on is not interrupted.
            served.fault &= !keeps(name);
            served.unseen = served.fault;
            if let Some(lists) = known.remove(name) {
                served.lists = lists;
                served.lists.set_local(now, &served.format.addresses);
            }
            groups.insert(name.clone(), served);
        }
        let interfaces = Interfaces::start(lans::sight(&[&config]), tell.clone()).await?;
        let hands = Hands::new(gate, guard, balance, interfaces, lans::made(&config), record_file, ttl);
        let site = Site { config, groups, lans, hands, memory, tell, occurrences };
        Ok(Self { site, gate: id, terms, resumed })
    }

    /// The director, under its name in the cluster.
    ///
    /// # Errors
    /// The system gives no randomness.
    pub(super) fn begin(self, node: NodeId, incarnation: u64, silence: Silence) -> anyhow::Result<Director> {
        let process = u64::from_be_bytes(random()?);
        let me = Identity { node, incarnation, process, gate: self.gate };
        let resumed: BTreeSet<GroupName> =
            self.resumed.iter().flat_map(|record| &record.grants).map(|(group, _)| group.clone()).collect();
        let holder = match self.resumed {
            Some(record) => {
                tracing::info!(sid = %record.sid, groups = ?resumed, "resuming the session of a killed predecessor");
                Holder::resume(LeaseInstant::now(), me, self.terms.renew_interval, record)
            }
            None => Holder::new(me, self.terms),
        };
        Ok(Director::new(node, holder, self.site, &resumed, silence))
    }

    pub(super) fn lease_tracker(&self) -> LeaseTracker {
        self.site.hands.lease_tracker.clone()
    }
}

/// Adopts the gate that was found if its session can go on, else makes one that is shut.
async fn take_gate(
    config: &Config,
    record: Option<LeaseRecord>,
    definitions: &[GroupDefinition],
    devices: &GateConfig,
    addresses: &Addresses,
    links: &Links,
) -> anyhow::Result<(Option<Gate>, Option<LeaseRecord>)> {
    if fault_injection::gate_disabled() {
        tracing::error!("gate disabled by fault injection");
        return Ok((None, None));
    }
    let mut keeper = acquire().await?;
    let found = keeper.existing_gate();
    // What has left the configuration goes while the predecessor's gate still guards it.
    let strays = keeper.stale_addresses(definitions)?;
    if !strays.is_empty() && !config.node.guard {
        tracing::info!(?strays, "removing addresses that are not configured any more");
        addresses.remove_everywhere(&strays).await.context("cannot remove addresses of an earlier configuration")?;
    }
    for device in keeper.stale_devices(devices)?.into_iter().filter(|_| !config.node.guard) {
        tracing::info!(device, "removing a virtual MAC that is not configured any more");
        links.remove(&device).await?;
    }
    if let Some(record) = record
        && found == Some(record.gate)
        && record.ttl == config.lease.ttl
        && let Some(recorded) = served_now(config, &record)
        && keeper.holds_only(&recorded, devices)?
    {
        match keeper.adopt(definitions, devices) {
            Ok(gate) => return Ok((Some(gate), Some(record))),
            Err(error) => {
                tracing::warn!(%error, "the predecessor's gate was not adopted; it is shut");
                let gate = acquire().await?.install(record.gate, definitions, devices)?;
                return Ok((Some(gate), None));
            }
        }
    }
    // The same id, where there is one: the session behind it is superseded by the next Open.
    let id = match found {
        Some(id) => id,
        None => GateId(u128::from_be_bytes(random()?)),
    };
    Ok((Some(keeper.install(id, definitions, devices)?), None))
}

/// Shuts the gate of this network namespace for what `config` says keepalived may hold here, before that starts: a guard that
/// starts later takes the gate over. Whether there was need for it: a running hamesh has the gate, and it is as it should be.
///
/// # Errors
/// What is wrong with the gate.
pub fn shut_gate(config: &Config) -> anyhow::Result<bool> {
    let keeper = match Gate::acquire() {
        Err(GateError::Locked | GateError::Owned(_)) => return Ok(false),
        keeper => keeper?,
    };
    let id = match keeper.existing_gate() {
        Some(id) => id,
        None => GateId(u128::from_be_bytes(random()?)),
    };
    let gate = keeper.install(id, &config.definitions(), &lans::gate_devices(&[config]))?;
    if !gate.fences_packet_sockets() {
        gate.remove()?;
        bail!(NO_EGRESS);
    }
    Ok(true)
}

/// The groups of the recorded leases as they are configured now, if this node still serves them all.
fn served_now(config: &Config, record: &LeaseRecord) -> Option<Vec<GroupDefinition>> {
    let leases = record.grants.iter().map(|(lease, _)| config.instances_of(lease)).collect::<Vec<_>>();
    let groups = leases.iter().all(|groups| !groups.is_empty()).then(|| leases.concat())?;
    groups.iter().map(|group| config.local_instance(group).map(InstanceConfig::definition)).collect()
}

/// A child of a killed predecessor may keep its lock for a moment, between fork and exec.
async fn acquire() -> Result<LockedRuleset, GateError> {
    let mut tries = 0;
    loop {
        match Gate::acquire() {
            Err(GateError::Locked | GateError::Owned(_)) if tries < 20 => tries += 1,
            result => return result,
        }
        sleep(Duration::from_millis(25)).await;
    }
}

async fn remove_leftovers(addresses: &Addresses, ours: &BTreeSet<IpAddr>, place: &Interface) -> anyhow::Result<()> {
    let present = addresses.list(place).await?.into_iter().map(|present| present.vip);
    let left: Vec<Vip> = present.filter(|vip| ours.contains(&vip.address)).collect();
    if !left.is_empty() {
        tracing::info!(?left, interface = %place.name, "removing what an earlier run left");
        addresses.remove(place, &left).await?;
    }
    Ok(())
}

fn watch_wall_clock(gate: &Gate, tell: mpsc::Sender<Occurred>) -> anyhow::Result<()> {
    let clock = gate.wall_clock().try_clone_to_owned()?;
    let clock = crate::kernel::socket::register_descriptor(clock)?;
    tokio::spawn(async move {
        while let Ok(mut ready) = clock.readable().await {
            // The gate reads it; here it only wakes.
            if tell.send(Occurred::WallClock).await.is_err() {
                return;
            }
            ready.clear_ready();
        }
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::configured;
    use hamesh_raft::command::{SessionId, FencingToken};

    /// What was resumed under a lease of its own was later given up with nothing shut, and another node could be granted it.
    #[test]
    fn only_what_moves_with_a_recorded_lease_is_resumed() {
        let group = |name, vrid| {
            format!(
                "[vip.{name}]\ninterface = \"eth0\"\nvrid = {vrid}\naddresses = [\"203.0.113.{vrid}/24\"]\npriority = 100\n"
            )
        };
        let alone = group("a", 1) + &group("b", 2);
        let together = alone.clone() + "[sync.both]\nvips = [\"a\", \"b\"]\n";
        let resumed = |cluster: &str, leases: &[&str]| {
            let pairs = leases.iter().map(|lease| ((*lease).to_owned(), FencingToken { epoch: 1, index: 7 })).collect();
            let ttl = Duration::from_secs(1);
            let record = LeaseRecord { sid: SessionId(1), ttl, promise: ttl, gate: GateId(1), grants: pairs, applied: 7 };
            served_now(&configured(cluster), &record).map(|groups| groups.len())
        };
        assert_eq!((resumed(&alone, &["a"]), resumed(&alone, &["a", "b"])), (Some(1), Some(2)));
        assert_eq!(resumed(&together, &["both"]), Some(2));
        assert_eq!(
            (resumed(&together, &["a"]), resumed(&alone, &["both"]), resumed(&alone, &["a", "c"])),
            (None, None, None)
        );
    }
}
