//! File operations that stay safe across crashes and beside other users.
//!
//! A directory can hold a few *spare files* of one block each. On a full file system,
//! [`write_atomically`] overwrites a spare and swaps it into place, which needs no new block.

use rustix::fs::{CWD, RenameFlags, renameat_with};
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The number of spare files per directory. Creating a file on a full file system uses up one.
/// Replacing a file uses up none, because the old file becomes the spare.
const SPARE_FILES: usize = 4;
/// The contents of a spare file: one block. They are not zeros, which a copy of the directory could
/// store as a hole.
const SPARE_CONTENTS: [u8; 4096] = [b'\n'; 4096];
/// The size of the largest file that [`read_limited`] reads.
const MAX_READ_BYTES: u64 = 64 << 20;
/// The mode of a copy whose source other users cannot reach.
pub const PRIVATE_MODE: u32 = 0o600;
/// The most permissions that a copy gets.
pub const PUBLIC_MODE: u32 = 0o644;

/// Replaces a file atomically and durably. The new file has the permission bits `mode`. The error
/// names the file.
///
/// After [`create_spare_files`] in the same directory, up to 4 KiB can be written even if the file
/// system is full.
pub fn write_atomically(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let Err(error) = replace_file(path, mode, |mut file| file.write_all(bytes)) else {
        return Ok(());
    };

    if matches!(
        error.kind(),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded
    ) {
        for spare in spare_files(&directory_of(path)) {
            if write_spare_file(&spare, path, bytes, mode).is_ok() {
                return Ok(());
            }
        }
    }

    let message = format!("cannot write {}: {error}", path.display());
    Err(io::Error::new(error.kind(), message))
}

/// Replaces a file atomically and durably with the output of `write`. Returns the new file, which
/// has the permission bits `mode` and is still open for writing.
///
/// Unlike [`write_atomically`], this uses no spare file, and the error does not name the file.
pub fn replace_file(
    path: &Path,
    mode: u32,
    write: impl FnOnce(&File) -> io::Result<()>,
) -> io::Result<File> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let temporary = path.with_file_name(format!(".{name}.hamesh-tmp"));
    // A temporary file left by a crash would keep its old permissions.
    if let Err(error) = fs::remove_file(&temporary)
        && error.kind() != ErrorKind::NotFound
    {
        return Err(error);
    }

    let file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(&temporary)?;
    // The umask may have removed permissions.
    let replaced = file
        .set_permissions(Permissions::from_mode(mode))
        .and_then(|()| write(&file))
        .and_then(|()| file.sync_all())
        .and_then(|()| fs::rename(&temporary, path));
    if let Err(error) = replaced {
        // If the disk is full, other files need the space.
        fs::remove_file(&temporary).ok();
        return Err(error);
    }

    sync_directory_of(path)?;
    Ok(file)
}

/// Overwrites the block of `spare`, and puts that file in the place of `path`. The previous file
/// becomes the spare.
fn write_spare_file(spare: &Path, path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let file = open_own_file(spare)?;
    file.write_all_at(bytes, 0)?;
    file.set_len(bytes.len() as u64)?;
    file.set_permissions(Permissions::from_mode(mode))?;
    file.sync_all()?;

    if path.exists() {
        renameat_with(CWD, spare, CWD, path, RenameFlags::EXCHANGE)?;
    } else {
        fs::rename(spare, path)?;
    }
    sync_directory_of(path)?;

    // Overwrite the previous contents, which may be a private key.
    open_own_file(spare)
        .and_then(|previous| previous.write_all_at(&SPARE_CONTENTS, 0))
        .ok();
    Ok(())
}

/// Opens `path` for writing, if it is a regular file of this user with no other link. Root must not
/// write through a link that the owner of the directory has left.
fn open_own_file(path: &Path) -> io::Result<File> {
    let file = File::options()
        .write(true)
        .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
        .open(path)?;

    let metadata = file.metadata()?;
    if !metadata.is_file()
        || metadata.nlink() != 1
        || metadata.uid() != rustix::process::geteuid().as_raw()
    {
        return Err(ErrorKind::PermissionDenied.into());
    }

    Ok(file)
}

/// Reserves space in `directory` for [`write_atomically`].
pub fn create_spare_files(directory: &Path) -> io::Result<()> {
    for spare in spare_files(directory) {
        if !spare.metadata().is_ok_and(|metadata| metadata.len() > 0) {
            let mut file = OpenOptions::new()
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600)
                .open(spare)?;
            file.write_all(&SPARE_CONTENTS)?;
        }
    }
    Ok(())
}

fn spare_files(directory: &Path) -> impl Iterator<Item = PathBuf> {
    (0..SPARE_FILES).map(move |number| directory.join(format!(".spare-{number}")))
}

/// Flushes the directory of `path`, so that a rename to `path` survives a power loss.
fn sync_directory_of(path: &Path) -> io::Result<()> {
    File::open(directory_of(path))?.sync_all()
}

/// The directory that contains `path`. For a bare file name this is `.`, because the empty path
/// cannot be opened.
fn directory_of(path: &Path) -> PathBuf {
    Path::new(".").join(path.parent().unwrap_or(path))
}

/// Creates `directory` with mode 0700 unless it exists. Missing parents get the default mode.
pub fn create_private_directory(directory: &Path) -> io::Result<()> {
    if let Some(parent) = directory.parent() {
        fs::create_dir_all(parent)?;
    }

    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)
}

