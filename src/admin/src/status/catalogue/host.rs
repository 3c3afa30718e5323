//! Problems with a node's disk, kernel and supervisor.

use super::occurrence::{Occurrence, Subject};
use crate::status::host_check::HostFinding;
use hamesh_config::finding::Code;
use hamesh_director::{ClaimError, DirectorProblem};
use hamesh_node::problem::{ProblemCode, Severity};
use hamesh_state::disk::DiskFault;
use std::time::Duration;

/// The advice for a nearly full disk. `hamesh doctor` gives it while the daemon is stopped.
pub const MAKE_ROOM: &str =
    "Free some space. Until then, events and configuration changes may not be saved";

pub fn disk_failed(fault: DiskFault) -> Occurrence {
    let message =
        format!("cannot write its Raft log, so it renews leases but does not vote: {fault}");
    Occurrence::new(ProblemCode::DiskFailed, message)
        .advice(
            "Check `dmesg` and `df` there. The node resumes when the file system works, and \
             cannot start before. Restart hamesh only after a new mount",
        )
        .summary("cannot write its Raft log")
}

pub fn data_dir_unwritable(error: &str) -> Occurrence {
    let message = format!("cannot create a file in its data directory: {error}");
    Occurrence::new(ProblemCode::DiskFailed, message)
        .advice(
            "If the directory has another owner, run `hamesh upgrade` there, which gives it \
             back to the daemon. Otherwise check its mode, and `df -i`",
        )
        .about(Subject::DataDirectory)
}

pub fn disk_slow(write_time: Duration) -> Occurrence {
    let message = format!(
        "its disk is slow, which delays moves and commands: a write takes {:.1} s",
        write_time.as_secs_f64()
    );
    Occurrence::new(ProblemCode::DiskSlow, message)
        .advice("Reduce the load on that disk, or move node.data_dir to a faster one")
        .summary("its disk is slow")
}

pub fn disk_nearly_full() -> Occurrence {
    let message = "the file system of its data directory is nearly full";
    Occurrence::new(ProblemCode::DiskNearlyFull, message).advice(MAKE_ROOM)
}

pub fn supervisor_unresponsive() -> Occurrence {
    let message = "its supervisor does not respond, so no script can start";
    Occurrence::new(ProblemCode::SupervisorUnresponsive, message)
        .advice("Drain the node, and kill and start hamesh there")
}

pub fn claim_failed(error: &ClaimError) -> Occurrence {
    let message = format!("could not bring the VIP up: {error}");
    Occurrence::new(ProblemCode::KernelError, message).about(Subject::Claim)
}

pub fn removal_failed() -> Occurrence {
    let message = "cannot remove addresses; the gate blocks their traffic";
    Occurrence::new(ProblemCode::KernelError, message)
}

/// The messages of the director contain their advice.
pub fn director_problem(problem: &DirectorProblem) -> Occurrence {
    let (code, subject) = match problem {
        DirectorProblem::ArmFailed(_) => (ProblemCode::KernelError, Subject::Lease),
        DirectorProblem::ClaimFailed(..) => (ProblemCode::KernelError, Subject::Claim),
        DirectorProblem::AddressesRejected { instance, .. } => {
            (ProblemCode::KernelError, Subject::Vip(instance.clone()))
        }
        DirectorProblem::AddressInUse { address, .. } => {
            (ProblemCode::ConfigDrift, Subject::Address(*address))
        }
    };
    Occurrence::new(code, problem.to_string()).about(subject)
}

/// `error` describes the attempt to add one route or rule, and `others` counts the remaining ones.
pub fn routing_rejected(error: &str, others: usize) -> Occurrence {
    let message = match others {
        0 => format!("cannot {error}"),
        _ => format!("cannot {error}. The kernel also rejects {others} more"),
    };
    Occurrence::new(ProblemCode::KernelError, message)
        .advice("Correct the entry, or make its gateway reachable. hamesh keeps retrying")
        .about(Subject::Routing)
}

pub fn gate_disabled() -> Occurrence {
    let message = "THE GATE IS OFF: its VIPs are not fenced";
    Occurrence::new(ProblemCode::GateDisabled, message)
}

pub fn gate_flushable() -> Occurrence {
    let message = "Linux before 6.9 lets other processes flush the gate. \
     hamesh restores it only while it is running";
    Occurrence::new(ProblemCode::OldKernel, message)
}

pub fn announcements_not_gated() -> Occurrence {
    let message = "Linux before 5.16 cannot gate gratuitous ARP and NDP. \
     hamesh checks the lease before sending them";
    Occurrence::new(ProblemCode::OldKernel, message)
}

pub fn host_finding(finding: &HostFinding) -> Occurrence {
    let blocks_traffic = matches!(
        finding,
        HostFinding::KubernetesService { .. } | HostFinding::Configuration(_)
    );
    let (severity, code) = if *finding == HostFinding::KeepalivedRunning {
        (Severity::Warning, ProblemCode::KeepalivedRunning)
    } else if matches!(finding, HostFinding::Configuration(it) if it.code != Code::BlockedServer) {
        (Severity::Warning, ProblemCode::ConfigWarning)
    } else if blocks_traffic {
        (Severity::Warning, ProblemCode::HostSetting)
    } else {
        (Severity::Info, ProblemCode::HostSetting)
    };

    Occurrence::new(code, finding.to_string())
        .severity(severity)
        .advice(finding.advice())
        .about(Subject::Host(finding.clone()))
}
