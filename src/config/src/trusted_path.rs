//! Keeps root from relying on a path that a less privileged user can influence.
//!
//! The daemon owns its data directory, and can write wherever any user can. It could put a link
//! there that leads root to another file, or replace a file whose contents root trusts. The
//! supervisor and the commands therefore resolve each configured path with this module, which
//! follows it one component at a time.
//!
//! The public functions distrust the daemon's user, and only if the calling thread is root.

use nix::unistd::{Gid, Uid, User};
use rustix::fs::{StatVfsMountFlags, statvfs};
use std::ffi::OsString;
use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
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

/// The reason why a path cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PathError {
    /// Another user can change this file or directory.
    #[error(
        "root does not trust {0}, because the unprivileged daemon can change it; make it owned \
         and writable only by root, or use another path"
    )]
    Untrusted(PathBuf),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<PathError> for io::Error {
    fn from(error: PathError) -> Self {
        match error {
            PathError::Untrusted(_) => Self::other(error),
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

/// Returns `path` without symbolic links. The daemon may own its last component, so open the
/// result with `O_NOFOLLOW`.
///
/// # Errors
/// The path does not exist, or the daemon can replace a link or a directory in it.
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

/// Opens a regular file at a path from [`resolve`] or [`resolve_new`]. `options` must not truncate.
///
/// # Errors
/// The file cannot be opened, is not regular, or is a link that the daemon may have made.
pub fn open(resolved: &Path, options: &mut OpenOptions) -> io::Result<File> {
    let file = options
        .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK | libc::O_NOCTTY)
        .open(resolved)?;

    let metadata = file.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::new(
            ErrorKind::InvalidInput,
            "not a regular file",
        ));
    }

    // A hard link has the owner of its target, so a sticky bit does not rule one out.
    let directory = resolved.parent().unwrap_or(resolved);
    if metadata.nlink() > 1 && Adversary::Daemon.may_write(directory, &directory.metadata()?) {
        return Err(PathError::Untrusted(directory.to_owned()).into());
    }

    Ok(file)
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
        let mut resolved = PathBuf::from("/");
        let mut remaining = names_in_reverse(&std::path::absolute(path)?);
        let mut links = 0;

        while let Some(name) = remaining.pop() {
            if name == ".." {
                resolved.pop();
                continue;
            }

            let entry = resolved.join(name);
            // The kernel makes the links in /proc, and their text need not be a path.
            if entry == Path::new("/proc") {
                return Ok(entry.join(remaining.iter().rev().collect::<PathBuf>()));
            }

            let metadata = entry.symlink_metadata()?;
            if metadata.is_symlink() || !remaining.is_empty() {
                self.check_irreplaceable(&entry, &metadata)?;
            }
            if !metadata.is_symlink() {
                resolved = entry;
                continue;
            }

            links += 1;
            if links > MAX_LINKS {
                return Err(io::Error::from_raw_os_error(libc::ELOOP).into());
            }

            let target = fs::read_link(&entry)?;
            if target.is_absolute() {
                resolved = PathBuf::from("/");
            }
            remaining.extend(names_in_reverse(&target));
        }

        Ok(resolved)
    }

    /// See [`resolve_unwritable`].
    pub(crate) fn resolve_unwritable(self, path: &Path) -> Result<PathBuf, PathError> {
        let resolved = self.resolve(path)?;

        // Only a path in /proc can still be a link.
        let metadata = if resolved.starts_with("/proc") {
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

fn is_on_read_only_mount(path: &Path) -> bool {
    statvfs(path).is_ok_and(|mount| mount.f_flag.contains(StatVfsMountFlags::RDONLY))
}

/// Returns the names and each `..` in `path`, from the last to the first.
fn names_in_reverse(path: &Path) -> Vec<OsString> {
    path.components()
        .rev()
        .filter(|part| matches!(part, Component::Normal(_) | Component::ParentDir))
        .map(|part| part.as_os_str().to_owned())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::Permissions;
    use std::os::unix::fs::{PermissionsExt, lchown, symlink};

    /// A directory with a `secret` of root, the daemon's `data`, and a sticky `tmp`.
    struct Host(tempfile::TempDir);

    impl Host {
        fn new() -> Self {
            let host = Self(tempfile::tempdir().unwrap());
            fs::write(host.path("secret"), "").unwrap();
            for directory in ["data", "data/inner", "tmp"] {
                fs::create_dir(host.path(directory)).unwrap();
            }
            host.give_to_daemon("data");
            host.set_mode("tmp", 0o1777);
            host
        }

        fn path(&self, name: &str) -> PathBuf {
            self.0.path().canonicalize().unwrap().join(name)
        }

        fn give_to_daemon(&self, name: &str) {
            lchown(self.path(name), Some(daemon_ids().0.as_raw()), None).unwrap();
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
            let expected = format!("trust {},", self.path(culprit).display());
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
        for name in ["data/link", "indirect", "data/up/secret", "data/inner/.."] {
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
            open(&path, File::options().write(true).create(true))
        };
        open_new("data/new").unwrap();

        host.link("data/symbolic", "../secret");
        open_new("data/symbolic").unwrap_err();

        fs::hard_link(host.path("secret"), host.path("tmp/hard")).unwrap();
        host.assert_blames(open_new("tmp/hard"), "tmp");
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
