//! The cache of the metrics page.

use bytes::Bytes;
use std::time::{Duration, Instant};

/// A page is reused for this multiple of its rendering time, so rendering uses at most a tenth of a CPU.
const REUSE_FACTOR: u32 = 9;
/// Limits the reuse if the process was paused while it rendered.
const MAX_REUSE: Duration = Duration::from_secs(5);

/// Bounds the CPU time and memory of rendering, for any number of scrapes.
pub(super) struct PageCache {
    current: Bytes,
    /// While a slow client still receives this page, no third one is rendered.
    previous: Bytes,
    expires: Instant,
}

impl PageCache {
    pub(super) fn new(now: Instant) -> Self {
        Self { current: Bytes::new(), previous: Bytes::new(), expires: now }
    }

    /// Awaits `render` only if the cached page is to be replaced. Cancel safe, because a client can disconnect.
    pub(super) async fn get(&mut self, clock: impl Fn() -> Instant, render: impl Future<Output = Bytes>) -> Bytes {
        let start = clock();
        if start >= self.expires && (self.previous.is_empty() || self.previous.is_unique()) {
            self.previous = Bytes::new();
            let page = render.await;
            self.previous = std::mem::replace(&mut self.current, page);
            let end = clock();
            self.expires = end + ((end - start) * REUSE_FACTOR).min(MAX_REUSE);
        }
        self.current.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use std::cell::Cell;

    #[tokio::test]
    async fn scrape_flood_renders_for_a_tenth_of_the_time() {
        let start = Instant::now();
        let (now, mut renders) = (Cell::new(start), 0);
        let mut cache = PageCache::new(start);
        while now.get() - start < Duration::from_secs(10) {
            let render = async {
                renders += 1;
                now.set(now.get() + Duration::from_millis(100));
                vec![0].into()
            };
            cache.get(|| now.get(), render).await;
            now.set(now.get() + Duration::from_millis(1));
        }
        assert_eq!(renders, 10);
    }

    #[tokio::test]
    async fn slow_clients_keep_at_most_two_pages_in_memory() {
        let now = Instant::now();
        let mut cache = PageCache::new(now);
        let mut scrape = async |version: u8| cache.get(|| now, async { vec![version].into() }).await;
        let (first, second, third) = (scrape(1).await, scrape(2).await, scrape(3).await);
        assert_eq!([first[0], second[0], third[0]], [1, 2, 2]);
        drop(first);
        assert_eq!(scrape(4).await[0], 4);
    }

    #[tokio::test]
    async fn cancelled_scrape_does_not_cause_an_empty_page() {
        let now = Instant::now();
        let mut cache = PageCache::new(now);
        let _slow_client = cache.get(|| now, async { vec![1].into() }).await;
        assert!(cache.get(|| now, std::future::pending()).now_or_never().is_none());
        assert_eq!(cache.get(|| now, async { vec![2].into() }).await[0], 2);
    }
}
