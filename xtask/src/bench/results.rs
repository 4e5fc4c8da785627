//! The published results of `cargo xtask bench` and `cargo xtask conditions`, in [`PATH`].
//!
//! Each line is one figure, as five fields that are separated by tabs: the benchmark, the row, the
//! measure, and the values of kvraft and etcd. A value is empty if it was not measured.
//!
//! Invariant: a row is replaced as a whole, so all its figures come from one run of a benchmark.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, bail};

pub(super) const PATH: &str = "docs/benchmarks.tsv";
const HEADER: &str = "benchmark\trow\tmeasure\tkvraft\tetcd\n";

pub(super) struct Figure {
    pub(super) benchmark: String,
    pub(super) row: String,
    pub(super) measure: String,
    /// The values of kvraft and etcd.
    pub(super) values: [String; 2],
}

impl Figure {
    fn parse(line: &str) -> Result<Self> {
        let fields: Vec<&str> = line.split('\t').collect();
        let [benchmark, row, measure, kvraft, etcd] = fields[..] else {
            bail!("a result needs five fields: {line}");
        };
        Ok(Self {
            benchmark: benchmark.to_owned(),
            row: row.to_owned(),
            measure: measure.to_owned(),
            values: [kvraft.to_owned(), etcd.to_owned()],
        })
    }

    pub(super) fn numbers(&self) -> Result<[f64; 2]> {
        let parse = |text: &str| {
            text.parse::<f64>().with_context(|| format!("{text:?} is not a number in {}", self.row))
        };
        Ok([parse(&self.values[0])?, parse(&self.values[1])?])
    }

    fn line(&self) -> String {
        let Self { benchmark, row, measure, values: [kvraft, etcd] } = self;
        format!("{benchmark}\t{row}\t{measure}\t{kvraft}\t{etcd}\n")
    }

    fn has_same_row(&self, other: &Self) -> bool {
        self.benchmark == other.benchmark && self.row == other.row
    }
}

fn parse(lines: &str) -> Result<Vec<Figure>> {
    lines.lines().map(Figure::parse).collect()
}

pub(super) fn read(root: &Path) -> Result<Vec<Figure>> {
    let text = fs::read_to_string(root.join(PATH)).context(PATH)?;
    parse(text.strip_prefix(HEADER).with_context(|| format!("{PATH} lacks its header"))?)
}

/// Replaces the rows that `lines` have figures for, and appends new rows.
pub(crate) fn record_results(root: &Path, lines: &str) -> Result<()> {
    let text = merge(&read(root)?, &parse(lines)?);
    fs::write(root.join(PATH), format!("{HEADER}{text}")).context(PATH)
}

fn merge(published: &[Figure], measured: &[Figure]) -> String {
    let mut figures: Vec<&Figure> = published.iter().collect();
    for row in measured.chunk_by(Figure::has_same_row) {
        let position = figures.iter().position(|figure| figure.has_same_row(&row[0]));
        figures.retain(|figure| !figure.has_same_row(&row[0]));
        let start = position.unwrap_or(figures.len());
        figures.splice(start..start, row);
    }
    figures.into_iter().map(Figure::line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::workspace_root;

    #[test]
    fn measured_rows_replace_published_ones_in_place() {
        let published = "loads\ta\tx\t1\t2\nloads\ta\ty\t3\t4\nstarts\ta\tx\t5\t\n";
        let measured = "loads\tb\tx\t6\t7\nloads\ta\tx\t8\t9\n";
        let merged = merge(&parse(published).unwrap(), &parse(measured).unwrap());
        assert_eq!(merged, "loads\ta\tx\t8\t9\nstarts\ta\tx\t5\t\nloads\tb\tx\t6\t7\n");
        assert!(parse("loads\ta\tx\t1\n").is_err());
    }

    fn is_behind_etcd(figure: &Figure) -> bool {
        let Ok([kvraft, etcd]) = figure.numbers() else { return false };
        match figure.measure.as_str() {
            "per second" | "successes, %" => kvraft < etcd,
            _ => kvraft > etcd,
        }
    }

    #[test]
    fn benchmarks_page_names_every_loss_to_etcd() {
        let root = workspace_root();
        let page = fs::read_to_string(root.join("docs/benchmarks.md")).unwrap();
        let section = page.split("\n## ").find(|it| it.starts_with("Where etcd is ahead")).unwrap();
        let figures = read(&root).unwrap();
        for figure in figures.iter().filter(|figure| is_behind_etcd(figure)) {
            let name = format!("`{}`", figure.row);
            assert!(section.contains(&name), "the page omits this loss: {}", figure.line());
        }
    }
}
