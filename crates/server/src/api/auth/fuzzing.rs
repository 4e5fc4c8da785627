//! Parses arbitrary bytes as a token or as a peer's token usage frame. Used by tests and by the
//! `tokens` target in `tests/fuzz/`.
//!
//! Some inputs are signed here, because a fuzzer would otherwise never pass the signature check.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use kvraft_kv::{AuthStatus, Login, Password, Requester};
use ring::hmac;

use super::{Jwt, SimpleTokens, keys::VerifyingKey};

const KEY: &[u8] = b"key";
const TIME_TO_LIVE: Duration = Duration::from_secs(300);
const NOW_MS: u64 = 1_000_000;
/// The revision at which the user's password was set.
const SINCE: u64 = 5;
const AUTH_REVISION: u64 = 9;

/// The first byte selects how the rest is parsed.
pub(crate) fn read(input: &[u8]) {
    let Some((kind, bytes)) = input.split_first() else { return };
    match kind % 5 {
        0 => assert_eq!(read_simple(bytes), None, "an unsigned token must be rejected"),
        1 => {
            let token = URL_SAFE_NO_PAD.encode([bytes, signature(bytes).as_ref()].concat());
            let found = read_simple(token.as_bytes());
            assert!(found.is_none_or(|found| bytes.ends_with(&found.user)));
        }
        2 => assert_eq!(read_jwt(bytes), None, "an unsigned token must be rejected"),
        3 => drop(read_jwt(signed_jwt(bytes).as_bytes())),
        _ => read_in_use(bytes),
    }
}

fn signature(bytes: &[u8]) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, KEY), bytes)
}

/// Builds a signed JWT. The first line of `text` is its header, and the rest are its claims.
fn signed_jwt(text: &[u8]) -> String {
    let parts = text.splitn(2, |byte| *byte == b'\n').map(|part| URL_SAFE_NO_PAD.encode(part));
    let signed = Vec::from_iter(parts).join(".");
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature(signed.as_bytes())))
}

/// A token is cached and shared with peers if and only if it is accepted.
fn read_simple(text: &[u8]) -> Option<Requester> {
    let token = SimpleTokens::read(text)?;
    let login = Login {
        status: AuthStatus { enabled: true, revision: AUTH_REVISION },
        token_key: Bytes::from_static(KEY),
        user: Some((Password::default(), SINCE)),
    };
    let tokens = SimpleTokens::new(TIME_TO_LIVE);
    let text = &Bytes::copy_from_slice(text);
    let found = tokens.admit(text, &token, &login, NOW_MS);
    assert_eq!(tokens.find(text, AUTH_REVISION), found);
    assert_eq!(tokens.usage_frames().len(), usize::from(found.is_some()));
    found
}

/// Verifies `text` as a JWT. If it is accepted, asserts that `Jwt::user` returns the same user.
fn read_jwt(text: &[u8]) -> Option<Requester> {
    let key = VerifyingKey::Secret(hmac::Key::new(hmac::HMAC_SHA256, KEY));
    let jwt = Jwt::from_keys("HS256", None, key, TIME_TO_LIVE);
    let user = Jwt::user(text);
    jwt.read(text).inspect(|found| assert_eq!(user.as_ref(), Some(&found.user)))
}

/// Passes `frame` to a server as a token usage frame. Asserts that the frames which that server
/// then forwards are no larger than `frame`, and that a second server recognizes them.
fn read_in_use(frame: &[u8]) {
    let [first, second] = [TIME_TO_LIVE; 2].map(SimpleTokens::new);
    first.on_frame(&Bytes::copy_from_slice(frame));
    for usage in first.usage_frames() {
        assert!(usage.len() <= frame.len());
        assert!(second.on_frame(&usage));
    }
}

#[cfg(test)]
mod tests {
    use kvraft_fuzzing::read_mutated;

    use super::{read, read_jwt, signed_jwt};

    const SAMPLES: [&[u8]; 5] = [
        include_bytes!("../../../../../tests/fuzz/corpus/tokens/simple"),
        include_bytes!("../../../../../tests/fuzz/corpus/tokens/simple-to-sign"),
        include_bytes!("../../../../../tests/fuzz/corpus/tokens/jwt"),
        include_bytes!("../../../../../tests/fuzz/corpus/tokens/jwt-to-sign"),
        include_bytes!("../../../../../tests/fuzz/corpus/tokens/in-use"),
    ];

    #[test]
    fn mutated_tokens_never_panic() {
        assert!(read_jwt(signed_jwt(&SAMPLES[3][1..]).as_bytes()).is_some());
        read_mutated(&SAMPLES, 5000, read);
    }
}
