//! Joins a secure cluster with each wrong login or certificate, and follows the advice.

use kvraft_harness::Authority;

use super::returns::Site;

#[test]
fn failed_join_names_the_credential_at_fault() {
    let mut site = Site::found("join-logins", true);
    site.authority.issue("web").unwrap();
    Authority::create(&site.authority.folder.join("other"), "other")
        .unwrap()
        .issue("root")
        .unwrap();
    site.add_user("web:secret");
    let folder = site.path("");
    let mut start = |flags: &str, expected: &str| {
        let flags = flags.replace('@', &folder);
        let node = &mut site.nodes[3];
        node.kill();
        node.start(&Vec::from_iter(flags.split_whitespace()));
        node.wait_for_text(expected, || node.log())
    };
    for (flags, expected) in [
        ("--user web:wrong", "the user \"web\" does not exist, or does not have this password"),
        ("--user web:secret", "the user \"web\" does not log in as a user with the role root"),
        ("--cert @web.crt --key @web.key", "web.crt does not log in as a user with the role root"),
        ("--cert @other/root.crt --key @other/root.key", "the client port rejects the certificate"),
        ("--cert @root.crt --key @web.key", "web.key"),
        ("--cert @missing.crt --key @root.key", "cannot read"),
        ("--cacert @other/ca.crt", "is signed by the unknown authority"),
        ("--peer-cert-file @s3.crt --peer-key-file @s3.key", "does not trust the CA of our"),
    ] {
        start(flags, expected);
    }
    let log = start("", "s3.crt does not log in as a user with the role root");
    assert!(log.contains("`kvraft member add NAME --peer "), "{log}");
    // The CA comes from `trusted-ca-file`.
    start("--cert @root.crt --key @root.key", "ready to serve");
}
