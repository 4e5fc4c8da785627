//! Verifies the certificate of the other side during one handshake.
//!
//! Each handshake has its own verifier, because rustls can return either a specific alert or a
//! detailed error, but not both. The verifier returns the alert and keeps the details.

use std::{
    fmt,
    io::{self, ErrorKind},
    sync::{Arc, OnceLock},
};

use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};

use crate::tls::{
    TlsVersion,
    certificate::{Certificate, quote},
    certificate_cache::CertificateCache,
    chain,
    profile::Purpose,
    rejection::{Reason, Rejection, explain},
    revocation::RevocationLists,
    signature,
};

pub(crate) struct TrustedCas {
    certificates: Vec<Certificate>,
    /// The CAs' names, which are sent to clients so that they can choose a matching certificate.
    subjects: Vec<DistinguishedName>,
    /// The certificates of recent chains that led to these CAs.
    parsed: CertificateCache,
}

impl TrustedCas {
    pub(crate) fn new(certificates: Vec<Certificate>) -> Self {
        let subjects = certificates.iter().map(|ca| ca.subject.clone().into()).collect();
        Self { certificates, subjects, parsed: CertificateCache::default() }
    }
}

pub(crate) struct Verifier {
    /// `None` skips the validation of chain and host.
    cas: Option<Arc<TrustedCas>>,
    revocations: Result<Arc<RevocationLists>, String>,
    allowed_cn: Arc<[String]>,
    /// The host of the server. `None` when verifying a client.
    host: Option<String>,
    outcome: OnceLock<Result<Certificate, Rejection>>,
}

impl Verifier {
    pub(crate) fn new(
        cas: Option<Arc<TrustedCas>>,
        revocations: Result<Arc<RevocationLists>, String>,
        allowed_cn: Arc<[String]>,
        host: Option<String>,
    ) -> Self {
        Self { cas, revocations, allowed_cn, host, outcome: OnceLock::new() }
    }

    /// The accepted certificate. It identifies the peer only after the handshake has succeeded.
    pub(crate) fn accepted(&self) -> Option<&Certificate> {
        self.outcome.get()?.as_ref().ok()
    }

    /// Replaces the error of a failed handshake with a readable one.
    pub(crate) fn explain(&self, error: io::Error) -> io::Error {
        match self.outcome.get() {
            Some(Err(rejection)) => io::Error::new(ErrorKind::InvalidData, rejection.clone()),
            _ => explain(error),
        }
    }

    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), Error> {
        let outcome = self.check(leaf, intermediates);
        let result = outcome.as_ref().map(drop).map_err(|rejection| rejection.reason.to_error());
        self.outcome.set(outcome).map_err(|_| Error::General("second certificate".to_owned()))?;
        result
    }

    fn check(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<Certificate, Rejection> {
        let presented = std::iter::once(&leaf[..]).chain(intermediates.iter().map(|der| &der[..]));
        let presented: Option<Vec<_>> = presented.map(|der| self.parse(der)).collect();
        let presented = presented.ok_or_else(Rejection::malformed)?;
        let leaf = &presented[0];
        let intermediates = &presented[1..];
        let mut chain = Vec::new();
        if let Some(cas) = &self.cas {
            let purpose = if self.host.is_some() { Purpose::Server } else { Purpose::Client };
            chain = chain::find(leaf, intermediates, &cas.certificates, purpose)?;
            presented.iter().for_each(|certificate| cas.parsed.insert(certificate));
            self.host.as_ref().map_or(Ok(()), |host| check_host(leaf, host))?;
        }
        let revocations = self.revocations.as_ref().map_err(|error| {
            let predicate = format!("cannot be checked for revocation: {error}");
            Rejection::new(Reason::RevocationUnknown, leaf, &predicate)
        })?;
        revocations.check(&presented, &chain)?;
        check_common_name(leaf, &self.allowed_cn)?;
        Ok(leaf.clone())
    }

    fn parse(&self, der: &[u8]) -> Option<Certificate> {
        let cached = self.cas.as_ref().and_then(|cas| cas.parsed.get(der));
        cached.or_else(|| Certificate::parse(der))
    }

    fn verify_signature(
        &self,
        version: TlsVersion,
        message: &[u8],
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.accepted() {
            Some(leaf) if signature::is_valid(leaf, version, message, signed) => {
                Ok(HandshakeSignatureValid::assertion())
            }
            _ => Err(CertificateError::BadSignature.into()),
        }
    }
}

pub(crate) fn check_host(leaf: &Certificate, host: &str) -> Result<(), Rejection> {
    if leaf.hosts().iter().any(|listed| listed.matches(host)) {
        return Ok(());
    }
    let predicate = format!("is not valid for {host}: it lists {}", leaf.quoted_hosts());
    Err(Rejection::new(Reason::Host, leaf, &predicate))
}

pub(crate) fn check_common_name(leaf: &Certificate, allowed: &[String]) -> Result<(), Rejection> {
    let name = leaf.common_name();
    if allowed.is_empty() || allowed.contains(&name) {
        return Ok(());
    }
    let predicate = format!("has the common name {}, which is not allowed", quote(&name));
    Err(Rejection::new(Reason::CommonName, leaf, &predicate))
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(leaf, intermediates).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        _leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_signature(TlsVersion::Tls12, message, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        _leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_signature(TlsVersion::Tls13, message, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        signature::supported_schemes()
    }
}

impl ClientCertVerifier for Verifier {
    fn offer_client_auth(&self) -> bool {
        self.cas.is_some()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.cas.as_ref().map_or(&[], |cas| &cas.subjects)
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if self.cas.is_none() {
            return Err(CertificateError::UnknownIssuer.into());
        }
        self.verify(leaf, intermediates).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        _leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_signature(TlsVersion::Tls12, message, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        _leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_signature(TlsVersion::Tls13, message, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        signature::supported_schemes()
    }
}

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Verifier").field("outcome", &self.outcome).finish_non_exhaustive()
    }
}
