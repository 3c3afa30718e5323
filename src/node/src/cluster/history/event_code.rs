//! The table of all events: their codes and their kinds.

use crate::problem::ProblemCode;
use derive_more::Display;
use serde::de::value::{self, StrDeserializer};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The category of an event. Each has its own size limit, so that a flapping server does not
/// displace failovers.
#[derive(
    Clone, Copy, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
pub enum EventKind {
    /// The holder of a VIP changed, or stopped or resumed serving it, or a director announced or
    /// withdrew it.
    Vip,
    /// A node started, stopped, joined, left or became unreachable, or the leader or the voters
    /// changed.
    Node,
    /// A tracked script, process, file, check, interface or BFD session failed or recovered.
    Tracker,
    /// A real server or a service went down or came up.
    Server,
    /// A reload was applied or rejected.
    Config,
    /// An operator sent a command.
    Command,
    /// Another problem on a node began or ended.
    Problem,
}

macro_rules! event_codes {
    ($($kind:ident { $($(#[$doc:meta])* $code:ident,)* })*) => {
        /// The type of an event. The names are stable, because they appear in JSON.
        #[derive(Clone, Debug, Display, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        #[display(rename_all = "snake_case")]
        pub enum EventCode {
            $($($(#[$doc])* $code,)*)*
            /// The start or the end of any other problem, or a code of a later version.
            #[serde(untagged)]
            #[display("{_0}")]
            Other(String),
        }

        impl EventCode {
            /// All codes except [`Self::Other`].
            pub const KNOWN: &[Self] = &[$($(Self::$code,)*)*];

            /// The kind under which this node records the event.
            pub fn kind(&self) -> EventKind {
                match self {
                    $($(Self::$code)|* => EventKind::$kind,)*
                    Self::Other(_) => EventKind::Problem,
                }
            }
        }
    };
}

event_codes! {
    Vip {
        VipAcquired,
        VipAnnounced,
        VipWithdrawn,
        /// A lease has passed from one holder to the next.
        VipMoved,
        /// A lease has ended without a next holder.
        VipLost,
        /// A holder stopped serving while the replicated state could not change.
        VipInterrupted,
        /// The same, for one of several directors that announce an anycast VIP.
        AnnouncementInterrupted,
        /// A holder serves again under the same fencing token.
        VipResumed,
        /// A holder disproves another node's `VipInterrupted`. Both have the same token and time.
        VipInterruptionRetracted,
    }
    Node {
        NodeStarted,
        NodeStopping,
        NodeRestarting,
        /// A process dates the end of a crashed predecessor.
        NodeLastSeen,
        NodePaused,
        NodeUnreachable,
        NodeUnreachableResolved,
        NodeJoined,
        NodeRemoved,
        NodeRejoined,
        VoterAdded,
        VoterRemoved,
        LeaderElected,
        ClusterRecovered,
        PeerFenced,
        PeerSilent,
        PeerLogUnusable,
        LogStalled,
    }
    Tracker {
        TrackerDown,
        TrackerDownResolved,
    }
    Server {
        ServerDown,
        ServerUp,
        ServiceDown,
        ServiceUp,
        IpvsChangeReverted,
    }
    Config {
        ConfigReloaded,
        ReloadRejected,
        RestartRejected,
        ConfigRefused,
        ConfigRehearsed,
        ConfigApplied,
        ConfigInstalled,
        ConfigConfirmed,
        ConfigRolledBack,
        ConfigRestored,
        ChangeLost,
    }
    Command {
        CommandSucceeded,
        CommandFailed,
    }
    Problem {
        NoQuorum,
        NoQuorumResolved,
        WaitingForPeer,
        WaitingForPeerResolved,
    }
}

impl EventCode {
    /// The code for the start of `problem`, which is the problem's own.
    pub fn started(problem: &ProblemCode) -> Self {
        Self::named(problem.to_string())
    }

    /// The code for the end of `problem`.
    pub fn resolved(problem: &ProblemCode) -> Self {
        Self::named(format!("{problem}_resolved"))
    }

    fn named(name: String) -> Self {
        let code = Self::deserialize(StrDeserializer::<value::Error>::new(&name));
        code.unwrap_or(Self::Other(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn code_keeps_its_name_in_text_and_json() {
        let later = EventCode::Other("from_the_future".to_owned());
        for code in EventCode::KNOWN.iter().chain([&later]) {
            let name = code.to_string();
            assert_eq!(serde_json::to_value(code).unwrap(), name);
            assert_eq!(EventCode::named(name), *code);
        }
    }

    #[test]
    fn problems_of_the_quorum_have_typed_event_codes() {
        for (problem, start, end) in [
            (
                ProblemCode::NoQuorum,
                EventCode::NoQuorum,
                EventCode::NoQuorumResolved,
            ),
            (
                ProblemCode::WaitingForPeer,
                EventCode::WaitingForPeer,
                EventCode::WaitingForPeerResolved,
            ),
        ] {
            assert_eq!(EventCode::started(&problem), start);
            assert_eq!(EventCode::resolved(&problem), end);
        }
    }

    #[test]
    fn end_of_a_problem_has_the_kind_of_its_start() {
        for problem in ProblemCode::KNOWN {
            // The history records a lost change itself, and it has no end.
            if *problem != ProblemCode::ChangeLost {
                let start = EventCode::started(problem);
                assert_eq!(EventCode::resolved(problem).kind(), start.kind());
            }
        }
    }
}
