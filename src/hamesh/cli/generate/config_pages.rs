//! hamesh.toml(5) and cluster.toml(5), which are made of the manual's configuration reference.

use super::markdown::append_markdown;
use clap_mangen::roff::{Roff, roman};

macro_rules! reference {
    ($page:literal) => {
        include_str!(concat!("../../../../deploy/docs/reference/", $page))
    };
}

/// The start page of the reference, which applies to both files.
const OVERVIEW: &str = reference!("configuration.md");

pub const PAGES: [ConfigPage; 2] = [
    ConfigPage {
        name: "hamesh.toml",
        summary: "settings of one hamesh node",
        chapters: &[reference!("configuration/node.md")],
        other_page: "cluster.toml",
    },
    ConfigPage {
        name: "cluster.toml",
        summary: "virtual IP addresses and services of a hamesh cluster",
        chapters: &[
            reference!("configuration/vip.md"),
            reference!("configuration/vrrp.md"),
            reference!("configuration/tracking.md"),
            reference!("configuration/resources.md"),
            reference!("configuration/routing.md"),
            reference!("configuration/service.md"),
            reference!("configuration/checks.md"),
            reference!("configuration/bfd.md"),
            reference!("configuration/notify.md"),
            reference!("configuration/lease.md"),
        ],
        other_page: "hamesh.toml",
    },
];

/// The man page of one configuration file.
pub struct ConfigPage {
    /// The name of the file.
    pub name: &'static str,
    summary: &'static str,
    /// The Markdown pages that describe the file's keys.
    chapters: &'static [&'static str],
    other_page: &'static str,
}

impl ConfigPage {
    /// Returns the page as roff, with `source` in its footer.
    pub fn render(&self, source: &str) -> String {
        let mut roff = Roff::new();
        roff.control("TH", [self.name, "5", " ", source]);
        // Hyphenation and justification would distort keys and values.
        roff.control("nh", []).control("ad", ["l"]);
        roff.control("SH", ["NAME"]);
        roff.text([roman(format!("{} - {}", self.name, self.summary))]);

        // The overview's list of links gives way to the chapters themselves.
        for section in OVERVIEW.split("\n## ") {
            if let Some(introduction) = section.strip_prefix("# Configuration\n") {
                append_markdown(&mut roff, &format!("# Description\n{introduction}"));
            } else if section.starts_with("Reference\n") {
                append_markdown(&mut roff, &self.chapters.join("\n"));
            } else {
                append_markdown(&mut roff, &format!("# {section}"));
            }
        }

        roff.control("SH", ["SEE ALSO"]);
        roff.text([roman(format!(
            "hamesh(1), {}(5), and the manual in /usr/share/doc/hamesh/docs/, \
             which has the .md files named above.",
            self.other_page
        ))]);
        roff.render()
    }
}
