//! A reload: the files are read and checked beside the running configuration, then what differs changes, and nothing else.
//!
//! What is new is looked up and opened first, on the lane's thread but not in its way; then the director takes all of it over
//! in one go. So whatever is wrong, in a file or on the machine, changes nothing.

use super::core::{Core, lock};
use super::director::Occurred;
use super::lane::LaneInput;
use super::lans::{self, LanName};
use crate::notify;
use super::served::{Served, configured};
use super::voice::other_family;
use crate::config::{self, Config, Macvlan, InstanceConfig};
use crate::mesh::pki::authority::sha256;
use crate::vrrp::Auth;
use hamesh_raft::command::{GroupDefinition, Family, GroupName, Role};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// More than these are counted and not named.
const FEW: usize = 8;

/// A configuration on its way to the director, which answers whether it serves that now.
#[derive(Debug)]
pub(crate) struct Fresh {
    pub(crate) config: Arc<Config>,
    pub(crate) answer: oneshot::Sender<Result<(), String>>,
}

/// Reads the files anew. Returns what has changed, in words.
///
/// # Errors
/// Why nothing was changed.
pub(crate) async fn reload(core: &Core) -> Result<String, String> {
    let _one = core.reloading.lock().await;
    let result = changed(core).await;
    match &result {
        Ok(done) => tracing::info!("reloaded: {done}"),
        Err(why) => tracing::error!("not reloaded, nothing was changed: {why}"),
    }
    result
}

async fn changed(core: &Core) -> Result<String, String> {
    let file = core.file.clone();
    let read = tokio::task::spawn_blocking(move || config::load(&file)).await.map_err(|error| error.to_string())?;
    let fresh = Arc::new(read.map_err(|errors| errors.to_string())?);
    let running = core.config();
    let (other, terms) = (another_node(&running, &fresh), other_terms(&running, &fresh));
    if !other.is_empty() || !terms.is_empty() {
        let how = if other.is_empty() { "; SIGUSR2 does so and keeps the VIPs, where it can" } else { "" };
        let what = [other, terms].concat().join(", ");
        return Err(format!("{what} cannot change while hamesh runs. Restart it for that{how}"));
    }
    if fresh.instances.is_empty() && !running.instances.is_empty() {
        // An empty file is rather half a write than a wish.
        return Err("no VIP group is configured any more: drain this node, or stop hamesh, if that is meant".to_owned());
    }
    if let Some(gone) = gone(&running, &fresh) {
        return Err(format!("{gone} now. Is it half a write? One that is to say nothing says so in a comment"));
    }
    let fifos = notify::open_fifos(&fresh).map_err(|error| error.to_string())?;
    let made = made_at_start(&running, &fresh);
    if !made.is_empty() {
        let made = made.join(", ");
        if let Some(what) = changed_while_held(core, &fresh) {
            return Err(format!(
                "{made} changed, which a restart in place takes up, and so has {what}: reload the one before the other, or `hamesh node drain` this \
                 node first"
            ));
        }
        core.bfd.prepare(&fresh.bfd).map_err(anyhow::Error::from).map_err(|error| format!("{error:#}"))?;
        super::restart::rehearse(&core.file).await?;
    }
    if running.node.role == Role::Director {
        // The last of what may be refused, for it removes what an earlier run has left in IPVS.
        let (balance, config) = (core.balance.clone(), fresh.clone());
        let begun = tokio::task::spawn_blocking(move || balance.start(&config, BTreeSet::new())).await;
        begun.map_err(|error| error.to_string())?.map_err(|error| format!("{error:#}"))?;
    }
    if !made.is_empty() {
        // The next run knows nothing of a synchronization that it is not to have.
        core.balance.configure(&fresh);
        core.restart.notify_one();
        return Ok(format!("restarting in place, for {}", made.join(", ")));
    }
    if running.node.role == Role::Director {
        let (answer, answered) = oneshot::channel();
        let order = LaneInput::Reload(Fresh { config: fresh.clone(), answer });
        core.lane.send(order).await.map_err(|_| "the lane has ended".to_owned())?;
        let served = answered.await.unwrap_or_else(|_| Err("the lane has ended".to_owned()));
        if served.is_err() {
            // Its thread may just have begun, with what is not to be ours.
            core.balance.configure(&running);
        }
        served?;
    }
    // Not before the director: what is given up is told as it was wished before.
    core.notices.reload(&fresh, fifos).await;
    core.balance.configure(&fresh);
    let mut done = differences("vip", &running.instances, &fresh.instances);
    done.extend(differences("sync", &running.sync_groups, &fresh.sync_groups));
    done.extend(differences("service", &running.services, &fresh.services));
    done.extend(differences("track_script", &running.scripts, &fresh.scripts));
    let sections = [("[ipvs]", running.ipvs != fresh.ipvs), ("[notify]", running.notify != fresh.notify)];
    done.extend(sections.iter().filter(|(_, differs)| *differs).map(|(name, _)| format!("{name} changed")));
    if running.health != fresh.health {
        done.push("[health] changed".to_owned());
    }
    // Who checks servers follows it.
    core.current.send_replace(fresh);
    say_wishes(core, Some(&running));
    Ok(if done.is_empty() { "nothing differs".to_owned() } else { done.join(", ") })
}

