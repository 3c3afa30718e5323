//! The intended differences from keepalived, which `deploy/docs/reference/keepalived.md` lists.
//!
//! A difference is excused only if hamesh warns about it, and only in the value or the address that
//! the warning is about.

use super::effect::Effect;
use anyhow::Result;
use hamesh_config::Diagnostic;
use regex::Regex;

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
        r"(: check SMTP_CHECK) .*",
    ),
    (
        "keepalived 2.2.7 rounds",
        r"(: track script .*) interval \S+ timeout \S+",
    ),
    (
        "`weight` is out of range",
        r"(: track script .*) weight \S+",
    ),
    (
        "hamesh runs this check with bash",
        r"(: track script) .*/dev/(?:tcp|udp)/.*\]",
    ),
];

/// Parts of warnings after which hamesh lacks a line, with a regular expression for that line. `IP`
/// stands for the address that the warning quotes.
const DROPPED_ADDRESSES: &[(&str, &str)] = &[
    (
        "is in two instances",
        "^instance .*: (excluded )?address IP/",
    ),
    ("is also in `static_ipaddress`", "^static: address IP/"),
    ("is a VIP of this instance; advertisements", ": source IP$"),
    ("is a VIP of this instance; the peer", ": peer IP$"),
];

/// The differences that the warnings about one file explain.
#[derive(Default)]
pub struct DocumentedDifferences {
    changed_values: Vec<Regex>,
    dropped_lines: Vec<Regex>,
}

impl DocumentedDifferences {
    pub fn new(warnings: &[Diagnostic]) -> Result<Self> {
        let mut differences = Self::default();
        for Diagnostic { message, .. } in warnings {
            for (warning, value) in CHANGED_VALUES {
                if message.contains(warning) {
                    differences.changed_values.push(Regex::new(value)?);
                }
            }

            let address = message.split('`').nth(1).unwrap_or_default();
            for (warning, line) in DROPPED_ADDRESSES {
                if message.contains(warning) {
                    let line = line.replace("IP", &regex::escape(address));
                    differences.dropped_lines.push(Regex::new(&line)?);
                }
            }
        }

        Ok(differences)
    }

    /// Whether hamesh may lack keepalived's `line`.
    pub fn is_dropped(&self, line: &str) -> bool {
        self.dropped_lines
            .iter()
            .any(|pattern| pattern.is_match(line))
    }

    /// Whether `other` has `line`, except for the values that may differ.
    pub fn has_counterpart(&self, line: &str, other: &Effect) -> bool {
        let rest = self.remove_values(line);
        other.lines().any(|other| self.remove_values(other) == rest)
    }

    fn remove_values(&self, line: &str) -> String {
        let mut rest = line.to_owned();
        for value in &self.changed_values {
            rest = value.replace(&rest, "$1").into_owned();
        }
        rest
    }
}
