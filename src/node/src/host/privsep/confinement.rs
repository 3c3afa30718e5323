//! Turns a process that was started as root into the unprivileged daemon, and lets root work in the
//! daemon's directories without its own rights.

use hamesh_state::command::Role;
use hamesh_trust::trusted_path::{self, FALLBACK_ID, daemon_ids};
use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid};
use rustix::fs::{
    Access, AtFlags, CWD, Dir, FileType, Mode, OFlags, accessat, chownat, fstat, openat,
};
use rustix::process::{
    DumpableBehavior, Signal, set_dumpable_behavior, set_parent_process_death_signal,
};
use rustix::thread::{
    CapabilitySet, CapabilitySets, capabilities, remove_capability_from_bounding_set,
    set_capabilities, set_keep_capabilities, set_no_new_privs, set_thread_groups,
    set_thread_res_gid, set_thread_res_uid,
};
use std::fmt::Display;
use std::fs::DirBuilder;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::{fs, io, panic, thread};

/// Only the owner may enter the runtime directory.
const RUNTIME_DIR_MODE: u32 = 0o700;
/// The capabilities of a director's daemon.
const NETWORK_CAPABILITIES: CapabilitySet = CapabilitySet::NET_BIND_SERVICE
    .union(CapabilitySet::NET_ADMIN)
    .union(CapabilitySet::NET_RAW);

/// Directories that the daemon's user cannot reach by their paths, each with an open descriptor.
static HIDDEN_DIRECTORIES: OnceLock<Vec<OpenDirectory>> = OnceLock::new();

/// A directory that was opened while the process was still privileged.
struct OpenDirectory {
    path: PathBuf,
    descriptor: OwnedFd,
}

impl OpenDirectory {
    /// Opens a directory, unless the daemon can make `path` lead elsewhere.
    fn open(path: &Path) -> io::Result<Self> {
        Self::open_resolved(path, &trusted_path::resolve(path)?)
    }

    /// Opens the directory `path` at its `resolved` path, which must not be a link.
    fn open_resolved(path: &Path, resolved: &Path) -> io::Result<Self> {
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(Self {
            path: path.to_owned(),
            descriptor: openat(CWD, resolved, flags, Mode::empty())?,
        })
    }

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
    fn of_daemon() -> Self {
        let (user, group) = daemon_ids();
        Self { user, group }
    }

    /// The owner of `directory`. Root's group is replaced, because it gives access to other files.
    fn owning(directory: &OpenDirectory) -> io::Result<Self> {
        let status = fstat(&directory.descriptor)?;
        let group = if status.st_gid == 0 {
            FALLBACK_ID
        } else {
            status.st_gid
        };

        Ok(Self {
            user: Uid::from_raw(status.st_uid),
            group: Gid::from_raw(group),
        })
    }

