//! Tests the CLI with real processes, as users and scripts run it.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

#[cfg(target_os = "linux")]
mod advice;
mod audit;
mod backup;
mod bad_input;
mod ca_replacement;
#[cfg(target_os = "linux")]
mod chaos;
mod closed_output;
mod continuous;
mod coordination;
mod credentials;
mod damaged_logs;
mod discovery;
mod doubles;
mod environment;
#[path = "../support/evidence.rs"]
mod evidence;
mod findings;
mod fixtures;
mod follow;
mod hints;
mod init;
mod interfaces;
mod lost_records;
#[cfg(target_os = "linux")]
mod memory;
#[path = "../support/nodes.rs"]
mod nodes;
mod operating;
mod options;
mod production;
#[path = "../support/promises.rs"]
mod promises;
mod recover;
mod reference;
mod refusals;
mod rehearse;
mod released;
mod replay;
#[cfg(target_os = "linux")]
mod request_faults;
mod revert;
mod secure;
mod settings;
mod shards;
#[path = "../support/shell.rs"]
mod shell;
mod sim;
mod startup_log;
mod story;
mod trace;
mod transactions;
mod truncated_input;
mod usage;
mod users;
