//! The gate: kernel rules that let a VIP answer only while its lease lives.
//!
//! A process that is frozen, swapped out or killed cannot end its own claim. So the claim ends in the kernel: a VIP is
//! open while its address is in the untimed set `held`, **and** the session's element with its timeout lives, **and**
//! the wall clock is before an absolute deadline. The timeout runs on jiffies and stops in suspend; the deadline does
//! not, and ends what was armed by a process that was frozen in the act. Either alone shuts.
//!
//! A closed gate drops:
//!
//! - packets for a VIP that this host would deliver, balance or translate;
//! - packets that get a VIP as their source on this host;
//! - ARP and neighbour discovery for a VIP, and VRRP advertisements with a priority above 0;
//! - all traffic of a device with a virtual MAC, except incoming advertisements.
//!
//! It passes traffic to and from the holder, including routed and bridged traffic, and the packets that other directors
//! forward to a local real server ([`Gate::serve_locally`]). [`chains`] explains the rules.
//!
//! Limits: another process can change the tables before Linux 6.9 ([`Gate::check`]), and on any kernel while no daemon
//! runs. [`flowtables`], XDP and tc programs bypass the gate. So do packet sockets before Linux 5.16.

mod batch;
mod chains;
mod conntrack;
mod datatype;
mod expression;
mod keeper;
mod lock;
mod repair;
mod rules;
mod said;
mod sets;
mod survey;
#[cfg(test)]
mod tests;
mod wall;

pub use conntrack::delete_nat_mappings;
pub use keeper::LockedRuleset;
pub use rules::NAME as TABLE_NAME;
pub use said::ObservedAdvertisement;
pub use survey::{flowtables, is_mesh_untracked};

use crate::clock::LeaseInstant;
use batch::{Failure, Kernel, Request};
use hamesh_raft::command::{GroupDefinition, GateId};
use lock::Lock;
use repair::spare;
use rules::{Abilities, Table};
use sets::{Contents, Elements, Pair, Set};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::BorrowedFd;
use std::time::Duration;
use std::{fmt, io};
use wall::WallClock;

/// Percent of the remainder that is armed: NTP may slew jiffies and the wall clock by 10 % of tick and 0.1 % of
/// frequency, the deadline's own clocks are not slewed. 1 % is over even then.
const SLEW_PERCENT: u32 = 89;
/// Taken off: half for the granularity of jiffies and for packets that are on their way out, half for the time that an arm takes.
const MARGIN: Duration = Duration::from_millis(20);
/// The gate closes if the wall clock is this far behind the last renewal. That keeps a saved copy of the rules closed on
/// a machine that boots with its clock in the past.
const MAX_BACKWARD_STEP: Duration = Duration::from_secs(5);

/// Why the gate could not be changed. Unless said otherwise nothing was changed then.
#[derive(Debug, thiserror::Error)]
pub enum GateError {
    /// The lock is taken.
    #[error("another hamesh director runs in this network namespace: NFLOG group {} is in use", lock::GROUP)]
    Locked,
    /// The kernel does not provide the lock.
    #[error("cannot lock this network namespace: {0}. Run `modprobe nfnetlink_log`")]
    LockUnavailable(io::Error),
    /// The kernel has no nf_tables, and could not load it as a module.
    #[error(
        "cannot fence VIPs: this kernel has no nf_tables, which every director needs. Run `modprobe nf_tables`, or boot \
         a kernel built with CONFIG_NF_TABLES"
    )]
    NoNfTables,
    /// A process that does not hold the lock owns the tables.
    #[error("the nftables table `hamesh` belongs to another process (netlink port {0})")]
    Owned(u32),
    /// The deadline is too near, or the kernel had the change later than it would have been safe; then the gate is shut.
    #[error("too late to open the gate")]
    Late,
    /// The gate of an earlier run cannot be taken over: there is none, or it is not whole.
    #[error("no gate of an earlier run to take over")]
    NotFound,
    /// An address that is not among the guarded ones cannot be held.
    #[error("{0} is not guarded by the gate")]
    Unguarded(IpAddr),
    /// The kernel refused.
    #[error("the kernel refused to {step}: {source}")]
    Rejected {
        /// What was asked of it.
        step: String,
        /// Its answer.
        source: io::Error,
    },
    /// The kernel could not be asked, and what it has done is unknown.
    #[error("cannot {what}: {source}")]
    Io {
        /// What was tried.
        what: &'static str,
        /// What happened.
        source: io::Error,
    },
}

