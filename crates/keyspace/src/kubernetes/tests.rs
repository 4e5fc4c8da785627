//! The files in `testdata` come from kube-apiserver 1.34: each `.pb` as it was stored, and each
//! `.json` as the API returned it, without the `resourceVersion`, which is not stored.

use expect_test::expect;
use serde_json::Value;

use super::{MAGIC, Object, is_secret};

macro_rules! sample {
    ($name:literal) => {
        (
            include_bytes!(concat!("../../testdata/", $name, ".pb")),
            include_str!(concat!("../../testdata/", $name, ".json")),
        )
    };
}

const SECRET: (&[u8], &str) = sample!("secret");
const SAMPLES: [(&[u8], &str); 3] = [sample!("deployment"), sample!("config-map"), SECRET];

/// The Secret's password in base64.
const PASSWORD: &str = "Y29ycmVjdC1ob3JzZQ";

fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
    let mut out = vec![number << 3 | 2];
    let mut size = bytes.len();
    while size >= 0x80 {
        out.push(size.to_le_bytes()[0] | 0x80);
        size >>= 7;
    }
    [&out, &size.to_le_bytes()[..1], bytes].concat()
}

fn object(version: &str, kind: &str, message: &[u8]) -> Object {
    let type_meta = [field(1, version.as_bytes()), field(2, kind.as_bytes())].concat();
    Object::decode(&[MAGIC, &field(1, &type_meta), &field(2, message)].concat()).unwrap()
}

#[test]
fn yaml_equals_the_api_servers_json() {
    for (stored, json) in SAMPLES {
        let yaml = Object::decode(stored).unwrap().to_yaml();
        let decoded: Value = serde_saphyr::from_str(&yaml).unwrap();
        assert_eq!(decoded, serde_json::from_str::<Value>(json).unwrap(), "{yaml}");
    }
}

#[test]
fn unknown_kinds_and_fields_are_numbered() {
    let metadata = field(1, &field(1, b"name"));
    let message = [&metadata[..], b"\x78\x07\x78\x08", &field(14, b"\xff\0")].concat();
    let yaml = ["Widget", "Namespace"].map(|kind| object("v1", kind, &message).to_yaml());
    expect![[r#"
        apiVersion: v1
        kind: Widget
        "1":
          "1": name
        "14": !!binary /wA=
        "15":
        - 7
        - 8

        apiVersion: v1
        kind: Namespace
        metadata:
          name: name
        "14": !!binary /wA=
        "15":
        - 7
        - 8
    "#]]
    .assert_eq(&yaml.join("\n"));
}

#[test]
fn deep_nesting_is_bounded() {
    let message = (0..5_000).fold(Vec::new(), |inner, _| field(1, &inner));
    assert!(object("v1", "Widget", &message).to_yaml().lines().count() < 30);
}

#[test]
fn other_values_are_not_decoded() {
    for value in [&b""[..], MAGIC, b"{}", b"k8s:enc:aescbc:v1:key:", &SECRET.0[..99]] {
        assert!(Object::decode(value).is_none(), "{}", value.escape_ascii());
    }
}

#[test]
fn secret_is_recognised_by_kind_or_key() {
    for value in [SECRET.0, &SECRET.0[..99], SECRET.1.as_bytes()] {
        assert!(is_secret(b"copy", value));
    }
    assert!(is_secret(b"/registry/secrets/shop/login", b"damaged"));
    assert!(!is_secret(b"key", SAMPLES[0].0) && !is_secret(b"key", SAMPLES[0].1.as_bytes()));
}

#[test]
fn hidden_secret_keeps_its_names_and_loses_every_copy_of_its_data() {
    let mut secret = Object::decode(SECRET.0).unwrap();
    assert_eq!(secret.to_yaml().matches(PASSWORD).count(), 2);
    secret.hide_data();
    let yaml = secret.to_yaml();
    assert!(yaml.contains("name: login") && yaml.contains("password: (hidden)"), "{yaml}");
    assert!(!yaml.contains(PASSWORD), "{yaml}");

    // Damaged metadata is shown by field number, which would include the annotations.
    let metadata = field(1, &field(12, &[field(1, b"copy"), field(2, b"data")].concat()));
    for mut secret in
        [object("v2", "Secret", &metadata), object("v1", "Secret", &metadata.repeat(2))]
    {
        secret.hide_data();
        assert!(!secret.to_yaml().contains(": data"), "{}", secret.to_yaml());
    }
}

#[test]
fn mutated_values_are_decoded_without_a_panic() {
    kvraft_fuzzing::read_mutated(&SAMPLES.map(|(stored, _)| stored), 2_000, |value| {
        let _ = is_secret(b"key", value);
        if let Some(facts) = crate::kubernetes::Facts::read(b"/registry/secrets/shop/login", value)
        {
            drop((facts.owners(), facts.holder(), facts.expires_at()));
        }
        drop(Object::decode(value).map(|object| object.to_yaml()));
    });
}

#[test]
fn facts_need_the_objects_own_key_below_any_root() {
    for value in [SECRET.0, SECRET.1.as_bytes()] {
        for root in ["/registry/", "/kubernetes.io/", "/clusters/a/"] {
            let key = format!("{root}secrets/shop/login");
            let facts = crate::kubernetes::Facts::read(key.as_bytes(), value).unwrap();
            assert_eq!(facts.location().root, root);
            assert_eq!(facts.text("/metadata/uid"), "6be24026-3912-426b-8fe5-88cf0cae12d0");
        }
        assert!(crate::kubernetes::Facts::read(b"/registry/secrets/shop/copy", value).is_none());
    }
}

#[test]
fn kinds_map_to_their_folders() {
    for (version, kind, resource) in [
        ("v1", "Node", "minions"),
        ("apps/v1", "ReplicaSet", "replicasets"),
        ("networking.k8s.io/v1", "NetworkPolicy", "networkpolicies"),
        ("storage.k8s.io/v1", "StorageClass", "storageclasses"),
        ("apiextensions.k8s.io/v1", "CustomResourceDefinition", crate::kubernetes::DEFINITIONS),
        ("gateway.networking.k8s.io/v1", "Gateway", "gateway.networking.k8s.io/gateways"),
        ("serving.knative.dev/v1", "Service", "serving.knative.dev/services"),
    ] {
        assert_eq!(crate::kubernetes::location::resource_of(version, kind), resource);
    }
}
