//! The positions of lagging watchers, and the scheduling of history reads for them.
//!
//! A shared scan starts at the watcher that is furthest behind and also serves each watcher whose
//! revision it reaches, so history is not reread for each one. Pages alternate between this scan
//! and the watcher that is least behind, which would otherwise wait for the scan.
//!
//! Watchers that need the same revision next form a cohort, which a page advances as a whole.
//! When cohorts meet, the smaller joins the larger, so merges move a watcher O(log n) times.
//!
//! Invariant: no cohort is empty, and no two cohorts have the same revision.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Bound, RangeBounds},
};

use super::{WatcherId, visits};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct CohortId(u64);

#[derive(Clone, Debug)]
struct Cohort {
    /// The members have received all their events before this revision.
    next: i64,
    members: BTreeSet<WatcherId>,
}

/// The watchers that are catching up from history, and the scheduling state.
#[derive(Clone, Debug, Default)]
pub(super) struct LaggingWatchers {
    cohorts: BTreeMap<CohortId, Cohort>,
    id_last: CohortId,
    by_revision: BTreeMap<i64, CohortId>,
    by_watcher: BTreeMap<WatcherId, CohortId>,
    /// The revisions of the cohorts that a [prompt](crate::ChangesRequest::is_prompt) watcher has
    /// joined.
    prompt_revisions: BTreeSet<i64>,
    /// The watchers that skip the current page of history, either because their stream was full,
    /// or because the revision that they need was already partially read when they were added.
    skipping: BTreeSet<WatcherId>,
    /// The next revision of the history scan that lagging watchers share.
    history_next: i64,
    /// Whether the most recently chosen page of history is for the watcher that is least behind.
    /// Pages for that watcher alternate with pages of the scan that all lagging watchers share.
    serves_nearest: bool,
    /// Whether the last page ended without completing a revision.
    is_mid_revision: bool,
}

impl LaggingWatchers {
    /// Adds a watcher that needs the revision `next`, or moves it there. With `skips_page`, the
    /// watcher receives nothing up to and including the next page that completes a revision.
    pub(super) fn insert(&mut self, watcher: WatcherId, next: i64, skips_page: bool) {
        let is_prompt = self.is_prompt_watcher(watcher);
        self.remove(watcher);
        if is_prompt {
            self.mark_prompt(next);
        }
        let id = *self.by_revision.entry(next).or_insert_with(|| {
            self.id_last.0 += 1;
            self.id_last
        });
        let cohort = self.cohorts.entry(id).or_insert(Cohort { next, members: BTreeSet::new() });
        cohort.members.insert(watcher);
        self.by_watcher.insert(watcher, id);
        if skips_page {
            self.skipping.insert(watcher);
        }
    }

    /// Removes a watcher, and returns the revision that it needs next.
    pub(super) fn remove(&mut self, watcher: WatcherId) -> Option<i64> {
        visits::record();
        let id = self.by_watcher.remove(&watcher)?;
        self.skipping.remove(&watcher);
        let Cohort { next, members } = self.cohorts.get_mut(&id).expect("a watcher has a cohort");
        let next = *next;
        members.remove(&watcher);
        if members.is_empty() {
            self.cohorts.remove(&id);
            self.by_revision.remove(&next);
            self.prompt_revisions.remove(&next);
        }
        Some(next)
    }

    /// Records that the cohort at `next` has a prompt watcher.
    pub(super) fn mark_prompt(&mut self, next: i64) {
        self.prompt_revisions.insert(next);
    }

    pub(super) fn is_prompt(&self, next: i64) -> bool {
        self.prompt_revisions.contains(&next)
    }

    pub(super) fn is_prompt_watcher(&self, watcher: WatcherId) -> bool {
        self.by_watcher.get(&watcher).is_some_and(|id| self.is_prompt(self.cohorts[id].next))
    }

    /// The oldest revision that a prompt watcher needs.
    pub(super) fn oldest_prompt(&self) -> Option<i64> {
        self.prompt_revisions.first().copied()
    }

    pub(super) fn len(&self) -> usize {
        self.by_watcher.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_watcher.is_empty()
    }

    /// The watchers whose next revision is in `revisions`.
    pub(super) fn needing(&self, revisions: impl RangeBounds<i64>) -> Vec<WatcherId> {
        let cohorts = self.by_revision.range(revisions).map(|(_, id)| &self.cohorts[id]);
        cohorts.flat_map(|cohort| &cohort.members).copied().collect()
    }

