//! Handshakes over in-memory streams. `tests/conformance/certificates` compares many more chains
//! with Go.

mod https;
mod key_exchange;
mod revocation;

use std::{fs, path::PathBuf};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, DnValue, ExtendedKeyUsagePurpose,
    IsCa, KeyPair, KeyUsagePurpose, date_time_ymd,
};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, duplex};
use tokio_rustls::{
    TlsAcceptor,
    rustls::sign::{CertifiedKey, SingleCertAndKey},
};

use super::*;
use crate::tls::{certificate::Certificate, key_exchange::KeyShares};

type Ca = CertifiedIssuer<'static, KeyPair>;

fn params(name: impl Into<DnValue>, serial: u64) -> CertificateParams {
    let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(serial.into());
    params
}

fn ca_params(name: impl Into<DnValue>, serial: u64) -> CertificateParams {
    let mut params = params(name, serial);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn root(name: &str) -> Ca {
    Ca::self_signed(ca_params(name, 1), KeyPair::generate().unwrap()).unwrap()
}

/// A root CA, and a directory for the files of a test.
struct Pki {
    root: Ca,
    directory: TempDir,
}

impl Pki {
    fn new() -> Self {
        let pki = Self { root: root("root"), directory: tempfile::tempdir().unwrap() };
        pki.write("ca.crt", pki.root.pem());
        pki
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) -> Option<PathBuf> {
        let path = self.directory.path().join(name);
        fs::write(&path, content).unwrap();
        Some(path)
    }

    /// Returns settings that trust `ca.crt` and present a new certificate, followed by `chain`.
    fn issue_by(&self, ca: &Ca, params: &CertificateParams, chain: &str) -> TlsSettings {
        let key = KeyPair::generate().unwrap();
        let name = fs::read_dir(self.directory.path()).unwrap().count();
        let certificates = params.signed_by(&key, ca).unwrap().pem() + chain;
        TlsSettings {
            cert_file: self.write(&format!("{name}.crt"), certificates),
            key_file: self.write(&format!("{name}.key"), key.serialize_pem()),
            trusted_ca_file: Some(self.directory.path().join("ca.crt")),
            ..TlsSettings::default()
        }
    }

    fn issue(&self, name: &str, serial: u64) -> TlsSettings {
        self.issue_by(&self.root, &params(name, serial), "")
    }
}

/// Returns the client's common name, or the errors of the server and of the client.
async fn connect(acceptor: &Acceptor, client: &TlsSettings) -> Result<Option<String>, [String; 2]> {
    let (near, far) = duplex(1 << 16);
    let connector = Connector::new(client, &[]).unwrap();
    let accepting = async {
        let accepted = acceptor.accept_with_certificate(near).await;
        accepted.map(|(_, presented)| presented.map(|it| it.common_name()))
    };
    let connecting = async { connector.connect("localhost:1", far).await?.read_u8().await };
    let (accepted, connected) = tokio::join!(accepting, connecting);
    accepted.map_err(|error| [error.to_string(), connected.unwrap_err().to_string()])
}

async fn handshake(
    server: &TlsSettings,
    client: &TlsSettings,
) -> Result<Option<String>, [String; 2]> {
    connect(&Acceptor::new(server, &[]).unwrap(), client).await
}

#[track_caller]
fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "{text:?} lacks {expected:?}");
}

