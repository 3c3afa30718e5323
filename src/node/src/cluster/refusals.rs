//! Decides how a node reacts when a member refuses its connection.
//!
//! A refusal can reveal that this node runs from an old copy of its disk, is a clone, or follows
//! another log than its peers. The result is a [`Reaction`] for the caller to carry out; this
//! module performs no I/O and reads no clock.
//!
//! The refusing member may be damaged, outdated or hostile, and must not be able to stop a
//! majority. Its claim therefore counts only if it is verifiable or comes from a director. The
//! argument is under "Forced recovery" and "Lost logs" in `fencing/src/safety.md`.

use hamesh_mesh::pki::authority::PrivateKey;
use hamesh_mesh::pki::incarnation;
use hamesh_mesh::transport::{HandshakeRefusal, PeerRefusal, RefusedPeer};
use hamesh_state::command::{ClusterEpoch, NodeId, Role, WallTime};
use hamesh_state::log_choice::{self, FollowedLog, Listing, LogChoice, LogSummary};
use hamesh_state::membership::VoterSummary;
use std::collections::{BTreeMap, BTreeSet};

/// The local node, as far as it affects a [`Reaction`].
#[derive(Clone, Copy)]
pub struct LocalNode<'a> {
    pub id: NodeId,
    pub role: Role,
    pub key: &'a PrivateKey,
    pub incarnation: u64,
    pub log: LogSummary,
    /// The last membership in the node's store. It may be newer than the one in a handshake.
    pub voters: Option<VoterSummary>,
    /// See [`log_choice::QuorumGrace`].
    pub had_quorum_recently: bool,
}

/// The reaction to a refusal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reaction {
    /// Stop, and never start with this data directory again.
    Stop(HandshakeRefusal),
    /// Stop using the local log, and rejoin as a member of the peer's log.
    Follow(LogSummary),
    /// The disk is an old copy that lacks the incarnation `known`. Restart with a later
    /// incarnation, and rejoin.
    Rejoin { known: u64 },
    /// As for `Rejoin`, but a quorum has already accepted this node's log. Only restart with
    /// a later incarnation.
    Renumber { known: u64 },
    /// The disk was reverted to a time when this node was the only voter. Stop using the
    /// log, and rejoin.
    GiveUpVote,
    /// Keep the local log, and move it to an epoch that supersedes the given one.
    Overrule(ClusterEpoch),
}

impl Reaction {
    /// The log of [`Self::Follow`].
    pub fn followed_log(&self) -> Option<FollowedLog> {
        if let Self::Follow(log) = self {
            Some(log.followed())
        } else {
            None
        }
    }

    /// The rank among several reactions, of which the lowest is carried out.
    fn precedence(&self) -> u8 {
        match self {
            Self::Stop(_) => 0,
            Self::Follow(_) => 1,
            Self::Rejoin { .. } | Self::Renumber { .. } | Self::GiveUpVote => 2,
            Self::Overrule(_) => 3,
        }
    }
}

/// Judges the refusals that one process receives.
#[derive(Default)]
pub struct RefusalJudge {
    /// The peers that have named an incarnation that this node never had. Their later claims are
    /// ignored, so that they cannot find a valid incarnation by guessing.
    discredited: BTreeSet<NodeId>,
    /// The first epoch that each removed director has presented.
    removed_epochs: BTreeMap<NodeId, ClusterEpoch>,
}

impl RefusalJudge {
    /// Returns the most urgent reaction to the current `refusals`, or `None` to ignore them.
    pub fn judge(
        &mut self,
        local: LocalNode<'_>,
        refusals: &BTreeMap<NodeId, PeerRefusal>,
    ) -> Option<Reaction> {
        let mut reactions = Vec::new();
        for (peer, refusal) in refusals {
            if let Some(reaction) = self.judge_one(local, *peer, refusal) {
                reactions.push(reaction);
            }
        }

        reactions.into_iter().min_by_key(Reaction::precedence)
    }

    /// Returns [`Reaction::Overrule`] if a removed director has presented a later epoch than
    /// the local one.
    ///
    /// The tie-breaker can have let that director serve in an epoch of its own, so the cluster's
    /// fencing tokens must be raised above it. A removed node may be hostile, so only its first
    /// claim counts, and only if it agrees with the clock.
    pub fn judge_removed(
        &mut self,
        local: LocalNode<'_>,
        refused: &BTreeMap<NodeId, RefusedPeer>,
        now: WallTime,
    ) -> Option<Reaction> {
        for (node, peer) in refused {
            if let HandshakeRefusal::OtherLog {
                found,
                listing: Listing::Excluded,
                ..
            } = peer.reason
                && peer.role == Role::Director
                && !found.epoch.is_ahead_of(now)
            {
                self.removed_epochs.entry(*node).or_insert(found.epoch);
            }
        }

        let latest = self
            .removed_epochs
            .values()
            .copied()
            .reduce(ClusterEpoch::later)?;

        if local.log.has_quorum() && latest.supersedes(local.log.epoch) {
            Some(Reaction::Overrule(latest))
        } else {
            None
        }
    }

