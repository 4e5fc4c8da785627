//! Fuzzes the decoder of peer frames.

#![no_main]

use bytes::Bytes;
use kvraft_fuzzing::read_bounded;
use kvraft_replica::Frame;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| read_bounded(data, |bytes| {
    let bytes = Bytes::copy_from_slice(bytes);
    drop((Frame::answer_to_dropped(&bytes), Frame::head(&bytes)));
    if let Ok(frame) = Frame::decode(bytes) {
        assert_eq!(Frame::decode(frame.encode()), Ok(frame));
    }
}));
