//! Compares every type that passes between versions with the files in `tests/formats/golden`.

mod sampler;

use crate::daemon::backup::Backup;
use crate::daemon::format_check;
use crate::daemon::restart::RESTARTED_VARIABLE;
use hamesh_admin::rollout;
use hamesh_admin::status::report::Status;
use hamesh_fencing::message::Message;
use hamesh_fencing::record::LeaseRecord;
use hamesh_mesh::join::{JoinRequest, JoinResponse, JoinToken, secret};
use hamesh_mesh::transport::{Hello, handshake};
use hamesh_node::cluster::facts::{self, KindVisitor};
use hamesh_node::cluster::history;
use hamesh_node::cluster::power_fencing::record::StoredRecord;
use hamesh_node::cluster::rpc;
use hamesh_raft::{RaftRequest, RaftResponse};
use hamesh_state::LogFault;
use hamesh_state::codec::{FIRST_LEVEL, Format, HANDSHAKE, LEVELS, LOG, RECORD, WIRE};
use hamesh_state::command::{ClusterId, InvitationId, Role, to_hex};
use hamesh_state::entry::{LogEntry, Snapshot, Vote};
use hamesh_testing::golden;
use hamesh_vrrp::address_lists::AddressLists;
use sampler::samples;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

const ADVICE: &str = "see tests/formats/README.md";

/// The text of a golden file, and the text that this build produces for it.
struct Comparison {
    name: String,
    expected: String,
    actual: String,
}

impl Comparison {
    fn assert_equal(&self) {
        let name = &self.name;
        let lines = self.expected.split('\n').zip(self.actual.split('\n'));
        for (number, (expected, actual)) in (1..).zip(lines) {
            assert_eq!(
                actual, expected,
                "{name} differs in line {number}; {ADVICE}"
            );
        }

        assert_eq!(
            self.actual.len(),
            self.expected.len(),
            "{name} differs at its end; {ADVICE}"
        );
    }
}

/// Compares each version of `format` with its file. `sections` produce the text of one type each.
fn assert_format(format: Format, sections: &[(&str, Section)]) {
    // All files are written before the first failure.
    let mut comparisons = Vec::new();
    for &version in format.versions {
        let mut actual = String::new();
        for (title, section) in sections {
            actual += &format!("# {title}\n{}", section(format, version));
        }

        let name = format!("{}-{version}.txt", format.name.replace(' ', "-"));
        let expected = golden::read_text(&name, &actual);
        comparisons.push(Comparison {
            name,
            expected,
            actual,
        });
    }

    for comparison in comparisons {
        comparison.assert_equal();
    }
}

type Section = fn(Format, u8) -> String;

/// Lists the layout and the bytes of each sample, and checks that the bytes are read back.
fn section<T: Serialize + DeserializeOwned>(format: Format, version: u8) -> String {
    let mut text = String::new();
    for (layout, value) in samples::<T>(version) {
        let bytes = format.encode(version, &value);
        let decoded: T = format
            .decode(&bytes, bytes.len())
            .unwrap_or_else(|error| panic!("{layout}: {error}"));
        assert_eq!(
            format.encode(LEVELS.newest, &decoded),
            format.encode(LEVELS.newest, &value),
            "{layout}"
        );

        text += &format!("{layout}\n    {}\n", to_hex(&bytes));
    }
    text
}

#[test]
fn wire_format_matches_golden_files() {
    assert_format(
        WIRE,
        &[
            ("lease datagram", section::<Message>),
            ("Raft request", section::<RaftRequest>),
            ("Raft response", section::<RaftResponse>),
            ("cluster request", section::<rpc::Request>),
            ("cluster response", section::<rpc::Response>),
        ],
    );
}

#[test]
fn log_format_matches_golden_files() {
    assert_format(
        LOG,
        &[
            ("entry", section::<LogEntry>),
            ("vote", section::<Vote>),
            ("snapshot", section::<Snapshot>),
            ("fault", section::<Option<LogFault>>),
        ],
    );
}

#[test]
fn lease_record_format_matches_golden_files() {
    assert_format(
        RECORD,
        &[
            ("lease record", section::<LeaseRecord>),
            ("address lists", section::<BTreeMap<String, AddressLists>>),
        ],
    );
}

