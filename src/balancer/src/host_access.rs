//! The operations of local checks that can need more privileges than the caller has.

use hamesh_kernel::files;
use hamesh_kernel::process::{self, Completion, FoundProcess, Job};
use std::fs::File;
use std::io;
use std::path::Path;

/// Gives script, file and process checks their access to this host.
///
/// The daemon runs without root, and implements this with requests to its supervisor.
pub trait HostAccess: Copy + Send + Sync + 'static {
    /// Runs a script until it exits or exceeds its time limit. Dropping the future kills it.
    fn run_script(self, job: Job) -> impl Future<Output = Completion> + Send;

    /// Opens a regular file for reading. May block.
    fn open_file(self, path: &Path) -> io::Result<File>;

    /// As [`process::find_processes`]. May block.
    fn find_processes(self, name: &str, among: Option<&[u32]>) -> io::Result<Vec<FoundProcess>>;
}

/// Accesses the host with the privileges of this process.
#[derive(Clone, Copy, Debug)]
pub struct DirectAccess;

impl HostAccess for DirectAccess {
    async fn run_script(self, job: Job) -> Completion {
        process::run(&job).await
    }

    fn open_file(self, path: &Path) -> io::Result<File> {
        files::open_regular(path)
    }

    fn find_processes(self, name: &str, among: Option<&[u32]>) -> io::Result<Vec<FoundProcess>> {
        process::find_processes(name, among)
    }
}
