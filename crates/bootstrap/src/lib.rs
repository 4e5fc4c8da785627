//! Starts a server: resolves its identity, and founds or joins a cluster.

#![warn(missing_docs)]

pub mod data_dir;
mod members;

pub use members::{group_members, new_cluster_id, parse_id, parse_member};