/// The network devices that a gate looks at beside the host as a whole. One that is not there is gated when it comes, before
/// Linux 6.16 from the next [`Gate::interfaces_changed`] on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GateConfig {
    /// Where adverts go out: what packet sockets send there is gated too.
    pub vrrp_interfaces: Vec<String>,
    /// The device with the virtual MAC of a group: nothing enters or leaves it while the group is shut.
    pub virtual_macs: Vec<(GroupDefinition, String)>,
    /// Somebody else makes the devices with virtual MACs, whenever it likes. What its packet sockets send on one is
    /// gated on the interface below, as far as it is of a VIP, and its adverts are noted for [`Gate::said`].
    pub guard_mode: bool,
    /// The local UDP endpoints of the mesh, which are exempted from source NAT to a VIP.
    pub mesh_endpoints: Vec<SocketAddr>,
    /// The firewall marks of IPVS services. Marked packets are only delivered while the session lives.
    pub service_marks: BTreeSet<u32>,
}

impl GateConfig {
    /// Each once: the kernel refuses one that is named twice.
    fn names(&self) -> Vec<String> {
        let with_mac = self.virtual_macs.iter().filter(|_| !self.guard_mode).map(|(_, device)| device.clone());
        let names: BTreeSet<String> = self.vrrp_interfaces.iter().cloned().chain(with_mac).collect();
        names.into_iter().collect()
    }

    /// The additional rules of guard mode.
    fn guard_rules(&self) -> Vec<Request> {
        let rules = chains::record_adverts().into_iter().filter(|_| self.guard_mode);
        rules.map(|rule| rules::rule(Table::Inet, chains::RECORD_ADVERTS, rule)).collect()
    }

    fn elements(&self) -> Elements {
        let padded = |[high, low]: [u8; 2]| [high, low, 0, 0];
        let mesh = self.mesh_endpoints.iter().map(|endpoint| (endpoint.ip(), padded(endpoint.port().to_be_bytes())));
        let mut elements = sets::per_family(Set::Mesh, mesh);
        elements.insert(Set::ServiceMarks, self.service_marks.iter().map(|mark| mark.to_ne_bytes().into()).collect());
        elements
    }
}

/// The gate of this network namespace. Whoever has it is the only one who writes it.
pub struct Gate {
    kernel: Kernel,
    _lock: Lock,
    wall: WallClock,
    id: GateId,
    abilities: Abilities,
    groups: Vec<GroupDefinition>,
    devices: GateConfig,
    held: Vec<GroupDefinition>,
    /// The sets written by [`Gate::serve_locally`] and [`Gate::refuse`].
    options: Elements,
    /// What the session was last armed for.
    deadline: Option<LeaseInstant>,
    /// The generation of the rule set that our own last commit made, as long as it surely made one.
    generation: Option<u32>,
    /// What routers on this host have said.
    said: said::Heard,
    /// An empty gate, ready to be written, and the interfaces that it looks at; where somebody else can take this one away.
    spare: Option<(Vec<String>, Vec<Request>)>,
}

impl Gate {
    /// Takes the lock of this network namespace and looks for the gate of an earlier run.
    ///
    /// # Errors
    /// [`GateError::Locked`] if another director runs here; [`GateError::Owned`]. Either passes by itself when a process
    /// before this one is still ending, or had just started a child: ask again. [`GateError::NoNfTables`]. No privilege for netlink.
    pub fn acquire() -> Result<LockedRuleset, GateError> {
        LockedRuleset::acquire()
    }

    /// Whether this kernel has what a gate is made of.
    ///
    /// # Errors
    /// It does not say so to everybody: no privilege for netlink.
    pub fn is_supported() -> Result<bool, GateError> {
        Ok(Kernel::find().map_err(unread)?.is_some())
    }

    /// The random number that is kept in the gate itself.
    pub fn id(&self) -> GateId {
        self.id
    }

    /// Whether no other process can change the gate, and it outlives this one (Linux 6.9).
    pub fn is_persistent(&self) -> bool {
        self.abilities.persistent
    }

