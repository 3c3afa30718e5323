//! Turns a process that was started as root into the unprivileged daemon.

use hamesh_state::command::Role;
use nix::unistd::{Gid, Uid, User, setgroups, setresgid, setresuid};
use rustix::fs::{
    Access, AtFlags, CWD, Dir, FileType, Mode, OFlags, accessat, chownat, fstat, openat,
};
use rustix::process::{
    DumpableBehavior, Signal, set_dumpable_behavior, set_parent_process_death_signal,
};
use rustix::thread::{
    CapabilitySet, CapabilitySets, capabilities, remove_capability_from_bounding_set,
    set_capabilities, set_keep_capabilities, set_no_new_privs,
};
use std::fs::DirBuilder;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::{fs, io};

/// The account that the packages create.
const USER_NAME: &str = "hamesh";
/// The user and group ID on a host without that account. `nobody` would share the keys with
/// unrelated services. Neither distributions nor systemd assign this ID, and it lies within the
/// 65,536 IDs of a typical container.
const FALLBACK_ID: u32 = 65_521;
/// Only the owner may enter the runtime directory.
const RUNTIME_DIR_MODE: u32 = 0o700;

/// Directories that the daemon's user cannot reach by their paths, each with an open descriptor.
static HIDDEN_DIRECTORIES: OnceLock<Vec<OpenDirectory>> = OnceLock::new();

/// A directory that was opened while the process was still privileged.
struct OpenDirectory {
    path: PathBuf,
    descriptor: OwnedFd,
}

impl OpenDirectory {
    /// Whether this process can reach the directory by its path.
    fn is_reachable(&self) -> bool {
        accessat(CWD, &self.path, Access::EXISTS, AtFlags::EACCESS).is_ok()
    }

    /// A path that leads to the directory through its descriptor.
    fn alias(&self) -> String {
        format!("/proc/self/fd/{}", self.descriptor.as_raw_fd())
    }
}

/// The user and group that the daemon runs as.
#[derive(Clone, Copy)]
struct Account {
    user: Uid,
    group: Gid,
}

impl Account {
    /// The account for a host without [`USER_NAME`].
    fn fallback() -> Self {
        Self {
            user: Uid::from_raw(FALLBACK_ID),
            group: Gid::from_raw(FALLBACK_ID),
        }
    }
}

/// The result of [`confine`].
#[derive(Debug, PartialEq, Eq)]
pub enum Confinement {
    /// The process is not root.
    Complete,
    /// The process has lost root's capabilities, but may not change its user ID. It still owns
    /// root's files.
    StillRoot,
}

/// Gives both directories to the daemon's user, becomes that user, and keeps only the network
/// capabilities of `role`.
///
/// Capabilities belong to a thread, so the process must not have started another one yet. From here
/// on, the process is killed when the supervisor exits.
pub fn confine(role: Role, data_dir: &Path, runtime_dir: &Path) -> io::Result<Confinement> {
    let permitted = capabilities(None)?.permitted;
    let account = select_account(permitted)?;
    let mut opened = prepare_directories(role, data_dir, runtime_dir, account)?;

    drop_privileges(role, permitted, account)?;
    // A change of user resets both settings.
    set_dumpable_behavior(DumpableBehavior::Dumpable)?;
    set_parent_process_death_signal(Some(Signal::KILL))?;

    opened.retain(|directory| !directory.is_reachable());
    HIDDEN_DIRECTORIES.get_or_init(|| opened);

    if Uid::effective().is_root() {
        Ok(Confinement::StillRoot)
    } else {
        Ok(Confinement::Complete)
    }
}

/// Chooses the account to switch to.
///
/// Returns `None` if this process cannot switch: it is not root, lacks a capability, or runs in a
/// user namespace that does not map the account.
fn select_account(permitted: CapabilitySet) -> io::Result<Option<Account>> {
    // The supervisor must still be able to signal the daemon and to access its files.
    let needed = CapabilitySet::SETUID
        | CapabilitySet::SETGID
        | CapabilitySet::CHOWN
        | CapabilitySet::KILL
        | CapabilitySet::DAC_OVERRIDE;
    if !Uid::effective().is_root() || !permitted.contains(needed) {
        return Ok(None);
    }

    let account = match User::from_name(USER_NAME) {
        Ok(Some(user)) => Account {
            user: user.uid,
            group: user.gid,
        },
        // A static binary or a container may have no user database.
        Ok(None) | Err(_) => Account::fallback(),
    };

    let is_usable = is_mapped("uid_map", account.user.as_raw())?
        && is_mapped("gid_map", account.group.as_raw())?;
    Ok(is_usable.then_some(account))
}

/// Whether this user namespace has `id`; see user_namespaces(7).
fn is_mapped(map: &str, id: u32) -> io::Result<bool> {
    // A line has the first ID inside the namespace, the first outside it, and the number of IDs.
    let contains_id = |line: &str| {
        let fields: Vec<u32> = line
            .split_whitespace()
            .filter_map(|field| field.parse().ok())
            .collect();
        let [first, _, count] = fields[..] else {
            return false;
        };
        id.checked_sub(first).is_some_and(|offset| offset < count)
    };

    match fs::read_to_string(Path::new("/proc/self").join(map)) {
        // The kernel has no user namespaces.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        text => Ok(text?.lines().any(contains_id)),
    }
}

