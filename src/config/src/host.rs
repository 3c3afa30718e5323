//! Compares a loaded configuration with the present state of the host.

use super::schema::Config;
use nix::net::if_::if_nametoindex;

/// Returns the [required interfaces](Config::required_interfaces) that this host lacks, as pairs of
/// instance name and interface name.
pub fn missing_interfaces(config: &Config) -> Vec<(&str, &str)> {
    config
        .required_interfaces()
        .into_iter()
        .filter(|(_, interface)| if_nametoindex(*interface).is_err())
        .collect()
}
