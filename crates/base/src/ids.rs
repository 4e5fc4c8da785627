//! Newtypes for ids and counters, so that they cannot be mixed up.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Defines a `u64` newtype with the conversions and the plain `Display` that all ids share.
macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(
            Clone,
            Copy,
            Debug,
            Default,
            PartialEq,
            Eq,
            PartialOrd,
            Ord,
            Hash,
            Serialize,
            Deserialize,
        )]
        pub struct $name(pub u64);

        impl $name {
            /// The smallest value; for counters, "before the first".
            pub const ZERO: Self = Self(0);

            /// The next value.
            ///
            /// # Panics
            /// On overflow, which takes centuries at a million steps a second.
            #[must_use]
            pub fn next(self) -> Self {
                Self(self.0.checked_add(1).expect("a 64-bit counter cannot overflow"))
            }

            /// The preceding value, or zero.
            #[must_use]
            pub fn prev(self) -> Self {
                Self(self.0.saturating_sub(1))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        /// The format in which commands print member and cluster ids, as in etcd.
        impl fmt::LowerHex for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

id!(
    /// Raft's logical clock (Raft §5.1). Term 0 is before the first election.
    Term
);
id!(
    /// A position in the log. The first entry has index 1; 0 is "before the log".
    Index
);
id!(
    /// Permanently identifies a server. Ids are never reused, so a replaced server is a new member.
    /// 0 means "no member".
    MemberId
);
id!(
    /// Identifies a cluster. Peers and data directories of other clusters are rejected.
    ClusterId
);
id!(
    /// Identifies a journal write. Strictly increasing within a process.
    WriteId
);
id!(
    /// Identifies a client's session in the replicated state.
    ClientId
);
id!(
    /// The sequence number of a client's operation, starting at 1.
    OpId
);
id!(
    /// Identifies a pending request within one server process. Never written to the log on its own.
    Ticket
);

/// Identifies a request by its session and operation number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SessionOp {
    /// The session.
    pub client: ClientId,
    /// The operation's sequence number, starting at 1. Retries use the same number.
    pub op: OpId,
    /// All operations up to this one have completed, so the server may discard their results.
    pub acked: OpId,
}

/// Formats a member or cluster id as `31 (0x1f)`, because settings mostly use decimal and commands
/// print hexadecimal. Ids below 10 look the same in both bases, so the suffix is omitted.
#[must_use]
pub fn id_text(id: u64) -> String {
    if id < 10 { id.to_string() } else { format!("{id} ({id:#x})") }
}

/// The store's version, which each mutating transaction increments. It starts at 1, as in etcd.
///
/// Signed because etcd's API is: negative values arrive from clients and mean "latest".
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Revision(pub i64);

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Identifies a lease. Clients may choose any non-zero value, including a negative one.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LeaseId(pub i64);

impl LeaseId {
    /// The value that etcd's API uses for "no lease".
    pub const NONE: Self = Self(0);
}

/// Prints the bare number, because the simulator's traces contain requests in `Debug` format.
impl fmt::Debug for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The format in which commands print lease ids, as in etcd.
impl fmt::LowerHex for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