    /// Returns the reaction to the refusal by `peer`.
    fn judge_one(
        &mut self,
        local: LocalNode<'_>,
        peer: NodeId,
        refusal: &PeerRefusal,
    ) -> Option<Reaction> {
        let is_director = refusal.role == Role::Director;
        match refusal.reason {
            HandshakeRefusal::Stale { known, .. } => self.judge_stale(local, peer, known),
            HandshakeRefusal::Duplicate { .. } | HandshakeRefusal::RevokedKey(_) => {
                let has_authority = is_director || local.role == Role::Witness;
                // A copy of the only voter is a quorum by itself, so only the support of other
                // members counts.
                let is_accepted_by_others = local.log.supporters > 1;
                if has_authority && !is_accepted_by_others {
                    Some(Reaction::Stop(refusal.reason.clone()))
                } else {
                    None
                }
            }
            HandshakeRefusal::OtherLog {
                expected, listing, ..
            } if is_director => judge_other_log(local, expected, listing, &refusal.reason),
            HandshakeRefusal::OtherLog { .. }
            | HandshakeRefusal::FormatMismatch { .. }
            | HandshakeRefusal::Cluster { .. }
            | HandshakeRefusal::WrongCertificate
            | HandshakeRefusal::Unknown
            | HandshakeRefusal::KeyMismatch(_)
            | HandshakeRefusal::RoleMismatch { .. }
            | HandshakeRefusal::FormerSoleVoter { .. }
            | HandshakeRefusal::Certificate(_) => None,
        }
    }

    /// Judges the claim of `peer` that this node has already run with the
    /// later incarnation `known`.
    fn judge_stale(&mut self, local: LocalNode<'_>, peer: NodeId, known: u64) -> Option<Reaction> {
        if !incarnation::is_stale(local.incarnation, known)
            || !incarnation::is_authentic(local.key, known)
        {
            self.discredited.insert(peer);
        }
        if self.discredited.contains(&peer) {
            return None;
        }

        Some(if local.log.has_quorum() {
            Reaction::Renumber { known }
        } else {
            Reaction::Rejoin { known }
        })
    }
}

/// Returns the reaction to the peers that this node has `refused`. A director may have shown that
/// the node is no longer the only voter.
pub fn judge_refused(
    local: LocalNode<'_>,
    refused: &BTreeMap<NodeId, RefusedPeer>,
) -> Option<Reaction> {
    let voters = local.voters?;
    let has_lost_vote = refused.values().any(|peer| {
        let HandshakeRefusal::FormerSoleVoter { node, later } = peer.reason else {
            return false;
        };
        node == local.id && voters.is_lost_vote(node, later)
    });
    has_lost_vote.then_some(Reaction::GiveUpVote)
}

