use kvraft_fuzzing::read_mutated;
use openssl::pkey::PKey;
use rcgen::{CertificateParams, KeyPair};

use super::*;

/// Private keys in every format that `openssl` writes. Each follows a line with its sign-method.
const KEYS: &str = include_str!("../../../../tests/keys.txt");
const ETCD_TOKENS: &str = include_str!("../../../../tests/etcd-tokens.txt");
const SECRET: &str = "a shared secret\n";
const NOW_S: u64 = 1_000_000;

fn load(method: &str, public: Option<&str>, private: Option<&str>) -> Result<Jwt, String> {
    let directory = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        let path = directory.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    };
    Jwt::new(&JwtSettings {
        sign_method: method.to_owned(),
        public_key: public.map(|text| write("public", text)),
        private_key: private.map(|text| write("private", text)),
        time_to_live: Duration::from_secs(60),
    })
}

/// The first key of `KEYS` that suits the method.
fn private_key(method: &str) -> &'static str {
    let name = match &method[..2] {
        "HS" => return SECRET,
        "RS" => "RS256",
        "PS" => "PS256",
        _ => method,
    };
    let sample = KEYS.split("\n\n").find(|sample| sample.starts_with(name)).unwrap();
    sample.split_once('\n').unwrap().1
}

/// The public key in each format that etcd accepts.
fn public_keys(private: &str) -> Vec<String> {
    let key = PKey::private_key_from_pem(private.as_bytes()).unwrap();
    let pkcs8 = String::from_utf8(key.private_key_to_pem_pkcs8().unwrap()).unwrap();
    let pair = KeyPair::from_pem(&pkcs8).unwrap();
    let certificate = CertificateParams::default().self_signed(&pair).unwrap();
    let mut files = vec![key.public_key_to_pem().unwrap(), certificate.pem().into_bytes()];
    if let Ok(rsa) = key.rsa() {
        files.push(rsa.public_key_to_pem_pkcs1().unwrap());
    }
    files.into_iter().map(|file| String::from_utf8(file).unwrap()).collect()
}

/// Each sign-method, with a token that etcd issued.
fn etcd_tokens() -> impl Iterator<Item = (&'static str, &'static str)> {
    let lines = ETCD_TOKENS.lines().filter(|line| !line.starts_with('#'));
    lines.map(|line| line.split_once(' ').unwrap())
}

fn signer(method: &str) -> Jwt {
    load(method, None, Some(private_key(method))).unwrap()
}

#[test]
fn etcd_tokens_verify_with_every_method_and_key_format() {
    assert_eq!(etcd_tokens().count(), 12);
    for (method, token) in etcd_tokens() {
        let mut verifiers = vec![signer(method)];
        if !method.starts_with("HS") {
            let files = public_keys(private_key(method));
            verifiers.extend(files.iter().map(|file| load(method, Some(file), None).unwrap()));
        }
        for jwt in verifiers {
            assert_eq!(jwt.read_at(token.as_bytes(), NOW_S).expect(method).user, "root");
            assert_eq!(jwt.read_at(token.as_bytes(), u64::MAX), None, "{method}");
        }
    }
}

#[test]
fn token_is_accepted_only_unchanged_and_with_its_own_method() {
    let signers: Vec<_> = etcd_tokens().map(|(method, _)| signer(method)).collect();
    for jwt in &signers {
        let token = jwt.issue("alice", 7, NOW_S * 1000).unwrap();
        assert_eq!(Jwt::user(token.as_bytes()), Some("alice".into()));
        for other in &signers {
            let alice = Requester { user: "alice".into(), auth_revision: 7 };
            let expected = (jwt.sign_method == other.sign_method).then_some(alice);
            assert_eq!(other.read_at(token.as_bytes(), NOW_S), expected);
        }
        let unsigned = token.trim_end_matches(|letter| letter != '.');
        assert_eq!(jwt.read_at(unsigned.as_bytes(), NOW_S), None);
        read_mutated(&[&token], 100, |bytes| {
            let found = jwt.read_at(bytes, NOW_S);
            assert!(found.is_none() || bytes == token.as_bytes(), "{found:?}");
        });
    }
}

