//! Keeps root from relying on a path that a less privileged user can influence.
//!
//! The daemon owns its data directory, and can write wherever any user can. It could put a link
//! there that leads root to another file, or replace a file whose contents root trusts. The
//! supervisor and the commands therefore resolve each configured path with this module, which
//! follows it one component at a time.
//!
//! Other users may own a configured file or its directory, as with a tracked file. They can then
//! change its contents anyway. But a link of theirs is followed only to something that they own.
//!
//! These rules apply only if the calling thread is root.

use nix::unistd::{Gid, Uid, User};
use rustix::fs::{Mode, OFlags, StatVfsMountFlags, openat, statvfs};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Component, Path, PathBuf};
use std::sync::OnceLock;

/// The account that the packages create.
const DAEMON_USER: &str = "hamesh";
/// The daemon's user and group ID on a host without that account. `nobody` would share the keys
/// with unrelated services. Neither distributions nor systemd assign this ID, and it lies within
/// the 65,536 IDs of a typical container.
pub const FALLBACK_ID: u32 = 65_521;
/// The kernel's limit for the symbolic links in one path; see path_resolution(7).
const MAX_LINKS: usize = 40;
/// The kernel makes the links below this directory, and their text need not be a path.
const PROC: &str = "/proc";
/// The mode of a new file, before the umask applies.
const NEW_FILE_MODE: Mode = Mode::from_raw_mode(0o666);

/// The reason why a path cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PathError {
    /// Another user can change this file or directory.
    #[error(
        "root does not trust {0}, because the unprivileged daemon can change it; make it owned \
         and writable only by root, or use another path"
    )]
    Untrusted(PathBuf),
    /// A user controls this link, and does not own its target.
    #[error(
        "root does not follow the link {0}, because a user who does not own its target can change \
         it; use the target's path"
    )]
    ForeignLink(PathBuf),
    /// This file has several names, and another user could have added this one.
    #[error(
        "root does not open {0}, because it is a hard link in a directory that another user can \
         write; replace it with a copy"
    )]
    HardLink(PathBuf),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<PathError> for io::Error {
    fn from(error: PathError) -> Self {
        match error {
            PathError::Untrusted(_) | PathError::ForeignLink(_) | PathError::HardLink(_) => {
                Self::other(error)
            }
            PathError::Io(error) => error,
        }
    }
}

/// Returns the user and the group to which a daemon that starts as root switches.
pub fn daemon_ids() -> (Uid, Gid) {
    static IDS: OnceLock<(Uid, Gid)> = OnceLock::new();

    *IDS.get_or_init(|| match User::from_name(DAEMON_USER) {
        Ok(Some(user)) => (user.uid, user.gid),
        // A static binary or a container may have no user database.
        Ok(None) | Err(_) => (Uid::from_raw(FALLBACK_ID), Gid::from_raw(FALLBACK_ID)),
    })
}

/// Returns `path` without symbolic links. Another user can put a link there afterwards, so pass the
/// result to [`open`].
///
/// # Errors
/// The path does not exist, the daemon can replace a link or a directory in it, or a user's link
/// leads to something that this user does not own.
pub fn resolve(path: &Path) -> io::Result<PathBuf> {
    Ok(Adversary::Daemon.resolve(path)?)
}

/// Like [`resolve`], but also fails if the daemon can replace or modify the file itself.
pub fn resolve_unwritable(path: &Path) -> io::Result<PathBuf> {
    Ok(Adversary::Daemon.resolve_unwritable(path)?)
}

/// Like [`resolve`] for a file that may not exist yet. Its last component is not followed.
pub fn resolve_new(path: &Path) -> io::Result<PathBuf> {
    let path = std::path::absolute(path)?;
    let directory = path.parent().ok_or(ErrorKind::IsADirectory)?;
    let name = path.file_name().ok_or(ErrorKind::IsADirectory)?;

    let directory = Adversary::Daemon.resolve(directory)?;
    Adversary::Daemon.check_irreplaceable(&directory, &directory.metadata()?)?;
    Ok(directory.join(name))
}

