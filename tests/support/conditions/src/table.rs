//! The conditions, and the rows that combine them.

use std::{fmt, time::Duration};

use self::{
    Condition::{
        Alone, Cpu, Files, Full, Link, Lookups, Pauses, PeerTls, RoundTrip, Syncs, Values,
        ViaLeader,
    },
    Filler::{Drawn, Keys, OtherFiles, Quota, SmallFollower},
    NameFault::{Failing, Silent, Slow},
    Scope::{All, Follower, Leader},
};

const KB: usize = 1000;
const MB: usize = 1000 * KB;

pub(crate) const ROWS: &[Row] = &[
    Row(&[]),
    Row(&[RoundTrip(1)]),
    Row(&[RoundTrip(1), PeerTls]),
    Row(&[RoundTrip(50)]),
    Row(&[RoundTrip(50), PeerTls]),
    Row(&[RoundTrip(400)]),
    Row(&[RoundTrip(400), PeerTls]),
    Row(&[Link(100)]),
    Row(&[Link(4)]),
    Row(&[Syncs(All, 10)]),
    Row(&[Syncs(All, 200)]),
    Row(&[Syncs(All, 1000)]),
    Row(&[Syncs(Leader, 10)]),
    Row(&[Syncs(Leader, 1000)]),
    Row(&[Syncs(Follower, 1000)]),
    Row(&[Syncs(All, 1000), Values(100), Alone]),
    Row(&[Lookups(Slow(1000))]),
    Row(&[Lookups(Silent), Pauses]),
    Row(&[Lookups(Failing), Pauses]),
    Row(&[Cpu { run_ms: 5, period_ms: 100 }]),
    Row(&[Cpu { run_ms: 50, period_ms: 500 }]),
    Row(&[Files(256)]),
    Row(&[Files(160)]),
    Row(&[Full(OtherFiles(Leader))]),
    Row(&[Full(OtherFiles(All))]),
    Row(&[Full(Keys { disk_mib: 256, key_size_bytes: 4000 })]),
    Row(&[Full(Keys { disk_mib: 400, key_size_bytes: 1000 }), Alone]),
    Row(&[Full(Drawn(1)), Alone]),
    Row(&[Full(Drawn(2)), Alone]),
    Row(&[Full(Drawn(3)), Alone]),
    Row(&[Full(Drawn(4)), Alone]),
    Row(&[Full(Drawn(5)), Alone]),
    Row(&[Full(Drawn(6))]),
    Row(&[Full(SmallFollower)]),
    Row(&[Full(Quota)]),
    Row(&[Values(100)]),
    Row(&[Values(MB)]),
    // Pairs.
    Row(&[Link(4), Values(MB), ViaLeader]),
    Row(&[Link(20), Values(MB)]),
    Row(&[RoundTrip(150), Values(MB)]),
    Row(&[RoundTrip(150), Link(4)]),
    Row(&[RoundTrip(150), Syncs(All, 200)]),
    Row(&[RoundTrip(150), PeerTls, Lookups(Slow(1000))]),
    Row(&[Syncs(All, 200), Values(MB)]),
    Row(&[Cpu { run_ms: 20, period_ms: 100 }, Values(MB)]),
    Row(&[Cpu { run_ms: 5, period_ms: 100 }, Files(160)]),
    Row(&[Syncs(All, 10), Full(Quota)]),
];

/// One deviation from three healthy servers on loopback. `effects` imposes and verifies it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Condition {
    /// The round trip between members, in milliseconds.
    RoundTrip(u64),
    /// TLS between members.
    PeerTls,
    /// The rate of each link between members, in Mbit/s.
    Link(u64),
    /// The delay of each `fsync` and `fdatasync`, in milliseconds.
    Syncs(Scope, u64),
    /// A cluster of one member.
    Alone,
    /// Members address each other by host names.
    Lookups(NameFault),
    /// Each follower is stopped once during the load, so that its peers may have to reconnect.
    Pauses,
    /// Each member runs for only a part of each period, as under a CPU quota.
    Cpu { run_ms: u64, period_ms: u64 },
    /// The limit on open files. As many idle clients connect to each member.
    Files(u64),
    /// Space runs out halfway through the load, and is then freed.
    Full(Filler),
    /// The size of values, in bytes.
    Values(usize),
    /// Puts go to the leader, so that they cross each link only once.
    ViaLeader,
}

