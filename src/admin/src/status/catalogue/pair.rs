//! Problems with the power fencing or the tie-breaker of a pair.

use super::lan::stop_keepalived_advice;
use super::occurrence::{Occurrence, Recording, Subject};
use crate::tie_breaker_choice::defect_advice;
use hamesh_fencing::tie_breaker::{Defect, SplitRisk};
use hamesh_node::problem::{ProblemCode, Severity, Subcode};
use hamesh_state::command::TieBreakerChoice;
use std::fmt::Display;
use std::net::IpAddr;

/// Why a director with a tie-breaker does not take over from its peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub enum TakeoverObstacle {
    #[display("the tie-breaker does not answer")]
    TieBreakerSilent,
    #[display("that node is active on the LAN")]
    PeerActive,
    #[display("that host advertises as MASTER, although hamesh does not run there")]
    PeerHostAdvertises,
    #[display("that node serves alone")]
    PeerServing {
        /// Whether the peer has yet to store its takeover.
        awaits_disk: bool,
    },
    #[display("has not taken over yet")]
    WaitIncomplete,
}

/// The advice for a fence agent that does not work.
const REPAIR_AGENT: &str = "Run `hamesh doctor` there as root, correct the cause, and reload";
/// The advice for a wait that ends by itself.
pub(super) const WAIT: &str = "That takes up to one lease duration and a few seconds";

pub fn waiting_for_peer(peer: &str, is_ready: bool) -> Occurrence {
    let message = format!("does not serve, because it has not reached {peer} since it booted");
    Occurrence::new(ProblemCode::WaitingForPeer, message)
        .advice(format!(
            "Start or reconnect {peer}{}. If it is certainly not serving, run `hamesh recover`",
            if is_ready { ", or power it off" } else { "" }
        ))
        .about(Subject::Peer(peer.to_owned()))
        .resolution(format!("no longer waits for {peer}"))
        .recording(Recording::Takeover)
}

pub fn powering_off(peer: &str) -> Occurrence {
    let message = format!("is powering off {peer} in order to take over");
    Occurrence::new(ProblemCode::WaitingForPeer, message)
        .advice(format!(
            "If the agent keeps failing, make sure that {peer} is off and run `hamesh recover`"
        ))
        .about(Subject::FenceAgent)
        .resolution(format!("no longer tries to power off {peer}"))
        .recording(Recording::Takeover)
}

pub fn power_fencing_failed(error: &str) -> Occurrence {
    let message = format!("power fencing has failed: {error}");
    Occurrence::new(ProblemCode::PowerFencingNotReady, message)
        .advice(REPAIR_AGENT)
        .about(Subject::FenceAgent)
}

pub fn power_fencing_inactive(peer: &str) -> Occurrence {
    let message = format!(
        "power fencing is inactive: it needs a cluster of exactly two directors, this node and \
         {peer}, and no tie-breaker"
    );
    Occurrence::new(ProblemCode::ConfigWarning, message)
}

pub fn peer_without_power_fencing(peer: &str) -> Occurrence {
    let message = format!(
        "cannot take over from {peer}, which has not confirmed that it uses power fencing too"
    );
    Occurrence::new(ProblemCode::PowerFencingNotReady, message)
        .advice(format!(
            "Add [power_fencing] to hamesh.toml on {peer}, and reload"
        ))
        .about(Subject::Peer(peer.to_owned()))
}

pub fn agent_unverified(peer: &str) -> Occurrence {
    let message =
        format!("cannot take over from {peer} until the fence agent has reported it as on");
    Occurrence::new(ProblemCode::PowerFencingNotReady, message).advice(REPAIR_AGENT)
}

pub fn tie_breaker_defect(address: IpAddr, defect: Defect) -> Occurrence {
    let message = format!(
        "the tie-breaker {address} {defect}, so this node cannot {}serve without its peer",
        if defect == Defect::Silent {
            ""
        } else {
            "safely "
        }
    );
    let subcode = match defect {
        Defect::Silent => Subcode::Silent,
        Defect::OnDirector => Subcode::OnDirector,
        Defect::Gaps => Subcode::Gaps,
        Defect::Slow => Subcode::Slow,
        Defect::BeaconsLost => Subcode::BeaconsLost,
    };
    let occurrence = tie_breaker_not_ready(address, message)
        .advice(defect_advice(defect))
        .subcode(subcode);

    if defect == Defect::Silent {
        occurrence
            .about(Subject::TieBreaker(address))
            .resolution(format!("the tie-breaker {address} answers again"))
    } else {
        occurrence
            .about(Subject::Rehearsal(address))
            .summary(format!("the tie-breaker {address} fails its test"))
    }
}

