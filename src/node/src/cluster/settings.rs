//! Publishes this node's settings by gossip, and finds the differences between the nodes.
//!
//! The few settings that a failover depends on are published with their values, from either
//! configuration format. All settings of a `cluster.toml` are also published as digests, because
//! their values can be long or secret.

use super::facts::{CONFIG_DIGESTS, CONFIG_SECTIONS, Settings};
use hamesh_config::sections::setting_digests;
use hamesh_config::{Config, InstanceConfig, VipEntry, VipMode};
use hamesh_gossip::{Facts, Gossip};
use hamesh_model::digest::digest_of;
use hamesh_state::command::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The maximum number of digests, which keeps [`CONFIG_DIGESTS`] well within a gossip message.
const MAX_DIGESTS: usize = 128;
/// The maximum number of addresses in a published list. A longer list is replaced by its digest, so
/// that it fits into a gossip message.
const MAX_LISTED_ADDRESSES: usize = 255;

/// The nodes that use each value of a setting.
pub type NodesByValue = BTreeMap<String, Vec<NodeId>>;

/// The published setting that has the lease's duration.
const LEASE_TTL: &str = "lease.ttl";

/// Distinguishes the settings that `hamesh config apply` cannot change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettingKind {
    /// `lease.ttl` or `lease.profile`. Both are published as the resulting duration.
    LeaseDuration,
    /// The whole of `[lease]`, in a file with too many settings to digest each one.
    LeaseSection,
    /// A setting outside `[lease]`.
    Other,
}

impl SettingKind {
    /// Classifies a setting by its dotted name.
    pub fn of(name: &str) -> Self {
        match name {
            LEASE_TTL | "lease.profile" => Self::LeaseDuration,
            "lease" => Self::LeaseSection,
            _ => Self::Other,
        }
    }
}

/// The differences between the running configurations. Settings have dotted names.
pub struct Drift {
    /// The differing settings whose values are published.
    pub values: BTreeMap<String, NodesByValue>,
    /// The other settings of `cluster.toml` that differ, or that only some directors have.
    pub file_settings: BTreeSet<String>,
    /// The directors, grouped by the settings of their `cluster.toml`.
    pub file_groups: Vec<Vec<NodeId>>,
}

impl Drift {
    /// Compares the settings that `nodes` have published.
    pub fn find(nodes: &BTreeMap<NodeId, Arc<Facts>>) -> Self {
        let values = differing_values(nodes);

        let mut files = BTreeMap::<&Settings, Vec<NodeId>>::new();
        for (node, facts) in nodes {
            if let Some(digests) = CONFIG_DIGESTS.read(facts) {
                files.entry(digests).or_default().push(*node);
            }
        }

        let mut file_settings = BTreeSet::new();
        for (name, digest) in files.keys().copied().flatten() {
            let differs = files.keys().any(|other| other.get(name) != Some(digest));
            let published = match SettingKind::of(name) {
                SettingKind::LeaseDuration => LEASE_TTL,
                SettingKind::LeaseSection | SettingKind::Other => name,
            };
            if differs && !values.contains_key(published) {
                file_settings.insert(name.clone());
            }
        }

        let mut file_groups: Vec<_> = files.into_values().collect();
        file_groups.sort();
        Self {
            values,
            file_settings,
            file_groups,
        }
    }
}

/// Returns the published settings that have more than one value.
///
/// A setting is compared only between the nodes that publish it, because a witness, for example,
/// may have no VIPs.
fn differing_values(nodes: &BTreeMap<NodeId, Arc<Facts>>) -> BTreeMap<String, NodesByValue> {
    let mut settings = BTreeMap::<String, NodesByValue>::new();
    for (node, facts) in nodes {
        for (section, values) in CONFIG_SECTIONS.read_all(facts) {
            for (name, value) in values {
                let nodes_by_value = settings.entry(format!("{section}.{name}")).or_default();
                nodes_by_value.entry(value.clone()).or_default().push(*node);
            }
        }
    }

    settings.retain(|_, values| values.len() > 1);
    settings
}

/// Returns the mode that one of `nodes` has published for `vip`.
///
/// The result is `None` for VRRP, which is the default and is not published.
pub fn published_mode<'a>(
    mut nodes: impl Iterator<Item = &'a Facts>,
    vip: &str,
) -> Option<VipMode> {
    let section = format!("vip.{vip}");
    nodes.find_map(|facts| {
        let mode = CONFIG_SECTIONS.read(facts, &section)?.get("mode")?;
        serde_json::from_value(mode.as_str().into()).ok()
    })
}

/// Publishes the values of `config`, and deletes the sections that only `previous` had.
pub fn publish_config(gossip: &Gossip, config: &Config, previous: Option<&Config>) {
    let sections = encode_config(config);
    let previous = previous.map(encode_config).unwrap_or_default();

    for section in previous.keys() {
        if !sections.contains_key(section) {
            CONFIG_SECTIONS.remove(gossip, section);
        }
    }

    for (section, settings) in &sections {
        CONFIG_SECTIONS.publish(gossip, section, settings);
    }
}

/// Publishes the digests of the running `cluster.toml`.
///
/// This parses the text again, which can take a while.
pub fn publish_digests(gossip: &Gossip, config: &Config) {
    match config.cluster_text() {
        Some(text) => CONFIG_DIGESTS.publish(gossip, &setting_digests(text, MAX_DIGESTS)),
        None => CONFIG_DIGESTS.remove(gossip),
    }
}

