//! The gossip facts that describe a node to operators: its version, its Raft problems and its
//! configuration.

use hamesh_config::sections::setting_digests;
use hamesh_config::{Config, VipMode};
use hamesh_gossip::{Gossip, NodeFacts};
use hamesh_model::digest::sha256;
use hamesh_state::command::NodeId;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub const VERSION_KEY: &str = "version";
/// The value is the error that stopped Raft.
pub const RAFT_ERROR_KEY: &str = "raft-error";
/// The value is a JSON array of the members that this node knows to lag.
const LAGGING_KEY: &str = "lagging";
/// Followed by a section name. The value is a JSON object of the settings that must be equal on all
/// nodes.
const CONFIG_PREFIX: &str = "config/";
/// The value is a JSON object with a digest for each setting in a director's `cluster.toml`.
const DIGESTS_KEY: &str = "config-digests";
/// Keeps the value well within a gossip message.
const MAX_DIGESTS: usize = 128;
/// A longer list is replaced by its digest, so that it fits into a gossip message.
const MAX_LISTED_ADDRESSES: usize = 255;

/// The nodes that use each value of a setting.
pub type NodesByValue = BTreeMap<String, Vec<NodeId>>;

/// Publishes the members that do not follow the Raft log, for [`lagging_members`].
pub fn publish_lagging(gossip: &Gossip, members: &BTreeSet<NodeId>) {
    let ids: Vec<_> = members.iter().map(|member| member.0).collect();
    gossip.set_fact(LAGGING_KEY, serde_json::json!(ids).to_string());
}

/// Returns the members that do not follow the log, according to the facts of one node.
pub fn lagging_members(facts: &NodeFacts) -> BTreeSet<NodeId> {
    let ids = facts
        .values
        .get(LAGGING_KEY)
        .and_then(|json| serde_json::from_str::<Vec<u64>>(json).ok());
    ids.into_iter().flatten().map(NodeId).collect()
}

/// Publishes `config` for [`config_drift`], and deletes the sections that only `previous` had.
pub fn publish_config(gossip: &Gossip, config: &Config, previous: Option<&Config>) {
    let facts = encode_config(config);
    let previous = previous.map(encode_config).unwrap_or_default();

    for key in previous.into_keys() {
        if !facts.contains_key(&key) {
            gossip.remove_fact(key);
        }
    }

    for (key, value) in facts {
        gossip.set_fact(key, value);
    }
}

/// Returns the settings that differ between live nodes, by name.
pub fn config_drift(facts: &BTreeMap<NodeId, NodeFacts>) -> BTreeMap<String, NodesByValue> {
    let mut settings: BTreeMap<String, NodesByValue> = BTreeMap::new();
    for (node, facts) in facts.iter().filter(|(_, facts)| facts.alive) {
        for (key, json) in facts.values.iter() {
            let Some(section) = key.strip_prefix(CONFIG_PREFIX) else {
                continue;
            };

            let values: BTreeMap<String, String> = serde_json::from_str(json).unwrap_or_default();
            for (name, value) in values {
                let nodes_by_value = settings.entry(format!("{section}.{name}")).or_default();
                nodes_by_value.entry(value).or_default().push(*node);
            }
        }
    }

    settings.retain(|_, values| values.len() > 1);
    settings
}

/// Returns the mode that a node has published for `vip`. VRRP is the default, and is not published.
pub fn published_mode(facts: &BTreeMap<NodeId, NodeFacts>, vip: &str) -> Option<VipMode> {
    let key = format!("{CONFIG_PREFIX}vip.{vip}");
    facts
        .values()
        .filter(|facts| facts.alive)
        .find_map(|facts| {
            let mut settings: serde_json::Value =
                serde_json::from_str(facts.values.get(&key)?).ok()?;
            serde_json::from_value(settings.get_mut("mode")?.take()).ok()
        })
}

/// Publishes the running `cluster.toml` for [`file_drift`]. This parses the text again, which can
/// take a while.
pub fn publish_digests(gossip: &Gossip, config: &Config) {
    match config.cluster_text() {
        Some(text) => gossip.set_fact(
            DIGESTS_KEY,
            serde_json::json!(setting_digests(text, MAX_DIGESTS)).to_string(),
        ),
        None => gossip.remove_fact(DIGESTS_KEY),
    }
}

/// Groups the live directors by their `cluster.toml`, and names the settings that differ or that
/// only some have.
pub fn file_drift(facts: &BTreeMap<NodeId, NodeFacts>) -> (Vec<Vec<NodeId>>, BTreeSet<String>) {
    let mut variants = BTreeMap::<&str, Vec<NodeId>>::new();
    for (node, facts) in facts.iter().filter(|(_, facts)| facts.alive) {
        if let Some(json) = facts.values.get(DIGESTS_KEY) {
            variants.entry(json).or_default().push(*node);
        }
    }

    let parse =
        |json: &&str| serde_json::from_str::<BTreeMap<String, String>>(json).unwrap_or_default();
    let digests: Vec<_> = variants.keys().map(parse).collect();
    let differing = digests
        .iter()
        .flatten()
        .filter(|(name, own)| digests.iter().any(|other| other.get(*name) != Some(*own)));

    let mut groups: Vec<_> = variants.into_values().collect();
    groups.sort();
    (groups, differing.map(|(name, _)| name.clone()).collect())
}

/// Uses one fact per section, because the cost of a gossip round grows with the number of facts.
fn encode_config(config: &Config) -> BTreeMap<String, String> {
    let lease = BTreeMap::from([("ttl", encode_duration(config.lease.ttl))]);
    let instances = config.instances.iter().map(|(name, instance)| {
        let mut settings = BTreeMap::from([
            ("vrid", instance.vrid.to_string()),
            ("version", instance.version.number().to_string()),
            ("advertisement_interval", encode_duration(instance.interval)),
            ("addresses", encode_addresses(&instance.addresses)),
        ]);
        if !instance.uses_vrrp() {
            settings.insert("mode", instance.mode.to_string());
        }
        if let Some(group) = &instance.sync_group {
            settings.insert("sync", group.clone());
        }
        if !instance.excluded.is_empty() {
            settings.insert("excluded_addresses", encode_addresses(&instance.excluded));
        }

        (format!("vip.{name}"), settings)
    });

    let sections = instances.chain([("lease".to_owned(), lease)]);
    sections
        .map(|(name, values)| {
            (
                format!("{CONFIG_PREFIX}{name}"),
                serde_json::json!(values).to_string(),
            )
        })
        .collect()
}

fn encode_addresses(addresses: &[IpNet]) -> String {
    let words: Vec<_> = addresses.iter().map(IpNet::to_string).collect();
    let text = words.join(" ");
    if addresses.len() <= MAX_LISTED_ADDRESSES {
        return text;
    }

    let [a, b, c, d, ..] = sha256(text.as_bytes());
    format!(
        "{} addresses (digest {:08x})",
        addresses.len(),
        u32::from_be_bytes([a, b, c, d])
    )
}

/// Nodes compare this text, so it must not change between versions.
fn encode_duration(duration: Duration) -> String {
    match (duration.as_secs(), duration.subsec_nanos()) {
        (0, nanos) => format!("{}ms", f64::from(nanos) / 1e6),
        _ => format!("{}s", duration.as_nanos() as f64 / 1e9),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gossiped_durations_match_golden_values() {
        let encoded = [10_500, 200_000, 1_000_000, 1_140_000]
            .map(Duration::from_micros)
            .map(encode_duration);
        assert_eq!(encoded, ["10.5ms", "200ms", "1s", "1.14s"]);
    }
}
