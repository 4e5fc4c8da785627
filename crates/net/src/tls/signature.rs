//! Signs and verifies handshakes with OpenSSL.
//!
//! The `ring` provider of rustls lacks P-521, and reads keys only from version 3 certificates.

use openssl::{
    error::ErrorStack,
    hash::MessageDigest,
    nid::Nid,
    pkey::{HasPublic, Id, PKey, PKeyRef, Private},
    rsa::Padding,
    sign::{self, RsaPssSaltlen},
};
use tokio_rustls::rustls::{
    DigitallySignedStruct, Error, SignatureAlgorithm, SignatureScheme,
    sign::{Signer, SigningKey},
};

use crate::tls::{TlsVersion, certificate::Certificate};

const RSA_BITS_MIN: u32 = 2048;

/// Upper limits for RSA keys, as in Go. They bound the cost of verifying a signature.
const RSA_BITS_MAX: u32 = 8192;
const RSA_EXPONENT_BITS_MAX: i32 = 31;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyType {
    Rsa,
    Ecdsa(Nid),
    Ed25519,
}

impl KeyType {
    /// Returns the certificate's key type. The error text is worded to follow the certificate's
    /// name in a message.
    pub(crate) fn of_certificate(certificate: &Certificate) -> Result<Self, String> {
        let key = certificate.x509.public_key().map_err(|_| unsupported_key())?;
        Self::of(&key)
    }

    fn of(key: &PKeyRef<impl HasPublic>) -> Result<Self, String> {
        match (key.id(), key.bits()) {
            (Id::RSA, bits) if !(RSA_BITS_MIN..=RSA_BITS_MAX).contains(&bits) => Err(format!(
                "has an RSA key of {bits} bits, but {RSA_BITS_MIN} to {RSA_BITS_MAX} are required"
            )),
            (Id::RSA, _)
                if key.rsa().is_ok_and(|it| it.e().num_bits() <= RSA_EXPONENT_BITS_MAX) =>
            {
                Ok(Self::Rsa)
            }
            (Id::EC, _) => match key.ec_key().ok().and_then(|key| key.group().curve_name()) {
                Some(
                    curve @ (Nid::SECP224R1
                    | Nid::X9_62_PRIME256V1
                    | Nid::SECP384R1
                    | Nid::SECP521R1),
                ) => Ok(Self::Ecdsa(curve)),
                _ => Err(unsupported_key()),
            },
            (Id::ED25519, _) => Ok(Self::Ed25519),
            _ => Err(unsupported_key()),
        }
    }
}

fn unsupported_key() -> String {
    "has a key of an unsupported type (use RSA, P-256, P-384, P-521 or Ed25519)".to_owned()
}

#[derive(Clone, Copy, Debug)]
struct Scheme {
    id: SignatureScheme,
    key_type: KeyType,
    digest: Option<fn() -> MessageDigest>,
    is_pss: bool,
}

/// The supported signature schemes, in order of preference.
const SCHEMES: [Scheme; 10] = {
    use KeyType::{Ecdsa, Ed25519, Rsa};
    use SignatureScheme as S;
    type Digest = Option<fn() -> MessageDigest>;
    const fn scheme(id: S, key_type: KeyType, digest: Digest, is_pss: bool) -> Scheme {
        Scheme { id, key_type, digest, is_pss }
    }
    const SHA256: Digest = Some(MessageDigest::sha256);
    const SHA384: Digest = Some(MessageDigest::sha384);
    const SHA512: Digest = Some(MessageDigest::sha512);
    [
        scheme(S::ECDSA_NISTP256_SHA256, Ecdsa(Nid::X9_62_PRIME256V1), SHA256, false),
        scheme(S::ECDSA_NISTP384_SHA384, Ecdsa(Nid::SECP384R1), SHA384, false),
        scheme(S::ECDSA_NISTP521_SHA512, Ecdsa(Nid::SECP521R1), SHA512, false),
        scheme(S::ED25519, Ed25519, None, false),
        scheme(S::RSA_PSS_SHA256, Rsa, SHA256, true),
        scheme(S::RSA_PSS_SHA384, Rsa, SHA384, true),
        scheme(S::RSA_PSS_SHA512, Rsa, SHA512, true),
        scheme(S::RSA_PKCS1_SHA256, Rsa, SHA256, false),
        scheme(S::RSA_PKCS1_SHA384, Rsa, SHA384, false),
        scheme(S::RSA_PKCS1_SHA512, Rsa, SHA512, false),
    ]
};

