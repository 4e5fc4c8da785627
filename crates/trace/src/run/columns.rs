//! Columns of numbers, encoded to suit a general-purpose compressor.
//!
//! Numbers use LEB128: seven bits per byte, least significant first, with the high bit set on all
//! bytes but the last. Deltas are zigzag-encoded first, so that small ones of either sign stay
//! small: 0, -1, 1, -2, 2 become 0, 1, 2, 3, 4.

use std::collections::BTreeMap;

/// The maximum stored number; greater ones are clamped. The limit keeps every zigzag-encoded delta
/// below 2^53, up to which JavaScript numbers are exact.
pub(super) const NUMBER_MAX: u64 = (1 << 52) - 1;

#[derive(Debug, Default)]
pub(super) struct Column {
    pub(super) bytes: Vec<u8>,
    /// The count of numbers written.
    pub(super) count: usize,
    /// The last number written for each owner, usually a node. Deltas are computed per owner.
    before: BTreeMap<u16, u64>,
}

impl Column {
    pub(super) fn byte(&mut self, byte: u8) {
        self.bytes.push(byte);
        self.count += 1;
    }

    /// Writes a number without delta encoding.
    pub(super) fn plain(&mut self, number: u64) {
        self.put(number.min(NUMBER_MAX));
    }

    fn put(&mut self, mut rest: u64) {
        while 0x7f < rest {
            self.bytes.push(u8::try_from(rest & 0x7f).expect("seven bits") | 0x80);
            rest >>= 7;
        }
        self.bytes.push(u8::try_from(rest).expect("at most seven bits are left"));
        self.count += 1;
    }

    /// Writes `number` as a delta from the previous number of `owner` (usually a node). The first
    /// delta is from 0.
    pub(super) fn delta(&mut self, owner: u16, number: u64) {
        let number = number.min(NUMBER_MAX);
        let before = self.before.insert(owner, number).unwrap_or(0);
        let zigzag =
            if before <= number { (number - before) << 1 } else { ((before - number) << 1) - 1 };
        self.put(zigzag);
    }
}

#[derive(Debug)]
pub(super) struct ColumnReader<'a> {
    bytes: &'a [u8],
    before: BTreeMap<u16, u64>,
}

impl<'a> ColumnReader<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, before: BTreeMap::new() }
    }

    /// The next byte; `None` at the end.
    pub(super) fn byte(&mut self) -> Option<u8> {
        let (first, rest) = self.bytes.split_first()?;
        self.bytes = rest;
        Some(*first)
    }

    /// Reads the next number. Returns `None` at the end, or if it is not a valid number below 2^56.
    pub(super) fn plain(&mut self) -> Option<u64> {
        let mut number = 0;
        for place in 0..8 {
            let byte = self.byte()?;
            number |= u64::from(byte & 0x7f) << (7 * place);
            if byte & 0x80 == 0 {
                return Some(number);
            }
        }
        None
    }

    /// Reads a delta, and returns it added to the previous number of `owner` (usually a node).
    pub(super) fn delta(&mut self, owner: u16) -> Option<u64> {
        let zigzag = self.plain()?;
        let before = self.before.get(&owner).copied().unwrap_or(0);
        let number = if zigzag & 1 == 0 {
            before.checked_add(zigzag >> 1)?
        } else {
            before.checked_sub((zigzag >> 1) + 1)?
        };
        self.before.insert(owner, number);
        Some(number)
    }

    pub(super) fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.bytes.split_at_checked(count)?;
        self.bytes = rest;
        Some(taken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_deltas_round_trip() {
        let numbers = [0, 1, 127, 128, 5, 16_384, 3, 1 << 40, 7, NUMBER_MAX, 0, NUMBER_MAX - 1];
        let mut plain = Column::default();
        let mut delta = Column::default();
        for (number, owner) in numbers.into_iter().zip([0, 1].into_iter().cycle()) {
            plain.plain(number);
            delta.delta(owner, number);
        }
        let mut read = ColumnReader::new(&plain.bytes);
        assert!(numbers.iter().all(|number| read.plain() == Some(*number)));
        let mut read = ColumnReader::new(&delta.bytes);
        for (number, owner) in numbers.into_iter().zip([0, 1].into_iter().cycle()) {
            assert_eq!(read.delta(owner), Some(number));
        }
        assert_eq!((read.plain(), plain.count), (None, numbers.len()));
    }

    #[test]
    fn malformed_input_is_rejected() {
        assert_eq!(ColumnReader::new(&[0x80]).plain(), None);
        assert_eq!(ColumnReader::new(&[0xff; 9]).plain(), None);
        assert_eq!(ColumnReader::new(&[1]).delta(0), None, "the delta would be negative");
        assert_eq!(ColumnReader::new(&[1, 2]).take(3), None);
    }
}
