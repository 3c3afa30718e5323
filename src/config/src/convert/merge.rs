//! Merges the conversions of several directors into one `cluster.toml`.
//!
//! Priorities, sources and static entries are written per node, and so only need to be collected.
//! Unicast peers are united. Any other setting must be equal wherever it appears.

use super::document::{Document, comment_line, read_changes, render_changes};
use super::table::{self, ToToml};
use std::collections::{BTreeMap, BTreeSet};
use toml::{Table, Value};

/// The sections that have no name, as in `[ipvs]`.
const UNNAMED_SECTIONS: [&str; 3] = ["lease", "notify", "ipvs"];

/// The result of [`merge`].
#[derive(Debug)]
pub struct Merged {
    /// A `cluster.toml` for all the directors.
    pub text: String,
    /// Describes each setting in which they differ. `text` has the first value.
    pub differences: Vec<String>,
}

/// The value of one setting on each director that runs its section, by node name.
type Variants<'a> = BTreeMap<&'a str, Option<&'a Value>>;

/// Merges the results of `convert_loaded` that the directors have sent, by node name.
///
/// # Errors
/// One of the texts is not TOML.
pub fn merge(texts: &BTreeMap<String, String>) -> Result<Merged, toml::de::Error> {
    let mut files = BTreeMap::new();
    let mut changes = BTreeSet::new();
    for (node, text) in texts {
        files.insert(node.as_str(), Value::Table(text.parse()?));
        changes.extend(read_changes(text));
    }

    let roots = files.iter().map(|(node, file)| (*node, Some(file)));
    let mut differences = Vec::new();
    let merged = merge_tables(&[], &roots.collect(), &mut differences);

    let nodes: Vec<_> = files.keys().copied().collect();
    let mut text = comment_line(&format!(
        "Merged from keepalived.conf on {}.",
        nodes.join(", ")
    ));
    for difference in &differences {
        text += &comment_line(&format!("CHECK: {difference}"));
    }

    let document = to_document(&merged);
    text += &render_changes(changes);
    text += document.script_notice();
    text += &document.to_string();

    Ok(Merged { text, differences })
}

/// Merges the tables at `path`, key by key.
fn merge_tables(path: &[&str], tables: &Variants<'_>, differences: &mut Vec<String>) -> Table {
    let present = tables
        .values()
        .flatten()
        .filter_map(|value| value.as_table());
    let keys: BTreeSet<_> = present.flat_map(Table::keys).collect();

    let mut merged = Table::new();
    for key in keys {
        let mut variants = Variants::new();
        for (node, table) in tables {
            variants.insert(node, table.and_then(|table| table.get(key)));
        }

        let path = [path, &[key.as_str()]].concat();
        if is_per_node(&path) {
            variants.retain(|_, value| value.is_some());
        }
        if let Some(value) = merge_values(&path, &variants, differences) {
            merged.insert(key.clone(), value);
        }
    }

    merged
}

/// Whether the entry at `path` has no effect on the directors whose files lack it.
fn is_per_node(path: &[&str]) -> bool {
    matches!(
        path,
        ["vip" | "sync" | "track_script" | "static"]
            | ["vip" | "sync" | "track_script" | "static", _]
            | ["vip" | "bfd", _, "priority" | "source", ..]
    )
}

/// Returns the value for all directors, or `None` to leave the setting at its default.
fn merge_values(
    path: &[&str],
    variants: &Variants<'_>,
    differences: &mut Vec<String>,
) -> Option<Value> {
    let first = variants.values().find_map(|value| *value)?;
    if variants.values().all(|value| *value == Some(first)) {
        return Some(first.clone());
    }

    let is_everywhere = variants.values().all(Option::is_some);
    match path {
        // These default to the name of the node.
        ["notify", "mail", "name" | "helo"] => None,
        ["vip", _, "unicast", "peers"] => Some(unite_peers(variants)),
        _ if is_everywhere && first.is_table() => {
            Some(merge_tables(path, variants, differences).into())
        }
        _ => {
            differences.push(describe_difference(path, variants));
            Some(first.clone())
        }
    }
}

/// Lists each peer once. A director skips its own address.
fn unite_peers(variants: &Variants<'_>) -> Value {
    let lists = variants
        .values()
        .flatten()
        .filter_map(|list| list.as_array());

    let mut peers = BTreeMap::new();
    for peer in lists.flatten() {
        let address = peer.get("address").unwrap_or(peer).as_str();
        peers.entry(address).or_insert(peer.clone());
    }

    Value::Array(peers.into_values().collect())
}

