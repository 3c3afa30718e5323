//! Runs asynchronous code from a command, which has no runtime of its own.

use std::io;
use tokio::runtime::Builder;

/// Runs `future` on a new runtime. The tasks that it spawns end with it.
pub fn block_on<T>(future: impl Future<Output = T>) -> io::Result<T> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    Ok(runtime.block_on(future))
}