/// Opens a path from [`resolve`] or [`resolve_new`], and follows no link that has appeared in it
/// since. `flags` must not truncate.
///
/// # Errors
/// The file cannot be opened, or is a link that another user may have made.
pub fn open(resolved: &Path, flags: OFlags) -> io::Result<File> {
    let flags = flags | OFlags::CLOEXEC | OFlags::NOCTTY;
    if resolved.starts_with(PROC) {
        return Ok(rustix::fs::open(resolved, flags, NEW_FILE_MODE)?.into());
    }

    let (directory, name) = open_parent(resolved)?;
    let file = File::from(openat(
        directory,
        name,
        flags | OFlags::NOFOLLOW,
        NEW_FILE_MODE,
    )?);

    // A hard link has the owner of its target, so neither that nor a sticky bit rules one out.
    let parent = resolved.parent().unwrap_or(resolved);
    let metadata = file.metadata()?;
    if metadata.nlink() > 1 && !metadata.is_dir() && Uid::effective().is_root() {
        let directory = parent.metadata()?;
        let is_own_file = directory.uid() != 0 && directory.uid() == metadata.uid();
        // The group's bits cover an ACL. A mount that is read-only here may be writable elsewhere.
        let is_shared = directory.mode() & (libc::S_IWGRP | libc::S_IWOTH) != 0;
        if !is_own_file && (directory.uid() != 0 || is_shared) {
            return Err(PathError::HardLink(resolved.to_owned()).into());
        }
    }

    Ok(file)
}

/// Like [`open`], but fails for anything but a regular file, and does not wait for a FIFO's writer.
pub fn open_regular(resolved: &Path, flags: OFlags) -> io::Result<File> {
    let file = open(resolved, flags | OFlags::NONBLOCK)?;
    if !file.metadata()?.is_file() {
        return Err(io::Error::new(
            ErrorKind::InvalidInput,
            "not a regular file",
        ));
    }

    Ok(file)
}

/// Opens the directory of `resolved` without following any link. Also returns the file's name.
pub fn open_parent(resolved: &Path) -> io::Result<(OwnedFd, &OsStr)> {
    let parent = resolved.parent().ok_or(ErrorKind::IsADirectory)?;
    let name = resolved.file_name().ok_or(ErrorKind::IsADirectory)?;

    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut directory = rustix::fs::open("/", flags, Mode::empty())?;
    for part in parent.iter().skip(1) {
        directory = openat(directory, part, flags, Mode::empty())?;
    }

    Ok((directory, name))
}

/// Lists the files and directories through which a user other than root can change the file at the
/// absolute `path`.
pub fn find_untrusted_parts(path: &Path) -> BTreeSet<PathBuf> {
    let target = path.canonicalize().unwrap_or_default();
    let others = Adversary::AnyUser;

    let mut parts = BTreeSet::new();
    for part in path.ancestors().chain(target.ancestors()) {
        let Ok(metadata) = part.symlink_metadata() else {
            continue;
        };

        if let Err(PathError::Untrusted(cause)) = others.check_irreplaceable(part, &metadata) {
            parts.insert(cause);
        }
        if metadata.is_file() && others.may_write(part, &metadata) {
            parts.insert(part.to_owned());
        }
    }
    parts
}

/// The users who must have no influence on a path.
#[derive(Clone, Copy)]
pub(crate) enum Adversary {
    /// The daemon's user. It is no threat to a thread that is not root.
    Daemon,
    /// Every user except root.
    AnyUser,
}

impl Adversary {
    /// See [`resolve`].
    pub(crate) fn resolve(self, path: &Path) -> Result<PathBuf, PathError> {
        self.follow(&std::path::absolute(path)?, true, &mut 0)
    }

