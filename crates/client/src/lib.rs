//! Async client library for kvraft and any etcd v3 endpoint.
//!
//! Applications, the `kvraft` command and its prompt share this client. It fails over to another
//! server when one fails, and never sends a write twice unless the server can deduplicate it.
//!
//! ```no_run
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let client = kvraft_client::Client::builder()
//!     .endpoints(["127.0.0.1:2379", "127.0.0.1:2381"])
//!     .exactly_once()
//!     .build()?;
//! client.put("color", "blue").await?;
//! let found = client.get("color").await?;
//! assert!(found.is_some_and(|record| record.value == "blue"));
//! assert_eq!(client.get("no such key").await?, None);
//! # Ok(())
//! # }
//! ```
//!
//! The crate is not on crates.io. With kvraft's source beside your project, add this to your
//! `Cargo.toml`:
//!
//! ```toml
//! kvraft-client = { path = "../kvraft/crates/client" }
//! ```
//!
//! The API consists of:
//! - one method per operation, such as [`Client::put`];
//! - [`Client::transaction`], for compare-and-swap, and [`Client::update`], for read-modify-write;
//! - [`Client::pipeline`], for a bounded number of concurrent, numbered operations whose results
//!   arrive on a channel;
//! - [`Client::scan`], which streams a range of any size;
//! - [`Client::watch`], a stream of changes that resumes on another server after a failure;
//! - [`Client::lease`], an automatically renewed lease, on which [`Lease::lock`] and
//!   [`Client::election`] build;
//! - [`Client::auth`], for users, roles and permissions. [`Builder::user`] sets the credentials.
//!
//! A failed write is retried only if the retry cannot apply it twice. With
//! [`Builder::exactly_once`], a write keeps its sequence number across leader failures, and the
//! servers deduplicate it. Otherwise, [`Error::Unknown`] reports that its outcome is unknown.
//!
//! Invariants:
//! - `kvraft-session` alone decides how to handle a failure, and simulated clients run the same
//!   code;
//! - [`Error::Unknown`] is returned whenever a write may have been applied without an
//!   acknowledgement;
//! - without [`Builder::exactly_once`], the client sends only requests that plain etcd supports.

#![warn(missing_docs)]

mod api;
mod connection;
// Shared with kvraft's own tools, and not part of the library's API.
#[doc(hidden)]
pub mod diagnosis;
mod error;
mod recipes;

pub use api::auth::Auth;
pub use api::kv::prefix_end;
pub use api::lease::Lease;
pub use api::members::NewMember;
pub use api::pipeline::{Closed, Completed, Outcome, Pipeline, Results};
pub use api::snapshot::Snapshot;
pub use api::transaction::{Condition, KeyField, Operation, Transaction, TransactionOutcome};
pub use api::watch::{Watch, WatchBuilder};
pub use connection::builder::{BuildError, Builder, ConnectError};
pub use connection::client::Client;
pub use connection::coordinator::{LeaderWatch, ask_leader, ask_leader_over};
pub use connection::discovery::Discovery;
pub use error::Error;
/// The ids of a client session and of an operation in it.
pub use kvraft_base::{ClientId, OpId};
/// The identity of a cluster, for [`Builder::expect_cluster`].
pub use kvraft_coord::ClusterIdentity;
/// A coordinator's information about the leader.
pub use kvraft_coord::LeaderInfo;
/// Certificates and keys, for [`Builder::tls`].
pub use kvraft_net::tls::{TlsError, TlsSettings};
/// The generated protobuf types for requests and responses.
pub use kvraft_proto as proto;
pub use kvraft_session::{EndpointId, RetryPolicy};
pub use recipes::election::{Election, Leadership};
pub use recipes::lock::Lock;
pub use recipes::update::Update;
/// The gRPC status code in [`Error::Refused`].
pub use tonic::Code;

#[cfg(test)]
mod tests;
