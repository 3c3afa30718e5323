//! Address conflict detection (RFC 5227 section 2.4) for the VIPs of MASTER instances.
//!
//! A switch does not show a MASTER the replies that another host sends to clients. The MASTER
//! therefore probes its own VIPs in turn, and announces them again if another host replies.
//!
//! A packet that maps a VIP to an unknown MAC address makes its sender a *suspect*. The host first
//! verifies that the MAC address is not one of its own, and [`Conflicts::defend`] then reacts.

use super::action::{Action, SuspectedConflict};
use super::context::Context;
use super::event::NeighbourPacket;
use super::instances::Instances;
use super::peer_links::PeerLinks;
use super::peers::Peers;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_model::InstanceName;
use hamesh_state::command::Family;
use hamesh_vrrp::conflict::{Conflict, ConflictDetector};
use hamesh_vrrp::deadline::Deadline;
use hamesh_vrrp::neighbour::format_mac;
use hamesh_vrrp::reachability::Probe;
use hamesh_vrrp::router;
use std::net::IpAddr;
use std::time::Duration;

/// The longest duration of one pass over all VIPs, as far as [`MIN_INTERVAL`] allows.
const PASS_DURATION: Duration = Duration::from_millis(500);
/// The minimum time between two probes, and between two verifications of a suspect.
const MIN_INTERVAL: Duration = Duration::from_millis(50);

/// Probes the VIPs of MASTER instances, and defends them against other hosts.
#[derive(Default)]
pub(super) struct Conflicts {
    detector: ConflictDetector,
    /// The VIPs that remain to be probed in this pass.
    pass: Vec<ProbedVip>,
    /// The time between two probes of this pass, unless [`MIN_INTERVAL`] is longer.
    interval: Duration,
    probe_at: Option<Deadline>,
    /// The suspect to verify at `verify_at`. Keeping only the latest bounds the cost of a flood.
    suspect: Option<SuspectedConflict>,
    verify_at: Option<LeaseInstant>,
}

/// A VIP that is waiting for its probe.
struct ProbedVip {
    instance: InstanceName,
    address: IpAddr,
}

impl Conflicts {
    /// Starts probing. It stops by itself when no instance is MASTER.
    pub(super) fn start_probing(&mut self, cx: &Context) {
        self.probe_at
            .get_or_insert(Deadline::exact(cx.now() + MIN_INTERVAL));
    }

    /// Records a suspect if `packet` maps a VIP of a MASTER instance to an unknown MAC address.
    pub(super) fn receive(
        &mut self,
        cx: &Context,
        instances: &Instances,
        peers: &Peers,
        packet: &NeighbourPacket,
    ) {
        let NeighbourPacket { address, mac, .. } = *packet;
        let Some(instance) = instances.with_vip(&packet.interface, address) else {
            return;
        };
        if !instance.is_master() {
            return;
        }

        let mut known_macs = peers
            .director_macs(instance)
            .chain(instance.attachment().link.mac);
        if known_macs.any(|known| known == mac) {
            return;
        }

        self.suspect = Some(SuspectedConflict {
            instance: instance.name().clone(),
            address,
            mac,
        });
        self.verify_at.get_or_insert(cx.now() + MIN_INTERVAL);
    }

    /// Handles a verified conflict: records it, and announces the VIPs again.
    pub(super) fn defend(
        &mut self,
        cx: &mut Context,
        peers: &PeerLinks,
        conflict: SuspectedConflict,
    ) {
        let SuspectedConflict {
            instance,
            address,
            mac,
        } = conflict;

        // Gossip may have delivered the MAC address during the verification.
        if peers.is_member_mac(&instance, mac) {
            return;
        }

        let should_defend = self.detector.record(cx.now(), &instance, address, mac);
        if !should_defend {
            return;
        }

        if self.detector.should_log(cx.now(), address, mac) {
            tracing::warn!(
                %instance,
                %address,
                mac = %format_mac(mac),
                "address conflict detected; announcing the VIP"
            );
        }
        cx.push_router_event(&instance, router::Event::Announce);
    }

    /// Drops the conflicts with hosts that have turned out to be members.
    pub(super) fn forget_misattributed(&mut self, peers: &PeerLinks) {
        self.detector
            .retain(|instance, conflict| !peers.is_member_mac(instance, conflict.mac));
    }

    pub(super) fn last_conflict(&self, instance: &str) -> Option<Conflict> {
        self.detector.last_conflict(instance)
    }

    pub(super) fn next_deadlines(&self) -> [Option<LeaseInstant>; 2] {
        [self.probe_at.map(Deadline::latest), self.verify_at]
    }

    /// Requests the verification of the suspect, and sends the next probe, if they are due.
    pub(super) fn poll(&mut self, cx: &mut Context, instances: &Instances) {
        // Linux answers ARP for a local address on every interface, so the suspect may be another
        // interface of this host.
        if cx.take_expired(&mut self.verify_at)
            && let Some(suspect) = self.suspect.take()
        {
            cx.emit(Action::VerifyConflict(suspect));
        }

        if self.probe_at.is_some_and(|at| at.is_due(cx.now())) {
            self.probe_at = None;
            self.probe_next(cx, instances);
        }
    }

    /// Lists the VIPs to probe, and spreads their probes over [`PASS_DURATION`].
    fn start_pass(&mut self, instances: &Instances) {
        for instance in instances.iter() {
            let config = instance.config();
            if !instance.is_master() || !config.uses_vrrp() {
                continue;
            }

            for vip in config.addresses_on(&config.interface) {
                if Family::of(vip.address) == config.family {
                    self.pass.push(ProbedVip {
                        instance: instance.name().clone(),
                        address: vip.address,
                    });
                }
            }
        }

        let count = u32::try_from(self.pass.len()).unwrap_or(u32::MAX);
        self.interval = PASS_DURATION / count.max(1);
    }

    /// Probes the next VIP, unless its instance has left MASTER since the pass started.
    fn probe_next(&mut self, cx: &mut Context, instances: &Instances) {
        if self.pass.is_empty() {
            self.start_pass(instances);
        }

        let Some(vip) = self.pass.pop() else {
            return;
        };
        let next = Deadline::with_slack(cx.now(), self.interval);
        self.probe_at = Some(next.not_before(cx.now() + MIN_INTERVAL));

        if let Some(instance) = instances.get(&vip.instance)
            && instance.is_master()
            && let Some(mac) = instance.attachment().link.mac
            && let Some(source) = instance.attachment().probe_address
        {
            let interface = instance.config().interface.clone();
            cx.emit(Action::Probe {
                interface,
                mac,
                source,
                target: Probe {
                    address: vip.address,
                    mac: None,
                },
            });
        }
    }
}
