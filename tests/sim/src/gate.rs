//! A model of the nftables gate of one network namespace. It outlives the process.

use crate::clocks::{Clocks, Time};
use hamesh_director::Hold;
use hamesh_fencing::arming::{Frame, Layout, Plan, Slot};
use hamesh_fencing::clock::{LeaseInstant, MAX_CLOSE_DELAY};
use hamesh_state::command::{FencingToken, GateId, GroupDefinition, GroupName};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GateKind {
    /// Closes early, when the wall clock leaves the slots or they time out, like the real gate.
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
    /// For the faults: a process has begun an arming, and has not finished it.
    pub is_being_armed: bool,
    guarded: Vec<GroupDefinition>,
    held: Vec<Held>,
    /// `None` while the gate is closed.
    slots: Option<SlotSet>,
}

/// An instance whose traffic passes while the gate is armed. Only the checks use the group and the
/// token.
#[derive(Clone, Debug)]
pub struct Held {
    pub definition: GroupDefinition,
    pub group: GroupName,
    pub token: FencingToken,
}

/// The set of slots, and the rules that refer to it.
#[derive(Clone, Debug)]
struct SlotSet {
    layout: Layout,
    elements: BTreeMap<Slot, Element>,
    /// The mark of the frames that add elements, if any.
    mark: Option<u32>,
    /// The latest deadline that the set was written for.
    deadline: Option<LeaseInstant>,
    /// For the faults: a copy of a frame was queued, which no process confirms.
    has_repeated_frame: bool,
}

#[derive(Clone, Copy, Debug)]
struct Element {
    /// The value of [`Clocks::jiffies`] at which the element expires.
    expiry: Duration,
    /// [`Clocks::suspend_time`] when the element was written.
    suspend_time: Duration,
    /// [`Clocks::backward_steps`] when the element was written.
    backward_steps: u32,
}

impl SlotSet {
    fn add(&mut self, clocks: &Clocks, now: Time, slot: Slot, timeout: Duration) {
        let element = Element {
            expiry: clocks.jiffies(now) + timeout,
            suspend_time: clocks.suspend_time(now),
            backward_steps: clocks.backward_steps(),
        };
        self.elements.insert(slot, element);
    }

    fn contains(&self, clocks: &Clocks, now: Time, slot: Slot) -> bool {
        self.elements
            .get(&slot)
            .is_some_and(|element| clocks.jiffies(now) < element.expiry)
    }
}

impl Gate {
    pub fn new(rng: &mut fastrand::Rng, kind: GateKind) -> Self {
        let id = GateId(rng.u128(..));
        Self {
            id,
            kind,
            must_close_by: Time::ZERO,
            is_being_armed: false,
            guarded: Vec::new(),
            held: Vec::new(),
            slots: None,
        }
    }

    /// Recreates the set without elements, and removes the rules for frames.
    pub fn disarm(&mut self, layout: Layout) {
        self.slots = Some(SlotSet {
            layout,
            elements: BTreeMap::new(),
            mark: None,
            deadline: None,
            has_repeated_frame: false,
        });
    }

    pub fn replace_slots(&mut self, clocks: &Clocks, now: Time, plan: &Plan) {
        self.disarm(plan.layout);
        self.extend_deadline(plan.deadline);
        if let Some(set) = &mut self.slots {
            for slot in plan.slots() {
                set.add(clocks, now, slot, plan.timeout());
            }
        }
    }

    /// Adds the rules for frames with `mark`, or removes them.
    pub fn accept_frames(&mut self, mark: Option<u32>) {
        if let Some(set) = &mut self.slots {
            set.mark = mark;
        }
    }

    /// Processes a frame that was sent for `deadline`. Returns whether the rules accepted it.
    pub fn receive(
        &mut self,
        clocks: &Clocks,
        now: Time,
        frame: &Frame,
        deadline: LeaseInstant,
    ) -> bool {
        let Some(set) = &mut self.slots else {
            return false;
        };
        if set.mark != Some(frame.mark) {
            return false;
        }

        let jiffies = clocks.jiffies(now);
        set.elements.retain(|_, element| jiffies < element.expiry);
        for slot in frame.refreshed_slots {
            set.add(clocks, now, slot, set.layout.refresh_timeout());
        }
        let timeout = set.layout.timeout(frame.timeout_index);
        set.add(clocks, now, frame.new_slot, timeout);

        self.extend_deadline(deadline);
        true
    }

    /// Records that the slots stand for `deadline`, unless they were written for a later one.
    pub fn extend_deadline(&mut self, deadline: LeaseInstant) {
        if let Some(set) = &mut self.slots {
            set.deadline = Some(deadline.later(set.deadline.unwrap_or_default()));
        }
    }

    pub fn note_repeated_frame(&mut self) {
        if let Some(set) = &mut self.slots {
            set.has_repeated_frame = true;
        }
    }

    pub fn has_slot(&self, clocks: &Clocks, now: Time, slot: Slot) -> bool {
        self.slots
            .as_ref()
            .is_some_and(|set| set.contains(clocks, now, slot))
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
        self.slots = None;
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
        let is_running = !clocks.is_suspended() && !clocks.is_stopped(now);
        !self.held.is_empty() && is_running && self.is_armed(clocks, now)
    }

    fn is_armed(&self, clocks: &Clocks, now: Time) -> bool {
        self.slots.as_ref().is_some_and(|set| match self.kind {
            GateKind::Nftables => set.contains(clocks, now, set.layout.slot_at(clocks.wall(now))),
            GateKind::WorstCase(delay) => set
                .deadline
                .is_some_and(|deadline| !clocks.read(now).reached(deadline + delay)),
        })
    }

    /// The deadline for which the gate was last armed, unless it has passed.
    pub fn deadline(&self, now: LeaseInstant) -> Option<LeaseInstant> {
        let deadline = self.slots.as_ref()?.deadline?;
        (!now.reached(deadline)).then_some(deadline)
    }

    pub fn close_delay(&self) -> Duration {
        match self.kind {
            GateKind::Nftables => MAX_CLOSE_DELAY,
            GateKind::WorstCase(delay) => delay,
        }
    }

    /// Whether a suspend, an unfinished arming or a repeated frame may have delayed a timeout.
    pub fn is_timeout_late(&self, clocks: &Clocks, now: Time) -> bool {
        let suspend_time = clocks.suspend_time(now);
        self.is_being_armed
            || self.slots.iter().any(|set| set.has_repeated_frame)
            || self
                .elements()
                .any(|element| element.suspend_time != suspend_time)
    }

    /// Whether a clock step has delayed the end of a slot.
    pub fn is_wall_limit_late(&self, clocks: &Clocks) -> bool {
        self.elements()
            .any(|element| element.backward_steps != clocks.backward_steps())
    }

    fn elements(&self) -> impl Iterator<Item = &Element> {
        self.slots.iter().flat_map(|set| set.elements.values())
    }
}
