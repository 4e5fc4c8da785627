//! Chooses the stalled clients to disconnect.
//!
//! Active clients eventually release their memory, so waiting callers alone cause no eviction.
//! Eviction depends on the total memory that stalled clients hold.
//!
//! A burst of reads therefore does not abort a paused backup. The cost is that stalled clients can
//! keep three quarters of a pool until their connections time out.

use std::collections::{BTreeMap, BTreeSet};

use super::{SELF_STALL_TICK_COUNT, fair_pool::FairPool};

/// Adds clients to `evicted` until the remaining stalled ones leave enough of `pool`.
/// `idle_counts` has the ticks without progress of each stalled client.
pub(super) fn select_evictions<T>(
    pool: &FairPool<T>,
    idle_counts: &BTreeMap<u64, u32>,
    evicted: &mut BTreeSet<u64>,
) {
    let holders = idle_counts.keys().map(|client| (pool.held_bytes(*client), *client));
    let mut holders: BTreeSet<_> = holders
        .filter(|(held_bytes, client)| *held_bytes > 0 && !evicted.contains(client))
        .collect();
    if holders.is_empty() {
        return;
    }
    let mut stalled_bytes: usize = holders.iter().map(|(held_bytes, _)| held_bytes).sum();
    let needs = pool.first_demands().filter_map(|(client, size_bytes)| {
        Some((needed_bytes(pool, client, size_bytes, idle_counts.get(&client))?, client))
    });
    let mut needs: BTreeSet<_> = needs.collect();
    while let Some((needed_bytes, waiter)) = needs.last() {
        if evicted.contains(waiter) {
            needs.pop_last();
            continue;
        }
        if stalled_bytes.saturating_add(*needed_bytes) <= pool.size_bytes() {
            return;
        }
        let Some((held_bytes, largest)) = holders.pop_last() else { return };
        stalled_bytes -= held_bytes;
        evicted.insert(largest);
    }
}

/// The part of `pool` that stalled clients must leave for a client's demand, if any.
fn needed_bytes<T>(
    pool: &FairPool<T>,
    client: u64,
    size_bytes: usize,
    idle_count: Option<&u32>,
) -> Option<usize> {
    let held_bytes = pool.held_bytes(client);
    match idle_count {
        // A further grant must leave as much free as the client then holds.
        Some(SELF_STALL_TICK_COUNT..) if held_bytes > 0 => {
            Some(held_bytes.saturating_add(size_bytes.saturating_mul(2)))
        }
        Some(_) if held_bytes > 0 => None,
        // With less than a quarter, all active clients would take turns on a few grants.
        _ => Some(size_bytes.max(pool.size_bytes() / 4)),
    }
}