    /// Whether what packet sockets send on the VRRP interfaces is gated too (Linux 5.16).
    pub fn fences_packet_sockets(&self) -> bool {
        self.abilities.egress
    }

    /// The addresses of all guarded groups.
    pub fn addresses(&self) -> BTreeSet<IpAddr> {
        Contents::of(&self.groups, &self.devices).addresses
    }

    /// The groups that are held, whether or not the session lives.
    pub fn held(&self) -> &[GroupDefinition] {
        &self.held
    }

    /// Opens what is held until `deadline`, or a little earlier. Costs the same for one VIP and for a thousand.
    ///
    /// # Errors
    /// [`GateError::Late`]: the deadline is nearer than 23 ms, and nothing was changed; or this took longer than 10 ms and 1 % of
    /// what was left, and the session was ended at once. Otherwise what was armed before stays armed.
    pub fn arm(&mut self, deadline: LeaseInstant) -> Result<(), GateError> {
        // The tables may have been replaced by a saved copy, which holds other VIPs.
        if self.is_intact()? {
            match self.timed(deadline, Vec::new()) {
                Err(GateError::Rejected { .. }) if !self.is_persistent() => {}
                result => return result,
            }
        }
        self.deadline = Some(deadline);
        self.repair()
    }

    /// Lets `groups` answer while the session lives. They stay held until dropped, however many sessions pass.
    ///
    /// # Errors
    /// [`GateError::Unguarded`] for an address that is in no group of [`Gate::guard`]; the kernel's own.
    pub fn hold(&mut self, groups: &[GroupDefinition]) -> Result<(), GateError> {
        let contents = Contents::of(groups, &self.devices);
        let guarded = Contents::of(&self.groups, &self.devices);
        if let Some(address) = contents.addresses.difference(&guarded.addresses).next() {
            return Err(GateError::Unguarded(*address));
        }
        let is_there = Contents::of(&self.held, &self.devices).contains(&contents);
        let before = self.held.clone();
        self.held.extend(groups.iter().filter(|group| !before.contains(group)).cloned());
        let add = sets::add(&contents.elements(Pair::Held));
        let result = if is_there { self.commit(&add) } else { self.change(&add) };
        self.settle(result).inspect_err(|error| {
            // Otherwise they may be open, and are to be dropped.
            if matches!(error, GateError::Rejected { .. }) {
                self.held = before;
            }
        })
    }

    /// Holds `after` instead of `before`, in one transaction: what both have is not interrupted. When this returns `Ok`, the kernel
    /// lets nothing more out for an address that is gone.
    ///
    /// # Errors
    /// As [`Gate::hold`]. Where it is not known what the kernel has done, the whole gate is shut.
    pub fn amend(&mut self, before: &[GroupDefinition], after: &[GroupDefinition]) -> Result<(), GateError> {
        let kept = self.held.iter().filter(|group| !before.contains(group));
        let held: Vec<_> = kept.chain(after).cloned().collect();
        let [there, wanted, guarded] =
            [&self.held, &held, &self.groups].map(|groups| Contents::of(groups, &self.devices));
        if let Some(address) = wanted.addresses.difference(&guarded.addresses).next() {
            return Err(GateError::Unguarded(*address));
        }
        let (comes, goes) = (wanted.without(&there), there.without(&wanted));
        let requests = [sets::add(&comes.elements(Pair::Held)), sets::remove(&goes.elements(Pair::Held))].concat();
        let before = std::mem::replace(&mut self.held, held);
        if requests.is_empty() {
            return Ok(());
        }
        let result = self.change(&requests);
        match self.settle(result) {
            // Written anew, and shut until it is armed.
            Ok(()) | Err(GateError::Late) => Ok(()),
            Err(error @ GateError::Rejected { .. }) => {
                self.held = before;
                Err(error)
            }
            Err(error) => self.close().and(Err(error)),
        }
    }

