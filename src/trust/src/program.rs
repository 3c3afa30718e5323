//! Resolves the program and the user of a script on this host.

use super::trusted_path::{Adversary, PathError};
use hamesh_model::private_text::PrivateText;
use hamesh_model::serial_error;
use nix::unistd::{Gid, Group, Uid, User, getgrouplist};
use serde::{Deserialize, Serialize};
use std::ffi::CString;
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The directories to search if `PATH` is not set.
const DEFAULT_PATH: &str = "/usr/sbin:/usr/bin:/sbin:/bin";
const ANY_EXECUTE: u32 = libc::S_IXUSR | libc::S_IXGRP | libc::S_IXOTH;

/// The reason why a program cannot be started.
#[derive(Debug, thiserror::Error, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ProgramError {
    #[error("{} not found in PATH", hide_arguments(.0))]
    NotInPath(String),
    #[error("unknown user {}", hide_arguments(.0))]
    UnknownUser(String),
    // `USER:GROUP` looks like `USER:PASSWORD`.
    #[error("unknown group {}", PrivateText::new(.0))]
    UnknownGroup(String),
    #[error("cannot look up user or group {}: {}", PrivateText::new(.0), .1)]
    Lookup(String, #[serde(with = "serial_error")] io::Error),
    #[error(
        "not run as root: {0} can be changed by other users; make it owned and writable only by \
         root, or set `user`"
    )]
    InsecurePath(PathBuf),
    #[error("cannot run {}: {}", hide_arguments(&.0.to_string_lossy()), .1)]
    NotRunnable(PathBuf, #[serde(with = "serial_error")] io::Error),
}

/// Marks the end of a program's `name` as private if it has a space. It is then usually a whole
/// command line that was written as one word, and may contain a password.
pub fn hide_arguments(name: &str) -> String {
    // A command line can start with a variable, such as `PGPASSWORD`.
    let first = name.split_whitespace().next().unwrap_or_default();
    if first.contains('=') {
        return PrivateText::new(name).to_string();
    }

    match name.split_once(char::is_whitespace) {
        Some((program, arguments)) => format!("{program} {}", PrivateText::new(arguments)),
        None => name.to_owned(),
    }
}

/// A program and the account that runs it.
#[derive(Debug)]
pub struct Program {
    /// The path as configured, or as found in `PATH`.
    pub name: PathBuf,
    /// The path to execute. With `protect_root`, and if root runs the program, the symbolic links
    /// in its directory are resolved, so that they cannot be redirected after the check.
    pub path: PathBuf,
    /// The account that runs the program.
    pub account: Account,
}

/// The credentials of a process.
#[derive(Clone, Debug)]
pub struct Account {
    /// The user.
    pub uid: Uid,
    /// The primary group.
    pub gid: Gid,
    /// The supplementary groups.
    pub groups: Vec<Gid>,
}

impl Program {
    /// Looks up the program `name` and the `user`, which defaults to the user of this process. This
    /// can block on LDAP or NFS.
    ///
    /// With `protect_root`, fails if root would run a program that another user could replace.
    pub fn resolve(
        name: &str,
        user: Option<&str>,
        protect_root: bool,
    ) -> Result<Self, ProgramError> {
        let account = match user {
            Some(user) => find_user(user)?,
            None => Account {
                uid: Uid::effective(),
                gid: Gid::effective(),
                groups: Vec::new(),
            },
        };

        let name = find_program(name)?;
        let path = if protect_root && account.uid.is_root() {
            check_root_only(&name)?
        } else {
            name.clone()
        };

        Ok(Self {
            name,
            path,
            account,
        })
    }

    /// Checks that the permission bits let the account reach and execute the file. Ignores ACLs.
    pub fn check_executable(&self) -> Result<(), ProgramError> {
        let failed = |error| ProgramError::NotRunnable(self.name.clone(), error);
        let path = self.path.canonicalize().map_err(failed)?;
        let denied = || failed(io::Error::from_raw_os_error(libc::EACCES));

        // `execve` also fails with `EACCES` for anything but a regular file.
        if !path.metadata().map_err(failed)?.is_file() {
            return Err(denied());
        }

        for part in path.ancestors() {
            let metadata = part.metadata().map_err(failed)?;
            if !self.may_execute(&metadata) {
                return Err(denied());
            }
        }

        Ok(())
    }

