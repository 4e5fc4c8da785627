//! The writes that every template has acknowledged, and the comparison of reads with them.

use std::{collections::BTreeMap, sync::LazyLock};

use kvraft_base::Prng;

/// A few values of this size fill a journal segment, and move the records out of the table.
const LARGE: usize = 11_500;
const SMALL: usize = 40;
const DELETED: usize = 0;

/// The key and the value's size of each write.
#[rustfmt::skip]
const PLAN: [(&str, usize); 22] = [
    ("a", LARGE), ("b", LARGE), ("c", LARGE), ("d", LARGE), ("e", LARGE), ("f", LARGE),
    ("g", SMALL),
    ("a", SMALL), ("b", LARGE), ("c", DELETED), ("h", LARGE), ("d", LARGE), ("i", LARGE),
    ("h", LARGE), ("e", LARGE),
    ("i", LARGE), ("j", LARGE), ("j", LARGE), ("k", SMALL),
    ("g", SMALL), ("l", SMALL),
    ("m", SMALL),
];

/// The number of writes in each earlier copy of a template.
pub(crate) const EARLIER_COUNTS: [usize; 3] = [7, CHECKPOINTED_COUNT, 19];
/// The number of writes in a template's table. The later ones are only in its journal.
pub(crate) const CHECKPOINTED_COUNT: usize = 15;
/// The number of writes in a template. The last write of [`WRITES`] follows a recovery.
pub(crate) const TEMPLATE_COUNT: usize = PLAN.len() - 1;

/// One revision of one key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Record {
    pub(crate) key: String,
    pub(crate) revision: u64,
    /// `None` for a deletion.
    pub(crate) value: Option<Vec<u8>>,
}

pub(crate) static WRITES: LazyLock<Vec<Record>> = LazyLock::new(|| {
    let record = |(revision, (key, size)): (u64, (&str, usize))| {
        let mut value = vec![0; size];
        Prng::new(revision).fill(&mut value);
        Record { key: key.to_owned(), revision, value: (size != DELETED).then_some(value) }
    };
    // An empty store has revision 1.
    (2..).zip(PLAN).map(record).collect()
});

/// The writes of another cluster: the same keys, revisions and sizes, with other values.
pub(crate) fn twin_writes() -> Vec<Record> {
    let mut writes = WRITES.clone();
    for value in writes.iter_mut().filter_map(|record| record.value.as_mut()) {
        value.reverse();
    }
    writes
}

/// The newest of `records` for each key that is not deleted.
pub(crate) fn live<'a>(
    records: impl IntoIterator<Item = &'a Record>,
) -> BTreeMap<&'a str, &'a Record> {
    let mut newest: BTreeMap<_, _> = records.into_iter().map(|it| (it.key.as_str(), it)).collect();
    newest.retain(|_, record| record.value.is_some());
    newest
}

/// A server's responses to linearizable reads of all keys.
#[derive(Debug, Default)]
pub(crate) struct Reading {
    pub(crate) records: Vec<Record>,
    /// The keys whose read failed with an error that names damage.
    pub(crate) refused: Vec<String>,
}

impl Reading {
    /// The largest number of writes, up to `count`, after which the store had these contents.
    pub(crate) fn matching_count(&self, count: usize) -> Option<usize> {
        let served = live(&self.records);
        (0..=count).rev().find(|count| {
            let mut expected = live(&WRITES[..*count]);
            expected.retain(|key, _| !self.refused.iter().any(|refused| refused == key));
            expected == served
        })
    }

    /// A served record that was never written.
    pub(crate) fn invented(&self) -> Option<&Record> {
        self.records.iter().find(|record| !WRITES.contains(record))
    }
}

/// Formats records as `KEY@REVISION`.
pub(crate) fn describe<'a>(records: impl IntoIterator<Item = &'a Record>) -> String {
    let names = records.into_iter().map(|record| format!("{}@{}", record.key, record.revision));
    format!("[{}]", names.collect::<Vec<_>>().join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading_after(count: usize) -> Reading {
        let records = live(&WRITES[..count]).into_values().cloned().collect();
        Reading { records, refused: Vec::new() }
    }

    #[test]
    fn reading_matches_only_the_writes_that_produced_it() {
        for count in 0..=TEMPLATE_COUNT {
            assert_eq!(reading_after(count).matching_count(TEMPLATE_COUNT), Some(count));
        }
    }

    #[test]
    fn missing_key_matches_only_if_its_read_was_refused() {
        let mut reading = reading_after(TEMPLATE_COUNT);
        let missing = reading.records.remove(0);
        assert_eq!(reading.matching_count(TEMPLATE_COUNT), None);
        reading.refused.push(missing.key);
        assert_eq!(reading.matching_count(TEMPLATE_COUNT), Some(TEMPLATE_COUNT));
    }

    #[test]
    fn changed_value_is_invented() {
        let mut reading = reading_after(TEMPLATE_COUNT);
        assert_eq!(reading.invented(), None);
        reading.records[1].value.as_mut().unwrap()[0] ^= 1;
        assert_eq!(reading.invented(), Some(&reading.records[1]));
    }
}
