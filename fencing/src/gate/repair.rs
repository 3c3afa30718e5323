//! Before Linux 6.9 others can take something out of the gate: that is noticed, and put right.

use super::batch::Request;
use super::rules;
use super::sets::{self, Contents, Elements, Pair};
use super::{Gate, GateError, after, arming, everywhere, refusal, unread};
use crate::clock::LeaseInstant;
use hamesh_raft::command::GateId;
use std::io;

impl Gate {
    /// Whether the gate is as we wrote it. Where it is not [`Gate::persistent`] somebody else may have taken something out of
    /// it: then [`Gate::put_back`].
    ///
    /// # Errors
    /// The kernel could not be asked.
    pub fn is_intact(&mut self) -> Result<bool, GateError> {
        let Some((_, frame)) = &self.spare else { return Ok(true) };
        let generation = self.kernel.generation().map_err(unread)?;
        if self.generation == Some(generation) {
            return Ok(true);
        }
        // Mostly it was a table of their own that others have changed, and what is open stays so.
        let rules = frame.iter().chain(&self.devices.guard_rules()).filter(|request| request.is_rule()).count();
        match self.kernel.is_whole(rules, &self.elements()) {
            Ok(true) => self.generation = Some(generation),
            Ok(false) => return Ok(false),
            // They are at it: looked at again.
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(unread(error)),
        }
        Ok(true)
    }

    /// The expected contents of the sets that this process has filled.
    fn elements(&self) -> Elements {
        let mut elements = self.options.clone();
        elements.extend(Contents::of(&self.groups, &self.devices).elements(Pair::Guarded));
        elements.extend(Contents::of(&self.held, &self.devices).elements(Pair::Held));
        elements.extend(self.devices.elements());
        elements
    }

    /// Writes the whole gate anew, shut, with what is held; then opens it until its last deadline.
    ///
    /// # Errors
    /// As [`Gate::arm`].
    pub fn repair(&mut self) -> Result<(), GateError> {
        let names = self.kernel.egress(&self.devices, self.abilities);
        if self.spare.as_ref().is_none_or(|(interfaces, _)| *interfaces != names) {
            self.spare = spare(self.id, self.abilities, names.clone());
        }
        let spare = self.spare.as_ref().map(|(_, empty)| empty.clone());
        let empty = spare.unwrap_or_else(|| rules::frame(self.id, self.abilities, &names));
        // A table that is not there cannot be deleted.
        let gone = |table| vec![rules::table(table, self.id, self.abilities), rules::delete_table(table)];
        let requests = [everywhere(gone), empty, sets::add(&self.elements()), self.devices.guard_rules()].concat();
        let before = self.kernel.generation().map_err(unread)?;
        // To make the tables takes longer than a hand may take to arm them: the kernel waits for its hooks.
        self.kernel.commit(&requests).map_err(|failure| refusal(&requests, failure))?;
        self.generation = Some(after(before));
        match self.deadline {
            Some(deadline) if arming(LeaseInstant::now(), deadline).is_some() => self.timed(deadline, Vec::new()),
            Some(_) | None => Ok(()),
        }
    }
}

/// Nobody else takes away a gate that is persistent.
pub(super) fn spare(
    id: GateId,
    abilities: rules::Abilities,
    interfaces: Vec<String>,
) -> Option<(Vec<String>, Vec<Request>)> {
    (!abilities.persistent).then(|| {
        let empty = rules::frame(id, abilities, &interfaces);
        (interfaces, empty)
    })
}
