//! Certificate revocation lists.
//!
//! etcd rejects every presented certificate whose serial number is listed, without verifying the
//! list. kvraft does the same, with one exception: a list that provably belongs to another CA, by
//! both name and key, does not apply, because serial numbers are unique only per CA.
//!
//! Invariants:
//! - every list in the file is enforced, even if it has expired;
//! - a file with any part that cannot be read is an error.

use std::{cmp::Ordering, collections::HashSet, path::Path};

use openssl::{
    asn1::{Asn1IntegerRef, Asn1Time},
    x509::{CertificateIssuer, X509Crl, X509NameRef},
};
use tokio_rustls::rustls::pki_types::CertificateRevocationListDer;

use crate::tls::{
    TlsError, TlsSettings,
    certificate::Certificate,
    files::{parse_pem, read, read_certificates},
    rejection::{Reason, Rejection},
};

/// The lists of one file.
#[derive(Default)]
pub(crate) struct RevocationLists(Vec<List>);

struct List {
    crl: X509Crl,
    serials: HashSet<Vec<u8>>,
    /// The configured CAs whose key has signed the list.
    signers: Vec<Certificate>,
    /// Whether it has entries for other CAs (RFC 5280 §5.3.3).
    is_indirect: bool,
}

impl RevocationLists {
    pub(crate) fn read(settings: &TlsSettings) -> Result<Self, TlsError> {
        let Some(path) = &settings.crl_file else { return Ok(Self::default()) };
        let ca_file = settings.trusted_ca_file.as_ref().ok_or(TlsError::NoCa)?;
        // A damaged certificate file must not block a revocation. Skipping its CAs is safe, because
        // a list with no known signer applies to all CAs.
        let cas = [Some(ca_file), settings.cert_file.as_ref()].into_iter().flatten();
        let cas: Vec<_> =
            cas.flat_map(|file| read_certificates(file).unwrap_or_default()).collect();
        let lists = parse(path, &read(path)?)?.into_iter().map(|crl| List::new(path, crl, &cas));
        Ok(Self(lists.collect::<Result<_, _>>()?))
    }

    /// Checks the `presented` certificates, the leaf first, and the `chain` that was validated.
    pub(crate) fn check(
        &self,
        presented: &[Certificate],
        chain: &[&Certificate],
    ) -> Result<(), Rejection> {
        // Skip self-signed roots, whose serial number may coincide with that of a certificate they
        // issued and revoked.
        let issued = chain.iter().copied().filter(|ca| ca.subject != ca.issuer);
        for certificate in presented.iter().chain(issued) {
            if self.0.iter().any(|list| list.revokes(certificate, chain)) {
                let serial = certificate.fields().raw_serial_as_string();
                let predicate = format!("is revoked (serial number {serial})");
                return Err(Rejection::in_chain(
                    Reason::Revoked,
                    &presented[0],
                    certificate,
                    &predicate,
                ));
            }
        }
        Ok(())
    }

    /// Describes lists that are enforced, but are probably not the intended ones.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.0.iter().any(|list| list.signers.is_empty()) {
            warnings.push(
                "no configured CA has signed a revocation list, so its serial numbers are rejected \
                 for every CA; check that it is the right file, and add its CA to the trusted CAs"
                    .to_owned(),
            );
        }
        let now = Asn1Time::days_from_now(0).ok();
        let is_current = |list: &List| {
            list.crl.next_update().zip(now.as_ref()).is_none_or(|(end, now)| end >= *now)
        };
        let has_current = |old: &List| {
            self.0.iter().any(|list| list.has_issuer(old.crl.issuer_name()) && is_current(list))
        };
        if !self.0.iter().all(has_current) {
            warnings.push(
                "a revocation list has expired; it is still enforced, but may lack recent \
                 revocations, so replace it"
                    .to_owned(),
            );
        }
        warnings
    }
}

