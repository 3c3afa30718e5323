//! `hamesh generate`: writes the man pages, shell completions and JSON Schemas for the packages.

mod config_pages;
mod markdown;

use super::exit::{ErrorCode, Failure};
use clap::Command;
use clap_complete::Shell;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, bold, roman};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The supported shells, and the paths of their completion scripts below /usr/share.
const COMPLETIONS: [(Shell, &str); 3] = [
    (Shell::Bash, "bash-completion/completions/hamesh"),
    (Shell::Fish, "fish/vendor_completions.d/hamesh.fish"),
    (Shell::Zsh, "zsh/site-functions/_hamesh"),
];

/// The JSON Schemas of the configuration files, by their paths below /usr/share.
const SCHEMAS: [(&str, &str); 2] = [
    (
        "hamesh/schema/hamesh.schema.json",
        include_str!("../../../deploy/schema/hamesh.schema.json"),
    ),
    (
        "hamesh/schema/cluster.schema.json",
        include_str!("../../../deploy/schema/cluster.schema.json"),
    ),
];

/// The program and version in the footer of each man page.
const SOURCE: &str = concat!("hamesh ", env!("CARGO_PKG_VERSION"));

const EXIT_STATUSES: [(u8, &str); 9] = [
    (0, "Success."),
    (
        ErrorCode::Failed as u8,
        "A failure without a more specific status.",
    ),
    (2, "The command line is invalid."),
    (
        ErrorCode::DaemonUnreachable as u8,
        "The daemon does not run, or does not respond.",
    ),
    (
        ErrorCode::NoQuorum as u8,
        "The command needs a quorum, which this node does not have.",
    ),
    (ErrorCode::NotPermitted as u8, "Permission denied."),
    (
        ErrorCode::NotFound as u8,
        "The VIP, node, service, server or token does not exist.",
    ),
    (
        ErrorCode::Refused as u8,
        "Refused by the cluster or by a safety check.",
    ),
    (
        ErrorCode::Unusable as u8,
        "The daemon cannot run with this configuration, data directory or host.",
    ),
];

const FILES: [(&str, &str); 5] = [
    (
        "/etc/hamesh/hamesh.toml",
        "The settings of this node; see hamesh.toml(5).",
    ),
    (
        "/etc/hamesh/cluster.toml",
        "VIPs and services, identical on all nodes; see cluster.toml(5).",
    ),
    (
        "/var/lib/hamesh/",
        "The node's keys, certificates and Raft log.",
    ),
    (
        "/run/hamesh/hamesh.sock",
        "The socket through which commands reach the daemon.",
    ),
    (
        "/usr/share/hamesh/schema/",
        "JSON Schemas of both configuration files, for editors.",
    ),
];

#[derive(clap::Args)]
pub struct GenerateArgs {
    /// The directory that corresponds to /usr/share.
    directory: PathBuf,
}

impl GenerateArgs {
    /// Writes the files for `root`, the definition of the whole command line.
    pub fn run(self, root: Command) -> Result<(), Failure> {
        let mut root = root.disable_help_subcommand(true);
        root.build();

        for (shell, file) in COMPLETIONS {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut root, "hamesh", &mut script);
            write_file(&self.directory.join(file), &script)?;
        }

        for (file, schema) in SCHEMAS {
            write_file(&self.directory.join(file), schema.as_bytes())?;
        }

        for page in config_pages::PAGES {
            let file = format!("man/man5/{}.5", page.name);
            write_file(&self.directory.join(file), page.render(SOURCE).as_bytes())?;
        }

        write_man_pages(&root, &self.directory.join("man/man1"))
    }
}

/// Writes the pages of `command` and, recursively, of its visible subcommands.
fn write_man_pages(command: &Command, directory: &Path) -> Result<(), Failure> {
    let man = Man::new(command.clone()).source(SOURCE);
    write_file(
        &directory.join(man.get_filename()),
        &render_man_page(&man, command)?,
    )?;

    for subcommand in command.get_subcommands() {
        if !subcommand.is_hide_set() {
            write_man_pages(subcommand, directory)?;
        }
    }

    Ok(())
}

/// Renders the page of `command`, with its `after_help` text as the EXAMPLES section.
///
/// [`Man::render`] is not used, because it would join the examples into one paragraph.
fn render_man_page(man: &Man, command: &Command) -> io::Result<Vec<u8>> {
    let mut page = Vec::new();
    man.render_title(&mut page)?;
    man.render_name_section(&mut page)?;
    man.render_synopsis_section(&mut page)?;
    man.render_description_section(&mut page)?;
    man.render_options_section(&mut page)?;
    if command.has_subcommands() {
        man.render_subcommands_section(&mut page)?;
    }

    // `.SH` starts a section, and the lines between `.nf` and `.fi` are not rewrapped.
    let mut roff = Roff::new();
    if command.get_name() == "hamesh" {
        append_definitions(&mut roff, "EXIT STATUS", &EXIT_STATUSES);
        append_definitions(&mut roff, "FILES", &FILES);
    }

    roff.control("SH", ["EXAMPLES"]).control("nf", []);
    let examples = command
        .get_after_help()
        .map(ToString::to_string)
        .unwrap_or_default();
    for line in examples.lines().skip_while(|line| *line == "Examples:") {
        roff.text([roman(line.trim_prefix("  "))]);
    }

    roff.control("fi", []).control("SH", ["SEE ALSO"]);
    roff.text([roman(
        "hamesh.toml(5), cluster.toml(5), the manual in /usr/share/doc/hamesh/docs/, \
         and the recipes in /usr/share/doc/hamesh/examples/.",
    )]);

    roff.to_writer(&mut page)?;
    Ok(page)
}

/// Appends a section that lists terms with their meanings.
fn append_definitions(roff: &mut Roff, title: &str, definitions: &[(impl ToString, &str)]) {
    roff.control("SH", [title]);
    for (term, meaning) in definitions {
        roff.control("TP", []).text([bold(term.to_string())]);
        roff.text([roman(*meaning)]);
    }
}

/// Writes a file, and creates its directory if necessary.
fn write_file(path: &Path, contents: &[u8]) -> Result<(), Failure> {
    let describe = |error: io::Error| format!("cannot write {}: {error}", path.display());
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory).map_err(describe)?;
    }

    fs::write(path, contents).map_err(describe)?;
    Ok(())
}
