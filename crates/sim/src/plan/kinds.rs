//! Named fault kinds, sets of them, and profiles.

use std::{str::FromStr, time::Duration};

use kvraft_base::Prng;

use crate::network::NetworkConfig;

/// Declares an enum whose variants have stable names.
macro_rules! named_enum {
    ($(#[$meta:meta])* $vis:vis enum $type:ident; $($(#[$doc:meta])* $item:ident: $name:literal,)*) => {
        $(#[$meta])*
        $vis enum $type {
            $($(#[$doc])* $item,)*
        }

        impl $type {
            /// Every variant.
            $vis const ALL: &[Self] = &[$(Self::$item,)*];

            /// The name in plans, options and reports.
            #[must_use]
            $vis fn name(self) -> &'static str {
                match self {
                    $(Self::$item => $name,)*
                }
            }
        }

        impl std::fmt::Display for $type {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.name())
            }
        }
    };
}

pub(crate) use named_enum;

/// Declares the fault kinds. Each row has a name, a rarity, and the profiles that include the kind.
macro_rules! fault_kinds {
    ($($(#[$doc:meta])* $kind:ident: $name:literal, $rarity:literal, [$($profile:ident),*];)*) => {
        named_enum! {
            /// A kind of fault that can be enabled or disabled by name. The name also seeds its draws.
            #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
            pub enum FaultKind;
            $($(#[$doc])* $kind: $name,)*
        }

        impl FaultKind {
            /// The factor by which the mean interval between faults of this kind is multiplied.
            /// Kinds that affect all servers, or end a process, are rarer.
            pub(super) fn rarity(self) -> u32 {
                [$($rarity),*][self as usize]
            }

            fn profiles(self) -> &'static [Profile] {
                match self {
                    $(Self::$kind => &[Profile::Everything, $(Profile::$profile),*],)*
                }
            }
        }
    };
}

fault_kinds! {
    /// One server loses power.
    Crash: "crash", 1, [Disk, Membership];
    /// All servers lose power at once.
    Power: "power", 8, [Disk, Membership];
    /// A process exits while its machine stays up.
    Kill: "kill", 1, [Disk, Membership];
    /// A rolling restart of all servers.
    Rolling: "rolling", 8, [Disk];
    /// Power is lost during an operation that modifies the disk.
    Fuse: "fuse", 1, [Disk, Membership];
    /// A process pauses for a while; its clock keeps running.
    Pause: "pause", 1, [Clock, Membership];
    /// A machine and its clock stop for a while.
    Suspend: "suspend", 1, [Clock];
    /// The wall clock of a server jumps, either way.
    Jump: "jump", 1, [Clock];
    /// The clocks of a server run at another rate.
    Drift: "drift", 1, [Clock, Membership];
    /// A disk becomes slower.
    Slow: "slow", 1, [Disk];
    /// One operation of a disk takes very long, or all do until it is repaired.
    Stall: "stall", 1, [Disk];
    /// A sync fails, once.
    SyncError: "sync-error", 3, [Disk];
    /// A write fails, once.
    WriteError: "write-error", 3, [Disk];
    /// A disk is full for a while.
    Full: "full", 3, [Disk];
    /// A server is cut off from everything.
    Disconnect: "disconnect", 1, [Network, Membership];
    /// The servers are partitioned, in any shape.
    Partition: "partition", 1, [Network, Membership];
    /// One directed link is blocked.
    Block: "block", 1, [Network, Membership];
    /// One directed link holds back all frames.
    Clog: "clog", 1, [Network, Membership];
    /// Frames are lost at random.
    Loss: "loss", 1, [Network, Membership];
    /// Frames are duplicated at random.
    Duplicate: "duplicate", 1, [Network, Membership];
    /// Links do not keep the order of frames.
    Reorder: "reorder", 1, [Network, Membership];
    /// Bits of frames flip at random, or a broken connection truncates a frame.
    Corrupt: "corrupt", 1, [Network];
    /// Bits on a server's disk flip, and the server recovers the data from its peers.
    Rot: "rot", 1, [Disk];
    /// Servers are added, removed, promoted and demoted.
    Members: "members", 2, [Membership];
    /// The cluster migrates to new servers step by step, with a power loss in each step.
    Regrow: "regrow", 1, [Membership];
    /// Leadership is transferred to a given server or to the most up-to-date voter.
    Transfer: "transfer", 2, [Membership];
    /// A disk is lost completely, and its server is replaced with a new one.
    Replace: "replace", 6, [Membership];
    /// A graceful shutdown: a leader transfers leadership first.
    Stop: "stop", 2, [Membership];
    /// A leader with a slow clock is cut off from its peers, whose clocks are fast, but stays
    /// reachable for clients. This stresses lease reads.
    Usurp: "usurp", 1, [Clock, Membership];
    /// A read fails, once; or a sector cannot be read, for a while or permanently.
    ReadError: "read-error", 3, [Disk];
    /// A write goes to the wrong location on the disk.
    Misdirect: "misdirect", 1, [Disk];
    /// A synced write is lost.
    LostWrite: "lost-write", 1, [Disk];
    /// A read returns data from the wrong location, once.
    Misread: "misread", 1, [Disk];
    /// A sync fails, once, and its unwritten pages are marked clean.
    FalseClean: "false-clean", 3, [Disk];
    /// Power is lost during a specific kind of disk operation, such as a sync, a rename or a
    /// removal.
    Ambush: "ambush", 1, [Disk];
    /// One directed link is slower than the others.
    Lag: "lag", 1, [Network];
    /// One directed link has low bandwidth, and drops frames that overflow its queue.
    Throttle: "throttle", 1, [Network];
    /// The links between a client and some servers are blocked, in one or both directions.
    ClientCut: "client-cut", 1, [Network];
    /// A client process crashes and is replaced.
    ClientCrash: "client-crash", 2, [Network];
    /// A client process pauses for a while.
    ClientPause: "client-pause", 2, [Network, Clock];
    /// A coordinator runs, and it crashes, pauses, is cut off, is delayed, or sends false reports.
    Coordinator: "coordinator", 1, [];
    /// Servers start with an older build and are upgraded one by one.
    Upgrade: "upgrade", 1, [Membership];
    /// A disk's free space is slightly above or below the amount that its server must keep free.
    NearlyFull: "nearly-full", 1, [Disk];
    /// A leader's machine and clock stop until another leader has committed an entry and a client
    /// sends the old leader a request.
    StaleLeader: "stale-leader", 1, [Clock];
    /// Bits of stored records flip on all servers at once, and each record stays intact on one.
    ColdRot: "cold-rot", 1, [Disk];
    /// Disks are lost or unmounted for a while, and their servers rejoin automatically.
    Wipe: "wipe", 2, [Membership];
    /// A segment of a journal is cut short at any sector.
    TruncateJournal: "truncate-journal", 1, [Disk];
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
        let mut drawn = Self::NONE;
        for &kind in FaultKind::ALL {
            if prng.chance(num, den) {
                drawn = drawn.with(kind);
            }
        }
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
        FaultKind::ALL.iter().copied().filter(|kind| kind.profiles().contains(&self)).collect()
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
    /// Enables these kinds in every seed, and disables all others.
    #[must_use]
    pub fn only(kinds: FaultKinds) -> Self {
        let off = kinds.iter().fold(FaultKinds::all(), FaultKinds::without);
        Self { profile: Profile::Everything, on: kinds, off }
    }

    /// Whether this is [`FaultChoice::only`] some kinds. Such a run also lacks the faults that have
    /// no kind: servers that stay broken after the fault phase, and a diverging state.
    #[must_use]
    pub fn is_exclusive(self) -> bool {
        self.on != FaultKinds::NONE && self.off != FaultKinds::NONE && self == Self::only(self.on)
    }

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
                self.on = self.on.without(kind);
                self.off = self.off.with(kind);
            } else {
                let kind = word.strip_prefix('+').unwrap_or(word).parse()?;
                self.on = self.on.with(kind);
                self.off = self.off.without(kind);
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
