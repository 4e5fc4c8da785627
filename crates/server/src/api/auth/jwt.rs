//! JSON Web Tokens with etcd's claims: `username`, `revision` and `exp`.
//!
//! A token carries the auth revision at which it was issued. As in etcd, any change to users or
//! roles invalidates it, and the client logs in again.
//!
//! The settings alone select the key and the algorithm. A token's JSON is parsed only after its
//! signature has been verified.
//!
//! The crate `jsonwebtoken` is not used, because it takes its cryptography from a process-wide
//! provider. A program that embeds the server must remain free to choose that provider.

use std::{path::Path, time::Duration};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use kvraft_kv::Requester;
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{DeserializeOwned, Error as _},
};
use serde_json::{Map, Value, json};

use super::keys::{self, SigningKey, VerifyingKey};
use crate::{
    config::{JwtSettings, SignMethod},
    os::wall_time,
};

/// Verifies tokens, and issues them if it has a signing key.
pub(crate) struct Jwt {
    /// The value of `alg` in every token's header.
    sign_method: String,
    signing_key: Option<SigningKey>,
    verifying_key: VerifyingKey,
    time_to_live_s: u64,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Claims {
    username: String,
    #[serde(deserialize_with = "revision")]
    revision: u64,
    /// An externally issued token may have no expiry.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "time")]
    exp: Option<u64>,
    /// The time before which the token is not valid.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "time")]
    nbf: Option<u64>,
}

/// Parses a numeric claim, which may be fractional (RFC 7519 §2).
fn number<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    let number = serde_json::Number::deserialize(from)?;
    let fractional = number.as_f64().and_then(|number| Duration::try_from_secs_f64(number).ok());
    let number = number.as_u64().map(Duration::from_secs).or(fractional);
    number.ok_or_else(|| D::Error::custom("expected a non-negative number"))
}

fn revision<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    Ok(number(from)?.as_secs())
}

/// Rounds a time to the nearest second.
fn time<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    Ok(Some(number(from)?.saturating_add(Duration::from_millis(500)).as_secs()))
}

impl Jwt {
    /// Loads the configured key files. An error message includes the file's path.
    pub(crate) fn new(settings: &JwtSettings) -> Result<Self, String> {
        let name = &settings.sign_method;
        let method: SignMethod = name.parse()?;
        let private = settings.private_key.as_deref();
        let private = private.map(|path| read_key_file(path, |pem| keys::private(method, pem)));
        let (signing_key, derived_key) = private.transpose()?.unzip();
        // Ignore a configured public key if the algorithm uses a shared secret.
        let verifying_key = match settings.public_key.as_deref() {
            Some(path) if !method.is_hmac() => {
                read_key_file(path, |pem| keys::public(method, pem))?
            }
            _ => derived_key.ok_or("neither `priv-key` nor a usable `pub-key` is set")?,
        };
        let jwt = Self::from_keys(name, signing_key, verifying_key, settings.time_to_live);
        jwt.check_pair(settings)?;
        Ok(jwt)
    }

    pub(super) fn from_keys(
        sign_method: &str,
        signing_key: Option<SigningKey>,
        verifying_key: VerifyingKey,
        time_to_live: Duration,
    ) -> Self {
        let sign_method = sign_method.to_owned();
        Self { sign_method, signing_key, verifying_key, time_to_live_s: time_to_live.as_secs() }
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
        let header = json!({ "typ": "JWT", "alg": self.sign_method });
        self.sign_parts(&header, &json!(claims))
    }

    fn sign_parts(&self, header: &Value, claims: &Value) -> Option<String> {
        let key = self.signing_key.as_ref()?;
        let parts = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
        let message = parts.join(".");
        let signature = key.sign(message.as_bytes());
        let signature = signature.inspect_err(|_| tracing::warn!("cannot sign a token")).ok()?;
        Some(format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }

    /// Verifies a token's signature and times, and returns the identity in its claims.
    pub(crate) fn read(&self, token: &[u8]) -> Option<Requester> {
        self.read_at(token, wall_time().as_secs())
    }

    fn read_at(&self, token: &[u8], now_s: u64) -> Option<Requester> {
        let (message, signature) = std::str::from_utf8(token).ok()?.rsplit_once('.')?;
        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        self.verifying_key.verify(message.as_bytes(), &signature).ok()?;
        let (header, claims) = message.split_once('.')?;
        let header: Map<String, Value> = decode_part(header.as_bytes())?;
        // `crit` lists extensions that the verifier must support (RFC 7515 §4.1.11).
        if *header.get("alg")? != self.sign_method || header.contains_key("crit") {
            return None;
        }
        let claims: Claims = decode_part(claims.as_bytes())?;
        let is_expired = claims.exp.is_some_and(|exp| exp < now_s);
        let is_early = claims.nbf.is_some_and(|nbf| nbf > now_s);
        if is_expired || is_early {
            return None;
        }
        Some(Requester { user: Bytes::from(claims.username), auth_revision: claims.revision })
    }

    /// Returns the user name without verifying the token. Use it only for a token that has already
    /// been verified.
    pub(crate) fn user(token: &[u8]) -> Option<Bytes> {
        let claims: Claims = decode_part(token.split(|byte| *byte == b'.').nth(1)?)?;
        Some(Bytes::from(claims.username))
    }
}

/// Decodes a token's header or claims.
fn decode_part<T: DeserializeOwned>(part: &[u8]) -> Option<T> {
    let text = URL_SAFE_NO_PAD.decode(part).ok()?;
    // Serde would also fill a struct from an array.
    if !text.trim_ascii_start().starts_with(b"{") {
        return None;
    }
    serde_json::from_slice(&text).ok()
}

fn read_key_file<T>(path: &Path, key: impl Fn(&[u8]) -> Result<T, String>) -> Result<T, String> {
    let bytes = kvraft_input::Limit::CREDENTIALS.read_file(path).map_err(|error| error.to_string());
    bytes.and_then(|bytes| key(&bytes)).map_err(|why| format!("{}: {why}", path.display()))
}

#[cfg(test)]
mod tests;
