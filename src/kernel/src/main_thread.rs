//! Runs work that briefly needs a lot of memory, such as parsing a configuration, on the daemon's
//! main thread.
//!
//! Once the process's memory is locked, only that thread's heap can be returned to the kernel; see
//! [`memory::release_unused`]. The rest of the daemon therefore runs on other threads.

use super::memory;
use std::sync::OnceLock;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::Duration;
use std::{io, panic, thread};
use tokio::sync::oneshot;

/// The idle time after which memory is released again. By then the daemon has usually dropped the
/// old data that a job's result has replaced.
const RELEASE_DELAY: Duration = Duration::from_secs(2);

static QUEUE: OnceLock<Sender<Message>> = OnceLock::new();

enum Message {
    Run(Box<dyn FnOnce() + Send>),
    Exit,
}

/// Moves `main` to a new thread named `name`, and performs the jobs of [`run`] until `main`
/// returns.
///
/// Call it once, on the main thread.
pub fn serve<T: Send>(name: &str, main: impl FnOnce() -> T + Send) -> io::Result<T> {
    let (sender, messages) = mpsc::channel();
    let queue = QUEUE.get_or_init(|| sender);
    let run_main = || {
        let result = main();
        queue.send(Message::Exit).ok();
        result
    };

    memory::release_unused();
    thread::scope(|scope| {
        let thread = thread::Builder::new()
            .name(name.to_owned())
            .spawn_scoped(scope, run_main)?;

        while let Some(Message::Run(job)) = next_message(&messages) {
            job();
        }

        Ok(thread
            .join()
            .unwrap_or_else(|payload| panic::resume_unwind(payload)))
    })
}

/// Waits for a message. Releases unused memory once if none arrives within [`RELEASE_DELAY`].
fn next_message(messages: &Receiver<Message>) -> Option<Message> {
    match messages.recv_timeout(RELEASE_DELAY) {
        Err(RecvTimeoutError::Timeout) => {
            memory::release_unused();
            messages.recv().ok()
        }
        result => result.ok(),
    }
}

/// Runs `job` on the main thread, after any earlier jobs, and returns the memory that it has freed
/// to the kernel.
///
/// Fails unless [`serve`] is running.
pub async fn run<T: Send + 'static>(job: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    let (sender, result) = oneshot::channel();
    let job = Box::new(move || {
        let output = job();
        memory::release_unused();
        sender.send(output).ok();
    });

    let stopped = || io::Error::other("the daemon is stopping");
    let queue = QUEUE.get().ok_or_else(stopped)?;
    queue.send(Message::Run(job)).map_err(|_| stopped())?;
    result.await.map_err(|_| stopped())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::runtime::Builder;

    #[test]
    fn jobs_run_on_the_serving_thread_until_main_returns() {
        let runtime = Builder::new_current_thread().build().unwrap();
        let find_thread = || runtime.block_on(run(|| thread::current().id()));
        assert_eq!(
            serve("test", find_thread).unwrap().unwrap(),
            thread::current().id()
        );
        assert!(find_thread().is_err());
    }
}
