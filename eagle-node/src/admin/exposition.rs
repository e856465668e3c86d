//! Builds the response to a Prometheus scrape: metric families in the text exposition format.
//!
//! The `prometheus` crate provides the data model and the encoder. Its counters are not used,
//! because the cores already count everything.

use prometheus::{
    TextEncoder,
    proto::{
        Bucket, Counter, Gauge, Histogram, LabelPair, Metric, MetricFamily, MetricType, Quantile,
        Summary,
    },
};

use crate::{command::info::stats::MetricKind, engine::histogram};

/// The content type of Prometheus' text format.
pub(super) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Label names and values.
pub(super) type MetricLabels<'a> = &'a [(&'a str, &'a str)];

/// Metric families, in insertion order.
#[derive(Default)]
pub(super) struct MetricsWriter {
    families: Vec<MetricFamily>,
}

impl MetricsWriter {
    /// Encodes the families as text, omitting empty ones.
    pub(super) fn into_text(self) -> String {
        let families: Vec<MetricFamily> =
            self.families.into_iter().filter(|family| !family.get_metric().is_empty()).collect();
        TextEncoder::new()
            .encode_to_string(&families)
            .expect("families that have metrics of their type")
    }

    fn family(&mut self, kind: MetricType, name: &str, help: &str) -> FamilyWriter<'_> {
        let mut family = MetricFamily::default();
        family.set_name(name.to_owned());
        family.set_help(help.to_owned());
        family.set_field_type(kind);
        self.families.push(family);
        FamilyWriter { family: self.families.last_mut().expect("just pushed") }
    }

    /// Starts a family of counters or of gauges.
    pub(super) fn family_of_kind(
        &mut self,
        kind: MetricKind,
        name: &str,
        help: &str,
    ) -> FamilyWriter<'_> {
        match kind {
            MetricKind::Counter => self.counters(name, help),
            MetricKind::Gauge => self.gauges(name, help),
        }
    }

    /// Starts a family of counters.
    pub(super) fn counters(&mut self, name: &str, help: &str) -> FamilyWriter<'_> {
        self.family(MetricType::COUNTER, name, help)
    }

    /// Starts a family of gauges.
    pub(super) fn gauges(&mut self, name: &str, help: &str) -> FamilyWriter<'_> {
        self.family(MetricType::GAUGE, name, help)
    }

    /// Starts a family of histograms.
    pub(super) fn histograms(&mut self, name: &str, help: &str) -> FamilyWriter<'_> {
        self.family(MetricType::HISTOGRAM, name, help)
    }

    /// Starts a family of summaries.
    pub(super) fn summaries(&mut self, name: &str, help: &str) -> FamilyWriter<'_> {
        self.family(MetricType::SUMMARY, name, help)
    }

    /// Adds a single counter without labels.
    pub(super) fn counter(&mut self, name: &str, help: &str, value: f64) {
        self.counters(name, help).add(&[], value);
    }

    /// Adds a single gauge without labels.
    pub(super) fn gauge(&mut self, name: &str, help: &str, value: f64) {
        self.gauges(name, help).add(&[], value);
    }
}

/// Adds metrics to one family.
pub(super) struct FamilyWriter<'a> {
    family: &'a mut MetricFamily,
}

impl FamilyWriter<'_> {
    fn push(&mut self, labels: MetricLabels<'_>, metric: impl FnOnce(&mut Metric)) {
        let pair = |(name, value): &(&str, &str)| {
            let mut pair = LabelPair::default();
            pair.set_name((*name).to_owned());
            pair.set_value((*value).to_owned());
            pair
        };
        let mut filled = Metric::from_label(labels.iter().map(pair).collect());
        metric(&mut filled);
        self.family.mut_metric().push(filled);
    }

    /// Adds a counter or gauge value.
    pub(super) fn add(&mut self, labels: MetricLabels<'_>, value: f64) {
        let is_counter = self.family.get_field_type() == MetricType::COUNTER;
        self.push(labels, |metric| {
            if is_counter {
                let mut counter = Counter::default();
                counter.set_value(value);
                metric.set_counter(counter);
            } else {
                let mut gauge = Gauge::default();
                gauge.set_value(value);
                metric.set_gauge(gauge);
            }
        });
    }

    /// Adds a histogram in units of `unit_ns` nanoseconds. Bucket bounds are powers of two
    /// nanoseconds, up to 17 s.
    pub(super) fn add_histogram(
        &mut self,
        labels: MetricLabels<'_>,
        samples: &histogram::Histogram,
        unit_ns: f64,
    ) {
        const BOUND_NS_MAX: u64 = 1 << 34;
        let bucket = |(bound_ns, count): (u64, u64)| {
            let mut bucket = Bucket::default();
            bucket.set_upper_bound(bound_ns as f64 / unit_ns);
            bucket.set_cumulative_count(count);
            bucket
        };
        let mut histogram = Histogram::default();
        histogram.set_sample_count(samples.total());
        histogram.set_sample_sum(samples.sum_ns() as f64 / unit_ns);
        histogram.set_bucket(
            samples
                .cumulative_buckets()
                .take_while(|(bound_ns, _)| *bound_ns <= BOUND_NS_MAX)
                .map(bucket)
                .collect(),
        );
        self.push(labels, |metric| metric.set_histogram(histogram));
    }

    /// Adds percentiles in units of `unit_ns` nanoseconds. Each is labeled with its percentage, as
    /// in redis_exporter.
    pub(super) fn add_summary(
        &mut self,
        labels: MetricLabels<'_>,
        samples: &histogram::Histogram,
        percents: &[f64],
        unit_ns: f64,
    ) {
        let quantile = |percent: &f64| {
            let mut quantile = Quantile::default();
            quantile.set_quantile(*percent);
            quantile.set_value(samples.percentile_ns(*percent) as f64 / unit_ns);
            quantile
        };
        let mut summary = Summary::default();
        summary.set_sample_count(samples.total());
        summary.set_sample_sum(samples.sum_ns() as f64 / unit_ns);
        summary.set_quantile(percents.iter().map(quantile).collect());
        self.push(labels, |metric| metric.set_summary(summary));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn families_are_written_as_prometheus_reads_them() {
        // Covers a counter, label escaping, cumulative histogram buckets and the omission of empty
        // families.
        let mut exposition = MetricsWriter::default();
        exposition.counter("a_total", "A thing.", 3.0);
        exposition.gauges("nothing", "None.");
        exposition.gauges("b", "B.").add(&[("db", "a\"b\\c")], 0.5);
        let mut histogram = histogram::Histogram::default();
        histogram.record_us(1);
        histogram.record_us(3);
        exposition.histograms("c_seconds", "C.").add_histogram(&[], &histogram, 1e9);
        let text = exposition.into_text();
        assert!(
            text.starts_with(
                "# HELP a_total A thing.\n# TYPE a_total counter\na_total 3\n# HELP b B.\n"
            ),
            "{text}"
        );
        assert!(text.contains("\nb{db=\"a\\\"b\\\\c\"} 0.5\n"), "{text}");
        assert!(text.contains("\nc_seconds_bucket{le=\"0.000001024\"} 1\n"), "{text}");
        assert!(text.contains("\nc_seconds_bucket{le=\"0.000004096\"} 2\n"), "{text}");
        assert!(
            text.contains(
                "\nc_seconds_bucket{le=\"+Inf\"} 2\nc_seconds_sum 0.000004\nc_seconds_count 2\n"
            ),
            "{text}"
        );
        assert!(!text.contains("nothing"), "{text}");
    }
}
