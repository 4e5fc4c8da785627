//! Lets a first start that needs all founders complete although one's volume was recreated.
//!
//! The other founders know that member by its earlier directory, and no cluster exists yet that
//! could replace it. They therefore forget that directory, provided that no leader can have been
//! elected. A founder is admitted only after all others have recorded its directory, so a peer that
//! this server has never recorded has never voted.
//!
//! Invariant: only a server that awaits admission forgets a directory. A server that has voted or
//! stored an entry keeps its records, and so still rejects the new directory.

use kvraft_base::{Instant, MemberId, majority};

use super::{Context, Greetings, PeerState};
use crate::messages::DiskIdentity;

impl Greetings {
    /// Whether the sender knows this server by another directory, but may still forget that one.
    pub(super) fn may_be_forgotten_by(&self, greeting: &DiskIdentity) -> bool {
        let admission = self.admission.as_ref();
        greeting.is_new && admission.is_some_and(|it| it.needs_all_founders)
    }

    /// Forgets the directory of `peer` if the peer now has a new one, and the founders that may
    /// have voted are fewer than a majority.
    pub(super) fn forget_unused_directory(
        &mut self,
        cx: &Context,
        peer: MemberId,
        greeting: &DiskIdentity,
    ) {
        let known = &mut self.known;
        let admission = self.admission.as_mut();
        let may_found =
            |it: &&mut super::AdmissionAnswers| it.needs_all_founders && it.since != Instant::NEVER;
        let Some(admission) = admission.filter(may_found) else { return };
        if !greeting.is_new || known.get(&peer).is_none_or(|it| *it == greeting.directory) {
            return;
        }
        // The earlier response came from the old directory, which may have voted since.
        admission.answers.remove(&peer);
        let is_empty = |state: &PeerState| *state == PeerState::Empty;
        let may_have_voted = |id: &&MemberId| !admission.answers.get(*id).is_some_and(is_empty);
        let voted_count_max = known.keys().filter(may_have_voted).count();
        if admission.answers.values().all(is_empty)
            && voted_count_max < majority(cx.bootstrap.voters().len())
        {
            known.remove(&peer);
        }
    }
}
