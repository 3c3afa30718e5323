//! The decisions of a host that is in no cluster yet, without I/O.
//!
//! # Why hosts with one list found no second cluster
//!
//! A host is an [`Applicant`] for one *run*. The run ends when the host accepts an invitation,
//! becomes a candidate for founding, or stops. Founding takes two rounds:
//!
//! 1. The candidate's survey finds every other listed host in a run, with the same list. Only the
//!    lowest director becomes a candidate.
//! 2. Each of these hosts stores a [`Promise`], and does so only if it is still in that run.
//!
//! Between the two rounds, all other hosts were thus applicants at the same instant. No cluster had
//! a listed member then, and no listed host was joining one. Applicants contact only listed hosts,
//! so an earlier cluster cannot reach them any more, and only the candidate can found a new one.
//!
//! The promise covers a host that is restarted with another list or command: it founds nothing, and
//! joins no other cluster. Only its founder releases it, by requesting a new promise or by being a
//! member of another cluster. Both show that the founder is not in the promised cluster.
//!
//! An earlier cluster can live on in members that are not listed. Only the founder's test of the
//! VIPs detects those.

use super::exchange::ExchangeError;
use super::message::{Refusal, RunId, Standing};
use super::promise::Promise;
use hamesh_state::command::{ClusterId, Role};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// A disagreement ends the wait in the first survey, or after this many in a row. The host that
/// starts later thus reports it, and the others keep waiting for its corrected command.
const TOLERATED_DISAGREEMENTS: u32 = 10;

/// The response of one host to a survey.
#[derive(Clone, Debug)]
pub(super) struct Report {
    /// The highest role whose key both hosts have. On a director, that is the responder's role.
    pub(super) proven: Role,
    pub(super) standing: Standing,
}

/// The results for all listed hosts but this one.
pub(super) type Survey = BTreeMap<SocketAddr, Result<Report, ExchangeError>>;

/// The step that follows a survey.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// Survey again.
    Wait(Vec<Obstacle>),
    /// Request an invitation from one of these directors.
    Apply(Vec<SocketAddr>),
    /// Test the VIPs, collect the promises, and found the cluster. The run has ended.
    Found(Candidacy),
    Fail(Disagreement),
}

/// The result of the first round of founding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidacy {
    pub(super) founder: SocketAddr,
    /// The run of each other listed host.
    pub(super) runs: BTreeMap<SocketAddr, RunId>,
}

/// A reason to wait. Each message continues "waiting: ".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum Obstacle {
    #[error("{0} {1}")]
    NoResponse(SocketAddr, ExchangeError),
    #[error("{0} {1}")]
    Refused(SocketAddr, Refusal),
    #[error("{0}")]
    Disagreement(Disagreement),
    #[error(
        "{0} has yet to found the cluster. If this lasts, see its output: it waits while a VIP is \
         in use"
    )]
    Founder(SocketAddr),
    #[error("a VIP may be in use")]
    VipInUse,
    #[error("no listed host is in a cluster, and this host cannot found one, as it is not listed")]
    Unlisted,
    #[error("no listed director is in a cluster yet")]
    NoDirector,
    #[error("this host {0}")]
    Promised(Promise),
}

/// A difference between hosts that only the operator can remove.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum Disagreement {
    #[error("{0} {cause}", cause = ExchangeError::OtherSecret)]
    Secret(SocketAddr),
    #[error(
        "{0} has another list: {list}. Until the cluster exists, all hosts need the same --peers",
        list = join_addresses(.1)
    )]
    List(SocketAddr, BTreeSet<SocketAddr>),
    #[error("{0} and {1} are in different clusters. List the directors of only one")]
    Clusters(SocketAddr, SocketAddr),
}

fn join_addresses(addresses: &BTreeSet<SocketAddr>) -> String {
    let addresses: Vec<_> = addresses.iter().map(SocketAddr::to_string).collect();
    addresses.join(",")
}

/// One run of a host that is in no cluster.
#[derive(Debug)]
pub(super) struct Applicant {
    role: Role,
    /// This host's entry in `peers`, if it has one.
    address: Option<SocketAddr>,
    peers: BTreeSet<SocketAddr>,
    /// `None` once the run has ended.
    run: Option<RunId>,
    promise: Option<Promise>,
    /// Whether another cluster may serve a VIP.
    is_vip_in_use: bool,
    /// How many further surveys may find a disagreement.
    patience: u32,
}

impl Applicant {
    /// Begins a run. `run` must be new, and `promise` is the stored one.
    pub(super) fn new(
        role: Role,
        address: Option<SocketAddr>,
        peers: BTreeSet<SocketAddr>,
        run: RunId,
        promise: Option<Promise>,
    ) -> Self {
        Self {
            role,
            address,
            peers,
            run: Some(run),
            promise,
            is_vip_in_use: false,
            patience: 0,
        }
    }

    /// While a VIP is in use, this host stays an applicant instead of becoming a candidate.
    pub(super) fn set_vip_in_use(&mut self, is_in_use: bool) {
        self.is_vip_in_use = is_in_use;
    }