/// Judges a refusal by a director that follows the log `other`.
///
/// `listing` is the standing of this node in that log.
fn judge_other_log(
    local: LocalNode<'_>,
    other: LogSummary,
    listing: Listing,
    refusal: &HandshakeRefusal,
) -> Option<Reaction> {
    match log_choice::choose(local.log, other, listing, local.had_quorum_recently) {
        LogChoice::Keep => None,
        LogChoice::Overrule => Some(Reaction::Overrule(other.epoch)),
        LogChoice::Follow => Some(Reaction::Follow(other)),
        LogChoice::Stop => Some(Reaction::Stop(refusal.clone())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_state::command::{Leadership, LogOrigin};
    use std::sync::LazyLock;
    use std::time::Duration;

    const PEER: NodeId = NodeId(2);
    static KEY: LazyLock<PrivateKey> = LazyLock::new(|| PrivateKey::generate().unwrap());

    fn log(origin: u64, first_token: u64, supporters: u16) -> LogSummary {
        LogSummary {
            origin: LogOrigin(origin),
            epoch: ClusterEpoch {
                counter: 1,
                first_token,
            },
            supporters,
            is_intact: true,
        }
    }

    fn director(log: LogSummary) -> LocalNode<'static> {
        let incarnation = incarnation::next(&KEY, 0, 0);
        LocalNode {
            id: NodeId(1),
            role: Role::Director,
            key: &KEY,
            incarnation,
            log,
            voters: None,
            had_quorum_recently: false,
        }
    }

    fn refusal(role: Role, reason: HandshakeRefusal) -> BTreeMap<NodeId, PeerRefusal> {
        [(PEER, PeerRefusal { role, reason })].into()
    }

    fn judge(local: LocalNode<'_>, role: Role, reason: HandshakeRefusal) -> Option<Reaction> {
        RefusalJudge::default().judge(local, &refusal(role, reason))
    }

    fn other_log(own: LogSummary, other: LogSummary, listing: Listing) -> HandshakeRefusal {
        HandshakeRefusal::OtherLog {
            expected: other,
            found: own,
            listing,
        }
    }

    fn stale(known: u64) -> HandshakeRefusal {
        HandshakeRefusal::Stale {
            node: "lb1".into(),
            found: 0,
            known,
        }
    }

    fn duplicate() -> HandshakeRefusal {
        let address = ([10, 0, 0, 1], 7112).into();
        HandshakeRefusal::Duplicate {
            node: "lb1".into(),
            original: address,
            clone: address,
        }
    }

    #[test]
    fn director_with_a_later_log_is_followed() {
        let local = director(log(0, 0, 0));
        let recovered = log(100, 100, 1);
        let refusal = other_log(local.log, recovered, Listing::Member);
        assert_eq!(
            judge(local, Role::Director, refusal),
            Some(Reaction::Follow(recovered))
        );
    }

    #[test]
    fn unverifiable_refusal_from_witness_is_ignored() {
        let local = director(log(0, 0, 0));
        let forged = incarnation::next(&KEY, local.incarnation, 0) ^ 1;
        let mut claims = vec![
            duplicate(),
            HandshakeRefusal::RevokedKey("lb1".into()),
            stale(forged),
        ];
        for listing in [Listing::Member, Listing::Unlisted, Listing::Excluded] {
            claims.push(other_log(local.log, log(100, 100, 3), listing));
        }
        for claim in claims {
            assert_eq!(judge(local, Role::Witness, claim.clone()), None, "{claim}");
        }
    }

    #[test]
    fn clone_stops_unless_other_members_accept_it() {
        let reaction =
            |supporters| judge(director(log(0, 0, supporters)), Role::Director, duplicate());
        assert_eq!(reaction(0), Some(Reaction::Stop(duplicate())));
        assert_eq!(reaction(1), Some(Reaction::Stop(duplicate())));
        assert_eq!(reaction(2), None);
    }

    #[test]
    fn proven_later_start_causes_rejoin_unless_a_quorum_has_accepted_the_log() {
        let starting = director(log(0, 0, 0));
        let known = incarnation::next(&KEY, starting.incarnation, 0);
        assert_eq!(
            judge(starting, Role::Witness, stale(known)),
            Some(Reaction::Rejoin { known })
        );
        assert_eq!(
            judge(director(log(0, 0, 2)), Role::Witness, stale(known)),
            Some(Reaction::Renumber { known })
        );
        assert_eq!(
            judge(starting, Role::Witness, stale(starting.incarnation)),
            None,
            "a replay proves nothing"
        );
    }

    #[test]
    fn sole_voter_gives_up_its_vote_only_for_a_membership_that_it_lacks() {
        let voters = |index, sole_voter| VoterSummary {
            leadership: Leadership::default(),
            index,
            sole_voter,
        };
        let reason = HandshakeRefusal::FormerSoleVoter {
            node: NodeId(1),
            later: voters(12, Some(PEER)),
        };
        let peer = RefusedPeer {
            address: ([10, 0, 0, 2], 7112).into(),
            role: Role::Director,
            key: [0; 32],
            reason,
        };
        let refused = [(PEER, peer)].into();
        let reaction = |own| {
            judge_refused(
                LocalNode {
                    voters: Some(own),
                    ..director(log(0, 0, 1))
                },
                &refused,
            )
        };

        assert_eq!(
            reaction(voters(10, Some(NodeId(1)))),
            Some(Reaction::GiveUpVote)
        );
        assert_eq!(
            reaction(voters(12, Some(PEER))),
            None,
            "the handshake overlapped with the node's own change"
        );
    }

    #[test]
    fn removed_director_is_overruled_once_unless_its_epoch_is_in_the_future() {
        let refused = |first_token| {
            let reason = HandshakeRefusal::OtherLog {
                expected: log(0, 0, 2),
                found: log(first_token, first_token, 0),
                listing: Listing::Excluded,
            };
            [(
                PEER,
                RefusedPeer {
                    address: ([10, 0, 0, 2], 7112).into(),
                    role: Role::Director,
                    key: [0; 32],
                    reason,
                },
            )]
            .into()
        };
        let now = Duration::from_secs(1);
        let mut judge = RefusalJudge::default();

        assert_eq!(
            judge.judge_removed(director(log(0, 0, 2)), &refused(1 << 60), now),
            None
        );
        let reaction = judge.judge_removed(director(log(0, 0, 2)), &refused(100), now);
        assert_eq!(reaction, Some(Reaction::Overrule(log(100, 100, 0).epoch)));
        assert_eq!(
            judge.judge_removed(director(log(0, 200, 2)), &refused(300), now),
            None
        );
    }

    #[test]
    fn peer_gets_one_guess() {
        let local = director(log(0, 0, 0));
        let known = incarnation::next(&KEY, local.incarnation, 0);
        let mut judge = RefusalJudge::default();
        assert_eq!(
            judge.judge(local, &refusal(Role::Witness, stale(known ^ 1))),
            None
        );
        assert_eq!(
            judge.judge(local, &refusal(Role::Witness, stale(known))),
            None
        );
    }
}
