//! Problems with a VIP's interfaces, and with the other routers and hosts on its LAN.

use super::occurrence::{Occurrence, Subject};
use hamesh_config::mismatch_advice;
use hamesh_director::HostError;
use hamesh_model::address::Mac;
use hamesh_model::text::quote_arguments;
use hamesh_node::problem::{ProblemCode, Severity};
use hamesh_state::address::Family;
use hamesh_vrrp::advert::Discard;
use hamesh_vrrp::mismatch::Mismatch;
use hamesh_vrrp::neighbour::format_mac;
use std::net::IpAddr;

/// The command that ends keepalived's claim to a VIP, also after a reboot.
const STOP_KEEPALIVED: &str = "`systemctl disable --now keepalived`";

pub fn interface_down(name: String, family: Family) -> Occurrence {
    let message = format!(
        "interface {name} is down or has no {} address",
        if family == Family::V6 {
            "link-local IPv6"
        } else {
            "IPv4"
        }
    );
    Occurrence::new(ProblemCode::InterfaceDown, message)
        .resolution(format!("interface {name} is no longer down"))
        .about(Subject::PrimaryInterface { name, family })
        .fault()
}

pub fn interface_missing(name: String) -> Occurrence {
    let message = format!("interface {name} does not exist");
    Occurrence::new(ProblemCode::InterfaceDown, message)
        .about(Subject::Interface(name))
        .fault()
}

pub fn interface_unusable(name: String, error: &HostError) -> Occurrence {
    let message = format!("interface {name} cannot be used: {error}");
    Occurrence::new(ProblemCode::InterfaceDown, message)
        .advice(
            "Check that it has the VIP's address family, and a MAC address if `virtual_mac` is \
             set. hamesh keeps retrying",
        )
        .about(Subject::Interface(name))
        .fault()
}

pub fn secondary_interface_down(name: String) -> Occurrence {
    let message = format!("secondary interface {name} is down or does not exist");
    Occurrence::new(ProblemCode::InterfaceDown, message)
        .resolution(format!("interface {name} is no longer down"))
        .about(Subject::SecondaryInterface(name))
        .fault()
}

pub fn off_lan(interface: String, peer: &str) -> Occurrence {
    let message = format!(
        "not on the VIP's LAN: {peer} has the VIP's subnet, and {interface} is on another \
         network. Connect {interface} to the LAN of {peer}, set mode = \"routed\", or remove this \
         node's priority"
    );
    Occurrence::new(ProblemCode::OffLan, message)
        .about(Subject::Interface(interface))
        .fault()
}

pub fn no_adverts(holder: String) -> Occurrence {
    let message = format!("receives no advertisements from the holder {holder}");
    Occurrence::new(ProblemCode::HolderUnreachable, message)
        .advice("Check that VRRP (IP protocol 112) is not blocked, or run `hamesh doctor`")
        .about(Subject::Peer(holder))
}

pub fn holder_unreachable(
    vip: &str,
    holder: &str,
    standby: &str,
    interface: &str,
    isolated: bool,
) -> Occurrence {
    let message = format!(
        "the holder {holder} is unreachable on the LAN from {standby}, which reaches {} on \
         {interface}",
        if isolated {
            "no other host either"
        } else {
            "other hosts"
        }
    );
    let advice = if isolated {
        format!("Check the switch port and VLAN of {standby} first")
    } else {
        format!(
            "Check the switch ports and VLANs of both. \
             If clients can reach only {standby}, run `hamesh vip move {}`",
            quote_arguments(&[vip], &["--to", standby])
        )
    };
    Occurrence::new(ProblemCode::HolderUnreachable, message).advice(advice)
}

pub fn adverts_discarded(sender: IpAddr, reason: Discard) -> Occurrence {
    let message = format!("discarding advertisements from {sender}: {reason}");
    Occurrence::new(ProblemCode::AdvertsDiscarded, message)
        .advice("Check that router's VRID and configuration")
        .summary("discarding advertisements")
}

pub fn incompatible_router(sender: IpAddr, mismatch: Mismatch) -> Occurrence {
    let message = format!(
        "stays BACKUP, because the external router {sender} has other VRRP settings and would not \
         yield"
    );
    Occurrence::new(ProblemCode::IncompatibleRouter, message)
        .advice(format!(
            "To agree with that router, {}",
            mismatch_advice(mismatch)
        ))
        .about(Subject::Address(sender))
}

