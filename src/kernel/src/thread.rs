//! Starts worker threads, and locks the state that they share.

use rustix::time::{ClockId, clock_gettime};
use std::io;
use std::mem::ManuallyDrop;
use std::time::Duration;
use tokio::runtime::{Builder, Handle};

pub use hamesh_state::mutex::lock;

/// Runs `task` on a new thread with its own single-threaded runtime. Both end when the task does.
pub fn spawn<F: Future<Output = ()>>(
    name: &str,
    task: impl FnOnce() -> F + Send + 'static,
) -> io::Result<Handle> {
    let runtime = Builder::new_current_thread()
        .enable_all()
        .thread_name(name)
        .build()?;
    // Leak the runtime if the spawn fails. Dropping it would panic in an asynchronous caller.
    let runtime = ManuallyDrop::new(runtime);
    let handle = runtime.handle().clone();

    let run = move || ManuallyDrop::into_inner(runtime).block_on(task());
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(run)?;
    Ok(handle)
}

/// Returns the CPU time that the calling thread has used.
pub fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime)
        .try_into()
        .unwrap_or_default()
}
