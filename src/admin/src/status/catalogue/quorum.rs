//! Problems with the quorum, the voters and the Raft log.

use super::occurrence::{Occurrence, Recording};
use crate::status::connection::{self, REJOIN};
use crate::status::report::RackKind;
use hamesh_mesh::transport::ConnectFailure;
use hamesh_node::problem::{ProblemCode, Severity};
use hamesh_state::LogFault;
use hamesh_state::command::WallTime;
use std::time::UNIX_EPOCH;

/// A fault of a node that keeps it from reaching any other member.
#[derive(Clone, Debug, derive_more::Display)]
pub enum LocalFault {
    #[display("this node was removed from the cluster")]
    Removed,
    #[display("the other members no longer accept its credentials")]
    OutdatedCredentials,
    #[display("its own interface {_0} is down")]
    InterfaceDown(String),
    #[display("it reaches no other member, because {}", _0.cause)]
    Connections(ConnectFailure),
}

/// The step after which the cluster would survive the loss of a rack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub enum RackRemedy {
    #[display("Give a director in another rack a priority, or bring one back into service")]
    Standby,
    #[display("Add a witness or a director in a third rack with `hamesh token` and `hamesh join`")]
    ThirdRack,
    #[display("A fence device fails with its rack. Add a witness in a third rack")]
    WitnessForFenceDevice,
    #[display("Bring the nodes in the other racks back into service. The votes then move there")]
    Repair,
}

/// The forms of a node's lack of a quorum, which are all one problem.
fn lost_quorum(message: impl Into<String>) -> Occurrence {
    Occurrence::new(ProblemCode::NoQuorum, message)
        .summary("no quorum")
        .resolution("has a quorum again")
}

pub fn no_leader() -> Occurrence {
    lost_quorum("has no quorum: no leader has been elected")
        .advice("If this lasts more than a few seconds, check the voters' logs")
}

pub fn no_quorum(voters: usize, unreachable: &[String], lagging: &[String]) -> Occurrence {
    let message = format!(
        "has no quorum: it reaches {} of {voters} voters{}",
        voters - unreachable.len(),
        if lagging.is_empty() {
            ""
        } else {
            ", and not all of those follow the Raft log"
        }
    );
    let action = if lagging.is_empty() {
        "Start or reconnect"
    } else if unreachable.is_empty() {
        "See the problems of"
    } else {
        "Start or repair"
    };

    lost_quorum(message).advice(format!(
        "{action} {}. If a majority is lost for good, run `hamesh recover` on one director",
        [unreachable, lagging].concat().join(", ")
    ))
}

pub fn cut_off(fault: LocalFault) -> Occurrence {
    let advice = match &fault {
        LocalFault::Removed => {
            "Run `systemctl disable --now hamesh`. To return, move its data directory aside \
             and run `hamesh join`"
        }
        LocalFault::OutdatedCredentials => &format!(
            "If this node was restored from before a rotation of its key or of the CA, {REJOIN}. \
             If the others were restored instead, do that there"
        ),
        LocalFault::InterfaceDown(name) => {
            &format!("Reconnect {name}; the other nodes may be serving")
        }
        LocalFault::Connections(failure) => &format!(
            "{}. The other nodes may be serving",
            connection::advice(failure)
        ),
    };
    lost_quorum(format!("has no quorum: {fault}")).advice(advice)
}

/// With a fence agent, this node takes over once the agent reports `voter` as off.
pub fn sole_voter_absent(voter: &str, has_fence_agent: bool) -> Occurrence {
    let alternative = if has_fence_agent {
        ", or power it off"
    } else {
        ""
    };
    let message = format!("has no quorum: {voter} has the only vote, and must come back");
    lost_quorum(message)
        .advice(format!(
            "Start or reconnect {voter}{alternative}. If it is lost for good, run `hamesh recover` \
             on one director"
        ))
        .recording(Recording::Takeover)
}

pub fn no_mesh_address() -> Occurrence {
    lost_quorum("has no quorum, because it lacks the address of node.listen").consequence()
}

pub fn address_changed() -> Occurrence {
    lost_quorum("has no quorum: its address has changed, and it finds no other member").advice(
        "Start the other nodes. If they run and have new addresses too, run `hamesh node \
         connect ADDRESS` with the address of one of them",
    )
}

pub fn lease_expired() -> Occurrence {
    let message = "has stopped serving, because it cannot renew its lease without a quorum";
    Occurrence::new(ProblemCode::NoQuorum, message)
        .consequence()
        .recording(Recording::Never)
}

