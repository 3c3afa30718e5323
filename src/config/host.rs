//! Compares a loaded configuration with the present state of the host.

use super::schema::{ClusterFile, Config};
use super::source::{Disk, FileSource, SourceFile};
use nix::net::if_::if_nametoindex;
use std::io;

/// Returns those of the [required interfaces](Config::required_interfaces) that this host lacks.
pub fn missing_interfaces(config: &Config) -> Vec<(&str, &str)> {
    config.required_interfaces().into_iter().filter(|(_, interface)| if_nametoindex(*interface).is_err()).collect()
}

/// Reads the text that is in `cluster.toml` now, and decodes it as a load does.
pub fn read_cluster_file(file: &ClusterFile) -> io::Result<String> {
    Ok(SourceFile::decode(&file.path, &Disk.read(&file.path)?).text)
}
