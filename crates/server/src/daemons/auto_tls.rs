//! Creates and loads the [`StoredCertificate`]. Neither failure stops a server, because clients
//! that skip verification accept a temporary certificate, and all others reject it.

use std::error::Error;

use kvraft_net::tls::{Acceptor, TlsError, TlsSettings, generate_certificate};

use crate::{config::ServerConfig, disk::auto_tls::StoredCertificate};

const PROTOCOLS: [&str; 2] = ["h2", "http/1.1"];

/// Stores a certificate if the server uses `auto-tls` and has none.
pub(super) fn store_certificate(config: &ServerConfig) {
    let stored = StoredCertificate::of(&config.data_dir);
    if config.client_tls.self_signed
        && !stored.exists()
        && let Err(error) = generate(config, &stored)
    {
        tracing::warn!(%error, "cannot store the certificate of auto-tls; using a temporary one");
    }
}

/// As in etcd, the certificate is valid for the listen addresses.
fn generate(config: &ServerConfig, stored: &StoredCertificate) -> Result<(), Box<dyn Error>> {
    let mut hosts: Vec<_> = config.listen_addresses().map(|it| it.ip().to_string()).collect();
    hosts.push("localhost".to_owned());
    hosts.sort();
    hosts.dedup();
    let (certificate, key) = generate_certificate(hosts)?;
    Ok(stored.write(&certificate, &key)?)
}

/// Loads the TLS settings of the client port. With `auto-tls`, a stored certificate is preferred.
pub(super) fn client_acceptor(config: &ServerConfig) -> Result<Acceptor, TlsError> {
    let configured = Acceptor::new(&config.client_tls, &PROTOCOLS)?;
    let stored = StoredCertificate::of(&config.data_dir);
    if !config.client_tls.self_signed || !stored.exists() {
        return Ok(configured);
    }
    let settings = TlsSettings {
        cert_file: Some(stored.cert_file),
        key_file: Some(stored.key_file),
        ..config.client_tls.clone()
    };
    Acceptor::new(&settings, &PROTOCOLS).or_else(|error| {
        tracing::warn!(
            %error,
            "the stored certificate of auto-tls is unusable; using a temporary one, which clients \
             cannot verify. Repair the file, or delete it and restart"
        );
        Ok(configured)
    })
}
