//! Parses JSON Web Token keys in the formats that etcd accepts, and signs and verifies with them.
//!
//! The public key is derived from the private key, so it need not be configured.

use std::fmt::Display;

use ring::{
    error::Unspecified,
    hmac,
    rand::SystemRandom,
    signature::{
        self, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair as _, RsaEncoding,
        RsaKeyPair, UnparsedPublicKey, VerificationAlgorithm,
    },
};
use rustls_pki_types::{PrivateKeyDer, pem::PemObject as _};
use x509_parser::{
    oid_registry::{OID_KEY_TYPE_EC_PUBLIC_KEY, OID_PKCS1_RSAENCRYPTION, OID_SIG_ED25519},
    prelude::{FromDer as _, SubjectPublicKeyInfo, X509Certificate},
};

use crate::config::SignMethod;

pub(super) enum SigningKey {
    Secret(hmac::Key),
    Rsa(RsaKeyPair, &'static dyn RsaEncoding),
    Ecdsa(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
}

pub(super) enum VerifyingKey {
    Secret(hmac::Key),
    Public(UnparsedPublicKey<Vec<u8>>),
}

/// The algorithms of a sign-method.
enum Scheme {
    Secret(hmac::Algorithm),
    Pair(PairKind, &'static dyn VerificationAlgorithm),
}

enum PairKind {
    Rsa(&'static dyn RsaEncoding),
    /// With the object identifier of the curve.
    Ecdsa(&'static EcdsaSigningAlgorithm, &'static [u8]),
    Ed25519,
}

impl From<SignMethod> for Scheme {
    fn from(method: SignMethod) -> Self {
        use PairKind::{Ecdsa, Ed25519, Rsa};
        match method {
            SignMethod::Hs256 => Self::Secret(hmac::HMAC_SHA256),
            SignMethod::Hs384 => Self::Secret(hmac::HMAC_SHA384),
            SignMethod::Hs512 => Self::Secret(hmac::HMAC_SHA512),
            SignMethod::Rs256 => Self::Pair(
                Rsa(&signature::RSA_PKCS1_SHA256),
                &signature::RSA_PKCS1_2048_8192_SHA256,
            ),
            SignMethod::Rs384 => Self::Pair(
                Rsa(&signature::RSA_PKCS1_SHA384),
                &signature::RSA_PKCS1_2048_8192_SHA384,
            ),
            SignMethod::Rs512 => Self::Pair(
                Rsa(&signature::RSA_PKCS1_SHA512),
                &signature::RSA_PKCS1_2048_8192_SHA512,
            ),
            SignMethod::Ps256 => {
                Self::Pair(Rsa(&signature::RSA_PSS_SHA256), &signature::RSA_PSS_2048_8192_SHA256)
            }
            SignMethod::Ps384 => {
                Self::Pair(Rsa(&signature::RSA_PSS_SHA384), &signature::RSA_PSS_2048_8192_SHA384)
            }
            SignMethod::Ps512 => {
                Self::Pair(Rsa(&signature::RSA_PSS_SHA512), &signature::RSA_PSS_2048_8192_SHA512)
            }
            SignMethod::Es256 => Self::Pair(
                Ecdsa(&signature::ECDSA_P256_SHA256_FIXED_SIGNING, P256),
                &signature::ECDSA_P256_SHA256_FIXED,
            ),
            SignMethod::Es384 => Self::Pair(
                Ecdsa(&signature::ECDSA_P384_SHA384_FIXED_SIGNING, P384),
                &signature::ECDSA_P384_SHA384_FIXED,
            ),
            SignMethod::EdDsa => Self::Pair(Ed25519, &signature::ED25519),
        }
    }
}

impl SigningKey {
    pub(super) fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Unspecified> {
        let random = SystemRandom::new();
        Ok(match self {
            Self::Secret(key) => hmac::sign(key, message).as_ref().to_vec(),
            Self::Rsa(pair, padding) => {
                let mut signature = vec![0; pair.public().modulus_len()];
                pair.sign(*padding, &random, message, &mut signature)?;
                signature
            }
            Self::Ecdsa(pair) => pair.sign(&random, message)?.as_ref().to_vec(),
            Self::Ed25519(pair) => pair.sign(message).as_ref().to_vec(),
        })
    }
}

impl VerifyingKey {
    pub(super) fn verify(&self, message: &[u8], signature: &[u8]) -> Result<(), Unspecified> {
        match self {
            Self::Secret(key) => hmac::verify(key, message, signature),
            Self::Public(key) => key.verify(message, signature),
        }
    }
}

/// Parses a private key or a secret into a signing key and its verification key.
pub(super) fn private(
    method: SignMethod,
    file: &[u8],
) -> Result<(SigningKey, VerifyingKey), String> {
    let (kind, verification) = match Scheme::from(method) {
        Scheme::Pair(kind, verification) => (kind, verification),
        Scheme::Secret(algorithm) => {
            if file.trim_ascii().is_empty() {
                return Err("the secret is empty, so anyone could sign tokens".to_owned());
            }
            let key = hmac::Key::new(algorithm, file);
            return Ok((SigningKey::Secret(key.clone()), VerifyingKey::Secret(key)));
        }
    };
    let key = PrivateKeyDer::from_pem_slice(file).map_err(|_| {
        "the file contains no private key in PEM format, or the key is encrypted".to_owned()
    })?;
    let (public, signing_key) = match kind {
        PairKind::Rsa(padding) => {
            let pair = match &key {
                PrivateKeyDer::Pkcs1(key) => RsaKeyPair::from_der(key.secret_pkcs1_der()),
                key => RsaKeyPair::from_pkcs8(key.secret_der()),
            };
            let pair = pair.map_err(invalid_key)?;
            (pair.public_key().as_ref().to_vec(), SigningKey::Rsa(pair, padding))
        }
        PairKind::Ecdsa(algorithm, curve) => {
            let der = match &key {
                PrivateKeyDer::Sec1(key) => in_pkcs8(curve, key.secret_sec1_der()),
                key => key.secret_der().to_vec(),
            };
            let pair = EcdsaKeyPair::from_pkcs8(algorithm, &der, &SystemRandom::new());
            let pair = pair.map_err(invalid_key)?;
            (pair.public_key().as_ref().to_vec(), SigningKey::Ecdsa(pair))
        }
        PairKind::Ed25519 => {
            let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(key.secret_der());
            let pair = pair.map_err(invalid_key)?;
            (pair.public_key().as_ref().to_vec(), SigningKey::Ed25519(pair))
        }
    };
    Ok((signing_key, VerifyingKey::Public(UnparsedPublicKey::new(verification, public))))
}

/// Parses the first PEM block of a file: a public key, or a certificate that contains one.
pub(super) fn public(method: SignMethod, file: &[u8]) -> Result<VerifyingKey, String> {
    let Scheme::Pair(kind, verification) = Scheme::from(method) else {
        return Err(invalid_key("expected a secret in priv-key"));
    };
    let block = pem::parse(file).map_err(|_| invalid_key("the file is not in PEM format"))?;
    let der = block.contents();
    let key = match (block.tag(), &kind) {
        ("RSA PUBLIC KEY", PairKind::Rsa(_)) => der.to_vec(),
        ("PUBLIC KEY", _) => {
            let (_, info) = SubjectPublicKeyInfo::from_der(der).map_err(invalid_key)?;
            subject_key(&kind, &info)?
        }
        ("CERTIFICATE", _) => {
            let (_, certificate) = X509Certificate::from_der(der).map_err(invalid_key)?;
            subject_key(&kind, certificate.public_key())?
        }
        (tag, _) => {
            let why = format!("expected a public key or a certificate, but found {tag:?}");
            return Err(invalid_key(why));
        }
    };
    Ok(VerifyingKey::Public(UnparsedPublicKey::new(verification, key)))
}

fn subject_key(kind: &PairKind, info: &SubjectPublicKeyInfo<'_>) -> Result<Vec<u8>, String> {
    let (identifier, name) = match kind {
        PairKind::Rsa(_) => (OID_PKCS1_RSAENCRYPTION, "RSA"),
        PairKind::Ecdsa(..) => (OID_KEY_TYPE_EC_PUBLIC_KEY, "ECDSA"),
        PairKind::Ed25519 => (OID_SIG_ED25519, "Ed25519"),
    };
    if info.algorithm.algorithm != identifier {
        return Err(invalid_key(format!("expected an {name} key")));
    }
    Ok(info.subject_public_key.data.to_vec())
}

fn invalid_key(why: impl Display) -> String {
    format!("invalid key for this sign-method: {why}")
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