/// Returns the settings that a failover depends on, by section.
///
/// Each section becomes one fact, because the cost of a gossip round grows with their number.
fn encode_config(config: &Config) -> BTreeMap<String, Settings> {
    let mut sections = BTreeMap::new();
    for (name, instance) in &config.instances {
        sections.insert(format!("vip.{name}"), encode_instance(instance));
    }

    let lease = Settings::from([("ttl".to_owned(), encode_duration(config.lease.ttl))]);
    sections.insert("lease".to_owned(), lease);
    sections
}

/// Returns the published settings of one `[vip.NAME]` section.
fn encode_instance(instance: &InstanceConfig) -> Settings {
    let mut settings = Settings::new();
    let mut set = |name: &str, value: String| {
        settings.insert(name.to_owned(), value);
    };

    set("vrid", instance.vrid.to_string());
    set("version", instance.version.number().to_string());
    set("advertisement_interval", encode_duration(instance.interval));
    set("addresses", encode_addresses(&instance.addresses));

    if !instance.uses_vrrp() {
        set("mode", instance.mode.to_string());
    }
    if let Some(group) = &instance.sync_group {
        set("sync", group.clone());
    }
    if !instance.excluded.is_empty() {
        set("excluded_addresses", encode_addresses(&instance.excluded));
    }

    settings
}

/// Lists `addresses`, or summarises them if there are more than [`MAX_LISTED_ADDRESSES`].
fn encode_addresses(addresses: &[VipEntry]) -> String {
    let words: Vec<_> = addresses
        .iter()
        .map(|entry| entry.net.to_string())
        .collect();
    let text = words.join(" ");
    if addresses.len() <= MAX_LISTED_ADDRESSES {
        return text;
    }

    let digest = digest_of(&text).abbreviated();
    format!("{} addresses (digest {digest})", addresses.len())
}

/// Formats `duration` in seconds, or in milliseconds if it is shorter than a second.
///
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

    const LB1: NodeId = NodeId(1);
    const LB2: NodeId = NodeId(2);
    const LB3: NodeId = NodeId(3);

    fn node(entries: &[(&str, &str)]) -> Arc<Facts> {
        let facts = entries
            .iter()
            .map(|&(key, json)| (key.to_owned(), json.into()));
        Arc::new(facts.collect())
    }

    #[test]
    fn setting_that_only_one_node_publishes_is_no_drift() {
        let lease = ("config/lease", r#"{"ttl":"1s"}"#);
        let vip = ("config/vip.web", r#"{"vrid":"1"}"#);
        let digests = ("config-digests", r#"{"vip.web.vrid":"aa"}"#);
        let nodes = BTreeMap::from([(LB1, node(&[lease, vip, digests])), (LB2, node(&[lease]))]);

        let drift = Drift::find(&nodes);
        assert!(drift.values.is_empty());
        assert!(drift.file_settings.is_empty());
    }

    #[test]
    fn setting_with_known_values_is_reported_once() {
        let director =
            |vrid, digests| node(&[("config/vip.web", vrid), ("config-digests", digests)]);
        let usual = director(r#"{"vrid":"1"}"#, r#"{"vip.web.vrid":"aa"}"#);
        let edited = director(
            r#"{"vrid":"2"}"#,
            r#"{"vip.web.vrid":"bb","vip.web.track":"cc"}"#,
        );
        let nodes = BTreeMap::from([(LB1, usual.clone()), (LB2, edited), (LB3, usual)]);

        let drift = Drift::find(&nodes);
        assert_eq!(drift.values.len(), 1);
        assert_eq!(drift.values["vip.web.vrid"]["1"], [LB1, LB3]);
        assert_eq!(drift.values["vip.web.vrid"]["2"], [LB2]);
        assert!(drift.file_settings.iter().eq(["vip.web.track"]));
        assert_eq!(drift.file_groups, [vec![LB1, LB3], vec![LB2]]);
    }

    #[test]
    fn other_profile_is_reported_only_as_its_duration() {
        let director = |ttl, digests| node(&[("config/lease", ttl), ("config-digests", digests)]);
        let edited = director(r#"{"ttl":"3s"}"#, r#"{"lease.profile":"aa"}"#);
        let nodes = BTreeMap::from([(LB1, director(r#"{"ttl":"1s"}"#, "{}")), (LB2, edited)]);

        let drift = Drift::find(&nodes);
        assert!(drift.values.keys().eq(["lease.ttl"]));
        assert!(drift.file_settings.is_empty());
    }

    #[test]
    fn mode_is_read_from_any_node() {
        let routed = node(&[("config/vip.web", r#"{"mode":"routed"}"#)]);
        let nodes = BTreeMap::from([(LB1, node(&[])), (LB2, routed)]);

        assert_eq!(
            published_mode(nodes.values().map(Arc::as_ref), "web"),
            Some(VipMode::Routed)
        );
        assert_eq!(published_mode(nodes.values().map(Arc::as_ref), "db"), None);
    }

    #[test]
    fn gossiped_durations_match_golden_values() {
        let encoded = [10_500, 200_000, 1_000_000, 1_140_000]
            .map(Duration::from_micros)
            .map(encode_duration);
        assert_eq!(encoded, ["10.5ms", "200ms", "1s", "1.14s"]);
    }
}
