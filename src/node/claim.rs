//! The hands of a director: what a claim and an unclaim do to the machine, in their order.
//!
//! Claim: the may-act record (written before), IPVS, addresses, gate, advert, announcement. Unclaim: gate, IPVS, the priority-0
//! advert, the record, the Release, addresses. What counts is the shut gate: an address that is still there answers nobody, and
//! one that cannot be removed is tried again and shown.

mod exchange;
mod leftovers;

use super::announce::{Announcer, Permit};
use crate::lvs::Lvs;
use super::cleanup::GATE_LEFT;
use super::fault_injection::kill_point;
use super::interfaces::{Interfaces, Sight};
use super::lane::GateStatus;
use super::lans;
use super::lease_tracker::LeaseTracker;
use super::outbox::Outbox;
use super::served::{self, Served};
use crate::config::Config;
use crate::model::address::{Interface, Vip};
use crate::model::address::Mac;
use crate::model::event::LeaseEvent;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::gate::{Gate, GateError, ObservedAdvertisement};
use hamesh_fencing::record::{LeaseRecord, RecordFile};
use hamesh_raft::command::{GroupDefinition, GroupName, FencingToken};
use leftovers::Leftovers;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::sleep;

/// Between two refreshes of addresses at least: they live for a second more than they are set for.
const REFRESH: Duration = Duration::from_millis(500);

/// Addresses normally live for one lease, because any process can flush the gate of a killed daemon. Refreshing
/// thousands that often costs as much as advertising them, so behind a persistent gate the lifetime grows with their number.
const LIFETIME_PER_ADDRESS: Duration = Duration::from_millis(15);
/// Limits that growth: after a crash the addresses remain behind rules that another process may flush.
const MAX_ADDRESS_LIFETIME: Duration = Duration::from_secs(60);

/// Between two tries to put the gate back.
const AGAIN: Duration = Duration::from_secs(1);

/// Between two looks at what is being removed, for whoever has to wait for it.
const MOMENT: Duration = Duration::from_millis(1);

/// A lease that this director was granted, with the groups that move with it.
pub(crate) struct Grant<'a> {
    pub(crate) groups: Vec<&'a Served>,
    pub(crate) token: FencingToken,
    pub(crate) definition: &'a GroupDefinition,
}

impl Grant<'_> {
    fn fits(&self) -> Result<(), String> {
        if served::common(self.groups.iter().map(|served| &served.definition)).as_ref() == Some(self.definition) {
            return Ok(());
        }
        Err("the group was granted with other addresses than this node's".to_owned())
    }
}

/// Gate, addresses, sockets and record.
pub(crate) struct Hands {
    /// `None` after [`Self::clear`] has returned it, or if fault injection disables it.
    gate: Option<Gate>,
    /// keepalived puts addresses and services there, and takes them away: only the gate is ours.
    guard: bool,
    balance: Lvs,
    interfaces: Interfaces,
    record: RecordFile,
    /// The length of a lease.
    ttl: Duration,
    /// When the addresses that are held are set anew, before one of them ends.
    refresh: LeaseInstant,
    /// The shortest that one was set for since they were last.
    shortest: Duration,
    /// What was last armed for.
    deadline: LeaseInstant,
    held: BTreeSet<GroupDefinition>,
    /// What passes though it is not held.
    local: Option<(BTreeSet<IpAddr>, BTreeSet<Mac>)>,
    /// What nothing is delivered to, held or not. `None`: as an earlier run had it.
    deaf: Option<BTreeSet<IpAddr>>,
    leftovers: Leftovers,
    /// The devices with virtual MACs.
    devices: BTreeSet<String>,
    pub(super) announcer: Announcer,
    pub(super) outbox: Outbox,
    pub(super) lease_tracker: LeaseTracker,
    /// Where the gate does not see announcements.
    pub(super) permit: Option<Permit>,
    /// When the gate was whole, or put back, for the last time.
    whole: LeaseInstant,
    /// When it is looked at again, after a failure.
    again: LeaseInstant,
    trouble: Option<String>,
}

