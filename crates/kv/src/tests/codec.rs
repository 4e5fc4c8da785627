//! Encoding round trips, corrupt input, and textual descriptions.

use bytes::Bytes;
use expect_test::expect;
use kvraft_base::{
    ClientId, EntryKind, LeaseId, MemberId, Members, OpId, Reader, Revision, Ticket, Writer,
};
use kvraft_fuzzing::read_mutated;
use proptest::prelude::*;

use super::{
    harness::{Machine, put, txn},
    random,
    script::parse_request,
};
use crate::{
    Command, CompactRequest, Footprint, KeyValue, Origin, PutRequest, PutResponse, Query,
    RangeResponse, Redaction, Request, RequestError, RequestOp, Response, ResponseOp, SessionOp,
    TxnRequest, TxnResponse,
    api::response_codec::{decode_result, encode_result},
    decode_events, describe, set_time,
    types::rev_key::RevKey,
};

fn command(request: Request) -> Command {
    let origin = Origin { member: MemberId(3), incarnation: 4, ticket: Ticket(5) };
    let session = Some(SessionOp { client: ClientId(6), op: OpId(7), acked: OpId(5) });
    Command { session, user: "root".into(), auth_revision: 9, ..Command::new(origin, 8, request) }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    /// Commands round-trip through their encoding, and no proper prefix decodes.
    #[test]
    fn commands_round_trip(request in random::request()) {
        let command = command(request);
        let payload = command.encode();
        prop_assert_eq!(&Command::decode(payload.clone()).unwrap(), &command);
        if matches!(command.request, Request::RaiseVersion { .. } | Request::TendLeases { .. }) {
            prop_assert!(set_time(&payload, 99).is_err(), "clients must not send this command");
        } else {
            let stamped = Command::decode(set_time(&payload, 99).unwrap()).unwrap();
            prop_assert_eq!(stamped, Command { time_ms: 99, ..command });
        }
        for size in 0..payload.len() {
            prop_assert!(Command::decode(payload.slice(..size)).is_err());
        }
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let bytes = Bytes::from(bytes);
        drop((Command::decode(bytes.clone()), set_time(&bytes, 1), decode_result(bytes.clone())));
        drop((RevKey::decode(&bytes), describe(&bytes)));
        if let Ok(kv) = KeyValue::decode(bytes) {
            prop_assert_eq!(KeyValue::decode(kv.encode()).unwrap(), kv);
        }
    }

    /// A corrupted command or query is either rejected or decodes to a value that round-trips.
    #[test]
    fn corrupt_requests_fail_or_round_trip(request in random::request()) {
        let mut question = Writer::new();
        if let Request::Txn(txn) = &request {
            Query::Txn(txn.clone()).encode(&mut question);
        }
        read_mutated(&[command(request).encode(), question.finish()], 20, |bytes| {
            let bytes = Bytes::copy_from_slice(bytes);
            drop((describe(&bytes), set_time(&bytes, 1)));
            if let Ok(command) = Command::decode(bytes.clone()) {
                assert_eq!(Command::decode(command.encode()), Ok(command));
            }
            if let Ok(query) = Query::decode(&mut Reader::new(bytes)) {
                let mut writer = Writer::new();
                query.encode(&mut writer);
                assert_eq!(Query::decode(&mut Reader::new(writer.finish())), Ok(query));
            }
        });
    }

    /// Redaction preserves a payload's length and whether it decodes, and commutes with `set_time`.
    #[test]
    fn redaction_preserves_length_and_envelope(
        request in random::request(), bytes in proptest::collection::vec(any::<u8>(), 0..200),
    ) {
        for payload in [command(request).encode(), bytes.into()] {
            for redaction in [Redaction::Values, Redaction::KeysAndValues] {
                let redacted = redaction.command(&payload);
                prop_assert_eq!(redacted.len(), payload.len());
                let is_command = Command::decode(payload.clone()).is_ok();
                prop_assert_eq!(Command::decode(redacted.clone()).is_ok(), is_command);
                let stamped = set_time(&payload, 7).map(|stamped| redaction.command(&stamped));
                prop_assert_eq!(stamped.ok(), set_time(&redacted, 7).ok());
            }
        }
    }

    /// Every member handles a corrupted command in the log identically.
    #[test]
    fn corrupt_commands_apply_deterministically(
        request in random::request(), at in any::<u16>(), bit in 0..8_u8,
    ) {
        let mut payload = command(request).encode().to_vec();
        let at = usize::from(at) % payload.len();
        payload[at] ^= 1_u8 << bit;
        // Skip `RaiseVersion`: an unsupported version stops the server, which the `versions` tests
        // cover.
        let is_raise = Command::decode(payload.clone().into())
            .is_ok_and(|command| matches!(command.request, Request::RaiseVersion { .. }));
        prop_assume!(!is_raise);
        let mut machine = Machine::default();
        let applied = machine.entry(EntryKind::Command, payload.into());
        prop_assert!(applied.is_some());
        machine.crash();
    }
}

