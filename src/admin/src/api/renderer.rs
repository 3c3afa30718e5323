//! Renders expensive responses within bounds of CPU time and memory, for any number of clients.
//!
//! There is no cache. A page is always rendered after its request has arrived, so it shows the
//! effect of every command that has returned. Equal requests that wait at the same time share one
//! page.

use super::error::ApiError;
use super::privacy::PublicLength;
use axum::Extension;
use axum::body::{Body, Bytes};
use axum::http::StatusCode;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use futures_util::future::BoxFuture;
use futures_util::stream;
use hamesh_kernel::thread;
use serde::Serialize;
use std::collections::VecDeque;
use std::io;
use std::mem;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Under sustained load, a renderer uses one part in this many of a CPU.
const CPU_SHARE_DIVISOR: u32 = 4;
/// How long unused CPU time is saved up, so that an occasional request does not have to wait.
const BURST_PERIOD: Duration = Duration::from_secs(2);
/// The most jobs that queue up during a pause, including those of clients that have disconnected.
/// Further clients wait with their job, which is dropped with their connection.
const MAX_QUEUED_JOBS: usize = 128;
/// Rendering pauses while the pages that clients still receive exceed this size.
const MAX_SENDING_BYTES: usize = 32 << 20;
/// After this time, a page that keeps rendering paused is freed, and its remaining clients are
/// disconnected.
const SEND_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the renderer checks whether the clients have finished receiving their pages.
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How much of a page is copied for a client at a time.
const CHUNK_BYTES: usize = 64 << 10;

type Rendered = Result<Vec<u8>, ApiError>;

/// A request for one page.
struct Job {
    /// Jobs with equal keys produce equal pages, and can share one.
    key: String,
    content_type: &'static str,
    render: BoxFuture<'static, Rendered>,
    reply: oneshot::Sender<Result<Page, ApiError>>,
}

/// A client's reference to a page. The renderer owns the bytes, so a stalled client cannot keep
/// them in memory.
#[derive(Clone)]
struct Page {
    bytes: Weak<Vec<u8>>,
    length: usize,
    public_length: PublicLength,
}

impl Page {
    /// Streams the page in chunks. The stream fails if the renderer frees the page first.
    fn into_body(self) -> Body {
        let chunks = (0..self.length).step_by(CHUNK_BYTES).map(move |start| {
            let bytes = self.bytes.upgrade().ok_or(io::ErrorKind::TimedOut)?;
            let end = bytes.len().min(start + CHUNK_BYTES);
            io::Result::Ok(Bytes::copy_from_slice(&bytes[start..end]))
        });
        Body::from_stream(stream::iter(chunks))
    }
}

/// A handle to a thread that renders one page at a time, and exits with the last handle.
#[derive(Clone)]
pub(super) struct Renderer(mpsc::Sender<Job>);

impl Renderer {
    pub(super) fn start(thread_name: &str) -> io::Result<Self> {
        let (jobs, receiver) = mpsc::channel(MAX_QUEUED_JOBS);
        thread::spawn(thread_name, move || run(receiver))?;
        Ok(Self(jobs))
    }

    /// Responds with the output of `render`, or with that of a concurrent call with the same `key`.
    pub(super) async fn respond(
        &self,
        key: String,
        content_type: &'static str,
        render: impl Future<Output = Rendered> + Send + 'static,
    ) -> Result<Response, ApiError> {
        let (reply, response) = oneshot::channel();
        let job = Job {
            key,
            content_type,
            render: Box::pin(render),
            reply,
        };
        self.0.send(job).await.ok();

        let page = response
            .await
            .map_err(|_| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "rendering failed"))??;
        let type_header = [(CONTENT_TYPE, content_type)];
        let length_header = [(CONTENT_LENGTH, page.length)];
        let public_length = Extension(page.public_length);
        Ok((type_header, length_header, public_length, page.into_body()).into_response())
    }

    /// Like [`Self::respond`], with the output serialised as JSON.
    pub(super) async fn json(
        &self,
        key: String,
        collect: impl Future<Output = Result<impl Serialize, ApiError>> + Send + 'static,
    ) -> Result<Response, ApiError> {
        let render = async move {
            serde_json::to_vec(&collect.await?)
                .map_err(|error| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, error))
        };
        self.respond(key, "application/json", render).await
    }
}

