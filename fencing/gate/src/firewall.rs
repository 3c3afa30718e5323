//! Detects whether other programs filter this host's packets, and so may translate them to a VIP.
//!
//! The rules are not analysed, because a large ruleset takes too long to read.

use super::netlink::NftSocket;
use super::table::TABLE_NAME;
use netlink_packet_netfilter::NetfilterProtoFamily;
use netlink_packet_netfilter::nftables::{NfTablesMessage, TableAttribute, TableMessage};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

const TRACKED_CONNECTIONS: &str = "/proc/sys/net/netfilter/nf_conntrack_count";

#[derive(Debug, Default)]
pub(super) struct FirewallDetector {
    /// The file [`TRACKED_CONNECTIONS`], once its module is loaded.
    tracked_connections: Option<File>,
}

impl FirewallDetector {
    /// Whether nftables has a table besides those of the gate, or connections are tracked. The
    /// latter reveals the NAT of iptables-legacy.
    pub(super) fn has_firewall(&mut self, socket: &mut NftSocket) -> io::Result<bool> {
        let is_tracking = match self.tracks_connections() {
            Ok(is_tracking) => is_tracking,
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        };

        Ok(is_tracking || has_other_table(socket)?)
    }

    fn tracks_connections(&mut self) -> io::Result<bool> {
        let file = match &self.tracked_connections {
            Some(file) => file,
            None => self
                .tracked_connections
                .insert(File::open(TRACKED_CONNECTIONS)?),
        };

        let mut first_digit = [0];
        file.read_exact_at(&mut first_digit, 0)?;
        Ok(first_digit != *b"0")
    }
}

fn has_other_table(socket: &mut NftSocket) -> io::Result<bool> {
    let query = NfTablesMessage::GetTable(TableMessage {
        attributes: Vec::new(),
    });
    let own_name = TableAttribute::Name(TABLE_NAME.into());
    let is_other = |reply: &NfTablesMessage| {
        let NfTablesMessage::NewTable(table) = reply else {
            return false;
        };
        !table.attributes.contains(&own_name)
    };

    let tables = socket.dump(NetfilterProtoFamily::Unspec, &query)?;
    Ok(tables.iter().any(is_other))
}
