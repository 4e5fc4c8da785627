//! Hashes of parts of the records.

use kvraft_base::{Prng, Revision};

use super::harness::{Machine, compact, delete_all, put};
use crate::{Answer, HashPart, HashProgress, Query, RecordHash, Request, WorkBudget};

/// A random history with a compaction at revision 30. The write at `altered` has another value.
fn history(seed: u64, altered: Option<u32>) -> Machine {
    let mut prng = Prng::new(seed);
    let mut machine = Machine::default();
    for number in 0..50 {
        let value = if altered == Some(number) { "wrong" } else { "right" };
        machine.request(put(prng.below(20).to_string(), value));
        if prng.chance(1, 20) {
            machine.request(Request::DeleteRange(delete_all(false)));
        }
    }
    machine.write_checkpoint(usize::MAX);
    machine.request(compact(Revision(30))).result.unwrap();
    machine
}

fn part_hashes(machine: &Machine, size_bytes: u64, slice_bytes: usize) -> Vec<u32> {
    let begin = |first| RecordHash::new(&machine.kv, HashPart { first, size_bytes });
    let mut hashes = Vec::new();
    let mut current = Some(begin(Revision(0)));
    while let Some(part) = &mut current {
        let budget = &mut WorkBudget::of_bytes(slice_bytes);
        match part.advance(&machine.kv, &machine.memory, budget).unwrap() {
            HashProgress::Unfinished => {}
            HashProgress::Compacted => panic!("no compaction is applied meanwhile"),
            HashProgress::Done { hash, next } => {
                hashes.push(hash);
                current = next.map(begin);
            }
        }
    }
    hashes
}

#[test]
fn parts_depend_on_neither_slices_nor_the_removal_of_compacted_records() {
    for seed in 0..20 {
        let mut machine = history(seed, None);
        let expected = part_hashes(&machine, 60, usize::MAX);
        assert!(expected.len() > 3, "seed {seed}");
        while machine.write_checkpoint(usize::MAX) {
            assert_eq!(part_hashes(&machine, 60, 1), expected, "seed {seed}");
        }
        let whole = machine.query(&Query::HashKv { revision: machine.kv.revision() });
        let Ok(Answer::HashKv(whole)) = whole else { panic!("{whole:?}") };
        assert_eq!(part_hashes(&machine, u64::MAX, 1), [whole.hash], "seed {seed}");
    }
}

#[test]
fn each_uncompacted_record_affects_exactly_one_part() {
    let expected = part_hashes(&history(0, None), 60, 1);
    for altered in 30..50 {
        let hashes = part_hashes(&history(0, Some(altered)), 60, 1);
        let different = hashes.iter().zip(&expected).filter(|(one, other)| one != other);
        assert_eq!(different.count(), 1, "write {altered}");
    }
}
