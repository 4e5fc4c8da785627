//! File content stored in copy-on-write pages.
//!
//! A run often copies its disks to test power loss, and rarely writes to a copy. A copy therefore
//! costs one pointer per page, and old content is preserved by keeping its page.
//!
//! Invariants:
//! - `places.len() == size.div_ceil(PAGE_SIZE_BYTES)`;
//! - an empty slot reads as zeroes, and all bytes beyond the size are zero.

use std::sync::Arc;

/// The unit of sharing and of the page cache: writes dirty, and syncs flush, whole pages.
pub(super) const PAGE_SIZE_BYTES: usize = 4096;

/// One page's bytes; cheap to clone.
pub(super) type Page = Arc<[u8; PAGE_SIZE_BYTES]>;

const ZEROES: [u8; PAGE_SIZE_BYTES] = [0; PAGE_SIZE_BYTES];

/// Returns a page's bytes, or zeroes for an empty slot.
pub(super) fn content(page: Option<&Page>) -> &[u8; PAGE_SIZE_BYTES] {
    page.map_or(&ZEROES, |page| page)
}

/// Returns a slot's bytes for writing, copying the page if it is shared.
pub(super) fn content_mut(place: &mut Option<Page>) -> &mut [u8; PAGE_SIZE_BYTES] {
    Arc::make_mut(place.get_or_insert_with(|| Arc::new(ZEROES)))
}

#[derive(Clone, Debug, Default)]
pub(super) struct Pages {
    places: Vec<Option<Page>>,
    size: usize,
}

impl Pages {
    pub(super) fn size(&self) -> usize {
        self.size
    }

    /// The page with this index, or `None` if its slot is empty.
    pub(super) fn page(&self, number: usize) -> Option<&Page> {
        self.places.get(number)?.as_ref()
    }

    /// Replaces a whole page. The new page must be zero beyond the file size.
    pub(super) fn set_page(&mut self, number: usize, page: Option<Page>) {
        if let Some(place) = self.places.get_mut(number) {
            *place = page;
        }
    }

    /// Whether both have the same content. Shared pages need no comparison.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.size == other.size
            && self.places.iter().zip(&other.places).all(|(left, right)| match (left, right) {
                (Some(left), Some(right)) if Arc::ptr_eq(left, right) => true,
                (None, None) => true,
                _ => content(left.as_ref()) == content(right.as_ref()),
            })
    }

    /// Returns false, and reads nothing, if the range extends past the end.
    pub(super) fn read_at(&self, offset: usize, buffer: &mut [u8]) -> bool {
        if offset.checked_add(buffer.len()).is_none_or(|end| self.size < end) {
            return false;
        }
        let mut rest = buffer;
        let mut at = offset;
        while !rest.is_empty() {
            let start = at % PAGE_SIZE_BYTES;
            let count = rest.len().min(PAGE_SIZE_BYTES - start);
            let (piece, after) = rest.split_at_mut(count);
            match self.page(at / PAGE_SIZE_BYTES) {
                Some(page) => piece.copy_from_slice(&page[start..start + count]),
                None => piece.fill(0),
            }
            at += count;
            rest = after;
        }
        true
    }

    /// Reads into a new buffer without zeroing it first.
    pub(super) fn read_vec(&self, offset: usize, size: usize) -> Option<Vec<u8>> {
        let end = offset.checked_add(size).filter(|end| *end <= self.size)?;
        let mut bytes = Vec::with_capacity(size);
        let mut at = offset;
        while at < end {
            let start = at % PAGE_SIZE_BYTES;
            let count = (end - at).min(PAGE_SIZE_BYTES - start);
            let page = content(self.page(at / PAGE_SIZE_BYTES));
            bytes.extend_from_slice(&page[start..start + count]);
            at += count;
        }
        Some(bytes)
    }

    pub(super) fn write_at(&mut self, offset: usize, bytes: &[u8]) {
        self.resize(self.size.max(offset + bytes.len()));
        let mut rest = bytes;
        let mut at = offset;
        while !rest.is_empty() {
            let start = at % PAGE_SIZE_BYTES;
            let (piece, after) = rest.split_at(rest.len().min(PAGE_SIZE_BYTES - start));
            write_piece(&mut self.places[at / PAGE_SIZE_BYTES], start, piece);
            at += piece.len();
            rest = after;
        }
    }

    /// Truncates, or extends with zeroes.
    pub(super) fn resize(&mut self, size: usize) {
        if size == self.size {
            return;
        }
        self.places.resize(size.div_ceil(PAGE_SIZE_BYTES), None);
        let border = size % PAGE_SIZE_BYTES;
        if size < self.size
            && border > 0
            && let Some(last) = self.places.last_mut()
            && content(last.as_ref())[border..] != ZEROES[border..]
        {
            content_mut(last)[border..].fill(0);
        }
        self.size = size;
    }
}

/// Writes into one slot. A shared page that is fully overwritten is not copied first.
fn write_piece(place: &mut Option<Page>, start: usize, piece: &[u8]) {
    if let Ok(whole) = <&[u8; PAGE_SIZE_BYTES]>::try_from(piece) {
        match place.as_mut().and_then(Arc::get_mut) {
            Some(own) => *own = *whole,
            // Building the `Arc` from a slice copies the page once, without an intermediate copy on
            // the stack.
            None => *place = Arc::<[u8]>::from(&whole[..]).try_into().ok(),
        }
    } else {
        content_mut(place)[start..start + piece.len()].copy_from_slice(piece);
    }
}
