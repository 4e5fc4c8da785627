//! Tests the rules for Kubernetes with invented objects.
//! `tests/conformance/runbooks/revert_test.go` runs real controllers.

use kvraft_client::Client;
use serde_json::{Value, json};

use super::{counts, paste, suggestions};
use crate::nodes::{Node, server_with_client, stdout, success, text};

struct Store {
    node: Node,
    client: Client,
}

impl Store {
    async fn start(name: &str) -> Self {
        let (node, client) = server_with_client(name);
        let store = Self { node, client };
        for path in ["namespaces/default", "namespaces/shop"] {
            store.create(path, json!({})).await;
        }
        store
    }

    /// Stores an object. By default, its UID is its name.
    async fn create(&self, path: &str, mut object: Value) {
        let name = path.rsplit('/').next().unwrap();
        object["kind"] = json!("Any");
        object["metadata"]["name"] = json!(name);
        object["metadata"]["namespace"] = json!(path.contains("/shop/").then_some("shop"));
        object["metadata"].as_object_mut().unwrap().entry("uid").or_insert_with(|| json!(name));
        self.put(path, &object.to_string()).await;
    }

    async fn put(&self, path: &str, value: &str) {
        self.client.put(format!("/registry/{path}"), value.to_owned()).await.unwrap();
    }

    /// Returns the revision before the deletions.
    async fn delete(&self, paths: &[&str]) -> i64 {
        let (_, revision) = super::state(&self.client).await;
        for path in paths {
            self.client.delete(format!("/registry/{path}")).await.unwrap();
        }
        revision
    }

    async fn revision(&self, path: &str) -> Option<i64> {
        Some(self.client.get(format!("/registry/{path}")).await.unwrap()?.mod_revision)
    }

    fn revert(&self, arguments: &str) -> std::process::Output {
        let line = format!("revert --yes -wjson --command-timeout 4m /registry/{arguments}");
        self.node.execute(&line.split(' ').collect::<Vec<_>>())
    }

    /// Returns the commands of the list of deletions, which must be the same from a backup.
    fn list(&self) -> Vec<String> {
        let listed = suggestions(&self.revert(" --prefix"));
        let file = self.node.data.with_file_name("list.db");
        success(&self.node.execute(&["backup", text(&file), "--command-timeout", "4m"]));
        let from = format!("--from={}", text(&file));
        let line = ["revert", "/registry/", "--prefix", "-wjson", "--command-timeout=4m", &from];
        let saved = suggestions(&self.node.execute(&line));
        let saved: Vec<_> = saved.iter().map(|it| it.replace(&format!(" {from}"), "")).collect();
        assert_eq!(saved, listed);
        listed
    }

    /// Returns the commands that the notes suggest.
    fn assert_blocked(&self, arguments: &str, reason: &str) -> Vec<String> {
        let output = self.revert(arguments);
        assert_eq!(
            (&*counts(&output), output.status.code()),
            ("blocked=1", Some(3)),
            "{arguments}"
        );
        assert!(stdout(&output).contains(reason), "{}", stdout(&output));
        suggestions(&output)
    }
}

fn owned_by(kind: &str, name: &str) -> Value {
    let owner = json!({"kind": kind, "name": name, "uid": name, "controller": true});
    json!({"metadata": {"ownerReferences": [owner]}})
}

#[tokio::test]
async fn namespace_returns_after_its_objects_and_dependents_after_their_owners() {
    let store = Store::start("revert-namespace").await;
    let order = ["secrets/shop/s", "statefulsets/shop/db", "configmaps/shop/c", "namespaces/shop"];
    for path in [order[0], order[1], "minions/other"] {
        store.create(path, json!({})).await;
    }
    for path in [order[2], "pods/shop/db-0"] {
        store.create(path, owned_by("StatefulSet", "db")).await;
    }
    let terminating = json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}});
    store.create(order[3], terminating.clone()).await;
    store.create(order[3], terminating).await;
    let late = store.delete(&["minions/other", "pods/shop/db-0", order[0]]).await;
    store.assert_blocked(&format!("{} --to {late}", order[0]), "Kubernetes is deleting");
    store.delete(&order[1..]).await;
    let advised = store.assert_blocked(&format!("{} --to {late}", order[0]), "already begun");

    let listed = store.list();
    assert_eq!(listed[1..], advised);
    assert_eq!(counts(&paste(&advised[0])), "managed=1 restore=4");
    for pair in order.windows(2) {
        assert!(store.revision(pair[0]).await < store.revision(pair[1]).await, "{pair:?}");
    }
    assert_eq!(store.revision("minions/other").await, None);
    assert_eq!(counts(&paste(&advised[0])), "managed=1 unchanged=4");
}

#[tokio::test]
async fn dependent_needs_its_original_owner_and_a_cycle_ends() {
    let store = Store::start("revert-owners").await;
    store.create("deployments/shop/web", json!({})).await;
    store.create("secrets/shop/s", owned_by("Deployment", "web")).await;
    store.create("roles/shop/a", owned_by("Role", "b")).await;
    store.create("roles/shop/b", owned_by("Role", "a")).await;
    let file = store.node.data.with_file_name("backup.db");
    success(&store.node.execute(&["backup", text(&file), "--command-timeout", "4m"]));
    let to = store.delete(&["roles/shop/a", "roles/shop/b"]).await;
    assert_eq!(counts(&store.revert(&format!("roles/ --prefix --to {to}"))), "restore=2");
    for source in [format!("--to {to}"), format!("--from {}", text(&file))] {
        store.delete(&["deployments/shop/web", "secrets/shop/s"]).await;
        let secret = format!("secrets/shop/s {source}");
        success(&paste(&store.assert_blocked(&secret, "deployments/shop/web")[0]));
        assert_eq!(counts(&store.revert(&secret)), "restore=1");

        store.delete(&["secrets/shop/s"]).await;
        store.create("deployments/shop/web", json!({"metadata": {"uid": "new"}})).await;
        store.assert_blocked(&secret, "another UID");
        assert_eq!(counts(&store.revert(&format!("{secret} --force"))), "restore=1");
    }
}

