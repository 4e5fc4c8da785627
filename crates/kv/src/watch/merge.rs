//! Merges the responses that wait in a stream's queue. A client spends more time per response than
//! per event, so a stream that is behind catches up sooner with fewer responses.
//!
//! Invariants:
//! - each watcher's events keep their order, and no revision is split;
//! - no event passes a response without events, such as a progress notification.

use std::{collections::BTreeMap, iter};

use bytes::Bytes;

use super::WatchResponse;

impl WatchResponse {
    fn watch_ids(&self) -> impl Iterator<Item = i64> {
        iter::once(self.watch_id).chain(self.also.iter().copied())
    }
}

/// Joins the events of responses that are addressed to the same watchers. The caller limits their
/// total size, and passes no part of a fragmented response.
pub(super) fn merge_responses(responses: Vec<WatchResponse>) -> Vec<WatchResponse> {
    if responses.len() < 2 {
        return responses;
    }
    let mut merged: Vec<(WatchResponse, Vec<Bytes>)> = Vec::new();
    // For each watcher, the index of its newest response, if that may take more events.
    let mut newest = BTreeMap::<i64, usize>::new();
    for mut response in responses {
        let events = std::mem::take(&mut response.events);
        if events.is_empty() {
            newest.clear();
        } else if let Some(&at) = newest.get(&response.watch_id)
            && let (earlier, parts) = &mut merged[at]
            && earlier.watch_ids().eq(response.watch_ids())
            && response.also.iter().all(|id| newest.get(id) == Some(&at))
        {
            // `earlier` has the same watchers, and is the newest response of each of them.
            earlier.revision = response.revision;
            parts.push(events);
            continue;
        } else {
            newest.extend(response.watch_ids().map(|id| (id, merged.len())));
        }
        merged.push((response, vec![events]));
    }
    let join = |(response, parts): (WatchResponse, Vec<Bytes>)| match &parts[..] {
        [only] => WatchResponse { events: only.clone(), ..response },
        _ => WatchResponse { events: parts.concat().into(), ..response },
    };
    merged.into_iter().map(join).collect()
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    /// A response whose only event is one byte: its revision.
    fn event(revision: u8, watch_ids: &[i64]) -> WatchResponse {
        let watch_id = watch_ids[0];
        let also = watch_ids[1..].into();
        let events = vec![revision].into();
        WatchResponse { watch_id, also, events, revision: revision.into(), ..Default::default() }
    }

    #[test]
    fn interleaved_watchers_get_one_response_each() {
        let groups: [&[i64]; 2] = [&[1, 2], &[3]];
        let queued = (1..=3).flat_map(|revision| groups.map(|ids| event(revision, ids))).collect();
        let expected =
            groups.map(|ids| WatchResponse { events: "\x01\x02\x03".into(), ..event(3, ids) });
        assert_eq!(merge_responses(queued), expected);
    }

    /// The events of one watcher in order, with a zero for each notification.
    fn seen_by(watch_id: i64, responses: &[WatchResponse]) -> Vec<u8> {
        let mut seen = Vec::new();
        for response in responses {
            if response.watch_ids().any(|id| id == watch_id) {
                seen.extend(&response.events);
                assert_eq!(seen.last().copied().map(i64::from), Some(response.revision));
            }
            seen.extend(response.events.is_empty().then_some(0));
        }
        seen
    }

    proptest! {
        #[test]
        fn each_watcher_sees_the_same_sequence(kinds in vec(0..6_usize, 0..40)) {
            let groups: [&[i64]; 5] = [&[1], &[2], &[1, 2], &[2, 1], &[1, 2, 3]];
            let response = |(revision, kind): (u8, usize)| match kind {
                5 => WatchResponse { watch_id: -1, ..Default::default() },
                _ => event(revision, groups[kind]),
            };
            let queued: Vec<_> = (1..).zip(kinds).map(response).collect();
            let merged = merge_responses(queued.clone());
            for watch_id in 1..=3 {
                prop_assert_eq!(seen_by(watch_id, &merged), seen_by(watch_id, &queued));
            }
        }
    }
}
