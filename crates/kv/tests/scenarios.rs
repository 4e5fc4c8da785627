//! etcd's semantics, with one edge case per test. The unit test `model` covers the common cases.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

#[expect(dead_code, reason = "the unit tests use the other helpers")]
#[path = "../src/tests/harness.rs"]
mod harness;
#[path = "../src/tests/script.rs"]
mod script;

use expect_test::expect;
// The two modules import these names from the crate's root.
use kvraft_kv::*;

use self::script::check;

/// A put checks the lease before the key. Inside a transaction, it does so from version 6 on.
#[test]
fn put_with_unknown_lease_is_rejected() {
    check(expect![[r#"
        put a 1 lease=7
            NotFound: etcdserver: requested lease not found
        put a '' ignore_value lease=7
            NotFound: etcdserver: requested lease not found
        txn if then ( put a '' ignore_value lease=7 )
            InvalidArgument: etcdserver: key not found
        txn if then ( put a 1 lease=7 )
            NotFound: etcdserver: requested lease not found
        raise 6
            version=6
        txn if then ( put a '' ignore_value lease=7 )
            NotFound: etcdserver: requested lease not found
        txn if then ( put a '' ignore_value )
            InvalidArgument: etcdserver: key not found
    "#]]);
}

/// An empty end selects one key, "\0" selects all keys from the start on, and an end before the
/// start selects none.
#[test]
fn range_end_selects_keys_as_in_etcd() {
    check(expect![[r#"
        put a 1
            rev=2
        put b 2
            rev=3
        put c 3
            rev=4
        get b
            rev=4 count=1 b=2[3,3,1]
        get a c
            rev=4 count=2 a=1[2,2,1] b=2[3,3,1]
        get b \0
            rev=4 count=2 b=2[3,3,1] c=3[4,4,1]
        get \0 \0
            rev=4 count=3 a=1[2,2,1] b=2[3,3,1] c=3[4,4,1]
        get c a
            rev=4 count=0
        get b b
            rev=4 count=0
        get ''
            InvalidArgument: etcdserver: key is not provided
        put '' 1
            InvalidArgument: etcdserver: key is not provided
        del ''
            InvalidArgument: etcdserver: key is not provided
        txn if mod:''=0 then
            InvalidArgument: etcdserver: key is not provided
    "#]]);
}

/// Without a sort order, a sort target other than the key sorts ascending, but the limit is applied
/// in key order before sorting.
#[test]
fn ranges_are_sorted_as_in_etcd() {
    check(expect![[r#"
        put a 3
            rev=2
        put b 2
            rev=3
        put c 1
            rev=4
        put c 1
            rev=5
        put a 3
            rev=6
        get a z sort=key desc
            rev=6 count=3 c=1[4,5,2] b=2[3,3,1] a=3[2,6,2]
        get a z sort=value
            rev=6 count=3 c=1[4,5,2] b=2[3,3,1] a=3[2,6,2]
        get a z sort=value limit=2
            rev=6 count=3 more c=1[4,5,2] b=2[3,3,1]
        get a z sort=value asc limit=2
            rev=6 count=3 more c=1[4,5,2] b=2[3,3,1]
        get a z sort=mod desc limit=2
            rev=6 count=3 more a=3[2,6,2] c=1[4,5,2]
        get a z sort=version
            rev=6 count=3 b=2[3,3,1] a=3[2,6,2] c=1[4,5,2]
        get a z sort=version desc
            rev=6 count=3 a=3[2,6,2] c=1[4,5,2] b=2[3,3,1]
        get a z sort=create desc
            rev=6 count=3 c=1[4,5,2] b=2[3,3,1] a=3[2,6,2]
    "#]]);
}

#[test]
fn negative_revision_is_checked_in_a_transaction() {
    check(expect![[r#"
        put a 1
            rev=2
        txn if then ( get a rev=-1 )
            rev=2 then (rev=2 count=1 a=1[2,2,1])
        txn if then ( get a rev=-2 )
            OutOfRange: etcdserver: mvcc: required revision has been compacted
        read txn if then ( get a rev=-2 )
            OutOfRange: etcdserver: mvcc: required revision has been compacted
        compact 2
            rev=2
        read txn if then ( get a rev=-1 )
            OutOfRange: etcdserver: mvcc: required revision has been compacted
        txn if then ( put b 1 ) ( get a rev=3 )
            OutOfRange: etcdserver: mvcc: required revision is a future revision
        read txn if then ( put b 1 )
            Unimplemented: kvraft: transaction writes and needs a log entry
    "#]]);
}

/// Putting a key twice, or both putting and deleting it, is rejected. The two branches may write
/// the same key.
#[test]
fn transaction_cannot_write_a_key_twice() {
    check(expect![[r#"
        txn if then ( put a 1 ) ( put a 2 )
            InvalidArgument: etcdserver: duplicate key given in txn request
        txn if then ( del a c ) ( put b 1 )
            InvalidArgument: etcdserver: duplicate key given in txn request
        txn if then ( del a \0 ) ( put b 1 )
            InvalidArgument: etcdserver: duplicate key given in txn request
        txn if then ( del a c ) ( put c 1 )
            rev=2 then (rev=1 deleted=0) (rev=2)
        txn if then ( del a ) ( del a z )
            rev=3 then (rev=2 deleted=0) (rev=3 deleted=1)
        txn if then ( put a 1 ) ( txn if then ( put a 2 ) )
            InvalidArgument: etcdserver: duplicate key given in txn request
        txn if then ( txn if then ( del a b ) ) ( put a 1 )
            InvalidArgument: etcdserver: duplicate key given in txn request
        txn if then ( del a b ) ( txn if then else ( put a 1 ) )
            InvalidArgument: etcdserver: duplicate key given in txn request
        txn if then ( txn if then ( put a 1 ) else ( put a 2 ) )
            rev=4 then (rev=0 then (rev=4))
        txn if then ( put b 1 ) else ( put b 2 )
            rev=5 then (rev=5)
    "#]]);
}

/// A nested transaction may delete a key that an earlier sibling wrote, at the same main revision.
#[test]
fn nested_transaction_can_delete_a_siblings_put() {
    check(expect![[r#"
        txn if then ( txn if then ( put a 1 ) ) ( txn if then ( del a ) )
            rev=2 then (rev=0 then (rev=2)) (rev=0 then (rev=2 deleted=1))
        get a
            rev=2 count=0
        put a 2
            rev=3
        get a rev=2
            rev=3 count=0
        compact 2
            rev=3
        crash
        get a
            rev=3 count=1 a=2[3,3,1]
    "#]]);
}

/// A missing key's fields count as zero, but no value comparison holds for it. A range comparison
/// must hold for every key.
#[test]
fn comparisons_follow_etcds_rules() {
    check(expect![[r#"
        put a 1
            rev=2
        put b 1
            rev=3
        put b 2
            rev=4
        read txn if version:x=0 create:x=0 mod:x=0 lease:x=0 then
            rev=4 then
        read txn if value:x!=1 then
            rev=4 else
        read txn if value:x='' then
            rev=4 else
        read txn if version:a..c>0 then
            rev=4 then
        read txn if version:a..c=1 then
            rev=4 else
        read txn if version:x..z=0 then
            rev=4 then
        read txn if value:a..\0<3 then
            rev=4 then
        read txn if mod:b=4 create:b<4 then
            rev=4 then
        read txn if lease:a=0 then
            rev=4 then
        read txn if lease:a!=0 then
            rev=4 else
    "#]]);
}

/// A put with `ignore_value` or `ignore_lease` requires the key to exist before the transaction.
#[test]
fn ignore_value_needs_the_key() {
    check(expect![[r#"
        put a 1 ignore_value
            InvalidArgument: etcdserver: value is provided
        put a '' ignore_value
            InvalidArgument: etcdserver: key not found
        put a 1 ignore_lease
            InvalidArgument: etcdserver: key not found
        put a 1 ignore_lease lease=1
            InvalidArgument: etcdserver: lease is provided
        put a 1
            rev=2
        put a '' ignore_value prev
            rev=3 prev a=1[2,2,1]
        put a 2 ignore_lease
            rev=4
        txn if value:a=2 then ( put b '' ignore_value ) else ( put c 1 )
            InvalidArgument: etcdserver: key not found
        get a z
            rev=4 count=1 a=2[2,4,3]
    "#]]);
}

/// A compaction exactly at a tombstone keeps it; a later one drops the key altogether.
#[test]
fn tombstone_at_compaction_stays() {
    check(expect![[r#"
        put a 1
            rev=2
        del a
            rev=3 deleted=1
        put b 1
            rev=4
        compact 3
            rev=4
        stats
            keys=1 changes=2 records=15B clock=0 sessions=0 results=0B
        checkpoint
        crash
        stats
            keys=1 changes=2 records=15B clock=0 sessions=0 results=0B
        hashkv
            rev=4 hash=3584256279 compacted=3 upto=4
        compact 4
            rev=4
        hashkv
            rev=4 hash=3584256279 compacted=4 upto=4
        stats
            keys=1 changes=1 records=12B clock=0 sessions=0 results=0B
        get a rev=4
            rev=4 count=0
    "#]]);
}

/// A store that was never compacted reports compaction revision -1, as etcd does. The hash at a
/// past revision equals the hash computed at that time.
#[test]
fn hash_at_a_past_revision_is_stable() {
    check(expect![[r#"
        hashkv
            rev=1 hash=1084519789 compacted=-1 upto=1
        put a 1
            rev=2
        hashkv
            rev=2 hash=2587454935 compacted=-1 upto=2
        put a 2
            rev=3
        del a
            rev=4 deleted=1
        hashkv 2
            rev=4 hash=2587454935 compacted=-1 upto=2
        hashkv 9
            OutOfRange: etcdserver: mvcc: required revision is a future revision
        compact 3
            rev=4
        hashkv 2
            OutOfRange: etcdserver: mvcc: required revision has been compacted
        hashkv 3
            rev=4 hash=1483641527 compacted=3 upto=3
        checkpoint
        hashkv 3
            rev=4 hash=1483641527 compacted=3 upto=3
        hashkv 4
            rev=4 hash=573317793 compacted=3 upto=4
    "#]]);
}
