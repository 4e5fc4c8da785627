//! Captured client requests in fragments of every size, and input that must pass unchanged.

use std::{io::ErrorKind, time::Duration};

use kvraft_base::Prng;
use kvraft_fuzzing::mutated;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{AuthorityRewriter, NO_HOST, PREFACE};

/// A timeout that no test reaches, even on a busy machine.
const TEST_TIME_MAX: Duration = Duration::from_secs(60);

/// SETTINGS, an acknowledgement, the HEADERS of `endpoint status` for `http://127.0.0.1:14389`, and
/// its DATA: captured from `etcdctl` 3.4.23.
const CAPTURED: &[u8] = b"\x00\x00\x00\x04\x00\x00\x00\x00\x00\x00\x00\x00\x04\x01\x00\x00\x00\x00\
    \x00\x00w\x01\x04\x00\x00\x00\x01\x83\x86E\x97`\xa9$\x88-\x9d\xcbeq\xaf\xa0f\xa9%\xa8u\x10\xac\
    nH\xd3j?A\x90\x9d)\xae\xe3\x0c\x04N\xae\x05\xc0\xb8n\x05\xa6^\x7f_\x8b\x1du\xd0b\r&=LMedz\x8b\
    \x9a\xca\xc8\xb4\xc7`+\xb2\xca\xec\xff@\x02te\x86M\x835\x05\xb1\x1f@\x89\x9a\xca\xc8\xb2MIOj\
    \x7f\x86\x0b\xef4\xd3\xce\xdb@\x8d%\x06-IXu\x99n\xe5\xb1\x06=_\x033.4\x00\x00\x05\x00\x01\x00\
    \x00\x00\x01\x00\x00\x00\x00\x00";

/// The headers of a call to a list of servers: captured from Python's `grpcio` 1.86.1.
const CAPTURED_LIST: &[u8] = b"@\x05:path\x1e/etcdserverpb.Lease/LeaseGrant\
    @\n:authority\x1f127.0.0.1:36379,127.0.0.1:36380\x83\x86\
    @\x0ccontent-type\x10application/grpc@\x02te\x08trailers";

/// Returns the bytes that a server reads when `sent` is written in fragments of `size`.
async fn passed(sent: &[u8], size: usize) -> Vec<u8> {
    let (mut client, server) = tokio::io::duplex(size);
    let mut server = AuthorityRewriter::new(server, TEST_TIME_MAX);
    let mut read = Vec::new();
    let write = async {
        client.write_all(sent).await.unwrap();
        client.shutdown().await.unwrap();
    };
    let (_, result) = tokio::join!(write, server.read_to_end(&mut read));
    result.unwrap();
    read
}

fn request(block: &[u8], flags: u8) -> Vec<u8> {
    let head = [0, 0, u8::try_from(block.len()).unwrap(), 1, flags, 0, 0, 0, 1];
    [PREFACE, &head, block].concat()
}

/// Whether an `:authority` is rewritten, either by overwriting its value or by renaming it.
async fn is_changed(value: &[u8], is_huffman: bool) -> bool {
    let size = u8::try_from(value.len()).unwrap() | if is_huffman { 0x80 } else { 0 };
    let sent = request(&[&[0x83, 0x86, 0x44, 1, b'/', 0x41, size], value].concat(), 4);
    let mut changed = sent.clone();
    if is_huffman || value.is_empty() {
        changed[PREFACE.len() + 9 + 5] = 0x77;
    } else {
        changed[PREFACE.len() + 9 + 7..].fill(NO_HOST);
    }
    let read = passed(&sent, 7).await;
    assert!(read == sent || read == changed, "{read:?}");
    read == changed
}

#[tokio::test]
async fn url_authority_is_renamed_for_any_fragment_size() {
    let sent = [PREFACE, CAPTURED].concat();
    let mut expected = sent.clone();
    let at = sent.windows(3).position(|bytes| bytes == [0x41, 0x90, 0x9d]).unwrap();
    expected[at] = 0x77;
    for size in [1, 2, 7, 33, 64, 4096] {
        assert_eq!(passed(&sent, size).await, expected, "pieces of {size}");
    }
    // A second header block with the same authority is rewritten too. A client sends the value
    // again once its HPACK table has evicted it.
    let twice = [&sent[..], &CAPTURED[18..]].concat();
    let rewritten = passed(&twice, 64).await;
    assert_eq!(rewritten.windows(3).filter(|bytes| *bytes == [0x77, 0x90, 0x9d]).count(), 2);
}

#[tokio::test]
async fn captured_list_is_overwritten() {
    let sent = request(CAPTURED_LIST, 4);
    let list = b"127.0.0.1:36379,127.0.0.1:36380";
    let at = sent.windows(list.len()).position(|bytes| bytes == list).unwrap();
    let mut expected = sent.clone();
    expected[at..at + list.len()].fill(NO_HOST);
    assert_eq!(passed(&sent, 7).await, expected);
}

