//! JSON Web Tokens with etcd's claims: `username`, `revision` and `exp`.
//!
//! A token carries the auth revision at which it was issued. As in etcd, any change to users or
//! roles invalidates it, and the client logs in again.

use std::{path::Path, time::Duration};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation, decode, encode};
use kvraft_kv::Requester;
use serde::{Deserialize, Deserializer, Serialize, de::Error as _};

use super::keys;
use crate::config::JwtSettings;

/// Verifies tokens, and issues them if it has a signing key.
pub(crate) struct Jwt {
    signing_key: Option<(Header, EncodingKey)>,
    verifying_key: DecodingKey,
    validation: Validation,
    time_to_live_s: u64,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Claims {
    username: String,
    #[serde(deserialize_with = "number")]
    revision: u64,
    /// An externally issued token may have no expiry.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "number")]
    exp: Option<u64>,
    /// The time before which the token is not valid.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "number")]
    nbf: Option<u64>,
}

/// Parses a numeric claim, which may be fractional (RFC 7519 §2). Non-numeric values must be
/// rejected here, because the JWT library ignores times that it cannot parse.
fn number<'de, D: Deserializer<'de>, T: From<u64>>(from: D) -> Result<T, D::Error> {
    let number = serde_json::Number::deserialize(from)?;
    let whole = number.as_f64().and_then(|number| Duration::try_from_secs_f64(number).ok());
    let whole = number.as_u64().or_else(|| whole.map(|whole| whole.as_secs()));
    whole.map(T::from).ok_or_else(|| D::Error::custom("expected a non-negative number"))
}

impl Jwt {
    /// Loads the configured key files. An error message includes the file's path.
    pub(crate) fn new(settings: &JwtSettings) -> Result<Self, String> {
        let algorithm = settings.sign_method.parse::<Algorithm>();
        let algorithm = algorithm.map_err(|error| error.to_string())?;
        let private = settings.private_key.as_deref();
        let private = private.map(|path| read_key_file(path, |pem| keys::private(algorithm, pem)));
        let (signing_key, derived_key) = private.transpose()?.unzip();
        // Ignore a configured public key if the algorithm uses a shared secret.
        let verifying_key = match settings.public_key.as_deref() {
            Some(path) if !keys::is_secret(algorithm) => {
                read_key_file(path, |pem| keys::public(algorithm, pem))?
            }
            _ => derived_key.ok_or("neither `priv-key` nor a usable `pub-key` is set")?,
        };
        let jwt = Self::from_keys(algorithm, signing_key, verifying_key, settings.time_to_live);
        jwt.check_pair(settings)?;
        Ok(jwt)
    }

    pub(super) fn from_keys(
        algorithm: Algorithm,
        signing_key: Option<EncodingKey>,
        verifying_key: DecodingKey,
        time_to_live: Duration,
    ) -> Self {
        let mut validation = Validation::new(algorithm);
        validation.leeway = 0;
        validation.validate_nbf = true;
        validation.validate_aud = false;
        validation.required_spec_claims.clear();
        let signing_key = signing_key.map(|key| (Header::new(algorithm), key));
        Self { signing_key, verifying_key, validation, time_to_live_s: time_to_live.as_secs() }
    }

    /// Checks that the keys match. Otherwise every login would succeed and every later request
    /// would fail.
    fn check_pair(&self, settings: &JwtSettings) -> Result<(), String> {
        let (Some(private), Some(_)) = (&settings.private_key, &self.signing_key) else {
            return Ok(());
        };
        let private = private.display();
        let token = self.sign(&Claims::default());
        let token = token.ok_or_else(|| format!("{private}: this key cannot sign"))?;
        match (&settings.public_key, self.read(token.as_bytes())) {
            (Some(public), None) => Err(format!(
                "{} is not the public key of {private}: set the matching key, or omit pub-key",
                public.display()
            )),
            _ => Ok(()),
        }
    }

    /// Issues a token. Returns `None` if this server can only verify tokens.
    pub(crate) fn issue(&self, user: &str, revision: u64, now_ms: u64) -> Option<String> {
        let exp = Some(now_ms / 1000 + self.time_to_live_s);
        self.sign(&Claims { username: user.to_owned(), revision, exp, nbf: None })
    }

    fn sign(&self, claims: &Claims) -> Option<String> {
        let (header, key) = self.signing_key.as_ref()?;
        let token = encode(header, claims, key);
        token.inspect_err(|error| tracing::warn!("cannot sign a token: {error}")).ok()
    }

