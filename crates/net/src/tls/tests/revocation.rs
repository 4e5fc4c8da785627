//! Tests that a revocation list is never silently ignored: it either takes effect or causes an
//! error.

use rcgen::{
    CertificateRevocationList, CertificateRevocationListParams, Issuer, KeyIdMethod,
    RevokedCertParams,
};

use super::*;

const REVOKED: &str = "is revoked";

fn list_until(ca: &Issuer<'_, &KeyPair>, serial: u64, end_year: i32) -> CertificateRevocationList {
    let list = CertificateRevocationListParams {
        this_update: date_time_ymd(2020, 1, 1),
        next_update: date_time_ymd(end_year, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![RevokedCertParams {
            serial_number: serial.into(),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        }],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    list.signed_by(ca).unwrap()
}

/// A list that names `issuer` and is signed with the key of `ca`.
fn list(ca: &Ca, issuer: impl Into<DnValue>, serial: u64) -> CertificateRevocationList {
    list_until(&Issuer::new(ca_params(issuer, 1), ca.key()), serial, 2200)
}

fn pem(list: &CertificateRevocationList) -> Vec<u8> {
    list.pem().unwrap().into_bytes()
}

fn der(list: &CertificateRevocationList) -> Vec<u8> {
    list.der().to_vec()
}

#[tokio::test]
async fn every_form_of_list_revokes_clients_and_servers() {
    let pki = Pki::new();
    let ours = list(&pki.root, "root", 7);
    let later = list(&pki.root, "root", 8);
    let printable = DnValue::PrintableString("root".try_into().unwrap());
    let expired = list_until(&Issuer::new(ca_params("root", 1), pki.root.key()), 7, 2021);
    for (case, content, warning) in [
        ("PEM", pem(&ours), None),
        ("DER", der(&ours), None),
        ("other string type", der(&list(&pki.root, printable, 7)), None),
        ("other issuer name", der(&list(&pki.root, "renamed", 7)), None),
        ("first of two", [pem(&ours), pem(&later)].concat(), None),
        ("second of two", [pem(&later), pem(&ours)].concat(), None),
        ("second in DER", [der(&later), der(&ours)].concat(), None),
        ("after a certificate", [pki.root.pem().into_bytes(), pem(&ours)].concat(), None),
        ("expired", der(&expired), Some("has expired")),
        ("unknown signer", der(&list(&root("other"), "other", 7)), Some("no configured CA")),
    ] {
        let strict = TlsSettings { crl_file: pki.write("crl", content), ..pki.issue("strict", 2) };
        let good = pki.issue("good", 3);
        let revoked = pki.issue("revoked", 7);
        assert!(handshake(&strict, &good).await.is_ok(), "{case}");
        assert_contains(&handshake(&strict, &revoked).await.expect_err(case)[0], REVOKED);
        assert_contains(&handshake(&revoked, &strict).await.expect_err(case)[1], REVOKED);
        let warnings = revocation_warnings(&strict);
        assert_eq!(warnings.len(), usize::from(warning.is_some()), "{case}: {warnings:?}");
        assert_contains(&warnings.concat(), warning.unwrap_or_default());
    }
}

#[test]
fn partly_unreadable_or_forged_list_is_an_error() {
    let pki = Pki::new();
    let ours = list(&pki.root, "root", 7);
    let text = pem(&ours);
    let binary = der(&ours);
    for (content, expected) in [
        (Vec::new(), "not a complete"),
        (pki.root.pem().into_bytes(), "not a complete"),
        (binary[..binary.len() - 1].to_vec(), "not a complete"),
        ([&binary[..], &binary[..40]].concat(), "not a complete"),
        ([&text[..], &binary].concat(), "not a complete"),
        ([&binary[..], &text].concat(), "not a complete"),
        ([&text[..], &text[..100]].concat(), "truncated"),
        ([text.trim_ascii(), &text].concat(), "must start with a line"),
        (der(&list(&root("root"), "root", 7)), "invalid signature"),
    ] {
        let server = TlsSettings { crl_file: pki.write("crl", content), ..pki.issue("server", 2) };
        assert_contains(&Acceptor::new(&server, &[]).expect_err(expected).to_string(), expected);
    }
}

/// Three certificates from different CAs share the serial number 7.
#[tokio::test]
async fn list_applies_to_the_certificates_of_its_ca() {
    let pki = Pki::new();
    let middle = Ca::signed_by(ca_params("middle", 7), KeyPair::generate().unwrap(), &pki.root);
    let middle = middle.unwrap();
    let other = root("other");
    pki.write("ca.crt", pki.root.pem() + &other.pem());
    let below_middle = |serial| pki.issue_by(&middle, &params("a", serial), &middle.pem());
    let clients = [below_middle(7), below_middle(8), pki.issue_by(&other, &params("b", 7), "")];
    for (list, expected) in [
        (list(&pki.root, "root", 7), [true, true, false]),
        (list(&middle, "middle", 7), [true, false, true]),
        (list(&other, "other", 7), [false, false, true]),
    ] {
        let server =
            TlsSettings { crl_file: pki.write("crl", der(&list)), ..pki.issue("server", 2) };
        for (client, is_revoked) in clients.iter().zip(expected) {
            let result = handshake(&server, client).await;
            assert_eq!(result.is_err(), is_revoked, "{expected:?}: {result:?}");
            result.err().inspect(|errors| assert_contains(&errors[0], REVOKED));
        }
    }
}

#[tokio::test]
async fn trusted_intermediate_can_be_revoked() {
    let pki = Pki::new();
    let middle = Ca::signed_by(ca_params("middle", 7), KeyPair::generate().unwrap(), &pki.root);
    let middle = middle.unwrap();
    pki.write("ca.crt", pki.root.pem() + &middle.pem());
    let crl_file = pki.write("crl", der(&list(&pki.root, "root", 7)));
    let server = TlsSettings { crl_file, ..pki.issue("server", 2) };
    let errors = handshake(&server, &pki.issue_by(&middle, &params("a", 3), "")).await.unwrap_err();
    assert_contains(&errors[0], r#"depends on the CA "CN=middle", which is revoked"#);
}

async fn wait_for_rejection(acceptor: &Acceptor, client: &TlsSettings) -> String {
    for _ in 0..1000 {
        if let Err([error, _]) = connect(acceptor, client).await {
            return error;
        }
        tokio::time::sleep(LOOK_INTERVAL / 10).await;
    }
    panic!("the client is still accepted");
}

#[tokio::test]
async fn list_is_reloaded_although_other_files_are_broken() {
    let pki = Pki::new();
    let crl_file = pki.write("crl", der(&list(&pki.root, "root", 7)));
    let server = TlsSettings { crl_file, ..pki.issue("server", 2) };
    let acceptor = Acceptor::new(&server, &[]).unwrap();
    let issue = |serial| TlsSettings { skip_verify: true, ..pki.issue("a", serial) };
    let good = issue(3);
    let revoked = issue(4);
    fs::write(server.key_file.unwrap(), "broken").unwrap();
    pki.write("ca.crt", "broken");
    pki.write("crl", der(&list(&pki.root, "root", 4)));
    assert_contains(&wait_for_rejection(&acceptor, &revoked).await, REVOKED);
    connect(&acceptor, &good).await.unwrap();
}

#[tokio::test]
async fn unusable_list_rejects_all_clients_until_repaired() {
    let pki = Pki::new();
    let content = der(&list(&pki.root, "root", 7));
    let server = TlsSettings { crl_file: pki.write("crl", &content), ..pki.issue("server", 2) };
    let acceptor = Acceptor::new(&server, &[]).unwrap();
    let client = pki.issue("a", 3);
    fs::remove_file(server.crl_file.unwrap()).unwrap();
    assert_contains(
        &wait_for_rejection(&acceptor, &client).await,
        "cannot be checked for revocation",
    );
    pki.write("crl", &content);
    connect(&acceptor, &client).await.unwrap();
}
