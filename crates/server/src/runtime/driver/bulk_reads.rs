//! Recognizes the inputs that make the core read much of the table for watchers.
//!
//! They belong on the core thread. On a runtime thread, each read that may block hands the worker
//! to another thread, and the allocator then keeps pages for every one of those.

use kvraft_kv::{Feed, Query};
use kvraft_replica::{ClientRequest, LaneIn, MachineIn};

use super::CoreIn;

pub(super) fn is_bulk_read(input: &CoreIn) -> bool {
    match input {
        // The live feed continues within a revision only after a full page.
        CoreIn::Lane(LaneIn::Machine(MachineIn::Changes(wanted))) => {
            wanted.feed == Feed::CatchUp || wanted.from.sub > 0
        }
        CoreIn::Request(_, ClientRequest::Query { query, .. }, _) => reads_events(query),
        _ => false,
    }
}

fn reads_events(query: &Query) -> bool {
    match query {
        Query::OnBehalfOf { query, .. } => reads_events(query),
        Query::Pairs(batch) => batch.has_events(),
        _ => false,
    }
}
