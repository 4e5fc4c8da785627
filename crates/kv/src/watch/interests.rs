//! The index of watched keys. Watchers with identical filters share the lookup and the encoded
//! events.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;

use super::{
    DeferredEvents, WatcherId, encode::Events, matched::MatchedEvents, measured::MeasuredRevision,
    places::Places, previous::PreviousKeys, ranges::Ranges, visits,
};
use crate::{
    api::changes::{Interest, KeyChange, LostPart},
    types::span_set::SpanSet,
};

#[derive(Clone, Debug)]
struct Group {
    interest: Interest,
    members: BTreeSet<WatcherId>,
}

/// An index of one feed's watchers. Watchers with the same key range and filters form a group.
#[derive(Clone, Debug, Default)]
pub(super) struct Interests {
    ids: BTreeMap<Interest, usize>,
    groups: BTreeMap<usize, Group>,
    id_next: usize,
    /// The groups that watch a single key.
    by_key: BTreeMap<Bytes, Vec<usize>>,
    ranges: Ranges,
    with_prev: PreviousKeys,
}

/// The members of one group and the events to send to them.
pub(super) struct Matched<'a> {
    pub(super) members: &'a BTreeSet<WatcherId>,
    pub(super) events: MatchedEvents<'a>,
}

impl Interests {
    /// Adds a watcher and returns its group's `Interest`. The watcher should keep that copy,
    /// because its own would keep its whole request in memory.
    pub(super) fn add(&mut self, interest: &Interest, watcher: WatcherId) -> Interest {
        let id = match self.ids.get(interest) {
            Some(id) => *id,
            None => self.add_group(interest),
        };
        let group = self.groups.get_mut(&id).expect("the id belongs to a group");
        group.members.insert(watcher);
        group.interest.clone()
    }

    fn add_group(&mut self, interest: &Interest) -> usize {
        let interest = &Interest {
            key: Bytes::copy_from_slice(&interest.key),
            range_end: Bytes::copy_from_slice(&interest.range_end),
            ..interest.clone()
        };
        let id = self.id_next;
        self.id_next += 1;
        let Interest { key, range_end, .. } = interest;
        if interest.with_prev {
            self.with_prev.insert(id, key.clone(), range_end.clone());
        }
        match range_end.as_ref() {
            [] => self.by_key.entry(key.clone()).or_default().push(id),
            [0] => self.ranges.insert(key.clone(), None, id),
            _ => self.ranges.insert(key.clone(), Some(range_end.clone()), id),
        }
        self.ids.insert(interest.clone(), id);
        let members = BTreeSet::new();
        self.groups.insert(id, Group { interest: interest.clone(), members });
        id
    }

    pub(super) fn remove(&mut self, interest: &Interest, watcher: WatcherId) {
        let id = self.ids[interest];
        let group = self.groups.get_mut(&id).expect("the id belongs to a group");
        group.members.remove(&watcher);
        if !group.members.is_empty() {
            return;
        }
        self.groups.remove(&id);
        self.with_prev.remove(id);
        self.ids.remove(interest);
        if !interest.range_end.is_empty() {
            self.ranges.remove(&interest.key, id);
            return;
        }
        let group_ids = self.by_key.get_mut(&interest.key).expect("the key is indexed");
        group_ids.retain(|other| *other != id);
        if group_ids.is_empty() {
            self.by_key.remove(&interest.key);
        }
    }

    pub(super) fn group_count(&self) -> usize {
        self.groups.len()
    }

    pub(super) fn watchers(&self) -> impl Iterator<Item = WatcherId> {
        self.groups.values().flat_map(|group| &group.members).copied()
    }

    /// A superset of the keys whose previous value some watcher needs.
    pub(super) fn with_prev(&mut self) -> Arc<SpanSet<Bytes>> {
        self.with_prev.union()
    }

    /// The revision of the first change whose previous value is needed but was not read, because
    /// its key is not in `read`.
    pub(super) fn first_without_prev(
        &self,
        changes: &[KeyChange],
        read: &SpanSet<Bytes>,
    ) -> Option<i64> {
        if self.with_prev.is_empty() {
            return None;
        }
        let lacks_prev = |change: &&KeyChange| {
            let mut is_wanted = false;
            if !read.contains(&change.key) {
                self.visit(&change.key, change.is_delete, &mut |_, interest| {
                    is_wanted |= interest.with_prev
                });
            }
            is_wanted
        };
        changes.iter().find(lacks_prev).map(|change| change.revision)
    }

    /// Whether any watcher matches a change.
    pub(super) fn is_wanted(&self, change: &KeyChange) -> bool {
        let mut is_wanted = false;
        self.visit(&change.key, change.is_delete, &mut |_, _| is_wanted = true);
        is_wanted
    }

    /// The watchers that match a change and need its lost part.
    pub(super) fn needing_lost(&self, change: &KeyChange, part: LostPart) -> Vec<WatcherId> {
        let mut watchers = Vec::new();
        self.visit(&change.key, change.is_delete, &mut |id, interest| {
            if part == LostPart::Pair || interest.with_prev {
                watchers.extend(&self.groups[&id].members);
            }
        });
        watchers
    }

    /// Visits the groups that match a change.
    pub(super) fn visit(
        &self,
        key: &[u8],
        is_delete: bool,
        visit: &mut dyn FnMut(usize, &Interest),
    ) {
        let mut visit = |id| {
            visits::record();
            let interest = &self.groups[&id].interest;
            if interest.wants(is_delete) {
                visit(id, interest);
            }
        };
        self.by_key.get(key).into_iter().flatten().copied().for_each(&mut visit);
        self.ranges.visit_containing(key, &mut visit);
    }

    /// The matching changes for each group. They are listed for only one group at a time.
    pub(super) fn matched<'a>(
        &'a self,
        changes: &'a [KeyChange],
    ) -> impl Iterator<Item = Matched<'a>> {
        let mut found: BTreeMap<usize, Places> = BTreeMap::new();
        for (place, change) in changes.iter().enumerate() {
            self.visit(&change.key, change.is_delete, &mut |id, _| {
                found.entry(id).or_default().insert(place)
            });
        }
        found.into_iter().map(move |(id, places)| {
            let Group { interest, members } = &self.groups[&id];
            let events = Events::new(places.select(changes), interest.with_prev);
            Matched { members, events: MatchedEvents::Loaded(events) }
        })
    }

    /// The events of a large revision for each group that still exists.
    pub(super) fn matched_measured(
        &self,
        revision: i64,
        measured: MeasuredRevision,
    ) -> impl Iterator<Item = Matched<'_>> {
        measured.into_groups().filter_map(move |(id, pieces)| {
            let Group { interest, members } = self.groups.get(&id)?;
            let events = DeferredEvents::new(revision, interest.clone(), pieces);
            Some(Matched { members, events: MatchedEvents::Deferred { revision, events } })
        })
    }
}
