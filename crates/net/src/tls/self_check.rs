//! Checks the local certificates and revocation lists, so that problems are reported before they
//! make a handshake fail.

use std::time::Duration;

use time::OffsetDateTime;

use crate::tls::{
    TlsError, TlsSettings, chain,
    files::read_certificates,
    host,
    profile::{self, Purpose},
    rejection::Rejection,
    revocation::RevocationLists,
    verifier::{check_common_name, check_host},
};

/// Lists the reasons why a peer with the same settings would reject this side's certificate when it
/// is presented for `purposes` at `addresses` (each a `host:port`).
///
/// # Errors
/// A file cannot be used.
pub fn own_certificate_problems(
    settings: &TlsSettings,
    purposes: &[Purpose],
    addresses: &[&str],
) -> Result<Vec<Rejection>, TlsError> {
    let Some(path) = &settings.cert_file else { return Ok(Vec::new()) };
    let presented = read_certificates(path)?;
    let leaf = &presented[0];
    let intermediates = &presented[1..];
    let cas = settings.trusted_ca_file.as_deref().map(read_certificates).transpose()?;
    let revocations = RevocationLists::read(settings)?;
    let check_chain = |purpose: &Purpose| match &cas {
        Some(cas) => {
            revocations.check(&presented, &chain::find(leaf, intermediates, cas, *purpose)?)
        }
        None => profile::check_leaf(leaf, leaf.is_signed_by(leaf), *purpose),
    };
    let results = std::iter::once(purposes.iter().try_for_each(check_chain))
        .chain(addresses.iter().map(|address| check_host(leaf, host(address))))
        .chain([check_common_name(leaf, &settings.allowed_cn)]);
    Ok(results.filter_map(Result::err).collect())
}

/// Returns warnings about revocation lists that are expired, unreadable or not signed by a
/// configured CA.
#[must_use]
pub fn revocation_warnings(settings: &TlsSettings) -> Vec<String> {
    let Some(path) = &settings.crl_file else { return Vec::new() };
    match RevocationLists::read(settings) {
        Ok(lists) => {
            lists.warnings().iter().map(|it| format!("{}: {it}", path.display())).collect()
        }
        Err(error) => vec![error.to_string()],
    }
}

/// Whether a certificate expires within `notice` and has at most a tenth of its lifetime left. The
/// second condition avoids warnings about short-lived certificates that are renewed automatically.
pub(crate) fn expires_soon(
    (begin, end): (OffsetDateTime, OffsetDateTime),
    now: OffsetDateTime,
    notice: Duration,
) -> bool {
    end <= now + notice.min((end - begin).unsigned_abs() / 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_lived_certificate_gets_short_notice() {
        let day = Duration::from_secs(24 * 60 * 60);
        let begin = OffsetDateTime::UNIX_EPOCH + day * 20_000;
        for (life, notice) in [(10_u32, 1), (365, 30)] {
            let is_due =
                |at: u32| expires_soon((begin, begin + day * life), begin + day * at, day * 30);
            assert!(!is_due(life - notice - 1));
            assert!(is_due(life - notice));
        }
    }
}
