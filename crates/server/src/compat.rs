//! Names of earlier releases, kept for compatibility.

/// The former name of [`ConnectionKind`](crate::ConnectionKind).
// A re-export cannot be deprecated, but variants cannot be imported through a type alias.
pub use crate::peers::ConnectionKind as Lane;