pub fn rejoining(fault: LogFault) -> Occurrence {
    let recording = if matches!(fault, LogFault::Superseded) {
        Recording::Takeover
    } else {
        Recording::Normal
    };
    let message = format!("neither votes nor serves until it has rejoined, because {fault}");
    Occurrence::new(ProblemCode::Rejoining, message)
        .advice(
            "That takes seconds if the other voters have a quorum. If they cannot form one, \
             run `hamesh recover` on one director. If they no longer list this node, move its \
             data directory aside and run `hamesh join`",
        )
        .recording(recording)
}

pub fn raft_stopped(node: &str, cause: &str) -> Occurrence {
    let message = format!("cannot vote, because Raft has stopped: {cause}");
    Occurrence::new(ProblemCode::RaftStopped, message)
        .advice("Restart hamesh there. If the error persists, rejoin the node")
        .on_node(node)
}

pub fn node_lagging(node: &str) -> Occurrence {
    let message =
        "does not follow the Raft log, so it can neither take over a VIP nor help with a failover";
    Occurrence::new(ProblemCode::NodeLagging, message)
        .advice("Check its disk and its log. It catches up by itself once the cause is corrected")
        .on_node(node)
}

/// The step after which a cluster would survive the failure of a voter.
pub enum VoterRemedy {
    ProtectPair,
    AddMember,
    /// All members are connected, but some have no vote yet.
    AwaitPromotion,
    /// These members are unreachable.
    ReturnOrRemove(Vec<String>),
}

/// `last_voter` is this node, if it has the only vote while a member is away, and would keep it.
pub fn too_few_voters(remedy: VoterRemedy, last_voter: Option<String>) -> Occurrence {
    let mut message =
        "fewer than 3 voters: the failure of one voter takes all VIPs down".to_owned();
    if let Some(voter) = last_voter {
        message += &format!(". {voter} has the only vote, and must return first after a shutdown");
    }

    let advice = match remedy {
        VoterRemedy::ProtectPair => {
            "Choose a witness, a tie-breaker or power fencing with `hamesh pair`"
        }
        VoterRemedy::AddMember => {
            "Add a director or a witness with `hamesh token` and `hamesh join`"
        }
        VoterRemedy::AwaitPromotion => {
            "The other members get a vote once they have caught up, and are reachable on both ports"
        }
        VoterRemedy::ReturnOrRemove(absent) => &advise_return(&absent, &absent),
    };
    Occurrence::new(ProblemCode::TooFewVoters, message).advice(advice)
}

/// `absent` are the unreachable members, which need not be among the `unusable` voters.
pub fn no_failure_margin(unusable: &[String], absent: &[String]) -> Occurrence {
    let message = "one more failure of a voter takes all VIPs down";
    Occurrence::new(ProblemCode::TooFewVoters, message).advice(advise_return(unusable, absent))
}

fn advise_return(unusable: &[String], absent: &[String]) -> String {
    let repair = format!("Bring {} back into service", unusable.join(", "));
    if absent.is_empty() {
        return repair;
    }

    let commands: Vec<_> = absent
        .iter()
        .map(|node| format!("`hamesh node remove {node}`"))
        .collect();
    format!(
        "{repair}. Remove each member that is gone for good, with {}. A tie-breaker or power \
         fencing works only with exactly two members",
        commands.join(" and ")
    )
}

pub fn no_failover(unusable: &[String]) -> Occurrence {
    let message = "only an heir can take over a VIP, because too few voters follow the Raft log";
    Occurrence::new(ProblemCode::TooFewVoters, message)
        .advice(format!("Bring {} back into service", unusable.join(", ")))
        .consequence()
}

/// The rack `is_declared` if the operator's labels show that its loss is to be survived.
pub fn critical_rack(rack: &str, is_declared: bool, remedy: RackRemedy) -> Occurrence {
    let kind = RackKind::of(rack);
    let message = if remedy == RackRemedy::Standby {
        format!("no director outside {kind} {rack} can serve it")
    } else {
        format!("the quorum ends if {kind} {rack} fails")
    };

    let (severity, advice) = if is_declared {
        (Severity::Warning, remedy.to_string())
    } else {
        let advice = format!(
            "{remedy}. If the listed racks are wrong, set node.rack and run `hamesh reload`"
        );
        (Severity::Info, advice)
    };
    Occurrence::new(ProblemCode::CriticalRack, message)
        .severity(severity)
        .advice(advice)
}

pub fn tokens_ahead(start: WallTime) -> Occurrence {
    let message = format!(
        "its clock is behind the fencing tokens, which could fall in a takeover or a recovery \
         before {}",
        humantime::format_rfc3339_seconds(UNIX_EPOCH + start)
    );
    Occurrence::new(ProblemCode::TokensAhead, message)
        .severity(Severity::Info)
        .advice("Check the clocks of all nodes. If they are correct, the problem ends by itself")
}
