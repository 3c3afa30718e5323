//! Chooses the writes that make the gate close by a lease's deadline.
//!
//! The gate is armed while its set has an unexpired element for the present [`Slot`] of the wall
//! clock. A routine renewal *extends* the set with frames. Any other arming *replaces* it in a
//! transaction. The crate's documentation explains why that is safe.
//!
//! Call [`Arming::start`], perform the [`Step`], and pass its result to [`Arming::complete`] until
//! there is no further step.

#[cfg(test)]
mod tests;

use crate::clock::LeaseInstant;
use std::time::Duration;

/// The share of the remaining lease that the gate is armed for. NTP can slow the kernel's timers by
/// 10.1 %, which leaves room for [`LATENCY_PERCENT`].
const ARMED_PERCENT: u32 = 89;
/// The share of the remaining lease that a write may take.
const LATENCY_PERCENT: u32 = 1;
/// Subtracted from the armed time. Half covers timer granularity and queued packets, and half the
/// write itself.
const ARM_MARGIN: Duration = Duration::from_millis(20);
/// A fraction of a shorter timeout could be rounded to zero jiffies, and then never expire.
const MIN_TIMEOUT: Duration = Duration::from_millis(12);

/// The number of slots that one arming covers. Some of them may be in the past.
const SLOT_COUNT: u64 = 32;
/// The number of earlier slots that a frame refreshes.
pub const REFRESHED_SLOTS: usize = 3;
/// The distance between the slots of one frame. This many frames cover [`SLOT_COUNT`] slots.
const FRAME_STRIDE: u64 = SLOT_COUNT / (REFRESHED_SLOTS as u64 + 1);
/// The number of timeouts that a frame can select from.
const TIMEOUT_COUNT: u8 = 8;
/// Consecutive timeouts differ by the longest one divided by this number.
const TIMEOUT_STEP_DIVISOR: u32 = 48;

/// After this many renewals in a row without a confirmed frame, the gate stops waiting for frames.
const MAX_MISSES: u32 = 3;
/// It then tries them again once in this many renewals.
const RETRY_PERIOD: u32 = 64;

/// An interval of the wall clock, named by its start in nanoseconds since the Unix epoch.
pub type Slot = u64;

/// The clocks at one instant.
#[derive(Clone, Copy, Debug)]
pub struct Readings {
    /// The time since the Unix epoch. Read it first, so that a pause between the two readings can
    /// only shorten the lease.
    pub wall: Duration,
    /// The lease clocks.
    pub lease: LeaseInstant,
}

/// The constants of the gate's rules: the width of a slot, and the timeouts that frames select.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Layout {
    longest_timeout: Duration,
}

impl Layout {
    /// The slot that contains `time`, which counts from the Unix epoch.
    pub fn slot_at(self, time: Duration) -> Slot {
        nanos(time) & self.slot_mask()
    }

    /// The bits of a time in nanoseconds that name its slot.
    pub fn slot_mask(self) -> u64 {
        !(self.slot_width() - 1)
    }

    /// A power of two, in nanoseconds.
    fn slot_width(self) -> u64 {
        let shortest = nanos(self.longest_timeout).div_ceil(SLOT_COUNT);
        shortest.next_power_of_two()
    }

    /// The values of [`Frame::timeout_index`], from the longest timeout to the shortest.
    pub fn timeout_indexes() -> impl Iterator<Item = u8> {
        0..TIMEOUT_COUNT
    }

    /// The timeout of [`Frame::new_slot`] in a frame with this `index`.
    pub fn timeout(self, index: u8) -> Duration {
        self.longest_timeout - self.timeout_step() * u32::from(index)
    }

    /// The timeout of [`Frame::refreshed_slots`].
    ///
    /// It is the shortest one, because nft cannot load a saved element that expires later than its
    /// original timeout allows.
    pub fn refresh_timeout(self) -> Duration {
        self.timeout(TIMEOUT_COUNT - 1)
    }

    fn timeout_step(self) -> Duration {
        self.longest_timeout / TIMEOUT_STEP_DIVISOR
    }

    /// The index of the timeout that is at most `allowed`, and less than one step shorter.
    fn select_timeout(self, allowed: Duration) -> Option<u8> {
        if allowed >= self.longest_timeout + self.timeout_step() {
            return None;
        }

        Self::timeout_indexes().find(|index| self.timeout(*index) <= allowed)
    }

    /// The slot that is `count` slots before `slot`.
    fn earlier_slot(self, slot: Slot, count: u64) -> Slot {
        slot.saturating_sub(count * self.slot_width())
    }
}

/// The longest timeout with which the gate closes within the `remaining` lease.
fn allowed_timeout(remaining: Duration) -> Duration {
    (remaining * ARMED_PERCENT / 100).saturating_sub(ARM_MARGIN)
}

