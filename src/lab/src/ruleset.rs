//! Observes the nftables ruleset of a host.

use super::host::Host;
use super::wait::wait_for;
use anyhow::{Context, Result, ensure};
use socket2::{Domain, Protocol, Socket, Type};
use std::io::Read;

/// The number of transactions that have changed the ruleset of `host`.
///
/// # Errors
/// The kernel has no nf_tables.
pub fn generation(host: &Host) -> Result<u32> {
    const AF_NETLINK: i32 = 16;
    const NETLINK_NETFILTER: i32 = 12;
    const NFT_MSG_GETGEN: u16 = 10 << 8 | 16;
    const NLM_F_REQUEST: u16 = 1;
    /// The netlink header and the netfilter header.
    const REQUEST_LENGTH: u32 = 20;
    /// The value of the first attribute.
    const GENERATION_OFFSET: usize = 24;

    let mut socket = host.netns().run(|| {
        let protocol = Protocol::from(NETLINK_NETFILTER);
        Ok(Socket::new(
            Domain::from(AF_NETLINK),
            Type::RAW,
            Some(protocol),
        )?)
    })?;

    let mut request = REQUEST_LENGTH.to_ne_bytes().to_vec();
    request.extend(NFT_MSG_GETGEN.to_ne_bytes());
    request.extend(NLM_F_REQUEST.to_ne_bytes());
    request.resize(REQUEST_LENGTH as usize, 0);
    socket.send(&request)?;

    let mut reply = [0; 256];
    let length = socket.read(&mut reply)?;
    let value = reply[..length]
        .get(GENERATION_OFFSET..)
        .and_then(<[u8]>::first_chunk)
        .context("the reply has no generation")?;
    Ok(u32::from_be_bytes(*value))
}

/// Waits until frames renew the gate of `host`. The first two renewals are transactions.
///
/// # Errors
/// The timeout expires.
pub fn wait_for_frames(host: &Host) -> Result<()> {
    wait_for("the gate to accept frames", || {
        let rules = host.bash("nft list chain inet hamesh renew")?;
        ensure!(rules.contains("update @slots"), "{rules}");
        Ok(())
    })
}
