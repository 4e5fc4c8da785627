//! Fuzzes flight recordings with valid checksums. The first byte selects whether the rest is
//! decoded as an image of a server's state or as the recorded inputs of its `step` calls.

#![no_main]

use kvraft_base::{ClusterId, MemberId};
use kvraft_replica::flight::{
    Follows, Header, Image, Segment, header_bytes, records_block, seal_block,
};
use libfuzzer_sys::fuzz_target;

// `read_bounded` is not used here: a recording stores only the size of a snapshot chunk, and
// reading it allocates that size. Only the fuzzer's own memory limit applies.
fuzz_target!(|data: &[u8]| read(data));

fn read(bytes: &[u8]) {
    match bytes.split_first() {
        Some((0, image)) => drop(Image::decode(image)),
        Some((_, turns)) => {
            let segment = Segment::read(&file(turns).into()).expect("the checksums are valid");
            segment.steps().for_each(drop);
        }
        None => {}
    }
}

fn file(turns: &[u8]) -> Vec<u8> {
    let mut file = header_bytes(&Header {
        software: String::new(),
        cluster: ClusterId(1),
        member: MemberId(1),
        incarnation: 1,
        number: 1,
        wall_ms: 1,
        follows: Follows::Start,
        is_redacted: false,
    })
    .to_vec();
    for block in [&[1][..], &records_block(turns)] {
        let head = seal_block(file.len() as u64, block);
        file.extend([&head, block].concat());
    }
    file
}
