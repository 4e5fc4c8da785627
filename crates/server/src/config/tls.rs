//! The TLS settings, and checks of which settings require which others. Names and meanings match
//! etcd's.

use std::path::PathBuf;

use kvraft_net::tls::{TlsSettings, TlsVersion};

use super::{ConfigError, ConfigFile};

/// The setting names for one port, as used in files and flags.
struct Keys {
    cert: &'static str,
    key: &'static str,
    trusted_ca: &'static str,
    client_cert_auth: &'static str,
    crl: &'static str,
}

const CLIENT: Keys = Keys {
    cert: "cert-file",
    key: "key-file",
    trusted_ca: "trusted-ca-file",
    client_cert_auth: "client-cert-auth",
    crl: "client-crl-file",
};

const PEER: Keys = Keys {
    cert: "peer-cert-file",
    key: "peer-key-file",
    trusted_ca: "peer-trusted-ca-file",
    client_cert_auth: "peer-client-cert-auth",
    crl: "peer-crl-file",
};

/// Extracts the client and peer TLS settings from a file.
pub(super) fn resolve(file: &mut ConfigFile) -> Result<(TlsSettings, TlsSettings), ConfigError> {
    let protocol = TlsSettings {
        cipher_suites: std::mem::take(&mut file.cipher_suites),
        min_version: version("tls-min-version:", file.tls_min_version.take())?,
        max_version: version("tls-max-version:", file.tls_max_version.take())?,
        ..TlsSettings::default()
    };
    protocol.check_versions().map_err(|error| {
        let has_suites = !protocol.cipher_suites.is_empty();
        let key = if has_suites { "cipher-suites:" } else { "tls-min-version:" };
        ConfigError::Tls { key, why: error.to_string() }
    })?;
    let client = TlsSettings {
        // A configured certificate takes precedence.
        self_signed: file.auto_tls && file.cert_file.is_none(),
        cert_file: file.cert_file.take(),
        key_file: file.key_file.take(),
        trusted_ca_file: file.trusted_ca_file.take(),
        crl_file: file.client_crl_file.take(),
        ..protocol.clone()
    };
    let peer = TlsSettings {
        self_signed: file.peer_auto_tls && file.peer_cert_file.is_none(),
        cert_file: file.peer_cert_file.take(),
        key_file: file.peer_key_file.take(),
        trusted_ca_file: file.peer_trusted_ca_file.take(),
        crl_file: file.peer_crl_file.take(),
        allowed_cn: std::mem::take(&mut file.peer_cert_allowed_cn),
        skip_client_san_verification: file.peer_skip_client_san_verification,
        ..protocol
    };
    let ports =
        [(&CLIENT, &client, file.client_cert_auth), (&PEER, &peer, file.peer_client_cert_auth)];
    for (keys, settings, needs_certificate) in ports {
        if needs_certificate && settings.trusted_ca_file.is_none() {
            let why = format!("needs {}, the CA that signs these certificates", keys.trusted_ca);
            return Err(ConfigError::Tls { key: keys.client_cert_auth, why });
        }
    }
    Ok((client, peer))
}

/// As in etcd, an empty string means unset.
fn version(key: &'static str, text: Option<String>) -> Result<Option<TlsVersion>, ConfigError> {
    let version = text.filter(|text| !text.is_empty()).map(|text| text.parse()).transpose();
    version.map_err(|error: kvraft_net::tls::TlsError| ConfigError::Tls {
        key,
        why: error.to_string(),
    })
}

/// Checks the dependencies between settings.
pub(super) fn validate(client: &TlsSettings, peer: &TlsSettings) -> Result<(), ConfigError> {
    check_port(&CLIENT, client)?;
    check_port(&PEER, peer)?;
    if peer.cert_file.is_some() && peer.trusted_ca_file.is_none() {
        let why = "needs peer-trusted-ca-file: servers check each other's certificates";
        return Err(ConfigError::Tls { key: PEER.cert, why: why.to_owned() });
    }
    // Reject a CA or allowed common names together with `peer-auto-tls`. etcd silently ignores them
    // in that case, and accepts any peer.
    let verifies_peers = peer.trusted_ca_file.is_some() || !peer.allowed_cn.is_empty();
    if peer.cert_file.is_none() && verifies_peers {
        let why = "generates certificates that no CA has signed: set peer-cert-file and \
                   peer-key-file, or remove peer-trusted-ca-file, peer-client-cert-auth and \
                   peer-cert-allowed-cn to accept any peer";
        return Err(ConfigError::Tls { key: "peer-auto-tls", why: why.to_owned() });
    }
    Ok(())
}

/// Fails if one of a port's settings needs another one that is not set.
fn check_port(keys: &Keys, settings: &TlsSettings) -> Result<(), ConfigError> {
    let needs = |key, other, why| {
        let why = format!("needs {other}: {why}");
        Err(ConfigError::Tls { key, why })
    };
    let TlsSettings { cert_file, key_file, trusted_ca_file, crl_file, allowed_cn, .. } = settings;
    match (cert_file, key_file) {
        (Some(_), None) => return needs(keys.cert, keys.key, "the certificate's private key"),
        (None, Some(_)) => return needs(keys.key, keys.cert, "the certificate of this key"),
        (Some(_), Some(_)) => {}
        (None, None) if settings.self_signed => {}
        (None, None) => {
            let unused = [
                (trusted_ca_file.is_some(), keys.trusted_ca),
                (crl_file.is_some(), keys.crl),
                (!allowed_cn.is_empty(), "peer-cert-allowed-cn"),
            ];
            if let Some((_, key)) = unused.into_iter().find(|(is_given, _)| *is_given) {
                return needs(key, keys.cert, "TLS requires a server certificate");
            }
        }
    }
    if crl_file.is_some() && trusted_ca_file.is_none() {
        return needs(keys.crl, keys.trusted_ca, "the CA that has signed the list");
    }
    Ok(())
}

impl ConfigFile {
    pub(super) fn tls_files(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        let files = [
            &mut self.cert_file,
            &mut self.key_file,
            &mut self.trusted_ca_file,
            &mut self.client_crl_file,
            &mut self.peer_cert_file,
            &mut self.peer_key_file,
            &mut self.peer_trusted_ca_file,
            &mut self.peer_crl_file,
        ];
        files.into_iter().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn auto_tls_can_verify_clients_but_not_peers() {
        let none = TlsSettings::default();
        let auto = TlsSettings { self_signed: true, ..none.clone() };
        let with_ca = TlsSettings { trusted_ca_file: Some("ca".into()), ..auto.clone() };
        validate(&with_ca, &auto).unwrap();
        for peer in [with_ca, TlsSettings { allowed_cn: vec!["a".to_owned()], ..auto }] {
            let error = validate(&none, &peer).unwrap_err().to_string();
            assert!(error.contains("set peer-cert-file"), "{error}");
        }
    }
}
