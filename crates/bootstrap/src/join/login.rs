//! The credentials with which a joining server uses the cluster's client API.

use kvraft_client::{TlsSettings, diagnosis::USER_NAME_EMPTY};

/// TLS settings and credentials for the cluster's client API.
#[derive(Clone, Default)]
pub struct Login {
    /// The TLS settings. A missing CA or certificate is taken from this server's client port.
    pub tls: Option<TlsSettings>,
    /// The name and password of a user who may add members, if authentication is enabled.
    pub user: Option<(String, String)>,
}

impl Login {
    /// Fills the gaps from the settings of this server's client port, `own`, and its peer port.
    pub(super) fn completed(&self, own: &TlsSettings, peer: &TlsSettings) -> Self {
        if !own.is_server_secure() {
            return self.clone();
        }
        let own = as_client(own, peer);
        let Some(mut tls) = self.tls.clone() else {
            return Self { tls: Some(own), ..self.clone() };
        };
        if tls.cert_file.is_none() && tls.key_file.is_none() {
            tls.cert_file = own.cert_file;
            tls.key_file = own.key_file;
        }
        // The revocation list belongs to the CA, and a given CA is always verified.
        if tls.trusted_ca_file.is_none() && !tls.skip_verify {
            tls.trusted_ca_file = own.trusted_ca_file;
            tls.crl_file = tls.crl_file.or(own.crl_file);
            tls.skip_verify = own.skip_verify;
        }
        Self { tls: Some(tls), ..self.clone() }
    }

    /// Names the credential that the cluster has rejected, if that is the cause of `error`.
    pub(super) fn describe_rejection(&self, error: &str) -> Option<String> {
        let certificate = self.tls.as_ref().and_then(|tls| tls.cert_file.as_ref());
        let certificate = certificate.map(|path| format!("the certificate {}", path.display()));
        let user = self.user.as_ref().map(|(name, _)| format!("the user {name:?}"));
        let login = user.or_else(|| certificate.clone());
        if error.contains(USER_NAME_EMPTY) {
            Some("authentication is enabled, and this server has no login".to_owned())
        } else if error.contains("authentication failed") {
            login.map(|login| format!("{login} does not exist, or does not have this password"))
        } else if error.contains("user name not found") || error.contains("permission denied") {
            login.map(|login| format!("{login} does not log in as a user with the role root"))
        } else if error.contains("our certificate") {
            certificate.map(|certificate| format!("the client port rejects {certificate}"))
        } else {
            None
        }
    }
}

/// Returns TLS settings for connecting to other servers' client ports. They are based on `own`, the
/// settings of this server's client port, since all servers normally share a CA. `own` has no CA if
/// clients need no certificates. In that case, the peer CA is trusted, provided that it signed this
/// server's certificate.
fn as_client(own: &TlsSettings, peer: &TlsSettings) -> TlsSettings {
    let of_peers = peer.trusted_ca_file.clone().filter(|ca| own.is_signed_by(ca));
    let trusted_ca_file = own.trusted_ca_file.clone().or(of_peers);
    TlsSettings { skip_verify: own.self_signed, trusted_ca_file, ..own.clone() }
}

#[cfg(test)]
mod tests {
    use std::{fs, path::PathBuf};

    use rcgen::{CertificateParams, CertifiedIssuer, DnType, KeyPair};

    use super::*;

    #[test]
    fn peer_ca_is_trusted_if_it_signed_the_client_port_certificate() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, pem: String| -> Option<PathBuf> {
            let path = directory.path().join(name);
            fs::write(&path, pem).unwrap();
            Some(path)
        };
        let ca = |name: &str| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
        };
        let ours = ca("ours");
        let other = ca("other");
        let server = CertificateParams::new(["a".to_owned()]).unwrap();
        let server = server.signed_by(&KeyPair::generate().unwrap(), &ours).unwrap();
        let own = TlsSettings { cert_file: write("a", server.pem()), ..TlsSettings::default() };
        for (name, ca, is_used) in [("ours", ours, true), ("other", other, false)] {
            let trusted_ca_file = write(name, ca.pem());
            let peer = TlsSettings { trusted_ca_file, ..TlsSettings::default() };
            assert_eq!(as_client(&own, &peer).trusted_ca_file.is_some(), is_used, "{name}");
        }
    }
}
