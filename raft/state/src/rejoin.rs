//! Decides how a node with an unusable log returns to the cluster.
//!
//! The caller fetches the cluster's state from a connected member, performs the [`Step`] that
//! follows from it, and repeats. The old log stays on disk meanwhile, as the basis for a takeover or
//! a forced recovery. The argument is under "Lost logs" and "Merging two logs" in
//! `fencing/src/safety.md`.

use crate::command::{ClusterEpoch, Command, FencingToken, Leadership, NodeId, Role, WallTime};
use crate::log_status::LogFault;
use crate::membership::Membership;
use crate::state::State;

/// The log that a [`Rejoin`] replaces.
#[derive(Clone, Debug)]
pub struct UnusableLog {
    /// Why the log was unusable when the process started.
    pub fault: LogFault,
    /// The state after the last entry, committed or not.
    pub state: State,
    /// The index of that entry.
    pub last_index: u64,
    /// The last membership.
    pub membership: Membership,
    /// The latest epoch that the node knows, which may be one of another log.
    pub epoch: ClusterEpoch,
}

/// The committed `Rejoin` entry that follows a node's removal from the membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Demotion {
    /// The index of the entry.
    pub index: u64,
    /// The leadership that has committed the entry.
    pub leadership: Leadership,
}

/// The result of [`Rejoin::next_step`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Replace the fault of the log with this one.
    SetFault(LogFault),
    /// Propose this command. Call [`Rejoin::on_tokens_raised`] once it is applied or refused.
    RaiseTokens(Command),
    /// Propose `Rejoin`, and pass the result to [`Rejoin::on_demoted`].
    RequestDemotion,
    /// Propose these changes, which the cluster lacks.
    Merge(Vec<Command>),
    /// Replace the log with the fetched state, and store this leadership as the vote.
    ReplaceLog(Leadership),
}

/// One process's return to the cluster.
#[derive(Clone, Debug)]
pub struct Rejoin {
    log: UnusableLog,
    role: Role,
    /// Whether the log may have issued tokens that the cluster does not exceed yet.
    has_higher_tokens: bool,
    demotion: Option<Demotion>,
}

impl Rejoin {
    /// Begins the return of `node`.
    pub fn new(node: NodeId, role: Role, log: UnusableLog) -> Self {
        let has_higher_tokens = match log.fault {
            // A sole voter may have issued tokens between the revert and its detection.
            LogFault::Reverted => log.membership.voters() == [node].into(),
            LogFault::Diverged | LogFault::PairEnded => true,
            LogFault::Lost | LogFault::Superseded => false,
        };

        Self {
            log,
            role,
            has_higher_tokens,
            demotion: None,
        }
    }

    /// The index of the entry that a fetched state must include.
    pub fn required_index(&self) -> u64 {
        self.demotion.map_or(0, |demotion| demotion.index)
    }

    /// Returns the step that follows from `cluster`, the state of another member at the
    /// [`Self::required_index`] or later.
    pub fn next_step(&mut self, cluster: &State, now: WallTime) -> Step {
        if self.log.fault != LogFault::PairEnded && self.log.state.is_ended_pair(cluster) {
            self.log.fault = LogFault::PairEnded;
            return Step::SetFault(self.log.fault);
        }

        if self.has_higher_tokens {
            let last_token = self.last_token();
            return Step::RaiseTokens(Command::AdvanceEpoch {
                epoch: self.log.epoch.next(last_token.0, now),
                foreign_token: last_token,
            });
        }

        let Some(demotion) = self.demotion else {
            return Step::RequestDemotion;
        };

        let missing = self.log.state.changes_missing_from(cluster);
        if self.role == Role::Director && !missing.is_empty() {
            return Step::Merge(missing);
        }
        Step::ReplaceLog(demotion.leadership)
    }

    /// The highest token that the unusable log can have issued.
    pub fn last_token(&self) -> FencingToken {
        self.log.state.token_at(self.log.last_index)
    }

    /// Completes [`Step::RaiseTokens`]. The cluster refuses it if its tokens are higher already.
    pub fn on_tokens_raised(&mut self) {
        self.has_higher_tokens = false;
    }

    /// Completes [`Step::RequestDemotion`].
    pub fn on_demoted(&mut self, demotion: Demotion) {
        self.demotion = Some(demotion);
    }
}