/// The members that a condition affects, by their role at the start of the load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    Leader,
    Follower,
    All,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NameFault {
    /// Both name servers respond after this many milliseconds.
    Slow(u64),
    /// The first name server stops responding once the cluster has formed.
    Silent,
    /// Both name servers respond with `SERVFAIL` during the load.
    Failing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Filler {
    /// Another program's file fills the disk.
    OtherFiles(Scope),
    /// Keys fill all disks. Long keys fill the index too, and make deletions as large as puts.
    Keys { disk_mib: u64, key_size_bytes: usize },
    /// Like `Keys`, but this seed draws the sizes of disks, keys and values, and the part to delete.
    Drawn(u64),
    /// Values fill one follower's smaller disk, and the others continue without it.
    SmallFollower,
    /// Keys fill `--quota-backend-bytes`.
    Quota,
}

impl Scope {
    /// Whether the member at `index` is affected. The first member is made the leader.
    pub(crate) fn includes(self, index: usize) -> bool {
        matches!((self, index), (Leader, 0) | (Follower, 1) | (All, _))
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |scope: Scope| format!("{scope:?}").to_lowercase();
        match *self {
            RoundTrip(ms) => write!(f, "rtt-{ms}ms"),
            PeerTls => write!(f, "tls"),
            Link(mbit) => write!(f, "link-{mbit}mbit"),
            Syncs(scope, ms) => write!(f, "sync-{ms}ms-{}", name(scope)),
            Alone => write!(f, "alone"),
            Lookups(Slow(ms)) => write!(f, "dns-{ms}ms"),
            Lookups(Silent) => write!(f, "dns-silent"),
            Lookups(Failing) => write!(f, "dns-failing"),
            ViaLeader => write!(f, "via-leader"),
            Pauses => write!(f, "pauses"),
            Cpu { run_ms, period_ms } => write!(f, "cpu-{run_ms}of{period_ms}ms"),
            Files(count) => write!(f, "files-{count}"),
            Full(OtherFiles(scope)) => write!(f, "full-disk-{}", name(scope)),
            Full(Keys { disk_mib, .. }) => write!(f, "full-of-keys-{disk_mib}mib"),
            Full(Drawn(seed)) => write!(f, "full-drawn-{seed}"),
            Full(SmallFollower) => write!(f, "full-follower"),
            Full(Quota) => write!(f, "full-quota"),
            Values(size @ MB..) => write!(f, "values-{}mb", size / MB),
            Values(size) => write!(f, "values-{size}b"),
        }
    }
}

/// The conditions of one comparison.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Row(pub(crate) &'static [Condition]);

/// The size and pace of a row's load.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load {
    pub(crate) value_size_bytes: usize,
    /// The time between puts, and between gets.
    pub(crate) interval: Duration,
    pub(crate) duration: Duration,
    /// Whether puts start at the first member instead of rotating.
    pub(crate) is_via_leader: bool,
}

impl Row {
    pub(crate) fn name(self) -> String {
        let names: Vec<_> = self.0.iter().map(Condition::to_string).collect();
        if names.is_empty() { "healthy".to_owned() } else { names.join("+") }
    }

    pub(crate) fn member_count(self) -> u16 {
        if self.0.iter().any(|it| matches!(it, Alone)) { 1 } else { 3 }
    }

    pub(crate) fn filler(self) -> Option<Filler> {
        self.0.iter().find_map(|it| if let Full(filler) = it { Some(*filler) } else { None })
    }

    /// Whether the first member must be the leader when the load starts.
    pub(crate) fn depends_on_roles(self) -> bool {
        self.0.iter().any(|condition| match condition {
            Syncs(scope, _) | Full(OtherFiles(scope)) => *scope != All,
            other => matches!(other, ViaLeader | Full(SmallFollower)),
        })
    }

    /// Returns a load that needs at most half of a link, so that failures are not due to overload.
    pub(crate) fn load(self) -> Load {
        let mut value_size_bytes = 10 * KB;
        let mut rate_bytes = 2_000_000;
        let mut duration_ms = 8000;
        let mut interval_ms = 50;
        let mut is_via_leader = false;
        for condition in self.0 {
            match *condition {
                Values(size) => value_size_bytes = size,
                Link(mbit) => rate_bytes = rate_bytes.min(bytes_per_second(mbit) / 2),
                // A backlog needs many syncs to build up.
                Syncs(_, ms) => {
                    duration_ms = duration_ms.max(25 * ms);
                    interval_ms = interval_ms.max(ms / 5);
                }
                ViaLeader => is_via_leader = true,
                Pauses => duration_ms = duration_ms.max(20_000),
                _ => {}
            }
        }
        let interval_ms = interval_ms.max(value_size_bytes as u64 * 1000 / rate_bytes);
        let interval = Duration::from_millis(interval_ms);
        let duration = Duration::from_millis(duration_ms).max(6 * interval);
        Load { value_size_bytes, interval, duration, is_via_leader }
    }

    /// A lower bound on the latency of a successful put, which proves that delays and rates apply.
    pub(crate) fn put_latency_min(self) -> Duration {
        let size = self.load().value_size_bytes as u64;
        let delay_us = |condition: &Condition| match *condition {
            RoundTrip(ms) | Syncs(All, ms) => ms * 1000,
            Link(mbit) => size * 1_000_000 / bytes_per_second(mbit),
            _ => 0,
        };
        // A follower syncs an entry after receiving it and before acknowledging it, so delays add.
        Duration::from_micros(self.0.iter().map(delay_us).sum())
    }
}

pub(crate) fn bytes_per_second(mbit: u64) -> u64 {
    mbit * 125_000
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn row_names_are_unique() {
        let names: BTreeSet<_> = ROWS.iter().map(|row| row.name()).collect();
        assert_eq!(names.len(), ROWS.len());
    }

    #[test]
    fn load_uses_half_of_a_thin_link() {
        let row = Row(&[RoundTrip(100), Link(4), Values(MB)]);
        assert_eq!(row.load().interval, Duration::from_secs(4));
        assert_eq!(row.put_latency_min(), Duration::from_millis(2100));
    }
}
