//! The membership handshake, which follows the TLS handshake on every connection between members.
//!
//! The client sends a [`Hello`], the server responds with its own or with a refusal, and the client
//! confirms. In TLS 1.3 the client finishes before the server has verified its certificate, so only
//! the response proves acceptance.
//!
//! [`initiate`] and [`accept`] exchange these messages. [`Admission`] decides whether a peer is
//! accepted, from its [`PeerCertificate`] and its [`Hello`].

use super::close::CloseReason;
use super::frame::{self, FrameError};
use super::quic::describe;
use crate::pki::authority::{AuthorityError, KeyHash, key_hash, node_of, role_of};
use crate::pki::identity::{NodeRecord, Peer};
use crate::pki::incarnation;
use crate::pki::succession::KeyHistory;
use hamesh_state::codec::{DecodeError, FIRST_LEVEL, HANDSHAKE, LEVELS, LevelRange};
use hamesh_state::command::{ClusterId, NodeId, Role};
use hamesh_state::log_choice::{Listing, LogSummary};
use hamesh_state::membership::VoterSummary;
use hamesh_state::{LogFault, LogStatus};
use quinn::{Connection, RecvStream};
use rustls_pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

const MAX_MESSAGE_SIZE: usize = 1024;
/// How long the server waits for the client to read a refusal and close the connection.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

// The frame kinds of the three messages.
const HELLO: u8 = 1;
const RESPONSE: u8 = 2;
const CONFIRM: u8 = 3;

/// The identity that each side sends in the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The format levels that the sender supports. The connection uses the highest level that both
    /// sides support.
    pub levels: LevelRange,
    /// The sender's cluster.
    pub cluster: ClusterId,
    /// The sender's log.
    pub log: LogSummary,
    /// Set while the sender is rejoining, and so takes no part in any quorum.
    pub log_fault: Option<LogFault>,
    /// The last membership in the sender's log. `None` while that is joint, or the log is unusable.
    pub voters: Option<VoterSummary>,
    /// The sender. Must match its certificate.
    pub node: NodeId,
    /// The sender's start counter.
    pub incarnation: u64,
}

/// The local node's log, as far as the handshake needs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalLog {
    /// See [`Hello::log`].
    pub summary: LogSummary,
    /// See [`Hello::log_fault`].
    pub fault: Option<LogFault>,
    /// See [`Hello::voters`].
    pub voters: Option<VoterSummary>,
    /// The highest node ID that the log has assigned.
    pub last_node: NodeId,
}

impl LocalLog {
    /// The log of a node that has not read its state yet.
    pub fn new(record: &NodeRecord) -> Self {
        Self {
            summary: LogSummary::new(record.followed_log(), LogStatus::Intact),
            fault: None,
            voters: None,
            last_node: NodeId(0),
        }
    }
}

/// A member's refusal of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerRefusal {
    /// The role in the member's certificate.
    pub role: Role,
    /// The reason that the member has sent. It is not verified.
    pub reason: HandshakeRefusal,
}

/// A node with a valid certificate that this node has refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RefusedPeer {
    /// The address of its endpoint.
    pub address: SocketAddr,
    /// The role in its certificate.
    pub role: Role,
    /// The key in its certificate.
    pub key: KeyHash,
    /// The last reason.
    pub reason: HandshakeRefusal,
}

/// The server's response to the client's [`Hello`].
#[derive(Debug, Serialize, Deserialize)]
pub enum Response {
    Accepted(Hello),
    Refused(HandshakeRefusal),
}

