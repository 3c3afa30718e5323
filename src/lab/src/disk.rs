//! Disks that are slow, hung, failed, full or reverted to a snapshot. Only a [`LoopDisk`] needs
//! root privileges.

use super::host::{Host, local_output};
use super::wait::TIMEOUT;
use anyhow::{Context, Result, ensure};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

const LOOP_DISK_BYTES: u64 = 48 << 20;

/// The behaviour of fsync(2) and fdatasync(2).
#[derive(Clone, Copy, Debug)]
pub enum Flush {
    /// Unchanged.
    Normal,
    /// Each call takes this much longer, rounded up to 10 ms.
    Delayed(Duration),
    /// Calls block until the behaviour is changed.
    Hung,
    /// Calls fail with EIO.
    Failing,
}

/// Compiles the library for [`set_flush`] into `dir`, and returns the value for `LD_PRELOAD`.
///
/// # Errors
/// There is no C compiler, or `dir` cannot be written.
pub fn build_flush_library(dir: &Path) -> Result<String> {
    let source = dir.join("flush_fault.c");
    let library = source.with_extension("so");
    fs::write(&source, include_str!("flush_fault.c"))
        .with_context(|| source.display().to_string())?;
    run(&["cc", "-shared", "-fPIC", "-o"], &[&library, &source])?;
    Ok(library.display().to_string())
}

/// Changes the flushes of all processes on `host` that have preloaded the library of
/// [`build_flush_library`].
///
/// # Errors
/// The host's directory cannot be written.
pub fn set_flush(host: &Host, flush: Flush) -> Result<()> {
    let run_dir = host.dir().join("run");
    let counter = File::options()
        .create(true)
        .append(true)
        .open(run_dir.join("flush-count"))?;
    // The daemon may run as another user.
    counter.set_permissions(Permissions::from_mode(0o666))?;

    let setting = match flush {
        Flush::Normal => "0".to_owned(),
        Flush::Delayed(delay) => delay.as_millis().to_string(),
        Flush::Hung => i32::MAX.to_string(),
        Flush::Failing => "-1".to_owned(),
    };
    let staged = run_dir.join("flush-fault.new");
    symlink(setting, &staged)?;
    Ok(fs::rename(staged, run_dir.join("flush-fault"))?)
}

/// The number of flushes on `host` that were delayed or failed. Use it to verify that a fault took
/// effect.
#[must_use]
pub fn affected_flushes(host: &Host) -> u64 {
    fs::metadata(host.dir().join("run/flush-count")).map_or(0, |metadata| metadata.len())
}

/// A small tmpfs. Dropping it unmounts it.
#[derive(Debug)]
pub struct SmallDisk {
    mount_point: PathBuf,
}

impl SmallDisk {
    /// Creates `mount_point`, and mounts an empty file system of `size_mib` MiB. Running processes
    /// do not see it.
    ///
    /// # Errors
    /// The mount fails, for example outside the [sandbox](crate::sandbox).
    pub fn mount(mount_point: &Path, size_mib: u32) -> Result<Self> {
        fs::create_dir_all(mount_point).with_context(|| mount_point.display().to_string())?;
        let options = format!("size={size_mib}m,mode=700");
        mount(
            Some("tmpfs"),
            mount_point,
            Some("tmpfs"),
            MsFlags::empty(),
            Some(options.as_str()),
        )
        .with_context(|| format!("mounting a tmpfs on {}", mount_point.display()))?;
        Ok(Self {
            mount_point: mount_point.to_owned(),
        })
    }

