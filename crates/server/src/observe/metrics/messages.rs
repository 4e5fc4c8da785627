//! Counts the messages in a gRPC stream.

use kvraft_proto::GRPC_PREFIX_SIZE;

/// Finds message boundaries in the data frames of one direction of a stream.
#[derive(Default)]
pub(crate) struct MessageCounter {
    prefix: [u8; GRPC_PREFIX_SIZE],
    prefix_len: usize,
    /// Bytes of the current message that have not been seen yet.
    remaining: usize,
}

impl MessageCounter {
    /// Returns the number of bytes seen of the current message, or 0 between messages.
    pub(crate) fn incomplete_size(&self) -> usize {
        if self.remaining == 0 {
            return self.prefix_len;
        }
        GRPC_PREFIX_SIZE + self.declared_size() - self.remaining
    }

    fn declared_size(&self) -> usize {
        let [_, size @ ..] = self.prefix;
        u32::from_be_bytes(size) as usize
    }

    /// Consumes `data`, and returns the number of gRPC message prefixes that it completes.
    pub(crate) fn count(&mut self, mut data: &[u8]) -> u64 {
        let mut count = 0;
        loop {
            // Skip the rest of the current message, and then collect one byte of the next prefix.
            let skipped = self.remaining.min(data.len());
            self.remaining -= skipped;
            let Some((byte, rest)) = data[skipped..].split_first() else { return count };
            self.prefix[self.prefix_len] = *byte;
            data = rest;
            self.prefix_len += 1;
            if self.prefix_len == GRPC_PREFIX_SIZE {
                self.prefix_len = 0;
                self.remaining = self.declared_size();
                count += 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_does_not_depend_on_frame_boundaries() {
        let stream = [&[0, 0, 0, 0, 3, 7, 7, 7][..], &[0; GRPC_PREFIX_SIZE]].concat().repeat(10);
        for frame_size in 1..=stream.len() {
            let mut counter = MessageCounter::default();
            let count: u64 = stream.chunks(frame_size).map(|frame| counter.count(frame)).sum();
            assert_eq!(count, 20, "{frame_size}");
        }
    }
}
