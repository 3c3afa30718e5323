//! The files that the supervisor creates or replaces for the daemon. All functions block.

use hamesh_config::{Config, FileInit};
use hamesh_kernel::files::{PRIVATE_MODE, write_atomically};
use hamesh_model::digest::digest_of;
use hamesh_state::command::Role;
use hamesh_trust::trusted_path;
use nix::unistd::Group;
use rustix::fs::{Access, AtFlags, CWD, OFlags, accessat};
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

/// The group whose members may connect to the admin socket.
const READER_GROUP: &str = "hamesh";
/// The mode of the admin socket if it belongs to [`READER_GROUP`].
const OWNER_AND_GROUP_MODE: u32 = 0o660;
/// The mode of the admin socket otherwise.
const OWNER_ONLY_MODE: u32 = 0o600;
/// The read, write and execute bits of a mode.
const PERMISSION_BITS: u32 = 0o777;
/// The bits of a mode that apply to every user.
const OTHERS_BITS: u32 = 0o007;
/// The name of a copy of `cluster.toml` has this extension, followed by a digest.
const COPY_EXTENSION: &str = "replaced-";
/// The number of copies that are kept. The daemon can request any number.
const MAX_COPIES: usize = 16;

/// Removes a socket when it is dropped.
pub struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        fs::remove_file(&self.0).ok();
    }
}

/// Binds `socket` in place of any existing file, and lets only its owner
/// and [`READER_GROUP`] connect.
pub fn bind_admin_socket(socket: &Path) -> io::Result<(UnixListener, SocketFile)> {
    if let Some(directory) = socket.parent() {
        fs::create_dir_all(directory)?;
    }
    trusted_path::resolve_new(socket)?;

    // An existing socket is stale: a running daemon would have kept this node from binding the mesh
    // port.
    fs::remove_file(socket).ok();
    let listener = UnixListener::bind(socket)?;
    let file = SocketFile(socket.to_owned());

    // A socket's owner and mode can be changed only by its path, so it must stay in its place.
    trusted_path::resolve_unwritable(socket)?;
    let mode = if assign_to_readers(socket) {
        OWNER_AND_GROUP_MODE
    } else {
        OWNER_ONLY_MODE
    };
    fs::set_permissions(socket, Permissions::from_mode(mode))?;

    Ok((listener, file))
}

/// Gives `socket` to [`READER_GROUP`]. Returns false if the group does not exist, or if this
/// process may not change the group of a file.
fn assign_to_readers(socket: &Path) -> bool {
    let Ok(Some(group)) = Group::from_name(READER_GROUP) else {
        return false;
    };

    if let Err(error) = chown(socket, None, Some(group.gid.as_raw())) {
        tracing::info!(group = READER_GROUP, %error, "no group access to the admin socket");
        return false;
    }

    true
}

/// Returns the path of a director's `cluster.toml`, or an error if the file may not be replaced.
///
/// Symbolic links are resolved, so that replacing the file leaves a link in place. A file
/// without write permission is refused even for root, which lets an operator opt out of
/// the replicated configuration.
pub fn find_writable_cluster_file(config: &Config) -> io::Result<PathBuf> {
    if config.node.role != Role::Director {
        return Err(ErrorKind::NotFound.into());
    }

    let file = config.cluster_file.as_ref().ok_or(ErrorKind::NotFound)?;
    let target = trusted_path::resolve_unwritable(&file.path)?;

    let directory = target.parent().unwrap_or(&target);
    accessat(CWD, directory, Access::WRITE_OK, AtFlags::EACCESS)?;
    if target.metadata()?.permissions().readonly() {
        return Err(io::Error::other("the file is read-only"));
    }

    Ok(target)
}

/// Atomically replaces `cluster.toml` with `text`, and preserves its owner.
///
/// With `keeps_copy`, the previous contents are first saved beside it.
pub fn replace_cluster_file(config: &Config, text: &str, keeps_copy: bool) -> io::Result<()> {
    let target = find_writable_cluster_file(config)?;
    let metadata = target.metadata()?;
    let mode = restrict_mode(metadata.mode());

    if keeps_copy {
        let previous = fs::read(&target)?;
        let digest = digest_of(&hamesh_model::text::decode(&previous));
        let copy = target.with_added_extension(format!("{COPY_EXTENSION}{}", digest.abbreviated()));
        remove_old_copies(&target)?;
        write_atomically(&copy, &previous, PRIVATE_MODE)?;
        tracing::warn!(copy = %copy.display(), "replacing a locally edited cluster.toml");
    }

    write_atomically(&target, text.as_bytes(), mode)?;
    // The file is complete even if its owner cannot be restored.
    chown(&target, Some(metadata.uid()), Some(metadata.gid())).ok();
    Ok(())
}

