//! Parses arbitrary bytes as a request body. Used by tests and by the `gateway` target in
//! `tests/fuzz/`.

use prost::Message as _;
use prost_reflect::MessageDescriptor;

use super::{
    json::{parse, write_json},
    paths::{PATHS, find},
};

/// The first byte selects the method, and the rest is the body.
pub(crate) fn read(input: &[u8]) {
    let Some((method, body)) = input.split_first() else { return };
    let (path, _) = PATHS[usize::from(*method) % PATHS.len()];
    let method = find(&format!("/v3/{path}")).expect("every path is served");
    read_body(body, &method.descriptor.input());
}

/// A body is either rejected, or its messages survive a round trip through protobuf and JSON.
pub(super) fn read_body(body: &[u8], kind: &MessageDescriptor) {
    for message in parse(body, kind).unwrap_or_default() {
        let encoded = message.encode_to_vec();
        let mut json = Vec::new();
        write_json(kind.clone(), &encoded, &mut json).expect("an encoded message is valid");
        let again = parse(&json, kind).expect("generated JSON is valid");
        assert_eq!(Vec::from_iter(again.iter().map(|it| it.encode_to_vec())), [encoded]);
    }
}

#[cfg(test)]
mod tests {
    use kvraft_fuzzing::read_mutated;

    use super::{PATHS, read};

    /// The first sample has the fields of most request types. Each type ignores the other fields.
    const SAMPLES: [&[u8]; 3] = [
        include_bytes!("../../../../../../tests/fuzz/corpus/gateway/fields"),
        include_bytes!("../../../../../../tests/fuzz/corpus/gateway/txn"),
        include_bytes!("../../../../../../tests/fuzz/corpus/gateway/watch"),
    ];

    #[test]
    fn mutated_bodies_of_every_method_never_panic() {
        let methods = 0..u8::try_from(PATHS.len()).unwrap();
        let calls: Vec<_> = methods.map(|method| [&[method], &SAMPLES[0][1..]].concat()).collect();
        read_mutated(&calls, 2000, read);
        read_mutated(&SAMPLES, 1000, read);
    }
}
