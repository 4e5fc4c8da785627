//! Certificate checks from Go's `crypto/x509` that OpenSSL either lacks or reports with an
//! unhelpful message. etcd applies these rules, and kvraft must not accept what etcd rejects.
//!
//! `tests/conformance/certificates` compares the result with Go.

use openssl::{
    nid::Nid,
    x509::{X509ExtendedKeyUsage, X509KeyUsage},
};
use time::OffsetDateTime;
use x509_parser::{
    certificate::X509Certificate,
    extensions::{GeneralName, ParsedExtension, X509Extension},
    oid_registry::{OID_NIST_HASH_SHA256, OID_NIST_HASH_SHA384, OID_NIST_HASH_SHA512},
    signature_algorithm::SignatureAlgorithm,
    x509::X509Version,
};

use crate::tls::{
    certificate::{Certificate, Host, ip_address, quote},
    rejection::{Reason, Rejection},
    signature::KeyType,
};

/// The role in which a certificate is presented.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Accepting connections.
    Server,
    /// Making connections.
    Client,
}

/// A rejection reason, and the text that follows the certificate's name in the message, such as
/// "expired on ...".
type Violation = (Reason, String);

/// Checks a certificate without its issuers. The signature algorithm is not checked if the
/// certificate itself is trusted.
pub(crate) fn check_leaf(
    leaf: &Certificate,
    is_trusted: bool,
    purpose: Purpose,
) -> Result<(), Rejection> {
    check_certificate(leaf, is_trusted, purpose)
        .map_err(|(reason, predicate)| Rejection::new(reason, leaf, &predicate))
}

/// Checks the issuers in `chain`, which leads from the leaf to a trusted CA.
pub(crate) fn check_issuers(chain: &[&Certificate], purpose: Purpose) -> Result<(), Rejection> {
    for (depth, issuer) in chain.iter().enumerate().skip(1) {
        check_certificate(issuer, depth + 1 == chain.len(), purpose)
            .and_then(|()| check_authority(issuer, &chain[..depth], depth + 1 == chain.len()))
            .map_err(|(reason, text)| Rejection::in_chain(reason, chain[0], issuer, &text))?;
    }
    Ok(())
}

fn check_certificate(
    certificate: &Certificate,
    is_trusted: bool,
    purpose: Purpose,
) -> Result<(), Violation> {
    let unsupported = |predicate| (Reason::Unsupported, predicate);
    KeyType::of_certificate(certificate).map_err(unsupported)?;
    check_fields(&certificate.fields()).map_err(unsupported)?;
    if !is_trusted {
        check_signature_algorithm(certificate).map_err(unsupported)?;
    }
    let (begin, end) = certificate.validity();
    let now = OffsetDateTime::now_utc();
    if now < begin {
        return Err((Reason::Expired, format!("is not valid before {}", format_time(begin))));
    }
    if now > end {
        return Err((Reason::Expired, format!("expired on {}", format_time(end))));
    }
    let (needed, name) = match purpose {
        Purpose::Server => (X509ExtendedKeyUsage::SSL_SERVER, "serverAuth"),
        Purpose::Client => (X509ExtendedKeyUsage::SSL_CLIENT, "clientAuth"),
    };
    // OpenSSL reports no usages if any extension is malformed, so this also rejects such
    // certificates.
    match certificate.x509.extended_key_usage() {
        Some(usage) if !usage.intersects(needed | X509ExtendedKeyUsage::ANYEKU) => {
            Err((Reason::Purpose, format!("lacks the extended key usage {name}")))
        }
        _ => Ok(()),
    }
}

fn format_time(time: OffsetDateTime) -> String {
    format!("{} {:02}:{:02} UTC", time.date(), time.hour(), time.minute())
}

fn check_fields(fields: &X509Certificate<'_>) -> Result<(), String> {
    if fields.raw_serial().first().is_some_and(|byte| byte & 0x80 != 0) {
        return Err("has a negative serial number".to_owned());
    }
    if fields.extensions_map().is_err() {
        return Err("has a duplicate extension".to_owned());
    }
    let is_malformed = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(text) | GeneralName::RFC822Name(text) | GeneralName::URI(text) => {
            !text.is_ascii()
        }
        GeneralName::IPAddress(bytes) => ip_address(bytes).is_none(),
        GeneralName::Invalid(..) => true,
        _ => false,
    };
    match fields.subject_alternative_name() {
        Ok(None) => {}
        Ok(Some(names)) if !names.value.general_names.iter().any(is_malformed) => {}
        _ => return Err("has a malformed subject alternative name".to_owned()),
    }
    match fields.extensions().iter().find(|it| it.critical && !may_be_critical(it)) {
        Some(extension) => {
            let id = quote(&extension.oid.to_id_string());
            Err(format!("has the unsupported critical extension {id}"))
        }
        None => Ok(()),
    }
}

