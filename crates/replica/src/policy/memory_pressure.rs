//! The response to a shortage of memory: shrinking caches, and limiting writes and connections.
//!
//! Puts are delayed where possible, so that fragmentation cannot stop a server permanently. Keys
//! without a lease are not limited by the memory for their deletion. They stay on the disk and can
//! be deleted in parts, so a small server can hold a large store, but rejects a large deletion.
//!
//! Invariants:
//! - a put is rejected only if deleting data would end the shortage;
//! - a leased key is admitted only if deleting all leased keys at once fits. That depends only on
//!   the replicated state, so a member also protects the peers that have the same limit;
//! - reads, deletions and keep-alives never wait for the shortage to end;
//! - a deletion is rejected only if it would not fit into an idle server. One that follows another
//!   waits for that one's flush when it is applied, on every member.

use std::time::Duration;

use kvraft_base::LeaseId;
use kvraft_kv::{CompareTarget, Footprint, MemoryUse, Request, RequestOp, TxnRequest};

use super::RangeDeletion;
use crate::lanes::machine::MachineLane;

/// The number of additional connections accepted during a shortage, so that an operator can still
/// inspect the server and delete data.
const CONNECTION_COUNT_MIN: usize = 128;

/// Long enough for queues to drain, and for the allocator to return their memory.
const WRITE_DELAY_MAX: Duration = Duration::from_secs(1);

/// The memory of a server with empty caches and queues.
const BASE_BYTES: u64 = 16 << 20;

/// The memory that a deletion leaves to the rest of a server. It exceeds [`BASE_BYTES`] because the
/// allocator keeps the pages of the previous deletion, and of its watchers' reads, for a while.
const DELETION_HEADROOM_BYTES: u64 = 41 << 20;

/// The closeness of a process to its memory limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum MemoryPressure {
    /// Less than 75 % is in use.
    #[default]
    Low,
    /// At least 75 % is in use. Caches shrink.
    High,
    /// At least 85 % is in use. New connections are limited, and writes that add data are delayed.
    Critical,
    /// As `Critical`, and state that cannot be evicted takes a third of the limit. Writes that add
    /// data are rejected.
    Exhausted,
}

impl MemoryPressure {
    /// Whether to accept another client connection. `open_count` is the number of connections
    /// added during the shortage.
    #[must_use]
    pub fn admits_connection(self, open_count: usize) -> bool {
        self < Self::Critical || open_count < CONNECTION_COUNT_MIN
    }
}

/// The decision on a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteAdmission {
    /// The write proceeds.
    Propose,
    /// The caller asks again after the next measurement.
    Wait,
    /// The write fails without effect.
    Reject,
}

/// The measurements of one server's memory, and the decisions that follow from them.
#[derive(Clone, Copy, Debug, Default)]
pub struct MemoryGovernor {
    limit_bytes: u64,
    used_bytes: u64,
    /// The part that only a deletion frees.
    state_bytes: u64,
    /// The memory of the leases and their keys, and of deleting those keys.
    leased_bytes: u64,
    /// The memory that one deletion may take, if any deletion can reach it.
    deletion_bytes_max: Option<u64>,
}

impl MemoryGovernor {
    /// The state before the first measurement.
    #[must_use]
    pub fn new(limit_bytes: u64) -> Self {
        Self { limit_bytes, ..Self::default() }
    }

    /// Records the memory of the whole process.
    pub fn on_measured(&mut self, used_bytes: u64) {
        self.used_bytes = used_bytes;
    }

    /// Shrinks the caches if memory is short, and measures the state. Call it once after each
    /// [`Self::on_measured`].
    pub fn observe(&mut self, machine: &MachineLane) -> MemoryUse {
        if self.pressure() >= MemoryPressure::High {
            machine.shrink_caches();
        }
        let kv = machine.kv();
        let state = kv.memory_use();
        let index_bytes = if kv.is_index_on_disk() { 0 } else { state.index };
        self.state_bytes = (index_bytes + state.leases + state.sessions) as u64;
        self.leased_bytes = state.leases as u64 + state.leased_deletion;
        // The measured memory may include an earlier deletion, so it must not lower this limit.
        let room_bytes = self.data_bytes_max().saturating_sub(state.leases as u64);
        let headroom_bytes = DELETION_HEADROOM_BYTES.min(self.limit_bytes / 3 * 2);
        let room_bytes = room_bytes.min(self.limit_bytes - headroom_bytes);
        self.deletion_bytes_max = kv.deletion_memory_max(room_bytes);
        state
    }

    /// The memory that leases and one deletion may take together.
    fn data_bytes_max(&self) -> u64 {
        let quarter = self.limit_bytes / 4;
        3 * quarter - BASE_BYTES.min(quarter)
    }

    /// The pressure at the last measurement.
    #[must_use]
    pub fn pressure(&self) -> MemoryPressure {
        match self.used_bytes / (self.limit_bytes / 100).max(1) {
            ..75 => MemoryPressure::Low,
            75..85 => MemoryPressure::High,
            _ if self.state_bytes < self.limit_bytes / 3 => MemoryPressure::Critical,
            _ => MemoryPressure::Exhausted,
        }
    }

    /// Whether one more lease or leased key would make their deletion exceed the limit.
    #[must_use]
    pub fn is_full_of_leases(&self) -> bool {
        self.leased_bytes >= self.data_bytes_max()
    }

    fn lacks_lease_room(&self, request: &Request) -> bool {
        if !self.is_full_of_leases() || !adds_to_leases(request) {
            return false;
        }
        // A margin lets clients update existing leased keys while new ones are rejected.
        let is_margin_full = self.leased_bytes >= self.data_bytes_max() / 16 * 17;
        is_margin_full || !is_renewal(request)
    }

