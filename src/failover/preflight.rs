//! Refuses to start a director that would take VIPs away from a keepalived on the same host.

use super::error::FailoverError;
use crate::config::Config;
use crate::kernel::link;

/// Must be called before hamesh changes the host or opens a VRRP socket of its own.
///
/// # Errors
/// Another program has added one of the VIPs and a VRRP socket is open, or the addresses cannot be listed.
pub async fn check_no_other_master(config: &Config) -> Result<(), FailoverError> {
    if !has_vrrp_socket() {
        return Ok(());
    }
    let (_, addresses) = link::connect().map_err(FailoverError::netlink)?;
    let assigned = addresses.find_everywhere(&Vec::from_iter(config.vips())).await?;
    let foreign = assigned.into_iter().find(|(_, address)| !address.added_by_hamesh && address.lifetime.is_none());
    foreign.map_or(Ok(()), |(_, address)| Err(FailoverError::OtherMaster(address.vip)))
}

/// True if any process in this network namespace has a raw VRRP socket.
fn has_vrrp_socket() -> bool {
    // For raw sockets the port column holds the IP protocol. VRRP is 112, or 0x70.
    let is_vrrp = |line: &str| line.split_whitespace().nth(1).is_some_and(|local| local.ends_with(":0070"));
    let files = ["/proc/thread-self/net/raw", "/proc/thread-self/net/raw6"];
    files.iter().filter_map(|file| std::fs::read_to_string(file).ok()).any(|text| text.lines().any(is_vrrp))
}
