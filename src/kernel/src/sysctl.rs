//! The sysctl settings that VIPs need. Errors include the equivalent `sysctl -w` command.

use super::error::KernelError;
use hamesh_model::text::quote;
use hamesh_state::address::Family;
use nix::net::if_::{if_indextoname, if_nametoindex};
use std::fs;
use std::io;

/// Keeps the other addresses of an IPv4 network when its primary address is removed. By default,
/// removing one VIP also removes all VIPs in the same network that were added later.
///
/// If /proc/sys is read-only, the setting for all interfaces suffices. The kernel uses either.
pub fn promote_secondaries(interface: &str) -> Result<(), KernelError> {
    let result = set(
        &format!("net/ipv4/conf/{interface}/promote_secondaries"),
        "1",
    );
    if result.is_err() && is_enabled("net/ipv4/conf/all/promote_secondaries") {
        return Ok(());
    }

    result.map_err(|error| match explain_alternative_name(interface) {
        Some(cause) => KernelError::new("prepare the interface", io::Error::other(cause)),
        None => error,
    })
}

/// Describes the mistake if `name` is only an alternative name of an interface. /proc/sys and
/// nftables know an interface by its primary name.
pub fn explain_alternative_name(name: &str) -> Option<String> {
    let primary = if_indextoname(if_nametoindex(name).ok()?).ok()?;
    let primary = primary.to_string_lossy();

    // The kernel also resolves an address label such as `eth0:1`.
    (primary != name && !name.contains(':')).then(|| {
        format!(
            "{name} is an alternative name of the interface {primary}; configure {primary} instead"
        )
    })
}

/// Answers ARP requests only for the interface's own addresses. Otherwise the parent of a virtual
/// MAC interface would also answer for the VIPs, with the wrong MAC address.
pub fn restrict_arp_replies(interface: &str) -> Result<(), KernelError> {
    set(&format!("net/ipv4/conf/{interface}/arp_ignore"), "1")
}

/// Uses only the interface's own addresses as the sender of ARP requests. Otherwise a reply from a
/// VIP would trigger a request with the VIP as sender, which a closed gate drops.
pub fn restrict_arp_source(interface: &str) -> Result<(), KernelError> {
    set(&format!("net/ipv4/conf/{interface}/arp_announce"), "2")
}

/// Configures a virtual MAC interface. If `parent` has IPv6, it gets the link-local address that
/// neighbour discovery needs.
pub fn prepare_virtual_mac(parent: &str, interface: &str) -> Result<(), KernelError> {
    // Select loose reverse-path filtering. Turning the filter off would not override a strict
    // setting in `all`, because the kernel uses the higher of the two values.
    set(&format!("net/ipv4/conf/{interface}/rp_filter"), "2")?;
    restrict_arp_replies(interface)?;
    promote_secondaries(interface)?;

    // The file is missing if the kernel has no IPv6.
    let path = format!("/proc/sys/net/ipv6/conf/{parent}/disable_ipv6");
    let Ok(disabled) = fs::read_to_string(path) else {
        return Ok(());
    };
    if disabled.trim() == "0" {
        set(&format!("net/ipv6/conf/{interface}/disable_ipv6"), "0")?;
    }

    // `addr_gen_mode` 3 selects a random link-local address, because one derived from the virtual
    // MAC would be the same on every router. Duplicate address detection is turned off, because it
    // cannot work behind a closed gate.
    for (name, value) in [
        ("accept_ra", "0"),
        ("accept_dad", "0"),
        ("dad_transmits", "0"),
        ("addr_gen_mode", "3"),
    ] {
        set(&format!("net/ipv6/conf/{interface}/{name}"), value)?;
    }

    Ok(())
}

/// Copies the forwarding settings of `parent` to `interface`, which as a new interface has
/// inherited them from `default`.
pub fn copy_forwarding(parent: &str, interface: &str) -> Result<(), KernelError> {
    for family in ["ipv4", "ipv6"] {
        // The kernel may lack one of the families.
        let path = format!("/proc/sys/net/{family}/conf/{parent}/forwarding");
        if let Ok(forwards) = fs::read_to_string(path) {
            let name = format!("net/{family}/conf/{interface}/forwarding");
            set(&name, forwards.trim())?;
        }
    }
    Ok(())
}

/// Makes IPVS schedule the packets of flows that began on another director, and the ICMP errors
/// that refer to them. By default, it schedules only a TCP SYN or an SCTP INIT, and the director
/// resets the other connections.
pub fn schedule_established_flows() -> Result<(), KernelError> {
    for name in ["sloppy_tcp", "sloppy_sctp", "schedule_icmp"] {
        set(&format!("net/ipv4/vs/{name}"), "1")?;
    }
    Ok(())
}

/// Sets the boolean sysctl `net.ipv4.vs.NAME`, and returns its previous value.
pub fn replace_ipvs_flag(name: &str, value: bool) -> Result<bool, KernelError> {
    let name = format!("net/ipv4/vs/{name}");
    let previous = is_enabled(&name);
    set(&name, if value { "1" } else { "0" })?;
    Ok(previous)
}

/// Whether this host forwards packets of `family`. An unreadable setting counts as enabled, to
/// avoid false warnings.
pub fn is_forwarding_enabled(family: Family) -> bool {
    let name = match family {
        Family::V4 => "ipv4/ip_forward",
        Family::V6 => "ipv6/conf/all/forwarding",
    };
    match fs::read_to_string(format!("/proc/sys/net/{name}")) {
        Ok(value) => value.trim() != "0",
        Err(_) => true,
    }
}

/// Whether the boolean sysctl at the path `name` below /proc/sys can be read, and is set.
fn is_enabled(name: &str) -> bool {
    fs::read_to_string(format!("/proc/sys/{name}")).is_ok_and(|text| text.trim() != "0")
}

/// Sets the sysctl at the path `name` below /proc/sys.
///
/// It is written only if its value differs, because /proc/sys may be read-only in a container.
fn set(name: &str, value: &str) -> Result<(), KernelError> {
    let path = format!("/proc/sys/{name}");
    let failed = |source: io::Error| {
        KernelError::new(
            format_args!(
                "set {path} to {value} (as `sysctl -w {}={value}` does)",
                quote(name)
            ),
            source,
        )
    };

    if fs::read_to_string(&path).map_err(failed)?.trim() == value {
        return Ok(());
    }

    fs::write(&path, value).map_err(failed)
}
