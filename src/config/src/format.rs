//! Detects the format of a configuration file from its name and contents.

use super::keepalived::is_top_level_block;
use super::source::SourceFile;

/// The error for a file that [is blank](FileFormat::is_blank).
pub const BLANK_FILE: &str = "the file is empty, or has only comments";

/// The kinds of configuration file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileFormat {
    /// `hamesh.toml`
    Node,
    /// `cluster.toml`
    Cluster,
    /// `keepalived.conf`
    Keepalived,
}

impl FileFormat {
    /// Guesses the format of `file`, which need not be valid. A name that ends in `.toml` rules out
    /// `keepalived.conf`. A file with nothing but comments counts as `hamesh.toml`.
    pub fn detect(file: &SourceFile) -> Self {
        let extension = file.path.extension();
        let is_toml = extension.is_some_and(|it| it.eq_ignore_ascii_case("toml"));

        let mut lines = list_settings(file);
        let Some(first) = lines.clone().next() else {
            return Self::Node;
        };

        // Search all lines, because keepalived skips stray text before its first block, such as a
        // pasted shell prompt.
        if !is_toml && (!can_start_toml(first) || lines.clone().any(starts_keepalived_block)) {
            return Self::Keepalived;
        }

        if lines.any(has_node_key) {
            Self::Node
        } else {
            Self::Cluster
        }
    }

    /// Whether `file` has nothing but comments.
    pub fn is_blank(file: &SourceFile) -> bool {
        list_settings(file).next().is_none()
    }
}

/// The lines of `file` that are neither empty nor comments.
fn list_settings(file: &SourceFile) -> impl Iterator<Item = &str> + Clone {
    let lines = file.text.split(['\n', '\r']).map(str::trim);
    lines.filter(|line| !line.is_empty() && !line.starts_with(['#', '!']))
}

fn starts_keepalived_block(line: &str) -> bool {
    let keyword = line.split([' ', '\t', '{']).next();
    !line.contains('=') && keyword.is_some_and(is_top_level_block)
}

/// Whether `line` is a TOML section header or assignment.
///
/// keepalived also uses `=`, but only in preprocessor lines and within blocks.
fn can_start_toml(line: &str) -> bool {
    let is_preprocessor_line = line.starts_with(['$', '@', '~']);
    if is_preprocessor_line {
        return false;
    }

    let before_block = line.split('{').next().unwrap_or_default();
    line.starts_with('[') || before_block.contains('=')
}

/// Whether `line` starts with one of the top-level keys that identify `hamesh.toml`.
fn has_node_key(line: &str) -> bool {
    let key = line
        .trim_start_matches('[')
        .split(['.', ']', '=', ' '])
        .next();
    matches!(key, Some("node" | "admin"))
}