/// For how long an arming opens the gate, to within 5 % of the `remaining` lease. This is only for
/// reports.
pub fn estimate_open_time(remaining: Duration) -> Duration {
    let longest_timeout = allowed_timeout(remaining);
    let layout = Layout { longest_timeout };

    // The timeout is rounded down to a step, and its end to a slot.
    let rounding = layout.timeout_step() + Duration::from_nanos(layout.slot_width());
    longest_timeout.saturating_sub(rounding / 2)
}

/// The slots and the timeout for one deadline, computed from one set of [`Readings`].
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The end of the lease.
    pub deadline: LeaseInstant,
    /// A write that has not finished before this time could outlast the deadline.
    pub write_limit: LeaseInstant,
    /// The constants that the slots were computed for.
    pub layout: Layout,
    /// The slot of the readings.
    pub present_slot: Slot,
    last_slot: Slot,
    timeout_index: u8,
}

impl Plan {
    /// Keeps `layout` if it has a suitable timeout. Returns `None` if the deadline is too near.
    fn new(now: Readings, deadline: LeaseInstant, layout: Option<Layout>) -> Option<Self> {
        let remaining = now.lease.until(deadline);
        let allowed = allowed_timeout(remaining);
        if allowed < MIN_TIMEOUT {
            return None;
        }

        let layout = match layout {
            Some(layout) if layout.select_timeout(allowed).is_some() => layout,
            Some(_) | None => Layout {
                longest_timeout: allowed,
            },
        };
        let timeout_index = layout.select_timeout(allowed)?;
        let end = now.wall + layout.timeout(timeout_index);

        Some(Self {
            deadline,
            write_limit: now.lease + ARM_MARGIN / 2 + remaining * LATENCY_PERCENT / 100,
            layout,
            present_slot: layout.slot_at(now.wall),
            last_slot: layout.earlier_slot(layout.slot_at(end), 1),
            timeout_index,
        })
    }

    /// The timeout of the elements for [`Self::slots`].
    pub fn timeout(&self) -> Duration {
        self.layout.timeout(self.timeout_index)
    }

    /// The slots that a replaced set has, from the last to the first.
    pub fn slots(&self) -> impl Iterator<Item = Slot> {
        (0..SLOT_COUNT).map(|count| self.layout.earlier_slot(self.last_slot, count))
    }

    /// The frames that complete [`Self::slots`] in a set that has those up to `last_written`.
    fn frames(&self, mark: u32, last_written: Slot) -> Vec<Frame> {
        let mut frames = Vec::new();
        for count in (0..FRAME_STRIDE).rev() {
            let new_slot = self.layout.earlier_slot(self.last_slot, count);
            if new_slot <= last_written {
                continue;
            }

            let earlier = |strides| self.layout.earlier_slot(new_slot, strides * FRAME_STRIDE);
            frames.push(Frame {
                mark,
                timeout_index: self.timeout_index,
                new_slot,
                refreshed_slots: [1, 2, 3].map(earlier),
            });
        }

        frames
    }
}

/// A frame on `lo` that adds slots to the gate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The gate ignores the frame unless this is the mark of the last [`Step::AcceptFrames`].
    pub mark: u32,
    /// Selects the [`Layout::timeout`] of `new_slot`.
    pub timeout_index: u8,
    /// A slot that the set did not have before. The gate adds it last, so it confirms the frame.
    pub new_slot: Slot,
    /// Timeouts count in jiffies, so a slot's first element can expire before the slot ends. Writing
    /// it again prevents that gap, and keeps the slot long enough for a leap second.
    pub refreshed_slots: [Slot; REFRESHED_SLOTS],
}

/// One write to the gate.
#[derive(Clone, Debug)]
pub enum Step {
    /// A transaction that adds the rules for frames with this mark. It changes no slot.
    AcceptFrames(Plan, u32),
    /// Send the frames. The step succeeds if every table has each [`Frame::new_slot`] and the
    /// [`Plan::present_slot`]. Wait for that until the [`Plan::write_limit`].
    Extend(Plan, Vec<Frame>),
    /// A transaction that recreates the set with [`Plan::slots`], and removes the rules for frames.
    Replace(Plan),
    /// As [`Self::Replace`], but the set stays empty.
    Disarm(Layout),
}

/// What follows a [`Step`].
#[derive(Clone, Debug)]
pub enum Next {
    /// Another step.
    Step(Step),
    /// The gate is armed for the deadline, unless the last step has failed.
    Done,
    /// The arming was too slow. The gate is disarmed, unless the last step has failed.
    Disarmed,
}

