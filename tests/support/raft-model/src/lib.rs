//! Bounded model checking of the production Raft implementation.
//!
//! Tests and simulations sample many runs; this crate explores all runs of a small group. It checks
//! [`kvraft_raft::Raft`] itself, through `step` and `finish`, and no other code determines a
//! server's behaviour.
//!
//! "Exhausted" always means within the printed [`Bounds`] and the model below, up to a probability
//! of about n²/2⁶⁵ that two of n states share a 64-bit fingerprint.
//!
//! # The model
//!
//! - **Three servers** form a ring. Each has a disk that completes writes in order and loses
//!   pending ones in a crash, and a state machine that applies entries immediately.
//! - **The network** keeps every message forever, and delivers any of them at any time, any number
//!   of times, in any order. A lost message is one that is never delivered. This covers any number
//!   of losses, duplications and reorderings, not just one of each.
//! - **Time** is not part of the state. A timeout may fire at any moment, by advancing the server's
//!   clock to its own deadline. An assertion checks that no clock reaches a deadline otherwise.
//! - **Randomness** only determines durations, so it is not part of the state either.
//!
//! Two server states are equal if their `Debug` output is, ignoring times, random state and
//! absolute write ids; `tree` lists exactly what is ignored. Group transitions are composed of
//! single-server steps, each of which runs through the production code once (`table`).
//!
//! # Reductions and their soundness
//!
//! **Symmetry.** Each server calls itself 1 and its neighbours 2 and 3, so rotating the ring
//! changes no server's state, and mirroring it swaps two names. The six rotations and reflections
//! of a group behave the same apart from the names, because consensus compares ids only for
//! equality, and no rule names a server. Only one of the six is explored.
//!
//! **The model grants all pre-votes**, without a request. At a voter, a pre-vote changes only
//! timers and a flag that only learners use, and the model has no learners. So the model's
//! campaigns are a superset of the real ones. A rejected pre-vote changes roles, timers and at most
//! the term; see below.
//!
//! **A server learns a term only when that matters.** Learning of a later term makes a server step
//! down and reject older messages, which is equivalent to not responding to them. It enables two
//! actions. One is voting in that term, for which the vote request suffices. The other is
//! campaigning in the next term, so the model lets a server learn a term just before it campaigns,
//! once any server has reached that term. For the same reason, rejected vote requests are omitted,
//! and a leader detects its loss of quorum when another server requests its vote.
//!
//! **Messages that can have no more effect are removed from the network**: messages older than the
//! receiver's durable term, responses to a server that is no longer candidate or leader of their
//! term, vote requests that cannot succeed or are no longer needed, responses and commit notices
//! without new information, and Appends whose entries are on the follower's disk while it follows
//! their sender. Delivering one could only cause a rejection, repeat a response, or, after a crash,
//! make the server follow a leader again, which other messages also do.
//!
//! **Whole elections** ([`Bounds::whole_elections`]). A candidate only waits between its campaign
//! and its victory, because any event that would make it act ends its candidacy. Likewise, any step
//! of a voter between voting and persisting the vote would cancel the vote. The steps of both
//! commute with those of the third server. So in every run, each successful election can be merged
//! into one step. Elections without a winner only make servers reject more, and leave terms unused,
//! which is harmless because terms are only compared. This argument relies on
//! [`Rule::PromiseIsDurable`], which is checked in every step. Searches without this reduction
//! explore every interleaving of elections, within smaller bounds.
//!
//! **Crashes that lose only memory** ([`Bounds::idle_crashes`]) turn a server into a silent
//! follower. Larger searches omit them.
//!
//! # Experiments
//!
//! - Three terms with a crash of each server have been exhausted only with whole elections. With
//!   every interleaving of elections, one crash has been exhausted. Three proposals in addition to
//!   the no-ops have not been exhausted, nor has one proposal over three terms with a crash of each
//!   server.
//! - A network that drops delivered messages has more states, not fewer. The set of delivered
//!   messages then becomes part of each state, whereas here the in-flight messages follow from
//!   those sent.
//! - Prioritizing steps that are invisible to other servers saved a third of the steps, but no
//!   states.
//!
//! # Limitations
//!
//! The model has no snapshots, reads, corruption, clock-dependent behaviour (read leases), closed
//! connections, or logs larger than memory. The simulator covers those.

mod bounds;
mod model;
mod names;
mod node;
mod rules;
mod run;
mod state;
mod table;
mod tree;

pub use bounds::{Bounds, Search};
pub use model::{Action, Group, Voters};
pub use node::{EntryTag, Local, Removed};
pub use rules::Rule;
pub use run::{Order, Verdict, explore};
pub use state::{Committed, SERVER_COUNT, Server, State};
pub use table::{Digest, Event, MessageId, NodeId};
