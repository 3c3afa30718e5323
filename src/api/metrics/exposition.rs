//! Writes the Prometheus text format, version 0.0.4.
//!
//! A page can have over 100,000 samples, all taken from one snapshot. They are written straight to the output, because
//! a client library's registry would first allocate each series.

use crate::model::histogram::Histogram;
use std::fmt::{self, Display, Write};

/// The values of a sample's labels, in the order of their names.
type LabelValues<'a, const N: usize> = [&'a dyn Display; N];

#[derive(Default)]
pub(super) struct Page(String);

/// A metric with `N` labels. It borrows the page, because the samples of a family must be consecutive.
pub(super) struct Family<'a, const N: usize> {
    output: &'a mut String,
    name: &'static str,
    labels: [&'static str; N],
}

impl Page {
    pub fn gauge<const N: usize>(
        &mut self,
        name: &'static str,
        labels: [&'static str; N],
        help: &str,
    ) -> Family<'_, N> {
        self.family("gauge", name, labels, help)
    }

    pub fn counter<const N: usize>(
        &mut self,
        name: &'static str,
        labels: [&'static str; N],
        help: &str,
    ) -> Family<'_, N> {
        self.family("counter", name, labels, help)
    }

    /// Add its samples with [`Family::add_histogram`].
    pub fn histogram<const N: usize>(
        &mut self,
        name: &'static str,
        labels: [&'static str; N],
        help: &str,
    ) -> Family<'_, N> {
        self.family("histogram", name, labels, help)
    }

    fn family<const N: usize>(
        &mut self,
        kind: &str,
        name: &'static str,
        labels: [&'static str; N],
        help: &str,
    ) -> Family<'_, N> {
        writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}").ok();
        Family { output: &mut self.0, name, labels }
    }

    pub fn finish(mut self) -> String {
        self.0.shrink_to_fit();
        self.0
    }
}

impl<const N: usize> Family<'_, N> {
    /// `value` must print as a number.
    pub fn add(&mut self, labels: LabelValues<'_, N>, value: impl Display) {
        self.write("", labels, None, &value).ok();
    }

    pub fn add_flag(&mut self, labels: LabelValues<'_, N>, value: bool) {
        self.add(labels, u8::from(value));
    }

    pub fn add_histogram(&mut self, labels: LabelValues<'_, N>, histogram: &Histogram) {
        for (bound, count) in histogram.cumulative_counts() {
            self.write("_bucket", labels, Some(&bound.as_secs_f64()), &count).ok();
        }
        self.write("_bucket", labels, Some(&"+Inf"), &histogram.count()).ok();
        self.write("_sum", labels, None, &histogram.sum().as_secs_f64()).ok();
        self.write("_count", labels, None, &histogram.count()).ok();
    }

    /// Never fails, because the output is a `String`.
    fn write(
        &mut self,
        suffix: &str,
        values: LabelValues<'_, N>,
        bound: Option<&dyn Display>,
        value: &dyn Display,
    ) -> fmt::Result {
        self.output.extend([self.name, suffix]);
        let mut separator = "{";
        for (name, value) in self.labels.into_iter().zip(values).chain(bound.map(|bound| ("le", bound))) {
            self.output.extend([std::mem::replace(&mut separator, ","), name, "=\""]);
            write!(Escaped(self.output), "{value}")?;
            self.output.push('"');
        }
        writeln!(self.output, "{} {value}", if separator == "{" { "" } else { "}" })
    }
}

/// Escapes a label value.
struct Escaped<'a>(&'a mut String);

impl Write for Escaped<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for character in text.chars() {
            match character {
                '\\' | '"' => self.0.extend(['\\', character]),
                '\n' => self.0.push_str("\\n"),
                _ => self.0.push(character),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn label_values_are_escaped() {
        let mut page = Page::default();
        page.gauge("a", [], "A.").add([], 1.5);
        page.counter("b_total", ["x", "y"], "B.").add([&"\"\\\né", &7], 2);
        let expected = "# HELP a A.\n# TYPE a gauge\na 1.5\n\
                        # HELP b_total B.\n# TYPE b_total counter\nb_total{x=\"\\\"\\\\\\né\",y=\"7\"} 2\n";
        assert_eq!(page.finish(), expected);
    }

    #[test]
    fn histogram_buckets_are_cumulative_and_include_their_bound() {
        let (mut page, mut histogram) = (Page::default(), Histogram::default());
        [1000, 1001, 60_000].into_iter().for_each(|millis| histogram.record(Duration::from_millis(millis)));
        page.histogram("h", ["x"], "H.").add_histogram([&"y"], &histogram);
        let page = page.finish();
        for (bound, count) in [("0.5", 0), ("1", 1), ("1.5", 2), ("10", 2), ("+Inf", 3)] {
            assert!(page.contains(&format!("\nh_bucket{{x=\"y\",le=\"{bound}\"}} {count}\n")), "{bound}: {page}");
        }
        assert!(page.ends_with("h_sum{x=\"y\"} 62.001\nh_count{x=\"y\"} 3\n"), "{page}");
    }
}
