//! Checks that the reader, the JSON Schemas in `deploy/schema/` and the manual agree on every key.

use super::reader::READ_TABLES;
use super::{parse_cluster, parse_node};
use crate::diagnostic::{Diagnostic, ParseContext};
use crate::source::{MemoryFiles, SourceFile};
use regex::Regex;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;

const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy");

/// The keys, by the end of their dotted names, that are read only beside another key.
const PREREQUISITES: [(&str, &str); 12] = [
    ("quorum_loss", "mode = 'anycast'"),
    ("withdrawal_delay", "mode = 'routed'"),
    ("authentication.window", "hmac_files = {}"),
    ("track[0].down_delay", "process = 'name'"),
    ("track[0].up_delay", "process = 'name'"),
    ("authentication.mode", "hmac_files = {}"),
    ("active_key", "hmac_files = {}"),
    ("track[0].weight", "file = 'file'"),
    ("arguments", "process = 'name'"),
    ("min_count", "process = 'name'"),
    ("max_count", "process = 'name'"),
    ("parameters", "ocf = 'agent'"),
];

#[derive(Clone, Copy, Debug)]
enum FileKind {
    Node,
    Cluster,
}

impl FileKind {
    fn schema(self) -> Value {
        let name = match self {
            Self::Node => "hamesh",
            Self::Cluster => "cluster",
        };

        let text = fs::read_to_string(format!("{DEPLOY}/schema/{name}.schema.json")).unwrap();
        serde_json::from_str(&text).unwrap()
    }
}

/// A position at which a schema allows a value.
#[derive(Clone)]
struct Place {
    file: FileKind,
    /// The dotted name in diagnostics, such as `vip.1.track[0].weight`.
    name: String,
    /// A document with `VALUE` at this position.
    document: String,
    schema: Value,
    /// Whether the name ends in a fixed key, and `schema` is the one that describes it.
    is_key: bool,
}

impl Place {
    /// Returns every place in both schemas. One with alternatives appears once for each.
    fn all() -> Vec<Self> {
        let mut places = Vec::new();
        for file in [FileKind::Node, FileKind::Cluster] {
            let root = file.schema();

            let mut pending = Vec::new();
            for (key, schema) in root["properties"].as_object().unwrap() {
                pending.push(Self {
                    file,
                    name: key.clone(),
                    document: format!("{key} = VALUE"),
                    schema: schema.clone(),
                    is_key: true,
                });
            }

            while let Some(place) = pending.pop() {
                pending.extend(place.children(&root));
                places.push(place);
            }
        }

        places
    }

    fn children(&self, root: &Value) -> Vec<Self> {
        let schema = &self.schema;
        let mut children = Vec::new();

        if let Some(reference) = schema["$ref"].as_str() {
            children.push(self.child("", "VALUE", root.pointer(&reference[1..]).unwrap()));
        }
        for keyword in ["allOf", "anyOf"] {
            for alternative in schema[keyword].as_array().into_iter().flatten() {
                children.push(self.child("", "VALUE", alternative));
            }
        }
        if let Some(item) = schema.get("items") {
            children.push(self.child("[0]", "[VALUE]", item));
        }
        if schema["additionalProperties"].is_object() {
            children.push(self.child(".1", "{ 1 = VALUE }", &schema["additionalProperties"]));
        }
        for (key, schema) in schema["properties"].as_object().into_iter().flatten() {
            children.push(self.key(key, schema));
        }

        children
    }

    fn child(&self, name_suffix: &str, value: &str, schema: &Value) -> Self {
        Self {
            file: self.file,
            name: format!("{}{name_suffix}", self.name),
            document: self.document.replace("VALUE", value),
            schema: schema.clone(),
            is_key: false,
        }
    }

    fn key(&self, key: &str, schema: &Value) -> Self {
        let name = format!("{}.{key}", self.name);
        let table = match PREREQUISITES.iter().find(|(end, _)| name.ends_with(end)) {
            Some((_, prerequisite)) => format!("{{ {key} = VALUE, {prerequisite} }}"),
            None => format!("{{ {key} = VALUE }}"),
        };

        Self {
            is_key: true,
            ..self.child(&format!(".{key}"), &table, schema)
        }
    }

    /// Reads a document with `value` at this place. Returns the complaint about that value.
    fn read(&self, value: &str) -> Option<Diagnostic> {
        let text = self.document.replace("VALUE", value);
        let file = Arc::new(SourceFile::decode(Path::new("test.toml"), text.as_bytes()));
        let cx = ParseContext::new(MemoryFiles::default());
        match self.file {
            FileKind::Node => drop(parse_node(&file, &cx)),
            FileKind::Cluster => drop(parse_cluster(&file, &cx)),
        }

        let subject = format!("`{}` ", self.name);
        let mut diagnostics = cx.diagnostics().into_iter();
        diagnostics.find(|diagnostic| diagnostic.message.starts_with(&subject))
    }

    /// Returns the strings of `enum`.
    fn choices(&self) -> BTreeSet<&str> {
        let choices = self.schema["enum"].as_array().into_iter().flatten();
        choices.filter_map(Value::as_str).collect()
    }
}

#[test]
fn schemas_have_exactly_the_keys_of_the_reader() {
    let mut schema_keys = BTreeSet::new();
    for place in Place::all() {
        // Reading a table records all its keys, including those that the schema lacks.
        place.read("{}");
        place.read("[{}]");

        if place.schema.get("properties").is_some() {
            assert_eq!(
                place.schema["additionalProperties"], false,
                "{}",
                place.name
            );
        }
        if place.is_key {
            schema_keys.insert(place.name);
        }
    }

    let mut reader_keys = BTreeSet::new();
    for (table, keys) in READ_TABLES.take() {
        for key in keys {
            reader_keys.insert(format!("{table}.{key}").trim_start_matches('.').to_owned());
        }
    }

    let different: Vec<_> = reader_keys.symmetric_difference(&schema_keys).collect();
    assert!(
        different.is_empty(),
        "only in the reader or only in a schema: {different:#?}"
    );
}

