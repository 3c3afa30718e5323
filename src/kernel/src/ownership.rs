//! Decides which of the kernel's objects belong to hamesh. It changes and deletes no others.
//!
//! hamesh marks each object that it creates, so the answer survives a crash and needs no file:
//!
//! | Object | Mark | Shown as |
//! |---|---|---|
//! | VIP | `IFA_PROTO` 112 | `proto 0x70` |
//! | Static address | `IFA_PROTO` 113 | `proto 0x71` |
//! | Route, rule | Protocol 112 | `proto 112` |
//! | Virtual MAC device | `IFLA_IFALIAS` | `alias hamesh` |
//!
//! The netlink clients of this module's parent apply these rules themselves, so a caller cannot
//! bypass them by naming an object. IPVS has no marks; `lvs/ownership.rs` records its services
//! instead.

use netlink_packet_route::address::{AddressAttribute, AddressMessage, AddressProtocol};
use netlink_packet_route::link::{LinkAttribute, LinkMessage};
use std::sync::LazyLock;
use std::time::Duration;

/// The `IFA_PROTO` mark of a VIP.
pub(super) const VIP_PROTOCOL: u8 = 112;
/// The `IFA_PROTO` mark of a static address. It has its own mark because, unlike a VIP, a static
/// address can be the source of advertisements.
pub(super) const STATIC_PROTOCOL: u8 = 113;
/// The `IFLA_IFALIAS` mark of a virtual MAC device.
const DEVICE_ALIAS: &str = "hamesh";

/// The longest lifetime of an [`Origin::PossibleVip`]. Every VIP has a shorter lifetime, and a DHCP
/// lease that is being renewed has a longer one.
const MAX_VIP_LIFETIME: Duration = Duration::from_mins(2);

/// Whether the running kernel stores `IFA_PROTO`, which Linux 5.18 introduced.
static KERNEL_MARKS_ADDRESSES: LazyLock<bool> = LazyLock::new(|| {
    let release = rustix::system::uname()
        .release()
        .to_string_lossy()
        .into_owned();
    let mut numbers = release
        .split(|c: char| !c.is_ascii_digit())
        .map(|number| number.parse().unwrap_or(0_u32));
    let major = numbers.next();
    let minor = numbers.next();

    (major, minor) >= (Some(5), Some(18))
});

/// The creator of an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// hamesh added it as a VIP.
    Vip,
    /// An address with a lifetime as short as that of a VIP, on Linux before 5.18, which stores no
    /// mark. It belongs to hamesh if the configuration or the gate lists it.
    PossibleVip,
    /// hamesh added it from `[static]`.
    Static,
    /// The operator or another program added it.
    Foreign,
}

impl Origin {
    /// Classifies the address in `message`. `lifetime` is `None` for a permanent address.
    pub(super) fn of(message: &AddressMessage, lifetime: Option<Duration>) -> Self {
        if has_protocol(message, VIP_PROTOCOL) {
            Self::Vip
        } else if has_protocol(message, STATIC_PROTOCOL) {
            Self::Static
        } else if !*KERNEL_MARKS_ADDRESSES
            && lifetime.is_some_and(|lifetime| lifetime <= MAX_VIP_LIFETIME)
        {
            Self::PossibleVip
        } else {
            Self::Foreign
        }
    }

    /// Whether hamesh may remove the address, provided that the caller knows it as a VIP.
    pub fn is_own_vip(self) -> bool {
        matches!(self, Self::Vip | Self::PossibleVip)
    }
}

/// Whether the address has the `IFA_PROTO` mark `protocol`.
pub(super) fn has_protocol(message: &AddressMessage, protocol: u8) -> bool {
    let mark = AddressAttribute::Protocol(AddressProtocol::Other(protocol));
    message.attributes.contains(&mark)
}

/// Returns the attribute that marks a device as hamesh's.
pub(super) fn device_mark() -> LinkAttribute {
    LinkAttribute::IfAlias(DEVICE_ALIAS.to_owned())
}

pub(super) fn is_own_device(link: &LinkMessage) -> bool {
    link.attributes.contains(&device_mark())
}
