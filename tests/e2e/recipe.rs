//! Reads the commands of a recipe in `deploy/examples/` from its page, so that tests run what a
//! reader would.

use anyhow::{Context, Result};
use std::fs;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::path::{Path, PathBuf};

/// The VIP of every recipe.
pub const VIP: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 100);
pub const HTTP_VIP: SocketAddr = SocketAddr::V4(SocketAddrV4::new(VIP, 80));
pub const WEB_SERVERS: [&str; 2] = ["10.0.0.21", "10.0.0.22"];

/// The recipe's directory in the source tree.
pub fn source_dir(recipe: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("deploy/examples")
        .join(recipe)
}

/// Returns the first `sh` block in the section `heading` of the recipe's page.
pub fn commands(recipe: &str, heading: &str) -> Result<String> {
    let page = fs::read_to_string(source_dir(recipe).join("README.md"))?;
    let section = page
        .split("\n## ")
        .find(|section| section.lines().next() == Some(heading));
    let block = section.and_then(|section| section.split_once("```sh\n")?.1.split_once("```"));
    Ok(block
        .with_context(|| format!("recipe {recipe} has no commands under `{heading}`"))?
        .0
        .to_owned())
}
