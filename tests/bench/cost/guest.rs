//! Measures a row in the emulated machine, whose kernel has IPVS. The guest runs the same command
//! as the host, and prints its figures as one line of JSON.

use super::figure::Figure;
use super::{Options, Row};
use anyhow::{Context, Result, ensure};
use hamesh_lab::vm::Vm;
use std::io::{BufRead, BufReader};
use std::process::Stdio;

const FIGURES_PREFIX: &str = "figures: ";

/// Boots the guest and copies its output. Returns no figures with `--no-vm`.
pub fn measure(vm: Vm, row: Row, options: &Options) -> Result<Vec<Figure>> {
    if options.no_vm {
        return Ok(Vec::new());
    }
    let mut command = vm.command(&[
        "cost",
        &row.name(),
        "--seconds",
        &options.seconds.to_string(),
    ])?;
    let mut guest = command
        .stdout(Stdio::piped())
        .spawn()
        .context("starting the virtual machine")?;
    let mut figures = None;
    for line in BufReader::new(guest.stdout.take().context("the guest has no output")?)
        .split(b'\n')
        .flatten()
    {
        let line = String::from_utf8_lossy(&line);
        match line.strip_prefix(FIGURES_PREFIX) {
            Some(json) => figures = Some(json.to_owned()),
            None => println!("{line}"),
        }
    }
    ensure!(
        guest.wait()?.success(),
        "the run in the virtual machine failed; see the output above"
    );
    Ok(serde_json::from_str(
        &figures.context("the guest printed no figures")?,
    )?)
}

/// Passes the guest's figures to the host.
pub fn print_figures(figures: &[Figure]) -> Result<()> {
    println!("{FIGURES_PREFIX}{}", serde_json::to_string(figures)?);
    Ok(())
}