impl Scheme {
    /// TLS 1.3 ties an ECDSA scheme to one curve, and forbids PKCS #1 padding (RFC 8446 §4.2.3).
    fn permits(self, key_type: KeyType, version: TlsVersion) -> bool {
        match (version, self.key_type, key_type) {
            (TlsVersion::Tls12, KeyType::Ecdsa(_), KeyType::Ecdsa(_)) => true,
            (TlsVersion::Tls13, KeyType::Rsa, KeyType::Rsa) => self.is_pss,
            _ => self.key_type == key_type,
        }
    }
}

pub(crate) fn supported_schemes() -> Vec<SignatureScheme> {
    SCHEMES.iter().map(|scheme| scheme.id).collect()
}

/// Whether the key of `certificate` has signed `message`.
pub(crate) fn is_valid(
    certificate: &Certificate,
    version: TlsVersion,
    message: &[u8],
    signed: &DigitallySignedStruct,
) -> bool {
    let verify = || {
        let key = certificate.x509.public_key().ok()?;
        let key_type = KeyType::of(&key).ok()?;
        let scheme = SCHEMES.iter().find(|scheme| scheme.id == signed.scheme);
        let scheme = scheme.filter(|scheme| scheme.permits(key_type, version))?;
        let mut verifier = match scheme.digest {
            Some(digest) => sign::Verifier::new(digest(), &key).ok()?,
            None => sign::Verifier::new_without_digest(&key).ok()?,
        };
        if scheme.is_pss {
            verifier.set_rsa_padding(Padding::PKCS1_PSS).ok()?;
            verifier.set_rsa_pss_saltlen(RsaPssSaltlen::DIGEST_LENGTH).ok()?;
        }
        verifier.verify_oneshot(signed.signature(), message).ok()
    };
    verify() == Some(true)
}

#[derive(Debug)]
pub(crate) struct PrivateKey {
    pub(crate) key: PKey<Private>,
    pub(crate) key_type: KeyType,
}

impl SigningKey for PrivateKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let is_usable = |it: &Scheme| it.key_type == self.key_type && offered.contains(&it.id);
        let scheme = SCHEMES.into_iter().find(is_usable)?;
        Some(Box::new(SchemeSigner { key: self.key.clone(), scheme }))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        match self.key_type {
            KeyType::Rsa => SignatureAlgorithm::RSA,
            KeyType::Ecdsa(_) => SignatureAlgorithm::ECDSA,
            KeyType::Ed25519 => SignatureAlgorithm::ED25519,
        }
    }
}

#[derive(Debug)]
struct SchemeSigner {
    key: PKey<Private>,
    scheme: Scheme,
}

impl Signer for SchemeSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let sign = || -> Result<Vec<u8>, ErrorStack> {
            let mut signer = match self.scheme.digest {
                Some(digest) => sign::Signer::new(digest(), &self.key)?,
                None => sign::Signer::new_without_digest(&self.key)?,
            };
            if self.scheme.is_pss {
                signer.set_rsa_padding(Padding::PKCS1_PSS)?;
                signer.set_rsa_pss_saltlen(RsaPssSaltlen::DIGEST_LENGTH)?;
            }
            signer.sign_oneshot_to_vec(message)
        };
        sign().map_err(|error| Error::General(format!("cannot sign the handshake: {error}")))
    }

    fn scheme(&self) -> SignatureScheme {
        self.scheme.id
    }
}
