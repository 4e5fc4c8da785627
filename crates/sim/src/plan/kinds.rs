//! Named fault kinds, sets of them, and profiles.

use std::{fmt, str::FromStr, time::Duration};

use kvraft_base::Prng;

use crate::network::NetworkConfig;

/// Declares an enum whose variants have stable names.
macro_rules! named_enum {
    ($(#[$meta:meta])* pub enum $type:ident; $($(#[$doc:meta])* $item:ident: $name:literal,)*) => {
        $(#[$meta])*
        pub enum $type {
            $($(#[$doc])* $item,)*
        }

        impl $type {
            /// Every variant.
            pub const ALL: &[Self] = &[$(Self::$item,)*];

            /// The name in plans, options and reports.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$item => $name,)*
                }
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.name())
            }
        }
    };
}

pub(crate) use named_enum;

named_enum! {
    /// A kind of fault that can be enabled or disabled by name. The name also seeds its draws.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub enum FaultKind;
    /// One server loses power.
    Crash: "crash",
    /// All servers lose power at once.
    Power: "power",
    /// A process exits while its machine stays up.
    Kill: "kill",
    /// A rolling restart of all servers.
    Rolling: "rolling",
    /// Power is lost during an operation that modifies the disk.
    Fuse: "fuse",
    /// A process pauses for a while; its clock keeps running.
    Pause: "pause",
    /// A machine and its clock stop for a while.
    Suspend: "suspend",
    /// The wall clock of a server jumps, either way.
    Jump: "jump",
    /// The clocks of a server run at another rate.
    Drift: "drift",
    /// A disk becomes slower.
    Slow: "slow",
    /// One operation of a disk takes very long, or all do until it is repaired.
    Stall: "stall",
    /// A sync fails, once.
    SyncError: "sync-error",
    /// A write fails, once.
    WriteError: "write-error",
    /// A disk is full for a while.
    Full: "full",
    /// A server is cut off from everything.
    Disconnect: "disconnect",
    /// The servers are partitioned, in any shape.
    Partition: "partition",
    /// One directed link is blocked.
    Block: "block",
    /// One directed link holds back all frames.
    Clog: "clog",
    /// Frames are lost at random.
    Loss: "loss",
    /// Frames are duplicated at random.
    Duplicate: "duplicate",
    /// Links do not keep the order of frames.
    Reorder: "reorder",
    /// Bits of frames flip at random, or a broken connection truncates a frame.
    Corrupt: "corrupt",
    /// Bits on a server's disk flip, and the server recovers the data from its peers.
    Rot: "rot",
    /// Servers are added, removed, promoted and demoted.
    Members: "members",
    /// The cluster migrates to new servers step by step, with a power loss in each step.
    Regrow: "regrow",
    /// Leadership is transferred to a given server or to the most up-to-date voter.
    Transfer: "transfer",
    /// A disk is lost completely, and its server is replaced with a new one.
    Replace: "replace",
    /// A graceful shutdown: a leader transfers leadership first.
    Stop: "stop",
    /// A leader with a slow clock is cut off from its peers, whose clocks are fast, but stays
    /// reachable for clients. This stresses lease reads.
    Usurp: "usurp",
    /// A read fails, once; or a sector cannot be read, for a while or permanently.
    ReadError: "read-error",
    /// A write goes to the wrong location on the disk.
    Misdirect: "misdirect",
    /// A synced write is lost.
    LostWrite: "lost-write",
    /// A read returns data from the wrong location, once.
    Misread: "misread",
    /// A sync fails, once, and its unwritten pages are marked clean.
    FalseClean: "false-clean",
    /// Power is lost during a specific kind of disk operation, such as a sync, a rename or a
    /// removal.
    Ambush: "ambush",
    /// One directed link is slower than the others.
    Lag: "lag",
    /// One directed link has low bandwidth, and drops frames that overflow its queue.
    Throttle: "throttle",
    /// The links between a client and some servers are blocked, in one or both directions.
    ClientCut: "client-cut",
    /// A client process crashes and is replaced.
    ClientCrash: "client-crash",
    /// A client process pauses for a while.
    ClientPause: "client-pause",
    /// A coordinator runs, and it crashes, pauses, is cut off, is delayed, or sends false reports.
    Coordinator: "coordinator",
    /// Servers start with an older build and are upgraded one by one.
    Upgrade: "upgrade",
    /// A disk's free space is slightly above or below the amount that its server must keep free.
    NearlyFull: "nearly-full",
    /// A leader's machine and clock stop until another leader has committed an entry and a client
    /// sends the old leader a request.
    StaleLeader: "stale-leader",
    /// Bits of stored records flip on all servers at once, and each record stays intact on one.
    ColdRot: "cold-rot",
    /// Disks are lost or unmounted for a while, and their servers rejoin automatically.
    Wipe: "wipe",
}

impl FromStr for FaultKind {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.iter().find(|kind| kind.name() == text);
        found.copied().ok_or_else(|| {
            let names: Vec<_> = Self::ALL.iter().map(|kind| kind.name()).collect();
            format!("no such kind of fault: {text}; there are {}", names.join(", "))
        })
    }
}

