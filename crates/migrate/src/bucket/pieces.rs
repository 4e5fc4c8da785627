//! Reads a file's body from its objects, and downloads each of them once if the reads ascend.

use std::{collections::VecDeque, ops::Range};

use bytes::Bytes;
use futures::future::try_join_all;

use super::{
    Store,
    manifest::{FileEntry, Run},
    store::{Result, if_found},
};

/// The largest object of a changes file.
pub(super) const PIECE_SIZE_BYTES_MAX: usize = 1 << 20;
pub(super) const PIECES_IN_FLIGHT: usize = 8;

/// A position among the objects. Their sizes are not recorded, so a backward read starts again.
#[derive(Debug, Default)]
pub(super) struct Cursor {
    /// The offset in the body of the first piece in `fetched`.
    offset: u64,
    fetched: VecDeque<Bytes>,
    /// The index of the piece after `fetched`.
    next: usize,
    /// The object after `fetched`, if it is missing.
    missing: Option<String>,
}

impl Cursor {
    /// Passes pieces that cover `range` to `take`, each with its offset in the body. Stops at a
    /// missing object, and returns its name.
    pub(super) async fn read(
        &mut self,
        store: &Store,
        name: &str,
        file: &FileEntry,
        range: Range<u64>,
        mut take: impl FnMut(u64, &[u8]),
    ) -> Result<Option<String>> {
        // A base or an uploaded file is one object of any size.
        if let [run @ Run { count: 1, .. }] = file.runs[..] {
            let object = run.object(name, run.first);
            let found = if_found(store.get_range(&object, range.clone()).await)?;
            let Some(bytes) = found else { return Ok(Some(object)) };
            take(range.start, &bytes);
            return Ok(None);
        }
        if range.start < self.offset {
            *self = Self::default();
        }
        loop {
            if self.fetched.is_empty() && self.missing.is_none() {
                self.fetch(store, name, file).await?;
            }
            let Some(piece) = self.fetched.front() else { return Ok(self.missing.clone()) };
            take(self.offset, piece);
            let end = self.offset + piece.len() as u64;
            if end >= range.end {
                return Ok(None);
            }
            self.offset = end;
            self.fetched.pop_front();
        }
    }

    async fn fetch(&mut self, store: &Store, name: &str, file: &FileEntry) -> Result<()> {
        // The read-ahead starts small, because a search by time reads only the first piece.
        let count = self.next.clamp(1, PIECES_IN_FLIGHT);
        let get = |object: String| async move {
            let found = store.get(&object, PIECE_SIZE_BYTES_MAX, PIECE_SIZE_BYTES_MAX).await;
            Result::Ok((if_found(found)?, object))
        };
        let requests = file.objects(name).skip(self.next).take(count).map(get);
        for (found, object) in try_join_all(requests).await? {
            let Some((bytes, _)) = found else {
                self.missing = Some(object);
                break;
            };
            self.fetched.push_back(bytes);
            self.next += 1;
        }
        Ok(())
    }
}
