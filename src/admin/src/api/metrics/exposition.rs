//! Writes metric families with the Prometheus exporter's formatter.
//!
//! A page can have over 100,000 samples, all taken from one snapshot. They bypass the exporter's
//! registry, which would first allocate all series.

use hamesh_model::histogram::Histogram;
use metrics::{Key, Label};
use metrics_exporter_prometheus::LabelSet;
use metrics_exporter_prometheus::formatting::{
    write_help_line, write_metric_line, write_type_line,
};
use std::fmt::Display;

/// The values of a sample's labels, in the order of their names.
type LabelValues<'a, const N: usize> = [&'a dyn Display; N];

/// A response in the Prometheus text format, built one metric family at a time.
#[derive(Default)]
pub(super) struct Page(String);

/// A metric with `N` labels. It borrows the page, because the samples of a family must be
/// consecutive.
pub(super) struct Family<'a, const N: usize> {
    output: &'a mut String,
    name: &'static str,
    labels: [&'static str; N],
}

impl Page {
    /// Starts a gauge whose samples have the given `labels`.
    pub fn gauge<const N: usize>(
        &mut self,
        name: &'static str,
        labels: [&'static str; N],
        help: &str,
    ) -> Family<'_, N> {
        self.family("gauge", name, labels, help)
    }

    /// Starts a counter whose samples have the given `labels`.
    pub fn counter<const N: usize>(
        &mut self,
        name: &'static str,
        labels: [&'static str; N],
        help: &str,
    ) -> Family<'_, N> {
        self.family("counter", name, labels, help)
    }

    /// Starts a histogram. Add its samples with [`Family::add_histogram`].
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
        write_help_line(&mut self.0, name, None, None, help);
        write_type_line(&mut self.0, name, None, None, kind);
        Family {
            output: &mut self.0,
            name,
            labels,
        }
    }

    pub fn finish(mut self) -> String {
        self.0.shrink_to_fit();
        self.0
    }
}

impl<const N: usize> Family<'_, N> {
    /// Adds one sample. `value` must print as a number.
    pub fn add(&mut self, labels: LabelValues<'_, N>, value: impl Display) {
        self.write(None, &self.label_set(labels), None, &value);
    }

    /// Adds a sample of 1 for true, or 0 for false.
    pub fn add_flag(&mut self, labels: LabelValues<'_, N>, value: bool) {
        self.add(labels, u8::from(value));
    }

    /// Adds the buckets, the sum and the count of `histogram`.
    pub fn add_histogram(&mut self, labels: LabelValues<'_, N>, histogram: &Histogram) {
        let labels = self.label_set(labels);
        for (bound, count) in histogram.cumulative_counts() {
            self.write(Some("bucket"), &labels, Some(&bound.as_secs_f64()), &count);
        }

        self.write(Some("bucket"), &labels, Some(&"+Inf"), &histogram.count());
        self.write(Some("sum"), &labels, None, &histogram.sum().as_secs_f64());
        self.write(Some("count"), &labels, None, &histogram.count());
    }

    fn label_set(&self, values: LabelValues<'_, N>) -> LabelSet {
        let labels = self
            .labels
            .into_iter()
            .zip(values)
            .map(|(name, value)| Label::new(name, double_backslashes(value.to_string())));
        let key = Key::from_parts(self.name, labels.collect::<Vec<_>>());
        LabelSet::from_key_and_global(&key, &Default::default())
    }

    /// Writes one line. `suffix` extends the metric's name, and `bound` is a bucket's `le` label.
    fn write(
        &mut self,
        suffix: Option<&'static str>,
        labels: &LabelSet,
        bound: Option<&dyn Display>,
        value: &dyn Display,
    ) {
        write_metric_line(
            self.output,
            self.name,
            suffix,
            labels,
            bound.map(|bound| ("le", bound)),
            value,
            None,
        );
    }
}

/// The exporter takes a backslash before another one or before a quote for an escape, and so writes
/// `a\b` and `a\\b` alike. It passes each pair of backslashes on unchanged.
fn double_backslashes(value: String) -> String {
    if value.contains('\\') {
        value.replace('\\', r"\\")
    } else {
        value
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
        page.counter("b_total", ["x", "y"], "B.")
            .add([&"\"\né", &7], 2);
        let expected = "# HELP a A.\n# TYPE a gauge\na 1.5\n\
                        # HELP b_total B.\n# TYPE b_total counter\nb_total{x=\"\\\"\\né\",y=\"7\"} 2\n";
        assert_eq!(page.finish(), expected);
    }

    #[test]
    fn histogram_buckets_are_cumulative_and_include_their_bound() {
        let (mut page, mut histogram) = (Page::default(), Histogram::default());
        for millis in [1000, 1001, 60_000] {
            histogram.record(Duration::from_millis(millis));
        }
        page.histogram("h", ["x"], "H.")
            .add_histogram([&"y"], &histogram);
        let page = page.finish();
        for (bound, count) in [("0.5", 0), ("1", 1), ("1.5", 2), ("10", 2), ("+Inf", 3)] {
            assert!(
                page.contains(&format!("\nh_bucket{{x=\"y\",le=\"{bound}\"}} {count}\n")),
                "{bound}: {page}"
            );
        }
        assert!(
            page.ends_with("h_sum{x=\"y\"} 62.001\nh_count{x=\"y\"} 3\n"),
            "{page}"
        );
    }

    #[test]
    fn each_backslash_in_a_label_value_is_escaped() {
        for (value, escaped) in [
            (r"a\b", r"a\\b"),
            (r"a\\b", r"a\\\\b"),
            (r#"a\""#, r#"a\\\""#),
            (r"a\", r"a\\"),
        ] {
            let mut page = Page::default();
            page.gauge("a", ["x"], "A.").add([&value], 1);
            let page = page.finish();
            assert!(
                page.ends_with(&format!("a{{x=\"{escaped}\"}} 1\n")),
                "{page}"
            );
        }
    }
}
