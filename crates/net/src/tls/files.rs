//! Reads certificates and keys from files.

use std::{path::Path, sync::Arc};

use kvraft_input::Limit;
use openssl::pkey::PKey;
use tokio_rustls::rustls::{
    Error,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::CertifiedKey,
};

use crate::tls::{
    TlsError,
    certificate::Certificate,
    signature::{KeyType, PrivateKey},
};

pub(crate) fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    let bytes = Limit::CREDENTIALS.read_file(path);
    bytes.map_err(|why| TlsError::Read { path: path.to_path_buf(), why })
}

/// Returns all PEM sections of one type, possibly none.
pub(crate) fn parse_pem<T: PemObject>(path: &Path, bytes: &[u8]) -> Result<Vec<T>, TlsError> {
    let sections: Result<Vec<T>, _> = T::pem_slice_iter(bytes).collect();
    sections.map_err(|_| TlsError::content(path, "a PEM section is truncated or malformed"))
}

/// Reads the certificates in a PEM file. Fails if there is none.
pub(crate) fn read_certificates(path: &Path) -> Result<Vec<Certificate>, TlsError> {
    let sections = parse_pem::<CertificateDer<'_>>(path, &read(path)?)?;
    if sections.is_empty() {
        return Err(TlsError::content(path, "the file contains no certificate in PEM format"));
    }
    let parse = |(index, der): (usize, &CertificateDer<'_>)| {
        let malformed =
            || TlsError::content(path, format!("certificate {} is malformed", index + 1));
        Certificate::parse(der).ok_or_else(malformed)
    };
    sections.iter().enumerate().map(parse).collect()
}

/// Reads trusted CAs. At least one must be usable, or every handshake would fail.
pub(crate) fn read_trusted_cas(path: &Path) -> Result<Vec<Certificate>, TlsError> {
    let cas = read_certificates(path)?;
    if !cas.iter().any(|ca| KeyType::of_certificate(ca).is_ok()) {
        key_type(path, &cas[0])?;
    }
    Ok(cas)
}

pub(crate) fn system_cas() -> Result<Vec<Certificate>, TlsError> {
    let found = rustls_native_certs::load_native_certs().certs;
    let cas: Vec<_> = found.iter().filter_map(|der| Certificate::parse(der)).collect();
    if cas.is_empty() {
        return Err(Error::General("no system CAs found; configure a trusted CA".into()).into());
    }
    Ok(cas)
}

/// Reads the certificate chain and the private key of this side.
pub(crate) fn read_identity(cert_file: &Path, key_file: &Path) -> Result<CertifiedKey, TlsError> {
    let key = PrivateKeyDer::from_pem_slice(&read(key_file)?).ok();
    let key = key.and_then(|key| PKey::private_key_from_der(key.secret_der()).ok());
    let why = "the file contains no private key in PEM format, or the key is encrypted";
    let key = key.ok_or_else(|| TlsError::content(key_file, why))?;
    let chain = read_certificates(cert_file)?;
    let key_type = key_type(cert_file, &chain[0])?;
    if !chain[0].x509.public_key().is_ok_and(|public| public.public_eq(&key)) {
        let why = format!("this is not the key of {}", cert_file.display());
        return Err(TlsError::content(key_file, why));
    }
    let chain = chain.into_iter().map(|certificate| certificate.der).collect();
    Ok(CertifiedKey::new(chain, Arc::new(PrivateKey { key, key_type })))
}

fn key_type(path: &Path, certificate: &Certificate) -> Result<KeyType, TlsError> {
    KeyType::of_certificate(certificate).map_err(|predicate| {
        TlsError::content(path, format!("certificate {} {predicate}", certificate.quoted_subject()))
    })
}