/// Corrupted session results and events are either rejected or decoded.
#[test]
fn corrupt_results_fail_or_round_trip() {
    let pair = KeyValue { key: "k".into(), value: "v".into(), version: 3, ..KeyValue::default() };
    let revision = Revision(7);
    let kvs = vec![pair.clone(); 3];
    let range = RangeResponse { kvs, deferred: None, more: true, count: 5, revision };
    let put = PutResponse { prev_kv: Some(pair.clone()), deferred: None, revision };
    let responses = vec![ResponseOp::Range(range), ResponseOp::Put(put)];
    let inner = TxnResponse { succeeded: true, responses, revision };
    let responses = vec![ResponseOp::Txn(inner.clone()), ResponseOp::Txn(inner)];
    let txn = TxnResponse { succeeded: false, responses, revision };
    let result = Ok(Response::Txn(txn));
    let encoded = encode_result(&result);
    assert_eq!(decode_result(encoded.clone()), Ok(result));
    // A delete event with its previous pair.
    let event = [&[0x08, 1, 0x12, 3][..], b"\n\x01k", &[0x1a, 3], b"\n\x01k"].concat();
    let events = [&[0x5a, u8::try_from(event.len()).unwrap()][..], &event].concat().repeat(3);
    assert_eq!(decode_events(&events.clone().into()).map(|events| events.len()), Ok(3));
    read_mutated(&[encoded, pair.encode(), events.into()], 10_000, |bytes| {
        let bytes = Bytes::copy_from_slice(bytes);
        drop(decode_events(&bytes));
        if let Ok(result) = decode_result(bytes.clone()) {
            assert_eq!(decode_result(encode_result(&result)), Ok(result));
        }
        if let Ok(pair) = KeyValue::decode(bytes) {
            assert_eq!(KeyValue::decode(pair.encode()), Ok(pair));
        }
    });
}

