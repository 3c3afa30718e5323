//! The settings of the kernel that VIPs need.

use super::KernelError;
use hamesh_raft::command::Family;
use std::fs;
use std::io;

/// Lets the other addresses of a network stay when its first one is removed: without it, removing one VIP removes every
/// VIP of the same network that was added later.
///
/// # Errors
/// Names the file under `/proc/sys` and what to do by hand.
pub fn promote_secondaries(interface: &str) -> Result<(), KernelError> {
    set(&format!("net/ipv4/conf/{interface}/promote_secondaries"), "1")
}

/// Lets an interface answer ARP for its own addresses only. Without it, the parent of a virtual MAC answers for the VIPs
/// too, with its own MAC.
///
/// # Errors
/// As [`promote_secondaries`].
pub fn restrict_arp_replies(interface: &str) -> Result<(), KernelError> {
    set(&format!("net/ipv4/conf/{interface}/arp_ignore"), "1")
}

/// Lets an interface ask by ARP in the name of its own addresses only. A host that answers clients from a VIP that is on
/// no interface would ask in the VIP's name, which the gate does not let out.
///
/// # Errors
/// As [`promote_secondaries`].
pub fn restrict_arp_source(interface: &str) -> Result<(), KernelError> {
    set(&format!("net/ipv4/conf/{interface}/arp_announce"), "2")
}

/// Prepares the device of a virtual MAC on `parent`. It takes what comes from networks behind that, and answers for its own addresses
/// only. It has IPv6 where `parent` has, and gives itself a link-local address: without it nobody behind a VIP could be asked for a MAC.
///
/// # Errors
/// As [`promote_secondaries`].
pub fn prepare_virtual_mac(parent: &str, interface: &str) -> Result<(), KernelError> {
    // Loose: the greater of this and `all` counts, so 0 would not do where `all` is strict.
    set(&format!("net/ipv4/conf/{interface}/rp_filter"), "2")?;
    restrict_arp_replies(interface)?;
    promote_secondaries(interface)?;
    // A kernel without IPv6 gives itself none.
    if let Ok(disabled) = fs::read_to_string(format!("/proc/sys/net/ipv6/conf/{parent}/disable_ipv6")) {
        if disabled.trim() == "0" {
            set(&format!("net/ipv6/conf/{interface}/disable_ipv6"), "0")?;
        }
        // A random one: that of the MAC would be the same on every router. At once, for nobody hears a shut device.
        for (name, value) in [("accept_ra", "0"), ("accept_dad", "0"), ("dad_transmits", "0"), ("addr_gen_mode", "3")] {
            set(&format!("net/ipv6/conf/{interface}/{name}"), value)?;
        }
    }
    Ok(())
}

/// Lets an interface forward what its parent does: new ones are as `default` says, whatever the parent was told.
///
/// # Errors
/// As [`promote_secondaries`].
pub fn copy_forwarding(parent: &str, interface: &str) -> Result<(), KernelError> {
    for family in ["ipv4", "ipv6"] {
        // A kernel may be without one of the families.
        if let Ok(forwards) = fs::read_to_string(format!("/proc/sys/net/{family}/conf/{parent}/forwarding")) {
            set(&format!("net/{family}/conf/{interface}/forwarding"), forwards.trim())?;
        }
    }
    Ok(())
}

/// Whether this machine forwards packets. A family that it does not have is none that is missed.
pub fn is_forwarding_enabled(family: Family) -> bool {
    let name = match family {
        Family::V4 => "ipv4/ip_forward",
        Family::V6 => "ipv6/conf/all/forwarding",
    };
    fs::read_to_string(format!("/proc/sys/net/{name}")).map_or(true, |value| value.trim() != "0")
}

/// In a container /proc/sys may be read-only, and the setting right.
fn set(name: &str, value: &str) -> Result<(), KernelError> {
    let path = format!("/proc/sys/{name}");
    let failed = |source: io::Error| {
        KernelError::new(format_args!("set {path} to {value} (as `sysctl -w {name}={value}` does)"), source)
    };
    if fs::read_to_string(&path).map_err(failed)?.trim() == value {
        return Ok(());
    }
    fs::write(&path, value).map_err(failed)
}