/// Renders the queued jobs in order, pausing as needed to stay within the CPU and memory limits.
async fn run(mut jobs: mpsc::Receiver<Job>) {
    let mut waiting = VecDeque::<Job>::new();
    let mut sending = PagesInFlight::default();
    let mut budget = CpuBudget::new();

    loop {
        if waiting.is_empty() {
            let Some(job) = wait_for_job(&mut jobs, &mut sending).await else {
                return;
            };
            waiting.push_back(job);
        }

        budget.wait().await;
        sending.make_room().await;

        while let Ok(job) = jobs.try_recv() {
            waiting.push_back(job);
        }
        waiting.retain(|job| !job.reply.is_closed());
        let Some(job) = waiting.pop_front() else {
            continue;
        };

        let cpu_before = thread::cpu_time();
        let rendered = job.render.await;
        let page = rendered.map(|bytes| sending.insert(bytes, job.content_type));
        budget.spend(thread::cpu_time().saturating_sub(cpu_before));

        for equal in take_equal_jobs(&mut waiting, &job.key) {
            equal.reply.send(page.clone()).ok();
        }
        job.reply.send(page).ok();
    }
}

/// Removes the jobs that request the page `key` from `waiting`, and returns them in order.
fn take_equal_jobs(waiting: &mut VecDeque<Job>, key: &str) -> VecDeque<Job> {
    let (equal, others) = mem::take(waiting)
        .into_iter()
        .partition(|job| job.key == key);
    *waiting = others;
    equal
}

/// Waits for the next job, and meanwhile frees the pages that have been sent. Returns `None` once
/// all handles are dropped.
async fn wait_for_job(jobs: &mut mpsc::Receiver<Job>, sending: &mut PagesInFlight) -> Option<Job> {
    loop {
        let remaining_bytes = sending.release_sent();
        let poll_interval = if remaining_bytes == 0 {
            Duration::MAX
        } else {
            RELEASE_POLL_INTERVAL
        };

        if let Ok(job) = timeout(poll_interval, jobs.recv()).await {
            return job;
        }
    }
}

/// Spaces the jobs, so that they stay within the share that [`CPU_SHARE_DIVISOR`] allows.
struct CpuBudget {
    /// The earliest start of the next job. After an idle period it is in the past, which allows a
    /// burst of jobs.
    next_start: Instant,
}

impl CpuBudget {
    fn new() -> Self {
        Self {
            next_start: Instant::now(),
        }
    }

    /// Waits until the next job may start.
    async fn wait(&self) {
        sleep_until(self.next_start).await;
    }

    /// Delays the next job in proportion to the `cost` of the last one, less the time saved up.
    fn spend(&mut self, cost: Duration) {
        let now = Instant::now();
        let burst_start = now.checked_sub(BURST_PERIOD + cost).unwrap_or(now);
        self.next_start = self.next_start.max(burst_start) + cost * CPU_SHARE_DIVISOR;
    }
}

/// The pages that clients are receiving, oldest first.
#[derive(Default)]
struct PagesInFlight(VecDeque<StoredPage>);

struct StoredPage {
    rendered_at: Instant,
    /// Each client's [`Page`] holds a weak reference.
    bytes: Arc<Vec<u8>>,
}

impl PagesInFlight {
    fn insert(&mut self, bytes: Vec<u8>, content_type: &str) -> Page {
        let bytes = Arc::new(bytes);
        let page = Page {
            bytes: Arc::downgrade(&bytes),
            length: bytes.len(),
            public_length: PublicLength::measure(&bytes, content_type),
        };
        self.0.push_back(StoredPage {
            rendered_at: Instant::now(),
            bytes,
        });
        page
    }

    /// Frees the pages that have no client left. Returns the size of the others.
    fn release_sent(&mut self) -> usize {
        self.0.retain(|page| Arc::weak_count(&page.bytes) > 0);
        self.0.iter().map(|page| page.bytes.len()).sum()
    }