#[test]
fn handshake_format_matches_golden_file() {
    assert_format(
        HANDSHAKE,
        &[
            ("hello", section::<Hello>),
            ("response", section::<handshake::Response>),
            ("join request", section::<JoinRequest>),
            ("join response", section::<JoinResponse>),
            ("join token", token_section),
            ("secret request", section::<secret::Request>),
            ("secret response", section::<secret::Response>),
        ],
    );
}

fn token_section(_: Format, _: u8) -> String {
    let token = JoinToken {
        role: Role::Director,
        addresses: vec![([10, 0, 0, 1], 7112).into()],
        director_keys: vec![[1; 32]],
        cluster: ClusterId(2),
        invitation: InvitationId(3),
        secret: [4; 32],
        config_hash: Some([5; 32]),
        lease_ttl: Some(Duration::from_secs(6)),
    };
    token.encode() + "\n"
}

#[test]
fn json_of_golden_files_is_still_read() {
    let mut files = JsonFiles::default();
    files.check::<history::Message>("history");
    files.check::<rollout::Store>("revisions");
    files.check::<StoredRecord>("power-fencing");
    files.check::<Backup>("backup");
    // `hamesh upgrade` decodes the status of the daemon that it replaces.
    files.check::<Status>("status");
    facts::visit_kinds(&mut files);

    assert!(
        files.changed.is_empty(),
        "a JSON enum has changed, or a file is missing: {:?}; {ADVICE}",
        files.changed
    );
}

/// One version runs the other's binary with these. See tests/formats/README.md.
#[test]
fn restart_in_place_has_the_released_interface() {
    assert_eq!(RESTARTED_VARIABLE, "HAMESH_RESTARTED_IN_PLACE");
    assert_eq!(format_check::VARIABLE, "HAMESH_FORMAT_VERSION");
    assert_eq!(format_check::REFUSAL_EXIT_CODE, 7);
}

/// Requires that each line of the `golden` file is read, and is written again with all its fields.
fn assert_still_read<T: Serialize + DeserializeOwned>(name: &str, golden: &str) {
    for line in golden.lines() {
        let value: T =
            serde_json::from_str(line).unwrap_or_else(|error| panic!("{name}: {error}; {ADVICE}"));
        let new = serde_json::to_value(value).unwrap();
        let old: Value = serde_json::from_str(line).unwrap();
        assert!(extends(&new, &old), "{name}: {old} became {new}; {ADVICE}");
    }
}

/// Compares types with their `.jsonl` files.
#[derive(Default)]
struct JsonFiles {
    /// The files that do not have one line per sample.
    changed: Vec<String>,
}

impl JsonFiles {
    /// JSON has no versions. Fields may be added, but the golden values must stay readable and must
    /// be written again.
    fn check<T: Serialize + DeserializeOwned>(&mut self, name: &str) {
        let name = format!("{name}.jsonl");
        let actual: String = samples::<T>(FIRST_LEVEL)
            .into_iter()
            .map(|(_, value)| serde_json::to_string(&value).unwrap() + "\n")
            .collect();
        let golden = golden::read_text(&name, &actual);

        assert_still_read::<T>(&name, &golden);

        // Older builds reject a new variant, which has a sample of its own.
        if golden.lines().count() != actual.lines().count() {
            self.changed.push(name);
        }
    }
}

impl KindVisitor for JsonFiles {
    fn visit<T: Serialize + DeserializeOwned>(&mut self, key: &'static str) {
        self.check::<T>(&format!("gossip-{}", key.trim_end_matches('/')));
    }
}

/// Whether `new` equals `old` except for additional fields.
fn extends(new: &Value, old: &Value) -> bool {
    match (new, old) {
        (Value::Object(new), Value::Object(old)) => old
            .iter()
            .all(|(key, old)| new.get(key).is_some_and(|new| extends(new, old))),
        (Value::Array(new), Value::Array(old)) => {
            new.len() == old.len() && new.iter().zip(old).all(|(new, old)| extends(new, old))
        }
        _ => new == old,
    }
}
