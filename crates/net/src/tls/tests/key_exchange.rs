//! The negotiated key exchange. A nightly step repeats these tests with `post-quantum`.

use tokio_rustls::rustls::{
    ClientConfig, HandshakeKind, NamedGroup, ServerConfig,
    client::{KeyShareSelection, KeyShareSelector, PostQuantumAndClassical},
    crypto::{CryptoProvider, SupportedKxGroup},
};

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

/// Sends a key share for at most one group.
#[derive(Debug)]
struct Share(Option<NamedGroup>);

impl KeyShareSelector for Share {
    fn select_key_shares(
        &self,
        _hint: Option<usize>,
        supported: &[&'static dyn SupportedKxGroup],
    ) -> KeyShareSelection {
        let position = supported.iter().position(|group| Some(group.name()) == self.0);
        position.map(|at| KeyShareSelection::new().with(at)).unwrap_or_default()
    }
}

/// Connects to an [`Acceptor`] with a client that has only the groups which `is_enabled` selects.
async fn connect_with(
    shares: &'static dyn KeyShareSelector,
    is_enabled: impl Fn(NamedGroup) -> bool,
) -> (NamedGroup, HandshakeKind) {
    let pki = Pki::new();
    let server = TlsSettings { trusted_ca_file: None, ..pki.issue("server", 2) };
    let acceptor = Acceptor::new(&server, &[]).unwrap();
    let credentials = Credentials::for_client(&pki.issue("client", 3), &[]).unwrap();
    let parameters = TlsParameters::new(&TlsSettings::default()).unwrap();
    let mut provider = CryptoProvider::clone(&parameters.provider);
    provider.kx_groups.retain(|group| is_enabled(group.name()));
    let mut client = ClientConfig::builder_with_provider(provider.into())
        .with_protocol_versions(&parameters.versions)
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(credentials.verifier(Some("localhost")))
        .with_no_client_auth();
    client.kx_selector = shares;
    // The `ClientHello` then spans several records.
    client.max_fragment_size = Some(64);
    let (near, far) = duplex(1 << 16);
    let client = TlsConnector::from(Arc::new(client));
    let connecting = client.connect(server_name("localhost:1").unwrap(), far);
    let (accepted, connected) = tokio::join!(acceptor.accept(near), connecting);
    accepted.unwrap();
    let (_, session) = connected.unwrap().into_inner();
    (session.negotiated_key_exchange_group().unwrap().name(), session.handshake_kind().unwrap())
}

fn is_classical(group: NamedGroup) -> bool {
    !group.post_quantum_secure()
}

#[tokio::test]
async fn any_classical_key_share_needs_one_client_hello() {
    static SHARES: [Share; 3] = [
        Share(Some(NamedGroup::X25519)),
        Share(Some(NamedGroup::secp256r1)),
        Share(Some(NamedGroup::secp384r1)),
    ];
    for share in &SHARES {
        let expected = (share.0.unwrap(), HandshakeKind::Full);
        assert_eq!(connect_with(share, is_classical).await, expected);
    }
}

#[tokio::test]
async fn client_without_a_key_share_is_asked_for_one() {
    let expected = (NamedGroup::secp384r1, HandshakeKind::FullWithHelloRetryRequest);
    assert_eq!(connect_with(&Share(None), is_classical).await, expected);
}

#[cfg(feature = "post-quantum")]
#[tokio::test]
async fn post_quantum_group_is_chosen_even_without_its_key_share() {
    let expected = (NamedGroup::X25519MLKEM768, HandshakeKind::FullWithHelloRetryRequest);
    assert_eq!(connect_with(&Share(Some(NamedGroup::X25519)), |_| true).await, expected);
}

#[tokio::test]
async fn post_quantum_group_is_preferred_if_it_is_built_in() {
    let is_built_in = cfg!(feature = "post-quantum");
    let expected = if is_built_in { NamedGroup::X25519MLKEM768 } else { NamedGroup::secp384r1 };
    assert_eq!(
        connect_with(&PostQuantumAndClassical, |_| true).await,
        (expected, HandshakeKind::Full)
    );
}

#[tokio::test]
async fn each_classical_group_works_alone() {
    for only in [NamedGroup::X25519, NamedGroup::secp256r1, NamedGroup::secp384r1] {
        assert_eq!(negotiate(|group| group == only).await, only);
    }
}
