//! Warns in the log before the quota refuses puts.

/// The quota usage at which the warning is raised.
const HIGH_PERCENT: u64 = 80;
/// The quota usage below which the warning is cleared. It is lower than `HIGH_PERCENT`, so that a
/// table size near the threshold does not flood the log.
const LOW_PERCENT: u64 = 70;

pub(super) struct QuotaWarning {
    /// The table's size limit in bytes, or 0 if there is no limit.
    quota: u64,
    is_raised: bool,
}

impl QuotaWarning {
    pub(super) fn new(quota: u64) -> Self {
        Self { quota, is_raised: false }
    }

    pub(super) fn is_raised(&self) -> bool {
        self.is_raised
    }

    /// Logs when the table comes near the quota, and when it has shrunk again.
    pub(super) fn observe(&mut self, in_use_bytes: u64) {
        let quota = self.quota;
        let Some(percent) = in_use_bytes.saturating_mul(100).checked_div(quota) else { return };
        if !self.is_raised && percent >= HIGH_PERCENT {
            self.is_raised = true;
            tracing::warn!(
                in_use_bytes,
                quota,
                "table uses {percent} % of its quota; puts are rejected above 100 %. Delete keys and \
                 compact, or raise limits.quota (etcd's --quota-backend-bytes)"
            );
        } else if self.is_raised && percent < LOW_PERCENT {
            self.is_raised = false;
            tracing::info!(in_use_bytes, quota, "table usage dropped to {percent} % of its quota");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_clears_only_below_the_low_threshold() {
        let mut limited = QuotaWarning::new(1000);
        let mut unlimited = QuotaWarning::new(0);
        for (in_use_bytes, expected) in
            [(799, false), (800, true), (u64::MAX, true), (700, true), (699, false), (799, false)]
        {
            limited.observe(in_use_bytes);
            unlimited.observe(in_use_bytes);
            assert_eq!((limited.is_raised, unlimited.is_raised), (expected, false));
        }
    }
}
