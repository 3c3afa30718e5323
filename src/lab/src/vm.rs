//! Runs the current executable in an emulated machine, for tests and benchmarks that need a kernel
//! of their own: to use IPVS, load modules, set the clock or suspend. The script `src/lab/vm`
//! starts QEMU.

use anyhow::{Context, Result, ensure};
use std::process::Command;
use std::{env, fs};

pub(crate) const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/vm");
/// The script puts this word on the guest's kernel command line.
const GUEST_MARKER: &str = "hamesh.vm";

/// The installed programs that a boot needs.
pub const REQUIRED_PROGRAMS: &[&str] = &["qemu-system-x86_64", "busybox", "modprobe"];

/// The configuration of a guest. The default has two CPUs, follows the host's clock and can read
/// the host's files.
#[derive(Clone, Copy, Debug, Default)]
pub struct Vm {
    /// The guest has one CPU, and its clock advances by one nanosecond per instruction, or in real
    /// time while the CPU is idle. A computation then takes the same guest time however slow or
    /// loaded the host is.
    pub virtual_time: bool,
    /// The executable runs in a tmpfs that holds only its libraries and busybox. Needed for
    /// suspending, because the host's files are unreachable after a resume.
    pub root_in_memory: bool,
    /// Added to the kernel command line.
    pub kernel_arguments: &'static str,
    /// The Debian release whose kernel the guest runs. The default is that of `HAMESH_VM_DEBIAN`, or
    /// else this machine's.
    pub debian_release: Option<&'static str>,
}

impl Vm {
    /// Boots the guest, runs the current executable in it as root, and copies its output to
    /// standard output.
    ///
    /// # Errors
    /// `src/lab/vm fetch` has not been run, the guest does not boot, or the executable fails.
    pub fn run_current_exe(&self, arguments: &[&str]) -> Result<()> {
        let status = self
            .command(arguments)?
            .status()
            .with_context(|| format!("starting {SCRIPT}"))?;
        ensure!(
            status.success(),
            "the run in the virtual machine failed; see the output above"
        );
        Ok(())
    }

    /// Prepares the command of [`Vm::run_current_exe`], for a caller that reads the output.
    ///
    /// # Errors
    /// The current executable cannot be located.
    pub fn command(&self, arguments: &[&str]) -> Result<Command> {
        let mut command = Command::new(SCRIPT);
        command
            .envs(self.debian_release.map(|it| ("HAMESH_VM_DEBIAN", it)))
            .args(["boot", "--append", self.kernel_arguments])
            .args(self.virtual_time.then_some("--virtual-time"))
            .args(self.root_in_memory.then_some("--root-in-memory"))
            .arg(env::current_exe()?)
            .args(arguments);
        Ok(command)
    }
}

/// Whether this process runs in a guest that `src/lab/vm` booted.
#[must_use]
pub fn is_guest() -> bool {
    fs::read_to_string("/proc/cmdline")
        .is_ok_and(|line| line.split_whitespace().any(|word| word == GUEST_MARKER))
}
