//! Warns about expiring certificates and stale revocation lists. Open connections are not affected
//! by either, so the problem would otherwise go unnoticed until a restart.

use std::{collections::BTreeSet, time::Duration};

use kvraft_tls::revocation_warnings;

use crate::{config::ServerConfig, daemons::security_check};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// The earliest warning before a certificate expires.
const NOTICE: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// Checks at start, and then daily until cancelled.
pub(crate) async fn warn_of_expiry(config: ServerConfig) {
    security_check::log_findings(&config);
    loop {
        // Both ports often use the same files.
        let mut warnings = BTreeSet::new();
        for tls in [&config.client_tls, &config.peer_tls] {
            if let Err(error) = tls.check_expiry(NOTICE) {
                warnings.insert(format!("{error}. Replace the file; no restart is needed"));
            }
            warnings.extend(revocation_warnings(tls));
        }
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        tokio::time::sleep(DAY).await;
    }
}