    /// Resolves the absolute `path`. `is_final` is false for the target of a link that further
    /// names follow. `links` counts the links so far.
    fn follow(self, path: &Path, is_final: bool, links: &mut usize) -> Result<PathBuf, PathError> {
        let mut resolved = PathBuf::from("/");
        let mut remaining = path.components();

        while let Some(part) = remaining.next() {
            if part == Component::ParentDir {
                resolved.pop();
                continue;
            }

            let entry = resolved.join(part);
            if entry.starts_with(PROC) {
                return Ok(entry.components().chain(remaining).collect());
            }

            let is_last = is_final && remaining.as_path().as_os_str().is_empty();
            let metadata = entry.symlink_metadata()?;
            if metadata.is_symlink() || !is_last {
                self.check_irreplaceable(&entry, &metadata)?;
            }
            if !metadata.is_symlink() {
                resolved = entry;
                continue;
            }

            *links += 1;
            if *links > MAX_LINKS {
                return Err(io::Error::from_raw_os_error(libc::ELOOP).into());
            }

            let target = resolved.join(fs::read_link(&entry)?);
            resolved = self.follow(&target, is_last, links)?;
            check_link_owner(&entry, &metadata, &resolved)?;
        }

        Ok(resolved)
    }

    /// See [`resolve_unwritable`].
    pub(crate) fn resolve_unwritable(self, path: &Path) -> Result<PathBuf, PathError> {
        let resolved = self.resolve(path)?;

        // Only a path in /proc can still be a link.
        let metadata = if resolved.starts_with(PROC) {
            resolved.metadata()?
        } else {
            resolved.symlink_metadata()?
        };
        self.check_irreplaceable(&resolved, &metadata)?;

        // Writing to /dev/null or to a terminal does not change what is read from it.
        let has_contents = metadata.is_file() || metadata.file_type().is_fifo();
        if has_contents && self.may_write(&resolved, &metadata) {
            return Err(PathError::Untrusted(resolved));
        }

        Ok(resolved)
    }

    /// Fails if the adversary can put another file in the place of `entry`.
    fn check_irreplaceable(self, entry: &Path, metadata: &Metadata) -> Result<(), PathError> {
        let Some(directory) = entry.parent() else {
            return Ok(());
        };
        let parent = directory.metadata()?;
        if !self.may_write(directory, &parent) {
            return Ok(());
        }

        // In a sticky directory, a file can be replaced only by its owner and the directory's.
        let is_sticky = parent.mode() & libc::S_ISVTX != 0;
        if !is_sticky || self.owns(&parent) {
            Err(PathError::Untrusted(directory.to_owned()))
        } else if self.owns(metadata) {
            Err(PathError::Untrusted(entry.to_owned()))
        } else {
            Ok(())
        }
    }

    /// Whether the adversary can write to `path`, or can give itself that permission. Ignores ACLs.
    fn may_write(self, path: &Path, metadata: &Metadata) -> bool {
        let is_in_group = match self {
            Self::Daemon if !Uid::effective().is_root() => return false,
            Self::Daemon => metadata.gid() == daemon_ids().1.as_raw(),
            Self::AnyUser => metadata.gid() != 0,
        };
        let has_permission = self.owns(metadata)
            || (is_in_group && metadata.mode() & libc::S_IWGRP != 0)
            || metadata.mode() & libc::S_IWOTH != 0;

        // Kubernetes mounts a ConfigMap with the mode 0777, but read-only.
        has_permission && !is_on_read_only_mount(path)
    }

    fn owns(self, metadata: &Metadata) -> bool {
        match self {
            Self::Daemon => metadata.uid() == daemon_ids().0.as_raw(),
            Self::AnyUser => metadata.uid() != 0,
        }
    }
}

