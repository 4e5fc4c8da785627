//! The negotiated key exchange. A nightly step repeats these tests with `post-quantum`.

use tokio_rustls::rustls::{NamedGroup, ServerConfig, crypto::CryptoProvider};

use super::*;
use crate::tls::{files::read_identity, versions::TlsParameters};

/// Connects to a server that has only the groups which `is_enabled` selects.
async fn negotiate(is_enabled: impl Fn(NamedGroup) -> bool) -> NamedGroup {
    let pki = Pki::new();
    let settings = pki.issue("server", 2);
    let identity = read_identity(&settings.cert_file.unwrap(), &settings.key_file.unwrap());
    let parameters = TlsParameters::new(&TlsSettings::default()).unwrap();
    let mut provider = CryptoProvider::clone(&parameters.provider);
    provider.kx_groups.retain(|group| is_enabled(group.name()));
    let server = ServerConfig::builder_with_provider(provider.into())
        .with_protocol_versions(&parameters.versions)
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity.unwrap())));
    let client = Connector::new(&pki.issue("client", 3), &[]).unwrap();
    let (near, far) = duplex(1 << 16);
    let accepting = TlsAcceptor::from(Arc::new(server)).accept(near);
    let (accepted, connected) = tokio::join!(accepting, client.connect("localhost:1", far));
    connected.unwrap();
    accepted.unwrap().get_ref().1.negotiated_key_exchange_group().unwrap().name()
}

#[tokio::test]
async fn post_quantum_group_is_preferred_if_it_is_built_in() {
    let is_built_in = cfg!(feature = "post-quantum");
    let expected = if is_built_in { NamedGroup::X25519MLKEM768 } else { NamedGroup::secp384r1 };
    assert_eq!(negotiate(|_| true).await, expected);
}

#[tokio::test]
async fn each_classical_group_works_alone() {
    for only in [NamedGroup::X25519, NamedGroup::secp256r1, NamedGroup::secp384r1] {
        assert_eq!(negotiate(|group| group == only).await, only);
    }
}
