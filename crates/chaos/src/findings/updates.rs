//! Reduces a put to the update that it made, which stays the same when the put is retried.

/// A number with this many digits is taken for a timestamp.
const TIMESTAMP_DIGIT_COUNT: usize = 10;

/// The number of decimal places that are compared.
const DECIMAL_PLACE_COUNT: usize = 6;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Update {
    /// Stores this value, without its timestamps.
    Store(Vec<u8>),
    /// Inserts this text into the previous value.
    Insert(Vec<u8>),
    /// Adds these amounts to the numbers in the previous value.
    Add(Vec<i128>),
}

impl Update {
    pub(super) fn store(value: &[u8]) -> Self {
        Self::Store(without_timestamps(value))
    }

    /// The update that turned `old` into `new`, if `new` appears to be computed from `old`.
    pub(super) fn between(old: &[u8], new: &[u8]) -> Option<Self> {
        if words(old).count() == words(new).count() {
            let numbers = words(old).zip(words(new)).filter(|(_, new)| !is_timestamp(new));
            let amounts = numbers.filter_map(|(old, new)| Some(number(new)? - number(old)?));
            let amounts: Vec<_> = amounts.filter(|amount| *amount != 0).collect();
            if !amounts.is_empty() {
                return Some(Self::Add(amounts));
            }
        }
        let prefix = old.iter().zip(new).take_while(|(old, new)| old == new).count();
        let inserted = new[prefix..].strip_suffix(&old[prefix..]).filter(|it| !it.is_empty());
        inserted.map(without_timestamps).or_else(|| added_words(old, new)).map(Self::Insert)
    }
}

fn without_timestamps(value: &[u8]) -> Vec<u8> {
    let words: Vec<_> = words(value).filter(|word| !is_timestamp(word)).collect();
    if words.is_empty() { value.to_vec() } else { words.join(&b' ') }
}

/// The words that `new` adds to `old`, if it otherwise changes only numbers, such as a length.
fn added_words(old: &[u8], new: &[u8]) -> Option<Vec<u8>> {
    let mut old = words(old).peekable();
    let mut added = Vec::new();
    for word in words(new) {
        let is_kept = old.next_if(|it| *it == word || (is_number(it) && is_number(word))).is_some();
        added.extend((!is_kept && !is_timestamp(word)).then_some(word));
    }
    (old.next().is_none() && !added.is_empty()).then(|| added.join(&b' '))
}

/// Splits a value at punctuation, except within numbers and times of day.
pub(super) fn words(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    let is_inner = |byte: &u8| matches!(byte, b'.' | b':');
    let is_word = move |it: &u8| it.is_ascii_alphanumeric() || !it.is_ascii() || is_inner(it);
    let runs = value.split(move |byte| !is_word(byte) && *byte != b'-');
    let words = runs.map(move |run| &run[run.iter().take_while(|it| is_inner(it)).count()..]);
    words.filter(|word| !word.is_empty())
}

pub(super) fn is_timestamp(word: &[u8]) -> bool {
    let count = |byte| word.iter().filter(|it| **it == byte).count();
    let is_numeric = word.iter().all(|it| it.is_ascii_digit() || b".:-TZ".contains(it));
    // A number with a leading zero is a padded counter.
    let digit_count = word.iter().take_while(|it| it.is_ascii_digit()).count();
    is_numeric && (count(b':') >= 2 || (digit_count >= TIMESTAMP_DIGIT_COUNT && word[0] != b'0'))
}

pub(super) fn is_number(word: &[u8]) -> bool {
    is_timestamp(word) || number(word).is_some()
}

/// The numbers in a value, including those after a label as in `count:7`, but not timestamps.
pub(super) fn numbers(value: &[u8]) -> impl Iterator<Item = i128> {
    let words = words(value).filter(|word| !is_timestamp(word));
    let unlabelled = words.filter_map(|word| word.rsplit(|byte| *byte == b':').next());
    unlabelled.filter(|word| !is_timestamp(word)).filter_map(number)
}

/// Parses a decimal number into a fixed-point one.
fn number(word: &[u8]) -> Option<i128> {
    let text = str::from_utf8(word).ok().filter(|text| text.len() <= 30)?;
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    format!("{whole}{fraction:0<0$.0$}", DECIMAL_PLACE_COUNT).parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn between(old: &str, new: &str) -> Option<Update> {
        Update::between(old.as_bytes(), new.as_bytes())
    }

    #[test]
    fn equal_amounts_and_insertions_are_the_same_update() {
        assert_eq!(between("9", "12"), between("-1", "2"));
        assert_eq!(
            between(r#"{"sum":1.5,"by":"a"}"#, r#"{"sum":4.5,"by":"b"}"#),
            between("0", "3")
        );
        assert_eq!(between(r#"["a"]"#, r#"["a","b"]"#), between("a,b", "a,b,b"));
        assert_eq!(between("n=1 [a]", "n=2 [a b]"), between("a", "a b"));
        assert_ne!(between("1", "2"), between("2", "4"));
        assert_ne!(between("1", "1,2"), between("1,2", "1,2,3"));
        assert_eq!([between("up", "down"), between("up", "up")], [None, None]);
    }

    #[test]
    fn timestamps_are_ignored() {
        let store = |text: &str| Update::store(text.as_bytes());
        assert_eq!(store("job 7 at 1700000000.25"), store("job 7 at 1700000001.5"));
        assert_eq!(store("job 7 2030-01-02T03:04:05Z"), store("job 7 2030-01-02T03:04:06Z"));
        assert_ne!(store("job 7"), store("job 8"));
        assert_ne!(store("1700000000"), store("1700000001"));
    }

    #[test]
    fn mutated_values_never_panic() {
        let old = br#"{"sum":-12.5,"at":"03:04:05","items":["a"]}"#;
        kvraft_fuzzing::read_mutated(&[old], 500, |new| drop(Update::between(old, new)));
    }
}