/// The vetoes against a former director take the place of a rehearsal's beacons.
pub fn tie_breaker_untested(address: IpAddr, has_former_director: bool) -> Occurrence {
    let message = format!("has not tested the tie-breaker {address} yet");
    let advice = if has_former_director {
        "The test waits while a replaced or removed director runs. Stop hamesh on that host"
            .to_owned()
    } else {
        format!(
            "That takes a few seconds, unless clients send many ARP or NDP requests. If the \
             switch has no limit for those, `hamesh pair tie-breaker {address}` tests it now"
        )
    };

    tie_breaker_not_ready(address, message)
        .advice(advice)
        .about(Subject::FirstRehearsal(address))
        .recording(Recording::Takeover)
}

/// `is_suspended` is false for a tie-breaker that has never been in force.
pub fn tie_breaker_pending(choice: TieBreakerChoice, is_suspended: bool) -> Occurrence {
    let state = if is_suspended {
        "is suspended after a recovery"
    } else {
        "has not passed its first test"
    };
    let message = format!(
        "the tie-breaker {choice} {state}, so the failure of the only voter takes all VIPs down"
    );
    tie_breaker_not_ready(choice, message).advice(
        "It comes into force by itself once both directors are connected and have tested it. \
         `hamesh pair tie-breaker [ADDRESS]` shows why a test fails, or chooses another host",
    )
}

fn tie_breaker_not_ready(host: impl Display, message: String) -> Occurrence {
    Occurrence::new(ProblemCode::TieBreakerNotReady, message)
        .resolution(format!("the tie-breaker {host} has passed its test"))
}

pub fn tie_breaker_risk(address: IpAddr, risk: SplitRisk) -> Occurrence {
    let message = format!(
        "the tie-breaker {address} could answer on both sides of a split LAN, because {risk}. \
         Both directors would then serve"
    );
    Occurrence::new(ProblemCode::TieBreakerRisk, message)
        .advice("A witness or power fencing has no such risk")
}

pub fn former_director(mac: &str) -> Occurrence {
    let message =
        format!("a director that was replaced or removed still runs, at the MAC address {mac}");
    Occurrence::new(ProblemCode::FormerDirector, message).advice(
        "It can serve with its old configuration. On that host, stop and disable hamesh, \
         and erase its data directory",
    )
}

/// `is_refused` is true if `peer` is reachable, but one node refuses the credentials of the other.
pub fn no_takeover(peer: &str, cause: TakeoverObstacle, is_refused: bool) -> Occurrence {
    let message =
        format!("does not serve, because it does not reach {peer} on the mesh and {cause}");
    let severity = if matches!(cause, TakeoverObstacle::PeerServing { .. }) {
        Severity::Warning
    } else {
        Severity::Critical
    };
    let advice = match cause {
        TakeoverObstacle::TieBreakerSilent => &format!(
            "Reconnect this node, the tie-breaker or {peer}. \
             If {peer} is certainly not serving, run `hamesh recover`"
        ),
        TakeoverObstacle::PeerServing { awaits_disk: true } => &format!(
            "Check the disk of {peer}. Until it has stored the takeover, neither node confirms \
             commands, and this one cannot rejoin"
        ),
        TakeoverObstacle::PeerServing { .. } | TakeoverObstacle::PeerActive if is_refused => {
            "A node with outdated credentials must join again"
        }
        TakeoverObstacle::PeerServing { .. } => {
            &format!("{peer} accepts commands. Check that UDP is not blocked between the two")
        }
        TakeoverObstacle::PeerActive => &format!(
            "Run `hamesh status` on {peer}. Check that UDP is not blocked between the two. If \
             that host runs keepalived instead, stop it, and then migrate the host"
        ),
        TakeoverObstacle::PeerHostAdvertises => &stop_keepalived_advice(peer),
        TakeoverObstacle::WaitIncomplete => WAIT,
    };

    Occurrence::new(ProblemCode::WaitingForPeer, message)
        .severity(severity)
        .advice(advice)
        .about(Subject::Peer(peer.to_owned()))
        .summary(format!("waits for {peer}"))
        .resolution(format!("no longer waits for {peer}"))
        .recording(Recording::Takeover)
}