#[test]
fn token_expires_by_the_wall_clock() {
    let jwt = signer("HS256");
    let now_ms = crate::os::wall_ms();
    assert!(jwt.read(jwt.issue("alice", 7, now_ms + 3_600_000).unwrap().as_bytes()).is_some());
    let old = jwt.issue("alice", 7, now_ms - 61_000).unwrap();
    assert_eq!(jwt.read(old.as_bytes()), None);
    // Activity tracking may need the user name after the token has expired.
    assert_eq!(Jwt::user(old.as_bytes()), Some("alice".into()));
}

#[test]
fn signed_token_needs_valid_claims() {
    let jwt = signer("HS256");
    let read = |claims: &Value| {
        let token = jwt.sign_parts(&json!({ "alg": "HS256" }), claims).unwrap();
        jwt.read_at(token.as_bytes(), 100).map(|alice| alice.auth_revision)
    };
    for (changes, is_accepted) in [
        (json!({}), true),
        (json!({ "exp": 100, "nbf": 100, "aud": "any" }), true),
        (json!({ "exp": 160.25, "nbf": 100.25, "revision": 7.0 }), true),
        (json!({ "exp": 99 }), false),
        (json!({ "nbf": 101 }), false),
        (json!({ "nbf": 100.75 }), false),
        (json!({ "exp": -1 }), false),
        (json!({ "exp": null }), false),
        (json!({ "exp": "soon" }), false),
        (json!({ "nbf": "soon" }), false),
    ] {
        let mut claims = json!({ "username": "alice", "revision": 7 });
        claims.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        assert_eq!(read(&claims), is_accepted.then_some(7), "{claims}");
    }
    assert_eq!(read(&json!({ "username": "alice" })), None);
    assert_eq!(read(&json!(["alice", 7])), None);
}

#[test]
fn signed_token_needs_the_configured_algorithm_and_no_critical_extension() {
    let jwt = signer("HS256");
    for (header, is_accepted) in [
        (json!({ "alg": "HS256", "kid": "any" }), true),
        (json!({ "alg": "HS384" }), false),
        (json!({ "alg": "none" }), false),
        (json!({ "typ": "JWT" }), false),
        (json!({ "alg": "HS256", "crit": ["new"], "new": 1 }), false),
    ] {
        let token = jwt.sign_parts(&header, &json!({ "username": "a", "revision": 7 })).unwrap();
        assert_eq!(jwt.read(token.as_bytes()).is_some(), is_accepted, "{header}");
    }
}

#[test]
fn every_private_key_format_signs() {
    assert_eq!(KEYS.split("\n\n").count(), 6);
    for sample in KEYS.split("\n\n") {
        let (name, private) = sample.split_once('\n').unwrap();
        let method = name.split(' ').next().unwrap();
        let jwt = load(method, None, Some(private)).expect(name);
        let token = jwt.issue("alice", 7, NOW_S * 1000).unwrap();
        let verifier = load(method, Some(&public_keys(private)[0]), None).expect(name);
        assert!(jwt.read_at(token.as_bytes(), NOW_S).is_some(), "{name}");
        assert!(verifier.read_at(token.as_bytes(), NOW_S).is_some(), "{name}");
        assert_eq!(verifier.issue("alice", 7, 0), None);
    }
}

#[test]
fn unsuitable_keys_are_rejected_with_their_path() {
    let ecdsa = private_key("ES256");
    let other = KeyPair::generate().unwrap().public_key_pem();
    for (method, public, private, expected) in [
        ("ES256", Some(other.as_str()), Some(ecdsa), "/public is not the public key of"),
        ("ES256", Some("x"), None, "/public: invalid key"),
        ("RS256", Some(&other), None, "expected an RSA key"),
        ("EdDSA", Some(&other), None, "expected an Ed25519 key"),
        ("RS256", Some(private_key("PS256")), None, "found \"RSA PRIVATE KEY\""),
        ("ES384", None, Some(ecdsa), "/private: invalid key"),
        ("ES256", None, Some("x"), "/private: the file contains no private key"),
        ("HS256", None, Some("\n"), "/private: the secret is empty"),
        ("HS256", Some(&other), None, "neither `priv-key` nor a usable `pub-key`"),
    ] {
        let error = load(method, public, private).err().expect(expected);
        assert!(error.contains(expected), "{error}");
    }
}