    /// Responds to a survey.
    pub(super) fn standing(&self) -> Result<Standing, Refusal> {
        Ok(Standing::Applicant {
            peers: self.peers.clone(),
            run: self.run.ok_or(Refusal::Outdated)?,
        })
    }

    /// Responds to a request for `promise`. The caller must store it before it sends the response.
    pub(super) fn make_promise(
        &mut self,
        proven: Role,
        promise: Promise,
        run: RunId,
    ) -> Result<(), Refusal> {
        if self.run != Some(run) {
            return Err(Refusal::Outdated);
        }
        if proven != self.role {
            return Err(Refusal::WitnessSecret);
        }
        if let Some(earlier) = self.promise
            && earlier.founder != promise.founder
        {
            return Err(Refusal::Promised(earlier));
        }

        self.promise = Some(promise);
        Ok(())
    }

    /// Ends the run in order to join `cluster` through its `director`, unless a promise forbids that.
    pub(super) fn accept_invitation(
        &mut self,
        director: SocketAddr,
        cluster: ClusterId,
    ) -> Result<(), Promise> {
        self.check_promise(director, cluster)?;
        self.run = None;
        Ok(())
    }

    fn check_promise(&self, director: SocketAddr, cluster: ClusterId) -> Result<(), Promise> {
        match self.promise {
            Some(promise) if promise.cluster != cluster && promise.founder != director => {
                Err(promise)
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Decides on the step that follows `survey`.
    pub(super) fn decide(&mut self, survey: &Survey) -> Decision {
        if let Some(decision) = self.choose_directors(survey) {
            self.patience = TOLERATED_DISAGREEMENTS;
            return decision;
        }

        if let Some(disagreement) = self.find_disagreement(survey) {
            if self.patience == 0 {
                return Decision::Fail(disagreement);
            }
            self.patience -= 1;
            return Decision::Wait(vec![Obstacle::Disagreement(disagreement)]);
        }
        self.patience = TOLERATED_DISAGREEMENTS;

        let mut runs = BTreeMap::new();
        let mut obstacles = Vec::new();
        for (&address, result) in survey {
            match result.as_ref().map(|report| &report.standing) {
                Ok(Standing::Applicant { run, .. }) => drop(runs.insert(address, *run)),
                Ok(Standing::Member(_)) => obstacles.push(Obstacle::NoDirector),
                Err(error) => obstacles.push(Obstacle::NoResponse(address, error.clone())),
            }
        }
        if !obstacles.is_empty() {
            return Decision::Wait(obstacles);
        }

        match self.check_founder(survey) {
            Ok(founder) => {
                self.run = None;
                Decision::Found(Candidacy { founder, runs })
            }
            Err(obstacle) => Decision::Wait(vec![obstacle]),
        }
    }

    /// Chooses the directors that may invite this host. Returns `None` if none has responded.
    fn choose_directors(&self, survey: &Survey) -> Option<Decision> {
        let mut members = BTreeMap::new();
        for (&address, result) in survey {
            // A holder of the witnesses' secret must not lead a director into its own cluster.
            if let Ok(report) = result
                && let Standing::Member(cluster) = report.standing
                && report.proven == self.role
            {
                members.insert(address, cluster);
            }
        }

        let (&first, &cluster) = members.first_key_value()?;
        if let Some((&other, _)) = members.iter().find(|(_, other)| **other != cluster) {
            return Some(Decision::Fail(Disagreement::Clusters(first, other)));
        }

        let mut directors: Vec<_> = members.into_keys().collect();
        directors.retain(|director| self.check_promise(*director, cluster).is_ok());
        Some(match self.promise {
            Some(promise) if directors.is_empty() => {
                Decision::Wait(vec![Obstacle::Promised(promise)])
            }
            Some(_) | None => Decision::Apply(directors),
        })
    }

    /// A wrong secret counts only if no host accepts it, because the fault may be the other host's.
    fn find_disagreement(&self, survey: &Survey) -> Option<Disagreement> {
        let is_secret_accepted = survey.values().any(Result::is_ok);

        for (&address, result) in survey {
            match result.as_ref().map(|report| &report.standing) {
                Ok(Standing::Applicant { peers, .. }) if *peers != self.peers => {
                    return Some(Disagreement::List(address, peers.clone()));
                }
                Err(ExchangeError::OtherSecret) if !is_secret_accepted => {
                    return Some(Disagreement::Secret(address));
                }
                Ok(_) | Err(_) => {}
            }
        }

        None
    }

    /// Returns this host's address if it is the one to found the cluster.
    fn check_founder(&self, survey: &Survey) -> Result<SocketAddr, Obstacle> {
        if self.role == Role::Witness {
            return Err(Obstacle::NoDirector);
        }
        let own = self.address.ok_or(Obstacle::Unlisted)?;

        for (&address, result) in survey.range(..own) {
            if result.as_ref().is_ok_and(|it| it.proven == Role::Director) {
                return Err(Obstacle::Founder(address));
            }
        }

        match self.promise {
            Some(promise) => Err(Obstacle::Promised(promise)),
            None if self.is_vip_in_use => Err(Obstacle::VipInUse),
            None => Ok(own),
        }
    }
}

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
