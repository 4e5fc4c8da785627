//! The events of one large revision, measured for each group of watchers.
//!
//! A deletion has no size limit, and its watchers must receive it in one message that begins with
//! its size. The hub therefore reads a large revision once to measure it, and divides each group's
//! events into pieces. The first pieces keep their encoding, which all streams share. Each stream
//! reads the other pieces again while it sends them.
//!
//! Invariant: `kept_bytes <= WatchOptions::kept_size_bytes_max()`.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvraft_base::Writer;

use super::{WatchOptions, deferred::Piece, encode::prev_kv_of, interests::Interests};
use crate::{
    api::changes::KeyChange,
    types::event::{encode_event, event_field_size},
};

/// The most changes that reading one piece visits, including those of other keys.
const PIECE_CHANGE_COUNT_MAX: u32 = if cfg!(test) { 8 } else { 4096 };

#[derive(Clone, Debug, Default)]
pub(super) struct MeasuredRevision {
    /// The events of each group, by its id in [`Interests`].
    groups: BTreeMap<usize, GroupEvents>,
    /// The size of the events whose encoding is kept.
    kept_bytes: usize,
}

#[derive(Clone, Debug, Default)]
struct GroupEvents {
    pieces: Vec<Piece>,
    /// The encoding of the last piece, unless it is not kept.
    writer: Option<Writer>,
}

impl MeasuredRevision {
    /// Adds the revision's next change to each group that watches it.
    pub(super) fn add(
        &mut self,
        change: &KeyChange,
        interests: &Interests,
        options: &WatchOptions,
    ) {
        interests.visit(&change.key, change.is_delete, &mut |id, interest| {
            let prev_kv = prev_kv_of(change, interest.with_prev);
            let size_bytes =
                event_field_size(change.is_delete, change.kv.len(), prev_kv.map(Bytes::len));
            let group = self.groups.entry(id).or_default();
            let piece = group.piece_for(change.sub, size_bytes, options);
            piece.add(change.sub, size_bytes, prev_kv.is_some());
            let Some(writer) = &mut group.writer else { return };
            if self.kept_bytes + size_bytes <= options.kept_size_bytes_max() {
                self.kept_bytes += size_bytes;
                encode_event(change.is_delete, &change.kv, prev_kv, writer);
            } else {
                self.kept_bytes -= writer.len();
                group.writer = None;
            }
        });
    }

    /// The id and the pieces of each group.
    pub(super) fn into_groups(self) -> impl Iterator<Item = (usize, Vec<Piece>)> {
        self.groups.into_iter().map(|(id, mut group)| {
            group.finish_piece();
            (id, group.pieces)
        })
    }
}

impl GroupEvents {
    /// The last piece, or a new one if the event at `sub` does not fit into it.
    fn piece_for(&mut self, sub: u32, size_bytes: usize, options: &WatchOptions) -> &mut Piece {
        let has_room = |piece: &Piece| {
            piece.size_bytes + size_bytes <= options.piece_size_bytes_max()
                && sub - piece.subs.start < PIECE_CHANGE_COUNT_MAX
        };
        if !self.pieces.last().is_some_and(has_room) {
            self.finish_piece();
            self.pieces.push(Piece { subs: sub..sub, ..Piece::default() });
            self.writer = Some(Writer::new());
        }
        self.pieces.last_mut().expect("a piece with room exists")
    }

    fn finish_piece(&mut self) {
        if let (Some(piece), Some(writer)) = (self.pieces.last_mut(), self.writer.take()) {
            // Copied, because the writer's spare capacity would not count toward any limit.
            piece.encoded = Some(Bytes::copy_from_slice(writer.as_slice()));
        }
    }
}