    /// Uses up all free space.
    ///
    /// # Errors
    /// A write fails for another reason.
    pub fn fill(&self) -> Result<()> {
        let mut filler = File::options()
            .create(true)
            .append(true)
            .open(self.mount_point.join("filler"))?;
        match io::copy(&mut io::repeat(0), &mut filler) {
            Err(error) if error.kind() != ErrorKind::StorageFull => {
                Err(error).context("filling the disk")
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        if let Err(error) = umount2(&self.mount_point, MntFlags::MNT_DETACH) {
            eprintln!("lab: unmounting {}: {error}", self.mount_point.display());
        }
    }
}

/// An ext4 file system on a loop device. It stays mounted until the [sandbox](crate::sandbox) ends.
///
/// Each method fails if its program is missing or fails: mkfs.ext4, mount, fsfreeze or xfs_io.
#[derive(Debug)]
pub struct LoopDisk {
    image: PathBuf,
    mount_point: PathBuf,
}

#[expect(clippy::missing_errors_doc, reason = "the type describes the errors")]
impl LoopDisk {
    /// Mounts a new file system on `mount_point`, with the present contents of that directory.
    /// Running processes do not see it.
    pub fn mount(mount_point: &Path) -> Result<Self> {
        let disk = Self {
            image: mount_point.with_extension("img"),
            mount_point: mount_point.to_owned(),
        };
        fs::create_dir_all(mount_point).with_context(|| mount_point.display().to_string())?;
        File::create(&disk.image)?.set_len(LOOP_DISK_BYTES)?;

        let paths = [mount_point, &disk.image];
        // A file system as small as this would get smaller blocks than a real one.
        run(&["mkfs.ext4", "-q", "-b", "4096", "-m", "0", "-d"], &paths)?;
        disk.mount_as("rw")?;
        Ok(disk)
    }

    fn mount_as(&self, mode: &str) -> Result<()> {
        let paths = [&*self.image, &self.mount_point];
        run(&["mount", "-o", &format!("loop,{mode}")], &paths).map(drop)
    }

    fn run(&self, command: &[&str]) -> Result<String> {
        run(command, &[&self.mount_point])
    }

    /// Detaches it, so that its directory can be removed. Open files stay usable.
    pub fn unmount(&self) -> Result<()> {
        umount2(&self.mount_point, MntFlags::MNT_DETACH)
            .with_context(|| format!("unmounting {}", self.mount_point.display()))
    }

    /// The directory on which it is mounted.
    #[must_use]
    pub fn mount_point(&self) -> &Path {
        &self.mount_point
    }

    /// The major and minor number of the device, such as `7:0`.
    pub fn device_number(&self) -> Result<String> {
        let output = self.run(&["findmnt", "-n", "-o", "MAJ:MIN"])?;
        Ok(output.trim().to_owned())
    }

    /// Writes all cached data, and returns the number of bytes that the device has received since
    /// it was created. They include the journal.
    pub fn sync_and_count_written_bytes(&self) -> Result<u64> {
        /// See the kernel's `Documentation/block/stat.rst`.
        const WRITTEN_SECTORS: usize = 6;
        const SECTOR_SIZE: u64 = 512;

        self.run(&["sync", "--file-system"])?;
        let counters =
            fs::read_to_string(format!("/sys/dev/block/{}/stat", self.device_number()?))?;
        let sectors = counters.split_whitespace().nth(WRITTEN_SECTORS);
        Ok(sectors.context("a counter is missing")?.parse::<u64>()? * SECTOR_SIZE)
    }

    /// Mounts it again, with the `mode` `rw` or `ro`.
    ///
    /// No daemon that was started after the mount may be running: its mount namespace keeps the
    /// file system in use.
    pub fn remount(&self, mode: &str) -> Result<()> {
        self.run(&["umount"])?;
        self.mount_as(mode)
    }

    /// Uses up all free space.
    pub fn fill(&self) -> Result<()> {
        let mut file = File::options()
            .create(true)
            .append(true)
            .open(self.mount_point.join("filler"))?;
        for chunk in [vec![0; 1 << 20], vec![0; 1 << 16], vec![0; 1 << 10]] {
            while file
                .write_all(&chunk)
                .and_then(|()| file.sync_data())
                .is_ok()
            {}
        }
        Ok(())
    }

    /// Blocks all writes until the guard is dropped.
    pub fn freeze(&self) -> Result<FrozenDisk> {
        self.run(&["fsfreeze", "-f"])?;
        Ok(FrozenDisk(self.mount_point.clone()))
    }

    /// Makes every later write fail.
    pub fn fail(&self) -> Result<()> {
        self.run(&["xfs_io", "-x", "-c", "shutdown -f"]).map(drop)
    }

    /// Like [`Self::fail`], and discards everything that was not flushed.
    pub fn lose_power(&self) -> Result<()> {
        self.run(&["xfs_io", "-x", "-c", "shutdown"]).map(drop)
    }
}

/// Thaws a [`LoopDisk`] when it is dropped.
#[derive(Debug)]
pub struct FrozenDisk(PathBuf);

impl Drop for FrozenDisk {
    fn drop(&mut self) {
        if let Err(error) = run(&["fsfreeze", "-u"], &[&self.0]) {
            eprintln!("lab: thawing {}: {error:#}", self.0.display());
        }
    }
}

/// A copy of a directory, with owners and modes.
#[derive(Debug)]
pub struct Snapshot {
    original: PathBuf,
    copy: PathBuf,
}

impl Snapshot {
    /// Copies `dir` to `DIR.snapshot`. The copy is consistent if nothing writes to `dir` meanwhile.
    ///
    /// # Errors
    /// The copy fails.
    pub fn take(dir: &Path) -> Result<Self> {
        let copy = dir.with_extension("snapshot");
        run(&["cp", "-aT"], &[dir, &copy])?;
        Ok(Self {
            original: dir.to_owned(),
            copy,
        })
    }

    /// Replaces the directory with the copy. No daemon may be using it.
    ///
    /// # Errors
    /// The directory cannot be replaced, for example because it is a mount point.
    pub fn revert(self) -> Result<()> {
        let result = fs::remove_dir_all(&self.original)
            .and_then(|()| fs::rename(&self.copy, &self.original));
        result.with_context(|| format!("reverting {}", self.original.display()))
    }
}

/// Runs a command whose last arguments are paths, and returns its output.
fn run(command: &[&str], paths: &[&Path]) -> Result<String> {
    let options = command[1..].iter().map(Path::new);
    let args: Vec<&Path> = options.chain(paths.iter().copied()).collect();

    let (status, output, errors) = local_output(Path::new(command[0]), &args, TIMEOUT)?;
    ensure!(
        status.success(),
        "{command:?} ended with {status}: {}",
        errors.trim()
    );
    Ok(output)
}
