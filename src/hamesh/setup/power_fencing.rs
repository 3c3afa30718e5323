//! Writes or removes `[power_fencing]` in `hamesh.toml`. The rest of the file stays as it is.

use super::files;
use anyhow::{Context, Result};
use hamesh_config::Loader;
use hamesh_kernel::files::write_atomically;
use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;
use toml_edit::{DocumentMut, InlineTable, table, value};

const SECTION: &str = "power_fencing";

/// The fence agent that controls the power of the other director. The doc comments are the `--help`
/// texts.
#[derive(clap::Args)]
pub struct Agent {
    /// The fence agent, such as /usr/sbin/fence_ipmilan.
    #[arg(long = "agent", value_name = "PROGRAM")]
    program: String,
    /// An option of the agent, as under STDIN PARAMETERS in its manual page. May be repeated.
    #[arg(long = "option", value_name = "NAME=VALUE", value_parser = parse_assignment)]
    options: Vec<(String, String)>,
    /// An option whose value is in a file, such as a password. May be repeated.
    #[arg(long = "secret-file", value_name = "NAME=FILE", value_parser = parse_assignment)]
    secret_files: Vec<(String, String)>,
}

fn parse_assignment(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text
        .split_once('=')
        .ok_or("expected a name, `=` and a value")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// Configures `agent` as the fence agent for `peer` in the file at `path`. An existing `delay` or
/// `timeout` is kept.
pub fn enable(path: &Path, peer: &str, agent: &Agent) -> Result<()> {
    let inline = |pairs: &[(String, String)]| value(pairs.iter().cloned().collect::<InlineTable>());

    edit(path, |document| {
        let section = document.entry(SECTION).or_insert_with(table);
        if !section.is_table_like() {
            *section = table();
        }

        section["peer"] = value(peer);
        section["agent"] = value(&agent.program);
        section["options"] = inline(&agent.options);
        section["secret_files"] = inline(&agent.secret_files);
    })?;

    Ok(())
}

/// Removes the section from the file at `path`. Returns whether it had one.
pub fn disable(path: &Path) -> Result<bool> {
    edit(path, |document| {
        document.remove(SECTION);
    })
}

/// Applies `change` to the file, and keeps its owner and mode. Returns whether the text has
/// changed. Fails without writing if the result is not a valid configuration.
fn edit(path: &Path, change: impl FnOnce(&mut DocumentMut)) -> Result<bool> {
    let before = files::read(path)?;
    let mut document: DocumentMut = before
        .parse()
        .with_context(|| format!("cannot parse {}", path.display()))?;

    change(&mut document);
    let after = document.to_string();
    if after == before {
        return Ok(false);
    }
    Loader::new(path)
        .draft(&after)
        .allow_missing_cluster_file()
        .load()
        .context("nothing was changed")?;

    // The path may be a symbolic link into a repository.
    let target = fs::canonicalize(path)?;
    let metadata = fs::metadata(&target)?;
    write_atomically(&target, after.as_bytes(), 0o600)?;
    chown(&target, Some(metadata.uid()), Some(metadata.gid()))?;
    fs::set_permissions(&target, metadata.permissions())?;
    Ok(true)
}
