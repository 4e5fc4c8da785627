//! The rule about expiring certificates.

use kvraft_base::Escaped;
use time::OffsetDateTime;

use crate::health::{Finding, Kind, Observation};

/// Reports the member's first expiry, with all files that expire at that time.
pub(super) fn finding(member: &Observation) -> Option<Finding> {
    let metrics = member.metrics.as_ref()?;
    let reported = metrics.series("kvraft_certificate_expiring").filter(|it| it.value > 0.0);
    let reported = reported.filter_map(|series| {
        let setting = series.label("setting")?;
        let end =
            metrics.find("kvraft_certificate_expiry_timestamp_seconds", "setting", setting)?;
        let since_epoch = time::Duration::checked_seconds_f64(end)?;
        Some((OffsetDateTime::UNIX_EPOCH.checked_add(since_epoch)?, setting))
    });
    // The handshake covers etcd, and a server that could not load its new file.
    let presented = metrics.presented_expiry.filter(|expiry| expiry.is_near);
    let presented = presented.and_then(|it| OffsetDateTime::from_unix_timestamp(it.timestamp).ok());
    let mut expiring: Vec<_> = reported.chain(presented.map(|end| (end, "cert-file"))).collect();
    expiring.sort_unstable();
    expiring.dedup();
    let (end, _) = *expiring.first()?;
    let settings: Vec<_> = expiring.iter().filter(|it| it.0 == end).map(|it| it.1).collect();
    let has_expired = end <= OffsetDateTime::now_utc();
    let cause = format!(
        "{}'s certificate in {} {} on {}.",
        member.name(),
        Escaped(settings.join(" and ").as_bytes()),
        if has_expired { "expired" } else { "expires" },
        end.date(),
    );
    let advice =
        "Replace the file on its machine, which needs no restart. Check the new one first.";
    let command = "openssl x509 -noout -enddate -in FILE";
    Some(
        Finding::new(Kind::Certificate, &[member], cause, advice, command).critical_if(has_expired),
    )
}