impl Hands {
    pub(crate) fn new(
        gate: Option<Gate>,
        guard: bool,
        balance: Lvs,
        interfaces: Interfaces,
        devices: BTreeSet<String>,
        record: RecordFile,
        ttl: Duration,
    ) -> Self {
        let held = gate.iter().flat_map(Gate::held).cloned().collect();
        let permit = gate.as_ref().is_some_and(|gate| !gate.fences_packet_sockets()).then(Permit::default);
        Self {
            gate,
            guard,
            balance,
            interfaces,
            record,
            ttl,
            refresh: LeaseInstant::default(),
            shortest: Duration::MAX,
            deadline: LeaseInstant::default(),
            held,
            local: None,
            deaf: None,
            leftovers: Leftovers::default(),
            devices,
            announcer: Announcer::default(),
            outbox: Outbox::default(),
            lease_tracker: LeaseTracker::default(),
            permit,
            whole: LeaseInstant::now(),
            again: LeaseInstant::default(),
            trouble: None,
        }
    }

    /// Has the services of groups put into IPVS: the first step of a claim. `None`: there is nothing to wait for, no services,
    /// or a gate that a killed hamesh has left open.
    pub(crate) fn program(&self, groups: &[&Served]) -> Option<impl Future<Output = ()> + Send + 'static> {
        let balanced: Vec<GroupName> = groups.iter().filter(|one| one.balanced).map(|one| one.name.clone()).collect();
        if balanced.is_empty() {
            return None;
        }
        let open = groups.iter().all(|served| self.holds(&served.definition));
        let programmed = self.balance.enable(balanced);
        (!open).then_some(programmed)
    }

    /// Has the addresses of a lease whose services are in put on their interfaces: the second step. All of it is ordered when this
    /// returns; what was done for a claim that fails stays done, and [`Self::unclaim`] follows.
    pub(crate) fn place(&mut self, grant: &Grant<'_>) -> impl Future<Output = Result<(), String>> + Send + use<> {
        tracing::trace!("claiming");
        kill_point("claim", 1);
        let groups = &grant.groups;
        let placed = grant.fits().map(|()| {
            groups.iter().for_each(|served| self.leftovers.take_up(served));
            let placed = groups.iter().flat_map(|served| served.placed());
            let places = placed.map(|(interface, vips)| (interface.clone(), vips.to_vec())).collect();
            let routing = groups.iter().map(|served| &served.config.routing).filter(|routing| !routing.is_empty());
            let (routing, life) = (routing.cloned().collect(), self.life());
            (!self.guard).then(|| self.interfaces.place(places, routing, life))
        });
        async move {
            match placed? {
                Some(placed) => placed.await,
                None => Ok(()),
            }
        }
    }

    /// Opens the gate for leases whose addresses are there, all at once: a thousand are not to wait for a thousand answers of the
    /// kernel.
    pub(crate) fn open(&mut self, grants: &[Grant<'_>]) -> Result<(), String> {
        kill_point("claim", 2);
        let definitions: Vec<GroupDefinition> = grants.iter().flat_map(|grant| definitions(&grant.groups)).collect();
        self.update_gate(|gate| gate.hold(&definitions)).map_err(|error| error.to_string())?;
        self.held.extend(definitions);
        self.permit();
        kill_point("claim", 3);
        for grant in grants {
            self.lease_tracker.report_acquired(&grant.groups, grant.token);
            for served in &grant.groups {
                tracing::info!(group = %served.name, token = %grant.token, "claimed");
            }
        }
        Ok(())
    }

    /// Unclaims the groups of a lease; their addresses go with the next [`Self::tidy`]. `Ok` means that the gate is shut for
    /// all of them.
    pub(crate) fn unclaim(&mut self, groups: &[&Served], token: FencingToken) -> Result<(), GateError> {
        tracing::trace!("unclaiming");
        self.lease_tracker.report_released(groups);
        kill_point("release", 1);
        let definitions = definitions(groups);
        self.held.retain(|held| !definitions.iter().any(|gone| gone.covers(held)));
        let shut = self.update_gate(|gate| gate.release(&definitions));
        self.permit();
        kill_point("release", 2);
        for served in groups {
            if !self.guard {
                // Nothing answers for them any more: the next holder need not wait for it.
                self.leftovers.leave(served);
            }
            if served.balanced {
                self.balance.disable(served.name.clone());
            }
        }
        kill_point("release", 3);
        for served in groups {
            tracing::info!(group = %served.name, %token, "unclaimed");
        }
        shut
    }

    /// Keeps the gate and the addresses alive until `deadline`. Returns whether the gate was shut before, and has kept back
    /// what was said of VIPs that are held.
    pub(crate) fn arm(&mut self, deadline: LeaseInstant, groups: &BTreeMap<GroupName, Served>) -> bool {
        // The lease is valid even if arming fails.
        self.lease_tracker.report(LeaseEvent::Renewed(deadline));
        let was_shut = self.trouble.is_some() || LeaseInstant::now().reached(self.deadline);
        let armed = self.update_gate(|gate| match gate.arm(deadline) {
            // A stall during the update has shut the gate, but the lease may still be valid. Waiting for the next
            // renewal would turn that stall into an outage.
            Err(GateError::Late) => gate.arm(deadline),
            result => result,
        });
        // A gate that was not armed closes by itself; the next renewal tries again.
        self.trouble = armed.err().map(|error| format!("the gate was not armed: {error}"));
        if let Some(trouble) = &self.trouble {
            tracing::warn!("{trouble}");
            return false;
        }
        self.deadline = deadline;
        self.interfaces.live_until(deadline);
        self.permit();
        let now = LeaseInstant::now();
        // What was due while the gate was shut has not been done.
        if !self.guard && (was_shut || now.reached(self.refresh)) {
            let life = self.life();
            let held = groups.values().filter(|served| self.held.contains(&served.definition));
            let places = held.flat_map(Served::placed).map(|(interface, vips)| (interface.clone(), vips.to_vec()));
            if self.interfaces.refresh(places.collect(), life) {
                // What this does not reach is reached by the next.
                self.refresh = now + (self.shortest / 2).max(REFRESH);
                self.shortest = life;
            }
        }
        was_shut && !self.held.is_empty()
    }

    fn update_gate(&mut self, update: impl FnOnce(&mut Gate) -> Result<(), GateError>) -> Result<(), GateError> {
        self.gate.as_mut().map_or(Ok(()), update)
    }

    /// What addresses are to be set for now. They are refreshed in time.
    fn life(&mut self) -> Duration {
        let life = if self.gate.as_ref().is_some_and(Gate::is_persistent) {
            let addresses: usize = self.held.iter().map(|held| held.addresses.len()).sum();
            let scaled = LIFETIME_PER_ADDRESS.saturating_mul(u32::try_from(addresses).unwrap_or(u32::MAX));
            self.ttl.max(scaled.min(MAX_ADDRESS_LIFETIME))
        } else {
            self.ttl
        };
        self.shortest = self.shortest.min(life);
        self.refresh = self.refresh.earlier(LeaseInstant::now() + (life / 2).max(REFRESH));
        life
    }

    /// What is held may be announced until the deadline.
    fn permit(&self) {
        if let Some(permit) = &self.permit {
            permit.give(self.held.iter().flat_map(|held| held.addresses.iter().copied()).collect(), self.deadline);
        }
    }

    /// Something was changed on an interface: what is held of the groups that are `on` it is to be there, and of all of them their
    /// routes. Of a thousand VIPs in one place it is asked once what is there.
    pub(crate) fn look_after<'a>(&mut self, groups: impl Iterator<Item = &'a Served>, on: impl Fn(&Served) -> bool) {
        let (mut places, mut routing): (Vec<(&Interface, Vec<Vip>)>, _) = (Vec::new(), Vec::new());
        for served in groups.filter(|served| !self.guard && self.held.contains(&served.definition)) {
            for (interface, here) in served.placed().filter(|_| on(served)) {
                match places.iter_mut().find(|(place, _)| *place == interface) {
                    Some((_, vips)) => vips.extend(here),
                    None => places.push((interface, here.to_vec())),
                }
            }
            routing.extend(Some(&served.config.routing).filter(|routing| !routing.is_empty()).cloned());
        }
        let life = self.life();
        for (place, vips) in places {
            if !self.interfaces.restore(place, &vips, life) {
                self.refresh = LeaseInstant::default();
            }
        }
        self.interfaces.reroute(routing);
    }

    /// Lets pass what `members` forward to `addresses`, whoever holds them.
    pub(crate) fn serve_locally(&mut self, addresses: BTreeSet<IpAddr>, members: BTreeSet<Mac>) {
        let is_so = self.local.as_ref() == Some(&(addresses.clone(), members.clone()));
        let Some(gate) = self.gate.as_mut().filter(|_| !is_so) else { return };
        let (to, from): (Vec<_>, Vec<_>) = (addresses.iter().copied().collect(), members.iter().copied().collect());
        match gate.set_localnode(&to, &from) {
            Ok(()) => self.local = Some((addresses, members)),
            Err(error) => tracing::error!(%error, "this director is no real server of others; trying again"),
        }
    }

    /// Takes no packets to `addresses`.
    pub(crate) fn refuse(&mut self, addresses: BTreeSet<IpAddr>) {
        // Beside a keepalived that is its own matter.
        let differs = !self.guard && self.deaf.as_ref() != Some(&addresses);
        let Some(gate) = self.gate.as_mut().filter(|_| differs) else { return };
        match gate.set_no_accept(&addresses.iter().copied().collect::<Vec<_>>()) {
            Ok(()) => self.deaf = Some(addresses),
            Err(error) => tracing::error!(%error, "packets to VIPs with `accept = false` are taken; trying again"),
        }
    }

    /// Guards what `configs` say, instead of what was guarded before. What is held is among that.
    pub(crate) async fn guard(&mut self, configs: &[&Config]) -> Result<(), String> {
        let made: BTreeSet<String> = configs.iter().flat_map(|config| lans::made(config)).collect();
        // Unguarded they would teach switches a MAC that another node has.
        for device in &self.devices - &made {
            self.interfaces.remove_device(&device).await?;
        }
        self.devices = made;
        let groups: Vec<_> = configs.iter().flat_map(|config| config.definitions()).collect();
        self.update_gate(|gate| gate.reconfigure(&groups, &lans::gate_devices(configs))).map_err(|error| error.to_string())
    }

    /// Interfaces have come or gone: what of them the gate looks at is to be looked at.
    pub(crate) fn interfaces_changed(&mut self) -> Result<(), GateError> {
        self.update_gate(Gate::interfaces_changed)
    }

    /// Brings a device with a virtual MAC up, which the gate looks at already.
    pub(crate) async fn raise(&self, device: &Interface) -> Result<(), String> {
        self.interfaces.raise(device).await
    }

    /// As [`Interfaces::look_at`].
    pub(crate) fn look_at(&self, sight: Sight) {
        self.interfaces.look_at(sight);
    }

    /// What is behind a group, services or none, has changed while it may be held.
    pub(crate) fn balance(&self, served: &Served) {
        if !served.balanced {
            self.balance.disable(served.name.clone());
        } else if self.holds(&served.definition) {
            drop(self.balance.enable(vec![served.name.clone()]));
        }
    }

    /// Shuts the whole gate.
    pub(crate) fn shut(&mut self) -> Result<(), GateError> {
        self.lease_tracker.report(LeaseEvent::ReleasedAll);
        self.update_gate(Gate::close)?;
        self.balance.disable_all();
        self.held.clear();
        self.permit();
        Ok(())
    }

    /// Replaces the may-act record. Where that fails, nothing may be claimed, released or opened that relies on it.
    pub(crate) fn record(&mut self, record: Option<&LeaseRecord>) -> std::io::Result<()> {
        kill_point("record", 1);
        self.record.write(record)?;
        kill_point("record", 2);
        Ok(())
    }

    /// Removes what was unclaimed, at first at once; puts a gate back that somebody else has changed (kernels before 6.9).
    pub(crate) fn tidy(&mut self) {
        let now = LeaseInstant::now();
        if let Some(gate) = self.gate.as_mut()
            && now.reached(self.again)
        {
            match gate.is_intact().and_then(|whole| if whole { Ok(true) } else { gate.repair().map(|()| false) }) {
                Ok(whole) => {
                    let before = std::mem::replace(&mut self.whole, now);
                    if !whole {
                        tracing::warn!(
                            at_most = ?LeaseInstant::now().since(before),
                            "others have changed the rule set: the gate may have been away, and is back"
                        );
                    }
                }
                Err(GateError::Late) => tracing::warn!("the gate is back, and shut until the lease is renewed"),
                Err(error) => {
                    self.again = now + AGAIN;
                    tracing::error!(%error, "the gate is not as it should be");
                }
            }
        }
        self.leftovers.remove(now, &self.interfaces);
    }

    /// What a keepalived on this host has said; nothing where it cannot be asked for.
    pub(crate) fn said(&mut self) -> Option<Vec<ObservedAdvertisement>> {
        let said = self.gate.as_mut()?.observed_advertisements();
        said.inspect_err(|error| tracing::warn!(%error, "what keepalived says is not heard")).ok()
    }

    /// The wall clock was set.
    pub(crate) fn wall_clock(&mut self) {
        if let Some(gate) = self.gate.as_mut()
            && let Err(error) = gate.rearm_wall_clock()
        {
            tracing::warn!(%error, "the gate was not armed for the new wall clock");
        }
    }

    /// Removes services, addresses and devices at a stop. Returns the gate if nothing needs it any longer.
    pub(crate) async fn clear(&mut self) -> Option<Gate> {
        if self.guard {
            tracing::info!("gate left closed because keepalived may be MASTER; `hamesh guard --off` removes it");
            return None;
        }
        self.balance.shut_down().await;
        self.leftovers.hurry();
        self.tidy();
        while self.leftovers.is_fresh() {
            sleep(MOMENT).await;
            self.tidy();
        }
        if !self.leftovers.is_empty() {
            tracing::error!(addresses = ?self.leftovers, "{GATE_LEFT}");
            return None;
        }
        for device in &self.devices {
            if let Err(error) = self.interfaces.remove_device(device).await {
                tracing::error!(%error, "{GATE_LEFT}");
                return None;
            }
        }
        self.gate.take()
    }

    pub(crate) fn holds(&self, definition: &GroupDefinition) -> bool {
        self.held.contains(definition)
    }

    pub(crate) fn holds_any(&self) -> bool {
        !self.held.is_empty()
    }

    /// Whether the next [`Self::tidy`] has something to remove.
    pub(crate) fn is_untidy(&self) -> bool {
        self.leftovers.is_waiting()
    }

    /// Whether addresses are left that are not removed yet.
    pub(crate) fn has_leftovers(&self) -> bool {
        !self.leftovers.is_empty()
    }

    pub(crate) fn leftovers(&self, group: &str) -> usize {
        self.leftovers.of(group)
    }

    pub(crate) fn gate(&self) -> GateStatus {
        self.gate.as_ref().map_or(GateStatus::Off, |gate| GateStatus::Rules {
            persistent: gate.is_persistent(),
            packet_sockets: gate.fences_packet_sockets(),
        })
    }

    /// What a person should know.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let balance = self.balance.status();
        let refused =
            balance.service_error.into_iter().chain(balance.settings_error).map(|why| format!("IPVS is not as it should be: {why}"));
        self.trouble.iter().cloned().chain(refused).collect()
    }
}

fn definitions(groups: &[&Served]) -> Vec<GroupDefinition> {
    groups.iter().map(|served| served.definition.clone()).collect()
}
