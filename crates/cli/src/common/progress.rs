//! Progress bars.

use std::io::IsTerminal as _;

use indicatif::{ProgressBar, ProgressStyle};

/// Creates a progress bar, which is hidden unless standard error is a terminal.
pub(crate) fn bar(length: u64, template: &'static str) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template(template).expect("templates are well-formed");
    ProgressBar::new(length).with_style(style)
}
