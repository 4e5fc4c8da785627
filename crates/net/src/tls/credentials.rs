//! The files of one side of a connection, and the rustls configuration for each handshake.
//!
//! This side's certificate, the trusted CAs and the revocation lists are reloaded independently, so
//! that a broken key file cannot block a revocation or the removal of a CA.

use std::sync::Arc;

use tokio_rustls::rustls::{
    ClientConfig, Error, ServerConfig,
    client::Resumption,
    crypto::CryptoProvider,
    pki_types::PrivatePkcs8KeyDer,
    server::NoServerSessionStorage,
    sign::{CertifiedKey, SingleCertAndKey},
};

use crate::tls::{
    TlsError, TlsSettings,
    certificate::Certificate,
    files,
    key_exchange::KeyShares,
    reload::Reloading,
    revocation::RevocationLists,
    verifier::{TrustedCas, Verifier},
    versions::TlsParameters,
};

#[derive(Debug)]
pub(crate) struct Credentials {
    parameters: TlsParameters,
    protocols: Vec<Vec<u8>>,
    identity: Option<Reloading<CertifiedKey>>,
    cas: Option<Reloading<TrustedCas>>,
    revocations: Reloading<RevocationLists>,
    allowed_cn: Arc<[String]>,
}

impl Credentials {
    pub(crate) fn for_server(settings: &TlsSettings, protocols: &[&str]) -> Result<Self, TlsError> {
        let mut credentials = Self::new(settings, protocols, trusted_cas(settings)?)?;
        if credentials.identity.is_none() {
            if !settings.self_signed {
                return Err(TlsError::Nothing);
            }
            let provider = Arc::clone(&credentials.parameters.provider);
            credentials.identity = Some(Reloading::new(&[], "", move || self_signed(&provider))?);
        }
        if credentials.cas.is_none() && !settings.allowed_cn.is_empty() {
            return Err(TlsError::AllowedNamesWithoutCa);
        }
        Ok(credentials)
    }

    pub(crate) fn for_client(settings: &TlsSettings, protocols: &[&str]) -> Result<Self, TlsError> {
        let cas = match (settings.skip_verify, &settings.trusted_ca_file) {
            (true, _) => None,
            (false, Some(_)) => trusted_cas(settings)?,
            (false, None) => {
                Some(Reloading::new(&[], "", || files::system_cas().map(TrustedCas::new))?)
            }
        };
        Self::new(settings, protocols, cas)
    }

    fn new(
        settings: &TlsSettings,
        protocols: &[&str],
        cas: Option<Reloading<TrustedCas>>,
    ) -> Result<Self, TlsError> {
        let identity = match (settings.cert_file.clone(), settings.key_file.clone()) {
            (None, None) => None,
            (Some(cert_file), Some(key_file)) => Some(Reloading::new(
                &[&settings.cert_file, &settings.key_file],
                "the previous certificate stays in use",
                move || files::read_identity(&cert_file, &key_file),
            )?),
            _ => return Err(TlsError::Half),
        };
        let owned = settings.clone();
        let crl_ca_file = settings.crl_file.as_ref().and_then(|_| settings.trusted_ca_file.clone());
        let revocations = Reloading::new(
            &[&settings.crl_file, &crl_ca_file],
            "new connections are rejected until the revocation list is repaired",
            move || RevocationLists::read(&owned),
        )?;
        Ok(Self {
            parameters: TlsParameters::new(settings)?,
            protocols: protocols.iter().map(|name| name.as_bytes().to_vec()).collect(),
            identity,
            cas,
            revocations,
            allowed_cn: settings.allowed_cn.clone().into(),
        })
    }

    /// Returns a verifier for the server at `host`, or for a client if `host` is `None`.
    pub(crate) fn verifier(&self, host: Option<&str>) -> Arc<Verifier> {
        let cas = self.cas.as_ref().map(Reloading::last_valid);
        let allowed_cn = Arc::clone(&self.allowed_cn);
        let host = host.map(str::to_owned);
        Arc::new(Verifier::new(cas, self.revocations.current(), allowed_cn, host))
    }

    pub(crate) fn server_config(
        &self,
        verifier: Arc<Verifier>,
        shares: &KeyShares,
    ) -> Result<ServerConfig, TlsError> {
        let mut provider = CryptoProvider::clone(&self.parameters.provider);
        shares.narrow(&mut provider.kx_groups);
        let mut config = ServerConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(&self.parameters.versions)?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(self.resolver().ok_or(TlsError::Nothing)?);
        config.alpn_protocols.clone_from(&self.protocols);
        // A resumed session would skip the certificate check.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    pub(crate) fn client_config(&self, verifier: Arc<Verifier>) -> Result<ClientConfig, TlsError> {
        let builder = ClientConfig::builder_with_provider(Arc::clone(&self.parameters.provider))
            .with_protocol_versions(&self.parameters.versions)?
            .dangerous()
            .with_custom_certificate_verifier(verifier);
        let mut config = match self.resolver() {
            Some(resolver) => builder.with_client_cert_resolver(resolver),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols.clone_from(&self.protocols);
        config.resumption = Resumption::disabled();
        Ok(config)
    }

    /// Whether this side presents `certificate`.
    pub(crate) fn is_own(&self, certificate: &Certificate) -> bool {
        let own = self.identity.as_ref().map(Reloading::last_valid);
        own.is_some_and(|own| own.cert.first() == Some(&certificate.der))
    }

    fn resolver(&self) -> Option<Arc<SingleCertAndKey>> {
        Some(Arc::new(self.identity.as_ref()?.last_valid().into()))
    }
}

fn trusted_cas(settings: &TlsSettings) -> Result<Option<Reloading<TrustedCas>>, TlsError> {
    let Some(path) = settings.trusted_ca_file.clone() else { return Ok(None) };
    let load = move || files::read_trusted_cas(&path).map(TrustedCas::new);
    Reloading::new(&[&settings.trusted_ca_file], "the previous CAs stay trusted", load).map(Some)
}

/// Generates a certificate that enables encryption but identifies no server.
fn self_signed(provider: &CryptoProvider) -> Result<CertifiedKey, TlsError> {
    let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()]);
    let generated = generated.map_err(|error| Error::General(error.to_string()))?;
    let key = PrivatePkcs8KeyDer::from(generated.signing_key.serialize_der());
    Ok(CertifiedKey::from_der(vec![generated.cert.der().clone()], key.into(), provider)?)
}

/// Generates a self-signed certificate for `hosts`. Returns it and its key in PEM format.
///
/// # Errors
/// [`TlsError`] if a host is invalid.
pub fn generate_certificate(hosts: Vec<String>) -> Result<(String, String), TlsError> {
    let generated = rcgen::generate_simple_self_signed(hosts);
    let generated = generated.map_err(|error| Error::General(error.to_string()))?;
    Ok((generated.cert.pem(), generated.signing_key.serialize_pem()))
}
