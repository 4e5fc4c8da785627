//! Human-readable tables, for the lists that etcdctl can also print as tables.
//!
//! Tables are the default only at a terminal: users need column headers, while existing scripts
//! parse the plain lines.

use std::io::IsTerminal as _;

use comfy_table::{Table, presets};

use crate::output::WriteOut;

/// The output format of a list.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ListFormat {
    /// A human-readable table with a header.
    Table,
    /// Plain lines, as etcdctl prints them.
    Simple,
    /// One line of JSON, as etcdctl prints it.
    Json,
}

/// The list format flag.
#[derive(clap::Args, Clone, Copy, Debug)]
pub(crate) struct ListOutput {
    /// Output format [default: table at a terminal, and simple elsewhere]
    #[arg(short = 'w', long, value_enum, value_name = "FORMAT")]
    pub(crate) write_out: Option<ListFormat>,
}

impl ListOutput {
    /// The selected machine-readable format, or `None` for a table.
    pub(crate) fn for_programs(self) -> Option<WriteOut> {
        let of_place = || {
            let is_read = std::io::stdout().is_terminal();
            if is_read { ListFormat::Table } else { ListFormat::Simple }
        };
        match self.write_out.unwrap_or_else(of_place) {
            ListFormat::Table => None,
            ListFormat::Simple => Some(WriteOut::Simple),
            ListFormat::Json => Some(WriteOut::Json),
        }
    }
}

/// Formats a table, with a trailing newline.
pub(crate) fn table<const COLUMNS: usize>(
    header: [&str; COLUMNS],
    rows: impl IntoIterator<Item = [String; COLUMNS]>,
) -> String {
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header(header);
    table.add_rows(rows);
    format!("{table}\n")
}