/// A set of kinds of fault.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct FaultKinds(u64);

impl FaultKinds {
    /// No fault at all.
    pub const NONE: Self = Self(0);

    /// Every kind.
    #[must_use]
    pub fn all() -> Self {
        FaultKind::ALL.iter().copied().collect()
    }

    /// Whether the set contains this kind.
    #[must_use]
    pub fn has(self, kind: FaultKind) -> bool {
        self.0 & (1 << kind as u32) != 0
    }

    /// The set with this kind.
    #[must_use]
    pub fn with(self, kind: FaultKind) -> Self {
        Self(self.0 | 1 << kind as u32)
    }

    /// The set without this kind.
    #[must_use]
    pub fn without(self, kind: FaultKind) -> Self {
        Self(self.0 & !(1 << kind as u32))
    }

    /// Iterates over the kinds in declaration order.
    pub fn iter(self) -> impl Iterator<Item = FaultKind> {
        FaultKind::ALL.iter().copied().filter(move |kind| self.has(*kind))
    }

    /// Draws a subset, including each kind independently with probability `num / den`. A random
    /// number is consumed even for kinds outside this set, so that omitting one kind does not
    /// affect the others.
    #[must_use]
    pub fn draw(self, prng: &mut Prng, num: u64, den: u64) -> Self {
        let drawn: Self =
            FaultKind::ALL.iter().copied().filter(|_| prng.chance(num, den)).collect();
        Self(self.0 & drawn.0)
    }
}

impl FromIterator<FaultKind> for FaultKinds {
    fn from_iter<I: IntoIterator<Item = FaultKind>>(kinds: I) -> Self {
        kinds.into_iter().fold(Self::NONE, Self::with)
    }
}

named_enum! {
    /// A named set of fault kinds that a seed may draw from.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub enum Profile;
    /// No faults.
    Quiet: "quiet",
    /// Network faults.
    Network: "network",
    /// Disk faults, and the crashes that expose what is on the disk.
    Disk: "disk",
    /// Clock faults and process pauses.
    Clock: "clock",
    /// Membership changes and leadership transfers, with faults that interfere with them.
    Membership: "membership",
    /// Every kind.
    #[default]
    Everything: "everything",
}

impl Profile {
    /// The fault kinds that a seed may draw from.
    #[must_use]
    pub fn kinds(self) -> FaultKinds {
        use FaultKind as K;
        let kinds: &[K] = match self {
            Self::Quiet => &[],
            Self::Network => &[
                K::Disconnect,
                K::Partition,
                K::Block,
                K::Clog,
                K::Loss,
                K::Duplicate,
                K::Reorder,
                K::Corrupt,
                K::Lag,
                K::Throttle,
                K::ClientCut,
                K::ClientCrash,
                K::ClientPause,
            ],
            Self::Disk => &[
                K::Crash,
                K::Power,
                K::Kill,
                K::Rolling,
                K::Fuse,
                K::Slow,
                K::Stall,
                K::SyncError,
                K::FalseClean,
                K::WriteError,
                K::Full,
                K::NearlyFull,
                K::Rot,
                K::ColdRot,
                K::ReadError,
                K::Misdirect,
                K::LostWrite,
                K::Misread,
                K::Ambush,
            ],
            Self::Clock => {
                &[K::Pause, K::Suspend, K::Jump, K::Drift, K::Usurp, K::ClientPause, K::StaleLeader]
            }
            Self::Membership => &[
                K::Members,
                K::Regrow,
                K::Transfer,
                K::Replace,
                K::Wipe,
                K::Stop,
                K::Upgrade,
                K::Usurp,
                K::Crash,
                K::Power,
                K::Kill,
                K::Fuse,
                K::Pause,
                K::Drift,
                K::Disconnect,
                K::Partition,
                K::Block,
                K::Clog,
                K::Loss,
                K::Duplicate,
                K::Reorder,
            ],
            Self::Everything => K::ALL,
        };
        kinds.iter().copied().collect()
    }
}