    /// The same IDs in the types of rustix.
    fn ids(self) -> (rustix::fs::Uid, rustix::fs::Gid) {
        (
            rustix::fs::Uid::from_raw(self.user.as_raw()),
            rustix::fs::Gid::from_raw(self.group.as_raw()),
        )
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

/// Runs `work` with the rights of the owner of `directory`, and at most the daemon's capabilities.
///
/// Root must use this for every access to the data directory and the runtime directory. A link that
/// the daemon has left there then leads to nothing that the daemon could not reach itself. `work`
/// runs on a thread of its own, and receives a path by which that thread reaches the directory.
///
/// # Errors
/// The directory exists but cannot be opened, or the daemon can make its path lead elsewhere.
pub fn as_owner_of<T: Send>(
    directory: &Path,
    work: impl FnOnce(&Path) -> T + Send,
) -> io::Result<T> {
    let describe = |error: io::Error| {
        let message = format!("cannot work in {}: {error}", directory.display());
        io::Error::new(error.kind(), message)
    };

    let Some((opened, owner)) = open_foreign_directory(directory).map_err(describe)? else {
        return Ok(work(directory));
    };

    let confined = || {
        impersonate(owner)?;
        Ok(if opened.is_reachable() {
            work(directory)
        } else {
            work(opened.alias().as_ref())
        })
    };
    let result = thread::scope(|scope| scope.spawn(confined).join());
    result
        .unwrap_or_else(|payload| panic::resume_unwind(payload))
        .map_err(describe)
}

/// Opens `path` and returns its owner. Returns `None` if the directory is missing or belongs to
/// root, or if this process has no privileges that the daemon lacks.
fn open_foreign_directory(path: &Path) -> io::Result<Option<(OpenDirectory, Account)>> {
    if select_account(capabilities(None)?.permitted)?.is_none() {
        return Ok(None);
    }

    let directory = match OpenDirectory::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    let owner = Account::owning(&directory)?;
    if owner.user.is_root() {
        return Ok(None);
    }

    // An operator may have copied files into the directory. On a read-only file system, they stay
    // as they are.
    transfer_directory(&directory, owner).ok();
    Ok(Some((directory, owner)))
}

/// Gives the calling thread the effective IDs of `account`. Its real and saved IDs remain root's,
/// so that the account's processes can neither signal nor trace this one.
fn impersonate(account: Account) -> io::Result<()> {
    let (user, group) = account.ids();
    set_thread_groups(&[])?;
    set_thread_res_gid(None, group, None)?;
    set_thread_res_uid(None, user, None)?;

    let mut sets = capabilities(None)?;
    sets.effective = sets.permitted & NETWORK_CAPABILITIES;
    Ok(set_capabilities(None, sets)?)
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

    let account = Account::of_daemon();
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
    let prepare = |path: &Path, resolve: fn(&Path) -> io::Result<PathBuf>| {
        let result = resolve(path).and_then(|resolved| {
            let directory = OpenDirectory::open_resolved(path, &resolved)?;
            if let Some(account) = account {
                transfer_directory(&directory, account)?;
            }
            Ok(directory)
        });

        result.map_err(|error| {
            let path = path.display();
            let message = format!("cannot give {path} to the daemon's user: {error}");
            io::Error::new(error.kind(), message)
        })
    };

    let mut opened = vec![prepare(data_dir, trusted_path::resolve)?];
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
        opened.push(prepare(runtime_dir, trusted_path::resolve_new)?);
    }

    Ok(opened)
}

/// Transfers a directory and its files to `account`. Commands such as `hamesh init` create them as
/// root.
fn transfer_directory(directory: &OpenDirectory, account: Account) -> io::Result<()> {
    let directory = &directory.descriptor;
    let (user, group) = account.ids();

    for entry in Dir::read_from(directory)? {
        let entry = entry?;
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let Ok(file) = openat(directory, entry.file_name(), flags, Mode::empty()) else {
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

    Ok(())
}

/// Switches to `account`, and keeps only those `permitted` capabilities that `role` needs.
fn drop_privileges(
    role: Role,
    permitted: CapabilitySet,
    account: Option<Account>,
) -> io::Result<()> {
    let mut kept = match role {
        Role::Director => NETWORK_CAPABILITIES,
        Role::Witness => CapabilitySet::NET_BIND_SERVICE,
    };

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

/// Formats `error` and its causes, with the configured path for each result of [`reachable_path`].
///
/// The crates that open the files know only that result, and name it in their errors.
pub fn display_with_paths(error: impl Display) -> String {
    let mut message = format!("{error:#}");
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
    use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};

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
        let directory = OpenDirectory::open(&path("data")).unwrap();
        transfer_directory(&directory, Account::of_daemon()).unwrap();
        let owners = ["data", "data/own", "first", "second", ""]
            .map(|name| path(name).metadata().unwrap().uid());
        let daemon = daemon_ids().0.as_raw();
        assert_eq!(owners, [daemon, daemon, 0, 0, 0]);
    }

    #[test]
    #[ignore = "needs root"]
    fn work_in_the_daemons_directory_cannot_follow_its_links_as_root() {
        // The daemon's user may not enter the parent, so the work needs the alias.
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o700)).unwrap();
        let data = dir.path().join("data");
        fs::create_dir(&data).unwrap();
        chown(&data, Some(daemon_ids().0.as_raw()), Some(0)).unwrap();

        let secret = tempfile::NamedTempFile::new_in("/tmp").unwrap();
        fs::set_permissions(&secret, fs::Permissions::from_mode(0o660)).unwrap();
        symlink(&secret, data.join("link")).unwrap();

        let [own, linked] = as_owner_of(&data, |data| {
            ["own", "link"].map(|name| fs::write(data.join(name), "text"))
        })
        .unwrap();
        own.unwrap();
        assert_eq!(linked.unwrap_err().kind(), io::ErrorKind::PermissionDenied);
        assert_eq!(fs::read(&secret).unwrap(), b"", "this thread is still root");
    }
}
