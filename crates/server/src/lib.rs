//! The server's IO layer, built on tokio: gRPC, peers, threads, disks, configuration, logs.
//!
//! The crates below this one use no clocks, sockets, threads or files. This crate supplies them to
//! a server's state machines, which are called lanes.
//!
//! The crate `kvraft-bootstrap` starts a [`Server`] from a [`ConfigFile`]. Items that are hidden
//! from this documentation serve kvraft's other crates, and may change in any release.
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

pub use config::{ConfigError, ConfigFile, FilePath, LogError, LogFormat, ServerOptions};
pub use daemons::coord::CoordError;
pub use daemons::server::Server;
pub use daemons::startup::{BackupReader, RestoreJob};
pub use kvraft_net::tls::{TlsError, TlsSettings};
pub use observe::logs::start_logs;
pub use os::memory::{set_memory_release_hook, use_small_pages};
pub use os::open_files::raise_open_files_limit;
pub use runtime::start_error::StartError;

#[doc(hidden)]
pub use self::{
    api::transport::{
        connections::CLIENT_STREAMS_MAX,
        web_guard::{AllowedOrigin, Forbidden, WebGuard},
    },
    config::{
        AddressError, AuthToken, AuthTokenError, Fallback, IdSalt, JoinInfo, JwtSettings,
        LISTEN_OFF, Limits, MemberConfig, MemberEntry, MetricsDetail, Retention, RetentionError,
        ServerConfig, Setting, SettingGroup, SettingKind, UnitError, UnixUrl, derived_id,
        describe_listen, group_members, parse_listen_address, parse_size, parse_time,
        read_settings,
    },
    daemons::{
        collector::{Collector, CollectorConfig, CollectorError, CollectorOptions},
        coord::{CoordConfig, CoordServer, Joined, join_coordinator},
        preflight::{check_files, check_identity, check_machine},
        root_password::require_authentication,
        server::{check_layout, is_data_directory, read_identity},
        startup::{
            AdmissionError, Calls, FOUNDING_WARNING, Restart, Starter, choose_start_revision,
        },
    },
    disk::{
        FLIGHT_DIRECTORY, LOCK_FILE, RealDisk, create_file, file_lock::UnlockOnDrop,
        layout::holds_etcd_data, old_data::REPLACED_DIRECTORY, pending_join::PendingJoin,
        staged_restore::RESTORE_DIRECTORY,
    },
    observe::logs::{LOG_COLOUR_VARIABLE, LogStyle, Severity, log_unfiltered},
    os::{
        contain::is_panic_contained,
        exit::set_exit_hook,
        output::{Output, flush_output, stderr, stdout},
        random_u64,
    },
    peers::{Introduction, ask_directories, ask_members, probe_peer},
    runtime::{
        edge::FatalHandler,
        flight::{flight_file_name, flight_files, flush_flight_recorders},
    },
};

/// The version of etcd whose API is served.
#[doc(hidden)]
pub const ETCD_VERSION: &str = api::services::ETCD_VERSION;