    /// Verifies a token's signature and times, and returns the identity in its claims.
    pub(crate) fn read(&self, token: &[u8]) -> Option<Requester> {
        let token = std::str::from_utf8(token).ok()?;
        let claims = decode::<Claims>(token, &self.verifying_key, &self.validation).ok()?.claims;
        Some(Requester { user: Bytes::from(claims.username), auth_revision: claims.revision })
    }

    /// Returns the user name without verifying the token. Use it only for a token that has already
    /// been verified.
    pub(crate) fn user(token: &[u8]) -> Option<Bytes> {
        let claims = URL_SAFE_NO_PAD.decode(token.split(|byte| *byte == b'.').nth(1)?).ok()?;
        let claims: Claims = serde_json::from_slice(&claims).ok()?;
        Some(Bytes::from(claims.username))
    }
}

fn read_key_file<T>(path: &Path, key: impl Fn(&[u8]) -> Result<T, String>) -> Result<T, String> {
    let bytes = kvraft_input::Limit::CREDENTIALS.read_file(path).map_err(|error| error.to_string());
    bytes.and_then(|bytes| key(&bytes)).map_err(|why| format!("{}: {why}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kvraft_fuzzing::read_mutated;
    use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ED25519};
    use serde_json::json;

    use super::*;

    fn other_key() -> String {
        KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap().public_key_pem()
    }

    /// Every key type signs and verifies its own tokens, and rejects all others.
    #[test]
    fn tokens_are_signed_and_checked() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = directory.path().join(name);
            std::fs::write(&path, text).unwrap();
            Some(path)
        };
        let settings = |sign_method: &str, public_key, private_key| JwtSettings {
            sign_method: sign_method.to_owned(),
            public_key,
            private_key,
            time_to_live: Duration::from_secs(60),
        };
        let mut all = vec![settings("HS256", None, write("secret", "secret"))];
        for (name, kind) in [("ES256", &PKCS_ECDSA_P256_SHA256), ("EdDSA", &PKCS_ED25519)] {
            let key = KeyPair::generate_for(kind).unwrap();
            let public = write(&format!("{name}.pub"), &key.public_key_pem());
            all.push(settings(name, public, write(name, &key.serialize_pem())));
        }
        let now_ms = crate::os::wall_time().as_secs() * 1000;
        let tokens: Vec<_> = all.iter().map(|settings| Jwt::new(settings).unwrap()).collect();
        for (index, jwt) in tokens.iter().enumerate() {
            let token = jwt.issue("alice", 7, now_ms).unwrap();
            assert_eq!(Jwt::user(token.as_bytes()), Some("alice".into()));
            for (other_index, other) in tokens.iter().enumerate() {
                let alice = Requester { user: "alice".into(), auth_revision: 7 };
                let expected = (index == other_index).then_some(alice);
                assert_eq!(other.read(token.as_bytes()), expected);
            }
            assert_eq!(jwt.read(&token.as_bytes()[1..]), None);
            read_mutated(&[&token], 100, |bytes| {
                let found = jwt.read(bytes);
                assert!(found.is_none() || bytes == token.as_bytes(), "{found:?}");
            });
            let old = jwt.issue("alice", 7, now_ms - 61_000).unwrap();
            assert_eq!(jwt.read(old.as_bytes()), None);
            // Activity tracking may need the user name after the token has expired.
            assert_eq!(Jwt::user(old.as_bytes()), Some("alice".into()));
        }
        let verifying_key = Jwt::new(&JwtSettings { private_key: None, ..all[1].clone() }).unwrap();
        assert_eq!(verifying_key.issue("alice", 7, now_ms), None);
        let (header, key) = tokens[1].signing_key.as_ref().unwrap();
        let now = now_ms / 1000;
        for (times, is_accepted) in [
            (json!({}), true),
            (json!({ "exp": 60.25 + now as f64, "nbf": now - 1, "revision": 7.0 }), true),
            (json!({ "nbf": now + 60 }), false),
            (json!({ "exp": -1 }), false),
            (json!({ "exp": "soon" }), false),
        ] {
            let mut claims = json!({ "username": "alice", "revision": 7 });
            claims.as_object_mut().unwrap().extend(times.as_object().unwrap().clone());
            let token = encode(header, &claims, key).unwrap();
            let found = verifying_key.read(token.as_bytes()).map(|alice| alice.auth_revision);
            assert_eq!(found, is_accepted.then_some(7), "{claims}");
        }
        let mixed = JwtSettings { public_key: write("other", &other_key()), ..all[1].clone() };
        let error = Jwt::new(&mixed).err().unwrap();
        assert!(error.contains("/other is not the public key of") && error.contains("/ES256"));
        let wrong = JwtSettings { public_key: write("x", "x"), ..all[1].clone() };
        assert!(Jwt::new(&wrong).err().unwrap().contains("/x: "));
    }
}
