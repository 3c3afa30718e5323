//! Holds the result of a conversion or a merge, and prints it.

use super::table::Table;
use derive_more::Display;
use hamesh_model::text::escape_controls;
use toml_edit::visit::{Visit, visit_table_like_kv};
use toml_edit::{DocumentMut, Item};

/// Starts each comment that describes a change of behaviour.
const CHANGE_PREFIX: &str = "# CHANGED: ";

/// Scripts run under different rules when they are defined in TOML (see `ScriptRules`).
const SCRIPT_DIFFERENCES: &str = "\
# Scripts follow stricter rules than in keepalived.conf:
# - the notify scripts of one VIP group, service or server run one after another;
# - a track script that cannot be run counts as failed;
# - root runs no script that another user can change.
";

/// The sections of a `cluster.toml`, in insertion order.
#[derive(Default, Display)]
pub(super) struct Document(DocumentMut);

impl Document {
    /// Adds the section `[kind]`, unless `table` is empty.
    pub fn add(&mut self, kind: &str, table: Table) {
        if let Some(section) = to_section(table) {
            self.0.insert(kind, section);
        }
    }

    /// Adds the section `[kind.name]`, unless `table` is empty.
    pub fn add_named(&mut self, kind: &str, name: &str, table: Table) {
        if let Some(section) = to_section(table)
            && let Item::Table(parent) = self.0.entry(kind).or_insert_with(toml_edit::table)
        {
            parent.set_implicit(true);
            parent.insert(name, section);
        }
    }

    /// Returns the comment on scripts, or nothing if no section has a script.
    pub fn script_notice(&self) -> &'static str {
        let mut search = ScriptSearch::default();
        search.visit_document(&self.0);

        if search.is_found {
            SCRIPT_DIFFERENCES
        } else {
            ""
        }
    }
}

fn to_section(Table(mut table): Table) -> Option<Item> {
    table.decor_mut().set_prefix("\n");
    (!table.is_empty()).then_some(Item::Table(table))
}

#[derive(Default)]
struct ScriptSearch {
    is_found: bool,
}

impl<'doc> Visit<'doc> for ScriptSearch {
    fn visit_table_like_kv(&mut self, key: &'doc str, item: &'doc Item) {
        self.is_found |= key == "command" && item.is_array();
        visit_table_like_kv(self, key, item);
    }
}

/// Returns a comment of one line. TOML allows no control character in it.
pub(super) fn comment_line(text: &str) -> String {
    format!("# {}\n", escape_controls(text))
}

/// Formats `changes` as the comment that [`read_changes`] reads.
pub(super) fn render_changes(changes: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let lines = changes
        .into_iter()
        .map(|change| format!("{CHANGE_PREFIX}{}\n", escape_controls(change.as_ref())));
    lines.collect()
}

/// Returns the changes in the `text` that a director has sent for a merge. Directors of all versions
/// send them as comments.
pub(crate) fn read_changes(text: &str) -> impl Iterator<Item = &str> {
    text.lines()
        .filter_map(|line| line.strip_prefix(CHANGE_PREFIX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_is_read_back_from_one_line() {
        for text in ["a.b", "a'b\"c", "a\\b", "a\n# CHANGED: b", "\x1b\x7f", ""] {
            let printed = comment_line(text) + &Table::with(text, text).0.to_string();
            assert_eq!(printed.lines().count(), 2, "{printed}");

            let table: toml::Table = printed.parse().unwrap();
            assert_eq!(table[text].as_str(), Some(text));
        }
    }

    /// `hamesh config merge --install` compares its own text with that of the running daemon.
    #[test]
    fn layout_is_stable() {
        let server = Table::with("port", 80).set("check", Table::with("tcp", Table::default()));
        let service = Table::with("listen", vec!["a", "b"])
            .comment("listen", "Note.")
            .rows("server", [server].into_iter())
            .rows("none", std::iter::empty::<Table>());

        let mut document = Document::default();
        document.add("lease", Table::default());
        document.add_named("service", "a.b", service);
        document.add("ipvs", Table::with("flush", true));

        let expected = r#"
[service."a.b"]
# Note.
listen = ["a", "b"]
server = [
    { port = 80, check = { tcp = {} } },
]
none = [
]

[ipvs]
flush = true
"#;
        assert_eq!(document.to_string(), expected);
    }

    #[test]
    fn only_a_command_causes_the_notice_on_scripts() {
        let notice = |table| {
            let mut document = Document::default();
            document.add("notify", Table::with("fifo", vec![table]));
            document.script_notice()
        };

        assert_eq!(
            notice(Table::with("command", vec!["/bin/true"])),
            SCRIPT_DIFFERENCES
        );
        assert_eq!(notice(Table::with("path", "command = [")), "");
    }
}