/// Opens the directories that `role` needs, and transfers them to `account`.
fn prepare_directories(
    role: Role,
    data_dir: &Path,
    runtime_dir: &Path,
    account: Option<Account>,
) -> io::Result<Vec<OpenDirectory>> {
    let prepare = |path: &Path, flags| match prepare_directory(path, flags, account) {
        Ok(descriptor) => Ok(OpenDirectory {
            path: path.to_owned(),
            descriptor,
        }),
        Err(error) => {
            let path = path.display();
            let message = format!("cannot give {path} to the daemon's user: {error}");
            Err(io::Error::new(error.kind(), message))
        }
    };

    let mut opened = vec![prepare(data_dir, OFlags::empty())?];
    if role == Role::Director {
        // A failure to create the directory shows when it is opened. Its parent may be writable by
        // everyone, as /tmp is, so a symbolic link in its place is refused.
        if let Some(parent) = runtime_dir.parent() {
            fs::create_dir_all(parent).ok();
        }
        DirBuilder::new()
            .mode(RUNTIME_DIR_MODE)
            .create(runtime_dir)
            .ok();
        opened.push(prepare(runtime_dir, OFlags::NOFOLLOW)?);
    }

    Ok(opened)
}

/// Opens a directory, and transfers it and its files to `account`. Commands such as `hamesh join`
/// create them as root.
fn prepare_directory(path: &Path, flags: OFlags, account: Option<Account>) -> io::Result<OwnedFd> {
    let flags = flags | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let directory = openat(CWD, path, flags, Mode::empty())?;
    let Some(Account { user, group }) = account else {
        return Ok(directory);
    };

    let user = rustix::fs::Uid::from_raw(user.as_raw());
    let group = rustix::fs::Gid::from_raw(group.as_raw());
    for entry in Dir::read_from(&directory)? {
        let entry = entry?;
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let Ok(file) = openat(&directory, entry.file_name(), flags, Mode::empty()) else {
            continue;
        };
        let status = fstat(&file)?;

        // An earlier daemon must not obtain another file by leaving a link to it.
        let is_own_file = FileType::from_raw_mode(status.st_mode).is_file() && status.st_nlink == 1;
        let is_directory_itself = entry.file_name() == c".";
        if (is_own_file || is_directory_itself) && status.st_uid != user.as_raw() {
            chownat(&file, c"", Some(user), Some(group), AtFlags::EMPTY_PATH)?;
        }
    }

    Ok(directory)
}

/// Switches to `account`, and keeps only those `permitted` capabilities that `role` needs.
fn drop_privileges(
    role: Role,
    permitted: CapabilitySet,
    account: Option<Account>,
) -> io::Result<()> {
    let mut kept = CapabilitySet::NET_BIND_SERVICE;
    if role == Role::Director {
        kept |= CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW;
    }

    for capability in CapabilitySet::all().difference(kept).iter() {
        // This needs CAP_SETPCAP, but with no_new_privs an exec gains nothing in any case.
        remove_capability_from_bounding_set(capability).ok();
    }

    if let Some(Account { user, group }) = account {
        set_keep_capabilities(true)?;
        setgroups(&[])?;
        setresgid(group, group, group)?;
        setresuid(user, user, user)?;
    }

    kept &= permitted;
    set_capabilities(
        None,
        CapabilitySets {
            effective: kept,
            permitted: kept,
            inheritable: CapabilitySet::empty(),
        },
    )?;
    set_no_new_privs(true)?;

    Ok(())
}

/// Returns a path by which the daemon can reach one of its directories or a file in it, even below
/// a directory that it may not enter. Other paths are returned unchanged.
pub fn reachable_path(path: &Path) -> PathBuf {
    for directory in hidden_directories() {
        if let Ok(rest) = path.strip_prefix(&directory.path) {
            return Path::new(&directory.alias()).iter().chain(rest).collect();
        }
    }

    path.to_owned()
}

/// Replaces the results of [`reachable_path`] in a message by the configured paths.
pub fn restore_paths(mut message: String) -> String {
    for directory in hidden_directories() {
        message = message.replace(&directory.alias(), &directory.path.to_string_lossy());
    }
    message
}

fn hidden_directories() -> impl Iterator<Item = &'static OpenDirectory> {
    HIDDEN_DIRECTORIES.get().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{MetadataExt, symlink};

    #[test]
    #[ignore = "needs root"]
    fn links_do_not_transfer_other_files_as_root() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        fs::create_dir(path("data")).unwrap();
        for name in ["data/own", "first", "second"] {
            fs::write(path(name), "").unwrap();
        }
        symlink(path("first"), path("data/symbolic")).unwrap();
        fs::hard_link(path("second"), path("data/hard")).unwrap();
        prepare_directory(&path("data"), OFlags::empty(), Some(Account::fallback())).unwrap();
        let owners = ["data", "data/own", "first", "second", ""]
            .map(|name| path(name).metadata().unwrap().uid());
        assert_eq!(owners, [FALLBACK_ID, FALLBACK_ID, 0, 0, 0]);
    }
}