/// The reason for refusing a connection, which both nodes report.
///
/// In each variant, `expected` is the value of the refusing node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum HandshakeRefusal {
    #[error(
        "incompatible versions of hamesh: the refusing node supports format {expected}, \
         the other {found}. Install the same version on both"
    )]
    FormatMismatch {
        expected: LevelRange,
        found: LevelRange,
    },
    #[error("cluster mismatch: expected {expected}, found {found}")]
    Cluster {
        expected: ClusterId,
        found: ClusterId,
    },
    #[error("the two nodes were separated by a takeover or a recovery, and {listing}")]
    OtherLog {
        expected: LogSummary,
        found: LogSummary,
        listing: Listing,
    },
    #[error("the node presents the certificate of another node")]
    WrongCertificate,
    /// The node was removed, or its join has not been replicated yet.
    #[error("the node is not a member")]
    Unknown,
    #[error("the key of {0} differs from its registered key")]
    KeyMismatch(String),
    #[error("the certificate of {node} is for a {certified}, which is not its registered role")]
    RoleMismatch { node: String, certified: Role },
    #[error(
        "{node} has incarnation {found}, but {known} is known: \
         it runs twice or from an old copy of its disk"
    )]
    Stale {
        node: String,
        found: u64,
        known: u64,
    },
    /// The certificate is missing, or does not identify a node of this cluster.
    #[error("{0}")]
    Certificate(String),
    /// The member still responds at its registered address, `original`.
    #[error("{node} is already running at {original}, so the process at {clone} is a clone of it")]
    Duplicate {
        node: String,
        original: SocketAddr,
        clone: SocketAddr,
    },
    #[error(
        "the key of {0} is revoked: that node was removed or replaced, or runs from an old copy of \
         its disk"
    )]
    RevokedKey(String),
    /// `node` is either side of the connection, and `later` is the membership of the other side.
    #[error("node {node} runs from an old copy of its disk, in which it is the only voter")]
    FormerSoleVoter { node: NodeId, later: VoterSummary },
}

/// The identity in a peer's certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerCertificate {
    pub node: NodeId,
    pub role: Role,
    pub keys: KeyHistory,
}

impl PeerCertificate {
    /// Reads the peer's certificate, which TLS has already verified.
    pub fn of(connection: &Connection, cluster: ClusterId) -> Result<Self, HandshakeRefusal> {
        let certificates = connection
            .peer_identity()
            .and_then(|identity| identity.downcast::<Vec<CertificateDer<'static>>>().ok())
            .unwrap_or_default();
        let (first, endorsements) = certificates
            .split_first()
            .ok_or_else(|| HandshakeRefusal::Certificate("no certificate was presented".into()))?;

        let invalid = |error: AuthorityError| HandshakeRefusal::Certificate(error.to_string());
        Ok(Self {
            node: node_of(first, cluster).map_err(invalid)?,
            role: role_of(first).map_err(invalid)?,
            keys: KeyHistory::verify(key_hash(first).map_err(invalid)?, endorsements),
        })
    }

    /// Whether the peer has the key `registered`, or a newer key that this one has endorsed.
    pub fn has_key(&self, registered: KeyHash) -> bool {
        self.keys.contains(registered)
    }
}

/// Checks peers against the member list, on both incoming and outgoing connections.
#[derive(Debug)]
pub struct Admission {
    me: NodeId,
    cluster: ClusterId,
    /// This node's log, which a peer must follow too.
    pub log: LocalLog,
    members: BTreeMap<NodeId, Peer>,
    /// The keys that replace those of the member list, by the key that each replaces.
    pub newer_keys: BTreeMap<KeyHash, KeyHash>,
    /// The keys of the members whose removal is committed.
    pub removed_keys: BTreeSet<KeyHash>,
    /// The highest admitted or listed incarnation of each member.
    incarnations: BTreeMap<NodeId, u64>,
    /// The last accepted certificate of each node. An entry outlasts the removal of its node, so
    /// that the role of a node can never change.
    certificates: BTreeMap<NodeId, PeerCertificate>,
}

impl Admission {
    pub fn new(me: NodeId, cluster: ClusterId, log: LocalLog) -> Self {
        Self {
            me,
            cluster,
            log,
            members: BTreeMap::new(),
            newer_keys: BTreeMap::new(),
            removed_keys: BTreeSet::new(),
            incarnations: BTreeMap::new(),
            certificates: BTreeMap::new(),
        }
    }

