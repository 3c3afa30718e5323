//! Lists the flowtables of other programs. Their packets bypass the hooks of the `inet` table.

use super::netlink::{NFTA_DEVICE_NAME, NFTA_DEVICE_PREFIX, NftSocket};
use netlink_packet_core::{DecodeError, DefaultNla, Nla, NlasIterator};
use netlink_packet_netfilter::NetfilterProtoFamily;
use netlink_packet_netfilter::nftables::NfTablesMessage;
use std::io;

const NFTA_FLOWTABLE_NAME: u16 = 2;
const NFTA_FLOWTABLE_HOOK: u16 = 3;
const NFTA_FLOWTABLE_FLAGS: u16 = 7;
const NFTA_FLOWTABLE_HOOK_DEVS: u16 = 3;
const NFT_FLOWTABLE_HW_OFFLOAD: u32 = 1;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Flowtable {
    pub(super) name: String,
    /// The devices on which it receives packets. A wildcard ends with `*`.
    pub(super) devices: Vec<String>,
    /// Whether network cards may forward its packets, which then pass no hook at all.
    pub(super) is_offloaded: bool,
}

/// The flowtables of all tables in the socket's network namespace.
pub(super) fn list(socket: &mut NftSocket) -> io::Result<Vec<Flowtable>> {
    let query = NfTablesMessage::GetFlowTable(Vec::new());

    let mut flowtables = Vec::new();
    for message in socket.dump(NetfilterProtoFamily::Unspec, &query)? {
        if let NfTablesMessage::NewFlowTable(attributes) = message {
            flowtables.push(parse(&attributes).map_err(io::Error::other)?);
        }
    }

    Ok(flowtables)
}

fn parse(attributes: &[DefaultNla]) -> Result<Flowtable, DecodeError> {
    let mut flowtable = Flowtable::default();
    for attribute in attributes {
        let mut value = vec![0; attribute.value_len()];
        attribute.emit_value(&mut value);

        match attribute.kind() {
            NFTA_FLOWTABLE_NAME => flowtable.name = parse_string(&value),
            NFTA_FLOWTABLE_HOOK => flowtable.devices = parse_devices(&value)?,
            NFTA_FLOWTABLE_FLAGS => {
                let flags = value.first_chunk().copied().map_or(0, u32::from_be_bytes);
                flowtable.is_offloaded = flags & NFT_FLOWTABLE_HW_OFFLOAD != 0;
            }
            _ => {}
        }
    }

    Ok(flowtable)
}

fn parse_devices(hook: &[u8]) -> Result<Vec<String>, DecodeError> {
    let mut devices = Vec::new();
    for attribute in NlasIterator::new(hook) {
        let attribute = attribute?;
        if attribute.kind() != NFTA_FLOWTABLE_HOOK_DEVS {
            continue;
        }

        for device in NlasIterator::new(attribute.value()) {
            let device = device?;
            match device.kind() {
                NFTA_DEVICE_NAME => devices.push(parse_string(device.value())),
                NFTA_DEVICE_PREFIX => devices.push(parse_string(device.value()) + "*"),
                _ => {}
            }
        }
    }

    Ok(devices)
}

fn parse_string(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes)
        .trim_end_matches('\0')
        .to_owned()
}
