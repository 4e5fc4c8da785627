//! Conversion between traces and recorded runs.
//!
//! A trace has clocks and actions; a run has causes, states and operations. When converting a
//! trace, causes are derived from tokens, or from clock growth if there are no tokens. States are
//! derived from the actions, so for other programs a run shows only what they recorded. When
//! converting a run, clocks are derived from causes.

mod from_log;
mod named;
mod states;
mod to_log;

pub use from_log::run_of_log;
pub use to_log::log_of_run;

#[cfg(test)]
mod tests;
