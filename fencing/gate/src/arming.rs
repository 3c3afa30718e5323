//! Performs the steps that [`Arming`](hamesh_fencing::arming::Arming) chooses.

use super::dump;
use super::error::GateError;
use super::frame::FrameSocket;
use super::handle::{Gate, for_all_tables, read_error};
use super::requests;
use super::table::Table;
use super::wall_clock::read_clocks;
use hamesh_fencing::arming::{Frame, Next, Plan, Slot, Step};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_kernel::clock::lease_now;
use std::io;
use std::os::fd::BorrowedFd;
use std::thread;
use std::time::Duration;

/// The pause between two attempts to confirm frames. A real-time thread that polled without one
/// could keep ksoftirqd from processing them.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(1);

impl Gate {
    /// Opens the held groups until shortly before `deadline`. The cost does not depend on the
    /// number of VIPs.
    ///
    /// The first two calls after an installation, an adoption or a close commit a transaction. Later
    /// ones normally send frames, and do not wait for the transactions of other programs.
    ///
    /// # Errors
    /// [`GateError::Late`] if less than 36 ms remain, in which case nothing changes. Also if a
    /// transaction took more than 10 ms plus 1 % of the remaining time, in which case the gate is
    /// disarmed.
    pub fn arm(&mut self, deadline: LeaseInstant) -> Result<(), GateError> {
        // The tables may have been replaced by a saved copy, which holds other VIPs.
        if self.is_intact()? {
            let result = self.write_slots(deadline);
            if !self.needs_repair(&result) {
                return result;
            }
        }

        // The repair arms the new tables for this deadline.
        self.deadline = Some(deadline);
        self.repair()
    }

    /// A descriptor that becomes readable when the wall clock is stepped. The caller must then
    /// call [`Gate::rearm_wall_clock`] immediately.
    pub fn wall_clock(&self) -> BorrowedFd<'_> {
        self.wall_clock.as_fd()
    }

    /// Arms the gate again for its last deadline if the wall clock was stepped. A large step closes
    /// the gate early, and a small backward step leaves only the timeouts to close it.
    ///
    /// # Errors
    /// As [`Gate::arm`].
    pub fn rearm_wall_clock(&mut self) -> Result<(), GateError> {
        let has_stepped = self.wall_clock.has_stepped()?;
        if !has_stepped {
            return Ok(());
        }

        self.arming.invalidate();
        match self.deadline {
            Some(deadline) if !lease_now().reached(deadline) => self.arm(deadline),
            Some(_) | None => Ok(()),
        }
    }

    fn write_slots(&mut self, deadline: LeaseInstant) -> Result<(), GateError> {
        let step = self.arming.start(read_clocks(), deadline);
        self.finish_arming(step.ok_or(GateError::Late)?, deadline)
    }

    /// Performs `step` and those that follow it.
    pub(super) fn finish_arming(
        &mut self,
        mut step: Step,
        deadline: LeaseInstant,
    ) -> Result<(), GateError> {
        loop {
            let had_fallen_back = self.arming.has_fallen_back();
            let result = self.perform(&step);
            let next = self.arming.complete(&step, result.is_ok(), read_clocks());
            if self.arming.has_fallen_back() != had_fallen_back {
                log_fallback(&result);
            }

            match next {
                Next::Step(next) => step = next,
                Next::Done => {
                    result?;
                    self.deadline = Some(deadline);
                    return Ok(());
                }
                Next::Disarmed => {
                    self.deadline = None;
                    result?;
                    return Err(GateError::Late);
                }
            }
        }
    }

    pub(super) fn perform(&mut self, step: &Step) -> Result<(), GateError> {
        let requests = match step {
            Step::Extend(plan, frames) => return self.extend(plan, frames),
            Step::AcceptFrames(plan, mark) => {
                let user = self.frame_socket()?.user;
                for_all_tables(|table| requests::accept_frames(table, plan.layout, *mark, user))
            }
            Step::Replace(plan) => for_all_tables(|table| requests::replace_slots(table, plan)),
            Step::Disarm(_) => for_all_tables(requests::disarm),
        };

        self.commit_change(&requests)
    }

    /// Sends `frames`, and waits until every table has processed them.
    fn extend(&mut self, plan: &Plan, frames: &[Frame]) -> Result<(), GateError> {
        self.frame_socket()?.send(frames).map_err(send_error)?;

        // The present slot is missing if another program has flushed the set.
        let mut slots = vec![plan.present_slot];
        slots.extend(frames.iter().map(|frame| frame.new_slot));

        while !self.has_slots(&slots).map_err(read_error)? {
            if lease_now().reached(plan.write_limit) {
                return Err(send_error(io::Error::other("they were dropped or delayed")));
            }
            thread::sleep(CONFIRM_INTERVAL);
        }

        Ok(())
    }

    /// Whether every table in use has all `slots`.
    fn has_slots(&mut self, slots: &[Slot]) -> io::Result<bool> {
        // Without the egress hook, no packet reaches the `netdev` table.
        let is_in_use = |table: &Table| *table != Table::Netdev || self.features.egress;
        let tables: Vec<_> = Table::ALL.into_iter().filter(is_in_use).collect();
        dump::has_slots(&mut self.socket, &tables, slots)
    }

    fn frame_socket(&self) -> Result<&FrameSocket, GateError> {
        self.frame_socket
            .as_ref()
            .map_err(|error| send_error(io::Error::new(error.kind(), error.to_string())))
    }
}

/// Logs that the gate has begun or ceased to do without frames, after a step with this `result`.
fn log_fallback(result: &Result<(), GateError>) {
    match result {
        Ok(()) => tracing::info!("the gate is renewed by frames on lo again"),
        Err(error) => tracing::warn!(
            %error,
            "the gate is renewed by nftables transactions, which can delay other firewall tools; \
             check that lo is up and unfiltered, and that no flood overflows the CPUs' backlog"
        ),
    }
}

fn send_error(cause: io::Error) -> GateError {
    GateError::Io {
        operation: "send frames on lo",
        cause,
    }
}
