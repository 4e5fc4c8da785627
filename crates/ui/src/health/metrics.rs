//! Parses Prometheus's text format.

use std::collections::BTreeMap;

use kvraft_net::tls::Expiry;

/// One reading of `/metrics`.
#[derive(Clone, Debug, Default)]
pub struct Metrics {
    series: BTreeMap<String, Vec<Series>>,
    /// The expiry of the certificate that the server presented, for which etcd has no metric.
    pub(crate) presented_expiry: Option<Expiry>,
    /// This machine's Unix times before the request and after the response.
    pub(crate) read_between: Option<(f64, f64)>,
}

/// One line of a metric.
#[derive(Clone, Debug)]
pub(crate) struct Series {
    /// The text after the opening brace.
    labels: String,
    /// Always finite.
    pub(crate) value: f64,
}

/// Cumulative counts by upper bound.
// The key is the bound's bits, which sort like positive floats.
#[derive(Clone, Debug, Default)]
pub(crate) struct Histogram(BTreeMap<u64, f64>);

impl Metrics {
    /// Skips lines that it does not understand.
    #[must_use]
    pub(crate) fn parse(text: &str) -> Self {
        let mut metrics = Self::default();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let Some((series, value)) = line.rsplit_once(' ') else { continue };
            let (name, labels) = series.split_once('{').unwrap_or((series, ""));
            if let Some(value) = value.parse().ok().filter(|value: &f64| value.is_finite()) {
                let series = Series { labels: labels.to_owned(), value };
                metrics.series.entry(name.to_owned()).or_default().push(series);
            }
        }
        metrics
    }

    /// All series of a metric.
    pub(crate) fn series(&self, name: &str) -> impl Iterator<Item = &Series> + use<'_> {
        self.series.get(name).into_iter().flatten()
    }

    /// The sum of a metric over its labels, or `None` if it has no series.
    #[must_use]
    pub(crate) fn sum(&self, name: &str) -> Option<f64> {
        self.series(name).map(|series| series.value).reduce(|sum, value| sum + value)
    }

    /// The value of the series in which `label` is `value`.
    #[must_use]
    pub(crate) fn find(&self, name: &str, label: &str, value: &str) -> Option<f64> {
        self.series(name).find(|it| it.label(label) == Some(value)).map(|it| it.value)
    }

    /// The sum of the selected series of a histogram.
    pub(crate) fn histogram(&self, name: &str, is_selected: impl Fn(&Series) -> bool) -> Histogram {
        let mut histogram = Histogram::default();
        for series in self.series(&format!("{name}_bucket")).filter(|it| is_selected(it)) {
            if let Some(bound) = series.label("le").and_then(|bound| bound.parse::<f64>().ok()) {
                *histogram.0.entry(bound.to_bits()).or_default() += series.value;
            }
        }
        histogram
    }
}

impl Series {
    /// The value of a label, with its escapes.
    #[must_use]
    pub(crate) fn label(&self, name: &str) -> Option<&str> {
        let mut rest = self.labels.as_str();
        loop {
            let (label, quoted) = rest.trim_start_matches(',').split_once("=\"")?;
            // The value ends at the first quote that is not escaped.
            let mut is_escaped = false;
            let end = quoted.bytes().position(|byte| {
                let is_end = byte == b'"' && !is_escaped;
                is_escaped = byte == b'\\' && !is_escaped;
                is_end
            })?;
            if label == name {
                return Some(&quoted[..end]);
            }
            rest = &quoted[end + 1..];
        }
    }
}

impl Histogram {
    /// Adds the increase between two readings.
    pub(crate) fn add_increase(&mut self, before: &Self, now: &Self) {
        for (bound, count) in &now.0 {
            *self.0.entry(*bound).or_default() += count - before.0.get(bound).unwrap_or(&0.0);
        }
    }

    /// The number of observations.
    #[must_use]
    pub(crate) fn count(&self) -> f64 {
        self.0.values().next_back().copied().unwrap_or(0.0)
    }

    /// A quantile such as 0.99, interpolated within its bucket as in Prometheus. `None` if empty.
    #[must_use]
    pub(crate) fn quantile(&self, share: f64) -> Option<f64> {
        let rank = Some(self.count() * share).filter(|rank| *rank > 0.0)?;
        // The lower bound of the current bucket, and the number of observations up to it.
        let mut low = 0.0;
        let mut below = 0.0;
        for (high, count) in self.0.iter().map(|(bits, count)| (f64::from_bits(*bits), *count)) {
            if count >= rank && high.is_finite() {
                return Some(low + (high - low) * (rank - below) / (count - below));
            }
            if high.is_finite() {
                low = high;
                below = count;
            }
        }
        // The quantile is in the unbounded bucket, so return the highest finite bound.
        Some(low)
    }
}

#[cfg(test)]
mod tests {
    use super::Metrics;

    #[test]
    fn label_values_may_contain_the_syntax() {
        let metrics = Metrics::parse(
            r#"# HELP m Text 1
m{a="x,b=\"y\"} ü\\",b="z"} 1e+03
m{b="open} 2
m NaN
not a metric
"#,
        );
        assert_eq!(metrics.find("m", "b", "z"), Some(1000.0));
        let labels: Vec<_> = metrics.series("m").map(|it| (it.label("a"), it.label("b"))).collect();
        assert_eq!(labels, [(Some(r#"x,b=\"y\"} ü\\"#), Some("z")), (None, None)]);
        assert_eq!((metrics.sum("m"), metrics.sum("not")), (Some(1002.0), None));
    }
}
