//! A snapshot of the director for `hamesh status` and the metrics.

use super::action::HostError;
use super::member_hosts::AbsentAdvert;
use hamesh_config::Config;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_model::InstanceName;
use hamesh_model::address::Mac;
use hamesh_model::histogram::Histogram;
use hamesh_state::command::{FencingToken, GroupName, LogOrigin, NodeId, SessionId};
use hamesh_vrrp::advert::Discard;
use hamesh_vrrp::lan::conflict::Conflict;
use hamesh_vrrp::log_limiter::RecentSenders;
use hamesh_vrrp::router::{self, ExternalMaster, StateKind};
use hamesh_vrrp::statistics::Statistics;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// The number of advertisement intervals without a packet after which a VIP counts as unserved.
const UNSERVED_AFTER_INTERVALS: u32 = 2;

/// The state of a director.
#[derive(Clone, Debug, Default)]
pub struct DirectorStatus {
    /// The current lease session.
    pub session: Option<SessionId>,
    /// The time until the lease expires, once a quorum has acknowledged it.
    pub lease_remaining: Option<Duration>,
    /// The last time that the lease has ended while the gate was open.
    pub last_lapse: Option<GateLapse>,
    /// The groups that this director serves as their heir, while its log names the previous holder.
    pub inherited: BTreeMap<GroupName, FencingToken>,
    /// See `Director::settled_log`.
    pub settled_log: Option<LogOrigin>,
    /// The VRRP instances that have a priority on this node.
    pub instances: BTreeMap<InstanceName, InstanceStatus>,
    /// True while all instances are in FAULT because `keepalived.service` has been stopped.
    pub is_out_of_service: bool,
    /// The durations of this node's takeovers. Each instance of a group counts separately.
    pub failovers: FailoverDurations,
    /// Problems that need an operator's attention.
    pub problems: Vec<DirectorProblem>,
}

impl DirectorStatus {
    /// Whether this director could end an outage: it is a standby for an instance that no other
    /// router has advertised for two intervals, and it reaches some host on that LAN.
    pub fn could_restore_vip(&self, now: LeaseInstant, config: &Config) -> bool {
        self.instances.iter().any(|(name, status)| {
            let vrrp = &status.vrrp;
            let interval = match config.instances.get(name) {
                Some(instance) => instance.interval,
                None => Duration::ZERO,
            };

            let is_standby = matches!(vrrp.state.kind(), StateKind::Backup | StateKind::Claiming);
            let is_served = vrrp
                .advertised_at
                .is_some_and(|time| now.since(time) < interval * UNSERVED_AFTER_INTERVALS);
            is_standby && !is_served && !status.is_isolated
        })
    }
}

/// A time in which the gate has blocked all served groups, because the lease had ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GateLapse {
    /// When the gate closed.
    pub start: LeaseInstant,
    /// When it was armed again. A group that was released in between needs a new claim as well.
    pub end: Option<LeaseInstant>,
    /// The groups that were served until `start`.
    pub groups: BTreeMap<GroupName, FencingToken>,
}

/// The time from the previous holder's last packet until this node was MASTER.
#[derive(Clone, Copy, Debug, Default)]
pub struct FailoverDurations {
    /// Failovers in which the previous holder reported that it had stopped serving.
    pub resigned: Histogram,
    /// Failovers in which the previous holder fell silent after an ordinary advertisement.
    pub silent: Histogram,
}

/// How often an instance has entered each state. CLAIMING counts as BACKUP.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are the VRRP states")]
pub struct TransitionCounts {
    pub backup: u64,
    pub master: u64,
    pub fault: u64,
}