pub fn address_conflict(mac: Mac, address: IpAddr) -> Occurrence {
    let message = format!(
        "CONFLICT: the host with MAC {} also uses {address}",
        format_mac(mac)
    );
    Occurrence::new(ProblemCode::AddressConflict, message)
        .advice(format!(
            "Remove the address from that host, with {STOP_KEEPALIVED} if keepalived has \
             added it. This problem ends 10 s after the last reply of that host"
        ))
        .about(Subject::Address(address))
}

pub fn answers_without_lease(node: String) -> Occurrence {
    let message = format!("CONFLICT: the host of {node} answers for the VIP without a lease");
    Occurrence::new(ProblemCode::AddressConflict, message)
        .advice(stop_keepalived_advice(&node))
        .about(Subject::Peer(node))
}

pub(super) fn stop_keepalived_advice(node: &str) -> String {
    format!(
        "Run {STOP_KEEPALIVED} on {node}. Then start hamesh there. If that host was \
         rebuilt, run `hamesh token` on a director and `hamesh migrate TOKEN` there"
    )
}

pub fn outdated_arp_entry(node: String) -> Occurrence {
    let message = format!(
        "a switch answers ARP or NDP for the VIP with the MAC address of {node}, which is absent"
    );
    Occurrence::new(ProblemCode::ArpProxy, message)
        .severity(Severity::Warning)
        .advice(format!(
            "Clients that use its answer cannot reach the VIP. Remove that entry from the \
             switch. If the host of {node} is up, run {STOP_KEEPALIVED} there"
        ))
        .about(Subject::Peer(node))
}

pub fn arp_proxy(mac: Mac) -> Occurrence {
    let message = format!(
        "the device with MAC {} answers ARP or NDP for the VIP and for other hosts",
        format_mac(mac)
    );
    Occurrence::new(ProblemCode::ArpProxy, message)
        .advice("Clients that use its answer reach the VIP only if it forwards their packets")
}

/// The router is `accepted` if it takes part in elections.
pub fn external_master(
    sender: IpAddr,
    priority: u8,
    has_holder: bool,
    accepted: bool,
) -> Occurrence {
    let mut message = format!("the external router {sender} advertises priority {priority}");
    if !accepted {
        message += " (ignored in elections: not in legacy_peers)";
    }

    if has_holder {
        let message = format!("FOREIGN MASTER: {message}");
        return Occurrence::new(ProblemCode::ForeignMaster, message)
            .advice(format!(
                "The cluster also holds the VIP, so both may answer for it. If that router is \
                 keepalived, run {STOP_KEEPALIVED} there"
            ))
            .summary("an external router and the cluster are both MASTER");
    }

    let occurrence = Occurrence::new(ProblemCode::ExternalMaster, message)
        .summary("only an external router is MASTER");
    if accepted {
        occurrence.advice("The cluster leaves the VIP to it")
    } else {
        occurrence
    }
}

pub fn keepalived_on_member(node: String, sender: IpAddr) -> Occurrence {
    let message = format!("the host of {node} ({sender}) runs keepalived instead of hamesh");
    Occurrence::new(ProblemCode::ExternalMaster, message)
        .severity(Severity::Warning)
        .advice(format!(
            "Run `hamesh token` on a director, and `hamesh migrate TOKEN` on {node}. If {node} \
             still has its data directory, stop keepalived and start hamesh there instead. A \
             leftover gate blocks keepalived's VIPs until `hamesh remove-gate`"
        ))
        .about(Subject::Peer(node))
}

pub fn external_director(master: IpAddr) -> Occurrence {
    let message = format!(
        "the gate drops the connections that the external MASTER {master} forwards to this host"
    );
    Occurrence::new(ProblemCode::ExternalMaster, message)
        .severity(Severity::Warning)
        .advice("Migrate that host, or stop the real server here until then")
        .about(Subject::Address(master))
}

pub fn addresses_unserved(master: IpAddr, addresses: &str) -> Occurrence {
    let message =
        format!("no owner for {addresses}, which the external MASTER {master} does not advertise");
    Occurrence::new(ProblemCode::NoHolder, message)
        .advice(format!(
            "Give that router the same addresses, or run {STOP_KEEPALIVED} there"
        ))
        .about(Subject::Address(master))
}

pub fn unidentified_master(sender: IpAddr, priority: u8, members: &[String]) -> Occurrence {
    let message = format!(
        "{sender} advertises priority {priority}, and may be an external router or the member {}",
        members.join(" or ")
    );
    Occurrence::new(ProblemCode::UnidentifiedMaster, message)
}
