//! The etcd v3 protobuf definitions and their generated code.
//!
//! Any etcd client must work with a kvraft server, and kvraft's client and load generator must work
//! with any etcd server. So both sides are generated from the files under `proto/`, which keep
//! etcd's packages, names and field numbers. After changing them, regenerate `src/generated` with
//! `UPDATE_EXPECT=1 cargo test -p kvraft-protogen --test generated`.
//!
//! The generated code is committed, so that only this test compiles the generator.
//!
//! Invariants:
//! - a published field number never changes its meaning;
//! - every `bytes` field is a [`bytes::Bytes`](https://docs.rs/bytes), so decoding copies nothing.
//!
//! The HTTP annotations of etcd's gateway are omitted. Its paths are in
//! `crates/server/src/api/transport/gateway/paths.rs`.

/// One module per protobuf package, nested as the packages are, because generated code refers to
/// its neighbours by relative path.
#[expect(missing_docs, unused_qualifications, reason = "generated code")]
#[expect(
    clippy::allow_attributes,
    clippy::allow_attributes_without_reason,
    clippy::too_many_lines,
    reason = "generated code"
)]
mod generated {
    /// Package `mvccpb`: key-value pairs and events.
    pub mod mvccpb {
        include!("generated/mvccpb.rs");
    }
    /// Package `authpb`: permissions, and options of users.
    pub mod authpb {
        include!("generated/authpb.rs");
    }
    /// Package `etcdserverpb`: services and messages of the client API.
    pub mod etcdserverpb {
        include!("generated/etcdserverpb.rs");
    }
    /// Package `v3lockpb`: the service for locks.
    pub mod v3lockpb {
        include!("generated/v3lockpb.rs");
    }
    /// Package `v3electionpb`: the service for elections.
    pub mod v3electionpb {
        include!("generated/v3electionpb.rs");
    }
    /// kvraft's own packages.
    pub mod kvraft {
        /// Package `kvraft.v1`: sessions and server activity.
        pub mod v1 {
            include!("generated/kvraft.v1.rs");
        }
    }
}

pub use generated::{authpb, etcdserverpb, kvraft, mvccpb, v3electionpb, v3lockpb};

/// All files under `proto/` as a protobuf `FileDescriptorSet`, for code that looks up messages by
/// name, such as the etcd JSON gateway.
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/descriptors.bin");

/// The bytes before each gRPC message: a compression flag, then its size as a big-endian `u32`.
pub const GRPC_PREFIX_SIZE: usize = 5;

/// Metadata key of a KV request: the client id of its session, in decimal.
pub const METADATA_CLIENT: &str = "kvraft-client";
/// Metadata key of a KV request: the number of the operation, in decimal, from 1.
pub const METADATA_OP: &str = "kvraft-op";
/// Metadata key of a KV request: a decimal operation number. The client has received the responses
/// up to this number, so the server may discard them.
pub const METADATA_ACKED: &str = "kvraft-acked";
/// Metadata key of a `MemberAdd` request for a learner: "true" promotes it automatically once it
/// has caught up with the leader.
pub const METADATA_PROMOTE: &str = "kvraft-promote";
/// Metadata key of an error response whose code is ambiguous: "failed" if the request had no effect
/// and never will, or "unknown" if it may have one.
pub const METADATA_OUTCOME: &str = "kvraft-outcome";
/// Metadata key of a request: any value asks the server to identify its cluster. The response,
/// even an error, then has the same key, with the cluster id and data directory ids as JSON.
pub const METADATA_IDENTITY: &str = "kvraft-identity";

/// Metadata key of the base64 trace token: the client's in a request, and the server's in the
/// response.
pub const METADATA_TRACE: &str = "kvraft-trace";

/// Metadata key of a client's name in traces, for a request that has no trace token yet.
pub const METADATA_TRACE_NAME: &str = "kvraft-trace-name";

#[cfg(test)]
mod tests;