    pub(super) fn of_stream(&self, stream: u64) -> Vec<WatcherId> {
        self.by_watcher.range((stream, i64::MIN)..=(stream, i64::MAX)).map(|(id, _)| *id).collect()
    }

    /// The streams that have lagging watchers.
    pub(super) fn streams(&self) -> impl Iterator<Item = u64> {
        distinct_streams(|from| {
            self.by_watcher.range((from, Bound::Unbounded)).next().map(|it| it.0)
        })
    }

    /// The first revision that a watcher needs from a page that starts at `begin`, or `None` if the
    /// page is not for this watcher.
    pub(super) fn wants_from(&self, watcher: WatcherId, begin: i64) -> Option<i64> {
        let next = self.cohorts[&self.by_watcher[&watcher]].next;
        (begin <= next && !self.skipping.contains(&watcher)).then_some(next)
    }

    /// After the revisions `begin..end` were delivered, advances the watchers that needed them to
    /// `end`. Watchers that skipped this page do not advance.
    pub(super) fn on_read(&mut self, begin: i64, end: i64) {
        self.is_mid_revision = begin == end;
        if self.history_next == begin {
            self.history_next = end;
        }
        if self.is_mid_revision {
            return;
        }

        // Take the skipping watchers out during the merge, so that they keep their revisions.
        let mut skipped = Vec::new();
        for watcher in std::mem::take(&mut self.skipping) {
            let is_prompt = self.is_prompt_watcher(watcher);
            skipped.extend(self.remove(watcher).map(|next| (watcher, next, is_prompt)));
        }
        self.merge(begin, end);
        for (watcher, next, is_prompt) in skipped {
            self.insert(watcher, next, false);
            if is_prompt {
                self.mark_prompt(next);
            }
        }
    }

    /// Merges the cohorts at `begin..=end` into one at `end`.
    fn merge(&mut self, begin: i64, end: i64) {
        let ids: Vec<_> = self.by_revision.range(begin..=end).map(|(_, id)| *id).collect();
        let largest = ids.iter().copied().max_by_key(|id| self.cohorts[id].members.len());
        let Some(largest) = largest else { return };
        let mut merged = self.take_cohort(largest);
        for id in ids.into_iter().filter(|id| *id != largest) {
            for watcher in self.take_cohort(id) {
                visits::record();
                self.by_watcher.insert(watcher, largest);
                merged.insert(watcher);
            }
        }
        self.cohorts.insert(largest, Cohort { next: end, members: merged });
        self.by_revision.insert(end, largest);
        let removed_count = self.prompt_revisions.extract_if(begin..=end, |_| true).count();
        if removed_count > 0 {
            self.mark_prompt(end);
        }
    }

    fn take_cohort(&mut self, id: CohortId) -> BTreeSet<WatcherId> {
        let cohort = self.cohorts.remove(&id).expect("a revision has a cohort");
        self.by_revision.remove(&cohort.next);
        cohort.members
    }

    /// Chooses the revision at which the next page of history starts. The previous page ended at
    /// `read_upto`. `is_ready` returns whether a stream can accept events.
    pub(super) fn next(&mut self, read_upto: i64, is_ready: impl Fn(u64) -> bool) -> Option<i64> {
        if !self.streams().any(&is_ready) {
            return None;
        }
        let is_needed = |revision: &i64| {
            self.by_revision.get(revision).is_some_and(|id| {
                let members = &self.cohorts[id].members;
                distinct_streams(|from| members.range((from, Bound::Unbounded)).next())
                    .any(&is_ready)
            })
        };
        // Finish a partially read revision first. It would never complete if pages for other
        // watchers were read in between.
        if self.is_mid_revision && is_needed(&read_upto) {
            return Some(read_upto);
        }
        self.serves_nearest = !self.serves_nearest;
        let mut revisions = self.by_revision.keys().copied();
        if self.serves_nearest {
            return revisions.rfind(is_needed);
        }
        if !is_needed(&self.history_next) {
            self.history_next = revisions.find(is_needed)?;
        }
        Some(self.history_next)
    }
}

/// The streams of a sorted set of watchers, with one lookup per stream. `first_from` returns the
/// set's first watcher that satisfies a lower bound.
fn distinct_streams<'a>(
    first_from: impl Fn(Bound<WatcherId>) -> Option<&'a WatcherId>,
) -> impl Iterator<Item = u64> {
    let mut from = Bound::Unbounded;
    std::iter::from_fn(move || {
        visits::record();
        let (stream, _) = *first_from(from)?;
        from = Bound::Excluded((stream, i64::MAX));
        Some(stream)
    })
}