/// The contents of a set that this process has replaced.
#[derive(Clone, Copy, Debug)]
struct Contents {
    layout: Layout,
    /// Zero if the set is empty.
    last_slot: Slot,
    /// No element outlasts this time.
    deadline: LeaseInstant,
    /// The mark of the frames that the rules accept, if any.
    mark: Option<u32>,
}

/// Tracks the gate's slots, and chooses the steps of each arming.
#[derive(Clone, Debug)]
pub struct Arming {
    /// `None` if the next arming must replace the set.
    contents: Option<Contents>,
    last_mark: u32,
    /// The number of renewals since frames last had an effect.
    misses: u32,
}

impl Arming {
    /// `seed` must be random, so that the marks differ from those of an earlier process.
    pub fn new(seed: u32) -> Self {
        Self {
            contents: None,
            last_mark: seed,
            misses: 0,
        }
    }

    /// Makes the next arming replace the set. Call this before closing or recreating the gate, and
    /// after a step of the wall clock.
    pub fn invalidate(&mut self) {
        self.contents = None;
    }

    /// Whether the gate has the rules of a [`Step::AcceptFrames`].
    pub fn accepts_frames(&self) -> bool {
        self.contents
            .is_some_and(|contents| contents.mark.is_some())
    }

    /// Whether frames have had no effect for several renewals, so that transactions take their
    /// place.
    pub fn has_fallen_back(&self) -> bool {
        self.misses >= MAX_MISSES
    }

    /// The first step of arming for `deadline`, or `None` if less than 36 ms remain.
    pub fn start(&mut self, now: Readings, deadline: LeaseInstant) -> Option<Step> {
        let layout = self.contents.map(|contents| contents.layout);
        let plan = Plan::new(now, deadline, layout)?;
        let Some(contents) = self.contents else {
            return Some(Step::Replace(plan));
        };

        let is_shorter = deadline.later(contents.deadline) != deadline;
        if is_shorter || plan.layout != contents.layout {
            return Some(Step::Replace(plan));
        }

        if self.has_fallen_back() && !self.misses.is_multiple_of(RETRY_PERIOD) {
            self.count_miss();
            return Some(Step::Replace(plan));
        }

        Some(match contents.mark {
            Some(mark) => Step::Extend(plan, plan.frames(mark, contents.last_slot)),
            None => Step::AcceptFrames(plan, self.next_mark()),
        })
    }

    /// Handles the result of `step`. Read the clocks for `now` after the step has finished.
    pub fn complete(&mut self, step: &Step, has_succeeded: bool, now: Readings) -> Next {
        match step {
            Step::AcceptFrames(plan, _) | Step::Extend(plan, _) if !has_succeeded => {
                self.count_miss();
                Next::Step(Self::replace(plan, now))
            }
            Step::AcceptFrames(plan, mark) => {
                if let Some(contents) = &mut self.contents {
                    contents.mark = Some(*mark);
                }

                let step = self.start(now, plan.deadline);
                Next::Step(step.unwrap_or(Step::Disarm(plan.layout)))
            }
            Step::Extend(plan, frames) => self.complete_extension(plan, frames, now),
            Step::Replace(plan) if now.lease.reached(plan.write_limit) => {
                Next::Step(Step::Disarm(plan.layout))
            }
            Step::Replace(plan) => {
                self.contents = has_succeeded.then_some(Contents {
                    layout: plan.layout,
                    last_slot: plan.last_slot,
                    deadline: plan.deadline,
                    mark: None,
                });
                Next::Done
            }
            // The layout is kept, so that frames can arm a host on which every transaction is slow.
            Step::Disarm(layout) => {
                self.contents = has_succeeded.then_some(Contents {
                    layout: *layout,
                    last_slot: 0,
                    deadline: LeaseInstant::default(),
                    mark: None,
                });
                Next::Disarmed
            }
        }
    }

    fn complete_extension(&mut self, plan: &Plan, frames: &[Frame], now: Readings) -> Next {
        if !frames.is_empty() {
            self.misses = 0;
            if now.lease.reached(plan.write_limit) {
                return Next::Step(Self::replace(plan, now));
            }
        }

        if let Some(contents) = &mut self.contents {
            contents.last_slot = contents.last_slot.max(plan.last_slot);
            contents.deadline = plan.deadline;
        }
        Next::Done
    }

    /// The step that overwrites anything that was written for `failed`.
    fn replace(failed: &Plan, now: Readings) -> Step {
        match Plan::new(now, failed.deadline, Some(failed.layout)) {
            Some(plan) => Step::Replace(plan),
            None => Step::Disarm(failed.layout),
        }
    }

    fn count_miss(&mut self) {
        self.misses = self.misses.wrapping_add(1);
    }

    /// Zero is skipped, because it is the mark of all other packets.
    fn next_mark(&mut self) -> u32 {
        self.last_mark = self.last_mark.checked_add(1).unwrap_or(1);
        self.last_mark
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
