//! Fuzzes the decoders of log and table contents. The first byte selects the type.

#![no_main]

use bytes::Bytes;
use kvraft_base::{Reader, Writer};
use kvraft_fuzzing::read_bounded;
use kvraft_kv::{Command, KeyValue, Query, Redaction, Response, decode_events, describe, set_time};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| read_bounded(data, |bytes| {
    let Some((kind, bytes)) = bytes.split_first() else { return };
    let bytes = Bytes::copy_from_slice(bytes);
    match kind % 5 {
        0 => command(bytes),
        1 => {
            if let Ok(query) = Query::decode(&mut Reader::new(bytes)) {
                let mut writer = Writer::new();
                query.encode(&mut writer);
                assert_eq!(Query::decode(&mut Reader::new(writer.finish())), Ok(query));
            }
        }
        2 => {
            if let Ok(response) = Response::decode(&mut Reader::new(bytes)) {
                let mut writer = Writer::new();
                response.encode(&mut writer);
                assert_eq!(Response::decode(&mut Reader::new(writer.finish())), Ok(response));
            }
        }
        3 => {
            if let Ok(pair) = KeyValue::decode(bytes) {
                assert_eq!(KeyValue::decode(pair.encode()), Ok(pair));
            }
        }
        _ => drop(decode_events(&bytes)),
    }
}));

fn command(bytes: Bytes) {
    drop((describe(&bytes), set_time(&bytes, 1)));
    let redacted = Redaction::KeysAndValues.command(&bytes);
    assert_eq!(redacted.len(), bytes.len());
    let decoded = Command::decode(bytes);
    assert_eq!(Command::decode(redacted).is_ok(), decoded.is_ok());
    if let Ok(command) = decoded {
        assert_eq!(Command::decode(command.encode()), Ok(command));
    }
}
