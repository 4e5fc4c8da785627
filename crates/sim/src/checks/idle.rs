//! Checks for an idle cluster: leadership is stable, no request waits forever, and nothing leaks.
//!
//! A run that ends with the last client response cannot detect problems of an idle cluster. Some
//! runs therefore continue idle, once with the permanently broken servers and once with all servers
//! healthy. Terms may grow only slightly, all requests must be gone, and files left by interrupted
//! steps must be removed.
//!
//! Terms are counted instead of won elections, because every campaign uses a term and a livelock
//! consists of failed campaigns.

use kvraft_base::{Instant, MemberId, Term};

use crate::{
    types::violation::{Check, Violation},
    world::World,
};

/// The length of an idle period in which leadership must stay stable, in election timeouts.
const LENGTH_ELECTION_TIMEOUTS: u32 = 30;

/// The maximum number of new terms while some servers are broken. Each election attempt uses a
/// term. A flapping server may force an election each time it is disconnected, and elections may
/// fail a few times, especially if a candidate needs every remaining vote on a lossy network.
pub(crate) const TERM_COUNT_MAX_BROKEN: u64 = 12;

/// The maximum number of new terms if all servers are healthy, and the quorum has a spare voter
/// despite any lost disks. It is not 0, because a leadership transfer requested earlier may still
/// complete.
pub(crate) const TERM_COUNT_MAX_HEALTHY: u64 = 3;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Steady {
    until: Instant,
    /// The highest term at the start of the idle period.
    term: Term,
}

impl Steady {
    /// Starts an idle period in which leadership must stay stable, if this run has one.
    pub(crate) fn begin(world: &World) -> Option<Self> {
        let until = world.now + world.config.election_timeout * LENGTH_ELECTION_TIMEOUTS;
        world.config.is_steady.then(|| Self { until, term: world.term_max() })
    }

    pub(crate) fn until(self) -> Instant {
        self.until
    }

    /// Ends the idle period. Fails if more than `most` terms have started.
    pub(crate) fn end(self, world: &mut World, most: u64) -> Result<(), Violation> {
        world.sometimes.steady += 1;
        check_terms(self.term, world.term_max(), most)
    }
}

impl World {
    /// Checks for leaks once all servers are healthy and no client is waiting. Fails if a server
    /// has leftover requests or files.
    pub(crate) fn check_leaks(&self) -> Result<(), Violation> {
        let ids = self.members_in_use();
        let found = ids.into_iter().find_map(|id| self.leak_of(id));
        found.map_or(Ok(()), |detail| Err(Violation::new(Check::NothingLeaks, detail)))
    }

    fn term_max(&self) -> Term {
        let terms = self.servers.running().map(|(_, lanes)| lanes.node.raft().hard_state().term);
        terms.max().unwrap_or_default()
    }

    /// The length of the longest log among running servers.
    pub(crate) fn log_length_max(&self) -> u64 {
        self.servers.running().map(|(_, it)| it.node.status().last.index.0).max().unwrap_or(0)
    }

    /// Describes a server's leftover requests or files, if any.
    fn leak_of(&self, id: MemberId) -> Option<String> {
        let server = &self.servers[&id];
        let lanes = server.lanes.as_ref()?;
        let waiting = lanes.node.waiting_count();
        if waiting > 0 {
            return Some(format!("server {id} still has {waiting} pending requests"));
        }
        if lanes.node.is_sending_snapshots() {
            // A snapshot transfer to an unreachable server may keep an old table file until the
            // transfer is abandoned. That is not a leak.
            return None;
        }
        let left = server.disk.leftover_files();
        (!left.is_empty()).then(|| format!("server {id} has leftover files: {}", left.join(", ")))
    }
}

fn check_terms(before: Term, after: Term, most: u64) -> Result<(), Violation> {
    let begun = after.0.saturating_sub(before.0);
    if begun <= most {
        return Ok(());
    }
    let detail = format!(
        "the idle cluster started {begun} terms in {LENGTH_ELECTION_TIMEOUTS} election \
         timeouts, reaching term {after}; the limit is {most}"
    );
    Err(Violation::new(Check::ElectionsAreRare, detail))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A few campaigns are tolerated, but a livelock is not.
    #[test]
    fn too_many_terms_are_detected() {
        assert_eq!(check_terms(Term(7), Term(10), TERM_COUNT_MAX_HEALTHY), Ok(()));
        let violation = check_terms(Term(7), Term(11), TERM_COUNT_MAX_HEALTHY).unwrap_err();
        assert_eq!(violation.check, Check::ElectionsAreRare);
    }
}
