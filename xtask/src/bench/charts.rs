//! Draws the bar charts of `docs/benchmarks.md` from the [published results](super::results).

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use super::loads::rounded;
use super::plot::SYSTEMS;
use super::results::{self, Figure};

const WIDTH: usize = 860;
const LABEL_WIDTH: usize = 230;
/// The space after the longest bar of a panel, for its value.
const VALUE_WIDTH: usize = 70;
const HEAD_HEIGHT: usize = 80;
const ROW_HEIGHT: usize = 38;
const BAR_HEIGHT: usize = 14;

struct Chart {
    path: &'static str,
    benchmark: &'static str,
    /// The name of each row in the results, and its label.
    rows: &'static [(&'static str, &'static str)],
    panels: &'static [Panel],
    /// Whether the bars of a panel share a scale. Otherwise, each pair of bars has its own scale.
    has_panel_scales: bool,
    note: &'static str,
}

struct Panel {
    measure: &'static str,
    title: &'static str,
    subtitle: &'static str,
}

const LOADS: Chart = Chart {
    path: "docs/images/loads.svg",
    benchmark: "loads",
    rows: &[
        ("put-1", "puts, 1 client"),
        ("put", "puts, 256 clients"),
        ("put-1m", "puts of 1 MB, 8 clients"),
        ("get-1", "gets, 1 client"),
        ("get", "gets, 256 clients"),
        ("update", "compare-and-swap, 256 clients"),
        ("txn", "transactions of 100 puts"),
        ("lock", "one lock, 64 clients"),
        ("keep-alive", "keep-alives, 256 clients"),
        ("page", "pages of 50 in 100,000 keys"),
        ("list", "lists of 20,000 values of 4 KiB"),
        ("watch", "events for 1,000 watchers"),
    ],
    panels: &[
        Panel { measure: "per second", title: "Operations per second", subtitle: "more is better" },
        Panel { measure: "p99, ms", title: "p99 latency, ms", subtitle: "less is better" },
        Panel { measure: "anonymous, MiB", title: "Memory, MiB", subtitle: "less is better" },
    ],
    has_panel_scales: false,
    note: "Each pair of bars has its own scale.",
};

const OUTAGES: Chart = Chart {
    path: "docs/images/outages.svg",
    benchmark: "outages",
    rows: &[
        ("killed leader", "killed leader"),
        ("killed follower", "killed follower"),
        ("partitioned leader", "partitioned leader"),
        ("partitioned follower", "partitioned follower"),
        ("leader's disk full", "leader's disk full"),
        ("follower's disk full", "follower's disk full"),
        ("leader's disk hangs", "leader's disk hangs"),
        ("follower's disk hangs", "follower's disk hangs"),
        ("frozen leader", "frozen leader"),
        ("vanished leader", "vanished leader"),
        ("partitioned leader, one endpoint", "partitioned leader, 1 endpoint"),
        ("partitioned follower, one endpoint", "partitioned follower, 1 endpoint"),
        ("follower's disk hangs, one endpoint", "hanging disk, 1 endpoint"),
        ("lost quorum", "lost quorum"),
        ("full restart", "full restart"),
        ("rolling restart", "rolling restart"),
    ],
    panels: &[
        Panel {
            measure: "failed requests, %",
            title: "Failed requests, %",
            subtitle: "of the default client",
        },
        Panel {
            measure: "connected put: recovery, s",
            title: "Default client",
            subtitle: "seconds until puts succeed again",
        },
        Panel {
            measure: "eager put: recovery, s",
            title: "Eager client",
            subtitle: "the same, without back-off",
        },
    ],
    has_panel_scales: true,
    note: "Each column has its own scale. Less is better.",
};

/// Replaces the charts in `docs/images`.
pub(crate) fn draw_charts(root: &Path) -> Result<()> {
    let figures = results::read(root)?;
    for chart in [LOADS, OUTAGES] {
        fs::write(root.join(chart.path), chart.draw(&figures)?).context(chart.path)?;
    }
    Ok(())
}

