//! The keywords that determine where and how keepalived writes its dump files.
//!
//! They are no part of a [`Config`](crate::Config). The process that writes the dumps is root, so it
//! takes no path from the daemon, and it keeps the paths after a conversion to TOML.

use super::keywords::KeywordSet;
use super::lexer::{self, Statement, with_keyword};
use super::value;
use crate::diagnostic::ParseContext;
use crate::source::FileSource;
use std::path::Path;

/// The keywords of `global_defs` that only [`DumpOptions`] reads.
pub(super) const KEYWORDS: KeywordSet =
    KeywordSet("state_dump_file stats_dump_file json_dump_file json_version data_use_instance");

/// The names of the permission bits in `umask`; see keepalived.conf(5).
const MODE_BITS: [(&str, u32); 12] = [
    ("IRUSR", 0o400),
    ("IWUSR", 0o200),
    ("IXUSR", 0o100),
    ("IRWXU", 0o700),
    ("IRGRP", 0o040),
    ("IWGRP", 0o020),
    ("IXGRP", 0o010),
    ("IRWXG", 0o070),
    ("IROTH", 0o004),
    ("IWOTH", 0o002),
    ("IXOTH", 0o001),
    ("IRWXO", 0o007),
];

/// The settings of a `keepalived.conf` for its dump files.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct DumpOptions {
    /// `state_dump_file`.
    pub state_file: Option<String>,
    /// `stats_dump_file`.
    pub stats_file: Option<String>,
    /// `json_dump_file`.
    pub json_file: Option<String>,
    /// With `data_use_instance`: the `net_namespace` and the `instance`, joined by `_`.
    pub name_suffix: Option<String>,
    /// Whether `json_version` is 2, which puts the instances into an object.
    pub wraps_json: bool,
    /// `umask`.
    pub umask: Option<u32>,
}

impl DumpOptions {
    /// Reads the `keepalived.conf` at `path` and its includes, and ignores their errors. A missing
    /// file gives the defaults.
    ///
    /// `config_id` selects `@id` lines, and defaults to the short host name.
    pub fn read(files: impl FileSource + 'static, path: &Path, config_id: Option<&str>) -> Self {
        let cx = ParseContext::new(files);
        let Some(file) = cx.open(path) else {
            return Self::default();
        };

        let config_id = config_id.map_or_else(|| cx.files.short_host_name(), str::to_owned);
        Self::parse(&lexer::parse(&file, &config_id, &cx), &cx)
    }

    fn parse(statements: &[Statement], cx: &ParseContext) -> Self {
        let mut options = Self::default();
        for line in with_keyword(statements, "global_defs").flat_map(Statement::children) {
            match line.keyword() {
                "state_dump_file" => options.state_file = value::string(line, cx),
                "stats_dump_file" => options.stats_file = value::string(line, cx),
                "json_dump_file" => options.json_file = value::string(line, cx),
                "json_version" => {
                    options.wraps_json = value::string(line, cx).as_deref() == Some("2");
                }
                "data_use_instance" if value::flag(line, cx) => {
                    options.name_suffix = find_name_suffix(statements);
                }
                "umask" => {
                    let words = line.arguments.iter().map(|word| word.value.as_str());
                    options.umask = parse_umask(&words.collect::<String>());
                }
                _ => {}
            }
        }
        options
    }
}

fn find_name_suffix(statements: &[Statement]) -> Option<String> {
    let names: Vec<_> = ["net_namespace", "instance"]
        .into_iter()
        .filter_map(|keyword| with_keyword(statements, keyword).next()?.arguments.first())
        .map(|word| word.value.as_str())
        .collect();
    (!names.is_empty()).then(|| names.join("_"))
}

/// Parses a umask as keepalived does: a number in the notation of C, or names such as `IWGRP|IWOTH`.
pub fn parse_umask(text: &str) -> Option<u32> {
    let mask = if let Some(digits) = text.strip_prefix("0x") {
        u32::from_str_radix(digits, 16).ok()?
    } else if text.starts_with('0') {
        u32::from_str_radix(text, 8).ok()?
    } else if let Ok(decimal) = text.parse() {
        decimal
    } else {
        let mut mask = 0;
        for word in text.split('|') {
            let (_, bits) = MODE_BITS.iter().find(|(name, _)| *name == word)?;
            mask |= bits;
        }
        mask
    };

    (mask <= 0o777).then_some(mask)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemoryFiles;

    #[test]
    fn options_are_read_from_includes_and_despite_errors() {
        let files = MemoryFiles::from_iter([
            ("/k.conf", "instance a\nnet_namespace n\ninclude /g\ntypo {"),
            (
                "/g",
                "global_defs {\n@lb1 state_dump_file /run/k/\n@lb2 json_version 2\n\
                 data_use_instance\numask IWGRP | IRWXO\n}\n",
            ),
        ]);
        let expected = DumpOptions {
            state_file: Some("/run/k/".to_owned()),
            name_suffix: Some("n_a".to_owned()),
            umask: Some(0o027),
            ..DumpOptions::default()
        };

        let options = DumpOptions::read(files, Path::new("/k.conf"), Some("lb1"));
        assert_eq!(options, expected);
    }

    #[test]
    fn umask_has_the_notation_of_c() {
        for text in ["022", "18", "0x12", "IWGRP|IWOTH"] {
            assert_eq!(parse_umask(text), Some(0o022), "{text}");
        }
        for text in ["", "08", "01000", "IWGRP|"] {
            assert_eq!(parse_umask(text), None, "{text}");
        }
    }
}
