//! The beacon, its order and its encoding.

use hamesh_state::command::ClusterId;

/// How useful a director would be without its peer, from the least to the most useful.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fitness {
    /// The director is stopping, or its log forbids a takeover. Only such a director does not take
    /// over when it is alone.
    Barred,
    /// The director could serve no VIP. With the vote, it accepts the commands that repair it.
    Faulty,
    /// The director is drained.
    Drained,
    /// The director serves a VIP, or could serve one.
    Ready,
    /// The director is ready, and [ignores its peer](super::TieBreaker::ignores_peer). Only a [`Beacon`]
    /// has this value.
    Overdue,
}

/// The state that a director broadcasts while it does not reach its peer.
///
/// If the directors receive each other's beacons, the one with the lesser beacon gives way. The
/// fields are compared in the order of their declaration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Beacon {
    /// [`Fitness::Barred`] also for a director that waits in vain for the tie-breaker's answers.
    pub(super) fitness: Fitness,
    /// Whether the sender has a mandate. Otherwise it is waiting to take over.
    pub(super) has_mandate: bool,
    /// False if the sender's log is unusable, or the sender may have been replaced. That log may lack
    /// the latest changes.
    pub(super) has_current_log: bool,
    /// The low byte of the epoch's counter. The later epoch wins, as it does when the mesh returns.
    pub(super) epoch: u8,
    /// Whether the sender is the only voter, and so has every committed entry.
    pub(super) is_sole_voter: bool,
    /// Whether the sender has the lower node ID in its pair.
    pub(super) has_lower_id: bool,
}

/// The host that has sent a [`Beacon`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sender {
    /// Whether its MAC address is known to belong to a member.
    pub is_on_director: bool,
    /// Whether its MAC address is greater than this node's, which decides between equal beacons.
    pub has_greater_mac: bool,
}

impl Beacon {
    /// The answer of a cluster to the beacons of a former director. No beacon is greater.
    pub const VETO: Self = Self {
        fitness: Fitness::Overdue,
        has_mandate: true,
        has_current_log: true,
        epoch: u8::MAX,
        is_sole_voter: true,
        has_lower_id: true,
    };

    /// Always set in the flags byte.
    const MARKER: u8 = 0x80;
    const FITNESS_SHIFT: u8 = 4;
    /// The values of the three bits at [`Self::FITNESS_SHIFT`].
    pub(super) const FITNESS: [Fitness; 5] = [
        Fitness::Barred,
        Fitness::Faulty,
        Fitness::Drained,
        Fitness::Ready,
        Fitness::Overdue,
    ];
    const HAS_CURRENT_LOG: u8 = 0x08;
    const HAS_MANDATE: u8 = 0x04;
    const IS_SOLE_VOTER: u8 = 0x02;
    const HAS_LOWER_ID: u8 = 0x01;
    /// The flags of no beacon, so that a rehearsal cannot restart a wait.
    const REHEARSAL: u8 = Self::MARKER | 0b111 << Self::FITNESS_SHIFT;

    /// Encodes the beacon as four bytes of the cluster ID, the flags, and the epoch.
    pub fn encode(self, cluster: ClusterId) -> [u8; 6] {
        let [a, b, c, d, ..] = cluster.0.to_le_bytes();
        let flag = |is_set, bit| if is_set { bit } else { 0 };
        let flags = (self.fitness as u8) << Self::FITNESS_SHIFT
            | flag(self.has_current_log, Self::HAS_CURRENT_LOG)
            | flag(self.has_mandate, Self::HAS_MANDATE)
            | flag(self.is_sole_voter, Self::IS_SOLE_VOTER)
            | flag(self.has_lower_id, Self::HAS_LOWER_ID);

        [a, b, c, d, Self::MARKER | flags, self.epoch]
    }

    /// The bytes that a [`Rehearsal`](super::Rehearsal) sends in place of a beacon. They do not decode as one.
    pub fn rehearsal_tag(cluster: ClusterId) -> [u8; 6] {
        let [a, b, c, d, ..] = cluster.0.to_le_bytes();
        [a, b, c, d, Self::REHEARSAL, 0]
    }

    /// Returns `None` unless `bytes` are a beacon of `cluster`.
    pub fn decode(bytes: [u8; 6], cluster: ClusterId) -> Option<Self> {
        let [.., flags, epoch] = bytes;
        let has = |bit| flags & bit != 0;
        let fitness = *Self::FITNESS.get(usize::from((flags >> Self::FITNESS_SHIFT) & 0b111))?;

        let beacon = Self {
            fitness,
            has_mandate: has(Self::HAS_MANDATE),
            has_current_log: has(Self::HAS_CURRENT_LOG),
            epoch,
            is_sole_voter: has(Self::IS_SOLE_VOTER),
            has_lower_id: has(Self::HAS_LOWER_ID),
        };
        (beacon.encode(cluster) == bytes).then_some(beacon)
    }
}
