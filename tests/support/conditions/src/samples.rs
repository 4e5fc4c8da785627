//! Compares the times of kvraft and etcd over several rounds.
//!
//! Each system's *range* spans its samples, without the [`trim_count`] lowest and highest.
//! kvraft is behind if its whole range lies above etcd's, by more than the resolution of the
//! measurement. This rank test assumes no distribution: from 5 rounds on, equal systems fail it
//! with a probability below 0.6 %.

use std::time::Duration;

/// The number of outliers that a range omits at each end.
fn trim_count(sample_count: usize) -> usize {
    sample_count.saturating_sub(5) / 3
}

/// One time from each round, in ascending order. There is at least one.
pub(crate) struct Samples(Vec<Duration>);

impl Samples {
    pub(crate) fn new(times: impl IntoIterator<Item = Duration>) -> Self {
        let mut times: Vec<_> = times.into_iter().collect();
        assert!(!times.is_empty(), "a row has at least one round");
        times.sort();
        Self(times)
    }

    pub(crate) fn median(&self) -> Duration {
        (self.0[(self.0.len() - 1) / 2] + self.0[self.0.len() / 2]) / 2
    }

    fn low(&self) -> Duration {
        self.0[trim_count(self.0.len())]
    }

    fn high(&self) -> Duration {
        self.0[self.0.len() - 1 - trim_count(self.0.len())]
    }

    /// Formats the median and the range, in seconds.
    fn summary(&self) -> String {
        let [median, low, high] =
            [self.median(), self.low(), self.high()].map(|time| time.as_secs_f64());
        format!("{median:.2} ({low:.2}–{high:.2})")
    }
}

pub(crate) struct Comparison {
    pub(crate) kvraft: Samples,
    pub(crate) etcd: Samples,
    /// The most by which the measurement itself delays a sample.
    pub(crate) resolution: Duration,
}

impl Comparison {
    /// The largest lead of etcd's median that the spread of the samples can explain.
    pub(crate) fn noise(&self) -> Duration {
        let kvraft_spread = self.kvraft.median() - self.kvraft.low();
        let etcd_spread = self.etcd.high() - self.etcd.median();
        kvraft_spread + etcd_spread + self.resolution
    }

    pub(crate) fn is_behind(&self) -> bool {
        self.kvraft.median() > self.etcd.median() + self.noise()
    }

    /// Formats the medians in seconds as `kvraft / etcd`, in bold if kvraft is behind.
    pub(crate) fn cell(&self, digit_count: usize) -> String {
        self.mark(self.medians(digit_count).join(" / "))
    }

    /// Formats the medians of kvraft and etcd in seconds.
    pub(crate) fn medians(&self, digit_count: usize) -> [String; 2] {
        let seconds = [&self.kvraft, &self.etcd].map(|it| it.median().as_secs_f64());
        seconds.map(|median| format!("{median:.digit_count$}"))
    }

    /// Like [`Self::cell`], with the ranges.
    pub(crate) fn detailed_cell(&self) -> String {
        self.mark(format!("{} / {}", self.kvraft.summary(), self.etcd.summary()))
    }

    fn mark(&self, text: String) -> String {
        if self.is_behind() { format!("**{text}**") } else { text }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compare(kvraft_ms: &[u64], etcd_ms: &[u64], resolution_ms: u64) -> Comparison {
        let samples = |ms: &[u64]| Samples::new(ms.iter().copied().map(Duration::from_millis));
        let resolution = Duration::from_millis(resolution_ms);
        Comparison { kvraft: samples(kvraft_ms), etcd: samples(etcd_ms), resolution }
    }

    #[test]
    fn kvraft_is_behind_only_beyond_both_spreads_and_the_resolution() {
        let etcd = [300, 350, 400, 450, 600];
        let late = compare(&[701, 1400, 1500, 1600, 1900], &etcd, 100);
        assert_eq!(late.noise(), Duration::from_millis(799 + 200 + 100));
        assert_eq!(late.cell(1), "**1.5 / 0.4**");
        assert_eq!(compare(&[700, 1400, 1500, 1600, 1900], &etcd, 100).cell(1), "1.5 / 0.4");
        assert!(!compare(&etcd, &[1500; 5], 100).is_behind());
    }

    #[test]
    fn two_outliers_in_eleven_rounds_do_not_hide_a_delay() {
        let mut kvraft = [1500; 11];
        let mut etcd = [400; 11];
        kvraft[..2].fill(0);
        etcd[..2].fill(9000);
        assert!(compare(&kvraft, &etcd, 100).is_behind());
        etcd[2] = 9000;
        assert!(!compare(&kvraft, &etcd, 100).is_behind());
    }

    /// With equal systems, every division of the ranks between them is equally likely.
    #[test]
    fn equal_systems_fail_in_less_than_six_of_a_thousand_orders() {
        for count in 5..=11 {
            let orders = (0..1u32 << (2 * count)).filter(|order| order.count_ones() == count);
            let mut total = 0;
            let mut behind = 0;
            for order in orders {
                let (kvraft, etcd): (Vec<_>, Vec<_>) =
                    (0..2 * u64::from(count)).partition(|rank| order >> rank & 1 == 1);
                total += 1;
                behind += usize::from(compare(&kvraft, &etcd, 0).is_behind());
            }
            assert!(behind > 0 && 1000 * behind < 6 * total, "{count}: {behind} of {total}");
        }
    }
}