    /// Waits until the pages fit into [`MAX_SENDING_BYTES`], and frees those that take too long.
    async fn make_room(&mut self) {
        while self.release_sent() > MAX_SENDING_BYTES {
            let oldest = self.0.front();
            if oldest.is_some_and(|page| page.rendered_at.elapsed() >= SEND_TIMEOUT) {
                self.0.pop_front();
            } else {
                sleep(RELEASE_POLL_INTERVAL).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::body::to_bytes;
    use futures_util::FutureExt;
    use std::future::pending;
    use std::sync::atomic::{AtomicU8, Ordering};

    async fn read(response: Result<Response, ApiError>) -> Result<Bytes, axum::Error> {
        to_bytes(response.unwrap().into_body(), usize::MAX).await
    }

    #[tokio::test]
    async fn waiting_requests_share_a_page_that_is_newer_than_all_of_them() {
        let (renderer, renders) = (Renderer::start("test").unwrap(), Arc::new(AtomicU8::new(0)));
        let request = |key: &str| {
            let renders = renders.clone();
            let render = async move { Ok(vec![renders.fetch_add(1, Ordering::Relaxed) + 1]) };
            let mut response = Box::pin(renderer.respond(key.to_owned(), "", render));
            assert!((&mut response).now_or_never().is_none());
            response
        };
        let ((started, has_started), (finish, may_finish)) =
            (oneshot::channel(), oneshot::channel());
        let slow = renderer.respond("a".to_owned(), "", async {
            started.send(()).unwrap();
            may_finish.await.unwrap();
            Ok(vec![0])
        });
        let later = async {
            has_started.await.unwrap();
            drop(request("disconnected"));
            let responses = [request("a"), request("b"), request("a")];
            finish.send(()).unwrap();
            let mut pages = Vec::new();
            for response in responses {
                pages.push(read(response.await).await.unwrap()[0]);
            }
            pages
        };
        let (slow, later) = tokio::join!(slow, later);
        assert_eq!((read(slow).await.unwrap()[0], later), (0, vec![1, 2, 1]));
    }

    #[test]
    fn disconnected_clients_leave_a_bounded_number_of_jobs() {
        let renderer = Renderer::start("test").unwrap();
        let (started, has_started) = oneshot::channel();
        let endless = async {
            started.send(()).unwrap();
            pending().await
        };
        let mut blocker = Box::pin(renderer.respond(String::new(), "", endless));
        assert!((&mut blocker).now_or_never().is_none());
        has_started.blocking_recv().unwrap();

        let captured = Arc::new(Vec::new());
        for _ in 0..2 * MAX_QUEUED_JOBS {
            let page = captured.clone();
            let request = renderer.respond(String::new(), "", async move { Ok(page.to_vec()) });
            assert!(request.now_or_never().is_none());
        }
        assert_eq!(Arc::strong_count(&captured) - 1, MAX_QUEUED_JOBS);
    }

    #[tokio::test]
    async fn flood_uses_a_share_of_a_cpu() {
        let (start, renderer, cost) = (
            Instant::now(),
            Renderer::start("test").unwrap(),
            Duration::from_millis(50),
        );
        for _ in 0..5 {
            let render = async move {
                let end = thread::cpu_time() + cost;
                while thread::cpu_time() < end {}
                Ok(Vec::new())
            };
            renderer.respond(String::new(), "", render).await.unwrap();
        }
        assert!(start.elapsed() >= 4 * cost * CPU_SHARE_DIVISOR);
    }

    #[tokio::test]
    async fn stalled_client_loses_its_page_only_if_memory_is_needed() {
        let renderer = Renderer::start("test").unwrap();
        let request = async |size| {
            renderer
                .respond(String::new(), "", async move { Ok(vec![0; size]) })
                .await
        };
        let size = MAX_SENDING_BYTES * 2 / 3;
        let (oldest, second, third) = (request(size).await, request(size).await, request(1).await);
        read(oldest).await.unwrap_err();
        assert_eq!(
            (
                read(second).await.unwrap().len(),
                read(third).await.unwrap().len()
            ),
            (size, 1)
        );
    }
}
