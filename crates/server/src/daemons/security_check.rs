//! Finds security settings that have no effect or disable a check, and problems with this server's
//! certificates.
//!
//! `--check-config` fails for a certificate problem. A starting server only logs it, as it may still
//! be reachable under another name, and the files can be replaced without a restart.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use kvraft_base::Address;
use kvraft_net::tls::{
    EXPIRY_NOTICE, Purpose, Reason, TlsError, TlsSettings, TlsVersion, own_certificate_problems,
    revocation_warnings,
};

use crate::{
    config::{ANY_ORIGIN, AuthToken, ServerConfig},
    runtime::start_error::StartError,
};

const AUTH_TOKEN_TTL_DEFAULT: Duration = Duration::from_secs(300);

/// Logs all warnings, and returns the first problem with this server's certificates.
pub(crate) fn check(config: &ServerConfig) -> Result<(), StartError> {
    let revocation_findings = [&config.client_tls, &config.peer_tls].map(revocation_warnings);
    for warning in setting_warnings(config).iter().chain(revocation_findings.iter().flatten()) {
        tracing::warn!("{warning}");
    }
    for (role, tls) in [("clients", &config.client_tls), ("peers", &config.peer_tls)] {
        tls.check_expiry(Duration::ZERO).map_err(|error| StartError::Tls { role, error })?;
    }
    let mut errors = certificate_errors(config).into_iter();
    let first = errors.next();
    errors.for_each(|error| tracing::error!("{error}"));
    first.map_or(Ok(()), Err)
}

/// Logs all findings, then warns daily about expiring certificates and stale revocation lists.
/// Neither affects open connections, so the problem would go unnoticed until a restart.
pub(crate) async fn monitor(config: ServerConfig) {
    let errors = certificate_errors(&config).into_iter().map(|error| error.to_string());
    for finding in setting_warnings(&config).into_iter().chain(errors) {
        tracing::warn!("{finding}");
    }
    loop {
        // Both ports often use the same files.
        let mut warnings = BTreeSet::new();
        for tls in [&config.client_tls, &config.peer_tls] {
            if let Err(error) = tls.check_expiry(EXPIRY_NOTICE) {
                warnings.insert(format!("{error}. Replace the file; no restart is needed"));
            }
            warnings.extend(revocation_warnings(tls));
        }
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        tokio::time::sleep(Duration::from_hours(24)).await;
    }
}

/// A peer certificate that is valid for this server's advertised hosts passes the other members'
/// checks in both directions, whatever its source address is.
fn certificate_errors(config: &ServerConfig) -> Vec<StartError> {
    let own = config.own_info();
    let server = &[Purpose::Server][..];
    let both = &[Purpose::Server, Purpose::Client][..];
    // Two findings are harmless: clients may verify this server with another CA than
    // `trusted-ca-file`, and a server's common name need not be in its own allow-list.
    let mut errors = Vec::new();
    for (role, tls, purposes, addresses, harmless) in [
        ("clients", &config.client_tls, server, &own.client_addresses, Reason::UnknownCa),
        ("peers", &config.peer_tls, both, &own.peer_addresses, Reason::CommonName),
    ] {
        let Some(path) = &tls.cert_file else { continue };
        let addresses: Vec<_> = addresses.iter().filter_map(|it| tls_address(it)).collect();
        let problems =
            own_certificate_problems(tls, purposes, &addresses).unwrap_or_else(|error| {
                errors.push(StartError::Tls { role, error });
                Vec::new()
            });
        for problem in problems {
            if problem.reason == harmless {
                let path = path.display();
                tracing::info!(
                    "{path}: {role} with this server's settings would reject this \
                     certificate: {problem}"
                );
            } else {
                let error = TlsError::Content { path: path.clone(), why: problem.to_string() };
                errors.push(StartError::Tls { role, error });
            }
        }
    }
    errors
}

/// The `host:port` of an advertised address, if a certificate must be valid for it.
fn tls_address(advertised: &str) -> Option<&str> {
    let Address { scheme, target } = Address::new(advertised);
    let is_wildcard = target.parse().is_ok_and(|it: SocketAddr| it.ip().is_unspecified());
    (matches!(scheme, None | Some("https")) && !is_wildcard).then_some(target)
}