#[test]
fn schemas_have_the_types_ranges_and_choices_of_the_reader() {
    let choices = Regex::new(r#"one of "(.*)""#).unwrap();
    for place in Place::all() {
        let Place { name, schema, .. } = &place;

        if let Some(minimum) = schema.get("minimum") {
            let complaint = place.read(&i64::MAX.to_string());
            let expected = format!(
                "`{name}` must be between {minimum} and {}",
                schema["maximum"]
            );
            assert_eq!(complaint.map(|error| error.message), Some(expected));
            continue;
        }

        let types = schema["type"].to_string();
        for (kind, value) in [("string", "'?'"), ("boolean", "true"), ("object", "{}")] {
            if !types.contains(kind) {
                continue;
            }

            let complaint = place.read(value).map(|error| error.to_string());
            let complaint = complaint.unwrap_or_default();
            assert!(!complaint.contains("` must be "), "{complaint}");

            let listed = choices.captures(&complaint);
            let accepted = listed.iter().flat_map(|list| list[1].split("\", \""));
            assert_eq!(accepted.collect::<BTreeSet<_>>(), place.choices(), "{name}");
        }
    }
}

#[test]
fn schemas_require_a_duration_wherever_the_reader_does() {
    let mut different = Vec::new();
    for place in Place::all() {
        if !place.schema["type"].to_string().contains("string") {
            continue;
        }

        let complaint = place.read("'5 x'").map(|error| error.message);
        let is_duration = complaint.is_some_and(|text| text.contains("is not a duration"));
        let has_pattern = place.schema["allOf"][0]["$ref"] == "#/definitions/duration";
        if has_pattern != is_duration {
            different.push(place.name);
        }
    }

    assert!(different.is_empty(), "{different:#?}");
}

#[test]
fn pattern_of_durations_agrees_with_the_reader() {
    for file in [FileKind::Node, FileKind::Cluster] {
        let pattern = &file.schema()["definitions"]["duration"]["pattern"];
        let pattern = Regex::new(pattern.as_str().unwrap()).unwrap();

        for text in [
            "0", "200ms", "1.5s", "1h 30min", "2 days", "", "5", "5 x", "s", "-1s",
        ] {
            let is_valid = crate::parse_duration(text).is_ok();
            assert_eq!(pattern.is_match(text), is_valid, "{file:?}: {text}");
        }
    }
}

/// The manual's text about one key: a section named after it, or a list item that starts with it.
#[derive(Debug)]
struct ManualEntry {
    key: String,
    /// One line, without the targets of links.
    text: String,
    default: Option<Value>,
}

impl ManualEntry {
    fn all() -> Vec<Self> {
        let overview = format!("{DEPLOY}/docs/reference/configuration.md");
        let mut manual = fs::read_to_string(overview).unwrap();
        for page in fs::read_dir(format!("{DEPLOY}/docs/reference/configuration")).unwrap() {
            manual += &fs::read_to_string(page.unwrap().path()).unwrap();
        }

        let link = Regex::new(r"\[((?:`[^`]*`|[^\[\]`])*)\]\([^)]+\)").unwrap();
        let manual = link.replace_all(&manual, "$1");

        // The key of `[vip.NAME]` is `vip`, and that of `gue.port` is `port`.
        let key = r"`\[?(?:\w+\.)*?([a-z0-9_]+)(?:\.[A-Z]+)?\]?`";
        let start = Regex::new(&format!(r"(?m)^#+ {key}$|^- {key}(?:\s\(|:)|^#+ ")).unwrap();
        let default = Regex::new("[Dd]efault:? `([^`]+)`").unwrap();

        let mut entries = Vec::new();
        for (start, text) in start
            .captures_iter(&manual)
            .zip(start.split(&manual).skip(1))
        {
            let Some(key) = start.get(1).or(start.get(2)) else {
                continue;
            };

            let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
            // A default that names another key is not JSON, and has no equivalent in a schema.
            let default = default
                .captures(&text)
                .and_then(|found| found[1].parse().ok());
            entries.push(Self {
                key: key.as_str().to_owned(),
                text,
                default,
            });
        }

        entries
    }

    /// Whether the entry has the key, description, default and choices of `place`.
    fn describes(&self, place: &Place) -> bool {
        let description = place.schema["description"].as_str();
        place.name.rsplit('.').next() == Some(&self.key)
            && description.is_some_and(|description| self.text.contains(description))
            && self.default.as_ref() == place.schema.get("default")
            && place
                .choices()
                .iter()
                .all(|choice| self.text.contains(choice))
    }
}

#[test]
fn manual_has_exactly_the_keys_descriptions_and_defaults_of_the_schemas() {
    let entries = ManualEntry::all();
    let mut keys = Place::all();
    keys.retain(|place| place.is_key);

    for key in &keys {
        let is_described = entries.iter().any(|entry| entry.describes(key));
        assert!(
            is_described,
            "the manual lacks or contradicts {}: {}",
            key.name, key.schema
        );
    }

    for entry in &entries {
        let is_in_schema = keys.iter().any(|key| entry.describes(key));
        assert!(is_in_schema, "no schema has {entry:?}");
    }
}
