//! Locates, writes and removes the files into which keepalived dumps its state.
//!
//! They are usually in `/tmp`, where any user can plant a link.

use super::files::{self, NODE_FILE};
use anyhow::{Context, Result};
use hamesh_config::{Disk, DumpOptions, parse_umask};
use hamesh_node::host::keepalived::Keepalived;
use hamesh_trust::trusted_path;
use rustix::fs::{AtFlags, Mode, OFlags, fchmod, openat, renameat, unlinkat};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

const DEFAULT_DIRECTORY: &str = "/tmp";
/// keepalived's default, with which only root can read a dump.
const DEFAULT_UMASK: u32 = 0o177;
/// The mode of a dump before the umask applies.
const FULL_MODE: u32 = 0o666;
/// The insertions in the names of the data files of keepalived's other processes.
const OTHER_PROCESSES: [&str; 3] = ["_parent", "_check", "_bfd"];

/// One of keepalived's three dumps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dump {
    Data,
    Statistics,
    Json,
}

impl Dump {
    pub const ALL: [Self; 3] = [Self::Data, Self::Statistics, Self::Json];

    fn default_name(self) -> &'static str {
        match self {
            Self::Data => "keepalived.data",
            Self::Statistics => "keepalived.stats",
            Self::Json => "keepalived.json",
        }
    }
}

/// The dump files of one keepalived, or of the process that stands in for it.
pub struct DumpFiles {
    pub options: DumpOptions,
    /// The directory of the files without a configured one.
    directory: PathBuf,
}

impl DumpFiles {
    /// Reads the configuration file of `keepalived`, and the `TMPDIR` of its process.
    pub fn of(keepalived: &Keepalived) -> Self {
        let config_id = keepalived.config_id.as_deref();
        let mut options = DumpOptions::read(Disk, &keepalived.config_file, config_id);
        if let Some(umask) = keepalived.umask.as_deref().and_then(parse_umask) {
            options.umask = Some(umask);
        }

        let directory = keepalived.pid.and_then(find_tmpdir);
        Self {
            options,
            directory: directory.unwrap_or_else(|| DEFAULT_DIRECTORY.into()),
        }
    }

    /// Like [`Self::of`], for the process `pid` of `keepalived.service` on a migrated host.
    pub fn of_stand_in(pid: Option<u32>) -> Self {
        let mut keepalived = Keepalived {
            pid,
            ..Keepalived::of_unit()
        };
        if let Ok(Some(source)) = files::configured_keepalived(NODE_FILE.as_ref()) {
            keepalived.config_file = source.path;
            keepalived.config_id = source.id;
        }

        Self::of(&keepalived)
    }

    /// Returns the files of `dump`.
    ///
    /// keepalived 2.4.3 documents that all three can be moved, but does so only for the data. A
    /// site may rely on either path.
    pub fn paths(&self, dump: Dump) -> Vec<PathBuf> {
        let mut paths = vec![self.configured_path(dump, "")];

        let default = self.directory.join(dump.default_name());
        if dump != Dump::Data && !paths.contains(&default) {
            paths.push(default);
        }
        paths
    }

    /// Applies the keywords to the default path of `dump`. `process` is inserted into the name.
    fn configured_path(&self, dump: Dump, process: &str) -> PathBuf {
        let configured = match dump {
            Dump::Data => &self.options.state_file,
            Dump::Statistics => &self.options.stats_file,
            Dump::Json => &self.options.json_file,
        };
        let configured = configured.as_deref().unwrap_or_default();

        let name = match configured.rsplit('/').next() {
            Some("") | None => dump.default_name(),
            Some(name) => name,
        };
        let directory = match configured.rfind('/') {
            Some(end) if configured.starts_with('/') => Path::new(&configured[..=end]),
            Some(_) | None => &self.directory,
        };

        let (stem, extension) = name.split_at(name.rfind('.').unwrap_or(name.len()));
        directory.join(match &self.options.name_suffix {
            Some(suffix) => format!("{stem}{process}.{suffix}{extension}"),
            None => format!("{stem}{process}{extension}"),
        })
    }

    /// Replaces the files of `dump` atomically.
    pub fn write(&self, dump: Dump, contents: &str) -> Result<()> {
        let mode = FULL_MODE & !self.options.umask.unwrap_or(DEFAULT_UMASK);
        for path in self.paths(dump) {
            replace_file(&path, contents, Mode::from_raw_mode(mode))
                .with_context(|| format!("cannot write {}", path.display()))?;
        }
        Ok(())
    }