impl List {
    fn new(path: &Path, crl: X509Crl, cas: &[Certificate]) -> Result<Self, TlsError> {
        let entries = || crl.get_revoked().into_iter().flatten();
        let serials: Option<_> = entries().map(|entry| serial(entry.serial_number())).collect();
        let serials = serials.ok_or_else(|| malformed(path))?;
        let is_indirect =
            entries().any(|it| !matches!(it.extension::<CertificateIssuer>(), Ok(None)));
        let mut list = Self { crl, serials, signers: Vec::new(), is_indirect };
        list.signers = cas.iter().filter(|ca| list.is_signed_by(ca)).cloned().collect();
        match cas.iter().find(|ca| list.has_issuer(ca.x509.subject_name())) {
            // Reject a list with a bad signature, because corruption may have changed a serial
            // number.
            Some(ca) if list.signers.is_empty() => Err(TlsError::content(
                path,
                format!(
                    "the revocation list of {} has an invalid signature: it is damaged, or signed \
                     with another key. Generate it again with the trusted CA",
                    ca.quoted_subject()
                ),
            )),
            _ => Ok(list),
        }
    }

    fn revokes(&self, certificate: &Certificate, chain: &[&Certificate]) -> bool {
        if serial(certificate.x509.serial_number()).is_some_and(|it| !self.serials.contains(&it)) {
            return false;
        }
        if self.is_indirect || self.has_issuer(certificate.x509.issuer_name()) {
            return true;
        }
        // Skip the leaf as a possible signer, because the peer could craft its key to match the
        // list's signature.
        let in_chain = chain.iter().skip(1).copied().filter(|ca| self.is_signed_by(ca));
        let signers: Vec<_> = self.signers.iter().chain(in_chain).collect();
        signers.is_empty() || signers.iter().any(|ca| certificate.is_signed_by(ca))
    }

    /// Whether the list's issuer is `name`, ignoring string types, case and extra spaces (RFC 5280
    /// §7.1).
    fn has_issuer(&self, name: &X509NameRef) -> bool {
        self.crl.issuer_name().try_cmp(name).ok().is_none_or(Ordering::is_eq)
    }

    fn is_signed_by(&self, ca: &Certificate) -> bool {
        ca.x509.public_key().and_then(|key| self.crl.verify(&key)).unwrap_or(false)
    }
}

/// The absolute value of a serial number, because etcd ignores the sign.
fn serial(number: &Asn1IntegerRef) -> Option<Vec<u8>> {
    Some(number.to_bn().ok()?.to_vec())
}

/// Parses one or more lists, either all in PEM or all in DER.
fn parse(path: &Path, bytes: &[u8]) -> Result<Vec<X509Crl>, TlsError> {
    // Detect the format: a DER list always contains a zero byte (in its signature), and PEM text
    // never does.
    let der = if bytes.contains(&0) { bytes.to_vec() } else { decode_pem(path, bytes)? };
    let mut lists = Vec::new();
    let mut rest = &der[..];
    while lists.is_empty() || !rest.trim_ascii().is_empty() {
        // OpenSSL parses one list and ignores the rest, so re-encode it to find where the next one
        // starts.
        let crl = X509Crl::from_der(rest).map_err(|_| malformed(path))?;
        let encoded = crl.to_der().map_err(|_| malformed(path))?;
        rest = rest.strip_prefix(&encoded[..]).ok_or_else(|| malformed(path))?;
        lists.push(crl);
    }
    Ok(lists)
}

fn decode_pem(path: &Path, bytes: &[u8]) -> Result<Vec<u8>, TlsError> {
    const MARKER_END: &[u8] = b"CRL---";
    let sections = parse_pem::<CertificateRevocationListDer<'_>>(path, bytes)?;
    // Count the markers, because the PEM reader silently skips a section that is indented,
    // mislabelled or not on a new line.
    let marker_count = bytes.windows(MARKER_END.len()).filter(|it| *it == MARKER_END).count();
    if marker_count != 2 * sections.len() {
        let why = "each revocation list must start with a line -----BEGIN X509 CRL-----";
        return Err(TlsError::content(path, why));
    }
    Ok(sections.iter().flat_map(|section| section.iter().copied()).collect())
}

fn malformed(path: &Path) -> TlsError {
    TlsError::content(path, "the file is not a complete revocation list in PEM or DER")
}
