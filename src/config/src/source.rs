//! Access to configuration files, on disk or in memory.
//!
//! The parsers learn about files and the host only through [`FileSource`]. [`Disk`] implements it
//! for the real host, and [`MemoryFiles`] without any I/O.

use super::interfaces::{self, InterfaceAddress};
use hamesh_model::text;
use hamesh_trust::program::{Program, ProgramError};
use hamesh_trust::trusted_path::{is_on_read_only_mount, open, resolve, resolve_unwritable};
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

/// The size of the largest file that is read from disk, 64 MiB.
const MAX_FILE_BYTES: u64 = 64 << 20;
/// The execute permissions of owner, group and others.
const EXECUTE_BITS: u32 = 0o111;
/// The permission bits that let the group and other users read a file.
const FOREIGN_READ_BITS: u32 = 0o044;

/// Provides the parsers with files, and with the host properties that a configuration can use.
pub trait FileSource {
    /// Reads a whole file.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;

    /// Reads a whole file, and [decodes](text::decode) it.
    fn read_to_string(&self, path: &Path) -> io::Result<String> {
        Ok(text::decode(&self.read(path)?))
    }

    /// Reads the first `limit` bytes of a file.
    fn read_start(&self, path: &Path, limit: usize) -> io::Result<Vec<u8>> {
        Ok(self.read(path)?.into_iter().take(limit).collect())
    }

    /// Returns the type of a file, or `None` if it does not exist. Follows symbolic links.
    fn kind(&self, path: &Path) -> Option<FileKind>;

    /// Whether the file at `path` exposes a secret, because its group or all users may read it.
    ///
    /// A file on a read-only mount is exempt. Container runtimes present secrets that way, with a
    /// mode that the container cannot change.
    fn is_exposed(&self, _path: &Path) -> bool {
        false
    }

    /// Lists the names in a directory, in any order. An unreadable directory counts as empty.
    fn list(&self, directory: &Path) -> Vec<OsString>;

    /// Returns a path that is equal for all spellings of the same file.
    fn canonical(&self, path: &Path) -> PathBuf;

    /// Returns the host name up to its first dot, which selects `@id` lines by default.
    fn short_host_name(&self) -> String {
        String::new()
    }

    /// Returns the value of `${_ENV NAME}`.
    fn env_var(&self, _name: &str) -> Option<String> {
        None
    }

    /// Returns true if the host has this user account.
    fn user_exists(&self, _name: &str) -> bool {
        false
    }

    /// Returns the path of a program, if `user` can run it. `user` is `USER[:GROUP]` and defaults
    /// to the current user.
    ///
    /// With `protect_root`, fails if root would run a program that another user could replace.
    fn find_program(
        &self,
        name: &str,
        _user: Option<&str>,
        _protect_root: bool,
    ) -> Result<PathBuf, ProgramError> {
        Ok(name.into())
    }

    /// Lists the host's addresses, which resolve `interface = "auto"`.
    fn interface_addresses(&self) -> Vec<InterfaceAddress> {
        Vec::new()
    }
}

/// The file types that keepalived's `include` distinguishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileKind {
    /// A regular file without execute permission.
    File,
    /// A regular file with execute permission.
    Executable,
    /// A directory.
    Directory,
    /// A device, FIFO or socket.
    Other,
}

/// The local host and its file system.
///
/// Files larger than 64 MiB are rejected. Root is also refused a file that the daemon can change.
#[derive(Clone, Copy, Debug)]
pub struct Disk;

impl FileSource for Disk {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = open(&resolve_unwritable(path)?, OFlags::RDONLY)?;
        if file.metadata()?.len() > MAX_FILE_BYTES {
            return Err(too_large());
        }

