//! The metrics page: its text format and its cache.
//!
//! Samples are written directly. A metrics registry would keep a second copy of every series, which costs seconds and
//! hundreds of MiB with tens of thousands of servers.

use bytes::Bytes;
use std::collections::BTreeMap;
use std::fmt::{Display, Write};
use std::time::{Duration, Instant};

/// A page is reused for this multiple of its rendering time, so rendering uses at most a tenth of a CPU.
const REUSE_FACTOR: u32 = 9;
/// Limits the reuse if the process was paused while it rendered.
const MAX_REUSE: Duration = Duration::from_secs(5);

/// A page in the Prometheus text format, version 0.0.4.
#[derive(Default)]
pub(super) struct Page {
    /// The format requires the samples of one metric to be adjacent.
    metrics: BTreeMap<&'static str, String>,
}

impl Page {
    pub(super) fn gauge(&mut self, name: &'static str, labels: &[(&str, &str)], value: impl Display) {
        self.add_sample("gauge", name, labels, &value);
    }

    pub(super) fn counter(&mut self, name: &'static str, labels: &[(&str, &str)], value: u64) {
        self.add_sample("counter", name, labels, &value);
    }

    fn add_sample(&mut self, kind: &str, name: &'static str, labels: &[(&str, &str)], value: &dyn Display) {
        let text = self.metrics.entry(name).or_insert_with(|| format!("# TYPE {name} {kind}\n"));
        text.push_str(name);
        for (index, (key, value)) in labels.iter().enumerate() {
            text.extend([if index == 0 { "{" } else { "," }, key, "=\""]);
            for character in value.chars() {
                match character {
                    '\\' | '"' => text.extend(['\\', character]),
                    '\n' => text.push_str("\\n"),
                    _ => text.push(character),
                }
            }
            text.push('"');
        }
        // Writing to a String cannot fail.
        writeln!(text, "{} {value}", if labels.is_empty() { "" } else { "}" }).ok();
    }

    pub(super) fn finish(self) -> Bytes {
        self.metrics.into_values().collect::<Vec<_>>().concat().into()
    }
}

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

    pub(super) fn get(&mut self, clock: impl Fn() -> Instant, render: impl FnOnce() -> Bytes) -> Bytes {
        let start = clock();
        if start >= self.expires && (self.previous.is_empty() || self.previous.is_unique()) {
            self.previous = std::mem::take(&mut self.current);
            self.current = render();
            let end = clock();
            self.expires = end + ((end - start) * REUSE_FACTOR).min(MAX_REUSE);
        }
        self.current.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[test]
    fn samples_are_grouped_and_labels_are_escaped() {
        let mut page = Page::default();
        page.gauge("a", &[("x", "1"), ("y", "\"\\\n")], 0.5);
        page.counter("b_total", &[], 7);
        page.gauge("a", &[("x", "2"), ("y", "")], 1);
        let expected = r#"# TYPE a gauge
a{x="1",y="\"\\\n"} 0.5
a{x="2",y=""} 1
# TYPE b_total counter
b_total 7
"#;
        assert_eq!(page.finish(), expected);
    }

    #[test]
    fn scrape_flood_renders_for_a_tenth_of_the_time() {
        let start = Instant::now();
        let (now, mut renders) = (Cell::new(start), 0);
        let mut cache = PageCache::new(start);
        while now.get() - start < Duration::from_secs(10) {
            let render = || {
                renders += 1;
                now.set(now.get() + Duration::from_millis(100));
                vec![0].into()
            };
            cache.get(|| now.get(), render);
            now.set(now.get() + Duration::from_millis(1));
        }
        assert_eq!(renders, 10);
    }

    #[test]
    fn slow_clients_keep_at_most_two_pages_in_memory() {
        let now = Instant::now();
        let mut cache = PageCache::new(now);
        let mut scrape = |version: u8| cache.get(|| now, || vec![version].into());
        let [first, second, third] = [1, 2, 3].map(&mut scrape);
        assert_eq!([first[0], second[0], third[0]], [1, 2, 2]);
        drop(first);
        assert_eq!(scrape(4)[0], 4);
    }
}
