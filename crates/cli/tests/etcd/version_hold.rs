//! Tests `hold-cluster-version`. `cargo xtask conformance upgrade` tests it with real releases.

use std::fs;

use crate::{launch::Process, site::Site};

const HOLD: &str = "KVRAFT_HOLD_CLUSTER_VERSION";

/// Waits until `kvraft status` prints all of `texts`, and returns its output.
fn wait_for_status(site: &Site, server: &Process, texts: &[&str]) -> String {
    server.wait_for(|| {
        let status = site.run(0, "status -w table")?;
        if texts.iter().all(|text| status.contains(text)) { Ok(status) } else { Err(status) }
    })
}

#[test]
fn status_warns_before_the_only_member_with_a_hold_is_removed() {
    let site = Site::new("hold-one", 3);
    let third = site.start(2, "", &[(HOLD, "10")]);
    assert!(site.folder.join("m2.etcd/member/snap").is_file());
    let [first, second] = [0, 1].map(|server| site.start(server, "", &[]));
    wait_for_status(&site, &first, &["cluster version is 10.", "is 10 on m2:", "is not held on"]);
    drop(second);
    let advice = wait_for_status(&site, &first, &["member remove m1", "is 10 on m2:"]);
    assert!(!advice.contains("Removing it"), "{advice}");
    let json = site.run(0, "status --cluster -w json").unwrap();
    assert!(
        json.contains(r#""VersionHold":10"#) && json.contains(r#""VersionHold":null"#),
        "{json}"
    );

    let second = site.start(1, "", &[]);
    second.wait_for(|| site.run(1, "put k v"));
    drop(third);
    wait_for_status(&site, &first, &["member remove m2", "first set hold-cluster-version to 10"]);

    let third = site.start(2, "", &[(HOLD, "")]);
    let is_raised = || site.folder.join("m2.etcd/member/snap").is_dir();
    third.wait_for(|| is_raised().then_some(()).ok_or_else(String::new));
}

#[test]
fn hold_limits_features_and_the_layout_but_lowers_no_version() {
    let site = Site::new("hold-features", 1);
    let server = site.start(0, "--hold-cluster-version 7", &[]);
    server.wait_for(|| site.run(0, "lease grant 600"));
    let error = site.run(0, "quota set k 1MiB").unwrap_err();
    assert!(error.contains("needs cluster version 8; raise or remove"), "{error}");
    assert!(site.folder.join("m0.etcd/member").is_file());
    drop(server);

    for (hold, note) in [("8", "is 8 on m0:"), ("7", "cannot return to 7")] {
        let server = site.start(0, "", &[(HOLD, hold)]);
        server.wait_for(|| site.run(0, "quota set k 1MiB"));
        wait_for_status(&site, &server, &["cluster version is 8.", note]);
    }
}

#[test]
fn hold_that_cannot_be_kept_is_refused() {
    let site = Site::new("hold-refused", 1);
    for value in ["1000", "true", "0.1.0", "-1"] {
        assert!(site.refusal("", &[(HOLD, value)]).contains("is not a cluster version"));
    }
    let log = site.refusal("--check-config", &[(HOLD, "4"), ("ETCD_ROOT_PASSWORD", "secret")]);
    assert!(log.contains("users need cluster version 5"), "{log}");

    let snap = site.folder.join("m0.etcd/member/snap");
    fs::create_dir_all(&snap).and_then(|()| fs::write(snap.join("db"), "")).unwrap();
    for flags in ["", "--check-config"] {
        let log = site.refusal(flags, &[(HOLD, "10")]);
        assert!(log.contains("hold-cluster-version is lower"), "{log}");
    }
}