    /// Replaces the member list, and forgets the incarnations of removed nodes.
    ///
    /// The known incarnation of a member never falls, and no replaced key returns. The list from a node's applied state can be
    /// older than the one that it has read from its whole log.
    pub fn set_members(&mut self, mut members: BTreeMap<NodeId, Peer>) {
        self.incarnations
            .retain(|node, _| members.contains_key(node));
        for (node, member) in &mut members {
            let known = self.incarnations.entry(*node).or_default();
            *known = member.incarnation.max(*known);

            if let Some(newer) = self.newer_keys.get(&member.key) {
                member.key = *newer;
            }
        }

        self.members = members;
    }

    /// The name of a member.
    pub fn name(&self, node: NodeId) -> Option<&str> {
        self.members.get(&node).map(|member| member.name.as_str())
    }

    /// Whether `certificate` has the registered key of a member, which may be this node.
    pub fn is_registered(&self, certificate: PeerCertificate) -> bool {
        self.members
            .get(&certificate.node)
            .is_some_and(|member| certificate.has_key(member.key))
    }

    /// The certificate with which `node` was last accepted.
    pub fn certificate(&self, node: NodeId) -> Option<PeerCertificate> {
        self.certificates.get(&node).copied()
    }

    /// Whether the incarnation in `hello` is registered, or has connected from the member's
    /// registered address.
    pub fn is_known_process(&self, hello: &Hello) -> bool {
        self.incarnations.get(&hello.node) == Some(&hello.incarnation)
            || self
                .members
                .get(&hello.node)
                .is_some_and(|member| member.incarnation == hello.incarnation)
    }

    /// Checks the peer and records its incarnation, so that older ones are refused from now on.
    pub fn admit(
        &mut self,
        certificate: PeerCertificate,
        hello: &Hello,
    ) -> Result<(), HandshakeRefusal> {
        self.check(certificate, hello)?;
        self.incarnations.insert(hello.node, hello.incarnation);
        Ok(())
    }

    /// Like [`Self::admit`], but records only the peer's certificate, and not its incarnation.
    pub fn check(
        &mut self,
        certificate: PeerCertificate,
        hello: &Hello,
    ) -> Result<(), HandshakeRefusal> {
        if LEVELS.highest_common(hello.levels).is_none() {
            return Err(HandshakeRefusal::FormatMismatch {
                expected: LEVELS,
                found: hello.levels,
            });
        }

        if hello.cluster != self.cluster {
            return Err(HandshakeRefusal::Cluster {
                expected: self.cluster,
                found: hello.cluster,
            });
        }

        if hello.log.origin != self.log.summary.origin {
            let listing = self.listing(certificate);
            return Err(HandshakeRefusal::OtherLog {
                expected: self.log.summary,
                found: hello.log,
                listing,
            });
        }

        if hello.node != certificate.node {
            return Err(HandshakeRefusal::WrongCertificate);
        }

        // A removed node cannot rejoin by giving up its vote, so its removal is the cause to report.
        if self.listing(certificate) == Listing::Excluded {
            return Err(self.refusal_of_excluded(certificate));
        }

        self.check_voters(certificate, hello)?;
        self.check_member(certificate, hello)?;

        self.certificates.insert(hello.node, certificate);
        Ok(())
    }

    /// Only the first refusal stops the peer. A new member can be missing from the list for a
    /// moment, so that alone is no evidence of a removal.
    fn refusal_of_excluded(&self, certificate: PeerCertificate) -> HandshakeRefusal {
        if self.removed_keys.contains(&certificate.keys.current) {
            HandshakeRefusal::RevokedKey("a former member".into())
        } else {
            HandshakeRefusal::Unknown
        }
    }