/// Returns the mode for the replacement of a `cluster.toml`, which can hold passwords.
///
/// A mode that already excludes other users is the operator's choice, and may admit a group.
fn restrict_mode(previous: u32) -> u32 {
    if previous & OTHERS_BITS == 0 {
        previous & PERMISSION_BITS
    } else {
        PRIVATE_MODE
    }
}

/// Removes the oldest copies of `cluster_file`, so that there is room for one more.
fn remove_old_copies(cluster_file: &Path) -> io::Result<()> {
    let prefix = cluster_file.with_added_extension(COPY_EXTENSION);
    let prefix = prefix.to_string_lossy();

    let mut copies = Vec::new();
    for entry in fs::read_dir(cluster_file.with_file_name(""))? {
        let path = entry?.path();
        if path.to_string_lossy().starts_with(&*prefix) {
            copies.push((path.symlink_metadata()?.modified()?, path));
        }
    }

    copies.sort();
    for (_, path) in copies.iter().rev().skip(MAX_COPIES - 1) {
        fs::remove_file(path)?;
    }
    Ok(())
}

/// Opens a file that the configuration names, so that the daemon can read it.
pub fn open_for_daemon(path: &Path) -> io::Result<File> {
    trusted_path::open_regular(&trusted_path::resolve(path)?, OFlags::RDONLY)
}

/// Writes the initial values of the tracked files that `config` has and `previous` lacks.
pub fn initialize_tracked_files(config: &Config, previous: Option<&Config>) {
    for (path, init) in &config.statics.files {
        let previous_init = previous.and_then(|previous| previous.statics.files.get(path));
        if previous_init != Some(init) {
            initialize_file(path, *init);
        }
    }
}

/// Writes the initial value to `path`. An existing file is kept, unless `init.overwrite` is set.
fn initialize_file(path: &Path, init: FileInit) {
    let write = || {
        let mut flags = OFlags::WRONLY | OFlags::CREATE;
        flags.set(OFlags::EXCL, !init.overwrite);

        let mut file = trusted_path::open_regular(&trusted_path::resolve_new(path)?, flags)?;
        file.set_len(0)?;
        writeln!(file, "{}", init.initial_value)
    };

    if let Err(error) = write()
        && error.kind() != ErrorKind::AlreadyExists
    {
        tracing::error!(path = %path.display(), %error, "cannot initialize a tracked file");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tracked_file_is_overwritten_only_on_request_and_never_through_a_link() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        fs::write(path("kept"), "9\n").unwrap();
        fs::write(path("replaced"), "-77777\n").unwrap();
        std::os::unix::fs::symlink(path("kept"), path("link")).unwrap();
        for (name, initial_value, overwrite) in [
            ("new", 0, false),
            ("kept", 5, false),
            ("replaced", -5, true),
            ("link", 1, true),
        ] {
            initialize_file(
                &path(name),
                FileInit {
                    initial_value,
                    overwrite,
                },
            );
        }
        let contents =
            ["new", "kept", "replaced"].map(|name| fs::read_to_string(path(name)).unwrap());
        assert_eq!(contents, ["0\n", "9\n", "-5\n"]);
    }

    #[test]
    fn only_excess_copies_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("cluster.toml");
        fs::write(&file, "").unwrap();
        for number in 0..2 * MAX_COPIES {
            fs::write(file.with_added_extension(format!("replaced-{number}")), "").unwrap();
        }

        remove_old_copies(&file).unwrap();
        assert!(file.exists());
        assert_eq!(fs::read_dir(&directory).unwrap().count(), MAX_COPIES);
    }

    #[test]
    fn admin_socket_gets_its_directory_and_is_removed_again() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("run/hamesh.sock");
        let bound = bind_admin_socket(&socket).unwrap();
        assert!(bind_admin_socket(&socket.join("below-a-socket")).is_err());
        drop(bound);
        assert!(!socket.exists());
    }

    #[test]
    fn replaced_cluster_file_is_not_readable_by_other_users() {
        for (previous, expected) in [(0o100_644, 0o600), (0o100_600, 0o600), (0o100_640, 0o640)] {
            assert_eq!(restrict_mode(previous), expected);
        }
    }
}