    /// Shuts the gate for `groups`; when this returns `Ok`, the kernel lets nothing more out for them.
    ///
    /// # Errors
    /// The kernel's own; then the groups are open until the deadline at most.
    pub fn release(&mut self, groups: &[GroupDefinition]) -> Result<(), GateError> {
        let (gone, kept): (Vec<_>, Vec<_>) =
            self.held.iter().cloned().partition(|held| groups.iter().any(|group| group.covers(held)));
        // Two groups on two interfaces can have the same VRID.
        let contents = Contents::of(&gone, &self.devices).without(&Contents::of(&kept, &self.devices));
        let before = std::mem::replace(&mut self.held, kept);
        let remove = sets::remove(&contents.elements(Pair::Held));
        let result = self.change(&remove);
        match self.settle(result) {
            // Written anew without them, and shut until it is armed.
            Ok(()) | Err(GateError::Late) => Ok(()),
            Err(error) => {
                self.held = before;
                Err(error)
            }
        }
    }

    /// Ends the session and holds nothing.
    ///
    /// # Errors
    /// The kernel's own; then what is held is open until the deadline at most.
    pub fn close(&mut self) -> Result<(), GateError> {
        let before = (std::mem::take(&mut self.held), self.deadline.take());
        let requests = [everywhere(rules::shut), sets::replace(&Contents::default().elements(Pair::Held))].concat();
        let result = self.change(&requests);
        self.settle(result).inspect_err(|_| (self.held, self.deadline) = before)
    }

    /// Guards `groups`, and looks at `devices`, instead of those before. A held group that none of them covers is dropped in the
    /// same moment.
    ///
    /// # Errors
    /// The kernel's own.
    pub fn reconfigure(&mut self, groups: &[GroupDefinition], devices: &GateConfig) -> Result<(), GateError> {
        self.look_at(devices)?;
        let guarded = Contents::of(groups, &self.devices);
        let held: Vec<_> =
            self.held.iter().filter(|held| groups.iter().any(|group| group.covers(held))).cloned().collect();
        let kept = Contents::of(&held, &self.devices);
        let before = (std::mem::replace(&mut self.groups, groups.to_vec()), std::mem::replace(&mut self.held, held));
        let result = self.commit(&[sets::fill(&guarded, &kept), sets::replace(&devices.elements())].concat());
        self.settle(result).inspect_err(|_| (self.groups, self.held) = before)
    }

    /// Lets packets to `addresses` in, though they are not held, that come from one of the MACs `members`, and the answers
    /// out: this host is a real server of theirs, with IPVS's direct forwarding.
    ///
    /// # Errors
    /// The kernel's own.
    pub fn set_localnode(&mut self, addresses: &[IpAddr], members: &[[u8; 6]]) -> Result<(), GateError> {
        let mut elements = sets::addresses(Set::Localnode, addresses);
        elements.insert(Set::DirectorMacs, members.iter().map(Vec::from).collect());
        self.set_options(elements)
    }

    /// Takes no packets to `addresses`, also while they are held; what only comes by them passes.
    ///
    /// # Errors
    /// The kernel's own.
    pub fn set_no_accept(&mut self, addresses: &[IpAddr]) -> Result<(), GateError> {
        self.set_options(sets::addresses(Set::NoAccept, addresses))
    }

    fn set_options(&mut self, elements: Elements) -> Result<(), GateError> {
        let before = self.options.clone();
        let result = self.commit(&sets::replace(&elements));
        self.options.extend(elements);
        self.settle(result).inspect_err(|_| self.options = before)
    }

    /// Gates what packet sockets send on `devices`.
    fn look_at(&mut self, devices: &GateConfig) -> Result<(), GateError> {
        let mut requests = self.kernel.clearing_egress().map_err(unread)?;
        let names = self.kernel.egress(devices, self.abilities);
        requests.extend(rules::egress(self.abilities, &names));
        if !requests.is_empty() {
            self.commit(&requests)?;
        }
        self.devices = devices.clone();
        self.spare = spare(self.id, self.abilities, names);
        Ok(())
    }

    /// To be called when one of the devices has come or gone: before Linux 6.16 the kernel forgets one that goes.
    ///
    /// # Errors
    /// The kernel's own; one that has just gone again is told once more.
    pub fn interfaces_changed(&mut self) -> Result<(), GateError> {
        if self.abilities.absent { Ok(()) } else { self.look_at(&self.devices.clone()) }
    }

