//! The server's IO layer, built on tokio: gRPC, peers, threads, disks, configuration, logs.
//!
//! The crates below this one use no clocks, sockets, threads or files. This crate supplies them to
//! a server's state machines, which are called lanes. [`Starter`] starts a server.
//!
//! Invariants:
//! - a lane's decisions depend only on its inputs;
//! - a server that can no longer trust its disk or its state ends its process.

#![warn(missing_docs)]

mod api;
mod config;
mod daemons;
mod disk;
#[cfg(fuzzing)]
pub mod fuzzing;
mod net;
mod observe;
mod os;
mod peers;
mod runtime;

pub use api::transport::connections::CLIENT_STREAMS_MAX;
pub use api::transport::web_guard::{AllowedOrigin, Forbidden, WebGuard};
pub use config::{
    AddressError, AuthToken, AuthTokenError, ConfigError, ConfigFile, Fallback, FilePath, IdSalt,
    JoinInfo, JwtSettings, LISTEN_OFF, Limits, LogError, LogFormat, MemberConfig, MemberEntry,
    MetricsDetail, Retention, RetentionError, ServerConfig, ServerOptions, Setting, SettingGroup,
    SettingKind, UnitError, UnixUrl, derived_id, describe_listen, group_members,
    parse_listen_address, parse_size, parse_time, read_settings,
};
pub use daemons::collector::{Collector, CollectorConfig, CollectorError, CollectorOptions};
pub use daemons::coord::{CoordConfig, CoordError, CoordServer, Joined, join_coordinator};
pub use daemons::preflight::{check_files, check_identity, check_machine};
pub use daemons::server::{Server, check_layout, check_tls, is_data_directory, read_identity};
pub use daemons::startup::{
    AdmissionError, BackupReader, FOUNDING_WARNING, Restart, RestoreJob, Starter,
    choose_start_revision,
};
pub use disk::layout::holds_etcd_data;
pub use disk::old_data::REPLACED_DIRECTORY;
pub use disk::pending_join::PendingJoin;
pub use disk::staged_restore::RESTORE_DIRECTORY;
pub use disk::{FLIGHT_DIRECTORY, LOCK_FILE, RealDisk, create_file};
pub use kvraft_net::tls::{TlsError, TlsSettings};
pub use observe::logs::{LOG_COLOUR_VARIABLE, LogStyle, Severity, log_unfiltered, start_logs};
pub use os::contain::is_panic_contained;
pub use os::exit::set_exit_hook;
pub use os::memory::{set_memory_release_hook, use_small_pages};
pub use os::open_files::raise_open_files_limit;
pub use os::output::{Output, flush_output, stderr, stdout};
pub use os::random_u64;
pub use peers::{
    ConnectionKind, Introduction, LeaseTerms, PeerConfig, PeerCounts, PeerError, PeerEvent,
    PeerNet, PeerTls, Peers, SendError, ask_directories, ask_members, probe_peer,
};
pub use runtime::edge::FatalHandler;
pub use runtime::flight::{flight_file_name, flight_files, flush_flight_recorders};
pub use runtime::start_error::StartError;

/// The version of etcd whose API is served.
pub const ETCD_VERSION: &str = api::services::ETCD_VERSION;