/// Fails if root would lend its rights to another user by following `link` to `target`. This is
/// the rule of Apache's `SymLinksIfOwnerMatch`.
fn check_link_owner(link: &Path, metadata: &Metadata, target: &Path) -> Result<(), PathError> {
    if !Uid::effective().is_root() {
        return Ok(());
    }

    // The owner of a directory can rename even root's links in it.
    let user = match metadata.uid() {
        0 => link.parent().unwrap_or(link).metadata()?.uid(),
        owner => owner,
    };
    if user == 0 {
        return Ok(());
    }

    // Through its own entries in /proc, a user can name any file.
    if target.starts_with(PROC) || target.symlink_metadata()?.uid() != user {
        return Err(PathError::ForeignLink(link.to_owned()));
    }
    Ok(())
}

/// Whether `path` exists, and is on a file system that is mounted read-only.
pub fn is_on_read_only_mount(path: &Path) -> bool {
    statvfs(path).is_ok_and(|mount| mount.f_flag.contains(StatVfsMountFlags::RDONLY))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::Permissions;
    use std::os::unix::fs::{PermissionsExt, lchown, symlink};

    const USER_ID: u32 = 4321;

    /// A directory with a `secret` of root, the daemon's `data`, a user's `app` and a sticky `tmp`.
    struct Host(tempfile::TempDir);

    impl Host {
        fn new() -> Self {
            let host = Self(tempfile::tempdir().unwrap());
            fs::write(host.path("secret"), "").unwrap();
            for directory in ["data", "data/inner", "app", "tmp"] {
                fs::create_dir(host.path(directory)).unwrap();
            }
            host.give_to_daemon("data");
            host.give_to_user("app");
            host.set_mode("tmp", 0o1777);
            host
        }

        fn path(&self, name: &str) -> PathBuf {
            self.0.path().canonicalize().unwrap().join(name)
        }

        fn give_to_daemon(&self, name: &str) {
            lchown(self.path(name), Some(daemon_ids().0.as_raw()), None).unwrap();
        }

        fn give_to_user(&self, name: &str) {
            lchown(self.path(name), Some(USER_ID), None).unwrap();
        }

        /// Adds a link that a local user owns.
        fn plant(&self, name: &str, target: &str) {
            self.link(name, target);
            self.give_to_user(name);
        }

        fn set_mode(&self, name: &str, mode: u32) {
            fs::set_permissions(self.path(name), Permissions::from_mode(mode)).unwrap();
        }

        fn link(&self, name: &str, target: &str) {
            symlink(target, self.path(name)).unwrap();
        }

        /// Asserts that `result` is a refusal that names `culprit`.
        #[track_caller]
        fn assert_blames<T: std::fmt::Debug>(&self, result: io::Result<T>, culprit: &str) {
            let error = result.unwrap_err().to_string();
            let expected = format!(" {},", self.path(culprit).display());
            assert!(error.contains(&expected), "{error}");
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn only_links_that_the_daemon_cannot_replace_are_followed_as_root() {
        let host = Host::new();
        host.link("own", "tmp/../secret");
        host.link("tmp/own", "../own");
        assert_eq!(resolve(&host.path("tmp/own")).unwrap(), host.path("secret"));

        // The daemon can rename even root's links in its directory.
        host.link("data/link", "../secret");
        host.link("indirect", "data/link");
        host.link("data/up", "..");
        host.link("inner", "data/inner");
        for name in [
            "data/link",
            "indirect",
            "data/up/secret",
            "data/inner/..",
            "inner/file",
        ] {
            host.assert_blames(resolve(&host.path(name)), "data");
        }

        host.link("tmp/planted", "..");
        host.give_to_daemon("tmp/planted");
        host.assert_blames(resolve(&host.path("tmp/planted/secret")), "tmp/planted");
        host.assert_blames(resolve_new(&host.path("tmp/planted/new")), "tmp/planted");
        host.assert_blames(resolve_new(&host.path("data/inner/new")), "data");
    }

    #[test]
    #[ignore = "needs root"]
    fn file_that_the_daemon_can_change_is_not_trusted_as_root() {
        let host = Host::new();
        for name in ["data/file", "tmp/file", "owned", "shared"] {
            fs::write(host.path(name), "").unwrap();
        }
        host.give_to_daemon("owned");
        host.set_mode("shared", 0o666);

        for (name, culprit) in [
            ("data/file", "data"),
            ("owned", "owned"),
            ("shared", "shared"),
        ] {
            resolve(&host.path(name)).unwrap();
            host.assert_blames(resolve_unwritable(&host.path(name)), culprit);
        }
        resolve_unwritable(&host.path("tmp/file")).unwrap();
        resolve_unwritable(Path::new("/dev/null")).unwrap();
    }

    #[test]
    #[ignore = "needs root"]
    fn planted_links_are_not_opened_as_root() {
        let host = Host::new();
        let open_new = |name| {
            let path = resolve_new(&host.path(name)).unwrap();
            open(&path, OFlags::WRONLY | OFlags::CREATE)
        };
        open_new("data/new").unwrap();

        host.link("data/symbolic", "../secret");
        open_new("data/symbolic").unwrap_err();

        // An ACL appears as the group's permission.
        fs::create_dir(host.path("acl")).unwrap();
        host.set_mode("acl", 0o775);
        for name in ["tmp/hard", "app/hard", "acl/hard"] {
            fs::hard_link(host.path("secret"), host.path(name)).unwrap();
            host.assert_blames(open_new(name), name);
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn link_of_a_user_leads_only_to_what_that_user_owns_as_root() {
        let host = Host::new();
        host.link("own", "secret");
        let through_proc = format!("/proc/self/root{}", host.path("secret").display());
        for (name, target) in [
            ("app/direct", "../secret"),
            ("tmp/sticky", "../secret"),
            ("app/indirect", "../own"),
            ("app/proc", &through_proc),
        ] {
            host.plant(name, target);
            host.assert_blames(resolve(&host.path(name)), name);
        }

        host.plant("app/up", "..");
        host.assert_blames(resolve(&host.path("app/up/secret")), "app/up");
        host.assert_blames(resolve_new(&host.path("app/up/new")), "app/up");

        // Root may have created the file in the user's directory.
        fs::create_dir(host.path("app/release")).unwrap();
        fs::write(host.path("app/release/state"), "").unwrap();
        host.give_to_user("app/release");
        host.plant("app/current", "release");
        let state = resolve(&host.path("app/current/state")).unwrap();
        assert_eq!(state, host.path("app/release/state"));

        // An ACL may have let the user create the first link. The user can rename the second.
        host.plant("by-acl", "secret");
        host.link("app/renamed", "../secret");
        for name in ["by-acl", "app/renamed"] {
            host.assert_blames(resolve(&host.path(name)), name);
        }
    }

    #[test]
    fn directory_that_becomes_a_link_after_the_check_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        for name in ["app", "private"] {
            fs::create_dir(path(name)).unwrap();
            fs::write(path(name).join("state"), "").unwrap();
        }
        let resolved = resolve(&path("app/state")).unwrap();
        open(&resolved, OFlags::RDONLY).unwrap();

        fs::rename(path("app"), path("old")).unwrap();
        symlink("private", path("app")).unwrap();
        open(&resolved, OFlags::RDONLY).unwrap_err();
    }

    #[test]
    #[ignore = "needs root"]
    fn link_of_another_user_in_a_script_path_is_refused_as_root() {
        let host = Host::new();
        host.link("data/bin", "..");

        let script = host.path("data/bin/secret");
        let error = Adversary::AnyUser.resolve_unwritable(&script).unwrap_err();
        host.assert_blames::<()>(Err(error.into()), "data");
    }

    #[test]
    fn loop_of_links_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        symlink("loop", dir.path().join("loop")).unwrap();

        let error = resolve(&dir.path().join("loop")).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::ELOOP));
    }
}