#[test]
fn record_encoding_matches_etcd() {
    let kv = KeyValue {
        key: "foo".into(),
        create_revision: Revision(2),
        mod_revision: Revision(300),
        version: 2,
        value: "bar".into(),
        lease: LeaseId(-1),
    };
    let bytes = kv.encode();
    expect![[
        r#"\n\x03foo\x10\x02\x18\xac\x02 \x02*\x03bar0\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01"#
    ]]
    .assert_eq(&bytes.escape_ascii().to_string());
    assert_eq!(KeyValue::decode(bytes).unwrap(), kv);
    let rev = RevKey { main: 258, sub: 3, tombstone: true };
    expect![[r#"\x00\x00\x00\x00\x00\x00\x01\x02_\x00\x00\x00\x00\x00\x00\x00\x03t"#]]
        .assert_eq(&rev.encode().escape_ascii().to_string());
    assert_eq!(RevKey::decode(&rev.encode()).unwrap(), rev);
}

/// Unknown fields are skipped, but known fields with the wrong wire type are rejected.
#[test]
fn unknown_fields_are_skipped() {
    let later = Bytes::from_static(b"\n\x01k\x38\x05\x42\x02xy\x4d1234\x51123456788");
    assert!(KeyValue::decode(later).is_err(), "the last field runs past its eight bytes");
    let later = Bytes::from_static(b"\n\x01k\x38\x05\x42\x02xy\x4d1234\x5112345678");
    assert_eq!(KeyValue::decode(later).unwrap().key, "k");
    assert!(KeyValue::decode(Bytes::from_static(b"\x08\x01")).is_err());
}

/// Every error round-trips through its encoding. Errors that etcd also has use etcd's message.
#[test]
fn errors_round_trip() {
    let client = ClientId(1);
    let op = OpId(2);
    let mut with_fields = vec![
        RequestError::OpAcknowledged { client, op },
        RequestError::WindowFull { client },
        RequestError::ResultDropped { client, op },
    ];
    let plain = (0..=u8::MAX).filter_map(|tag| {
        RequestError::decode(&mut Reader::new(Bytes::copy_from_slice(&[tag]))).ok()
    });
    with_fields.extend(plain);
    assert_eq!(with_fields.len(), 45);
    let mut text = String::new();
    for rejected in with_fields {
        let mut writer = Writer::new();
        rejected.encode(&mut writer);
        assert_eq!(RequestError::decode(&mut Reader::new(writer.finish())).unwrap(), rejected);
        text += &format!("{} {rejected}\n", rejected.code() as u8);
    }
    expect![[r#"
        9 kvraft: operation 2 of session 1 was already acknowledged
        8 kvraft: session 1 has too many unacknowledged results
        9 kvraft: operation 2 of session 1 was done, its result was too large to keep
        3 etcdserver: key is not provided
        3 etcdserver: key not found
        3 etcdserver: value is provided
        3 etcdserver: lease is provided
        3 etcdserver: too many operations in txn request
        3 etcdserver: duplicate key given in txn request
        3 etcdserver: invalid sort option
        3 etcdserver: request is too large
        3 kvraft: invalid compare option
        11 etcdserver: mvcc: required revision has been compacted
        11 etcdserver: mvcc: required revision is a future revision
        5 etcdserver: requested lease not found
        9 kvraft: session unknown or expired
        8 kvraft: too many unacknowledged results in all sessions
        8 kvraft: too many sessions
        12 kvraft: transaction writes and needs a log entry
        13 kvraft: command cannot be decoded
        8 kvraft: the answer is too large; read it in parts, with a limit
        9 etcdserver: lease already exists
        11 etcdserver: too large lease TTL
        8 kvraft: too many leases
        3 etcdserver: user name is empty
        3 etcdserver: role name is empty
        3 etcdserver: permission not given
        3 etcdserver: invalid auth management
        3 etcdserver: revision of auth store is old
        9 etcdserver: root user does not exist
        9 etcdserver: root user does not have root role
        9 etcdserver: user name already exists
        9 etcdserver: user name not found
        9 etcdserver: role name already exists
        9 etcdserver: role name not found
        9 etcdserver: role is not granted to the user
        9 etcdserver: permission is not granted to the role
        7 etcdserver: permission denied
        8 kvraft: users and roles are too large; delete some, or grant ranges instead of keys
        8 etcdserver: mvcc: database space exceeded
        15 etcdserver: corrupt cluster
        8 kvraft: too many alarms are raised; disarm some
        3 kvraft: the prefix of a quota must have 1 to 1024 bytes
        8 kvraft: the limit of 1024 quotas is reached; remove some
        8 kvraft: no disk space for deletions; compact, or free other space on the disk
    "#]]
    .assert_eq(&text);
}

#[test]
fn deeply_nested_transactions_are_rejected() {
    let mut txn = TxnRequest::default();
    for _ in 0..200 {
        txn = TxnRequest { success: vec![RequestOp::Txn(txn)], ..TxnRequest::default() };
    }
    assert_eq!(txn.check(), Err(RequestError::TooManyOps));
    assert!(Command::decode(command(Request::Txn(txn)).encode()).is_err());
}

/// A nested transaction's limit is 128 operations minus the number in its parent.
#[test]
fn nested_transactions_share_the_limit() {
    let put =
        |n: u32| RequestOp::Put(PutRequest { key: n.to_string().into(), ..PutRequest::default() });
    let puts = |count| txn((0..count).map(put).collect());
    let nest = |inner| txn(vec![RequestOp::Txn(inner)]);
    assert_eq!(puts(128).check(), Ok(()));
    assert_eq!(puts(129).check(), Err(RequestError::TooManyOps));
    assert_eq!(nest(puts(127)).check(), Ok(()));
    assert_eq!(nest(puts(128)).check(), Err(RequestError::TooManyOps));
}

/// An undecodable command is rejected, and its origin gets the response if the header is readable.
#[test]
fn undecodable_command_is_answered() {
    let mut machine = Machine::default();
    let mut payload = command(put("k", "v")).encode().to_vec();
    payload[1] = 99;
    let applied = machine.entry(EntryKind::Command, payload.into()).unwrap();
    assert_eq!(applied.result, Err(RequestError::Undecodable));
    assert_eq!(applied.origin.ticket, Ticket(5));
    let applied = machine.entry(EntryKind::Command, Bytes::new()).unwrap();
    assert_eq!(applied.origin, Origin::default());
}

/// Configurations survive a restart. No-ops only advance the applied position.
#[test]
fn configuration_survives_restart() {
    let mut machine = Machine::default();
    assert_eq!(machine.entry(EntryKind::Noop, Bytes::new()), None);
    assert_eq!(machine.kv.members(), None);
    let members = Members::new([MemberId(1), MemberId(2), MemberId(3)]).unwrap();
    assert_eq!(machine.entry(EntryKind::Config, members.encode()), None);
    assert_eq!(machine.kv.members(), Some(&members));
    while machine.write_checkpoint(usize::MAX) {}
    machine.crash();
    assert_eq!(machine.kv.members(), Some(&members));
}

#[test]
fn commands_have_readable_descriptions() {
    let requests = [
        put("k12", "val12"),
        put(b"\0\xff\n", [b'x'; 100]),
        parse_request(r"del a \0"),
        parse_request("txn if mod:k=3 then ( put k v ) ( txn if then ) else ( get k )"),
        parse_request("txn if then ( get k13 )"),
        Request::Compact(CompactRequest { revision: Revision(5), physical: true }),
        parse_request("open 5000"),
        parse_request("close 7"),
        parse_request("raise 2"),
    ];
    let origin = Origin::default();
    let mut text = String::new();
    for request in requests {
        text += &(describe(&Command::new(origin, 0, request).encode()) + "\n");
    }
    text += &(describe(&command(put("k", "v")).encode()) + "\n");
    text += &(describe(&Bytes::from_static(b"\x02")) + "\n");
    expect![[r#"
        Put(k12,val12)
        Put(\x00\xff\n,xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx… 100 bytes)
        DeleteRange(a..)
        Txn(if mod(k)=3 then Put(k,v); Txn() else Get(k))
        Get(k13)
        Compact(5)
        OpenSession(5000ms)
        CloseSession(7)
        RaiseVersion(2)
        Put(k,v) session=6 op=7
        Undecodable(command version: 2 is not a known value)
    "#]]
    .assert_eq(&text);
}

#[test]
fn descriptions_contain_every_key_in_full() {
    let key = |n| format!("/registry/pods/kube-system/{}/müller's-{n}", "long".repeat(100));
    let put = |n| {
        let value = format!("a{}", "ü".repeat(20)).into();
        RequestOp::Put(PutRequest { key: key(n).into(), value, ..PutRequest::default() })
    };
    let inner = RequestOp::Txn(txn(vec![put(9)]));
    let success = (0..9).map(put).chain([inner]).collect();
    let text = describe(&command(Request::Txn(txn(success))).encode());
    for n in 0..10 {
        assert!(text.contains(&format!("Put({},a{}… 41 bytes)", key(n), "ü".repeat(15))), "{text}");
    }
}

/// Redaction removes all values and, optionally, all keys, and preserves everything else.
#[test]
fn redaction_removes_only_client_data() {
    let script = "txn if value:k1=secret1 then ( put k4 secret3 ) \
        ( txn if then else ( put k3 secret2 ) ) else ( del k2 \\0 )";
    let Request::Txn(txn) = parse_request(script) else { panic!("not a transaction") };
    let payload = command(Request::Txn(txn.clone())).encode();
    let values = Redaction::Values.command(&payload);
    let both = Redaction::KeysAndValues.command(&payload);
    let mut query = Query::Txn(txn);
    Redaction::KeysAndValues.query(&mut query);
    let mut asked = Writer::new();
    query.encode(&mut asked);
    let holds = |bytes: &[u8], what: &[u8]| bytes.windows(what.len()).any(|part| part == what);
    for redacted in [&values[..], &both, asked.as_slice()] {
        assert!(!holds(redacted, b"secret") && !holds(redacted, b"root"));
    }
    for key in [b"k1", b"k2", b"k3", b"k4"] {
        assert!(holds(&values, key) && !holds(&both, key) && !holds(asked.as_slice(), key));
    }
    expect!["Txn(if value(k1)=xxxxxxx then Put(k4,xxxxxxx); Txn( else Put(k3,xxxxxxx)) else DeleteRange(k2..)) session=6 op=7"]
        .assert_eq(&describe(&values));
    expect!["Txn(if value(xx)=xxxxxxx then Put(xx,xxxxxxx); Txn( else Put(xx,xxxxxxx)) else DeleteRange(xx..)) session=6 op=7"]
        .assert_eq(&describe(&both));
}

/// A transaction is classified by the worst case of either branch, at any depth.
#[test]
fn command_that_may_put_grows_the_state() {
    for (line, expected) in [
        ("put k 1", Footprint::Grows),
        ("del k", Footprint::Shrinks),
        ("compact 0", Footprint::Shrinks),
        ("open 0", Footprint::Stays),
        ("expire", Footprint::Stays),
        ("expire 1", Footprint::Shrinks),
        ("txn if then ( del k ) else ( get k )", Footprint::Shrinks),
        ("txn if then ( del k ) else ( put k 1 )", Footprint::Grows),
        ("txn if then ( del k ) ( txn if then ( get k ) ( put k 1 ) )", Footprint::Grows),
    ] {
        assert_eq!(Footprint::of(&command(parse_request(line)).encode()), expected, "{line}");
    }
    assert_eq!(Footprint::of(&Bytes::from_static(b"no command")), Footprint::Stays);
}
