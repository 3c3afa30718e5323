//! Faults that tests select through environment variables.
//!
//! Without the cargo feature `fault-injection` these functions do nothing and the binary does not
//! contain the variable names, so the environment cannot disable fencing in an installed daemon.

/// Returns true if `HAMESH_UNSAFE_NO_GATE=1`. Tests run without the gate to prove that they would
/// detect two owners of a VIP.
#[cfg(feature = "fault-injection")]
pub(super) fn gate_disabled() -> bool {
    std::env::var("HAMESH_UNSAFE_NO_GATE").is_ok_and(|value| value == "1")
}

/// Sends SIGKILL to this process if `HAMESH_KILL_POINT` names this step, as in
/// `HAMESH_KILL_POINT=claim:2`.
#[cfg(feature = "fault-injection")]
pub(super) fn kill_point(sequence: &str, step: u8) {
    use rustix::process::{Signal, getpid, kill_process};

    if std::env::var("HAMESH_KILL_POINT").is_ok_and(|point| point == format!("{sequence}:{step}")) {
        kill_process(getpid(), Signal::KILL).ok();
    }
}

/// Sends SIGKILL to this process if any kill point is set. The supervisor calls this so that it
/// dies with the daemon instead of restarting it.
#[cfg(feature = "fault-injection")]
pub fn follow_kill_point() {
    use rustix::process::{Signal, getpid, kill_process};

    if std::env::var_os("HAMESH_KILL_POINT").is_some() {
        kill_process(getpid(), Signal::KILL).ok();
    }
}

#[cfg(not(feature = "fault-injection"))]
pub fn follow_kill_point() {}

#[cfg(not(feature = "fault-injection"))]
pub(super) fn gate_disabled() -> bool {
    false
}

#[cfg(not(feature = "fault-injection"))]
pub(super) fn kill_point(_sequence: &str, _step: u8) {}
