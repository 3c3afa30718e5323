//! Reads `cluster.toml` as plain TOML, without validating it or selecting a node.

use crate::toml::limits::find_exceeded_limit;
use hamesh_model::digest::digest_of;
use std::collections::{BTreeMap, BTreeSet};
use toml::{Table, Value};

/// The number of parts in the longest dotted name, such as `vip.web.track`.
const MAX_DEPTH: usize = 3;

/// Returns a short digest of each setting by its dotted name. Comments, layout and the order of
/// keys have no effect.
///
/// If there are more than `limit` settings, whole sections are digested instead. The result is
/// empty if `text` is not valid TOML.
pub fn setting_digests(text: &str, limit: usize) -> BTreeMap<String, String> {
    let root = parse(text).unwrap_or_default();
    let mut settings: Vec<_> = root
        .iter()
        .map(|(name, value)| (name.clone(), value))
        .collect();

    // Descend one level at a time, for as long as the number of settings stays within the limit.
    for _ in 1..MAX_DEPTH {
        let expanded: Vec<_> = settings
            .iter()
            .flat_map(|(name, value)| expand(name, value))
            .collect();
        if expanded.len() > limit {
            break;
        }
        settings = expanded;
    }

    settings
        .into_iter()
        .map(|(name, value)| (name, digest_of(&value.to_string()).abbreviated()))
        .collect()
}

/// Returns `None` if `text` is invalid, or too large to parse.
fn parse(text: &str) -> Option<Table> {
    if find_exceeded_limit(text).is_some() {
        return None;
    }
    text.parse().ok()
}

/// Returns the entries of a table under their dotted names, and any other value unchanged.
fn expand<'a>(name: &str, value: &'a Value) -> Vec<(String, &'a Value)> {
    match value.as_table() {
        Some(table) => table
            .iter()
            .map(|(key, value)| (format!("{name}.{key}"), value))
            .collect(),
        None => vec![(name.to_owned(), value)],
    }
}

/// Whether `text` is valid TOML with a `[lease]` section.
pub fn has_lease_section(text: &str) -> bool {
    leases_differ(text, "")
}

/// Whether both texts are valid TOML, and differ in their `[lease]` sections.
pub fn leases_differ(old: &str, new: &str) -> bool {
    match (parse(old), parse(new)) {
        (Some(old), Some(new)) => old.get("lease") != new.get("lease"),
        _ => false,
    }
}

/// Returns the names of the `[vip.NAME]` sections.
pub fn vip_names(text: &str) -> BTreeSet<String> {
    let root = parse(text).unwrap_or_default();
    let Some(vips) = root.get("vip").and_then(Value::as_table) else {
        return BTreeSet::new();
    };

    vips.keys().cloned().collect()
}

/// Returns the node names in all `priority` tables, as pairs of VIP group and node.
pub fn priority_names(text: &str) -> Vec<(String, String)> {
    let root = parse(text).unwrap_or_default();
    let Some(vips) = root.get("vip").and_then(Value::as_table) else {
        return Vec::new();
    };

    let mut names = Vec::new();
    for (vip, section) in vips {
        if let Some(priorities) = section.get("priority").and_then(Value::as_table) {
            names.extend(priorities.keys().map(|node| (vip.clone(), node.clone())));
        }
    }

    names
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str =
        "[vip.web]\nvrid = 1\npriority = { lb1 = 200, lb2 = 100 }\n[vip.db]\npriority = 50\n";

    #[test]
    fn digests_depend_on_values_only() {
        let reordered = "[vip.db] # comment\npriority=50\n[vip.web]\npriority.lb2 = 100\npriority.lb1 = 200\nvrid = 1";
        assert_eq!(setting_digests(TEXT, 10), setting_digests(reordered, 10));
        let (old, new) = (
            setting_digests(TEXT, 10),
            setting_digests(&TEXT.replace("200", "201"), 10),
        );
        assert_eq!(
            old.keys()
                .filter(|name| old[*name] != new[*name])
                .collect::<Vec<_>>(),
            ["vip.web.priority"]
        );
    }

    #[test]
    fn many_settings_are_digested_by_section() {
        assert_eq!(
            setting_digests(TEXT, 2).into_keys().collect::<Vec<_>>(),
            ["vip.db", "vip.web"]
        );
        assert_eq!(
            setting_digests(TEXT, 1).into_keys().collect::<Vec<_>>(),
            ["vip"]
        );
    }

    #[test]
    fn shared_priority_names_no_node() {
        assert_eq!(
            priority_names(TEXT),
            [("web".into(), "lb1".into()), ("web".into(), "lb2".into())]
        );
    }
}