/// The fault of a log once its node follows another one. `known` is its fault until then.
pub fn fault_after_following(known: Option<LogFault>) -> LogFault {
    // Only this fault forbids a takeover.
    if known == Some(LogFault::PairEnded) {
        LogFault::PairEnded
    } else {
        LogFault::Superseded
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{ClusterId, NewMember};
    use crate::state::Cluster;
    use std::assert_matches;
    use std::net::Ipv4Addr;

    const LOCAL: NodeId = NodeId(1);
    const PEER: NodeId = NodeId(2);
    const DEMOTION: Demotion = Demotion {
        index: 20,
        leadership: Leadership {
            term: 3,
            node: PEER,
        },
    };

    fn pair() -> State {
        let member = |node: NodeId| NewMember {
            name: format!("lb{}", node.0),
            role: Role::Director,
            rack: String::new(),
            address: (Ipv4Addr::LOCALHOST, 7112).into(),
            key: [0; 32],
        };
        let cluster = Cluster::new(ClusterId(1), String::new(), ClusterEpoch::FIRST);
        State::from_members(cluster, [LOCAL, PEER].map(|id| (id, member(id))).into())
    }

    fn unusable_log(fault: LogFault, voter: NodeId) -> UnusableLog {
        UnusableLog {
            fault,
            state: pair(),
            last_index: 10,
            membership: Membership::with_sole_voter(Leadership::default(), 1, voter, [LOCAL, PEER]),
            epoch: ClusterEpoch::FIRST,
        }
    }

    fn director(log: UnusableLog) -> Rejoin {
        Rejoin::new(LOCAL, Role::Director, log)
    }

    #[test]
    fn log_is_replaced_only_after_the_demotion() {
        let mut rejoin = director(unusable_log(LogFault::Superseded, LOCAL));
        let step = rejoin.next_step(&pair(), WallTime::ZERO);
        assert_eq!(step, Step::RequestDemotion);

        rejoin.on_demoted(DEMOTION);
        assert_eq!(rejoin.required_index(), DEMOTION.index);
        let step = rejoin.next_step(&pair(), WallTime::ZERO);
        assert_eq!(step, Step::ReplaceLog(DEMOTION.leadership));
    }

    #[test]
    fn another_tie_breaker_forbids_a_takeover_for_good() {
        let mut cluster = pair();
        cluster.tie_breaker = Some(Ipv4Addr::LOCALHOST.into());

        let mut rejoin = director(unusable_log(LogFault::Superseded, LOCAL));
        let step = rejoin.next_step(&cluster, WallTime::ZERO);
        assert_eq!(step, Step::SetFault(LogFault::PairEnded));
        let step = rejoin.next_step(&cluster, WallTime::ZERO);
        assert_eq!(step, Step::RequestDemotion);

        let fault = fault_after_following(Some(LogFault::PairEnded));
        assert_eq!(fault, LogFault::PairEnded);
    }

    #[test]
    fn tokens_are_raised_above_a_log_that_may_have_issued_some_alone() {
        let cases = [
            (LogFault::Reverted, LOCAL, true),
            (LogFault::Reverted, PEER, false),
            (LogFault::Diverged, PEER, true),
            (LogFault::Lost, LOCAL, false),
        ];

        for (fault, voter, expected) in cases {
            let mut rejoin = director(unusable_log(fault, voter));
            let mut cluster = pair();
            if let Step::RaiseTokens(command) = rejoin.next_step(&cluster, WallTime::ZERO) {
                cluster.apply(5, DEMOTION.leadership, &command);
                rejoin.on_tokens_raised();
            }

            let is_raised = cluster.token_at(6) > rejoin.last_token();
            assert_eq!(is_raised, expected, "{fault:?}, voter {voter}");
            let step = rejoin.next_step(&cluster, WallTime::ZERO);
            assert_eq!(step, Step::RequestDemotion);
        }
    }

    #[test]
    fn only_a_director_merges_its_changes_first() {
        let mut log = unusable_log(LogFault::Superseded, LOCAL);
        let drain = Command::Drain {
            node: PEER,
            drained: true,
        };
        log.state.apply(10, Leadership::default(), &drain);

        let step_of = |role| {
            let mut rejoin = Rejoin::new(LOCAL, role, log.clone());
            rejoin.on_demoted(DEMOTION);
            rejoin.next_step(&pair(), WallTime::ZERO)
        };
        assert_matches!(step_of(Role::Director), Step::Merge(_));
        assert_matches!(step_of(Role::Witness), Step::ReplaceLog(_));
    }
}
