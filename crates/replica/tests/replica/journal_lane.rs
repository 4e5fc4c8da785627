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
    let sync_count = |backlog: u64| {
        let disk = formatted_disk(A, founders(), 1);
        let options = kvraft_replica::OpenOptions::new(A, CLUSTER);
        let mut lane = kvraft_replica::open(&disk, options, Now::default()).unwrap().journal;
        let (before, mut outputs) = (disk.stats().sync_count, Vec::new());
        lane.persist(&mut (1..=backlog).flat_map(inputs).collect(), &mut outputs);
        assert!(matches!(outputs[..], [LaneOutput::Node(NodeIn::Durable(id))] if id.0 == backlog));
        assert_eq!(disk.stats().sync_count - before, 1);
        lane.maintain(&mut outputs);
        assert!(outputs.iter().any(
            |it| matches!(it, LaneOutput::Node(NodeIn::Remembered(met)) if met[&B] == backlog)
        ));
        assert!(outputs.iter().any(|it| matches!(it, LaneOutput::Node(NodeIn::Released(_)))));
        disk.stats().sync_count - before
    };
    assert_eq!(sync_count(20), sync_count(1));
}
