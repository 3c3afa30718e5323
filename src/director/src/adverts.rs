//! Encodes, authenticates and validates the advertisements of one VRRP instance.

use super::action::{Action, Advertisement};
use super::context::Context;
use super::event::VrrpPacket;
use hamesh_config::InstanceConfig;
use hamesh_vrrp::address_lists::AddressLists;
use hamesh_vrrp::advert::{Advert, AdvertCodec, Discard, IpHeader};
use hamesh_vrrp::ah::{self, AhAuthenticator};
use hamesh_vrrp::hmac::{HmacAuthenticator, Timestamp};
use hamesh_vrrp::unicast::Unicast;
use hamesh_vrrp::{Auth, TTL};
use std::net::IpAddr;

/// The VRRP authentication type of a packet without an authentication header (RFC 2338).
const AUTH_TYPE_NONE: u8 = 0;
/// The VRRP authentication type of a packet with an IPsec authentication header.
const AUTH_TYPE_AH: u8 = 2;

/// Converts between one instance's advertisements and packets, and holds its authentication state.
pub(super) struct AdvertChannel {
    codec: AdvertCodec,
    /// Set if the instance uses the IPsec authentication header.
    ah: Option<AhAuthenticator>,
    /// Set if the instance uses HMAC authentication.
    hmac: Option<HmacAuthenticator>,
    /// The address lists that routers outside the cluster may expect in an advertisement.
    address_lists: AddressLists,
}

impl AdvertChannel {
    /// Creates the channel. `saved_lists` are the address lists of the previous process.
    pub(super) fn new(
        cx: &Context,
        config: &InstanceConfig,
        saved_lists: Option<AddressLists>,
    ) -> Self {
        let codec = config.advert_codec();
        let mut address_lists = saved_lists.unwrap_or_else(|| AddressLists::new(&codec.addresses));
        address_lists.set_local(cx.now(), &codec.addresses);

        let hmac = config.hmac.clone().map(HmacAuthenticator::new);
        Self {
            codec,
            ah: ah_authenticator(cx, config),
            hmac,
            address_lists,
        }
    }

    /// Applies a new configuration and keeps the replay protection state.
    pub(super) fn reconfigure(&mut self, cx: &Context, config: &InstanceConfig) {
        if config.auth != self.codec.auth {
            self.ah = ah_authenticator(cx, config);
        }

        match (&mut self.hmac, config.hmac.clone()) {
            (Some(hmac), Some(settings)) => hmac.reconfigure(settings),
            (hmac, settings) => *hmac = settings.map(HmacAuthenticator::new),
        }

        self.codec = config.advert_codec();
        self.address_lists
            .set_local(cx.now(), &self.codec.addresses);
    }

    pub(super) fn address_lists(&self) -> &AddressLists {
        &self.address_lists
    }

    pub(super) fn has_same_addresses(&self, advert: &Advert) -> bool {
        self.codec.has_same_addresses(advert)
    }

    /// Records the address list of a legacy peer. Returns true if the list is new.
    pub(super) fn learn_addresses(&mut self, cx: &Context, advert: &Advert) -> bool {
        self.address_lists.record_peer(cx.now(), &advert.addresses)
    }

    /// Authenticates and decodes a received packet, or returns the reason to discard it.
    pub(super) fn decode(
        &mut self,
        cx: &Context,
        config: &InstanceConfig,
        packet: &VrrpPacket,
    ) -> Result<Advert, Discard> {
        let VrrpPacket {
            header, payload, ..
        } = packet;
        if config.is_other_multicast_group(header.destination) {
            return Err(Discard::Destination);
        }

        // The header is checked before authentication, so that a routed copy of a packet cannot use
        // up the sequence number of the original.
        self.codec.validate_header(header)?;

        if let Some(ah) = &mut self.ah {
            let Some(ip_header) = &packet.ah_ip_header else {
                return Err(Discard::AuthType(AUTH_TYPE_NONE));
            };
            let message = ah.verify(ip_header, payload, header)?;
            return self.codec.decode(message, header);
        }

        if packet.ah_ip_header.is_some() {
            return Err(Discard::AuthType(AUTH_TYPE_AH));
        }

        if let Some(hmac) = &mut self.hmac {
            let message = hmac.verify(Timestamp::at(cx.unix_time()), payload, header)?;
            return self.codec.decode(&message, header);
        }

        self.codec.decode(payload, header)
    }

    /// Sends an advertisement to the multicast group, or to each unicast peer.
    pub(super) fn send(
        &mut self,
        cx: &mut Context,
        config: &InstanceConfig,
        source: IpAddr,
        priority: u8,
    ) {
        match &config.unicast {
            Some(unicast) => self.send_unicast(cx, config, unicast, source, priority),
            None => self.send_multicast(cx, config, source, priority),
        }
    }

    fn send_multicast(
        &mut self,
        cx: &mut Context,
        config: &InstanceConfig,
        source: IpAddr,
        priority: u8,
    ) {
        // Priority 0 is sent after the gate has closed the virtual MAC device.
        let interface = match &config.virtual_mac {
            Some(vmac) if priority > 0 && !config.vmac_xmit_base => vmac,
            Some(_) | None => &config.interface,
        };
        let header = IpHeader {
            source,
            destination: config.multicast_group(),
            ttl: TTL,
        };
        self.send_to(cx, config, interface, header, priority);
    }

    fn send_unicast(
        &mut self,
        cx: &mut Context,
        config: &InstanceConfig,
        unicast: &Unicast,
        source: IpAddr,
        priority: u8,
    ) {
        // The AH state is reset for each peer, so that all peers receive the same sequence numbers.
        let ah = self.ah.clone();
        for destination in unicast.destinations(source) {
            self.ah.clone_from(&ah);
            let header = IpHeader {
                source,
                destination,
                ttl: unicast.ttl,
            };
            self.send_to(cx, config, &config.interface, header, priority);
        }
    }

    /// Encodes, signs and emits the packets of one advertisement for one destination.
    fn send_to(
        &mut self,
        cx: &mut Context,
        config: &InstanceConfig,
        interface: &str,
        header: IpHeader,
        priority: u8,
    ) {
        let IpHeader {
            source,
            destination,
            ttl,
        } = header;

        // keepalived ignores an advertisement whose address list differs from its own, so each
        // known list gets a copy.
        let mut alternates = Vec::new();
        if !config.legacy_peers.is_empty() {
            for list in self.address_lists.alternates(cx.now()) {
                alternates.push(AdvertCodec {
                    addresses: list.to_vec(),
                    ..self.codec.clone()
                });
            }
        }

        for codec in std::iter::once(&self.codec).chain(&alternates) {
            let mut bytes = codec.encode(priority, source, destination);
            if let Some(hmac) = &mut self.hmac {
                bytes = hmac.sign(Timestamp::at(cx.unix_time()), bytes, source, destination);
            }
            if let (Some(ah), IpAddr::V4(source), IpAddr::V4(destination)) =
                (&mut self.ah, source, destination)
            {
                bytes = ah.sign(source, destination, ttl, &bytes);
            }

            cx.emit(Action::Advertise(Advertisement {
                interface: interface.to_owned(),
                header,
                ah: self.ah.is_some(),
                bytes,
            }));
        }
    }
}

fn ah_authenticator(cx: &Context, config: &InstanceConfig) -> Option<AhAuthenticator> {
    let Auth::Ah(key) = config.auth else {
        return None;
    };
    Some(AhAuthenticator::new(
        key,
        ah::initial_sequence(cx.unix_time()),
    ))
}