#[tokio::test]
async fn object_needs_an_encryption_key_that_is_still_in_use() {
    let store = Store::start("revert-encryption").await;
    store.create("secrets/shop/plain", json!({})).await;
    for (name, key) in [("old", "k1"), ("new", "k2"), ("kept", "k2")] {
        store.put(&format!("secrets/shop/{name}"), &format!("k8s:enc:aescbc:v1:{key}:data")).await;
    }
    let to = store.delete(&["secrets/shop/new", "secrets/shop/old", "secrets/shop/plain"]).await;
    store.assert_blocked(&format!("secrets/shop/old --to {to}"), "aescbc:v1:k1");
    store.assert_blocked(&format!("secrets/shop/plain --to {to}"), "not encrypted");
    let [all] = suggestions(&store.revert(" --prefix")).try_into().unwrap();
    assert_eq!(counts(&paste(&all)), "blocked=2 restore=1 unchanged=1");
    assert_eq!(store.revision("secrets/shop/old").await, None);
}

#[tokio::test]
async fn object_is_blocked_if_another_has_changed_what_it_needs() {
    let store = Store::start("revert-obstacles").await;
    let service = json!({"spec": {"ports": [{"nodePort": 30_000}]}});
    for (path, object, other_path, other, reason) in [
        ("services/specs/shop/a", service.clone(), "services/specs/shop/b", service, "port 30000"),
        (
            "persistentvolumeclaims/shop/data",
            json!({"spec": {"volumeName": "disk"}, "status": {"phase": "Bound"}}),
            "persistentvolumes/disk",
            json!({"spec": {"claimRef": {"uid": "other"}}}),
            "another claim",
        ),
        (
            "example.com/widgets/shop/gear",
            json!({"apiVersion": "example.com/v1"}),
            "apiextensions.k8s.io/customresourcedefinitions/widgets.example.com",
            json!({"spec": {"versions": [{"name": "v2"}]}}),
            "version v1",
        ),
    ] {
        store.create(path, object).await;
        let to = store.delete(&[path]).await;
        store.create(other_path, other).await;
        store.assert_blocked(&format!("{path} --to {to}"), reason);
    }
}

#[tokio::test]
async fn notes_name_what_does_not_return_with_an_object() {
    let store = Store::start("revert-warnings").await;
    let paths =
        ["services/specs/shop/a", "services/endpoints/shop/a", "persistentvolumeclaims/shop/a"];
    for path in paths {
        store
            .create(path, json!({"spec": {"volumeName": "v"}, "status": {"phase": "Bound"}}))
            .await;
    }
    let to = store.delete(&paths).await;
    let advised = suggestions(&store.revert(&format!("{} --to {to}", paths[0])));
    assert_eq!(counts(&paste(&advised[0])), "restore=1");

    let spec = json!({"persistentVolumeReclaimPolicy": "Delete"});
    store
        .create("persistentvolumes/v", json!({"spec": spec, "status": {"phase": "Released"}}))
        .await;
    assert!(success(&store.revert(&format!("{} --to {to}", paths[2]))).contains("Retain"));

    let definition = "apiextensions.k8s.io/customresourcedefinitions/widgets.example.com";
    store.create(definition, json!({})).await;
    let to = store.delete(&[definition]).await;
    let advised = suggestions(&store.revert(&format!("{definition} --to {to}")));
    assert!(advised[0].contains(" /registry/example.com/widgets/ --prefix"), "{advised:?}");
}

#[tokio::test]
async fn object_that_was_written_between_two_deletions_has_its_own_command() {
    let store = Store::start("revert-between").await;
    for path in ["configmaps/shop/a", "configmaps/shop/b"] {
        store.create(path, json!({})).await;
        store.delete(&[path]).await;
    }
    let listed = store.list();
    let results: Vec<_> = listed.iter().map(|command| counts(&paste(command))).collect();
    assert_eq!(results, ["restore=1", "restore=1"]);
}

#[tokio::test]
async fn encrypted_object_needs_only_the_permission_for_its_kind() {
    let store = Store::start("revert-limited").await;
    for path in ["secrets/shop/a", "secrets/shop/kept"] {
        store.put(path, "k8s:enc:aescbc:v1:k1:data").await;
    }
    let to = store.delete(&["secrets/shop/a"]).await;
    let run = |line: &str| success(&store.node.execute(&line.split(' ').collect::<Vec<_>>()));
    for (name, folder) in [("root", ""), ("wide", "secrets/"), ("narrow", "secrets/shop/")] {
        run(&format!("role add {name}"));
        run(&format!("role grant-permission {name} readwrite /registry/{folder} --prefix"));
        run(&format!("user add {name}:pw"));
        run(&format!("user grant-role {name} {name}"));
    }
    run("auth enable");
    store.assert_blocked(&format!("secrets/shop/a --to {to} --user narrow:pw"), "--force");
    let output = store.revert(&format!("secrets/shop/a --to {to} --user wide:pw"));
    assert_eq!(counts(&output), "restore=1");
    assert!(success(&output).contains("may not read"));
}
