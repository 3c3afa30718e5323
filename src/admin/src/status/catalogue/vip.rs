//! VIPs without a holder or a standby, and the reasons why a director does not serve them.

use super::occurrence::{Occurrence, Subject};
use super::pair::WAIT;
use hamesh_model::resource_status::ResourceProblem;
use hamesh_model::text::quote_operand;
use hamesh_node::checks::track::{TrackState, TrackStatus};
use hamesh_node::host::privsep::ScriptFailure;
use hamesh_node::problem::{ProblemCode, Severity};

pub fn no_holder(vip: &str) -> Occurrence {
    Occurrence::new(ProblemCode::NoHolder, "no holder").advise_explain(vip)
}

pub fn not_announced(vip: &str) -> Occurrence {
    Occurrence::new(ProblemCode::NoHolder, "no director announces it").advise_explain(vip)
}

pub fn failover_lacks_voters(holder: &str, unusable: &[String]) -> Occurrence {
    let message = format!(
        "its holder {holder} is unreachable, and too few voters are in service for a failover"
    );
    Occurrence::new(ProblemCode::NoHolder, message).advice(format!(
        "Start or repair one of {}. If that is not possible, run `hamesh recover` on one \
         director",
        unusable.join(", ")
    ))
}

pub fn failover_awaits_disks(holder: &str, slow: &[String]) -> Occurrence {
    let message =
        format!("its holder {holder} does not serve it, and the failover waits for the disks");
    Occurrence::new(ProblemCode::NoHolder, message)
        .advice(format!("Check the storage of {}", slow.join(", ")))
}

pub fn holder_cannot_renew(holder: &str) -> Occurrence {
    let message =
        format!("its holder {holder} does not serve it, because it cannot renew the lease");
    Occurrence::new(ProblemCode::NoHolder, message).consequence()
}

pub fn holder_restarted(holders: &[String]) -> Occurrence {
    let message = format!(
        "no holder until the lease ends that {} had before a restart",
        holders.join(", ")
    );
    Occurrence::new(ProblemCode::NoHolder, message).advice(WAIT)
}

pub fn omitted_by_peer(peer: &str) -> Occurrence {
    let message = format!("no holder: {peer} serves alone, and advertises only other VIPs");
    Occurrence::new(ProblemCode::NoHolder, message)
        .advice(format!(
            "Restore the connection to {peer}. If that node must join again, stop hamesh there, \
             and this node takes over"
        ))
        .about(Subject::Peer(peer.to_owned()))
}

pub fn no_standby(vip: &str) -> Occurrence {
    Occurrence::new(ProblemCode::NoStandby, "no standby can take over").advise_explain(vip)
}

pub fn single_announcer(vip: &str) -> Occurrence {
    Occurrence::new(ProblemCode::NoStandby, "only one director announces it").advise_explain(vip)
}

pub fn unknown_standby() -> Occurrence {
    let message = "only keepalived on another host could take over, and hamesh cannot test that";
    Occurrence::new(ProblemCode::NoStandby, message)
        .advice("Migrate that host with `hamesh token` and `hamesh migrate`")
}

/// `description` names the check at `index`, the directors and the cause.
pub fn client_check_failed(
    severity: Severity,
    holder: &str,
    only_tester: Option<&str>,
    vip: &str,
    index: usize,
    description: String,
) -> Occurrence {
    let other_end = only_tester.map_or_default(|tester| {
        format!(" Only {tester} tests it, so check the routes and the outgoing firewall there too.")
    });
    let advice = format!(
        "Check the service, the firewall and `hamesh doctor` on {holder}.{other_end} The VIP stays \
         on {holder} unless you run `hamesh vip move {} --to NODE`",
        quote_operand(vip)
    );
    let vip = vip.to_owned();
    Occurrence::new(ProblemCode::ClientCheckFailed, description)
        .severity(severity)
        .advice(advice)
        .on_node(holder)
        .summary(format!("a client check of vip.{vip} fails"))
        .resolution(format!("the client checks of vip.{vip} pass again"))
        .about(Subject::ClientCheck { vip, index })
}

pub fn drained(node: &str) -> Occurrence {
    Occurrence::new(ProblemCode::OutOfService, "is drained")
        .advice(format!(
            "Run `hamesh node undrain {node}` to return it to service"
        ))
        .on_node(node)
}

pub fn out_of_service() -> Occurrence {
    let message = "keepalived.service is stopped, or its start has failed";
    Occurrence::new(ProblemCode::OutOfService, message)
        .advice(
            "Run `systemctl start keepalived` there. If that fails, see `journalctl -u keepalived`",
        )
        .fault()
}

pub fn no_priority() -> Occurrence {
    let message = "can hold no VIP, because no `priority` table lists it";
    Occurrence::new(ProblemCode::NoPriority, message)
        .advice("Give it a priority, or let it join as a witness instead")
}