/// Covers both plain and Huffman-coded values.
#[tokio::test]
async fn only_malformed_authorities_are_rewritten() {
    let cases: [(&[u8], &[u8], bool); 6] = [
        (b"127.0.0.1:2379", b"\x08\x9d\x5c\x0b\x81\x70\xdc\x13\x2e\xbf", false),
        (b"ZX-y_B.example:80", b"\xfd\xfc\x5b\xd4\x57\x57\x2f\x91\xd3\x5d\x05\xb8\xf0\x3f", false),
        (b"", b"", true),
        (b"a:b:c", b"\x1d\xc8\xee\x13", true),
        (b"http://a:80", b"\x9d\x29\xae\xe3\x0c\x0e\xe3\xc0", true),
        (
            b"#initially=[127.0.0.1:2379;127.0.0.1:2381]",
            b"\xff\xa3\x54\x64\x98\x74\x51\xea\x0f\xfd\x84\x4e\xae\x05\xc0\xb8\x6e\x09\x97\x5f\xfb\
              \x08\x9d\x5c\x0b\x81\x70\xdc\x13\x2f\x07\xff\x9f",
            true,
        ),
    ];
    for (plain, huffman, is_malformed) in cases {
        let name = String::from_utf8_lossy(plain);
        assert_eq!(is_changed(plain, false).await, is_malformed, "{name:?}");
        assert_eq!(is_changed(huffman, true).await, is_malformed, "{name:?} Huffman-coded");
    }
}

#[tokio::test]
async fn padding_and_priority_are_skipped() {
    let field = [&[0x41, 11], &b"http://a:80"[..]].concat();
    let block = [&[2, 0, 0, 0, 0, 7, 0x83], &field[..], &[0x40, 1, b'x', 1, b'y', 0, 0]].concat();
    let read = passed(&request(&block, 0x04 | 0x08 | 0x20), 5).await;
    assert!(read.windows(13).any(|bytes| bytes == b"\x41\x0b-----------"), "{read:?}");
    assert_eq!(read.len(), PREFACE.len() + 9 + block.len());
}

/// The timeout applies only until the client starts sending.
#[tokio::test]
async fn silent_connection_times_out() {
    let (mut client, server) = tokio::io::duplex(64);
    let mut server = AuthorityRewriter::new(server, Duration::from_millis(1));
    let error = server.read_u8().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut);
    client.write_all(PREFACE).await.unwrap();
    let mut read = [0; 24];
    let mut server = AuthorityRewriter::new(server.stream, TEST_TIME_MAX);
    server.read_exact(&mut read).await.unwrap();
    assert!(server.idle_timeout.is_none());
}

#[tokio::test]
async fn other_input_is_unchanged() {
    let name = [&[0x83, 0x41, 9], &b"localhost"[..]].concat();
    let url_elsewhere = [&[0x83, 0x44, 9], &b"http://ab"[..]].concat();
    // Builds a header block with an IPv6 `:authority`, followed by the pseudo-headers in `next`.
    let before = |next: &[u8]| [&[0x41, 8], &b"[::1]:80"[..], next].concat();
    let cut_short = [0x83, 0x41, 0xff, 0xff, 0xff, 0xff, 0xff];
    let cases = [
        request(&name, 4),
        request(&url_elsewhere, 4),
        request(&before(&[0x44, 1, b'/']), 4),
        request(&before(&[0x83, 0x84]), 4),
        request(&before(&[0x04, 1, b'/']), 4),
        request(&cut_short, 4),
        request(&[], 4),
        b"GET / HTTP/1.1\r\n\r\n".to_vec(),
        PREFACE[..10].to_vec(),
        Vec::new(),
        // An oversized frame is left for the library to reject.
        [PREFACE, &[1, 0, 0, 1, 4, 0, 0, 0, 1], &[0; 50]].concat(),
    ];
    for sent in cases {
        for size in [1, 16, 4096] {
            assert_eq!(passed(&sent, size).await, sent, "pieces of {size}");
        }
    }
}

/// Any input keeps its length, and only the authority is changed.
#[tokio::test]
async fn mutated_input_keeps_its_length() {
    let sent = [PREFACE, CAPTURED].concat();
    for seed in 0..1000 {
        let damaged = mutated(&sent, &mut Prng::new(seed));
        let read = passed(&damaged, 100).await;
        assert_eq!(read.len(), damaged.len(), "{seed}");
        let mut changed = damaged.iter().zip(&read).filter(|(sent, read)| sent != read);
        assert!(
            changed.all(|(old, new)| (*old, *new) == (0x41, 0x77) || *new == NO_HOST),
            "{seed}"
        );
    }
}