    /// Compares the peer's key, incarnation and role with its entry in the member list.
    fn check_member(
        &self,
        certificate: PeerCertificate,
        hello: &Hello,
    ) -> Result<(), HandshakeRefusal> {
        let node = hello.node;
        if node == self.me {
            return Err(HandshakeRefusal::Unknown);
        }
        let member = self.members.get(&node).ok_or(HandshakeRefusal::Unknown)?;
        let name = || member.name.clone();

        let known = self.incarnations.get(&node).copied().unwrap_or(0);
        let is_stale = incarnation::is_stale(hello.incarnation, known);
        if !certificate.has_key(member.key) {
            return Err(if is_stale {
                HandshakeRefusal::RevokedKey(name())
            } else {
                HandshakeRefusal::KeyMismatch(name())
            });
        }

        if is_stale {
            return Err(HandshakeRefusal::Stale {
                node: name(),
                found: hello.incarnation,
                known,
            });
        }

        // The member list alone is not enough: a witness that is the Raft leader can put any role
        // into it. The role must also equal that of the peer's previous certificate.
        let role_changed = self
            .certificate(node)
            .is_some_and(|last| last.role != certificate.role);
        if member.role != certificate.role || role_changed {
            return Err(HandshakeRefusal::RoleMismatch {
                node: name(),
                certified: certificate.role,
            });
        }

        Ok(())
    }

    /// Refuses the connection if either side runs from an old log in which it is the only voter.
    ///
    /// Such a node is a quorum by its own log, and would overwrite the entries of the real quorum.
    fn check_voters(
        &self,
        certificate: PeerCertificate,
        hello: &Hello,
    ) -> Result<(), HandshakeRefusal> {
        let Some(local_voters) = self.log.voters else {
            return Ok(());
        };
        let Some(peer_voters) = hello.voters else {
            return Ok(());
        };

        if peer_voters.is_lost_vote(hello.node, local_voters) {
            return Err(HandshakeRefusal::FormerSoleVoter {
                node: hello.node,
                later: local_voters,
            });
        }

        // The next refusal stops the local node, so only a director of the cluster may cause it. An
        // ID above `last_node` counts too, because an old log lacks the members that joined later.
        let is_member = self.is_registered(certificate) || certificate.node > self.log.last_node;
        if is_member
            && certificate.role == Role::Director
            && local_voters.is_lost_vote(self.me, peer_voters)
        {
            return Err(HandshakeRefusal::FormerSoleVoter {
                node: self.me,
                later: peer_voters,
            });
        }

        Ok(())
    }

