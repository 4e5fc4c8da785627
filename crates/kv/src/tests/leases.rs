//! Edge cases of leases. `model` covers the common cases.

use expect_test::expect;

use super::script::check;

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
