//! Replays recordings of real servers by feeding the recorded inputs to the same state machines
//! (lanes).
//!
//! Each server is replayed independently from its own inputs. Messages between servers are matched
//! only for display ([`Viewed`]).

mod merge;

pub use kvraft_replica::flight::{Divergence, NamedSegment, Outcome, SeenTurn, owner, replay};
pub use merge::{Viewed, merge, merge_last};
