//! A model of the nftables gate of one network namespace. It outlives the process.

use crate::clocks::{Clocks, Time};
use hamesh_director::Hold;
use hamesh_fencing::clock::{LeaseInstant, MAX_CLOSE_DELAY};
use hamesh_state::command::{FencingToken, GateId, GroupDefinition, GroupName};
use std::net::IpAddr;
use std::time::Duration;

/// Like the real gate, the model arms for this share of the remaining time, less [`MARGIN`].
const ARMED_PERCENT: u32 = 89;
const MARGIN: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GateKind {
    /// Closes early, by a relative timeout or a wall clock limit, like the real gate.
    Nftables,
    /// Closes this long after the deadline, the latest that the protocol allows. The real margin
    /// would hide bugs.
    WorstCase(Duration),
}

#[derive(Clone, Debug)]
pub struct Gate {
    pub id: GateId,
    pub kind: GateKind,
    /// For the checks: the time by which the gate must close if its process does not run again.
    pub must_close_by: Time,
    guarded: Vec<GroupDefinition>,
    held: Vec<Held>,
    expiry: Option<Expiry>,
}

/// An instance whose traffic passes while the gate is armed. Only the checks use the group and the
/// token.
#[derive(Clone, Debug)]
pub struct Held {
    pub definition: GroupDefinition,
    pub group: GroupName,
    pub token: FencingToken,
}

#[derive(Clone, Copy, Debug)]
struct Expiry {
    deadline: LeaseInstant,
    jiffies: Duration,
    wall: Duration,
    /// [`Clocks::suspend_time`] when the gate was armed.
    suspend_time: Duration,
    /// [`Clocks::backward_steps`] when the gate was armed.
    backward_steps: u32,
}

/// Timeouts that have been computed but may not have reached the kernel.
#[derive(Clone, Copy, Debug)]
pub struct Arming {
    computed_at: Time,
    deadline: LeaseInstant,
    timeout: Duration,
    wall: Duration,
}

impl Arming {
    /// Returns `None` if the deadline is too close.
    pub fn new(clocks: &Clocks, now: Time, deadline: LeaseInstant) -> Option<Self> {
        let remaining = clocks.read(now).until(deadline) * ARMED_PERCENT / 100;
        let timeout = remaining
            .checked_sub(MARGIN)
            .filter(|timeout| !timeout.is_zero())?;
        Some(Self {
            computed_at: now,
            deadline,
            timeout,
            wall: clocks.wall(now) + timeout,
        })
    }

    /// Whether the system call has taken so long that it must be undone.
    pub fn is_late(&self, clocks: &Clocks, now: Time) -> bool {
        let limit = MARGIN / 2 + (self.timeout + MARGIN) / ARMED_PERCENT;
        clocks.jiffies(now) > clocks.jiffies(self.computed_at) + limit
    }
}

impl Gate {
    pub fn new(rng: &mut fastrand::Rng, kind: GateKind) -> Self {
        let id = GateId(rng.u128(..));
        Self {
            id,
            kind,
            must_close_by: Time::ZERO,
            guarded: Vec::new(),
            held: Vec::new(),
            expiry: None,
        }
    }

    pub fn arm(
        &mut self,
        clocks: &Clocks,
        now: Time,
        Arming {
            deadline,
            timeout,
            wall,
            ..
        }: Arming,
    ) {
        let (jiffies, suspend_time) = (clocks.jiffies(now) + timeout, clocks.suspend_time(now));
        self.expiry = Some(Expiry {
            deadline,
            jiffies,
            wall,
            suspend_time,
            backward_steps: clocks.backward_steps(),
        });
    }

    pub fn disarm(&mut self) {
        self.expiry = None;
    }

    /// Replaces the guarded definitions, and releases the held ones that they do not cover.
    pub fn guard(&mut self, definitions: Vec<GroupDefinition>) {
        self.held.retain(|held| {
            definitions
                .iter()
                .any(|definition| definition.covers(&held.definition))
        });
        self.guarded = definitions;
    }

    pub fn hold(&mut self, hold: &Hold) {
        self.amend(&hold.definitions, hold);
    }

    pub fn amend(
        &mut self,
        before: &[GroupDefinition],
        Hold {
            group,
            token,
            definitions,
        }: &Hold,
    ) {
        self.held.retain(|held| !before.contains(&held.definition));
        for definition in definitions {
            self.held.push(Held {
                definition: definition.clone(),
                group: group.clone(),
                token: *token,
            });
        }
    }

    /// Like the real gate, this matches by definition and not by name.
    pub fn release(&mut self, definitions: &[GroupDefinition]) {
        self.held.retain(|held| {
            !definitions
                .iter()
                .any(|definition| definition.covers(&held.definition))
        });
    }

    pub fn retain(&mut self, keep: impl FnMut(&Held) -> bool) {
        self.held.retain(keep);
    }

    pub fn close(&mut self) {
        self.disarm();
        self.held.clear();
    }

    pub fn guards(&self, address: &IpAddr) -> bool {
        self.guarded
            .iter()
            .any(|definition| definition.addresses.contains(address))
    }

    pub fn held(&self) -> &[Held] {
        &self.held
    }

    pub fn holds(&self, group: &str) -> bool {
        self.held.iter().any(|held| held.group == group)
    }

    /// The instances whose traffic passes now.
    pub fn open(&self, clocks: &Clocks, now: Time) -> &[Held] {
        if self.is_open(clocks, now) {
            &self.held
        } else {
            &[]
        }
    }

    pub fn is_open(&self, clocks: &Clocks, now: Time) -> bool {
        !self.held.is_empty() && !clocks.is_suspended() && self.is_armed(clocks, now)
    }

    fn is_armed(&self, clocks: &Clocks, now: Time) -> bool {
        self.expiry.is_some_and(|expiry| match self.kind {
            GateKind::Nftables => {
                clocks.jiffies(now) < expiry.jiffies && clocks.wall(now) < expiry.wall
            }
            GateKind::WorstCase(delay) => !clocks.read(now).reached(expiry.deadline + delay),
        })
    }

    /// The deadline for which the gate was last armed, unless it has passed.
    pub fn deadline(&self, now: LeaseInstant) -> Option<LeaseInstant> {
        self.expiry
            .map(|expiry| expiry.deadline)
            .filter(|deadline| !now.reached(*deadline))
    }

    pub fn close_delay(&self) -> Duration {
        match self.kind {
            GateKind::Nftables => MAX_CLOSE_DELAY,
            GateKind::WorstCase(delay) => delay,
        }
    }

    /// Whether a suspend since the last arming has delayed the relative timeout.
    pub fn is_timeout_late(&self, clocks: &Clocks, now: Time) -> bool {
        self.expiry
            .is_some_and(|expiry| expiry.suspend_time != clocks.suspend_time(now))
    }

    /// Whether a clock step since the last arming has delayed the wall clock limit.
    pub fn is_wall_limit_late(&self, clocks: &Clocks) -> bool {
        self.expiry
            .is_some_and(|expiry| expiry.backward_steps != clocks.backward_steps())
    }
}
