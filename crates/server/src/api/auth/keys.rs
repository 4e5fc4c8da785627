//! Parses JSON Web Token keys in the formats that etcd accepts.
//!
//! The public key is derived from the private key, so it need not be configured.

use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, errors::Error as JwtError};
use ring::{
    rand::SystemRandom,
    rsa::PublicKeyComponents,
    signature::{
        ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P384_SHA384_FIXED_SIGNING, EcdsaKeyPair,
        Ed25519KeyPair, KeyPair as _, RsaKeyPair,
    },
};
use rustls_pki_types::{PrivateKeyDer, pem::PemObject as _};

/// Whether the algorithm uses a shared secret instead of a key pair.
pub(super) fn is_secret(algorithm: Algorithm) -> bool {
    matches!(algorithm, Algorithm::HS256 | Algorithm::HS384 | Algorithm::HS512)
}

/// Parses a private key into a signing key and its verification key.
pub(super) fn private(
    algorithm: Algorithm,
    file: &[u8],
) -> Result<(EncodingKey, DecodingKey), String> {
    if is_secret(algorithm) {
        if file.trim_ascii().is_empty() {
            return Err("the secret is empty, so anyone could sign tokens".to_owned());
        }
        return Ok((EncodingKey::from_secret(file), DecodingKey::from_secret(file)));
    }
    let key = PrivateKeyDer::from_pem_slice(file).map_err(|_| {
        "the file contains no private key in PEM format, or the key is encrypted".to_owned()
    })?;
    let wrong = |why: &dyn std::fmt::Display| format!("invalid key for this sign-method: {why}");
    match algorithm {
        Algorithm::ES256 | Algorithm::ES384 => {
            let (kind, curve) = match algorithm {
                Algorithm::ES384 => (&ECDSA_P384_SHA384_FIXED_SIGNING, P384),
                _ => (&ECDSA_P256_SHA256_FIXED_SIGNING, P256),
            };
            let der = match &key {
                PrivateKeyDer::Sec1(key) => in_pkcs8(curve, key.secret_sec1_der()),
                key => key.secret_der().to_vec(),
            };
            let pair = EcdsaKeyPair::from_pkcs8(kind, &der, &SystemRandom::new());
            let pair = pair.map_err(|error| wrong(&error))?;
            let public = DecodingKey::from_ec_der(pair.public_key().as_ref());
            Ok((EncodingKey::from_ec_der(&der), public))
        }
        Algorithm::EdDSA => {
            let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(key.secret_der());
            let pair = pair.map_err(|error| wrong(&error))?;
            let public = DecodingKey::from_ed_der(pair.public_key().as_ref());
            Ok((EncodingKey::from_ed_der(key.secret_der()), public))
        }
        _ => {
            let pair = match &key {
                PrivateKeyDer::Pkcs1(key) => RsaKeyPair::from_der(key.secret_pkcs1_der()),
                key => RsaKeyPair::from_pkcs8(key.secret_der()),
            };
            let pair = pair.map_err(|error| wrong(&error))?;
            let PublicKeyComponents::<Vec<u8>> { n, e } = pair.public().into();
            let signing_key = EncodingKey::from_rsa_pem(file).map_err(|error| wrong(&error))?;
            Ok((signing_key, DecodingKey::from_rsa_raw_components(&n, &e)))
        }
    }
}

/// Parses a public key in PEM format.
pub(super) fn public(algorithm: Algorithm, file: &[u8]) -> Result<DecodingKey, String> {
    let key = match algorithm {
        Algorithm::ES256 | Algorithm::ES384 => DecodingKey::from_ec_pem(file),
        Algorithm::EdDSA => DecodingKey::from_ed_pem(file),
        _ => DecodingKey::from_rsa_pem(file),
    };
    key.map_err(|error: JwtError| format!("invalid key for this sign-method: {error}"))
}

// Object identifiers in DER.
const EC_KEY: &[u8] = &[6, 7, 0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1];
const P256: &[u8] = &[6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7];
const P384: &[u8] = &[6, 5, 0x2b, 0x81, 4, 0, 0x22];

/// Wraps a SEC1 key, as written by `openssl ecparam -genkey`, in PKCS#8. Signing accepts only
/// PKCS#8.
fn in_pkcs8(curve: &[u8], sec1: &[u8]) -> Vec<u8> {
    const SEQUENCE: u8 = 0x30;
    const OCTET_STRING: u8 = 4;
    const VERSION_0: &[u8] = &[2, 1, 0];
    let algorithm = der(SEQUENCE, &[EC_KEY, curve].concat());
    der(SEQUENCE, &[VERSION_0, &algorithm, &der(OCTET_STRING, sec1)].concat())
}

/// Encodes a DER value with its tag and length. Valid values here are at most 255 bytes; a longer
/// one is rejected later as an invalid key.
fn der(tag: u8, value: &[u8]) -> Vec<u8> {
    let length = u8::try_from(value.len()).unwrap_or(u8::MAX);
    let head: &[u8] = if length < 0x80 { &[tag, length] } else { &[tag, 0x81, length] };
    [head, value].concat()
}

#[cfg(test)]
mod tests {
    use jsonwebtoken::{Header, Validation, decode, encode};
    use serde_json::{Value, json};

    use super::*;

    /// Every openssl key format is parsed, and its public key is derived.
    #[test]
    fn public_key_is_derived_from_private_key() {
        let samples = include_str!("../../../tests/keys.txt");
        let mut count = 0;
        for sample in samples.split("\n\n") {
            let (name, pem) = sample.split_once('\n').unwrap();
            let algorithm: Algorithm = name.split(' ').next().unwrap().parse().unwrap();
            let (signing_key, verifying_key) = private(algorithm, pem.as_bytes()).expect(name);
            let token =
                encode(&Header::new(algorithm), &json!({"exp": u32::MAX}), &signing_key).unwrap();
            decode::<Value>(&token, &verifying_key, &Validation::new(algorithm)).expect(name);
            count += 1;
        }
        assert_eq!(count, 6);
        assert!(private(Algorithm::ES256, b"x").err().unwrap().contains("no private key"));
        assert!(private(Algorithm::HS256, b"\n").err().unwrap().contains("secret is empty"));
    }
}
