//! The changes of a page that match one group of watchers.
//!
//! Thousands of groups may match the same page, so each needs only one bit per change.

/// A set of positions in a page.
#[derive(Debug, Default)]
pub(super) struct Places {
    words: Vec<u64>,
}

const WORD_BITS: usize = u64::BITS as usize;

impl Places {
    pub(super) fn insert(&mut self, place: usize) {
        let index = place / WORD_BITS;
        if self.words.len() <= index {
            self.words.resize(index + 1, 0);
        }
        self.words[index] |= 1 << (place % WORD_BITS);
    }

    /// The items of `page` at these positions, in order.
    pub(super) fn select<T>(self, page: &[T]) -> Vec<&T> {
        let count: u32 = self.words.iter().copied().map(u64::count_ones).sum();
        let mut selected = Vec::with_capacity(count as usize);
        for (mut word, items) in self.words.into_iter().zip(page.chunks(WORD_BITS)) {
            while word != 0 {
                selected.push(&items[word.trailing_zeros() as usize]);
                // Clear the lowest set bit.
                word &= word - 1;
            }
        }
        selected
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selection_crosses_word_boundaries() {
        let page = Vec::from_iter(0..200_usize);
        let wanted = [0, 1, 63, 64, 199];
        let mut places = Places::default();
        wanted.into_iter().for_each(|place| places.insert(place));
        assert!(places.select(&page).into_iter().eq(&wanted));
    }
}
