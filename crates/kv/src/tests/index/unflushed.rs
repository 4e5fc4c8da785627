//! The bound on the memory that awaits a flush.

use super::{Pair, filled, next_entry};
use crate::{
    IndexOptions, WorkBudget,
    tests::{harness::put, script::parse_request},
};

const SIZE_BYTES_MAX: usize = 2_000;

/// A store whose first 300 keys of 600 are deleted, but not flushed.
fn after_deletion() -> Pair {
    let mut pair = filled(16, 600);
    pair.kv.set_index_options(IndexOptions {
        unflushed_size_bytes_max: SIZE_BYTES_MAX,
        ..pair.options
    });
    pair.request(parse_request("del k0000 k0300"));
    pair
}

#[test]
fn puts_continue_beside_one_unflushed_deletion() {
    let mut pair = after_deletion();
    assert!(pair.kv.unflushed_size_bytes() > 10 * SIZE_BYTES_MAX);
    pair.request(put("other", ""));
    assert!(!pair.kv.is_flush_overdue());
}

#[test]
fn second_deletion_waits_for_the_flush_even_after_a_restart_on_a_low_disk() {
    for restarts in [false, true] {
        let mut pair = after_deletion();
        if restarts {
            while pair.checkpoint(usize::MAX) {}
            pair.options.unflushed_size_bytes_max = SIZE_BYTES_MAX;
            pair.crash();
        }
        let before = pair.kv.unflushed_size_bytes();
        let entry = next_entry(&pair.kv, parse_request("del k0300 k0600"));
        while !pair.kv.is_flush_overdue() {
            pair.kv.apply_within(&pair.memory, &entry, &mut WorkBudget::of_bytes(1)).unwrap();
            assert!(pair.kv.is_applying());
        }
        assert!(pair.kv.unflushed_size_bytes() < before + SIZE_BYTES_MAX + 100);

        pair.room_bytes = 0;
        pair.settle();
        assert!(pair.kv.is_flush_overdue());
        pair.kv.expedite_flush();
        pair.settle();
        assert!(!pair.kv.is_flush_overdue());
    }
}