/// The prefix of the gossip keys of what a node's files say, before a section's name.
pub(super) const WISH: &str = "wish/";

/// Tells the others what this node's files say, instead of what they said `before`; `status` on any node shows where
/// they differ.
pub(crate) fn say_wishes(core: &Core, before: Option<&Config>) {
    let wishes = wishes(&core.config());
    for key in before.map(self::wishes).unwrap_or_default().into_keys().filter(|key| !wishes.contains_key(key)) {
        core.gossip.remove_fact(key);
    }
    for (key, value) in wishes {
        core.gossip.set_fact(key, value);
    }
}

/// One fact for each section of the file: gossip goes through every fact of every node at each turn.
fn wishes(config: &Config) -> BTreeMap<String, String> {
    let lease = BTreeMap::from([("ttl", encode_duration(config.lease.ttl))]);
    let groups = config.instances.iter().map(|(name, group)| {
        let addresses: Vec<String> = group.addresses.iter().map(ToString::to_string).collect();
        let mut wishes = BTreeMap::from([
            ("vrid", group.vrid.to_string()),
            ("version", group.version.number().to_string()),
            ("advertisement_interval", encode_duration(group.interval)),
            ("addresses", addresses.join(" ")),
        ]);
        wishes.extend(group.sync_group.iter().map(|sync| ("sync", sync.clone())));
        if !group.excluded.is_empty() {
            let excluded: Vec<String> = group.excluded.iter().map(ToString::to_string).collect();
            wishes.insert("excluded_addresses", brief(excluded));
        }
        (format!("vip.{name}"), wishes)
    });
    let sections = groups.chain([("lease".to_owned(), lease)]);
    sections
        .filter_map(|(name, wishes)| Some((format!("{WISH}{name}"), serde_json::to_string(&wishes).ok()?)))
        .collect()
}

/// Nodes compare this text, so it must not change between versions.
fn encode_duration(duration: Duration) -> String {
    match (duration.as_secs(), duration.subsec_nanos()) {
        (0, nanos) => format!("{}ms", f64::from(nanos) / 1e6),
        _ => format!("{}s", duration.as_nanos() as f64 / 1e9),
    }
}

/// A list that is too long to read, and for a message of gossip, is compared by its digest.
fn brief(list: Vec<String>) -> String {
    let text = list.join(" ");
    if list.len() <= usize::from(u8::MAX) {
        return text;
    }
    let [a, b, c, d, ..] = sha256(text.as_bytes());
    format!("{} of them (digest {:08x})", list.len(), u32::from_be_bytes([a, b, c, d]))
}

/// A file that said something and is empty or away now: rather half a write than a wish.
fn gone(running: &Config, fresh: &Config) -> Option<String> {
    let is_empty = |config: &Config| {
        let text = config.cluster_file.as_ref().and_then(|cluster| cluster.text.as_deref());
        text.map(|text| text.trim().is_empty())
    };
    if is_empty(running) == Some(false) && is_empty(fresh) == Some(true) {
        return Some("cluster.toml is empty".to_owned());
    }
    let said = |path: &PathBuf| running.included.get(path) == Some(&true);
    let gone = fresh.included.iter().find(|(path, says)| !**says && said(path));
    gone.map(|(path, _)| format!("{} is included, and empty or not there", path.display()))
}