impl Chart {
    fn draw(&self, figures: &[Figure]) -> Result<String> {
        let height = HEAD_HEIGHT + ROW_HEIGHT * self.rows.len();
        let mut svg = format!(
            "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {WIDTH} {height}' \
             font-family='sans-serif' font-size='12' fill='#1f2328'>\n\
             <rect width='100%' height='100%' fill='white'/>\n"
        );
        self.draw_head(&mut svg)?;
        for (number, (row, label)) in self.rows.iter().enumerate() {
            let top = HEAD_HEIGHT + ROW_HEIGHT * number;
            writeln!(svg, "<g transform='translate(0 {top})'>")?;
            writeln!(svg, "<path d='M10 -4H{}' stroke='#d0d7de'/>", WIDTH - 10)?;
            writeln!(svg, "<text x='10' y='19' font-size='13'>{label}</text>")?;
            for (column, panel) in self.panels.iter().enumerate() {
                let figure = self.find(figures, row, panel.measure)?;
                let scale_min =
                    if self.has_panel_scales { self.largest_value(figures, panel)? } else { 0.0 };
                self.draw_pair(&mut svg, column, figure, scale_min)?;
            }
            svg.push_str("</g>\n");
        }
        Ok(svg + "</svg>\n")
    }

    fn find<'a>(&self, figures: &'a [Figure], row: &str, measure: &str) -> Result<&'a Figure> {
        let mut own = figures.iter().filter(|figure| figure.benchmark == self.benchmark);
        let figure = own.find(|figure| figure.row == row && figure.measure == measure);
        figure.with_context(|| format!("{} lacks \"{measure}\" of {row}", results::PATH))
    }

    fn largest_value(&self, figures: &[Figure], panel: &Panel) -> Result<f64> {
        let mut largest = 0.0;
        for (row, _) in self.rows {
            let values = self.find(figures, row, panel.measure)?.numbers()?;
            largest = values.into_iter().fold(largest, f64::max);
        }
        Ok(largest)
    }

    fn panel_width(&self) -> usize {
        (WIDTH - LABEL_WIDTH) / self.panels.len()
    }

    /// Draws the legend and the panels' titles.
    fn draw_head(&self, svg: &mut String) -> Result<()> {
        for (x, (name, color)) in [10, 85].into_iter().zip(SYSTEMS) {
            writeln!(svg, "<rect x='{x}' y='10' width='14' height='14' fill='{color}'/>")?;
            writeln!(svg, "<text x='{}' y='22' font-size='13'>{name}</text>", x + 20)?;
        }
        writeln!(svg, "<text x='{LABEL_WIDTH}' y='22' fill='#59636e'>{}</text>", self.note)?;
        for (column, Panel { title, subtitle, .. }) in self.panels.iter().enumerate() {
            let x = LABEL_WIDTH + self.panel_width() * column;
            writeln!(svg, "<text x='{x}' y='51' font-size='13' font-weight='bold'>{title}</text>")?;
            writeln!(svg, "<text x='{x}' y='67' fill='#59636e'>{subtitle}</text>")?;
        }
        Ok(())
    }

    /// Draws the bars of kvraft and etcd, each followed by its value. A bar of full width stands
    /// for the larger value, or for `scale_min` if that is larger.
    fn draw_pair(
        &self,
        svg: &mut String,
        column: usize,
        figure: &Figure,
        scale_min: f64,
    ) -> Result<()> {
        let values = figure.numbers()?;
        let scale = values.into_iter().fold(scale_min, f64::max);
        let x = LABEL_WIDTH + self.panel_width() * column;
        for (system, (_, color)) in SYSTEMS.into_iter().enumerate() {
            let text = &figure.values[system];
            let label = if text.contains('.') { text.clone() } else { rounded(values[system]) };
            let width = (self.panel_width() - VALUE_WIDTH) as f64 * values[system] / scale;
            let y = (BAR_HEIGHT + 1) * system;
            let size = format!("width='{width:.1}' height='{BAR_HEIGHT}'");
            writeln!(svg, "<rect x='{x}' y='{y}' {size} fill='{color}'/>")?;
            writeln!(svg, "<text x='{:.1}' y='{}'>{label}</text>", x as f64 + width + 5.0, y + 11)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::workspace_root;

    #[test]
    fn committed_charts_match_the_results() {
        let root = workspace_root();
        let figures = results::read(&root).unwrap();
        for chart in [LOADS, OUTAGES] {
            let committed = fs::read_to_string(root.join(chart.path)).unwrap();
            assert_eq!(committed, chart.draw(&figures).unwrap(), "run `cargo xtask charts`");
        }
    }
}