    /// Removes the files of `dump`, if they exist.
    pub fn remove(&self, dump: Dump) -> Result<()> {
        self.paths(dump)
            .iter()
            .try_for_each(|path| remove_file(path))
    }

    /// Removes all dumps, and the data files that only keepalived's other processes write.
    pub fn remove_all(&self) -> Result<()> {
        let own = Dump::ALL.into_iter().flat_map(|dump| self.paths(dump));
        let others = OTHER_PROCESSES.map(|process| self.configured_path(Dump::Data, process));

        // A file that cannot be removed must not keep the others in place.
        let results: Vec<_> = own.chain(others).map(|path| remove_file(&path)).collect();
        results.into_iter().collect()
    }
}

/// Returns the `TMPDIR` of the process `pid`, if keepalived would use it.
fn find_tmpdir(pid: u32) -> Option<PathBuf> {
    let environment = fs::read(format!("/proc/{pid}/environ")).ok()?;
    let mut variables = environment.split(|byte| *byte == 0);
    let value = variables.find_map(|variable| variable.strip_prefix(b"TMPDIR="))?;

    let directory = PathBuf::from(OsStr::from_bytes(value));
    (directory.is_absolute() && directory.is_dir()).then_some(directory)
}

/// Renames a new file to `path`, which replaces a link instead of following it.
///
/// The temporary name is random, so that no user can block it. A dump need not survive a power
/// loss, so it is not flushed.
fn replace_file(path: &Path, contents: &str, mode: Mode) -> io::Result<()> {
    let path = trusted_path::resolve_new(path)?;
    let (directory, name) = trusted_path::open_parent(&path)?;

    let temporary = format!(".hamesh-dump-{:016x}", fastrand::u64(..));
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let mut file = File::from(openat(&directory, &temporary, flags, Mode::RUSR)?);

    let mut finish = || {
        file.write_all(contents.as_bytes())?;
        fchmod(&file, mode)?;
        Ok(renameat(&directory, &temporary, &directory, name)?)
    };
    let result = finish();
    if result.is_err() {
        unlinkat(&directory, &temporary, AtFlags::empty()).ok();
    }
    result
}

fn remove_file(path: &Path) -> Result<()> {
    let remove = || -> io::Result<()> {
        let path = trusted_path::resolve_new(path)?;
        let (directory, name) = trusted_path::open_parent(&path)?;
        Ok(unlinkat(directory, name, AtFlags::empty())?)
    };

    match remove() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result.with_context(|| format!("cannot remove {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{MetadataExt, symlink};

    #[test]
    fn keywords_select_the_paths_of_keepalived() {
        for (file, suffix, data, json) in [
            (None, None, "/t/keepalived.data", "/t/keepalived.json"),
            (
                Some("/run/"),
                None,
                "/run/keepalived.data",
                "/run/keepalived.json",
            ),
            (
                Some("/run/a.txt"),
                Some("n"),
                "/run/a.n.txt",
                "/run/a.n.txt",
            ),
            (Some("x/a"), Some("n"), "/t/a.n", "/t/a.n"),
        ] {
            let files = DumpFiles {
                options: DumpOptions {
                    state_file: file.map(str::to_owned),
                    json_file: file.map(str::to_owned),
                    name_suffix: suffix.map(str::to_owned),
                    ..DumpOptions::default()
                },
                directory: "/t".into(),
            };
            assert_eq!(files.paths(Dump::Data), [Path::new(data)]);

            let mut expected = vec![Path::new(json), Path::new("/t/keepalived.json")];
            expected.dedup();
            assert_eq!(files.paths(Dump::Json), expected);
        }
    }

    #[test]
    fn planted_link_is_replaced_and_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let victim = dir.path().join("victim");
        let dump = dir.path().join("keepalived.data");
        fs::write(&victim, "kept").unwrap();

        for (umask, mode) in [(None, 0o600), (Some(0o022), 0o644)] {
            let files = DumpFiles {
                options: DumpOptions {
                    umask,
                    ..DumpOptions::default()
                },
                directory: dir.path().to_owned(),
            };

            symlink(&victim, &dump).unwrap();
            files.write(Dump::Data, "state").unwrap();
            assert_eq!(fs::read_to_string(&dump).unwrap(), "state");
            assert_eq!(dump.metadata().unwrap().mode() & 0o777, mode);

            files.remove_all().unwrap();
            assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
            assert_eq!(fs::read_to_string(&victim).unwrap(), "kept");
        }
    }
}