/// Removes all permissions of other users from `directory` and from the regular files in it.
pub fn make_private(directory: &Path) -> io::Result<()> {
    let restrict = |path: &Path| {
        let mode = path.metadata()?.mode();
        if mode & 0o077 == 0 {
            Ok(())
        } else {
            fs::set_permissions(path, Permissions::from_mode(mode & 0o700))
        }
    };

    restrict(directory)?;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            restrict(&entry.path())?;
        }
    }

    Ok(())
}

/// Opens a file for reading. Fails with `InvalidInput` unless it is a regular file.
pub fn open_regular(path: &Path) -> io::Result<File> {
    if !path.metadata()?.is_file() {
        return Err(io::Error::new(
            ErrorKind::InvalidInput,
            "not a regular file",
        ));
    }

    // The flags protect against a FIFO or terminal that replaces the file after the check.
    File::options()
        .read(true)
        .custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY)
        .open(path)
}

/// Reads and decodes a regular text file of at most 64 MiB. A file that the daemon can write could
/// otherwise block or exhaust a command of root.
pub fn read_limited(path: &Path) -> io::Result<String> {
    let too_large = || {
        let message = format!("it exceeds the limit of {} MiB", MAX_READ_BYTES >> 20);
        io::Error::new(ErrorKind::FileTooLarge, message)
    };

    let file = open_regular(path)?;
    if file.metadata()?.len() > MAX_READ_BYTES {
        return Err(too_large());
    }

    let mut bytes = Vec::new();
    let mut file = file.take(MAX_READ_BYTES + 1);
    file.read_to_end(&mut bytes)?;
    if file.limit() == 0 {
        return Err(too_large());
    }
    Ok(hamesh_model::text::decode(&bytes))
}

/// Returns the mode for a copy of the file `source`, which no more users can read than the source.
///
/// Only the owner may ever write the copy. It is private if a directory hides the source, or if the
/// source cannot be examined.
pub fn mode_of_copy(source: &Path) -> u32 {
    let examine = || -> io::Result<u32> {
        let source = source.canonicalize()?;
        let mut mode = source.metadata()?.mode() & PUBLIC_MODE;
        for directory in source.ancestors().skip(1) {
            if directory.metadata()?.mode() & libc::S_IXOTH == 0 {
                mode &= PRIVATE_MODE;
            }
        }
        Ok(mode)
    };

    examine().unwrap_or(PRIVATE_MODE)
}

/// Returns the random ID that the kernel has chosen for this boot.
pub fn boot_id() -> io::Result<String> {
    const PATH: &str = "/proc/sys/kernel/random/boot_id";
    let text = fs::read_to_string(PATH)
        .map_err(|error| io::Error::new(error.kind(), format!("{PATH}: {error}")))?;
    Ok(text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn atomic_write_keeps_files_with_similar_names() {
        let dir = tempfile::tempdir().unwrap();
        let names = [
            "cluster.new",
            "cluster.toml",
            "cluster.toml.new",
            "cluster.toml.tmp",
        ];
        for name in names {
            fs::write(dir.path().join(name), "old").unwrap();
        }
        write_atomically(&dir.path().join("cluster.toml"), b"new", 0o600).unwrap();
        assert_eq!(
            names.map(|name| fs::read_to_string(dir.path().join(name)).unwrap()),
            ["old", "new", "old", "old"]
        );
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), names.len());
    }

    #[test]
    fn endless_and_huge_files_are_not_read() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(MAX_READ_BYTES + 1).unwrap();

        let kind = |path| read_limited(path).unwrap_err().kind();
        assert_eq!(kind(file.path()), ErrorKind::FileTooLarge);
        assert_eq!(kind(Path::new("/dev/zero")), ErrorKind::InvalidInput);
    }

    #[test]
    fn copy_is_no_more_readable_than_its_source() {
        let dir = tempfile::tempdir_in("/tmp").unwrap();
        let source = dir.path().join("source");
        for (directory_mode, file_mode, expected) in [
            (0o755, 0o644, 0o644),
            (0o755, 0o400, 0o400),
            (0o755, 0o777, 0o644),
            (0o750, 0o644, 0o600),
        ] {
            write_atomically(&source, b"", file_mode).unwrap();
            fs::set_permissions(&dir, Permissions::from_mode(directory_mode)).unwrap();
            assert_eq!(mode_of_copy(&source), expected, "{file_mode:o}");
        }
        assert_eq!(mode_of_copy(&dir.path().join("missing")), PRIVATE_MODE);
    }

    #[test]
    fn replaced_file_becomes_the_spare_and_is_erased() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.key");
        fs::write(&path, "the first key").unwrap();
        create_spare_files(dir.path()).unwrap();
        let spare = spare_files(dir.path()).next().unwrap();
        for text in ["second", "third"] {
            write_spare_file(&spare, &path, text.as_bytes(), 0o600).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
            assert_eq!(fs::read(&spare).unwrap(), SPARE_CONTENTS);
        }
    }

    #[test]
    fn link_is_not_used_as_a_spare() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        fs::write(path("victim"), "kept").unwrap();
        std::os::unix::fs::symlink(path("victim"), path("symbolic")).unwrap();
        assert!(write_spare_file(&path("symbolic"), &path("new"), b"text", 0o600).is_err());
        fs::hard_link(path("victim"), path("hard")).unwrap();
        assert!(write_spare_file(&path("hard"), &path("new"), b"text", 0o600).is_err());
        assert_eq!(fs::read_to_string(path("victim")).unwrap(), "kept");
    }
}
