//! Reads undecoded netlink attributes. The netlink library fails on the expressions that it lacks.

use crate::netlink::NftSocket;
use netlink_packet_core::{NLA_HEADER_SIZE, NlasIterator};
use netlink_packet_netfilter::NetfilterProtoFamily;
use netlink_packet_netfilter::nftables::NfTablesMessage;
use std::ffi::CStr;
use std::io;

/// The length of `struct nlmsghdr` and `struct nfgenmsg`.
const HEADERS_LEN: usize = 20;

/// A sequence of attributes, or the value of one.
#[derive(Clone, Copy, Default)]
pub(super) struct Attributes<'a>(pub(super) &'a [u8]);

impl<'a> Attributes<'a> {
    /// The type and the value of each attribute.
    fn entries(self) -> impl Iterator<Item = (u16, Self)> {
        NlasIterator::new(self.0)
            .map_while(Result::ok)
            .map(|attribute| {
                let kind = attribute.kind();
                let value = NLA_HEADER_SIZE..usize::from(attribute.length());
                (kind, Self(&attribute.into_inner()[value]))
            })
    }

    pub(super) fn items(self) -> impl Iterator<Item = Self> {
        self.entries().map(|(_, value)| value)
    }

    pub(super) fn get(self, kind: u16) -> Option<Self> {
        self.entries()
            .find_map(|(other, value)| (other == kind).then_some(value))
    }

    pub(super) fn number(self, kind: u16) -> Option<u32> {
        Some(u32::from_be_bytes(*self.get(kind)?.0.first_chunk()?))
    }

    pub(super) fn text(self, kind: u16) -> Option<&'a str> {
        let text = CStr::from_bytes_until_nul(self.get(kind)?.0).ok()?;
        text.to_str().ok()
    }

    /// The bytes of the `NFTA_DATA_VALUE` within the attribute `kind`.
    pub(super) fn data(self, kind: u16) -> Option<&'a [u8]> {
        const VALUE: u16 = 1;
        Some(self.get(kind)?.get(VALUE)?.0)
    }
}

/// Returns the attributes of each object that matches `query`.
pub(super) fn dump_attributes(
    socket: &mut NftSocket,
    family: NetfilterProtoFamily,
    query: &NfTablesMessage,
) -> io::Result<Vec<Vec<u8>>> {
    socket.dump_with(family, query, |message| {
        Ok(message.get(HEADERS_LEN..).map(<[u8]>::to_vec))
    })
}
