//! Whether something else on this host is MASTER of our VIPs: they are not to be taken from under a keepalived that serves.

use super::lans;
use crate::config::Config;
use crate::kernel::address::AssignedAddress;
use crate::kernel::link;
use anyhow::bail;
use std::net::IpAddr;

/// Before anything is changed here, and before a socket of ours is open.
///
/// # Errors
/// A VIP that no hamesh has put here is here, and somebody speaks VRRP; or the kernel could not be asked.
pub(super) async fn refuse_another(config: &Config) -> anyhow::Result<()> {
    if !speaks_vrrp() {
        return Ok(());
    }
    let vips: Vec<IpAddr> = lans::vips(config).into_iter().collect();
    let (_, addresses) = link::connect()?;
    let strange = |(_, found): &(u32, AssignedAddress)| !found.added_by_hamesh && found.lifetime.is_none();
    match addresses.find_everywhere(&vips).await?.into_iter().find(strange) {
        Some((_, found)) => bail!(
            "{0} is on this host already, and something else here speaks VRRP. Stop the keepalived here first, or have this node guard it: \
             `guard = true` in [node]. If none runs, take the address off: ip address del {0} dev ...",
            found.vip
        ),
        None => Ok(()),
    }
}

/// Whether a process in this network namespace has a raw socket for VRRP.
fn speaks_vrrp() -> bool {
    // In the place of the port stands the protocol, 112.
    let speaks = |line: &str| line.split_whitespace().nth(1).is_some_and(|local| local.ends_with(":0070"));
    let files = ["/proc/thread-self/net/raw", "/proc/thread-self/net/raw6"];
    files.iter().filter_map(|file| std::fs::read_to_string(file).ok()).any(|text| text.lines().any(speaks))
}
