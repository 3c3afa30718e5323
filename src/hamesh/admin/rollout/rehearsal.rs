//! Runs the checks that a new configuration adds, once, and probes the LAN for its new addresses.

use crate::checks::health::probe;
use crate::checks::health::probe::local::count_processes;
use crate::checks::health::{CheckResult, Target};
use futures_util::future::join_all;
use hamesh_config::{
    Check, Config, Disk, FileSource, InstanceConfig, InterfaceAddress, Probe, RealServerConfig,
    ServiceConfig, Track, TrackTarget, find_interface,
};
use hamesh_kernel::link;
use hamesh_kernel::socket::find_users;
use hamesh_model::address::Mac;
use hamesh_state::command::Family;
use hamesh_state::state::State;
use nix::net::if_::if_nametoindex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// A slower script or check has no result, and is left to the trial.
pub const REHEARSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// These two bound the number of sockets.
const MAX_SERVICES: usize = 32;
const MAX_SERVERS_PER_SERVICE: usize = 8;

/// The outcome of a script or check. The error is the reason for its failure.
pub type Outcome = Result<(), String>;

/// Returns the position of `track` in the running `instance`, unless `new` adds or redefines it.
pub fn running_position(
    old: &Config,
    new: &Config,
    instance: &str,
    track: &Track,
) -> Option<usize> {
    if let TrackTarget::Script(name) = &track.target
        && old.scripts.get(name) != new.scripts.get(name)
    {
        return None;
    }

    old.local_instance(instance)?
        .track
        .iter()
        .position(|known| known == track)
}

/// The tracked objects that have no result yet. One that several instances track is repeated.
fn new_targets<'a>(old: &'a Config, new: &'a Config) -> impl Iterator<Item = &'a TrackTarget> {
    let local = new
        .instances
        .iter()
        .filter(|(_, instance)| instance.priority.is_some());
    let tracks =
        local.flat_map(|(name, instance)| instance.track.iter().map(move |track| (name, track)));

    tracks
        .filter(|(name, track)| running_position(old, new, name, track).is_none())
        .map(|(_, track)| &track.target)
}

/// The names of the tracking scripts that have no result yet. Only the supervisor can run them.
pub fn new_scripts(old: &Config, new: &Config) -> BTreeSet<String> {
    let name = |target: &TrackTarget| {
        if let TrackTarget::Script(name) = target {
            Some(name.clone())
        } else {
            None
        }
    };
    new_targets(old, new).filter_map(name).collect()
}

/// The outcomes of the tracked objects that `new` adds, as far as one attempt can tell.
pub async fn test_trackers(
    old: &Config,
    new: &Config,
    scripts: &BTreeMap<String, Outcome>,
) -> Vec<(TrackTarget, Outcome)> {
    let targets: Vec<_> = new_targets(old, new)
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect();
    let outcomes = join_all(targets.iter().map(|target| test_tracker(target, scripts))).await;

    targets
        .into_iter()
        .zip(outcomes)
        .filter_map(|(target, outcome)| Some((target.clone(), outcome?)))
        .collect()
}

async fn test_tracker(
    target: &TrackTarget,
    scripts: &BTreeMap<String, Outcome>,
) -> Option<Outcome> {
    match target {
        TrackTarget::Interface(name) => match if_nametoindex(name.as_str()) {
            Ok(_) => None,
            Err(_) => Some(Err(format!("interface {name} does not exist"))),
        },
        TrackTarget::Script(name) => {
            let outcome = scripts.get(name)?.clone();
            Some(outcome.map_err(|reason| format!("script {name} fails: {reason}")))
        }
        TrackTarget::Process(process) => {
            let count = count_processes(process).await.ok()?;
            (count < process.min_count).then(|| Err(format!("process {process} is not running")))
        }
        TrackTarget::Check(tracked) => {
            let outcome = run_check(tracked.address, &tracked.check).await?;
            Some(outcome.map_err(|reason| format!("check {tracked} fails: {reason}")))
        }
        TrackTarget::File(_) | TrackTarget::Bfd(_) => None,
    }
}

async fn run_check(address: SocketAddr, check: &Check) -> Option<Outcome> {
    let finished = timeout(REHEARSAL_TIMEOUT, probe::run(address, check))
        .await
        .ok()?;

    match finished.result {
        CheckResult::Up(_) => Some(Ok(())),
        CheckResult::Down(reason) => Some(Err(reason)),
        CheckResult::Skipped(_) => None,
    }
}

