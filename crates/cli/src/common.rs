//! Flags, output formats and process plumbing that several commands share.

pub(crate) mod cancel;
pub(crate) mod client_settings;
pub(crate) mod colours;
pub(crate) mod config_file;
pub(crate) mod connection;
pub(crate) mod diagnosis;
pub(crate) mod exit_codes;
pub(crate) mod json;
pub(crate) mod local_cluster;
pub(crate) mod panics;
pub(crate) mod progress;
pub(crate) mod seeds;
pub(crate) mod signals;
pub(crate) mod suggestions;
pub(crate) mod tables;
pub(crate) mod tls_args;
pub(crate) mod units;
pub(crate) mod usage;
pub(crate) mod user_args;
pub(crate) mod waiting;