/// What would keep the leases that are held here from going on after a restart in place. One that does not costs all of them.
pub(super) fn changed_while_held(core: &Core, fresh: &Config) -> Option<String> {
    let (running, state) = (&*core.config(), core.state());
    // What goes on from the run before is ours before its gate is open.
    let is_ours = |name: &str| state.holder_node(running.group_of(name)) == Some(core.identity.record.id);
    let is_open = |name: &str| lock(&core.lane_status).groups.get(name).is_some_and(|group| group.open);
    let held: Vec<GroupName> = running.instances.keys().filter(|name| is_open(name) || is_ours(name)).cloned().collect();
    fn terms<'a>(config: &'a Config, name: &str) -> Option<impl PartialEq + use<'a>> {
        let (group, lease) = (config.instances.get(name)?, config.group_of(name).to_owned());
        let places: BTreeMap<_, _> = group.all_addresses().map(|net| (net.addr(), net.prefix_len())).map(|(address, _)| (address, group.interface_of(address))).collect();
        Some((router(group), group.definition(), places, group.priority.is_some(), config.instances_of(&lease), lease))
    }
    if !held.is_empty() && running.lease.ttl != fresh.lease.ttl {
        return Some("`lease.ttl`, by which VIPs are held here".to_owned());
    }
    // An address may be another's yet: the next hamesh would have to give the rest up.
    let is_whole = |name: &str| {
        let lease = fresh.group_of(name);
        let configured = configured(fresh, &fresh.instances_of(lease));
        state.holder(lease).is_none_or(|holder| Some(&holder.definition) == configured.as_ref())
    };
    if let Some(name) = held.iter().find(|name| !is_whole(name)) {
        return Some(format!("vip.{name}, of which another group still holds an address"));
    }
    let changed = held.into_iter().find(|name| terms(running, name) != terms(fresh, name));
    changed.map(|name| format!("vip.{name}, which is held here"))
}

/// What differs and makes another node of this one, which finds neither the lease nor the watchdog of the one before: hamesh is to be
/// stopped for it.
pub(super) fn another_node(running: &Config, fresh: &Config) -> Vec<&'static str> {
    let (old, new) = (&running.node, &fresh.node);
    named([
        ("node.name", old.name != new.name),
        ("node.role", old.role != new.role),
        ("node.guard", old.guard != new.guard),
        ("node.data_dir", old.data_dir != new.data_dir),
        ("node.watchdog", old.watchdog != new.watchdog),
        ("the directory of admin.socket", running.admin.socket.parent() != fresh.admin.socket.parent()),
    ])
}

/// What else differs and is fixed for the time of a run: where this node is, and the terms of its session.
fn other_terms(running: &Config, fresh: &Config) -> Vec<&'static str> {
    named([
        ("node.rack", running.node.rack != fresh.node.rack),
        ("node.listen", running.node.listen != fresh.node.listen),
        ("[admin]", running.admin != fresh.admin),
        ("[lease]", running.lease != fresh.lease),
        ("ipvs.flush", running.ipvs.flush != fresh.ipvs.flush),
    ])
}

/// What differs and is made when hamesh starts: it restarts in place for that, and the VIPs that stay what they are stay.
fn made_at_start(running: &Config, fresh: &Config) -> Vec<&'static str> {
    named([
        ("[bfd]", running.bfd != fresh.bfd),
        ("[interface]", running.interface_delays != fresh.interface_delays),
        ("[static]", running.statics != fresh.statics),
        ("what is in a sync group", synced(running) != synced(fresh)),
        ("a group with `localnode`", with_localnode(running) != with_localnode(fresh)),
        ("a group with an authentication header", authenticated(running) != authenticated(fresh)),
    ])
}

