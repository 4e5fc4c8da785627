//! The certificates that [`https_config`] accepts.

use rcgen::{GeneralSubtree, NameConstraints};
use tokio_rustls::rustls::ServerConfig;

use super::*;
use crate::tls::{files::read_identity, versions::TlsParameters};

fn identity(server: &TlsSettings) -> CertifiedKey {
    read_identity(server.cert_file.as_ref().unwrap(), server.key_file.as_ref().unwrap()).unwrap()
}

/// Asserts the client's outcome with each version of TLS.
async fn assert_outcome(identity: CertifiedKey, pki: &Pki, host: &str, expected: &str) {
    let client = Arc::new(https_config(Some(&pki.directory.path().join("ca.crt"))).unwrap());
    let parameters = TlsParameters::new(&TlsSettings::default()).unwrap();
    for version in parameters.versions {
        let server = ServerConfig::builder_with_provider(Arc::clone(&parameters.provider))
            .with_protocol_versions(&[version])
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity.clone())));
        let (near, far) = duplex(1 << 16);
        let accepting = TlsAcceptor::from(Arc::new(server)).accept(near);
        let name = server_name(host).unwrap();
        let connecting = TlsConnector::from(Arc::clone(&client)).connect(name, far);
        let (_accepted, connected) = tokio::join!(accepting, connecting);
        let outcome = connected.map_or_else(|error| error.to_string(), |_| "accepted".into());
        assert!(outcome.contains(expected), "{host}: {outcome}");
    }
}

#[tokio::test]
async fn self_signed_ca_serves_only_if_trusted_with_its_host_and_key() {
    let pki = Pki::new();
    let own = identity(&TlsSettings {
        cert_file: pki.write("own.crt", pki.root.pem()),
        key_file: pki.write("own.key", pki.root.key().serialize_pem()),
        ..TlsSettings::default()
    });
    assert_outcome(own.clone(), &pki, "localhost", "accepted").await;
    assert_outcome(own.clone(), &pki, "root", "is not valid for root").await;
    assert_outcome(own.clone(), &Pki::new(), "localhost", "unknown authority").await;
    let malformed = CertifiedKey::new(vec![vec![0x30, 0].into()], Arc::clone(&own.key));
    assert_outcome(malformed, &pki, "localhost", "has an encoding error").await;
    let wrong_key = CertifiedKey::new(own.cert, identity(&pki.issue("other", 2)).key);
    assert_outcome(wrong_key, &pki, "localhost", "BadSignature").await;
}

#[tokio::test]
async fn common_name_counts_without_listed_hosts_and_name_constraints() {
    let pki = Pki::new();
    let mut leaf = params("store.test", 2);
    leaf.subject_alt_names.clear();
    let plain = identity(&pki.issue_by(&pki.root, &leaf, ""));
    assert_outcome(plain.clone(), &pki, "store.test", "accepted").await;
    assert_outcome(plain, &pki, "other.test", "only for its common name").await;

    let mut ca = ca_params("constrained", 3);
    let permitted_subtrees = vec![GeneralSubtree::DnsName("localhost".into())];
    ca.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: vec![] });
    let ca = Ca::signed_by(ca, KeyPair::generate().unwrap(), &pki.root).unwrap();
    let constrained = identity(&pki.issue_by(&ca, &leaf, &ca.pem()));
    assert_outcome(constrained, &pki, "store.test", "is not valid for").await;

    leaf.not_after = date_time_ymd(2000, 1, 1);
    let expired = identity(&pki.issue_by(&pki.root, &leaf, ""));
    assert_outcome(expired, &pki, "store.test", "expired").await;
}
