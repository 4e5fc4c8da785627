//! Tests of the journal lane's batching.

use bytes::Bytes;
use kvraft_base::{Entry, EntryKind, HardState, Index, Term, Write, WriteId};
use kvraft_replica::{JournalCheck, JournalIn, LaneOutput, NodeIn, Now};
use kvraft_store::{Directories, RetentionBounds};

use crate::harness::{A, B, CLUSTER, formatted_disk, founders};

/// The inputs that arrive during one slow sync.
fn inputs(number: u64) -> [JournalIn; 4] {
    let write = Write {
        id: WriteId(number),
        hard_state: HardState { term: Term(1), ..HardState::default() },
        truncate_from: None,
        entries: vec![Entry::new(Term(1), Index(number), EntryKind::Noop, Bytes::new())],
    };
    [
        JournalIn::Write(write),
        JournalIn::Release {
            needs: RetentionBounds::default(),
            lagging_match: None,
            checkpointed: Index::ZERO,
        },
        JournalIn::Check(JournalCheck::Verify { first: Index(1), size_bytes: 1 }),
        JournalIn::Remember(Directories::from([(B, number)])),
    ]
}

#[test]
fn syncs_per_batch_do_not_grow_with_the_backlog() {
    let sync_count =
        |backlog: u64| {
            let disk = formatted_disk(A, founders(), 1);
            let options = kvraft_replica::OpenOptions::new(A, CLUSTER);
            let mut lane = kvraft_replica::open(&disk, options, Now::default()).unwrap().journal;
            // These writes make the first segment grow from its few KiB to the usual size.
            lane.step(Now::default(), &mut (1..=5).flat_map(inputs).collect(), &mut Vec::new());
            let last = 5 + backlog;
            let before = disk.stats().sync_count;
            let mut outputs = Vec::new();
            lane.persist(&mut (6..=last).flat_map(inputs).collect(), &mut outputs);
            assert!(matches!(outputs[..], [LaneOutput::Node(NodeIn::Durable(id))] if id.0 == last));
            assert_eq!(disk.stats().sync_count - before, 1);
            lane.maintain(&mut outputs);
            assert!(outputs.iter().any(
                |it| matches!(it, LaneOutput::Node(NodeIn::Remembered(met)) if met[&B] == last)
            ));
            assert!(outputs.iter().any(|it| matches!(it, LaneOutput::Node(NodeIn::Released(_)))));
            disk.stats().sync_count - before
        };
    assert_eq!(sync_count(1000), sync_count(1));
}

#[test]
fn whole_log_is_not_released_while_the_table_is_damaged() {
    let disk = formatted_disk(A, founders(), 1);
    let options = crate::harness::small_options(A, 1, 1);
    let mut lane = kvraft_replica::open(&disk, options, Now::default()).unwrap().journal;
    lane.step(Now::default(), &mut (1..=20).flat_map(inputs).collect(), &mut Vec::new());
    for is_damaged in [true, false] {
        let last = Index(20);
        let needs = RetentionBounds { after: last, useful_after: last, is_scarce: true };
        let release = JournalIn::Release { needs, lagging_match: None, checkpointed: last };
        let mut outputs = Vec::new();
        lane.step(
            Now::default(),
            &mut vec![JournalIn::TableDamaged(is_damaged), release],
            &mut outputs,
        );
        let released = outputs.iter().find_map(|output| match output {
            LaneOutput::Node(NodeIn::Released(position)) => Some(position.index),
            _ => None,
        });
        assert_eq!(released == Some(Index::ZERO), is_damaged);
    }
}
