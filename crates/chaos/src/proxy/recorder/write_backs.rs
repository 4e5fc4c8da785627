//! Pairs each put with the read from which its client may have computed the value.

use bytes::Bytes;

use super::Recorder;
use crate::findings::{
    log::{Call, WriteBack},
    watches::returns,
};

/// Maximum number of calls, of all clients, from a read to its write-back.
const DISTANCE_MAX: usize = 500;

/// Maximum number of puts per transaction that are paired.
const PUT_COUNT_MAX: usize = 8;

impl Recorder {
    /// Records the write-backs of the call at `index`, which has just arrived.
    pub(super) fn add_write_backs(&mut self, index: usize) {
        let Some(call) = self.log.calls.get(index).filter(|it| it.claim.is_none()) else { return };
        let now = call.sent_at;
        let puts = call.puts.iter().take(PUT_COUNT_MAX);
        let found: Vec<_> = puts.filter_map(|put| self.pair(index, &put.key)).collect();
        for write_back in found {
            if let Some(log) = self.reserve(now, write_back.key.len()) {
                log.write_backs.push(write_back);
            }
        }
    }

    /// Finds the client's last read of `key`, unless the client has written the key since.
    fn pair(&self, write_index: usize, key: &Bytes) -> Option<WriteBack> {
        let log = &self.log;
        let write = &log.calls[write_index];
        let process = write.sender.process;
        let writes = |call: &Call| call.puts_key(key) || call.deletes(key);
        let reads = |call: &Call| {
            call.reply.is_some() && call.reads.iter().any(|it| it.revision == 0 && returns(it, key))
        };
        let mut recent = log.calls[..write_index].iter().enumerate().rev().take(DISTANCE_MAX);
        let (read_index, last) = recent.find(|(_, call)| {
            (reads(call) || writes(call))
                && log.processes.is_same_client(process, call.sender.process)
        })?;
        let reply = last.reply.filter(|it| !it.is_lost && !writes(last))?;
        // A read that a watch continues fills a cache, whose later contents are unknown.
        if log.watches_of(process, reply.at).any(|watch| watch.range.contains(key)) {
            return None;
        }
        Some(WriteBack {
            key: key.clone(),
            read_index,
            read_revision: reply.revision,
            write_index,
            is_locked: self.held_lock(process, write).is_some(),
            is_delayed: false,
        })
    }

    /// The first write-back of the call at `index`.
    pub(in crate::proxy) fn write_back(&mut self, index: usize) -> Option<&mut WriteBack> {
        let all = &mut self.open_log()?.write_backs;
        let position = all.partition_point(|it| it.write_index < index);
        all.get_mut(position).filter(|it| it.write_index == index)
    }
}
