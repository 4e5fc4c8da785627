//! TLS for an HTTP library that connects to other services, such as an object store.
//!
//! Chains follow the rules for kvraft's own servers. As in curl, a certificate that lists no host
//! is also valid for its common name.

use std::{path::Path, sync::Arc};

use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, SignatureScheme,
    client::{
        Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
};

use crate::tls::{
    Purpose, Reason, Rejection, TlsError, TlsSettings, TlsVersion,
    certificate::{Certificate, Host},
    chain, files, signature,
    verifier::check_host,
    versions::TlsParameters,
};

/// Returns a configuration for any number of connections. It trusts the certificates in `ca_file`,
/// which is read once, or else the system's CAs.
///
/// # Errors
/// [`TlsError`], which names the file.
pub fn https_config(ca_file: Option<&Path>) -> Result<ClientConfig, TlsError> {
    let trusted = ca_file.map_or_else(files::system_cas, files::read_trusted_cas)?;
    let parameters = TlsParameters::new(&TlsSettings::default())?;
    let mut config = ClientConfig::builder_with_provider(parameters.provider)
        .with_protocol_versions(&parameters.versions)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(HttpsVerifier { trusted }))
        .with_no_client_auth();
    config.resumption = Resumption::disabled();
    Ok(config)
}

#[derive(Debug)]
struct HttpsVerifier {
    trusted: Vec<Certificate>,
}

impl HttpsVerifier {
    fn check(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &str,
    ) -> Result<(), Rejection> {
        let parse = |der: &[u8]| Certificate::parse(der).ok_or_else(Rejection::malformed);
        let leaf = parse(leaf)?;
        let intermediates: Vec<_> =
            intermediates.iter().map(|der| parse(der)).collect::<Result<_, _>>()?;
        let chain = chain::find(&leaf, &intermediates, &self.trusted, Purpose::Server)?;
        // The validation of the chain does not apply name constraints to a common name.
        if leaf.hosts().is_empty() && !chain.into_iter().any(chain::has_constraints) {
            let name = leaf.common_name();
            if name == host || Host::Name(name).matches(host) {
                return Ok(());
            }
            let predicate = format!("is not valid for {host}, only for its common name");
            return Err(Rejection::new(Reason::Host, &leaf, &predicate));
        }
        check_host(&leaf, host)
    }
}

fn verify_signature(
    version: TlsVersion,
    message: &[u8],
    leaf: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    match Certificate::parse(leaf) {
        Some(leaf) if signature::is_valid(&leaf, version, message, signed) => {
            Ok(HandshakeSignatureValid::assertion())
        }
        _ => Err(CertificateError::BadSignature.into()),
    }
}

impl ServerCertVerifier for HttpsVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match self.check(leaf, intermediates, &server.to_str()) {
            Ok(()) => Ok(ServerCertVerified::assertion()),
            // The rejection's advice would name the settings of a kvraft server.
            Err(rejection) => Err(Error::General(rejection.description)),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_signature(TlsVersion::Tls12, message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_signature(TlsVersion::Tls13, message, leaf, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        signature::supported_schemes()
    }
}
