//! `hamesh generate`: writes the man pages and shell completions for the packages.

use super::exit::Failure;
use clap::Command;
use clap_complete::Shell;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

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

/// Differs from [`Man::render`] in the examples, which that method would join into one paragraph.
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

fn write_file(path: &Path, contents: &[u8]) -> Result<(), Failure> {
    let result = path
        .parent()
        .map_or(Ok(()), fs::create_dir_all)
        .and_then(|()| fs::write(path, contents));
    result.map_err(|error| format!("cannot write {}: {error}", path.display()).into())
}