    /// Whether the account may execute a file, or search a directory.
    fn may_execute(&self, metadata: &Metadata) -> bool {
        let Account { uid, gid, groups } = &self.account;
        if uid.is_root() && metadata.is_dir() {
            return true;
        }

        let group = Gid::from_raw(metadata.gid());
        let bits = if uid.is_root() {
            ANY_EXECUTE
        } else if uid.as_raw() == metadata.uid() {
            libc::S_IXUSR
        } else if *gid == group || groups.contains(&group) {
            libc::S_IXGRP
        } else {
            libc::S_IXOTH
        };
        metadata.mode() & bits != 0
    }
}

/// Returns the path of the program `name`. As in keepalived, a name without a slash is
/// searched for in `PATH`.
pub fn find_program(name: &str) -> Result<PathBuf, ProgramError> {
    if name.contains('/') {
        return Ok(PathBuf::from(name));
    }

    let path = std::env::var_os("PATH").unwrap_or_else(|| DEFAULT_PATH.into());
    let mut candidates = std::env::split_paths(&path).map(|directory| directory.join(name));
    let is_program = |path: &PathBuf| {
        path.metadata()
            .is_ok_and(|file| file.is_file() && file.mode() & ANY_EXECUTE != 0)
    };
    candidates
        .find(is_program)
        .ok_or_else(|| ProgramError::NotInPath(name.to_owned()))
}

/// Resolves `USER`, `USER:GROUP` or `USER::[GROUP]`. The group defaults to the user's primary
/// group. Only the last form has the user's supplementary groups.
pub fn find_user(text: &str) -> Result<Account, ProgramError> {
    let (user_name, group_name) = text.split_once(':').unwrap_or((text, ""));
    let has_other_groups = group_name.starts_with(':');
    let group_name = group_name.trim_start_matches(':');
    let failed = |error: nix::Error| ProgramError::Lookup(text.to_owned(), error.into());

    let unknown_user = || ProgramError::UnknownUser(user_name.to_owned());
    let user = User::from_name(user_name)
        .map_err(failed)?
        .ok_or_else(unknown_user)?;

    let mut gid = user.gid;
    if !group_name.is_empty() {
        let unknown_group = || ProgramError::UnknownGroup(group_name.to_owned());
        let group = Group::from_name(group_name).map_err(failed)?;
        gid = group.ok_or_else(unknown_group)?.gid;
    }

    let mut groups = Vec::new();
    if has_other_groups {
        let name = CString::new(user_name).map_err(|_| unknown_user())?;
        groups = getgrouplist(&name, gid).map_err(failed)?;
    }

    Ok(Account {
        uid: user.uid,
        gid,
        groups,
    })
}

/// Checks that only root can modify any component of the path, like keepalived's
/// `enable_script_security`.
///
/// Returns the path with its directory resolved. The file name is kept for scripts that use `$0`.
fn check_root_only(program: &Path) -> Result<PathBuf, ProgramError> {
    let failed = |error| ProgramError::NotRunnable(program.into(), error);
    let convert = |error| match error {
        PathError::Untrusted(part) | PathError::ForeignLink(part) | PathError::HardLink(part) => {
            ProgramError::InsecurePath(part)
        }
        PathError::Io(error) => failed(error),
    };

    let (directory, name) = program
        .parent()
        .zip(program.file_name())
        .ok_or_else(|| failed(io::ErrorKind::IsADirectory.into()))?;

    let others = Adversary::AnyUser;
    others.resolve_unwritable(program).map_err(convert)?;
    Ok(others.resolve(directory).map_err(convert)?.join(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_hide_the_secrets_of_a_command_line_in_one_word() {
        for name in ["/bin/missing -phunter2", "missing -phunter2"] {
            let result = Program::resolve(name, None, false).and_then(|it| it.check_executable());
            let error = result.unwrap_err().to_string();
            assert!(error.contains("missing ⟦-phunter2⟧"), "{error}");
        }
    }

    #[test]
    fn password_in_place_of_a_group_is_private() {
        let error = find_user("root:hunter2").unwrap_err();
        assert_eq!(error.to_string(), "unknown group ⟦hunter2⟧");
    }
}
