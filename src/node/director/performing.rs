//! What the holder orders, done.

use super::claiming::Claim;
use super::{Director, leases};
use crate::node::lane::LaneOutput;
use crate::vrrp::router;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::holder;
use hamesh_fencing::message::Message;
use hamesh_raft::command::{GroupName, FencingToken};
use std::collections::BTreeSet;

impl Director {
    /// One after the other. What relies on a step that failed is void, and the holder is told.
    pub(super) async fn perform(&mut self, actions: Vec<holder::Action>) {
        // A record that was not replaced, or a group that was not shut, voids what relies on it; what shuts goes on.
        let (mut recorded, mut stuck, mut amended) = (true, false, false);
        let mut actions = actions.into_iter().peekable();
        while let Some(action) = actions.next() {
            match action {
                holder::Action::Arm(_)
                | holder::Action::Claim(..)
                | holder::Action::Amend(..)
                | holder::Action::SendTransferReady(..)
                | holder::Action::Propose(_)
                | holder::Action::Relay(..)
                    if stuck => {}
                holder::Action::SendRenew(voters, renew) => self.messages.push_back((voters, Message::Renew(renew))),
                holder::Action::Relay(voters, batch) => self.messages.push_back((voters, Message::Relay(batch))),
                holder::Action::SendTransferReady(heir, token) => {
                    self.messages.push_back((BTreeSet::from([heir]), Message::TransferReady(token)));
                }
                holder::Action::Arm(deadline) => self.arm(deadline),
                holder::Action::CloseGate => {
                    let held = self.hands.holds_any();
                    let shut = self.hands.shut();
                    if let Err(error) = &shut {
                        tracing::error!(%error, "the gate was not shut; trying again");
                    } else if held {
                        tracing::warn!("the lease is over: no quorum has renewed it in time, or it was taken away");
                    }
                    // Otherwise it is asked for again, together with the record.
                    if shut.is_ok() && recorded {
                        self.leases.push_back(holder::Event::GateClosed);
                    }
                }
                holder::Action::WriteRecord(record) => {
                    if let Err(error) = self.hands.record(record.as_ref()) {
                        tracing::error!(%error, "the may-act record was not replaced; the lease is left to its deadline");
                        (recorded, stuck) = (false, true);
                        self.leases.push_back(holder::Event::FencingFailed);
                    }
                }
                holder::Action::Claim(lease, token, definition) => {
                    let mut claims = vec![Claim { lease, token, definition }];
                    while let Some(holder::Action::Claim(lease, token, definition)) =
                        actions.next_if(|next| matches!(next, holder::Action::Claim(..)))
                    {
                        claims.push(Claim { lease, token, definition });
                    }
                    self.claim(claims);
                }
                holder::Action::Amend(lease, _, definition) => {
                    amended = true;
                    if !self.amend(&lease, &definition).await {
                        stuck = true;
                        self.leases.push_back(holder::Event::FencingFailed);
                    }
                }
                holder::Action::Unclaim(lease, token) => {
                    let done = self.unclaim(lease, token);
                    stuck |= matches!(done, holder::Event::FencingFailed);
                    self.leases.push_back(done);
                }
                holder::Action::Propose(command) => self.outputs.push(LaneOutput::Propose(command)),
                holder::Action::Stopped => {
                    let gate = self.hands.clear().await;
                    self.outputs.push(LaneOutput::Stopped(gate.map(Box::new)));
                }
            }
        }
        if amended {
            self.know_addresses();
        }
    }

    /// Keeps the gate open until `deadline`. What was said while it was shut is said again: switches and hosts may still send
    /// to the last holder.
    pub(super) fn arm(&mut self, deadline: LeaseInstant) {
        if self.hands.arm(deadline, &self.groups) {
            let held = self.groups.values().filter(|served| self.hands.holds(&served.definition));
            let names = held.map(|served| served.name.clone()).collect();
            self.route_all(names, &router::Event::Announce);
        }
    }

    pub(super) fn unclaim(&mut self, lease: GroupName, token: FencingToken) -> holder::Event {
        self.claiming.remove(&lease);
        if self.shut(&lease, token) { holder::Event::Unclaimed(lease, token) } else { holder::Event::FencingFailed }
    }

    /// Shuts the gate for a lease, and has its routers know. Whether the kernel has done it.
    pub(super) fn shut(&mut self, lease: &GroupName, token: FencingToken) -> bool {
        let names = self.members(lease);
        if names.is_empty() {
            // Nothing would be shut, and another node may be granted what is open here.
            tracing::error!(%lease, %token, "nothing moves with this lease here; it is left to its deadline");
            return false;
        }
        let shut = self.hands.unclaim(&leases::of(&self.groups, &names), token);
        self.route_all(names, &router::Event::Revoked);
        if let Err(error) = &shut {
            tracing::error!(%lease, %token, %error, "the gate was not shut; the lease is left to its deadline");
        }
        shut.is_ok()
    }
}
