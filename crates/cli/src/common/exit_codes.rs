//! Exit codes of commands that check a cluster, a simulated run, a history or a trace.

use std::process::ExitCode;

/// The check found a violation.
pub(crate) const EXIT_VIOLATION: u8 = 100;

/// Returns [`EXIT_VIOLATION`] if `is_broken`, and success otherwise.
pub(crate) fn exit_code(is_broken: bool) -> ExitCode {
    if is_broken { ExitCode::from(EXIT_VIOLATION) } else { ExitCode::SUCCESS }
}
