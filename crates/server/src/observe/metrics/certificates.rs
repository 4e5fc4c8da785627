//! The expiry of this server's certificates. Each scrape reads the files, which may be replaced.

use kvraft_net::tls::{Expiry, TlsSettings};
use prometheus_client::metrics::gauge::ConstGauge;

use super::Registry;

pub(super) fn collect(r: &mut Registry, client: &TlsSettings, peer: &TlsSettings) {
    let chain = |tls: &TlsSettings| Expiry::of_chain(tls.cert_file.as_ref()?);
    let authorities = |tls: &TlsSettings| Expiry::of_authorities(tls.trusted_ca_file.as_ref()?);
    let files = [
        ("cert-file", chain(client)),
        ("trusted-ca-file", authorities(client)),
        ("peer-cert-file", chain(peer)),
        ("peer-trusted-ca-file", authorities(peer)),
    ];
    let series = |value: fn(Expiry) -> i64| {
        files.into_iter().filter_map(move |(setting, expiry)| {
            Some((vec![("setting", setting.to_owned())], ConstGauge::new(value(expiry?))))
        })
    };
    let help = "The end of a certificate's validity, since the Unix epoch";
    r.family("kvraft_certificate_expiry_timestamp_seconds", help, series(|it| it.timestamp));
    let help = "1 if a certificate has at most 30 days and a tenth of its lifetime left";
    r.family("kvraft_certificate_expiring", help, series(|it| it.is_near.into()));
}
