//! The table of all problems: their codes, their usual severities and their traits.

use super::severity::Severity;
use ProblemTrait::*;
use derive_more::Display;
use serde::{Deserialize, Serialize};

/// A property of all problems with one code.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProblemTrait {
    /// Unless it causes FAULT, the node can hold its VIPs, but may not serve their clients.
    ImpairsService,
    /// It is the reason why its node has no quorum.
    BlocksQuorum,
    /// It can leave the quorum unable to survive the next failure.
    WeakensQuorum,
    /// It is at most a warning on the other nodes, because their side of the cluster may serve.
    ConcernsOnlySender,
    /// A check has already failed `fall` times, so the history records it at once.
    Confirmed,
    /// The history records it even as a notice.
    NotableNotice,
    /// A worse problem or a missing result can hide it, so its absence proves no recovery.
    Hideable,
    /// It makes this other problem of the same node and VIPs a consequence.
    Explains(ProblemCode),
}

macro_rules! problem_codes {
    ($($code:ident: $severity:ident [$($property:expr),*],)*) => {
        /// The type of a problem. Conditions that share a cause and a remedy share a code.
        ///
        /// The names are stable, because they appear in JSON, events and metrics.
        #[derive(Clone, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        #[display(rename_all = "snake_case")]
        pub enum ProblemCode {
            $($code,)*
            /// A value from a later version, which is kept and shown.
            #[serde(untagged)]
            #[display("{_0}")]
            Unknown(String),
        }

        impl ProblemCode {
            /// All codes of this version.
            pub const KNOWN: &[Self] = &[$(Self::$code),*];

            /// The severity under which the manual lists the code. Some conditions have another.
            pub fn usual_severity(&self) -> Severity {
                match self {
                    $(Self::$code => Severity::$severity,)*
                    Self::Unknown(_) => Severity::Warning,
                }
            }

            pub fn traits(&self) -> &'static [ProblemTrait] {
                match self {
                    $(Self::$code => const { &[$($property),*] },)*
                    Self::Unknown(_) => &[],
                }
            }
        }
    };
}

problem_codes! {
    AddressConflict: Critical [],
    AdvertsDiscarded: Warning [],
    ArpProxy: Info [],
    CaRotationNeeded: Warning [],
    ChangeLost: Warning [],
    ChecksBlocked: Warning [],
    ClientCheckFailed: Critical [ImpairsService, Confirmed, Hideable],
    CloneRefused: Warning [],
    ConfigBehind: Warning [],
    ConfigDrift: Warning [Explains(ProblemCode::HolderUnreachable)],
    ConfigNotApplied: Warning [],
    ConfigPending: Info [],
    ConfigWarning: Info [],
    CriticalRack: Warning [],
    DiskFailed: Warning [WeakensQuorum, Hideable, Explains(ProblemCode::NodeLagging)],
    DiskNearlyFull: Warning [],
    DiskSlow: Warning [Hideable],
    ExternalMaster: Info [NotableNotice],
    ForeignMaster: Warning [],
    FormerDirector: Warning [],
    ForwardingDisabled: Warning [],
    GateDisabled: Warning [],
    HolderUnreachable: Warning [Hideable],
    HostSetting: Info [],
    IdentityMismatch: Warning [],
    IncompatibleRouter: Warning [],
    InterfaceDown: Warning [Hideable, Explains(ProblemCode::HolderUnreachable)],
    IpvsDisabled: Info [],
    KeepalivedRunning: Warning [],
    KernelError: Warning [],
    LeasePortBlocked: Warning [BlocksQuorum, WeakensQuorum, Hideable],
    LinkDown: Warning [Hideable],
    ListenAddressMissing: Warning [],
    LookupFailed: Warning [],
    NoHolder: Critical [],
    NoPriority: Warning [],
    NoQuorum: Critical [BlocksQuorum, ConcernsOnlySender, Hideable],
    NoStandby: Warning [],
    NodeLagging: Warning [WeakensQuorum],
    NodeUnreachable: Warning [WeakensQuorum, Hideable],
    OffLan: Warning [],
    OldKernel: Info [],
    OtherRole: Info [],
    OutOfService: Info [],
    PathDegraded: Warning [ImpairsService],
    PowerFencingNotReady: Warning [WeakensQuorum],
    ProcessStopped: Warning [ImpairsService],
    RaftStopped: Warning [WeakensQuorum, Explains(ProblemCode::NodeLagging)],
    Rejoining: Warning [BlocksQuorum, WeakensQuorum],
    ResourceError: Warning [],
    ResourceFailed: Warning [ImpairsService],
    ResourceNotStopped: Warning [],
    ScriptFailed: Warning [ImpairsService],
    ServersDown: Warning [],
    ServersIgnored: Warning [],
    SupervisorUnresponsive: Warning [],
    TieBreakerNotReady: Warning [WeakensQuorum, Hideable],
    TieBreakerRisk: Info [],
    TokensAhead: Warning [],
    TooFewVoters: Warning [WeakensQuorum],
    TrackerDown: Warning [ImpairsService, Confirmed, Hideable],
    TrackerPending: Info [],
    UnidentifiedMaster: Info [],
    UpgradeIncomplete: Info [],
    WaitingForPeer: Critical [BlocksQuorum, ConcernsOnlySender, Hideable],
}

impl ProblemCode {
    pub fn has(&self, property: ProblemTrait) -> bool {
        self.traits().contains(&property)
    }
}
