//! Detects the format of a configuration file from its contents.

use super::keepalived::is_top_level_block;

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
    pub fn detect(text: &str) -> Self {
        let mut lines = text
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with(['#', '!']));
        let Some(first) = lines.clone().next() else {
            return Self::Node;
        };

        // TOML starts with a section or an assignment. keepalived uses `=` only in preprocessor
        // lines and in blocks.
        let is_assignment = first.split('{').next().unwrap_or_default().contains('=');
        // keepalived skips stray text before its first block, such as a pasted shell prompt.
        let starts_block = |line: &str| {
            let keyword = line.split([' ', '\t', '{']).next();
            !line.contains('=') && keyword.is_some_and(is_top_level_block)
        };
        if lines.clone().any(starts_block)
            || first.starts_with(['$', '@', '~'])
            || !(first.starts_with('[') || is_assignment)
        {
            return Self::Keepalived;
        }

        let is_node_key = |line: &str| {
            let key = line
                .trim_start_matches('[')
                .split(['.', ']', '=', ' '])
                .next();
            matches!(key, Some("node" | "admin"))
        };
        if lines.any(is_node_key) {
            Self::Node
        } else {
            Self::Cluster
        }
    }
}