fn named<const N: usize>(all: [(&'static str, bool); N]) -> Vec<&'static str> {
    all.into_iter().filter_map(|(name, differs)| differs.then_some(name)).collect()
}

/// Who shares a lease with whom.
fn synced(config: &Config) -> BTreeMap<&GroupName, &Vec<GroupName>> {
    config.sync_groups.iter().map(|(name, sync)| (name, &sync.instances)).collect()
}

/// What comes to it is made local at the start.
fn with_localnode(config: &Config) -> Vec<(&str, GroupDefinition)> {
    let groups = config.instances.values().filter(|group| group.localnode && group.priority.is_some());
    groups.map(|group| (&*group.interface, group.definition())).collect()
}

/// Its socket is opened with its LAN, and its sequence numbers go on.
fn authenticated(config: &Config) -> Vec<(&GroupName, Auth)> {
    let groups = config.instances.iter().map(|(name, group)| (name, group.auth));
    groups.filter(|(_, auth)| matches!(auth, Auth::Ah(_))).collect()
}

/// What differs, by name; so many that nobody would read them are counted.
fn differences<T: PartialEq>(section: &str, old: &BTreeMap<String, T>, new: &BTreeMap<String, T>) -> Vec<String> {
    let mut all = BTreeMap::from([("added", Vec::new()), ("changed", Vec::new()), ("removed", Vec::new())]);
    let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    for name in names {
        let word = match (old.get(name), new.get(name)) {
            (None, Some(_)) => "added",
            (Some(_), None) => "removed",
            (Some(old), Some(new)) if old != new => "changed",
            (Some(_), Some(_)) | (None, None) => continue,
        };
        all.entry(word).or_default().push(name);
    }
    let told = all.into_iter().flat_map(|(word, names)| match names.len() {
        0..=FEW => names.into_iter().map(|name| format!("{section}.{name} {word}")).collect(),
        many => vec![format!("{many} of [{section}] {word}")],
    });
    told.collect()
}

/// Opens the LANs that are new, beside the lane's work, and hands everything to the director.
pub(super) fn prepare(fresh: Fresh, known: BTreeSet<LanName>, tell: mpsc::Sender<Occurred>) {
    tokio::spawn(async move {
        let names = &lans::names(&fresh.config) - &known;
        match lans::open(&fresh.config, &names, &tell).await {
            // The director answers.
            Ok(lans) => drop(tell.send(Occurred::Reloaded(fresh, lans)).await),
            Err(error) => drop(fresh.answer.send(Err(format!("{error:#}")))),
        }
    });
}

/// What becomes of one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Turn {
    /// It is as it was.
    Stays,
    /// It is changed where it stands: nothing that a lease was granted for differs.
    Adapts,
    /// It has other addresses, and some stay: if it is held they are not interrupted.
    Amends,
    /// Other addresses altogether, or in other places: it is given up first, if it is held, and then changed.
    Moves,
    /// It becomes another virtual router, or one with another MAC, or none: it is given up first, if it is held.
    Ends,
}

impl Turn {
    /// `new` is `None` where this node does not serve the group any more.
    pub(super) fn of(old: &Served, new: Option<&InstanceConfig>) -> Self {
        let Some(new) = new else { return Self::Ends };
        let is_elsewhere = |new: &InstanceConfig| {
            let had = |address| old.config.all_addresses().map(|net| (net.addr(), net.prefix_len())).any(|(had, _)| had == address);
            new.all_addresses().map(|net| (net.addr(), net.prefix_len())).any(|(at, _)| had(at) && new.interface_of(at) != old.config.interface_of(at))
        };
        if *new == old.config {
            Self::Stays
        } else if router(new) != router(&old.config) {
            Self::Ends
        } else if is_elsewhere(new) {
            Self::Moves
        } else if new.definition() == old.definition {
            Self::Adapts
        } else if new.all_addresses().map(|net| (net.addr(), net.prefix_len())).any(|(address, _)| old.definition.addresses.contains(&address)) {
            Self::Amends
        } else {
            Self::Moves
        }
    }
}

/// What makes a group another one: its virtual router, and what is made and opened for its virtual MAC.
fn router(group: &InstanceConfig) -> (&str, Family, u8, BTreeSet<Macvlan<'_>>, Option<Family>) {
    let beside = group.virtual_mac().and_then(|_| other_family(group));
    (&group.interface, group.family, group.vrid, group.macvlans(), beside)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gossiped_durations_match_golden_values() {
        let encoded = [10_500, 200_000, 1_000_000, 1_140_000].map(Duration::from_micros).map(encode_duration);
        assert_eq!(encoded, ["10.5ms", "200ms", "1s", "1.14s"]);
    }
}
