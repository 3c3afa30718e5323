//! What is held, with other addresses, prefixes, routes or rules: what stays is not interrupted.

use super::Hands;
use crate::model::address::{Interface, Vip};
use crate::model::route::Routing;
use crate::node::served::Served;
use hamesh_fencing::gate::GateError;
use hamesh_raft::command::GroupDefinition;

impl Hands {
    /// Holds groups of a lease as the second definition of each says, not as the first. `Ok` means that the gate is shut for every
    /// address that is gone.
    pub(crate) fn amend(&mut self, groups: &[(GroupDefinition, GroupDefinition)]) -> Result<(), GateError> {
        let held = groups.iter().filter(|(before, _)| self.held.contains(before));
        let (before, after): (Vec<_>, Vec<_>) = held.cloned().unzip();
        if !before.is_empty() {
            self.update_gate(|gate| gate.amend(&before, &after))?;
        }
        self.held.retain(|held| !before.contains(held));
        self.held.extend(after);
        self.permit();
        Ok(())
    }

    /// What a group has is no leftover of another one.
    pub(crate) fn take_up(&mut self, served: &Served) {
        self.leftovers.take_up(served);
    }

    /// Other addresses or prefixes of a group whose addresses are here, or other routes and rules: the new ones stand before the old
    /// ones go.
    pub(crate) async fn exchange(&mut self, served: &Served, before: &[(Interface, Vec<Vip>)], routing: &Routing) {
        if self.guard {
            return;
        }
        self.leftovers.take_up(served);
        // With an address the kernel takes the source from routes, and says nothing of it.
        let mut sourceless = false;
        for (interface, vips) in served.placed() {
            let was_here = |vip: &Vip| before.iter().any(|(place, before)| place == interface && before.contains(vip));
            if vips.iter().all(was_here) {
                continue;
            }
            // Over IPv6 an address has one prefix, and another one only when it comes anew.
            let kind = |vip: &Vip| (vip.prefix_len, vip.attributes.peer);
            let turns =
                |old: &&Vip| old.address.is_ipv6() && vips.iter().any(|new| new.is_same_address(old) && kind(new) != kind(old));
            let old = before.iter().filter(|(place, _)| place == interface).flat_map(|(_, before)| before);
            let turned: Vec<Vip> = old.filter(turns).copied().collect();
            if !turned.is_empty() {
                drop(self.interfaces.clear(interface, &turned));
                sourceless = true;
            }
            let life = self.life();
            if let Err(error) = self.interfaces.set(interface, vips, life).await {
                tracing::error!(group = %served.name, %error, "not all of its addresses are there until they are refreshed");
            }
        }
        let fresh = &served.config.routing;
        let stale = if sourceless { routing.clone() } else { routing.without(fresh) };
        if sourceless || fresh != routing {
            // One network in one table of one metric has one route.
            let changed = self.interfaces.unroute(&stale).await.and(self.interfaces.route(fresh).await);
            if let Err(error) = changed {
                tracing::error!(group = %served.name, %error, "the routes and rules are not as configured");
            }
        }
        for (interface, vips) in before {
            let here =
                |vip: &Vip| served.placed().any(|(place, now)| place == interface && now.iter().any(|now| now.is_same_address(vip)));
            let gone: Vec<Vip> = vips.iter().filter(|vip| !here(vip)).copied().collect();
            self.leftovers.leave_at(&served.name, interface, &gone);
        }
    }
}
