//! Tests TLS on real servers: which certificates are accepted, and how changed files are reloaded.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use kvraft_base::MemberId;
use kvraft_client::{Client, Error, proto::etcdserverpb::AlarmRequest};
use kvraft_http::Request;
use kvraft_net::tls::{Acceptor, Connector, HANDSHAKE_MAX, LOOK_INTERVAL, TlsVersion};
use kvraft_proto::etcdserverpb::{
    MemberAddRequest, MemberPromoteRequest, cluster_client::ClusterClient,
};
use kvraft_server::{
    JoinInfo, Server, ServerConfig, TlsSettings, ask_members, check_files, probe_peer,
};
use rcgen::{
    CertificateParams, CertificateRevocationListParams, DnType, KeyIdMethod, RevokedCertParams,
    SerialNumber, date_time_ymd,
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

use super::{
    TEST_TIME_MAX, apply, bounded_test, cluster_configs, connect, free_address, run, run_all,
    simulated_test, single_config, soon, stop_all, until,
};

/// Timeout for a client that is expected to be rejected.
const REFUSAL_TIME: Duration = Duration::from_secs(2);

/// A CA that issues certificates as a server's or a client's settings.
struct Authority(kvraft_harness::Authority);

impl Authority {
    fn new(directory: &Path, name: &str) -> Self {
        Self(kvraft_harness::Authority::create(&directory.join(name), name).unwrap())
    }

    /// Issues a certificate for 127.0.0.1 and returns the settings that use it.
    fn issue(&self, name: &str, serial: u64, last_year: i32) -> TlsSettings {
        self.issue_for(&["127.0.0.1"], name, serial, last_year)
    }

    fn issue_for(&self, hosts: &[&str], name: &str, serial: u64, last_year: i32) -> TlsSettings {
        let hosts: Vec<_> = hosts.iter().map(|host| (*host).to_owned()).collect();
        let mut params = CertificateParams::new(hosts).unwrap();
        params.distinguished_name.push(DnType::OrganizationName, "example");
        params.distinguished_name.remove(DnType::CommonName);
        if !name.is_empty() {
            params.distinguished_name.push(DnType::CommonName, name);
        }
        params.serial_number = Some(SerialNumber::from(serial));
        params.not_after = date_time_ymd(last_year, 1, 1);
        let files = self.0.sign(name, &params).unwrap();
        TlsSettings {
            cert_file: Some(files.certificate),
            key_file: Some(files.key),
            trusted_ca_file: Some(files.authority),
            ..TlsSettings::default()
        }
    }

    /// Writes a CRL that revokes `serial`, appended to an older CRL.
    fn revoke(&self, serial: u64) -> Option<PathBuf> {
        let revoked = RevokedCertParams {
            serial_number: SerialNumber::from(serial),
            revocation_time: date_time_ymd(2024, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let list = |year: i32, revoked_certs| {
            let list = CertificateRevocationListParams {
                this_update: date_time_ymd(year, 1, 1),
                next_update: date_time_ymd(YEAR_FAR, 1, 1),
                crl_number: SerialNumber::from(1),
                issuing_distribution_point: None,
                revoked_certs,
                key_identifier_method: KeyIdMethod::Sha256,
            };
            list.signed_by(&self.0.issuer).unwrap().pem().unwrap()
        };
        let path = self.0.folder.join("revoked.crl");
        fs::write(&path, list(2023, Vec::new()) + &list(2024, vec![revoked])).unwrap();
        Some(path)
    }
}

/// Creates a test directory with the CA "ours".
fn authority() -> (TempDir, Authority) {
    let directory = tempfile::tempdir().unwrap();
    let ours = Authority::new(directory.path(), "ours");
    (directory, ours)
}

/// The expiry year of valid certificates.
const YEAR_FAR: i32 = 2200;

/// Starts one server with these certificates for clients.
async fn start_alone(directory: &TempDir, client_tls: TlsSettings) -> (Server, SocketAddr) {
    let config = ServerConfig { client_tls, ..single_config(directory.path()) };
    (run(&config).await, config.listen_client)
}

async fn put(url: &str, tls: &TlsSettings) {
    try_to_put(url, tls, TEST_TIME_MAX).await.unwrap();
}

/// Returns the error message that a rejected client receives.
async fn refusal(url: &str, tls: &TlsSettings) -> String {
    loop {
        let error = try_to_put(url, tls, REFUSAL_TIME).await.unwrap_err().to_string();
        // Retry after a timeout, which only means that the machine is busy.
        if !error.contains("timed out waiting for a response") {
            return error;
        }
    }
}

async fn try_to_put(url: &str, tls: &TlsSettings, time_max: Duration) -> Result<(), Error> {
    let builder = Client::builder().endpoints([url]).tls(tls.clone()).request_timeout(time_max);
    let client = builder.connect_timeout(TEST_TIME_MAX).build().unwrap();
    client.put("k", "v").await.map(drop)
}

/// Only clients with an unexpired, unrevoked certificate from the CA are served.
#[apply(bounded_test)]
async fn client_certificates_are_verified() {
    let (directory, ours) = authority();
    let other = Authority::new(directory.path(), "other");
    let server = TlsSettings { crl_file: ours.revoke(7), ..ours.issue("server", 1, YEAR_FAR) };
    let (server, address) = start_alone(&directory, server).await;
    let https = format!("https://{address}");

    let good = ours.issue("good", 2, YEAR_FAR);
    put(&https, &good).await;
    put(&address.to_string(), &good).await;
    let stranger = other.issue("stranger", 3, YEAR_FAR);
    let untrusted =
        TlsSettings { trusted_ca_file: good.trusted_ca_file.clone(), ..stranger.clone() };
    let anonymous = TlsSettings { cert_file: None, key_file: None, ..good.clone() };
    for (tls, expected) in [
        (untrusted, "UnknownCA"),
        (anonymous, "CertificateRequired"),
        (ours.issue("revoked", 7, YEAR_FAR), "CertificateRevoked"),
        (ours.issue("expired", 8, 2020), "CertificateExpired"),
        // The client does not trust the server's CA.
        (stranger, "unknown authority"),
    ] {
        let error = refusal(&https, &tls).await;
        assert!(error.contains(expected), "{expected}: {error}");
    }
    let unverified = TlsSettings { skip_verify: true, trusted_ca_file: None, ..good.clone() };
    put(&https, &unverified).await;

    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(b"GET /health HTTP/1.1\r\nHost: h\r\n\r\n").await.unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await.ok();
    assert!(matches!(response[..], [21, 3, _, 0, 2, 2, _]), "only a fatal TLS alert: {response:?}");
    server.stop().await;
}

#[test]
fn check_reports_expired_certificate() {
    let (directory, ours) = authority();
    let check = |last_year| {
        let client_tls = ours.issue("server", 1, last_year);
        check_files(&ServerConfig { client_tls, ..single_config(directory.path()) })
    };
    check(YEAR_FAR).unwrap();
    let error = check(2020).unwrap_err().to_string();
    assert!(error.ends_with("server.crt: the certificate has expired on 2020-01-01"), "{error}");
}

#[test]
fn check_verifies_own_certificates() {
    let (directory, ours) = authority();
    let good = ours.issue("server", 1, YEAR_FAR);
    let foreign = Authority::new(directory.path(), "other").issue("server", 1, YEAR_FAR);
    let foreign = TlsSettings { trusted_ca_file: good.trusted_ca_file.clone(), ..foreign };
    let revoked = TlsSettings { crl_file: ours.revoke(1), ..good.clone() };
    let here = "127.0.0.1:1";
    for (client, peer, addresses, expected) in [
        (&good, &good, [here, here], None),
        // The certificate presented to clients need not be signed by the CA that verifies client
        // certificates.
        (&foreign, &good, ["http://other:1", here], None),
        (&good, &foreign, [here, here], Some("unknown authority \"CN=other\"")),
        (&good, &revoked, [here, here], Some("is revoked")),
        (&foreign, &good, ["https://db:1", here], Some("not valid for db")),
        (&good, &good, [here, "[::1]:1"], Some("not valid for ::1")),
    ] {
        let mut config = cluster_configs(directory.path(), 2).remove(0);
        config.client_tls = client.clone();
        config.peer_tls = peer.clone();
        let own = &mut config.members[0];
        [own.client, own.peer] = addresses.map(str::to_owned);
        let error = check_files(&config).err().map(|error| error.to_string());
        assert_eq!(error.is_some(), expected.is_some(), "{expected:?}: {error:?}");
        assert!(error.iter().all(|error| error.contains(expected.unwrap())), "{error:?}");
    }
}

/// The client certificate's common name is the user, except through the gateway.
#[apply(bounded_test)]
async fn certificate_authenticates_its_user() {
    let (directory, ours) = authority();
    let files = ours.issue("server", 1, YEAR_FAR);
    let (server, address) = start_alone(&directory, files.clone()).await;
    let root = ours.issue("root", 2, YEAR_FAR);
    let connector = Connector::new(&root, &[]).unwrap();
    let call = async |path: &str, body: &str| {
        let stream = TcpStream::connect(address).await.unwrap();
        let stream = connector.connect(&address.to_string(), stream).await.unwrap();
        let request = Request::new(address, &format!("POST /v3/{path}"), body);
        request.send_over(stream).await.unwrap().to_string()
    };
    for user in ["root", "guest"] {
        let body = format!(r#"{{"name":"{user}","options":{{"no_password":true}}}}"#);
        assert!(call("auth/user/add", &body).await.contains("200 OK"));
    }
    assert!(call("auth/user/grant", r#"{"user":"root","role":"root"}"#).await.contains("200 OK"));
    assert!(call("auth/enable", "{}").await.contains("200 OK"));
    assert!(call("auth/user/list", "{}").await.contains("user name is empty"));
    let error = refusal(&format!("https://{address}"), &root).await;
    assert!(error.contains("user name is empty"), "without client-cert-auth: {error}");
    server.stop().await;

    let config = single_config(directory.path());
    let config = ServerConfig { client_tls: files, client_cert_auth: true, ..config };
    let url = format!("https://{}", config.listen_client);
    let server = run(&config).await;
    put(&url, &root).await;
    // A user without roles, a name that is not a user, and no common name.
    for name in ["guest", "stranger", ""] {
        let tls = ours.issue(name, 3, YEAR_FAR);
        let error = refusal(&url, &tls).await;
        assert!(error.contains("permission denied"), "{name}: {error}");
        // The health check of etcdctl needs these calls.
        let client = Client::builder().endpoints([&url]).tls(tls).build().unwrap();
        client.alarm(AlarmRequest::default()).await.unwrap();
        client.member_list().await.unwrap();
    }
    server.stop().await;
}

/// New certificates and a new CA take effect without a restart. Invalid files are ignored.
#[apply(simulated_test)]
async fn certificates_are_renewed_while_the_server_runs() {
    let directory = tempfile::tempdir().unwrap();
    let old = Authority::new(directory.path(), "old");
    let new = Authority::new(directory.path(), "new");
    let files = old.issue("server", 1, YEAR_FAR);
    let (server, address) = start_alone(&directory, files.clone()).await;
    let url = format!("https://{address}");
    let earlier = old.issue("me", 2, YEAR_FAR);
    let later = new.issue("me", 2, YEAR_FAR);
    put(&url, &earlier).await;

    fs::write(files.key_file.as_ref().unwrap(), "no key").unwrap();
    // The first handshake after `LOOK_INTERVAL` makes the server reload its files. The reload
    // fails, which must not affect clients.
    for _ in 0..3 {
        tokio::time::sleep(LOOK_INTERVAL).await;
        put(&url, &earlier).await;
    }
    let renewed = new.issue("server", 1, YEAR_FAR);
    let copy = |from: &Option<PathBuf>, to: &Option<PathBuf>| {
        fs::copy(from.as_ref().unwrap(), to.as_ref().unwrap()).unwrap();
    };
    copy(&renewed.cert_file, &files.cert_file);
    copy(&renewed.key_file, &files.key_file);
    copy(&renewed.trusted_ca_file, &files.trusted_ca_file);
    put(&url, &later).await;
    // The old CA's file now contains the new CA, so the old client trusts the server. The server
    // rejects that client's certificate.
    let error = refusal(&url, &earlier).await;
    assert!(error.contains("UnknownCA"), "{error}");
    server.stop().await;
}

#[apply(bounded_test)]
async fn a_certificate_is_revoked_while_the_server_runs() {
    let (directory, ours) = authority();
    let files = TlsSettings { crl_file: ours.revoke(7), ..ours.issue("server", 1, YEAR_FAR) };
    let (server, address) = start_alone(&directory, files).await;
    let url = format!("https://{address}");
    let client = ours.issue("me", 2, YEAR_FAR);
    put(&url, &client).await;
    ours.revoke(2);
    // Until the server has reloaded the revocation list, a put succeeds, or times out on a busy
    // machine.
    let is_revoked = |error: Error| error.to_string().contains("CertificateRevoked");
    until(async || try_to_put(&url, &client, REFUSAL_TIME).await.is_err_and(is_revoked)).await;
    server.stop().await;
}

#[apply(simulated_test)]
async fn stalled_handshake_times_out() {
    let directory = tempfile::tempdir().unwrap();
    let files = Authority::new(directory.path(), "ours").issue("server", 1, YEAR_FAR);
    let (server, address) = start_alone(&directory, files).await;
    let mut stream = TcpStream::connect(address).await.unwrap();
    // The header of a handshake record whose 100 bytes never arrive.
    stream.write_all(&[22, 3, 1, 0, 100]).await.unwrap();
    let ended = tokio::time::timeout(3 * HANDSHAKE_MAX, stream.read_to_end(&mut Vec::new())).await;
    assert!(ended.is_ok(), "the connection is still open");
    server.stop().await;
}

/// Configures `size` servers. `tls` maps a server's name to its client and peer settings.
fn cluster(
    directory: &TempDir,
    size: u64,
    tls: impl Fn(&str) -> (TlsSettings, TlsSettings),
) -> Vec<ServerConfig> {
    let mut configs = cluster_configs(directory.path(), size);
    for config in &mut configs {
        (config.client_tls, config.peer_tls) = tls(&format!("m{}", config.member));
    }
    configs
}

/// With self-signed certificates, all traffic is encrypted but not authenticated.
#[apply(bounded_test)]
async fn servers_generate_self_signed_certificates() {
    let directory = tempfile::tempdir().unwrap();
    let generated = TlsSettings { self_signed: true, ..TlsSettings::default() };
    let plain = free_address();
    let metrics = free_address();
    let mut configs = cluster(&directory, 2, |_| (generated.clone(), generated.clone()));
    configs[0].listen_client_plain = vec![plain];
    configs[0].listen_metrics = Some(metrics);
    configs[0].listen_metrics_tls = true;
    let servers = run_all(&configs).await;
    let url = format!("https://{}", servers[0].local_addr());
    let trusting = TlsSettings { skip_verify: true, ..TlsSettings::default() };
    put(&url, &trusting).await;
    // Extra client addresses may be plaintext, and the metrics address may use TLS.
    put(&format!("http://{plain}"), &TlsSettings::default()).await;
    let stream = TcpStream::connect(metrics).await.unwrap();
    let connector = Connector::new(&trusting, &[]).unwrap();
    let stream = connector.connect(&metrics.to_string(), stream).await.unwrap();
    let response = Request::new(metrics, "GET /livez", "").send_over(stream).await.unwrap();
    assert_eq!(response.status, 200, "{response}");
    let verifying = Authority::new(directory.path(), "other").issue("me", 1, YEAR_FAR);
    let error = refusal(&url, &verifying).await;
    assert!(error.contains("unknown authority"), "{error}");
    stop_all(servers).await;
}

/// A server rejects revoked and unlisted peers in both directions, and elects a leader with others.
#[apply(bounded_test)]
async fn peers_are_verified_in_both_directions() {
    let (directory, ours) = authority();
    let configs = cluster(&directory, 3, |name| {
        let tls = ours.issue(name, 1, YEAR_FAR);
        let allowed_cn = vec!["m1".to_owned(), "m2".to_owned(), "revoked".to_owned()];
        (tls.clone(), TlsSettings { allowed_cn, crl_file: ours.revoke(7), ..tls })
    });
    let third = TcpListener::bind(configs[2].listen_peer).await.unwrap();
    let one = crate::run_majority(&configs[..1]).await.remove(0);
    let client = ours.issue("client", 9, YEAR_FAR);
    let url = format!("https://{}", one.local_addr());
    let address = configs[0].listen_peer.to_string();
    for (name, serial, alert) in [("m3", 1, "AccessDenied"), ("revoked", 7, "CertificateRevoked")] {
        let tls = ours.issue(name, serial, YEAR_FAR);
        let incoming = ask_members(&address, &tls).await.unwrap_err();
        assert!(incoming.contains(alert), "{name} connects: {incoming}");
        // The backlog can hold connections whose handshake has already timed out.
        until(async || {
            let (stream, _) = third.accept().await.unwrap();
            let outgoing = Acceptor::new(&tls, &[]).unwrap().accept(stream).await.unwrap_err();
            outgoing.to_string().contains(alert)
        })
        .await;
    }
    drop(third);
    ask_members(&address, &configs[1].peer_tls).await.unwrap();

    let other = crate::run_majority(&configs[1..2]).await.remove(0);
    put(&url, &client).await;
    assert!(one.is_leader() || other.is_leader());
    let list = Client::builder().endpoints([url]).tls(client).build().unwrap().member_list().await;
    let urls = list.unwrap().members.into_iter().flat_map(|member| member.peer_ur_ls);
    assert!(urls.into_iter().all(|url| url.starts_with("https://127.0.0.1:")));
    // A plain-text probe cannot identify the peer, but detects that it is running.
    let cluster = configs[0].cluster;
    assert!(probe_peer(&address, cluster, MemberId(2), MemberId(1), TEST_TIME_MAX).await);
    stop_all([one, other]).await;
}

/// All connections come from 127.0.0.1. The member at 127.0.0.2 is not running.
#[apply(bounded_test)]
async fn peer_certificate_must_name_its_source_or_a_member() {
    let (directory, ours) = authority();
    let issue = |hosts: &[&str], name: &str| ours.issue_for(hosts, name, 1, YEAR_FAR);
    let own = issue(&[], "own");
    let mut config = cluster(&directory, 2, |_| (TlsSettings::default(), own.clone())).remove(0);
    config.members[1].peer = format!("127.0.0.2:{}", free_address().port());
    let address = config.listen_peer.to_string();
    let ask = async |tls: &TlsSettings| {
        ask_members(&address, &TlsSettings { skip_verify: true, ..tls.clone() }).await
    };
    let clients = [issue(&[], "web"), issue(&["192.0.2.9"], "far"), issue(&["*.invalid"], "wild")];

    let server = run(&config).await;
    ask(&own).await.unwrap();
    for host in ["127.0.0.1", "localhost", "127.0.0.2"] {
        ask(&issue(&["192.0.2.9", host], "server")).await.unwrap();
    }
    for client in &clients {
        let error = ask(client).await.unwrap_err();
        assert!(error.contains("names neither its source address 127.0.0.1"), "{error}");
    }
    server.stop().await;

    let allowed_cn = ["web", "far", "wild"].map(str::to_owned).to_vec();
    for peer_tls in [
        TlsSettings { allowed_cn, ..own.clone() },
        TlsSettings { skip_client_san_verification: true, ..own.clone() },
    ] {
        let server = run(&ServerConfig { peer_tls, ..config.clone() }).await;
        for client in &clients {
            ask(client).await.unwrap();
        }
        server.stop().await;
    }
}

/// As behind NAT, no certificate names the source address, which is 127.0.0.1. The fifth member
/// joins and becomes the leader while the fourth is stopped.
#[cfg(target_os = "linux")]
#[apply(bounded_test)]
async fn members_behind_nat_found_join_and_catch_up() {
    let (directory, ours) = authority();
    let mut configs = cluster_configs(directory.path(), 5);
    let mut members = configs[0].members.clone();
    for (number, (config, member)) in (2..).zip(configs.iter_mut().zip(&mut members)) {
        let host = format!("127.0.0.{number}");
        config.peer_tls = ours.issue_for(&[&host], &member.name, 1, YEAR_FAR);
        config.listen_peer.set_ip(host.parse().unwrap());
        member.peer = config.listen_peer.to_string();
    }
    let joiner = configs.pop().unwrap();
    configs.iter_mut().for_each(|config| config.members = members[..4].to_vec());
    let mut servers = run_all(&configs).await;
    let fourth = format!("http://{}", configs[3].listen_client);
    put(&fourth, &TlsSettings::default()).await;
    servers.pop().unwrap().stop().await;

    let mut cluster = ClusterClient::new(connect(&servers[0]));
    let peer_ur_ls = vec![format!("https://{}", joiner.listen_peer)];
    let add = MemberAddRequest { peer_ur_ls, is_learner: true };
    let added = soon(async || cluster.member_add(add.clone()).await.ok()).await.into_inner();
    let id = added.member.unwrap().id;
    let join = Some(JoinInfo::from_list(&added.members).unwrap());
    let joiner = ServerConfig { member: MemberId(id), members: Vec::new(), join, ..joiner };
    servers.push(run(&ServerConfig { leader_priority: 9, ..joiner }).await);
    until(async || cluster.member_promote(MemberPromoteRequest { id }).await.is_ok()).await;
    until(async || servers[3].is_leader()).await;

    servers.push(run(&configs[3]).await);
    put(&fourth, &TlsSettings::default()).await;
    stop_all(servers).await;
}

/// A client without a TLS version in common with the server is rejected.
#[apply(bounded_test)]
async fn tls_versions_and_ciphers_are_configurable() {
    let (directory, ours) = authority();
    let server = ours.issue("server", 1, YEAR_FAR);
    let newest = TlsSettings { min_version: Some(TlsVersion::Tls13), ..server };
    let (server, address) = start_alone(&directory, newest).await;
    let url = format!("https://{address}");
    let new = ours.issue("client", 2, YEAR_FAR);
    put(&url, &new).await;
    let old = TlsSettings { max_version: Some(TlsVersion::Tls12), ..new.clone() };
    let error = refusal(&url, &old).await;
    assert!(error.contains("ProtocolVersion"), "{error}");
    let chosen = vec!["TLS_CHACHA20_POLY1305_SHA256".to_owned()];
    put(&url, &TlsSettings { cipher_suites: chosen, ..new }).await;
    server.stop().await;
}
