//! Leases, with one rule per test.

use expect_test::expect;

use super::script::check;

/// Revoking a lease deletes its keys at one revision. A key that was overwritten without the lease
/// remains.
#[test]
fn revoking_a_lease_deletes_its_keys() {
    check(expect![[r#"
        raise 4
            version=4
        grant 7 10
            lease=7 ttl=10
        put b 1 lease=7
            rev=2
        put a 1 lease=7
            rev=3
        put c 1 lease=7
            rev=4
        put c 2
            rev=5
        lease 7
            ttl=Some(10) keys=[b"a", b"b"]
        revoke 7
            revoked rev=6
        get a z
            rev=6 count=1 c=2[4,5,2]
        lease 7
            ttl=None keys=[]
        revoke 7
            NotFound: etcdserver: requested lease not found
    "#]]);
}

/// Expiring an unknown lease has no effect, and expiring one without keys creates no revision.
#[test]
fn expiry_creates_a_revision_only_if_it_deletes_keys() {
    check(expect![[r#"
        raise 4
            version=4
        grant 1 10
            lease=1 ttl=10
        grant 2 0
            lease=2 ttl=1
        grant 2 5
            FailedPrecondition: etcdserver: lease already exists
        grant 3 9000000001
            OutOfRange: etcdserver: too large lease TTL
        put a 1 lease=1
            rev=2
        expire 2 9
            tended rev=2
        expire 1
            tended rev=3
        leases
            []
    "#]]);
}

#[test]
fn leases_survive_restarts() {
    check(expect![[r#"
        raise 4
            version=4
        grant 1 10
            lease=1 ttl=10
        put a 1 lease=1
            rev=2
        checkpoint
        put b 1 lease=1
            rev=3
        put a 2 ignore_lease
            rev=4
        crash
        lease 1
            ttl=Some(10) keys=[b"a", b"b"]
        checkpoint
        crash
        expire 1
            tended rev=5
        get a z
            rev=5 count=0
    "#]]);
}

/// Before cluster version 4, a lease request is undecodable, as it is for older builds.
#[test]
fn lease_requests_are_undecodable_before_version_4() {
    check(expect![[r#"
        grant 1 10
            Internal: kvraft: command cannot be decoded
        raise 3
            version=3
        grant 1 10
            Internal: kvraft: command cannot be decoded
        raise 4
            version=4
        grant 1 10
            lease=1 ttl=10
    "#]]);
}
