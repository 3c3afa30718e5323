//! Names of the devices with virtual MACs, as keepalived gives them: the first that is free of `vrrp.VRID`, for IPv6 `vrrp6.VRID`, then
//! `vrrp1.VRID` and on.

use super::group::RawInstance;
use hamesh_raft::command::Family;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// What stands before the VRID in place of `vrrp`.
#[derive(Default)]
pub(super) struct Prefixes {
    /// `vmac_prefix`.
    pub own: Option<String>,
    /// `vmac_addr_prefix`: of those of addresses that are elsewhere.
    pub elsewhere: Option<String>,
}

impl Prefixes {
    /// Names those that have no name yet.
    pub fn name_devices(&self, groups: &mut [RawInstance]) {
        let own = self.own.as_deref().unwrap_or("vrrp");
        let elsewhere = self.elsewhere.as_deref().unwrap_or(own);
        let given = groups.iter().filter_map(|group| Some(group.virtual_mac.as_ref()?.value.clone()));
        let mut taken: Vec<String> = given.filter(|name| !name.is_empty()).collect();
        for group in groups {
            let family = group.family();
            let Some(vrid) = group.vrid.as_ref().map(|vrid| vrid.value) else { continue };
            if let Some(device) = group.virtual_mac.as_mut().filter(|device| device.value.is_empty()) {
                device.value = free(own, vrid, family, &mut taken);
            }
            let addresses: Vec<IpAddr> = group.all_addresses().map(|address| address.value.addr()).collect();
            let mut made: BTreeMap<(String, Family), String> = BTreeMap::new();
            for address in addresses {
                let Some(placing) = group.address_options.get_mut(&address) else { continue };
                if let (None, Some(parent)) = (&placing.device, &placing.parent) {
                    let place = (parent.clone(), Family::of(address));
                    let name = made.entry(place).or_insert_with_key(|(_, of)| free(elsewhere, vrid, *of, &mut taken));
                    placing.device = Some(name.clone());
                }
            }
        }
    }
}

fn free(prefix: &str, vrid: u8, family: Family, taken: &mut Vec<String>) -> String {
    let six = family == Family::V6;
    let numbers = [0].into_iter().chain(six.then_some(6)).chain((1..=u8::MAX).filter(|number| *number != 6));
    let number = |number: u8| if number == 0 { String::new() } else { number.to_string() };
    let mut names = numbers.map(|n| format!("{prefix}{}.{vrid}", number(n)));
    let name = names.find(|name| !taken.contains(name)).unwrap_or_default();
    taken.push(name.clone());
    name
}