    /// Decides on a write that has waited for `delay`.
    #[must_use]
    pub fn admit_write(&self, request: &Request, delay: Duration) -> WriteAdmission {
        let pressure = self.pressure();
        let lacks_lease_room = self.lacks_lease_room(request);
        let is_short = pressure >= MemoryPressure::Critical || lacks_lease_room;
        if !is_short || Footprint::of_request(request) != Footprint::Grows {
            WriteAdmission::Propose
        } else if delay < WRITE_DELAY_MAX {
            WriteAdmission::Wait
        } else if pressure == MemoryPressure::Exhausted || lacks_lease_room {
            WriteAdmission::Reject
        } else {
            // `Critical` can last indefinitely, for example in a program that embeds the server.
            WriteAdmission::Propose
        }
    }

    /// Returns the deletion in `request`, if it must be limited to the available memory.
    #[must_use]
    pub fn deletion_to_limit<'a>(&self, request: &'a Request) -> Option<RangeDeletion<'a>> {
        RangeDeletion::new(request, self.deletion_bytes_max?)
    }
}

fn adds_to_leases(request: &Request) -> bool {
    let is_leased =
        |op: &RequestOp| matches!(op, RequestOp::Put(put) if put.lease != LeaseId::NONE);
    match request {
        Request::GrantLease { .. } => true,
        Request::Put(put) => put.lease != LeaseId::NONE,
        Request::Txn(txn) => has_operation(txn, is_leased),
        _ => false,
    }
}

/// Whether a request grants a lease, or depends on an existing key.
fn is_renewal(request: &Request) -> bool {
    let Request::Txn(txn) = request else { return matches!(request, Request::GrantLease { .. }) };
    txn.compare.iter().any(|compare| match compare.target {
        CompareTarget::Create(revision) | CompareTarget::Mod(revision) => revision.0 > 0,
        CompareTarget::Version(version) => version > 0,
        CompareTarget::Value(_) | CompareTarget::Lease(_) => true,
    })
}

/// Whether either branch has a matching operation, at any depth.
fn has_operation(txn: &TxnRequest, is_match: fn(&RequestOp) -> bool) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        RequestOp::Txn(nested) => has_operation(nested, is_match),
        _ => is_match(op),
    })
}

#[cfg(test)]
mod tests {
    use kvraft_kv::{Compare, CompareResult, PutRequest};

    use super::{MemoryPressure::*, WriteAdmission::*, *};

    fn governor(used_mib: u64, state_mib: u64) -> MemoryGovernor {
        let empty = MemoryGovernor::new(100 << 20);
        MemoryGovernor { used_bytes: used_mib << 20, state_bytes: state_mib << 20, ..empty }
    }

    fn put(lease: i64) -> Request {
        Request::Put(PutRequest { lease: LeaseId(lease), ..PutRequest::default() })
    }

    #[test]
    fn pressure_follows_use_and_state() {
        for (used_mib, state_mib, expected) in
            [(74, 70, Low), (75, 0, High), (84, 80, High), (85, 33, Critical), (900, 34, Exhausted)]
        {
            assert_eq!(governor(used_mib, state_mib).pressure(), expected);
        }
    }

    #[test]
    fn operator_can_connect_and_delete_under_any_pressure() {
        assert!(Exhausted.admits_connection(100) && !Critical.admits_connection(1000));
        assert!(High.admits_connection(1000));
        let revoke = Request::RevokeLease { lease: LeaseId(1) };
        assert_eq!(governor(99, 99).admit_write(&revoke, Duration::ZERO), Propose);
    }

    #[test]
    fn puts_are_delayed_and_rejected_only_when_state_fills_the_memory() {
        let governors = [governor(80, 50), governor(90, 0), governor(90, 50)];
        let after = |delay| governors.map(|it| it.admit_write(&put(0), delay));
        assert_eq!(after(Duration::ZERO), [Propose, Wait, Wait]);
        assert_eq!(after(WRITE_DELAY_MAX), [Propose, Propose, Reject]);
    }

    #[test]
    fn leased_puts_stop_before_their_deletion_exceeds_the_limit() {
        let full = MemoryGovernor { leased_bytes: 60 << 20, ..governor(40, 25) };
        assert_eq!(full.admit_write(&put(7), WRITE_DELAY_MAX), Reject);
        assert_eq!(full.admit_write(&put(0), Duration::ZERO), Propose);
        let grant = Request::GrantLease { lease: LeaseId(8), ttl_s: 9 };
        assert_eq!(full.admit_write(&grant, Duration::ZERO), Propose);
        let overfull = MemoryGovernor { leased_bytes: 64 << 20, ..full };
        assert_eq!(overfull.admit_write(&grant, WRITE_DELAY_MAX), Reject);
    }

    #[test]
    fn existing_leased_key_can_be_updated_within_the_margin() {
        let full = MemoryGovernor { leased_bytes: 60 << 20, ..governor(40, 25) };
        for (version, expected) in [(0, Reject), (1, Propose)] {
            let compare = Compare {
                result: CompareResult::Equal,
                target: CompareTarget::Version(version),
                key: "k".into(),
                range_end: "".into(),
            };
            let put = RequestOp::Put(PutRequest { lease: LeaseId(7), ..PutRequest::default() });
            let txn = TxnRequest { compare: vec![compare], success: vec![put], failure: vec![] };
            assert_eq!(full.admit_write(&Request::Txn(txn), WRITE_DELAY_MAX), expected);
        }
    }
}
