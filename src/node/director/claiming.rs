//! Claims. Services go into IPVS and then addresses on their interfaces, which may take longer than a renewal may wait. So the lane
//! goes on, and opens the gate once they are there. What is not wanted any more meanwhile is given up without having been opened.

use super::{Director, Occurred, leases};
use crate::node::claim::Grant;
use crate::vrrp::router;
use futures_util::future::join_all;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::holder;
use hamesh_raft::command::{GroupDefinition, GroupName, FencingToken};

/// A lease that the holder claims.
pub(super) struct Claim {
    pub(super) lease: GroupName,
    pub(super) token: FencingToken,
    pub(super) definition: GroupDefinition,
}

/// A claim whose gate is not open yet.
pub(super) struct Claiming {
    token: FencingToken,
    definition: GroupDefinition,
    /// The groups whose services were put in.
    services: Vec<GroupName>,
}

/// Leases with their tokens, and whether their addresses are there.
pub(crate) type Placed = Vec<(GroupName, FencingToken, Result<(), String>)>;

impl Director {
    /// Begins to claim leases.
    pub(super) fn claim(&mut self, claims: Vec<Claim>) {
        let programmed = claims.into_iter().filter_map(|claim| self.program(claim)).collect();
        self.place(programmed);
    }

    /// Has the services of a lease put into IPVS; gives it back where there is nothing to wait for.
    fn program(&mut self, claim: Claim) -> Option<(GroupName, FencingToken)> {
        let Claim { lease, token, definition } = claim;
        let names = self.members(&lease);
        for name in &names {
            self.groups.entry(name.clone()).and_modify(|served| served.token = Some(token));
        }
        let is_balanced = |name: &&GroupName| self.groups.get(*name).is_some_and(|served| served.balanced);
        let services = names.iter().filter(is_balanced).cloned().collect();
        self.claiming.insert(lease.clone(), Claiming { token, definition, services });
        let Some(programmed) = self.hands.program(&leases::of(&self.groups, &names)) else {
            return Some((lease, token));
        };
        let tell = self.tell.clone();
        tokio::spawn(async move {
            programmed.await;
            // Without a lane there is no claim.
            tell.send(Occurred::Programmed(lease, token)).await.ok();
        });
        None
    }

    /// Has the addresses put on their interfaces of leases whose services are in.
    pub(super) fn place(&mut self, programmed: Vec<(GroupName, FencingToken)>) {
        let mut placing = Vec::new();
        for (lease, token) in programmed {
            let claim = self.claiming.get(&lease).filter(|claim| claim.token == token);
            let Some(Claiming { definition, .. }) = claim else { continue };
            let groups = leases::of(&self.groups, &self.members(&lease));
            let placed = self.hands.place(&Grant { groups, token, definition });
            placing.push(async move { (lease, token, placed.await) });
        }
        let tell = self.tell.clone();
        if !placing.is_empty() {
            tokio::spawn(async move { tell.send(Occurred::Placed(join_all(placing).await)).await });
        }
    }

    /// Addresses are there, or are refused: the gate is opened for those whose lease is still claimed.
    pub(super) fn placed(&mut self, placed: Placed) {
        let mut opened = Vec::new();
        for (lease, token, placed) in placed {
            // It may be claimed anew by now.
            if self.claiming.get(&lease).is_none_or(|claim| claim.token != token) {
                continue;
            }
            let Some(claim) = self.claiming.remove(&lease) else { continue };
            match placed {
                Ok(()) => opened.push((self.members(&lease), lease, claim)),
                Err(error) => self.fail(lease, token, &error),
            }
        }
        let grants = opened.iter().map(|(names, _, Claiming { token, definition, .. })| Grant {
            groups: leases::of(&self.groups, names),
            token: *token,
            definition,
        });
        let grants: Vec<_> = grants.collect();
        let open = if grants.is_empty() { Ok(()) } else { self.hands.open(&grants) };
        for (names, lease, Claiming { token, services, .. }) in opened {
            if let Err(error) = &open {
                self.fail(lease, token, error);
                continue;
            }
            // A reload may have given services to one of them meanwhile.
            for served in leases::of(&self.groups, &names) {
                if served.balanced && !services.contains(&served.name) {
                    self.hands.balance(served);
                }
            }
            self.failures.remove(&lease);
            self.route_all(names, &router::Event::Granted);
            self.leases.push_back(holder::Event::Claimed(lease, token));
        }
    }

    fn fail(&mut self, lease: GroupName, token: FencingToken, error: &str) {
        tracing::error!(%lease, %token, %error, "claim failed");
        self.failures.insert(lease.clone(), (LeaseInstant::now(), error.to_owned()));
        let shut = self.shut(&lease, token);
        self.leases.push_back(if shut { holder::Event::ClaimFailed(lease, token) } else { holder::Event::FencingFailed });
    }

    /// What comes of this event for claims whose gate is not open yet: those leases are given up.
    pub(super) fn gives_up(&self, event: &holder::Event) -> Vec<GroupName> {
        let claiming = |lease: &&GroupName| self.claiming.contains_key(*lease);
        match event {
            holder::Event::Stop => self.claiming.keys().cloned().collect(),
            holder::Event::Resign(lease) => Some(lease).filter(claiming).cloned().into_iter().collect(),
            holder::Event::Applied(..)
            | holder::Event::AckReceived(..)
            | holder::Event::TransferReady(..)
            | holder::Event::Tick
            | holder::Event::Campaign(..)
            | holder::Event::Claimed(..)
            | holder::Event::ClaimFailed(..)
            | holder::Event::Unclaimed(..)
            | holder::Event::FencingFailed
            | holder::Event::GateClosed => Vec::new(),
        }
    }

    /// Gives up a claim whose gate is not open yet.
    pub(super) fn give_up_claim(&mut self, lease: GroupName) {
        if let Some(Claiming { token, .. }) = self.claiming.get(&lease) {
            tracing::info!(%lease, %token, "a claim is given up before its gate was open");
            let done = self.unclaim(lease, *token);
            self.leases.push_back(done);
        }
    }
}