    /// Becomes readable when the wall clock was set: call [`Gate::rearm_wall_clock`] at once then.
    pub fn wall_clock(&self) -> BorrowedFd<'_> {
        self.wall.as_fd()
    }

    /// If the wall clock has stepped since the last call, arms again for the last deadline, by the new time. A step
    /// forward had shut the gate early; after one back only the element's timeout was in force.
    ///
    /// # Errors
    /// As [`Gate::arm`].
    pub fn rearm_wall_clock(&mut self) -> Result<(), GateError> {
        if self.wall.stepped()?
            && let Some(deadline) = self.deadline
            && !LeaseInstant::now().reached(deadline)
        {
            return self.arm(deadline);
        }
        Ok(())
    }

    /// Takes the gate away. Only for a host that is to be no director any more: nothing is guarded then.
    ///
    /// # Errors
    /// The kernel's own.
    pub fn remove(mut self) -> Result<(), GateError> {
        let requests = self.kernel.clearing().map_err(unread)?;
        self.commit(&requests)
    }

    /// Commits `first` and the session's renewal for `deadline`, in time or not at all.
    fn timed(&mut self, deadline: LeaseInstant, first: Vec<Request>) -> Result<(), GateError> {
        let mut requests = first;
        let start = LeaseInstant::now();
        // The wall clock is read first: being stopped between the two readings only makes both ends earlier.
        let wall = WallClock::now();
        let span = arming(LeaseInstant::now(), deadline).ok_or(GateError::Late)?;
        requests
            .extend(everywhere(|table| rules::arm(table, span, wall.saturating_sub(MAX_BACKWARD_STEP)..wall + span)));
        let result = self.change(&requests);
        if LeaseInstant::now().reached(start + slowest(start.until(deadline))) {
            self.deadline = None;
            self.change(&everywhere(rules::shut))?;
            return Err(GateError::Late);
        }
        result?;
        self.deadline = Some(deadline);
        Ok(())
    }

    /// Puts the whole gate back after the kernel refused a change that it must take: somebody else's change, possible
    /// only where the gate is not persistent.
    fn settle(&mut self, result: Result<(), GateError>) -> Result<(), GateError> {
        match result {
            Err(GateError::Rejected { .. }) if !self.is_persistent() => self.repair(),
            result => result,
        }
    }

    /// What may change nothing, as an empty set that is emptied: the kernel counts that no generation.
    fn commit(&mut self, requests: &[Request]) -> Result<(), GateError> {
        self.generation = None;
        self.kernel.commit(requests).map_err(|failure| refusal(requests, failure))
    }

    /// What surely changes something, if it is anything.
    fn change(&mut self, requests: &[Request]) -> Result<(), GateError> {
        if requests.is_empty() {
            return Ok(());
        }
        let before = self.generation;
        self.commit(requests)?;
        self.generation = before.map(after);
        Ok(())
    }
}

/// The generation that one commit makes of another. Zero is none.
fn after(generation: u32) -> u32 {
    generation.checked_add(1).unwrap_or(1)
}

/// How long a session may be armed that ends at `deadline`; nothing when it is too near.
fn arming(now: LeaseInstant, deadline: LeaseInstant) -> Option<Duration> {
    let span = (now.until(deadline) * SLEW_PERCENT / 100).checked_sub(MARGIN)?;
    // Zero would be an element without end.
    (span.as_millis() > 0).then_some(span)
}

/// How long an arm may take for which `left` is left. One that took longer is undone: what it was computed from is no longer true.
fn slowest(left: Duration) -> Duration {
    MARGIN / 2 + left / 100
}

fn everywhere(requests: impl Fn(Table) -> Vec<Request>) -> Vec<Request> {
    Table::ALL.into_iter().flat_map(requests).collect()
}

fn unread(source: io::Error) -> GateError {
    GateError::Io { what: "read the nftables rule set", source }
}

fn refusal(requests: &[Request], failure: Failure) -> GateError {
    match failure {
        Failure::Io(source) => GateError::Io { what: "write the nftables rule set", source },
        Failure::Refused(refused) => {
            // Later requests are refused because the first was.
            let first = refused.into_iter().min_by_key(|(place, _)| *place);
            let (place, errno) = first.unwrap_or((requests.len(), rustix::io::Errno::INVAL));
            let step = requests.get(place).map_or_else(|| "commit the nftables rule set".into(), Request::to_string);
            GateError::Rejected { step, source: errno.into() }
        }
    }
}

impl fmt::Debug for Gate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Gate").field("id", &self.id).field("held", &self.held).finish_non_exhaustive()
    }
}