        read_limited(file)
    }

    fn read_start(&self, path: &Path, limit: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        open(&resolve(path)?, OFlags::RDONLY)?
            .take(limit as u64)
            .read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn kind(&self, path: &Path) -> Option<FileKind> {
        let metadata = path.metadata().ok()?;
        let kind = if metadata.is_dir() {
            FileKind::Directory
        } else if !metadata.is_file() {
            FileKind::Other
        } else if metadata.permissions().mode() & EXECUTE_BITS != 0 {
            FileKind::Executable
        } else {
            FileKind::File
        };

        Some(kind)
    }

    fn is_exposed(&self, path: &Path) -> bool {
        let Ok(metadata) = path.metadata() else {
            return false;
        };

        metadata.is_file()
            && metadata.permissions().mode() & FOREIGN_READ_BITS != 0
            && !is_on_read_only_mount(path)
    }

    fn list(&self, directory: &Path) -> Vec<OsString> {
        let Ok(entries) = fs::read_dir(directory) else {
            return Vec::new();
        };

        entries.flatten().map(|entry| entry.file_name()).collect()
    }

    fn canonical(&self, path: &Path) -> PathBuf {
        path.canonicalize().unwrap_or_else(|_| path.to_owned())
    }

    fn short_host_name(&self) -> String {
        let uname = rustix::system::uname();
        let host_name = uname.nodename().to_string_lossy();
        host_name.split('.').next().unwrap_or_default().to_owned()
    }

    fn env_var(&self, name: &str) -> Option<String> {
        std::env::var(name).ok()
    }

    fn interface_addresses(&self) -> Vec<InterfaceAddress> {
        interfaces::list_addresses()
    }

    fn user_exists(&self, name: &str) -> bool {
        matches!(nix::unistd::User::from_name(name), Ok(Some(_)))
    }

    fn find_program(
        &self,
        name: &str,
        user: Option<&str>,
        protect_root: bool,
    ) -> Result<PathBuf, ProgramError> {
        let program = Program::resolve(name, user, protect_root)?;
        program.check_executable().map(|()| program.name)
    }
}

/// Reads standard input like a file, and [decodes](text::decode) it.
pub fn read_standard_input() -> io::Result<String> {
    Ok(text::decode(&read_limited(io::stdin())?))
}

fn read_limited(source: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let length = source.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    if length as u64 > MAX_FILE_BYTES {
        return Err(too_large());
    }

    Ok(bytes)
}

fn too_large() -> io::Error {
    let message = format!("it exceeds the limit of {} MiB", MAX_FILE_BYTES >> 20);
    io::Error::new(ErrorKind::FileTooLarge, message)
}

/// An in-memory set of files, collected from `(path, contents)` pairs.
///
/// A directory exists if the path of any file lies below it.
#[derive(Clone, Default)]
pub struct MemoryFiles(BTreeMap<PathBuf, Vec<u8>>);

impl<P: AsRef<Path>, C: Into<Vec<u8>>> FromIterator<(P, C)> for MemoryFiles {
    fn from_iter<I: IntoIterator<Item = (P, C)>>(files: I) -> Self {
        let entries = files
            .into_iter()
            .map(|(path, contents)| (normalise(path.as_ref()), contents.into()));
        Self(entries.collect())
    }
}

impl FileSource for MemoryFiles {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.0
            .get(&normalise(path))
            .cloned()
            .ok_or_else(|| ErrorKind::NotFound.into())
    }

    fn kind(&self, path: &Path) -> Option<FileKind> {
        if self.0.contains_key(&normalise(path)) {
            return Some(FileKind::File);
        }

        (!self.list(path).is_empty()).then_some(FileKind::Directory)
    }

    fn list(&self, directory: &Path) -> Vec<OsString> {
        let directory = normalise(directory);
        let names: BTreeSet<_> = self
            .0
            .keys()
            .filter_map(|path| path.strip_prefix(&directory).ok()?.iter().next())
            .collect();
        names.into_iter().map(OsString::from).collect()
    }

    fn canonical(&self, path: &Path) -> PathBuf {
        normalise(path)
    }
}

/// Removes `.` and `..` without accessing the file system.
fn normalise(path: &Path) -> PathBuf {
    let mut normalised = PathBuf::new();
    for component in path.components() {
        if component == Component::CurDir {
            continue;
        }

        if component == Component::ParentDir && normalised.file_name().is_some() {
            normalised.pop();
        } else {
            normalised.push(component);
        }
    }

    normalised
}

/// A configuration file that has been read.
#[derive(Debug, PartialEq, Eq)]
pub struct SourceFile {
    /// The path, as the operator wrote it.
    pub path: PathBuf,
    /// The contents.
    pub text: String,
}

impl SourceFile {
    /// See [`text::decode`].
    pub fn decode(path: &Path, bytes: &[u8]) -> Self {
        Self {
            path: path.to_owned(),
            text: text::decode(bytes),
        }
    }

    /// Resolves `path` relative to this file's directory.
    pub(super) fn resolve(&self, path: &str) -> PathBuf {
        self.path.parent().unwrap_or(Path::new("")).join(path)
    }
}

/// Decodes the contents of the `file` of a mail password. Fails if they exceed the limit or are not text.
pub fn read_mail_password(file: impl Read) -> io::Result<String> {
    const MAX_PASSWORD_BYTES: u64 = 65_536;

    let mut bytes = Vec::new();
    file.take(MAX_PASSWORD_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_PASSWORD_BYTES {
        return Err(io::Error::other(format!(
            "it exceeds the limit of {MAX_PASSWORD_BYTES} bytes"
        )));
    }

    text::decode_secret(&bytes).map_err(io::Error::other)
}
