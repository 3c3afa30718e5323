#![allow(
    unsafe_code,
    reason = "the standard library cannot give a child supplementary groups"
)]
//! Selects the user and the groups of a child process.

use hamesh_trust::program::Account;
use nix::unistd::{Gid, Uid, setgid, setgroups, setuid};
use tokio::process::Command;

/// Makes `command` run as `account`.
pub(super) fn run_as(command: &mut Command, account: &Account) {
    let Account { uid, gid, groups } = account.clone();
    if groups.is_empty() {
        if (uid, gid) != (Uid::effective(), Gid::effective()) {
            // This also drops the supplementary groups of this process.
            command.uid(uid.as_raw()).gid(gid.as_raw());
        }
        return;
    }

    let switch = move || {
        setgroups(&groups)?;
        setgid(gid)?;
        Ok(setuid(uid)?)
    };
    // SAFETY: the closure makes three system calls, and neither allocates nor takes a lock.
    unsafe { command.pre_exec(switch) };
}