#[tokio::test]
async fn rejection_names_subject_reason_and_fix_on_both_sides() {
    let pki = Pki::new();
    let server = TlsSettings { allowed_cn: vec!["a".to_owned()], ..pki.issue("server", 2) };
    assert_eq!(handshake(&server, &pki.issue("a", 3)).await, Ok(Some("a".to_owned())));
    let mut expired = params("a", 3);
    let mut for_servers = params("a", 3);
    expired.not_after = date_time_ymd(2020, 1, 1);
    for_servers.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    for (client, expected) in [
        (
            pki.issue_by(&pki.root, &expired, ""),
            [r#""CN=a" expired on 2020-01-01 00:00 UTC; renew it"#, "our certificate is expired"],
        ),
        (
            pki.issue_by(&root("other"), &params("a", 3), ""),
            [
                r#""CN=a" is signed by the unknown authority "CN=other"; add"#,
                "does not trust the CA",
            ],
        ),
        (
            pki.issue_by(&root("root"), &params("a", 3), ""),
            ["a trusted CA has that name, but another key", "does not trust the CA"],
        ),
        (
            pki.issue_by(&pki.root, &for_servers, ""),
            ["lacks the extended key usage clientAuth; reissue", "rejected our certificate"],
        ),
        (
            pki.issue("a\0\nb", 3),
            [r#"common name "a\0\nb", which is not allowed; add"#, "rejected our certificate"],
        ),
        (
            TlsSettings { cert_file: None, key_file: None, ..pki.issue("a", 3) },
            ["no client certificate was presented", "requires a client certificate"],
        ),
    ] {
        let errors = handshake(&server, &client).await.unwrap_err();
        assert_contains(&errors[0], expected[0]);
        assert_contains(&errors[1], expected[1]);
    }
}

#[tokio::test]
async fn client_checks_host_and_common_name_of_server() {
    let pki = Pki::new();
    let mut elsewhere = params("server", 2);
    elsewhere.subject_alt_names =
        CertificateParams::new(["*.etcd".to_owned()]).unwrap().subject_alt_names;
    let errors = handshake(&pki.issue_by(&pki.root, &elsewhere, ""), &pki.issue("a", 3)).await;
    assert_contains(&errors.unwrap_err()[1], r#"not valid for localhost: it lists "DNS:*.etcd""#);
    let client = TlsSettings { allowed_cn: vec!["b".to_owned()], ..pki.issue("a", 3) };
    let errors = handshake(&pki.issue("server", 2), &client).await;
    assert_contains(&errors.unwrap_err()[1], "which is not allowed");
}

/// Certificates are public, so only the handshake signature proves an identity.
#[tokio::test]
async fn certificate_without_its_key_is_rejected() {
    let pki = Pki::new();
    let read =
        |it: TlsSettings| files::read_identity(&it.cert_file.unwrap(), &it.key_file.unwrap());
    let victim = read(pki.issue("root", 2)).unwrap();
    let attacker = read(pki.issue("a", 3)).unwrap();
    let stolen = Arc::new(SingleCertAndKey::from(CertifiedKey::new(victim.cert, attacker.key)));
    for version in [TlsVersion::Tls12, TlsVersion::Tls13] {
        let settings = TlsSettings { max_version: Some(version), ..pki.issue("honest", 4) };
        let honest = Credentials::for_server(&settings, &[]).unwrap();
        let mut client = honest.client_config(honest.verifier(Some("localhost"))).unwrap();
        client.client_auth_cert_resolver = stolen.clone();
        let acceptor = Acceptor::new(&settings, &[]).unwrap();
        let (near, far) = duplex(1 << 16);
        let client = TlsConnector::from(Arc::new(client));
        let connecting = client.connect(server_name("localhost:1").unwrap(), far);
        let (accepted, _) = tokio::join!(acceptor.accept(near), connecting);
        assert_contains(&accepted.unwrap_err().to_string(), "BadSignature");

        let mut server =
            honest.server_config(honest.verifier(None), &KeyShares::default()).unwrap();
        server.cert_resolver = stolen.clone();
        let connector = Connector::new(&settings, &[]).unwrap();
        let (near, far) = duplex(1 << 16);
        let accepting = TlsAcceptor::from(Arc::new(server)).accept(near);
        let (_, connected) = tokio::join!(accepting, connector.connect("localhost:1", far));
        assert_contains(&connected.unwrap_err().to_string(), "BadSignature");
    }
}

#[tokio::test]
async fn self_signed_server_verifies_clients() {
    let pki = Pki::new();
    let client = TlsSettings { skip_verify: true, ..pki.issue("a", 2) };
    let trusted_ca_file = client.trusted_ca_file.clone();
    let server = TlsSettings { self_signed: true, trusted_ca_file, ..TlsSettings::default() };
    assert_eq!(handshake(&server, &client).await, Ok(Some("a".to_owned())));
    let anonymous = TlsSettings { skip_verify: true, ..TlsSettings::default() };
    assert_contains(&handshake(&server, &anonymous).await.unwrap_err()[0], "no client certificate");
}

#[test]
fn debug_output_omits_keys_certificates_and_data() {
    let pki = Pki::new();
    let credentials = Credentials::for_server(&pki.issue("server", 2), &[]).unwrap();
    assert_contains(&format!("{credentials:?}"), r#".key"], .. }"#);
    assert!(!format!("{:?}", credentials.verifier(None)).contains("root"));
    assert!(!format!("{:?}", Stream::open(io::Cursor::new(vec![77]))).contains("77"));
}

#[test]
fn allowed_names_without_a_ca_are_an_error() {
    let server = Pki::new();
    let allowed_cn = vec!["a".to_owned()];
    let settings = TlsSettings { allowed_cn, trusted_ca_file: None, ..server.issue("server", 2) };
    assert!(matches!(Acceptor::new(&settings, &[]), Err(TlsError::AllowedNamesWithoutCa)));
}

#[test]
fn damaged_certificates_are_rejected_without_a_panic() {
    let pki = Pki::new();
    let sample = params("a", 2).signed_by(&KeyPair::generate().unwrap(), &pki.root).unwrap();
    let trusted = [Certificate::parse(pki.root.der()).unwrap()];
    let signed = |der| Certificate::parse(der).unwrap().fields().tbs_certificate.as_ref().to_vec();
    let original = signed(sample.der());
    kvraft_fuzzing::read_mutated(&[sample.der()], 2000, |bytes| {
        let Some(leaf) = Certificate::parse(bytes) else { return };
        drop((leaf.common_name(), leaf.hosts(), leaf.validity()));
        if chain::find(&leaf, &[], &trusted, Purpose::Client).is_ok() {
            assert_eq!(leaf.fields().tbs_certificate.as_ref(), original);
        }
    });
}

#[test]
fn server_name_is_the_host_of_the_address() {
    for (address, expected) in [
        ("localhost:2379", Some("localhost")),
        ("127.0.0.1:2379", Some("127.0.0.1")),
        ("[::1]:2379", Some("::1")),
        ("a b:1", None),
        (":1", None),
    ] {
        let found = server_name(address).ok().map(|name| name.to_str().into_owned());
        assert_eq!(found.as_deref(), expected, "{address}");
    }
}