impl FromStr for Profile {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.iter().find(|profile| profile.name() == text);
        found.copied().ok_or_else(|| format!("no such profile: {text}"))
    }
}

/// The user's fault selection: a profile, and kinds that are forced on or off.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FaultChoice {
    /// The kinds that a seed may draw from.
    pub profile: Profile,
    /// Kinds enabled in every seed.
    pub on: FaultKinds,
    /// Kinds disabled in every seed.
    pub off: FaultKinds,
}

impl FaultChoice {
    /// Draws the fault kinds for one seed. The number of kinds also varies, because some bugs need
    /// one fault alone and others need many together (swarm testing).
    #[must_use]
    pub fn draw(self, prng: &mut Prng) -> FaultKinds {
        let num = prng.one_of(&[1, 2, 4]);
        let drawn = self.profile.kinds().draw(prng, num, 6);
        FaultKinds((drawn.0 | self.on.0) & !self.off.0)
    }

    /// Adds `kind` to `kinds` if the profile includes it and it is not disabled.
    #[must_use]
    pub(crate) fn admit(self, kinds: FaultKinds, kind: FaultKind) -> FaultKinds {
        let may = (self.profile.kinds().0 & FaultKinds::NONE.with(kind).0 & !self.off.0) != 0;
        if may { kinds.with(kind) } else { kinds }
    }

    /// Parses `NAME`, `+NAME` (on) and `-NAME` (off), separated by commas.
    ///
    /// # Errors
    /// The first unknown name.
    pub fn switch(mut self, text: &str) -> Result<Self, String> {
        for word in text.split(',').filter(|word| !word.is_empty()) {
            if let Some(name) = word.strip_prefix('-') {
                let kind = name.parse()?;
                (self.on, self.off) = (self.on.without(kind), self.off.with(kind));
            } else {
                let kind = word.strip_prefix('+').unwrap_or(word).parse()?;
                (self.on, self.off) = (self.on.with(kind), self.off.without(kind));
            }
        }
        Ok(self)
    }

    /// Formats the kinds that are forced on or off, in the syntax of [`FaultChoice::switch`]. Empty
    /// if there are none.
    #[must_use]
    pub fn switches(self) -> String {
        let on = self.on.iter().map(|kind| format!("+{kind}"));
        let off = self.off.iter().map(|kind| format!("-{kind}"));
        on.chain(off).collect::<Vec<_>>().join(",")
    }
}

impl NetworkConfig {
    /// Draws the configuration for one run, including the intensity of each fault in `kinds`.
    #[must_use]
    pub fn draw(prng: &mut Prng, kinds: FaultKinds) -> Self {
        let (min_us_max, extra_us_max) = match prng.below(3) {
            0 => (300, 500),
            1 => (3_000, 10_000),
            _ => (30_000, 60_000),
        };
        let mut trouble = |kind, ppm_max| {
            let drawn = prng.between(1, ppm_max);
            if kinds.has(kind) { drawn } else { 0 }
        };
        let loss_ppm = trouble(FaultKind::Loss, 200_000);
        let duplicate_ppm = trouble(FaultKind::Duplicate, 300_000);
        let corrupt_ppm = trouble(FaultKind::Corrupt, 10_000);
        Self {
            delay_min: Duration::from_micros(prng.between(20, min_us_max)),
            delay_extra_mean: Duration::from_micros(prng.between(10, extra_us_max)),
            kib_ns: prng.between(100, 50_000),
            loss_ppm,
            duplicate_ppm,
            corrupt_ppm,
            fifo: !kinds.has(FaultKind::Reorder),
        }
    }
}
