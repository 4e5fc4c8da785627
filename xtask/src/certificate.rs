//! Generates a fresh CA and a certificate for local servers.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, KeyUsagePurpose,
};

pub(crate) struct Certificate {
    /// The CA certificate that clients must trust.
    pub(crate) authority: PathBuf,
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
}

impl Certificate {
    pub(crate) fn make(folder: &Path) -> Result<Self> {
        let mut authority = CertificateParams::default();
        // The CA's name must differ from the server's, or OpenSSL treats the server certificate as
        // self-signed.
        authority.distinguished_name.push(DnType::CommonName, "authority");
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        authority.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate()?)?;
        let key = KeyPair::generate()?;
        let mut server = CertificateParams::new(["127.0.0.1".to_owned()])?;
        server.distinguished_name.push(DnType::CommonName, "server");
        // Required by Python 3.13 and later.
        server.use_authority_key_identifier_extension = true;
        let server = server.signed_by(&key, &authority)?;
        let write = |name: &str, text: String| {
            let file = folder.join(name);
            fs::write(&file, text).map(|()| file)
        };
        Ok(Self {
            authority: write("ca.crt", authority.pem())?,
            certificate: write("server.crt", server.pem())?,
            key: write("server.key", key.serialize_pem())?,
        })
    }
}
