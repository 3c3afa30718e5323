//! `hamesh generate`: writes the man pages and shell completions for the packages.

use super::exit::Failure;
use clap::Command;
use clap_complete::Shell;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The supported shells, and the paths of their completion scripts below /usr/share.
const COMPLETIONS: [(Shell, &str); 3] = [
    (Shell::Bash, "bash-completion/completions/hamesh"),
    (Shell::Fish, "fish/vendor_completions.d/hamesh.fish"),
    (Shell::Zsh, "zsh/site-functions/_hamesh"),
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

        write_man_pages(&root, &self.directory.join("man/man1"))
    }
}

/// Writes the pages of `command` and, recursively, of its visible subcommands.
fn write_man_pages(command: &Command, directory: &Path) -> Result<(), Failure> {
    let man = Man::new(command.clone()).source(concat!("hamesh ", env!("CARGO_PKG_VERSION")));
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
    roff.control("SH", ["EXAMPLES"]).control("nf", []);
    let examples = command
        .get_after_help()
        .map(ToString::to_string)
        .unwrap_or_default();
    for line in examples.lines().skip_while(|line| *line == "Examples:") {
        roff.text([roman(line.strip_prefix("  ").unwrap_or(line))]);
    }

    roff.control("fi", []).control("SH", ["SEE ALSO"]);
    roff.text([roman(
        "The manual in /usr/share/doc/hamesh/docs/, \
         and the recipes in /usr/share/doc/hamesh/examples/.",
    )]);

    roff.to_writer(&mut page)?;
    Ok(page)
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
