//! The text format of Prometheus, version 0.0.4.

use std::{
    fmt::{Display, Write as _},
    time::Duration,
};

use super::Histogram;

/// A label and its value. Values come from this program, and need no escapes.
pub(super) type Label<'a> = (&'a str, &'a str);

/// A metrics page under construction.
#[derive(Default)]
pub(super) struct Text(String);

impl Text {
    pub(super) fn finish(self) -> String {
        self.0
    }

    /// Writes a gauge.
    pub(super) fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.head(name, "gauge", help);
        self.sample(name, &[], value);
    }

    /// Writes a counter.
    pub(super) fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.head(name, "counter", help);
        self.sample(name, &[], value);
    }

    /// Writes the `HELP` and `TYPE` lines that precede a metric's samples.
    pub(super) fn head(&mut self, name: &str, kind: &str, help: &str) {
        self.line(format_args!("# HELP {name} {help}\n# TYPE {name} {kind}"));
    }

    pub(super) fn sample(&mut self, name: &str, labels: &[Label<'_>], value: impl Display) {
        let mut open = '{';
        self.0.push_str(name);
        for (label, of) in labels {
            write!(self.0, "{open}{label}=\"{of}\"").expect(ROOM);
            open = ',';
        }
        let close = if labels.is_empty() { "" } else { "}" };
        self.line(format_args!("{close} {value}"));
    }

    /// The samples of a histogram.
    pub(super) fn histogram(&mut self, name: &str, labels: &[Label<'_>], of: &Histogram) {
        self.histogram_in(Duration::from_secs(1), name, labels, of);
    }

    /// Writes the samples of a histogram in multiples of `unit`.
    pub(super) fn histogram_in(
        &mut self,
        unit: Duration,
        name: &str,
        labels: &[Label<'_>],
        of: &Histogram,
    ) {
        let bounds = of.bounds().map(|bound| bound.div_duration_f64(unit).to_string());
        let totals = of.totals();
        for (bound, total) in bounds.chain(["+Inf".to_owned()]).zip(&totals) {
            let labels = [labels, &[("le", bound.as_str())]].concat();
            self.sample(&format!("{name}_bucket"), &labels, total);
        }
        self.sample(&format!("{name}_sum"), labels, of.sum().div_duration_f64(unit));
        self.sample(&format!("{name}_count"), labels, totals.last().unwrap_or(&0));
    }

    fn line(&mut self, line: std::fmt::Arguments<'_>) {
        writeln!(self.0, "{line}").expect(ROOM);
    }
}

const ROOM: &str = "text takes everything";