fn describe_difference(path: &[&str], variants: &Variants<'_>) -> String {
    let values = variants.iter().map(|(node, value)| match value {
        Some(Value::Table(_)) => format!("set on {node}"),
        Some(value) => format!("{} on {node}", value.to_string().replace('\n', " ")),
        None => format!("not set on {node}"),
    });

    format!(
        "{} is {}",
        path.join("."),
        values.collect::<Vec<_>>().join(", ")
    )
}

fn to_document(file: &Table) -> Document {
    let mut document = Document::default();
    for (kind, entries) in file {
        if UNNAMED_SECTIONS.contains(&kind.as_str()) {
            document.add(kind, to_section(entries));
            continue;
        }

        for (name, section) in entries.as_table().into_iter().flatten() {
            document.add_named(kind, name, to_section(section));
        }
    }

    document
}

/// A list of several tables has one on each line.
fn to_section(section: &Value) -> table::Table {
    let mut table = table::Table::default();
    for (key, value) in section.as_table().into_iter().flatten() {
        table = match value.as_array() {
            Some(rows) if rows.len() > 1 && rows.iter().all(Value::is_table) => {
                table.rows(key, rows.iter())
            }
            Some(_) | None => table.set(key, value),
        };
    }

    table
}

impl ToToml for Value {
    fn to_toml(&self) -> Option<toml_edit::Value> {
        match self {
            Self::String(text) => Some(text.into()),
            Self::Integer(number) => Some((*number).into()),
            Self::Float(number) => Some((*number).into()),
            Self::Boolean(flag) => Some((*flag).into()),
            Self::Datetime(time) => Some((*time).into()),
            Self::Array(items) => items.to_toml(),
            Self::Table(entries) => {
                let entries = entries
                    .iter()
                    .filter_map(|(key, value)| Some((key, value.to_toml()?)));
                Some(entries.collect())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merge_pair(first: &str, second: &str) -> (Table, Vec<String>) {
        let texts = [("lb1", first), ("lb2", second)];
        let texts = texts.map(|(node, text)| (node.to_owned(), text.to_owned()));
        let merged = merge(&texts.into()).unwrap();
        (merged.text.parse().unwrap(), merged.differences)
    }

    #[test]
    fn per_node_settings_are_collected() {
        let (merged, differences) = merge_pair(
            "[vip.web]\nvrid = 1\npriority = { lb1 = 150 }\nsource = { lb1 = '10.0.0.1' }\n\
             unicast = { peers = [{ address = '10.0.0.2' }], ttl = 255 }\n\
             [static.lb1]\nroutes = ['a']\n[notify]\nmail = { name = 'lb1', to = 'root' }",
            "[vip.web]\nvrid = 1\npriority = { lb2 = 100 }\n\
             unicast = { peers = ['10.0.0.1', '10.0.0.3'], ttl = 255 }\n\
             [vip.db]\npriority = { lb2 = 50 }\n[notify]\nmail = { name = 'lb2', to = 'root' }",
        );

        let expected = "[vip.web]\nvrid = 1\npriority = { lb1 = 150, lb2 = 100 }\n\
            source = { lb1 = '10.0.0.1' }\n\
            unicast = { peers = ['10.0.0.1', { address = '10.0.0.2' }, '10.0.0.3'], ttl = 255 }\n\
            [vip.db]\npriority = { lb2 = 50 }\n\
            [static.lb1]\nroutes = ['a']\n[notify]\nmail = { to = 'root' }";
        assert_eq!(merged, expected.parse().unwrap());
        assert!(differences.is_empty(), "{differences:?}");
    }

    #[test]
    fn other_differences_are_reported() {
        let (merged, differences) = merge_pair(
            "[vip.web]\ninterface = 'eth0'\n[service.a]\nscheduler = 'rr'",
            "[vip.web]\ninterface = 'ens3'\nnopreempt = true\n[ipvs]\nflush_on_start = true",
        );

        assert_eq!(merged["vip"]["web"]["interface"].as_str(), Some("eth0"));
        assert_eq!(
            differences,
            [
                "ipvs is not set on lb1, set on lb2",
                "service is set on lb1, not set on lb2",
                "vip.web.interface is \"eth0\" on lb1, \"ens3\" on lb2",
                "vip.web.nopreempt is not set on lb1, true on lb2",
            ]
        );
    }
}