fn may_be_critical(extension: &X509Extension<'_>) -> bool {
    let is_known = |name: &GeneralName<'_>| {
        use GeneralName::{DNSName, IPAddress, RFC822Name, URI};
        matches!(name, DNSName(_) | IPAddress(_) | RFC822Name(_) | URI(_))
    };
    match extension.parsed_extension() {
        ParsedExtension::SubjectAlternativeName(names) => names.general_names.iter().any(is_known),
        ParsedExtension::NameConstraints(constraints) => {
            let subtrees = [&constraints.permitted_subtrees, &constraints.excluded_subtrees];
            subtrees.into_iter().flatten().flatten().all(|subtree| is_known(&subtree.base))
        }
        // The OIDs 2.5.29.x of key usage, basic constraints, CRL distribution points, policies,
        // policy mappings, policy constraints, extended key usage and inhibit any policy.
        _ => matches!(extension.oid.as_bytes(), [0x55, 29, 15 | 19 | 31 | 32 | 33 | 36 | 37 | 54]),
    }
}

fn check_signature_algorithm(certificate: &Certificate) -> Result<(), String> {
    let algorithm = certificate.x509.signature_algorithm().object().nid();
    match algorithm {
        Nid::SHA256WITHRSAENCRYPTION
        | Nid::SHA384WITHRSAENCRYPTION
        | Nid::SHA512WITHRSAENCRYPTION
        | Nid::ECDSA_WITH_SHA256
        | Nid::ECDSA_WITH_SHA384
        | Nid::ECDSA_WITH_SHA512 => Ok(()),
        Nid::RSASSAPSS if has_standard_pss_parameters(&certificate.fields()) => Ok(()),
        Nid::RSASSAPSS => {
            Err("is signed with RSA-PSS parameters other than SHA-2 with a salt of the digest's \
                 length"
                .to_owned())
        }
        _ if algorithm.as_raw() == openssl::pkey::Id::ED25519.as_raw() => Ok(()),
        _ => {
            let name = algorithm.long_name().unwrap_or("unknown");
            Err(format!("is signed with the weak or unsupported algorithm {name}"))
        }
    }
}

fn has_standard_pss_parameters(fields: &X509Certificate<'_>) -> bool {
    let algorithm = SignatureAlgorithm::try_from(&fields.signature_algorithm);
    let Ok(SignatureAlgorithm::RSASSA_PSS(parameters)) = algorithm else { return false };
    let digest = parameters.hash_algorithm_oid();
    let standard =
        [(OID_NIST_HASH_SHA256, 32), (OID_NIST_HASH_SHA384, 48), (OID_NIST_HASH_SHA512, 64)];
    standard.iter().any(|(id, salt_bytes)| id == digest && parameters.salt_length() == *salt_bytes)
        && parameters.mask_gen_algorithm().is_ok_and(|mask| mask.hash == *digest)
}

/// Checks that `issuer` may sign the chain `below` it.
fn check_authority(
    issuer: &Certificate,
    below: &[&Certificate],
    is_trusted: bool,
) -> Result<(), Violation> {
    let violation = |predicate: &str| Err((Reason::Constraint, predicate.to_owned()));
    let fields = issuer.fields();
    // An X.509 v1 certificate has no extensions, so it counts as a CA only if it is in the trusted
    // CA file.
    if !(fields.is_ca() || is_trusted && fields.version() == X509Version::V1) {
        return violation("lacks basicConstraints=CA:TRUE");
    }
    if issuer.x509.key_usage().is_some_and(|usage| !usage.contains(X509KeyUsage::KEY_CERT_SIGN)) {
        return violation("lacks the key usage keyCertSign");
    }
    if let Some(limit) = issuer.x509.pathlen().filter(|limit| below.len() - 1 > *limit as usize) {
        return violation(&format!("permits at most {limit} intermediate CAs (path length)"));
    }
    let Ok(constraints) = fields.name_constraints() else {
        return violation("has malformed name constraints");
    };
    // Check wildcards against excluded names here. OpenSSL compares them literally, so it would
    // accept a certificate for `*.a` although `b.a` is excluded.
    let excluded = constraints.iter().flat_map(|it| it.value.excluded_subtrees.iter().flatten());
    for subtree in excluded {
        let GeneralName::DNSName(name) = subtree.base else { continue };
        let Some((_, parent)) = name.split_once('.') else { continue };
        let wildcard = format!("*.{parent}");
        let is_wildcard =
            |host| matches!(host, Host::Name(it) if it.eq_ignore_ascii_case(&wildcard));
        if below.iter().flat_map(|certificate| certificate.hosts()).any(is_wildcard) {
            return violation(&format!("excludes {} by a name constraint", quote(name)));
        }
    }
    Ok(())
}
