//! The operations that a holder requests.

use crate::clock::LeaseInstant;
use crate::message::{RelayedProposal, Renew};
use crate::record::LeaseRecord;
use hamesh_state::command::{Command, FencingToken, GroupDefinition, GroupName, NodeId};
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a proposal or an [`Action::CloseGate`] may stay without effect before it is repeated.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// An output of the holder. Safety depends on executing actions in order, also across calls.
///
/// If [`Self::WriteRecord`], [`Self::Unclaim`] or [`Self::Amend`] fails, discard the remaining
/// actions of the same call and report `Event::FencingFailed`. A failed [`Self::Claim`] must be
/// undone, but cancels nothing.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// Send the renewal to these voters.
    SendRenew(BTreeSet<NodeId>, Renew),
    /// Keep the gate open until this deadline, and store it as the [`LeaseRecord::deadline`] if
    /// there is a record.
    Arm(LeaseInstant),
    /// Close the gate for all groups, then report `Event::GateClosed`.
    CloseGate,
    /// Replace the lease record, or remove it if `None`.
    WriteRecord(Option<LeaseRecord>),
    /// Start serving the group, then report `Event::Claimed` or `Event::ClaimFailed`.
    Claim(GroupName, FencingToken, GroupDefinition),
    /// Change the addresses of a claimed group without interrupting those that remain. Success is
    /// not reported.
    Amend(GroupName, FencingToken, GroupDefinition),
    /// Withdraw the group's routes and hand over its connections, but keep serving it.
    /// [`Self::Unclaim`] follows.
    Withdraw(GroupName),
    /// Stop serving the group, then report `Event::Unclaimed`.
    Unclaim(GroupName, FencingToken),
    /// Send [`crate::message::Message::TransferReady`] to this node.
    SendTransferReady(NodeId, FencingToken),
    /// Send [`crate::message::Message::Claimed`] to these voters, including the local one.
    SendClaimed(BTreeSet<NodeId>, FencingToken),
    /// Forward the command to the Raft leader. The holder observes the result in the applied state.
    Propose(Command),
    /// Send these proposals to these voters over the lease port.
    Relay(BTreeSet<NodeId>, Vec<RelayedProposal>),
    /// The cluster has ended the session although its lease was valid by this node's clocks. Record
    /// that for the operator.
    ReportStoppedClocks,
    /// The stop is complete. No group is held, and the session is closed or left to expire.
    Stopped,
}