fn setting_warnings(config: &ServerConfig) -> Vec<String> {
    let client = &config.client_tls;
    let peer = &config.peer_tls;
    let mut warnings = Vec::new();
    if client.trusted_ca_file.is_some() {
        let tcp = config.listen_client_plain.iter().map(ToString::to_string);
        let unix = config.listen_client_unix.iter().filter(|url| !url.has_tls());
        warnings.extend(tcp.chain(unix.map(ToString::to_string)).map(|address| {
            format!(
                "trusted-ca-file and client-cert-auth have no effect on plain-text connections to \
                 {address}: clients need no certificate there. Remove that address, or enable \
                 authentication"
            )
        }));
    }
    let TlsSettings { cipher_suites, min_version, max_version, .. } = client;
    let has_tls = client.is_server_secure() || peer.is_server_secure();
    let is_tls12_suite = |name: &String| name.contains("_WITH_");
    let restricts_tls = !cipher_suites.is_empty() || min_version.is_some() || max_version.is_some();
    let has_only_tls12_suites =
        !cipher_suites.is_empty() && cipher_suites.iter().all(is_tls12_suite);
    let conditional = [
        (
            config.client_cert_auth && client.trusted_ca_file.is_none(),
            "client-cert-auth has no effect without trusted-ca-file",
        ),
        (
            !has_tls && restricts_tls,
            "cipher-suites, tls-min-version and tls-max-version have no effect: all connections \
             use plain text. Set cert-file and peer-cert-file",
        ),
        (
            *min_version == Some(TlsVersion::Tls13) && has_only_tls12_suites,
            "cipher-suites has no effect: it lists only TLS 1.2 suites, and tls-min-version is \
             TLS1.3",
        ),
        (
            matches!(config.auth_token, AuthToken::Jwt(_))
                && config.auth_token_ttl != AUTH_TOKEN_TTL_DEFAULT,
            "auth-token-ttl has no effect on JSON Web Tokens: set ttl= in auth-token",
        ),
        (
            config.cors.iter().any(|origin| origin == ANY_ORIGIN),
            "cors lists *, so any web page can send requests through a browser that reaches this \
             server. Remove it, or list the origins that need access",
        ),
        (
            peer.skip_client_san_verification
                && peer.cert_file.is_some()
                && peer.allowed_cn.is_empty(),
            "peer-skip-client-san-verification lets any certificate of peer-trusted-ca-file act as \
             a server. If that CA also signs clients' certificates, set peer-cert-allowed-cn",
        ),
    ];
    for (applies, warning) in conditional {
        if applies {
            warnings.push(warning.to_owned());
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ConfigFile;

    const REQUIRED: &str = "member = 1\ndata-dir = 'd'\nlisten-client = '127.0.0.1:2'\n\
                            listen-peer = '127.0.0.1:3'\n";

    #[test]
    fn ineffective_and_unsafe_settings_cause_a_warning() {
        let tls = "cert-file = 'c'\nkey-file = 'k'\n";
        let old_suite = "cipher-suites = ['TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256']\n";
        let plain = "listen-client-plain = ['127.0.0.1:1']\n";
        let unix = "listen-client-unix = ['unix://plain.sock', 'unixs://tls.sock']\n";
        let jwt = "auth-token = 'jwt,sign-method=HS256,priv-key=k'\n";
        let peer = "peer-cert-file = 'c'\npeer-key-file = 'k'\npeer-trusted-ca-file = 'ca'\n";
        let skip = "peer-skip-client-san-verification = true\n";
        for (settings, expected) in [
            (String::new(), None),
            (format!("{tls}{old_suite}{plain}{jwt}"), None),
            (format!("{tls}{plain}trusted-ca-file = 'ca'"), Some("connections to 127.0.0.1:1")),
            (format!("{tls}{unix}trusted-ca-file = 'ca'"), Some("plain.sock")),
            ("cors = ['http://a']".to_owned(), None),
            ("cors = ['*']".to_owned(), Some("any web page")),
            (format!("{peer}{skip}"), Some("act as a server")),
            (format!("{peer}{skip}peer-cert-allowed-cn = ['a']"), None),
            (old_suite.to_owned(), Some("all connections use plain text")),
            ("tls-min-version = 'TLS1.3'".to_owned(), Some("all connections use plain text")),
            (format!("{tls}{old_suite}tls-min-version = 'TLS1.3'"), Some("only TLS 1.2 suites")),
            (format!("{jwt}auth-token-ttl = '10s'"), Some("set ttl= in auth-token")),
        ] {
            let file = ConfigFile::parse(&format!("{REQUIRED}{settings}")).unwrap();
            let warnings = setting_warnings(&file.resolve().unwrap());
            assert_eq!(warnings.len(), usize::from(expected.is_some()), "{settings}");
            assert!(warnings.concat().contains(expected.unwrap_or_default()), "{warnings:?}");
        }
    }
}
