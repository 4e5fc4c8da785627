//! Directives: the lines of a plan that add a workload, a check, or a fault without a fixed time.
//!
//! Each has one row in the table below, which gives its type, its parser and its text form. The
//! code that draws it and carries it out is in `faults`, `workloads` or `checks`.

mod arguments;
mod syntax;
mod trigger;

use std::time::Duration;

use kvraft_base::MemberId;
use kvraft_replica::{TransientState, VersionHold};

use self::syntax::directives;
use super::Target;

pub(crate) use arguments::{Backup, Condition, READ_PAUSE_MAX};
pub(crate) use syntax::{DirectiveType, Validate};
pub(crate) use trigger::{Chain, Milestone, Trigger};

directives! {
    "always" [
        " slow-disk SERVER|all FACTOR", " thin-link BYTES_PER_SECOND", " small-disk BYTES",
        " small-disk BYTES SERVER"
    ] Condition;

    /// Holds the next server that enters a transient state in that state.
    "prolong" [" STATE TIME TIME"] Prolong {
        state: TransientState = transient_state(),
        /// The earliest start.
        from: Duration = duration(),
        lasts: Duration = duration(),
    };

    "on" [
        " EVENT N TIME FAULT [then TIME FAULT]",
        " EVENT N TIME FAULT [on EVENT N TIME FAULT]..."
    ] Chain;

    /// Delivers frames again in a later term.
    "late-frames" [" TERMS"] LateFrames {
        /// The least number of terms by which a frame is late.
        term_count: u64 = positive("number of terms"),
    };

    /// Starts a server on a copy of a member's data.
    "copy" [" SERVER TIME [standalone]"] StartCopy {
        member: MemberId = server(),
        at: Duration = duration(),
        [is_standalone: "standalone"]
    };

    /// Holds the cluster version.
    "hold" [" SERVER|all", " SERVER|all VERSION"] Hold {
        target: Target = server_or_all(),
        /// `None` selects the newest version of the older build.
        version: Option<VersionHold> = held_version(),
    };

    /// Makes the servers' memory use rise and fall.
    "memory-pressure" [" BYTES"] MemoryPressure { limit_bytes: u64 = bounded("limit", 1 << 40), };

    /// Writes small keys, and then long ones, until a disk or a quota is full.
    "flood" [" SMALL_KEYS LONG_KEYS BYTES", " SMALL_KEYS LONG_KEYS BYTES VALUE_BYTES"] Flood {
        small_count: u64 = bounded("count", 100_000),
        long_count: u64 = bounded("count", 100_000),
        key_size_bytes: u64 = bounded("size of a key", 16_384),
        /// The size of the values of the long keys. `None` selects one byte.
        value_size_bytes: Option<u64> = optional("size of a value", 16_384),
    };

    /// Writes large values after the fault phase.
    "large-values" [" N BYTES"] LargeValues {
        count: u64 = bounded("count", 100),
        size_bytes: u64 = bounded("size of a value", 1 << 20),
    };

    /// Sends one request.
    "api" [
        " TIME USER put KEY VALUE [OPTION]...",
        " TIME USER get|list|stream|delete RANGE [OPTION]...",
        " TIME USER txn [if RANGE FIELD RELATION OPERAND]... then [STEP]... else [STEP]... end",
        " TIME USER fill KEY FIRST N VALUE",
        " TIME USER compact|hash BACK",
        " TIME USER grant LEASE SECONDS",
        " TIME USER revoke|keep-alive|time-to-live|lease-keys|may-keep-alive LEASE",
        " TIME USER may-watch RANGE",
        " TIME USER user|role NAME",
        " TIME USER raise|disarm nospace|corrupt",
        " TIME USER quota KEY BYTES|none",
        " TIME USER leases|quotas|users|roles|close-session|defragment",
        " TIME USER open-session|hash-all|auth-status|may-connect|may-administer",
        " TIME USER transfer|demote-unknown",
        " TIME USER scan BYTES RANGE [OPTION]...",
        " TIME USER twice WRITE",
        " TIME USER within BYTES WRITE"
    ] Api {
        at: Duration = any_duration(),
        request: ApiRequest = api_request(),
    };

    /// Sends one request to the server that a `prolong` line holds.
    "burst" [" N TIME USER REQUEST"] Burst {
        /// The number of the `prolong` event.
        number: u64 = positive("number"),
        delay: Duration = any_duration(),
        request: ApiRequest = api_request(),
    };

    "backup" [" snapshot TIME TIME", " metadata TIME"] Backup;

    /// Adds clients that queue for one lock.
    "contenders" [" N"] Contenders { count: u64 = bounded("number of clients", 100), };

    /// Adds users that renew leases with keys, mostly on lagging servers.
    "lease-users" [""] LeaseUsers {};

    /// Starts the servers with a root password.
    "root-password" [""] RootPassword {};

    /// Adds clients that log in, and use their tokens.
    "logins" [" TIME"] Logins { ttl: Duration = whole_milliseconds(), };

    /// Deletes keys after the fault phase, and requires their space to be freed.
    "reclaim" [" [defragment]"] Reclaim { [is_defragmented: "defragment"] };

    /// Reads a server's state after a recovery.
    "audit" [" N"] Audit { count: u64 = bounded("count", 1_000), };

    /// Takes flight recordings, and replays them.
    "record-flights" [" N"] RecordFlights { count: u64 = bounded("count", 1_000), };

    /// Requires a healthy cluster to serve requests within their round trips.
    "expect-low-latency" [""] ExpectLowLatency {};

    /// Requires an idle cluster to become quiescent.
    "expect-rest" [""] ExpectRest {};

    /// Damages copies of the disks at the end of the run.
    "damage-trials" [" N"] DamageTrials { count: u64 = bounded("count", 1_000), };

    /// Pauses between the slices of a read.
    "slow-reads" [" TIME"] SlowReads { pause_max: Duration = read_pause(), };

    /// Limits the memory for waiting requests.
    "request-memory" [" BYTES"] RequestMemory { size_bytes: u64 = bounded("size", 1 << 28), };
}

/// The request of an `api` or `burst` line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ApiRequest {
    pub(crate) user: String,
    /// The words of the request. They may refer to the state of the run, as `edge-1` does, so the
    /// client resolves them when it sends the request.
    pub(crate) text: String,
}

impl ApiRequest {
    pub(crate) fn new(user: &str, text: impl Into<String>) -> Self {
        Self { user: user.to_owned(), text: text.into() }
    }
}