pub fn tracker(status: TrackStatus) -> Occurrence {
    let TrackStatus { object, state, .. } = &status;
    let mut message = format!("{object} is {state}");
    if let Some(reason) = &status.reason {
        message += &format!(" ({reason})");
    }
    if status.priority_delta < 0 {
        message += &format!(", priority {}", status.priority_delta);
    }

    let mut occurrence =
        Occurrence::new(ProblemCode::TrackerDown, message).about(Subject::Tracker(object.clone()));
    if status.fault {
        occurrence = occurrence.advice("Start or repair it there").fault();
    }

    if matches!(state, TrackState::Value(_)) {
        occurrence
            .summary(format!("{object} has a failing value"))
            .resolution(format!("{object} no longer has a failing value"))
    } else {
        occurrence
            .summary(format!("{object} is {state}"))
            .resolution(format!("{object} is no longer {state}"))
    }
}

pub fn process_stopped(name: &str, pids: &[u32]) -> Occurrence {
    let pids: Vec<_> = pids.iter().map(ToString::to_string).collect();
    let message = format!("process {name} is stopped by a signal, and cannot serve clients");
    Occurrence::new(ProblemCode::ProcessStopped, message)
        .advice(format!(
            "Run `kill -CONT {}` there, or restart it",
            pids.join(" ")
        ))
        .about(Subject::Process(name.to_owned()))
        .resolution(format!("process {name} is no longer stopped"))
}

pub fn script_failed(failure: &ScriptFailure) -> Occurrence {
    let ScriptFailure { program, cause, .. } = failure;
    let severity = if failure.is_ignored_by_keepalived {
        Severity::Info
    } else {
        Severity::Warning
    };

    let message = format!("the notify script {program} has failed for MASTER: {cause}");
    Occurrence::new(ProblemCode::ScriptFailed, message)
        .severity(severity)
        .advice("Repair and run it there. `hamesh reload` then clears this")
        .about(Subject::Script(program.clone()))
}

pub fn other_role(tracker: &str) -> Occurrence {
    let message = format!("does not have the role that {tracker} tests");
    Occurrence::new(ProblemCode::OtherRole, message).fault()
}

pub fn tracker_pending(tracker: &str) -> Occurrence {
    let message = format!("{tracker} has no result yet");
    Occurrence::new(ProblemCode::TrackerPending, message).fault()
}

pub fn bfd_shut_down(session: &str) -> Occurrence {
    let message = format!(
        "bfd {session} does not monitor its path, because the neighbour has shut the session down"
    );
    Occurrence::new(ProblemCode::TrackerPending, message)
        .severity(Severity::Warning)
        .advice(
            "Enable it on the neighbour. It counts as up until this node restarts or is \
             upgraded, and then as down, which can cause FAULT",
        )
        .about(Subject::BfdSession(session.to_owned()))
}

pub fn resource(problem: &ResourceProblem) -> Occurrence {
    use ProblemCode::{ResourceError, ResourceFailed, ResourceNotStopped};
    use Severity::{Critical, Warning};

    let (severity, code) = match problem {
        ResourceProblem::CheckError(_)
        | ResourceProblem::RecentFailure { .. }
        | ResourceProblem::ExtendedStart(_)
        | ResourceProblem::UnitEnabled(_) => (Warning, ResourceError),
        ResourceProblem::Yielding(_) => (Warning, ResourceFailed),
        ResourceProblem::Down(_) => (Critical, ResourceFailed),
        ResourceProblem::Stopping(_)
        | ResourceProblem::ExtendedStop(_)
        | ResourceProblem::Waiting(_) => (Warning, ResourceNotStopped),
        ResourceProblem::NotStopped(_)
        | ResourceProblem::Abandoned(_)
        | ResourceProblem::Duplicated(_) => (Critical, ResourceNotStopped),
    };
    let subject = match problem {
        ResourceProblem::RecentFailure { failure, .. }
        | ResourceProblem::Yielding(failure)
        | ResourceProblem::Down(failure)
        | ResourceProblem::NotStopped(failure)
        | ResourceProblem::Abandoned(failure) => Subject::Resource(failure.resource.clone()),
        ResourceProblem::CheckError(failure) => Subject::ResourceCheck(failure.resource.clone()),
        ResourceProblem::Stopping(name)
        | ResourceProblem::ExtendedStart(name)
        | ResourceProblem::ExtendedStop(name) => Subject::ResourceJob(name.clone()),
        ResourceProblem::UnitEnabled(unit) => Subject::Unit(unit.clone()),
        ResourceProblem::Waiting(_) => Subject::ResourceBarrier,
        ResourceProblem::Duplicated(_) => Subject::Node,
    };

    Occurrence::new(code, problem.to_string())
        .severity(severity)
        .advice(problem.advice())
        .about(subject)
        .summary(problem.summary())
}
