//! The intended differences from keepalived, which `deploy/docs/reference/keepalived.md` lists.
//!
//! A difference is excused only if hamesh warns about it. A warning excuses one missing line, or
//! one kind of value in one script or service.

use super::from_hamesh::service_subject;
use anyhow::Result;
use hamesh_config::{Config, Diagnostic};
use regex::Regex;
use std::collections::{BTreeMap, BTreeSet};

/// Parts of warnings after which a line has another value, with a regular expression for the value.
/// Its first group is the text before the value. Both programs must have the rest of the line.
const CHANGED_VALUES: &[(&str, &str)] = &[
    (
        "must be a plain number",
        r"(: check .*) interval \S+ timeout \S+",
    ),
    (
        "is not a valid HTTP path",
        r"(: check \w+_GET \S+) .* status",
    ),
    (
        "only the `host` blocks are checked",
        r"(: check SMTP_CHECK .*) timeout \S+",
    ),
    (
        "keepalived 2.2.7 rounds",
        r"(: track script .*) interval \S+ timeout \S+",
    ),
    (
        "`weight` is out of range",
        r"(: track script .*) weight \S+",
    ),
    ("real servers, which is 0", r"(: quorum) .*"),
    (
        "hamesh runs this check with bash",
        r"(: track script) .*/dev/(?:tcp|udp)/.*\]",
    ),
];

/// Parts of warnings after which hamesh lacks a line, with a regular expression for that line. `IP`
/// stands for the address that the warning quotes.
const DROPPED_LINES: &[(&str, &str)] = &[
    (
        "is in two instances",
        "^instance .*: (excluded )?address IP/",
    ),
    ("is also in `static_ipaddress`", "^static: address IP/"),
    ("is a VIP of this instance; advertisements", ": source IP$"),
    ("is a VIP of this instance; the peer", ": peer IP$"),
    // keepalived also runs the enclosing check.
    ("only the `host` blocks are checked", ": check SMTP_CHECK "),
];

/// The differences that the warnings about one file explain.
#[derive(Default)]
pub struct DocumentedDifferences {
    changed_values: Vec<ChangedValue>,
    dropped_lines: Vec<Regex>,
    /// The name of the service behind each subject. A `virtual_server_group` has several subjects.
    services: BTreeMap<String, String>,
}

/// An entry of [`CHANGED_VALUES`] about which hamesh has warned.
struct ChangedValue {
    pattern: Regex,
    warnings: usize,
    /// The objects in which the value differs. Each needs a warning of its own.
    objects: BTreeSet<String>,
}

impl DocumentedDifferences {
    pub fn new(config: &Config) -> Result<Self> {
        let mut differences = Self::default();
        for (name, service) in &config.services {
            for key in &service.listen {
                differences
                    .services
                    .insert(service_subject(*key), name.clone());
            }
        }

        for (text, value) in CHANGED_VALUES {
            let matching = config
                .warnings
                .iter()
                .filter(|it| it.summary().contains(text));
            let warnings = matching.count();
            if warnings > 0 {
                differences.changed_values.push(ChangedValue {
                    pattern: Regex::new(value)?,
                    warnings,
                    objects: BTreeSet::new(),
                });
            }
        }

        for Diagnostic { message, .. } in &config.warnings {
            let address = message.split('`').nth(1).unwrap_or_default();
            for (text, line) in DROPPED_LINES {
                if message.contains(text) {
                    let line = line.replace("IP", &regex::escape(address));
                    differences.dropped_lines.push(Regex::new(&line)?);
                }
            }
        }

        Ok(differences)
    }

    /// Assigns a warning to a `line` that only keepalived has. Returns `false` if none is left.
    pub fn assign_warning_to_dropped(&mut self, line: &str) -> bool {
        let Some(index) = self.dropped_lines.iter().position(|it| it.is_match(line)) else {
            return false;
        };

        self.dropped_lines.remove(index);
        true
    }

    /// Whether two lines are equal, except for the values about which hamesh has warned.
    pub fn are_counterparts(&self, keepalived: &str, hamesh: &str) -> bool {
        self.remove_values(keepalived, None) == self.remove_values(hamesh, None)
    }

    /// Assigns a warning to each value in which two counterparts differ. Returns `false` if other
    /// objects have used up the warnings.
    pub fn assign_warnings(&mut self, keepalived: &str, hamesh: &str) -> bool {
        let mut is_explained = true;
        for index in 0..self.changed_values.len() {
            let kept = Some(index);
            if self.remove_values(keepalived, kept) == self.remove_values(hamesh, kept) {
                continue;
            }

            let object = self.find_object(keepalived);
            let value = &mut self.changed_values[index];
            value.objects.insert(object);
            is_explained &= value.objects.len() <= value.warnings;
        }
        is_explained
    }

    /// Returns `line` without the changed values, except the one with the index `kept`.
    fn remove_values(&self, line: &str, kept: Option<usize>) -> String {
        let mut rest = line.to_owned();
        for (index, value) in self.changed_values.iter().enumerate() {
            if Some(index) != kept {
                rest = value.pattern.replace(&rest, "$1").into_owned();
            }
        }
        rest
    }

    /// Returns the script or the service that `line` describes. One setting can affect several
    /// lines: instances share scripts, and checks inherit from their service.
    fn find_object(&self, line: &str) -> String {
        if let Some((_, script)) = line.split_once(": track script ") {
            return text_before(script, " interval ").to_owned();
        }

        let subject = text_before(line, ", server ");
        let service = self.services.get(subject).map_or(subject, String::as_str);
        service.to_owned()
    }
}

fn text_before<'a>(text: &'a str, separator: &str) -> &'a str {
    text.split_once(separator).map_or(text, |(start, _)| start)
}
