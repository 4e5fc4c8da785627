//! Checks that acknowledged entries are on the disk, and survive a crash.

use std::collections::BTreeMap;

use kvraft_base::{Entry, MemberId, Position};
use kvraft_raft::{AppendOutcome, Body, Event, Message};
use kvraft_store::Note;

use crate::{
    checks::exemptions,
    types::{Counter, Rule},
    wording::{entry_name, log_end},
    world::{Findings, Lifecycle, Notice, Observer, RecoveredState, World},
};

#[derive(Default)]
pub(crate) struct Durability {
    /// For each server with an incomplete log, the last committed entry that it had synced.
    owed: BTreeMap<MemberId, Position>,
    /// The end of each candidate's log when it last asked for votes. It may be damaged afterwards.
    candidacies: BTreeMap<MemberId, Position>,
}

impl Observer for Durability {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match *notice {
            Notice::Message(message) => {
                if let Body::VoteRequest { .. } = message.body {
                    self.candidacies
                        .insert(message.from, world.ledger.written(message.from).last());
                }
                check_message(world, message, out);
            }
            Notice::Recovered(id, found) if world.servers[&id].lifecycle == Lifecycle::DataLost => {
                // With an empty disk, the server must wait for admission by its peers. With a
                // damaged journal, it may start only if the missing part held no entries.
                let waits =
                    world.servers.lanes(id).is_some_and(|it| it.node.raft().awaits_admission());
                if !waits && found.last < world.ledger.durable(id).last() {
                    let detail = format!(
                        "server {id} started with a truncated log that ends at {}",
                        found.last
                    );
                    out.fail(Rule::LostDiskIsSilent, detail);
                }
            }
            Notice::Recovered(id, found) => {
                check_recovery(world, id, found, out);
                out.counts.add_if(Counter::RestartBeforeLogRepair, self.owed.contains_key(&id));
                let mut committed = world.ledger.agreed().iter().map(Entry::position);
                if found.log_incomplete
                    && let Some(last) = committed.rfind(|it| world.ledger.durable(id).holds(*it))
                {
                    self.owed.entry(id).or_insert(last);
                }
            }
            Notice::Turn(turn) if !turn.status.log_incomplete => {
                self.check_repair(world, turn.status.id, out)
            }
            // A new term drops all delayed acknowledgements, and a leader never replaces its entries.
            Notice::Raft(id, Event::LogTruncated { first, promises_dropped: 1.. }) => {
                let detail =
                    format!("server {id} was about to acknowledge truncated entry {first}");
                out.fail(Rule::PromiseIsDurable, detail);
            }
            Notice::Raft(id, Event::BecamePreCandidate { .. }) => {
                self.check_support(world, id, id, out);
            }
            Notice::Raft(id, &Event::VoteGranted { candidate, .. }) => {
                self.check_support(world, id, candidate, out);
            }
            _ => {}
        }
    }
}

impl Durability {
    /// Checks that a server which reports a complete log has regained its committed entries. Only a
    /// deposed leader's entries may have replaced them.
    fn check_repair(&mut self, world: &World, id: MemberId, out: &mut Findings) {
        let Some(owed) = self.owed.remove(&id) else { return };
        let last = world.ledger.durable(id).last();
        let is_prefix = last == Position::ZERO || world.ledger.is_committed_at(last);
        if is_prefix && last < owed && world.servers[&id].lifecycle == Lifecycle::InUse {
            let detail = format!("server {id} ends its log repair at {last}, before {owed}");
            out.fail(Rule::SyncedSurvives, detail);
        }
    }

    /// Checks that a server supports no candidate that lacks a committed entry which it has lost.
    fn check_support(&self, world: &World, id: MemberId, candidate: MemberId, out: &mut Findings) {
        let had_entry = |owed: &Position| {
            candidate != id
                && world.servers[&candidate].has_damaged_log
                && self.candidacies.get(&candidate) >= Some(owed)
        };
        if let Some(owed) = self.owed.get(&id)
            && !world.ledger.written(candidate).holds(*owed)
            && !had_entry(owed)
        {
            let detail = format!(
                "server {id} once had the committed {} on disk, but supports the election of \
                 server {candidate}, which lacks it",
                entry_name(*owed)
            );
            out.fail(Rule::LeaderCompleteness, detail);
        }
    }
}

fn check_message(world: &World, message: &Message, out: &mut Findings) {
    let from = message.from;
    let to = message.to;
    let name = message.body.name();
    if world.servers[&from].lifecycle == Lifecycle::DataLost {
        let detail = format!("server {from} lost its disk, but sends {name} to {to}");
        out.fail(Rule::LostDiskIsSilent, detail);
    }
    if let Body::AppendAnswer { outcome: AppendOutcome::Accepted { matched } }
    | Body::HeartbeatAnswer { matched, .. } = message.body
    {
        out.counts.add(Counter::AcknowledgementsChecked, 1);
        let durable = world.ledger.durable(from);
        if !durable.holds(matched) {
            let detail = format!(
                "server {from} acknowledged {}, which is not on its disk; the log there {}",
                entry_name(matched),
                log_end(durable.last())
            );
            out.fail(Rule::PromiseIsDurable, detail);
        }
    }
}

fn check_recovery(world: &World, id: MemberId, found: &RecoveredState, out: &mut Findings) {
    let server = &world.servers[&id];
    out.counts.add(Counter::RecoveriesChecked, 1);
    let may_miss = found.log_incomplete && server.has_damaged_log;
    if let Err(detail) = world.ledger.durable(id).clone().on_found(found, may_miss) {
        out.fail(Rule::SyncedSurvives, format!("server {id}: {detail}"));
    }
    let mut notes = found.notes.clone();
    out.counts.add_if(exemptions::DAMAGED_DISK, server.is_damaged && loss(&notes).is_some());
    if server.has_damaged_table || server.has_discarded_table {
        notes.retain(|note| !is_about_table(note));
    }
    if server.has_damaged_log {
        // A log that has lost its start may no longer reach back to the table.
        notes.retain(|note| is_about_table(note) && !matches!(note, Note::StateMissing { .. }));
    }
    if let Some(note) = loss(&notes) {
        let detail = format!("server {id} reports data loss in an undamaged file: {note}");
        out.fail(Rule::SyncedSurvives, detail);
    }
}

/// Whether a recovery note only reports that the table is damaged or gone.
pub(crate) fn is_about_table(note: &Note) -> bool {
    matches!(note, Note::TableSetAside { .. } | Note::TableMissing | Note::StateMissing { .. })
        || matches!(note, Note::Damaged { path, .. } if !path.starts_with("journal"))
}

/// The first recovery note that indicates data loss.
pub(crate) fn loss(notes: &[Note]) -> Option<&Note> {
    notes.iter().find(|note| match note {
        Note::TableSetAside { .. }
        | Note::TableMissing
        | Note::SegmentRestored { .. }
        | Note::StateMissing { .. }
        | Note::LogIncomplete { .. }
        | Note::TailLost { .. }
        | Note::JournalCut { .. }
        | Note::EndLost { .. }
        | Note::Damaged { .. } => true,
        Note::TornTail { .. }
        | Note::InstallRolledForward { .. }
        | Note::NewCluster { .. }
        | Note::LeftoverRemoved { .. } => false,
    })
}
