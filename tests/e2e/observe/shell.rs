//! Runs commands as an operator would, in a shell on a node.

use crate::harness::hamesh;
use crate::testbed::ensure_contains;
use anyhow::{Context, Result, ensure};
use hamesh_lab::host::Host;
use hamesh_lab::wait::wait_for;

/// The command line of `hamesh ARGUMENTS` for the node on `host`.
pub fn command_line(host: &Host, arguments: &str) -> String {
    format!(
        "{} {arguments} --config {}/hamesh.toml",
        hamesh().display(),
        host.dir().display()
    )
}

/// Returns the exit code of `script`, and its standard output and error.
pub fn run(host: &Host, script: &str) -> Result<(u8, String)> {
    let output = host.bash(&format!(
        "set +e; (set -eo pipefail; {script}) 2>&1; printf '\\n%s' $?"
    ))?;
    let (text, code) = output
        .rsplit_once('\n')
        .context("the exit code is missing")?;
    Ok((code.parse()?, text.to_owned()))
}

/// Runs `hamesh ARGUMENTS` once, checks its exit code and output, and returns the output.
pub fn ensure_result(host: &Host, arguments: &str, code: u8, phrases: &[&str]) -> Result<String> {
    let (actual, output) = run(host, &command_line(host, arguments))?;
    ensure!(
        actual == code,
        "`hamesh {arguments}` exited with {actual} instead of {code}:\n{output}"
    );
    ensure_contains(&output, phrases)?;
    Ok(output)
}

/// Waits until a fault or a repair has reached `host`, so that [`ensure_result`] passes. Prints the
/// output.
pub fn wait_result(host: &Host, arguments: &str, code: u8, phrases: &[&str]) -> Result<String> {
    let output = wait_for(&format!("`hamesh {arguments}`"), || {
        ensure_result(host, arguments, code, phrases)
    })?;
    println!("{}# hamesh {arguments}\n{output}", host.name());
    Ok(output)
}