/// The state of one VRRP instance.
#[derive(Clone, Debug)]
pub struct InstanceStatus {
    /// The VRRP state and counters.
    pub vrrp: router::Status,
    /// The priority after the weights of the trackers, 1 to 255.
    pub priority: u8,
    /// The state changes since the process started.
    pub transitions: TransitionCounts,
    /// The time of the last of those changes, since the Unix epoch.
    pub last_transition: Duration,
    /// The standard counters, since the process started.
    pub statistics: Statistics,
    /// True if the gate passes the instance's traffic.
    pub gate_open: bool,
    /// When this director learned of the latest grant of the instance's group, to any node.
    pub granted_at: LeaseInstant,
    /// For how long no member has advertised under that grant. Only time in which this director had
    /// a lease counts, because the holder may otherwise have lacked its own.
    pub holder_silence: Duration,
    /// True if no host on the instance's LAN replies to this director's probes.
    pub is_isolated: bool,
    /// True if this director cannot serve a service whose real servers pass on another director.
    pub path_degraded: bool,
    /// True while an anycast instance is in FAULT because it awaits the first check results.
    pub services_pending: bool,
    /// The state of the instance's primary interface.
    pub interface: InterfaceStatus,
    /// A director on the VIPs' LAN, if this director is known to be on another LAN. That puts the
    /// instance into FAULT.
    pub off_lan: Option<NodeId>,
    /// Tracked secondary interfaces that are down or missing.
    pub unavailable_interfaces: Vec<String>,
    /// Why the primary interface or one of `unavailable_interfaces` cannot be used, if it exists.
    /// The primary interface stands for its virtual MAC device too.
    pub interface_errors: BTreeMap<String, HostError>,
    /// Discarded packets by reason.
    pub discard_counts: BTreeMap<&'static str, u64>,
    /// The senders of recently discarded packets.
    pub recent_discards: RecentSenders<Discard>,
    /// Routers outside the cluster that recently advertised as MASTER.
    pub external_masters: RecentSenders<ExternalMaster>,
    /// The VIPs that the external MASTER, which this BACKUP follows, does not advertise. Excluded
    /// addresses never appear in an advertisement, and are omitted.
    pub unadvertised: Vec<IpAddr>,
    /// The absent directors whose hosts have advertised the VIPs, or answered for them.
    pub absent_members: BTreeMap<NodeId, AbsentMember>,
    /// The last address conflict.
    pub conflict: Option<Conflict>,
    /// A device on the LAN that answers ARP or NDP for the VIPs and for other hosts' addresses.
    pub proxy: Option<Mac>,
    /// The number of addresses whose removal has failed and is being retried.
    pub failed_removals: usize,
}

impl InstanceStatus {
    /// Whether this standby has missed more advertisements than a tolerated gap explains. Such a gap
    /// is shorter than `lease`, and up to one advertisement `interval` precedes and follows it.
    pub fn misses_adverts(&self, lease: Duration, interval: Duration) -> bool {
        self.vrrp.state.kind() == StateKind::Claiming && self.holder_silence > lease + interval * 2
    }

    /// Whether `master` has been silent since the holder's first advertisement `interval`. A
    /// preempted router can send a last advertisement in that time.
    pub fn has_replaced(&self, master: &ExternalMaster, interval: Duration) -> bool {
        master.accepted && !master.received_at.reached(self.granted_at + interval)
    }
}

/// The signs that a director's host has the VIPs, although gossip reports that director as failed
/// or in FAULT.
///
/// Either the director is cut off from the mesh and still has its lease, or another program on its
/// host, such as keepalived, is MASTER.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AbsentMember {
    /// The recent advertisements from the director's address.
    pub advert: Option<AbsentAdvert>,
    /// When a reply for a VIP last had the director's MAC address, while this node is MASTER. A
    /// switch with an outdated table also sends such replies.
    pub replied_at: Option<LeaseInstant>,
}

impl AbsentMember {
    /// The source address of the advertisements, if they count as keepalived's.
    pub fn keepalived_source(&self) -> Option<IpAddr> {
        Some(self.advert.filter(AbsentAdvert::is_keepalived)?.source)
    }
}

/// The state of an instance's primary interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InterfaceStatus {
    /// The interface is usable.
    Up,
    /// The interface has no carrier or no source address.
    Down,
    /// The interface or the virtual MAC device does not exist, or cannot be set up.
    Absent,
}

/// A problem in the director.
#[derive(Clone, Debug, thiserror::Error)]
pub enum DirectorProblem {
    /// The last renewal did not reach the kernel.
    #[error("cannot extend the gate's deadline: {0}. hamesh retries at the next renewal")]
    ArmFailed(HostError),
    /// A recent claim of this group failed.
    #[error("{0} could not be claimed here: {1}. hamesh will retry")]
    ClaimFailed(GroupName, ClaimError),
    /// The kernel rejects some of an instance's addresses.
    #[error(
        "cannot serve {count} of the addresses of vip.{instance}: {error}. It serves the others \
         unless another director can add more. Check the interface's settings, such as \
         disable_ipv6"
    )]
    AddressesRejected {
        /// The instance.
        instance: InstanceName,
        /// The number of rejected addresses.
        count: usize,
        /// The error for the lowest of them.
        error: HostError,
    },
    /// A reload has moved an address between groups, and the old group still holds it.
    #[error(
        "{address} of vip.{instance} is held as vip.{holder}. vip.{instance} cannot serve that \
         address or fail over until it is released: reload the node that holds vip.{holder}"
    )]
    AddressInUse {
        /// The address.
        address: IpAddr,
        /// The instance that is waiting for it.
        instance: InstanceName,
        /// The group that holds it.
        holder: GroupName,
    },
}

/// Why a granted group could not be brought up.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ClaimError {
    /// The configuration changed after the grant.
    #[error("the granted addresses differ from this node's configuration")]
    DefinitionMismatch,
    /// The kernel rejected a step.
    #[error(transparent)]
    Host(HostError),
}
