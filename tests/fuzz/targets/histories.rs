//! Fuzzes the histories that `kvraft check` reads.

#![no_main]

use kvraft_fuzzing::read_bounded;
use kvraft_sim::{History, judge};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| read_bounded(data, |bytes| {
    if let Ok(history) = History::from_jsonl(&String::from_utf8_lossy(bytes)) {
        drop(judge(&history, 1000));
        assert_eq!(History::from_jsonl(&history.to_jsonl()), Ok(history));
    }
}));
