//! Prefetches the rows that a batch of inputs needs, on several threads, when reads miss the
//! page cache. [`super::direct_reads`] shares [`in_parallel`].
//!
//! There is no thread pool. Starting a thread costs less than a few disk reads, and no thread
//! outlives its batch, so none keeps a closed or replaced table open.

use std::{
    panic::resume_unwind,
    sync::mpsc::{Receiver, Sender},
    thread,
};

use kvraft_kv::Prefetch;
use kvraft_replica::{LaneIn, MachineIn, ReadAhead};
use kvraft_store::{TableReader, TableView};

use super::{CoreIn, inbox::CoreInbox};
use crate::disk::page_cache;

/// Bounds the concurrent disk reads. The calling thread counts as one.
const THREAD_COUNT_MAX: usize = 16;

/// The minimum number of records per prefetch thread. Fewer do not justify starting a thread.
const RECORDS_PER_THREAD_MIN: usize = 4;

#[derive(Debug)]
pub(super) struct ParallelReads(pub(super) Sender<(TableReader, Prefetch)>);

impl ReadAhead for ParallelReads {
    fn is_wanted(&mut self) -> bool {
        page_cache::take_miss()
    }

    fn start(&mut self, table: TableReader, prefetch: Prefetch) -> bool {
        self.0.send((table, prefetch)).is_ok()
    }
}

/// The main loop of the thread that prefetches in the background while the core keeps running.
/// Returns when the core is dropped.
pub(super) fn run_prefetches(prefetches: &Receiver<(TableReader, Prefetch)>, core: &CoreInbox) {
    for (table, prefetch) in prefetches {
        let has_missed = table.view().is_ok_and(|view| prefetch_in_parallel(&view, &prefetch));
        drop(table);
        core.send(CoreIn::Lane(LaneIn::Machine(MachineIn::Prefetched { has_missed })));
    }
}

/// Returns whether any read missed the page cache.
fn prefetch_in_parallel(table: &TableView, prefetch: &Prefetch) -> bool {
    let part_count = prefetch.len().div_ceil(RECORDS_PER_THREAD_MIN).clamp(1, THREAD_COUNT_MAX);
    let fetch = |part| {
        prefetch.fetch(table, part, part_count);
        page_cache::take_miss()
    };
    in_parallel(0..part_count, fetch).contains(&true)
}

/// The number of records that each thread reads.
pub(super) fn part_size(record_count: usize) -> usize {
    record_count.div_ceil(THREAD_COUNT_MAX).max(RECORDS_PER_THREAD_MIN)
}

/// Processes each part on its own thread, and returns the results in order. The calling thread
/// takes the first part, and any for which no thread can be started.
pub(super) fn in_parallel<P: Copy + Send, R: Send>(
    parts: impl Iterator<Item = P>,
    work: impl Fn(P) -> R + Sync,
) -> Vec<R> {
    thread::scope(|scope| {
        let work = &work;
        let start = |(at, part)| {
            if at == 0 {
                return (part, None);
            }
            let builder = thread::Builder::new().name("kvraft-read".into());
            (part, builder.spawn_scoped(scope, move || work(part)).ok())
        };
        let started: Vec<_> = parts.enumerate().map(start).collect();
        let finish = |(part, thread): (P, Option<thread::ScopedJoinHandle<'_, R>>)| match thread {
            Some(thread) => thread.join().unwrap_or_else(|panic| resume_unwind(panic)),
            None => work(part),
        };
        started.into_iter().map(finish).collect()
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kvraft_base::{
        ClusterId, Disk as _, Entry, EntryKind, MemberId, Members, Records as _, Revision, TableId,
        Term,
    };
    use kvraft_kv::{Command, Kv, Origin, PutRequest, Request, record_key};
    use kvraft_store::{Identity, Options, Table, format, open};

    use super::*;
    use crate::disk::RealDisk;

    /// The row key of the record of put `number`.
    fn key(number: i64) -> Bytes {
        record_key(Revision(number + 2), 0, false)
    }

    fn put(kv: &Kv, number: i64) -> Entry {
        let key = number.to_string().into();
        let value = vec![7; 1_000].into();
        let put = Request::Put(PutRequest { key, value, prev_kv: true, ..PutRequest::default() });
        let command = Command::new(Origin::default(), 0, put).encode();
        Entry::new(Term(1), kv.applied().index.next(), EntryKind::Command, command)
    }

    /// Makes a table of 1,000 records, a few in each page.
    fn fill(disk: &RealDisk) -> Kv {
        let members = Members::new([MemberId(1)]).unwrap();
        let identity =
            Identity { cluster: ClusterId(1), member: MemberId(1), members, directory: 1 };
        format(disk, &identity).unwrap();
        let mut table = open(disk, &Options::default(), None).unwrap().table;
        let mut kv = Kv::new();
        for number in 0..1_000 {
            kv.apply(&table.reader(), &put(&kv, number)).unwrap();
        }
        table.commit(&kv.pending_checkpoint(usize::MAX).unwrap().checkpoint()).unwrap();
        kv
    }

    #[test]
    fn fetched_records_no_longer_need_the_file() {
        let directory = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(directory.path()).unwrap();
        let kv = fill(&disk);
        let reader = Table::open(&disk, &Options::default()).unwrap().reader();
        let view = reader.view().unwrap();
        let keys: Vec<_> = (250..500).step_by(5).map(key).collect();
        let (sender, started) = std::sync::mpsc::channel();
        let mut reads = ParallelReads(sender);
        let mut prefetch = Prefetch::new(&kv);
        (250..500).step_by(5).for_each(|number| prefetch.add_entry(&kv, &put(&kv, number)));
        assert!(reads.start(reader, prefetch));
        prefetch_in_parallel(&view, &started.recv().unwrap().1);
        disk.open("table").unwrap().set_len(0).unwrap();
        for key in &keys {
            assert!(view.read(TableId::Records, key).unwrap().unwrap().ends_with(&[7; 1_000]));
        }
        assert!(view.read(TableId::Records, &key(750)).is_err(), "it was not prefetched");
    }
}
