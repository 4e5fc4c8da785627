//! Conversion between traces and recorded runs.
//!
//! A trace has vector clocks and actions, whereas a run has causes, server states and client
//! operations. From trace to run, causes are derived from tokens or, without tokens, from increases
//! in the clocks. States are derived from the actions, so the run of another program shows only the
//! state that it recorded. From run to trace, clocks are derived from causes.

mod fields;
mod from_log;
mod logs;
mod named;
mod states;
mod to_log;

pub use from_log::run_of_log;
pub use to_log::log_of_run;

#[cfg(test)]
mod tests;