    /// Returns the status of the certificate's node in the local member list.
    fn listing(&self, certificate: PeerCertificate) -> Listing {
        if self.is_registered(certificate) {
            Listing::Member
        } else if certificate.node <= self.log.last_node
            && !self.members.contains_key(&certificate.node)
        {
            Listing::Excluded
        } else {
            Listing::Unlisted
        }
    }
}

/// A failed membership handshake.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    #[error("refused by the peer: {0}")]
    RefusedByPeer(HandshakeRefusal),
    #[error("refused by this node: {0}")]
    Refused(HandshakeRefusal),
    #[error("{}", describe(.0))]
    Connection(#[from] quinn::ConnectionError),
    #[error("{0}")]
    Frame(#[from] FrameError),
    #[error("invalid handshake message: {0}")]
    Malformed(#[from] DecodeError),
}

/// Runs the client side and returns the server's [`Hello`], which `admit` must accept.
pub async fn initiate(
    connection: &Connection,
    me: &Hello,
    admit: impl Fn(&Hello) -> Result<(), HandshakeRefusal>,
) -> Result<Hello, HandshakeError> {
    let (mut send, mut recv) = connection.open_bi().await?;
    frame::write(&mut send, HELLO, &HANDSHAKE.encode(FIRST_LEVEL, me)).await?;

    let hello = match read(&mut recv, RESPONSE).await? {
        Response::Accepted(hello) => hello,
        Response::Refused(reason) => return Err(HandshakeError::RefusedByPeer(reason)),
    };
    if let Err(reason) = admit(&hello) {
        CloseReason::Refused(reason.to_string()).close(connection);
        return Err(HandshakeError::Refused(reason));
    }

    frame::write_last(&mut send, CONFIRM, &[]).await?;
    Ok(hello)
}

/// Runs the server side and returns the client's [`Hello`], which `admit` must accept.
pub async fn accept<F: Future<Output = Result<(), HandshakeRefusal>>>(
    connection: &Connection,
    me: &Hello,
    admit: impl FnOnce(Hello) -> F,
) -> Result<Hello, HandshakeError> {
    let (mut send, mut recv) = connection.accept_bi().await?;
    let received = read(&mut recv, HELLO).await;
    if let Err(error @ HandshakeError::Malformed(_)) = &received {
        // A peer of another version cannot decode a response, but it can report the close reason.
        CloseReason::Refused(error.to_string()).close(connection);
    }
    let hello: Hello = received?;

    if let Err(reason) = admit(hello).await {
        let response = HANDSHAKE.encode(FIRST_LEVEL, &Response::Refused(reason.clone()));
        frame::write_last(&mut send, RESPONSE, &response).await?;

        // Closing would discard the unsent response. The client closes once it has read it.
        let closed = tokio::time::timeout(REFUSAL_TIMEOUT, connection.closed()).await;
        if closed.is_err() {
            CloseReason::Refused(reason.to_string()).close(connection);
        }
        return Err(HandshakeError::Refused(reason));
    }

    let response = HANDSHAKE.encode(FIRST_LEVEL, &Response::Accepted(*me));
    frame::write_last(&mut send, RESPONSE, &response).await?;
    frame::read_last(&mut recv, frame::only(CONFIRM, 0)).await?;
    Ok(hello)
}

/// Reads and decodes a handshake message, which must have the frame kind `kind`.
async fn read<T: serde::de::DeserializeOwned>(
    recv: &mut RecvStream,
    kind: u8,
) -> Result<T, HandshakeError> {
    let message = frame::read(recv, frame::only(kind, MAX_MESSAGE_SIZE)).await?;
    Ok(HANDSHAKE.decode(&message.body, MAX_MESSAGE_SIZE)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_state::command::Leadership;
    use hamesh_state::command::{ClusterEpoch, LogOrigin};

    const CLUSTER: ClusterId = ClusterId(7);
    const EPOCH: ClusterEpoch = ClusterEpoch {
        counter: 2,
        first_token: 9,
    };
    const LOG: LogSummary = LogSummary {
        origin: LogOrigin(9),
        epoch: EPOCH,
        supporters: 0,
        is_intact: true,
    };

    fn peer(incarnation: u64) -> Peer {
        Peer {
            name: "lb2".into(),
            role: Role::Director,
            address: ([127, 0, 0, 1], 1).into(),
            key: [2; 32],
            incarnation,
        }
    }

    fn admission() -> Admission {
        let mut admission = Admission::new(
            NodeId(1),
            CLUSTER,
            LocalLog {
                summary: LOG,
                fault: None,
                voters: None,
                last_node: NodeId(3),
            },
        );
        admission.set_members([(NodeId(1), peer(1)), (NodeId(2), peer(5))].into());
        admission
    }

    fn hello() -> Hello {
        Hello {
            levels: LevelRange {
                newest: LEVELS.newest + 1,
                ..LEVELS
            },
            cluster: CLUSTER,
            log: LOG,
            log_fault: None,
            voters: None,
            node: NodeId(2),
            incarnation: 5,
        }
    }

    fn certificate(node: u64, key: u8) -> PeerCertificate {
        PeerCertificate {
            node: NodeId(node),
            role: Role::Director,
            keys: KeyHistory::verify([key; 32], &[]),
        }
    }

    #[test]
    fn member_list_cannot_change_a_certified_role() {
        let director = certificate(2, 2);
        let witness = PeerCertificate {
            role: Role::Witness,
            ..director
        };
        let refusal = Err(HandshakeRefusal::RoleMismatch {
            node: "lb2".into(),
            certified: Role::Witness,
        });
        let mut admission = admission();
        assert_eq!(admission.admit(witness, &hello()), refusal);
        assert_eq!(admission.certificate(NodeId(2)), None);
        assert_eq!(admission.admit(director, &hello()), Ok(()));
        admission.set_members(BTreeMap::new());
        admission.set_members(
            [(
                NodeId(2),
                Peer {
                    role: Role::Witness,
                    ..peer(5)
                },
            )]
            .into(),
        );
        assert_eq!(
            admission.admit(witness, &hello()),
            refusal,
            "its requests would pass for those of the director"
        );
    }

    #[test]
    fn outdated_member_list_does_not_bring_back_a_replaced_key() {
        let mut admission = admission();
        admission.newer_keys = [([2; 32], [3; 32])].into();
        admission.set_members([(NodeId(2), peer(5))].into());

        assert!(!admission.is_registered(certificate(2, 2)));
        assert!(admission.is_registered(certificate(2, 3)));
    }

    #[test]
    fn incarnation_must_not_be_older_or_cloned() {
        let mut admission = admission();
        assert_eq!(admission.admit(certificate(2, 2), &hello()), Ok(()));
        assert_eq!(
            admission.admit(
                certificate(2, 2),
                &Hello {
                    incarnation: 8,
                    ..hello()
                }
            ),
            Ok(())
        );
        assert_eq!(
            admission.admit(
                certificate(2, 2),
                &Hello {
                    incarnation: 7,
                    ..hello()
                }
            ),
            Err(HandshakeRefusal::Stale {
                node: "lb2".into(),
                found: 7,
                known: 8
            })
        );
        // The same start count with another nonce.
        let cloned = Admission {
            incarnations: [(NodeId(2), 0x9_0000_0007)].into(),
            ..self::admission()
        }
        .admit(
            certificate(2, 2),
            &Hello {
                incarnation: 0x9_0000_0008,
                ..hello()
            },
        );
        assert_eq!(
            cloned,
            Err(HandshakeRefusal::Stale {
                node: "lb2".into(),
                found: 0x9_0000_0008,
                known: 0x9_0000_0007
            })
        );
        admission.set_members([(NodeId(2), peer(9))].into());
        let stale = Err(HandshakeRefusal::Stale {
            node: "lb2".into(),
            found: 8,
            known: 9,
        });
        assert_eq!(
            admission.admit(
                certificate(2, 2),
                &Hello {
                    incarnation: 8,
                    ..hello()
                }
            ),
            stale
        );
    }

    #[test]
    fn each_mismatch_has_its_own_refusal() {
        let refusal = |certificate, hello| admission().admit(certificate, &hello).unwrap_err();
        let levels = LevelRange {
            oldest: LEVELS.newest + 1,
            newest: LEVELS.newest + 2,
        };
        assert_eq!(
            refusal(certificate(2, 2), Hello { levels, ..hello() }),
            HandshakeRefusal::FormatMismatch {
                expected: LEVELS,
                found: levels
            }
        );
        assert_eq!(
            refusal(
                certificate(2, 2),
                Hello {
                    cluster: ClusterId(8),
                    ..hello()
                }
            ),
            HandshakeRefusal::Cluster {
                expected: CLUSTER,
                found: ClusterId(8)
            }
        );
        assert_eq!(
            refusal(
                certificate(2, 2),
                Hello {
                    node: NodeId(3),
                    ..hello()
                }
            ),
            HandshakeRefusal::WrongCertificate
        );
        let third = certificate(3, 2);
        assert_eq!(
            refusal(
                third,
                Hello {
                    node: NodeId(3),
                    ..hello()
                }
            ),
            HandshakeRefusal::Unknown
        );
        let first = certificate(1, 2);
        let own_id = Hello {
            node: NodeId(1),
            ..hello()
        };
        assert_eq!(
            refusal(first, own_id),
            HandshakeRefusal::Unknown,
            "a peer must not use this node's ID"
        );
        let key = certificate(2, 3);
        assert_eq!(
            refusal(key, hello()),
            HandshakeRefusal::KeyMismatch("lb2".into())
        );
        assert_eq!(
            refusal(
                key,
                Hello {
                    incarnation: 4,
                    ..hello()
                }
            ),
            HandshakeRefusal::RevokedKey("lb2".into())
        );
    }

    fn voters(index: u64, sole_voter: Option<u64>) -> VoterSummary {
        VoterSummary {
            leadership: Leadership::default(),
            index,
            sole_voter: sole_voter.map(NodeId),
        }
    }

    #[test]
    fn former_sole_voter_is_refused() {
        let later = voters(9, None);
        let mut admission = admission();
        admission.log.voters = Some(later);

        let reverted = Hello {
            voters: Some(voters(5, Some(2))),
            ..hello()
        };
        let refusal = HandshakeRefusal::FormerSoleVoter {
            node: NodeId(2),
            later,
        };
        assert_eq!(admission.admit(certificate(2, 2), &reverted), Err(refusal));
    }

    #[test]
    fn missing_member_is_refused_as_unknown_until_its_key_is_revoked() {
        let mut admission = admission();
        admission.log.voters = Some(voters(9, None));

        let removed = Hello {
            node: NodeId(3),
            voters: Some(voters(5, Some(3))),
            ..hello()
        };
        let result = admission.admit(certificate(3, 3), &removed);
        assert_eq!(result, Err(HandshakeRefusal::Unknown));

        admission.removed_keys = [certificate(3, 3).keys.current].into();
        let result = admission.admit(certificate(3, 3), &removed);
        assert_eq!(
            result,
            Err(HandshakeRefusal::RevokedKey("a former member".into()))
        );
    }

    #[test]
    fn sole_voter_learns_of_later_voters_only_from_a_director_that_may_be_a_member() {
        let later = voters(9, None);
        let is_believed = |certificate: PeerCertificate| {
            let mut admission = admission();
            admission.log.voters = Some(voters(5, Some(1)));
            let result = admission.admit(
                certificate,
                &Hello {
                    node: certificate.node,
                    voters: Some(later),
                    ..hello()
                },
            );
            result
                == Err(HandshakeRefusal::FormerSoleVoter {
                    node: NodeId(1),
                    later,
                })
        };

        assert!(is_believed(certificate(2, 2)));
        assert!(
            is_believed(certificate(4, 4)),
            "it has joined after the snapshot"
        );
        assert!(!is_believed(certificate(3, 3)), "it was removed");
        assert!(
            !is_believed(certificate(2, 3)),
            "its key is not the registered one"
        );
        assert!(!is_believed(PeerCertificate {
            role: Role::Witness,
            ..certificate(4, 4)
        }));
    }

    #[test]
    fn other_log_is_refused_and_later_epoch_of_same_log_is_not() {
        let advanced = LogSummary {
            epoch: ClusterEpoch {
                counter: 3,
                first_token: 20,
            },
            ..LOG
        };
        assert_eq!(
            admission().admit(
                certificate(2, 2),
                &Hello {
                    log: advanced,
                    ..hello()
                }
            ),
            Ok(())
        );

        let found = LogSummary {
            origin: LogOrigin(0),
            ..LOG
        };
        for (certificate, listing) in [
            (certificate(2, 2), Listing::Member),
            (certificate(2, 3), Listing::Unlisted),
            (certificate(3, 3), Listing::Excluded),
            (certificate(4, 4), Listing::Unlisted),
        ] {
            let result = admission().admit(
                certificate,
                &Hello {
                    log: found,
                    node: certificate.node,
                    ..hello()
                },
            );
            assert_eq!(
                result,
                Err(HandshakeRefusal::OtherLog {
                    expected: LOG,
                    found,
                    listing
                })
            );
        }
    }
}
