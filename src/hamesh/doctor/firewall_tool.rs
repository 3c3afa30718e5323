//! The commands that let hamesh's packets through a host's firewall.

use crate::setup::systemd::Unit;
use derive_more::Display;
use std::ops::RangeInclusive;

const FIREWALLD: Unit<'static> = Unit("firewalld.service");

/// The program that manages the firewall.
#[derive(Clone, Copy, Display)]
pub enum FirewallTool {
    #[display("nftables")]
    Nftables,
    #[display("firewalld")]
    Firewalld,
}

impl FirewallTool {
    /// Returns the tool of this host. The other members usually have the same.
    pub fn detect() -> Self {
        match FIREWALLD.main_pid() {
            Some(_) => Self::Firewalld,
            None => Self::Nftables,
        }
    }

    pub fn accept_udp(self, ports: RangeInclusive<u16>) -> String {
        let ports = format!("{}-{}", ports.start(), ports.end());
        match self {
            Self::Nftables => format!("nft insert rule inet filter input udp dport {ports} accept"),
            Self::Firewalld => add_to_firewalld(&format!("--add-port={ports}/udp")),
        }
    }

    /// Returns the command that accepts an IP `protocol`.
    pub fn accept_protocol(self, protocol: i32) -> String {
        match self {
            Self::Nftables => {
                format!("nft insert rule inet filter input meta l4proto {protocol} accept")
            }
            Self::Firewalld => add_to_firewalld(&format!("--add-protocol={protocol}")),
        }
    }
}

/// Changes the running and the permanent configuration. A reload would discard other changes.
fn add_to_firewalld(option: &str) -> String {
    format!("firewall-cmd {option} && firewall-cmd --permanent {option}")
}
