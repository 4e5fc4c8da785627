//! A new CA, and its certificates for servers and clients on this machine.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::Result;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, KeyUsagePurpose,
};

/// A CA, which writes its certificates to one folder.
pub struct Authority {
    /// The CA's certificate and key.
    pub issuer: CertifiedIssuer<'static, KeyPair>,
    pub folder: PathBuf,
}

/// The files of an issued certificate.
pub struct Certificate {
    /// The CA certificate that the other side must trust.
    pub authority: PathBuf,
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl Authority {
    /// Creates `folder`, and writes `ca.crt` to it. `name` must differ from the names of the issued
    /// certificates, or OpenSSL treats them as self-signed.
    pub fn create(folder: &Path, name: &str) -> Result<Self> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate()?)?;
        fs::create_dir_all(folder)?;
        fs::write(folder.join("ca.crt"), issuer.pem())?;
        Ok(Self { issuer, folder: folder.to_owned() })
    }

    /// Issues a certificate for 127.0.0.1, with `name` as its common name and its file name.
    pub fn issue(&self, name: &str) -> Result<Certificate> {
        self.issue_for_hosts(name, vec!["127.0.0.1".to_owned()])
    }

    /// As [`Self::issue`], for these host names and IP addresses.
    pub fn issue_for_hosts(&self, name: &str, hosts: Vec<String>) -> Result<Certificate> {
        let mut params = CertificateParams::new(hosts)?;
        params.distinguished_name.push(DnType::CommonName, name);
        // Required by Python 3.13 and later.
        params.use_authority_key_identifier_extension = true;
        self.sign(name, &params)
    }

    /// Issues a certificate for a new key, and writes `NAME.crt` and `NAME.key`.
    pub fn sign(&self, name: &str, params: &CertificateParams) -> Result<Certificate> {
        let files = Certificate {
            authority: self.folder.join("ca.crt"),
            certificate: self.folder.join(format!("{name}.crt")),
            key: self.folder.join(format!("{name}.key")),
        };
        let key = KeyPair::generate()?;
        fs::write(&files.certificate, params.signed_by(&key, &self.issuer)?.pem())?;
        fs::write(&files.key, key.serialize_pem())?;
        Ok(files)
    }
}
