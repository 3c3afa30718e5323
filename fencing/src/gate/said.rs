//! What VRRP routers on this host say, noted by the kernel before the gate judges it.
//!
//! A guard stands beside a keepalived that it does not start, configure or ask. What that says of itself it says in its
//! adverts: that it is MASTER, with which priority, and that it lives. An address on an interface says less: it outlives a
//! killed keepalived. Packet sockets see no advert that a shut gate drops; here it is noted first, in a set whose elements
//! the kernel makes and renews, one for each device, virtual router and priority.

use super::batch::Kernel;
use super::rules::Table;
use super::sets::{Set, device_name};
use super::{Gate, GateError, unread};
use crate::clock::LeaseInstant;
use hamesh_raft::command::Family;
use netlink_packet_netfilter::nftables::SetElementAttribute;
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

/// Longer than anybody wants to know; then it is forgotten.
pub(super) const KEPT: Duration = Duration::from_secs(600);

/// What [`DEVICE`] bytes of name are followed by: virtual router and priority.
const DEVICE: usize = 16;

/// The last time that a virtual router was advertised with a priority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedAdvertisement {
    /// Out of which device.
    pub device: String,
    /// Over which family.
    pub family: Family,
    /// The virtual router.
    pub vrid: u8,
    /// 0 says that it stops.
    pub priority: u8,
    /// How long ago.
    pub age: Duration,
}

impl Gate {
    /// What VRRP routers on this host have said in the last minutes, each priority's last time, whether or not it passed.
    /// Nothing is noted unless somebody else is beside this gate ([`super::Devices::made_elsewhere`]).
    ///
    /// # Errors
    /// The kernel could not be asked.
    pub fn observed_advertisements(&mut self) -> Result<Vec<ObservedAdvertisement>, GateError> {
        let now = LeaseInstant::now();
        for family in Family::ALL {
            for (word, left) in self.kernel.said(family).map_err(unread)? {
                self.said.insert(word, now + left);
            }
        }
        self.said.retain(|_, until| !now.reached(*until));
        let said = self.said.iter().map(|((device, family, vrid, priority), until)| ObservedAdvertisement {
            device: device.clone(),
            family: *family,
            vrid: *vrid,
            priority: *priority,
            age: KEPT.saturating_sub(now.until(*until)),
        });
        Ok(said.collect())
    }
}

/// Device, family, virtual router and priority.
type Word = (String, Family, u8, u8);
/// What was heard, and until when it is known. The kernel forgets all of it with a gate that somebody has flushed, and a keepalived
/// that has not been heard since is no less MASTER.
pub(super) type Heard = BTreeMap<Word, LeaseInstant>;

impl Kernel {
    /// With how long each is known yet.
    fn said(&mut self, family: Family) -> io::Result<Vec<(Word, Duration)>> {
        let parse = |element: &Vec<SetElementAttribute>| {
            let left = element.iter().find_map(|attribute| {
                if let SetElementAttribute::Expiration(left) = attribute {
                    Some(Duration::from_millis(*left))
                } else {
                    None
                }
            });
            let key = super::survey::key(element)?;
            let (device, [vrid, priority, ..]) = key.split_at_checked(DEVICE)? else { return None };
            Some(((device_name(device)?, family, *vrid, *priority), left?.min(KEPT)))
        };
        Ok(self.elements(Table::Inet, Set::Adverts(family))?.iter().filter_map(parse).collect())
    }
}
