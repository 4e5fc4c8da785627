//! The tokio edge: gRPC, peers, threads, disks, configuration, logs.
//!
//! The crates below this one use no clocks, sockets, threads or files. This crate supplies them to
//! a server's lanes. [`Server::start`] starts a server.
//!
//! Invariants:
//! - a lane's decisions depend only on its inputs;
//! - a server that can no longer trust its disk or its state ends its process.

#![warn(missing_docs)]

mod activity;
mod announce;
mod arriving;
mod auth;
mod authority;
mod blocking;
mod board;
mod collector;
mod compactor;
mod config;
mod connections;
mod coord;
mod disk;
mod driver;
mod edge;
mod expiry;
mod flight;
mod founder;
#[cfg(fuzzing)]
pub mod fuzzing;
mod gateway;
mod grpc;
mod guard;
mod late_address;
mod listener;
mod logs;
mod memory;
mod metrics;
mod open_files;
mod output;
mod peer_events;
mod peers;
mod recorder;
mod request_memory;
mod security_check;
mod server;
mod serving;
mod unread;
mod volatile;
mod watch;

pub use collector::{Collector, CollectorConfig, CollectorError};
pub use config::{
    AddressError, AuthToken, AuthTokenError, ConfigError, ConfigFile, IdSalt, JoinInfo,
    JwtSettings, LISTEN_OFF, Limits, LogFormat, MemberConfig, MemberEntry, MetricsDetail,
    Retention, RetentionError, ServerConfig, UnitError, UnixUrl, derived_id, describe_listen,
    parse_listen_address, parse_size, parse_size_or_off, parse_time, read_settings,
};
pub use connections::CLIENT_STREAMS_MAX;
pub use coord::{
    CoordConfig, CoordError, CoordServer, Joined, join_coordinator, join_coordinator_over,
};
pub use disk::{LOCK_FILE, RealDisk, create_file};
pub use edge::FatalHandler;
pub use flight::{FLIGHT_DIRECTORY, flight_file_name, flight_files, flush_flight_recorders};
pub use founder::Founder;
/// Certificates and keys of a port.
pub use kvraft_tls::{TlsError, TlsSettings};
pub use listener::{check_ports, check_socket_paths};
pub use logs::{LOG_COLOUR_VARIABLE, LogError, start_logs};
pub use memory::use_small_pages;
pub use open_files::raise_open_files_limit;
pub use output::{Output, flush_output, stderr, stdout};
pub use peers::{
    ConnectionKind, Introduction, LeaseTerms, PeerConfig, PeerCounts, PeerError, PeerEvent,
    PeerNet, PeerTls, Peers, SendError, ask_members, probe_peer,
};
pub use server::{Server, StartError, check_tls, check_tokens, random_u64, read_identity};
pub use volatile::VolatileDisk;

/// The former name of [`ConnectionKind`].
#[deprecated(note = "it is called `ConnectionKind` now")]
pub type Lane = ConnectionKind;

/// The version of etcd whose API is served.
pub const ETCD_VERSION: &str = grpc::ETCD_VERSION;
