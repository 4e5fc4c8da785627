//! The certificate authorities (CAs) of a cluster, and the certificates that they issue.
//!
//! One CA signs the certificates of the client port, and another those of the peer port, so a
//! client can never act as a peer. A server's certificate for the client port is valid only for
//! accepting connections, so a server can never act as a user.
//!
//! A new CA is also signed by the old one. Its certificates carry that cross-certificate, so
//! machines that trust only the old CA accept them. A replacement thus takes two rounds, not three.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth},
    IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use time::{Duration, OffsetDateTime};

use super::{
    cluster::Plan,
    files::{Files, read},
    server::Server,
};

pub(super) const CERTIFICATE_LIFETIME: Duration = Duration::days(365);

const CA_LIFETIME: Duration = Duration::days(3650);

/// Certificates are backdated, so that a machine whose clock is behind accepts them.
const CLOCK_SKEW_MAX: Duration = Duration::days(1);

/// The port whose certificates a CA signs.
#[derive(Clone, Copy)]
pub(super) enum Scope {
    Clients,
    Peers,
}

impl Scope {
    fn stem(self) -> &'static str {
        match self {
            Self::Clients => "ca",
            Self::Peers => "peer-ca",
        }
    }

    /// The path of one of the CA's files, relative to the cluster's folder.
    pub(super) fn path(self, number: u32, extension: &str) -> PathBuf {
        format!("ca/{number}/{}.{extension}", self.stem()).into()
    }

    /// The CA's fields. Its name must never change, because issued certificates repeat it.
    fn parameters(self, plan: &Plan, number: u32) -> CertificateParams {
        let name = format!("{} {} {number}", plan.token(), self.stem());
        let mut parameters = with_name(CertificateParams::default(), &name, CA_LIFETIME);
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        parameters
    }

    fn issuer(self, folder: &Path, plan: &Plan, number: u32) -> Result<Issuer<'static, KeyPair>> {
        let path = folder.join(self.path(number, "key"));
        let key = KeyPair::from_pem(&read(&path)?);
        let key = key.with_context(|| format!("{} is not a private key", path.display()))?;
        Ok(Issuer::new(self.parameters(plan, number), key))
    }
}

/// Generates the files of both CAs with the number `plan.ca`.
pub(super) fn generate(folder: &Path, plan: &Plan) -> Result<Files> {
    let mut files = Files::new();
    for scope in [Scope::Clients, Scope::Peers] {
        let key = KeyPair::generate()?;
        let parameters = scope.parameters(plan, plan.ca);
        files.push((scope.path(plan.ca, "key"), key.serialize_pem()));
        files.push((scope.path(plan.ca, "crt"), parameters.self_signed(&key)?.pem()));
        if let Some(old) = plan.old_ca {
            let cross = parameters.signed_by(&key, &scope.issuer(folder, plan, old)?)?;
            files.push((scope.path(plan.ca, "cross.crt"), cross.pem()));
        }
    }
    Ok(files)
}

/// The current CA of one port.
pub(super) struct Authority {
    scope: Scope,
    issuer: Issuer<'static, KeyPair>,
    /// The certificates of this CA and, during a replacement, of the old one.
    trusted: String,
    /// The cross-certificate during a replacement, and otherwise empty.
    chain: String,
}

impl Authority {
    pub(super) fn load(folder: &Path, plan: &Plan, scope: Scope) -> Result<Self> {
        let read = |number, extension| read(&folder.join(scope.path(number, extension)));
        let mut trusted = read(plan.ca, "crt")?;
        let mut chain = String::new();
        if let Some(old) = plan.old_ca {
            trusted += &read(old, "crt")?;
            chain = read(plan.ca, "cross.crt")?;
        }
        Ok(Self { scope, issuer: scope.issuer(folder, plan, plan.ca)?, trusted, chain })
    }

    /// Returns the server's files for this CA's port.
    pub(super) fn issue_to_server(&self, server: &Server) -> Result<Files> {
        let (stem, purposes) = match self.scope {
            Scope::Clients => ("server", vec![ServerAuth]),
            Scope::Peers => ("peer", vec![ServerAuth, ClientAuth]),
        };
        let parameters = CertificateParams::new([server.host.clone()])?;
        let name = format!("{stem} {}", server.name);
        let parameters = with_name(parameters, &name, CERTIFICATE_LIFETIME);
        self.issue(&Path::new(&server.name).join(stem), parameters, purposes)
    }

    /// Returns the files with which a client logs in as `user`, in `folder`.
    pub(super) fn issue_to_user(&self, folder: &Path, user: &str) -> Result<Files> {
        let parameters = with_name(CertificateParams::default(), user, CERTIFICATE_LIFETIME);
        self.issue(&folder.join(user), parameters, vec![ClientAuth])
    }

    fn issue(
        &self,
        stem: &Path,
        mut parameters: CertificateParams,
        purposes: Vec<ExtendedKeyUsagePurpose>,
    ) -> Result<Files> {
        parameters.is_ca = IsCa::ExplicitNoCa;
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        parameters.extended_key_usages = purposes;
        let key = KeyPair::generate()?;
        let certificate = parameters.signed_by(&key, &self.issuer)?.pem();
        Ok(vec![
            (stem.with_file_name(format!("{}.crt", self.scope.stem())), self.trusted.clone()),
            (stem.with_extension("key"), key.serialize_pem()),
            (stem.with_extension("crt"), certificate + &self.chain),
        ])
    }
}

fn with_name(
    mut parameters: CertificateParams,
    name: &str,
    lifetime: Duration,
) -> CertificateParams {
    let now = OffsetDateTime::now_utc();
    parameters.not_before = now - CLOCK_SKEW_MAX;
    parameters.not_after = now + lifetime;
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, name);
    // Required by Python 3.13 and later.
    parameters.use_authority_key_identifier_extension = true;
    parameters
}