/// Finds the services whose servers or checks are all new, and all fail. Returns the first failure
/// of each, by name.
pub async fn test_services(old: &Config, new: &Config) -> BTreeMap<String, String> {
    let mut changed = Vec::new();
    for (name, service) in &new.services {
        let is_local = service
            .vip
            .as_ref()
            .is_none_or(|vip| new.local_instance(vip).is_some());
        let keeps_server = old
            .services
            .get(name)
            .is_some_and(|running| has_common_server(running, service));

        // With `min_up`, failed servers stay in the pool.
        if is_local && !keeps_server && service.min_up == 0 && changed.len() < MAX_SERVICES {
            changed.push((name, service));
        }
    }

    let failures = join_all(changed.iter().map(|(_, service)| test_service(service))).await;
    changed
        .into_iter()
        .zip(failures)
        .filter_map(|((name, _), failure)| Some((name.clone(), failure?)))
        .collect()
}

fn has_common_server(old: &ServiceConfig, new: &ServiceConfig) -> bool {
    let running: BTreeMap<_, _> = old
        .servers
        .iter()
        .map(|server| (server.address, &server.checks))
        .collect();

    new.servers
        .iter()
        .any(|server| running.get(&server.address) == Some(&&server.checks))
}

async fn test_service(service: &ServiceConfig) -> Option<String> {
    let servers = service.servers.iter().take(MAX_SERVERS_PER_SERVICE);
    let results = join_all(servers.map(test_server)).await;

    // The service fails only if all of these servers do.
    let failures = results.into_iter().collect::<Option<Vec<_>>>()?;
    failures.into_iter().next()
}

/// Returns the first failure of the server's network checks.
async fn test_server(server: &RealServerConfig) -> Option<String> {
    let mut checks = Vec::new();
    for check in server.checks.iter() {
        if check.probe.uses_port() || check.probe == Probe::Ping {
            let address = Target::new(server.address, Arc::new(check.clone())).address;
            checks.push(run_check(address, check));
        }
    }

    let outcomes = join_all(checks).await;
    let reason = outcomes.into_iter().flatten().find_map(Result::err)?;
    Some(format!("{}: {reason}", server.address))
}

/// Finds the hosts on this director's LANs that use an address which `new` adds and the cluster
/// does not hold.
pub async fn find_address_users(
    old: &Config,
    new: &Config,
    state: &State,
) -> BTreeMap<IpAddr, Mac> {
    let mut known = old.vips();
    known.extend(static_addresses(old).map(|(_, address)| address));
    known.extend(state.held_addresses().into_keys());

    let own_addresses = Disk.interface_addresses();
    let mut added: Vec<_> = static_addresses(new).collect();
    for instance in new.instances.values() {
        if instance.priority.is_none() {
            continue;
        }

        for address in instance.definition().addresses {
            if let Some(interface) = lan_interface(instance, address, &own_addresses) {
                added.push((interface, address));
            }
        }
    }

    let mut lans = BTreeMap::<(String, Family), BTreeSet<IpAddr>>::new();
    for (interface, address) in added {
        if !known.contains(&address) {
            let lan = (interface.to_owned(), Family::of(address));
            lans.entry(lan).or_default().insert(address);
        }
    }

    let probes = lans
        .into_iter()
        .map(|((interface, _), addresses)| probe_lan(interface, addresses));
    let users = join_all(probes).await;
    users.into_iter().flatten().flatten().collect()
}

/// The static addresses, each with its interface.
fn static_addresses(config: &Config) -> impl Iterator<Item = (&str, IpAddr)> {
    let interfaces = config.statics.addresses.iter();
    interfaces
        .flat_map(|(interface, vips)| vips.iter().map(|vip| (interface.as_str(), vip.address)))
}

/// The interface on whose LAN another host could use `address`.
fn lan_interface<'a>(
    instance: &'a InstanceConfig,
    address: IpAddr,
    own: &'a [InterfaceAddress],
) -> Option<&'a str> {
    if !instance.uses_vrrp() {
        return find_interface(own, &[address]);
    }

    // A macvlan does not exist yet, so its parent stands in for it.
    let parent = instance
        .address_options
        .get(&address)
        .and_then(|options| options.parent.as_deref());
    Some(parent.unwrap_or(instance.interface_of(address)))
}

/// `addresses` are of one family. Returns `None` if the interface is unusable, which the plan
/// reports separately.
async fn probe_lan(
    interface: String,
    addresses: BTreeSet<IpAddr>,
) -> Option<BTreeMap<IpAddr, Mac>> {
    let first = *addresses.first()?;
    let link = link::connect().ok()?.0.get(&interface, &[]).await.ok()??;

    // A host may ignore a request from outside its subnet. ARP also works without a source (RFC
    // 5227 section 2.1.1).
    let in_subnet = link
        .own_addresses
        .iter()
        .zip(&link.networks)
        .find(|(_, network)| network.contains(&first));
    let unspecified = first.is_ipv4().then_some(IpAddr::from([0; 4]));
    let source = in_subnet
        .map(|(own, _)| *own)
        .or(link.primary_address(Family::of(first)))
        .or(unspecified)?;

    spawn_blocking(move || find_users(&interface, source, &addresses))
        .await
        .ok()?
        .ok()
}
