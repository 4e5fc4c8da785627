//! Starts a server as `kvraft server` does: resolves its identity, and founds or joins a cluster.
//!
//! ```text
//! let settings = ConfigFile::parse(
//!     "name = 'b'
//!      data-dir = 'b'
//!      listen-client = '10.0.0.2:2379'
//!      listen-peer = '10.0.0.2:2380'
//!      join = ['10.0.0.1:2379']",
//! )?;
//! let running = Bootstrap::new(settings)?.start().await?;
//! running.run_until(shutdown).await?;
//! ```
//!
//! The same settings restart the server later. [`Bootstrap::options`] changes the further
//! options. Progress is logged with `tracing`.
//!
//! Items that are hidden from this documentation serve kvraft's other crates, and may change in any
//! release.
//!
//! Invariant: a formatted data directory is authoritative. It supplies the server's identity, and
//! any configured identity must match it, unless `auto-rejoin` has replaced the configured member.

#![warn(missing_docs)]

mod advertise;
mod check;
#[doc(hidden)]
pub mod data_dir;
mod driver;
mod error;
#[doc(hidden)]
pub mod etcd_args;
mod founding;
mod identity;
mod join;
mod members;
mod plan;
mod settings;
mod successor;

pub use driver::{Bootstrap, Running};
pub use error::Error;
pub use join::Login;

#[doc(hidden)]
pub use self::{
    founding::{NEW_CLUSTER_FILE, new_cluster_text, permits_founding},
    members::{new_cluster_id, parse_id, parse_member},
    plan::StartPlan,
    settings::{Flags, Origin, Resolved},
    successor::Successor,
};
